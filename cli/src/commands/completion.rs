//! `lictor completion` and `lictor man`: shell completions and man pages, generated from the clap definitions.

use std::path::PathBuf;

use clap::{Args, Command};
use clap_complete::Shell;

use crate::arguments::single_dashed;
use crate::output::{Failure, Output};

/// Flags of `lictor completion`.
#[derive(Args)]
pub(crate) struct CompletionFlags {
    /// Shell to generate completions for.
    #[arg(value_enum)]
    shell: Shell,
}

/// Flags of `lictor man`.
#[derive(Args)]
pub(crate) struct ManFlags {
    /// Directory to write the man pages to.
    #[arg(value_name = "DIRECTORY")]
    directory: PathBuf,
}

pub(super) fn completion(flags: &CompletionFlags) -> Result<Output, Failure> {
    let mut bytes = Vec::new();
    clap_complete::generate(flags.shell, &mut crate::arguments::definitions(), "lictor", &mut bytes);
    if flags.shell == Shell::Bash {
        // Bash completes by prefix, and users type one dash. The parser accepts both forms.
        bytes = single_dashed(&String::from_utf8_lossy(&bytes)).into_bytes();
    }
    Ok(Output { bytes, ..Output::default() })
}

pub(super) fn man(flags: &ManFlags) -> Result<Output, Failure> {
    std::fs::create_dir_all(&flags.directory)
        .map_err(Failure::because(format!("cannot create directory {}", flags.directory.display())))?;
    let mut root = crate::arguments::definitions();
    root.build();
    let mut written = 0;
    pages(&root, "lictor", &flags.directory, &mut written)?;
    Ok(Output::line(format!("Wrote {written} pages to {}", flags.directory.display())))
}

fn pages(command: &Command, name: &str, directory: &std::path::Path, written: &mut usize) -> Result<(), Failure> {
    let mut page = Vec::new();
    let named = command.clone().name(name.to_owned()).bin_name(name.replace('-', " "));
    clap_mangen::Man::new(named).render(&mut page).map_err(Failure::because("Error rendering man page"))?;
    let page = String::from_utf8_lossy(&page).replace(r"\-\-", r"\-");
    let path = directory.join(format!("{name}.1"));
    std::fs::write(&path, page).map_err(Failure::because(format!("cannot write {}", path.display())))?;
    *written += 1;
    for inner in command.get_subcommands().filter(|it| !it.is_hide_set() && it.get_name() != "help") {
        pages(inner, &format!("{name}-{}", inner.get_name()), directory, written)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completions_cover_commands_in_every_shell() {
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let text = String::from_utf8(completion(&CompletionFlags { shell }).unwrap().bytes).unwrap();
            for name in ["snapshot", "restore", "members", "http-addr", "completion"] {
                assert!(text.contains(name), "{shell} does not know {name}");
            }
        }
    }

    #[test]
    fn bash_completes_flags_with_one_dash() {
        let text = String::from_utf8(completion(&CompletionFlags { shell: Shell::Bash }).unwrap().bytes).unwrap();
        assert!(text.contains(" -recurse ") && !text.contains("--recurse"));
        assert!(text.contains("-- \"${cur}\""), "the end of flags stays");
    }

    #[test]
    fn every_command_has_a_page() {
        let directory = tempfile::tempdir().unwrap();
        man(&ManFlags { directory: directory.path().join("man1") }).unwrap();
        for page in ["lictor", "lictor-agent", "lictor-kv-put", "lictor-snapshot-save"] {
            let text = std::fs::read_to_string(directory.path().join("man1").join(format!("{page}.1"))).unwrap();
            assert!(text.contains(".TH") && !text.contains(r"\-\-"), "{page}");
        }
    }
}
