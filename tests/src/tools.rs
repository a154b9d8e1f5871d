//! Runs subprocesses with a timeout, and locks their installations.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read, Seek};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Runs a command with inherited output, killing it after `limit`.
pub fn run(command: &mut Command, limit: Duration) -> Result<(), String> {
    let command_line = shown(command);
    println!("    $ {command_line}");
    let child = command.stdin(Stdio::null()).spawn().map_err(|error| format!("`{command_line}`: {error}"))?;
    finish(child, limit).map_err(|error| format!("`{command_line}` {error}"))
}

/// Like `run`, but returns the output, or includes it in the error.
pub fn captured(command: &mut Command, limit: Duration) -> Result<String, String> {
    let command_line = shown(command);
    // Use a file, because an undrained pipe would block the child.
    let mut file: File = tempfile::tempfile().map_err(|error| error.to_string())?;
    let copy = || file.try_clone().map_err(|error| error.to_string());
    let command = command.stdin(Stdio::null()).stdout(copy()?).stderr(copy()?);
    let child = command.spawn().map_err(|error| format!("`{command_line}`: {error}"))?;
    let ended = finish(child, limit);
    let mut output = Vec::new();
    file.rewind().and_then(|()| file.read_to_end(&mut output)).map_err(|error| error.to_string())?;
    let output = String::from_utf8_lossy(&output).into_owned();
    ended.map(|()| output.clone()).map_err(|error| format!("`{command_line}` {error}:\n{output}"))
}

/// Locks an installation's directory against other threads and test processes, until the file is dropped.
pub(crate) fn lock(directory: &Path) -> Result<File, String> {
    let path = directory.with_added_extension("lock");
    let open = || {
        path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        let file = File::create(&path)?;
        file.lock().map(|()| file)
    };
    open().map_err(|error| format!("failed to lock {}: {error}", path.display()))
}

fn shown(command: &Command) -> String {
    let arguments = std::iter::once(command.get_program()).chain(command.get_args());
    arguments.map(OsStr::to_string_lossy).collect::<Vec<_>>().join(" ")
}

fn finish(mut child: Child, limit: Duration) -> Result<(), String> {
    let end = Instant::now() + limit;
    loop {
        match child.try_wait().map_err(|error| error.to_string())? {
            Some(status) if status.success() => return Ok(()),
            Some(status) => return Err(format!("ended with {status}")),
            None if Instant::now() >= end => {
                // It may have exited since the last poll.
                let _ = child.kill();
                let _ = child.wait();
                return Err(format!("was still running after {limit:?}"));
            }
            None => std::thread::sleep(Duration::from_millis(10)),
        }
    }
}
