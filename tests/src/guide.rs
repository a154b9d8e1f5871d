//! Follows a how-to guide on this machine with bash, and compares each command's output with the page.
//!
//! [`crate::manual`] describes how a `console` block shows a command and its output. Commands run in an empty directory.
//! An `export` applies to all later commands, and a command that ends with `&` runs until the guide is dropped. A block
//! of HCL or Python whose first line is `# NAME` is saved as that file.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use tempfile::TempDir;

use crate::blocking::eventually;
use crate::child::Process;
use crate::manual::{Step, code_blocks, output_matches, steps};
use crate::process::lictor;
use crate::tools;

/// Commands that contain one of these can be repeated, so they are retried while a change propagates.
const RETRIED: [&str; 6] = ["curl ", " ca status", "lictor stat", "lictor edges", "lictor tap", "lictor top"];
const FILE_LANGUAGES: [&str; 2] = ["hcl", "python"];
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_TIMEOUT: Duration = Duration::from_secs(40);

/// A page under `docs`, and the shell that follows it. Its methods panic if the page is wrong.
pub struct Guide {
    name: &'static str,
    page: String,
    /// The shell statements that precede each command.
    preamble: String,
    ignores_numbers: bool,
    jobs: Vec<Process>,
    directory: TempDir,
}

impl Guide {
    /// Reads the page. Its `lictor` is the binary under test, and calls the agent at `http_address`.
    pub fn open(name: &'static str, http_address: &str) -> Self {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs").join(name);
        let page = fs::read_to_string(path).unwrap_or_else(|error| panic!("failed to read {name}: {error}"));
        let preamble = "set -e -o pipefail\nexport PATH=$PWD:$PATH no_proxy='*'\nunset ${!CONSUL_*}\n".to_owned();
        let directory = tempfile::tempdir().expect("a temporary directory");

        let mut guide = Self { name, page, preamble, ignores_numbers: false, jobs: Vec::new(), directory };
        guide.install("lictor", &lictor());
        guide.export("CONSUL_HTTP_ADDR", http_address);
        guide
    }

    /// Makes `program` available as the command `name`.
    pub fn install(&self, name: &str, program: &Path) {
        let program = program.canonicalize().expect("the program exists");
        symlink(program, self.directory.path().join(name)).expect("a link");
    }

    /// Sets a variable for all later commands.
    pub fn export(&mut self, name: &str, value: &str) {
        self.preamble = format!("{}export {name}='{value}'\n", self.preamble);
    }

    /// Adapts the page to an address or a flag that differs in the test.
    pub fn replace(&mut self, documented: &str, actual: &str) {
        self.page = self.page.replace(documented, actual);
    }

    /// Lets any number in the output match any other, for a page that shows measurements.
    pub fn ignore_numbers(&mut self) {
        self.ignores_numbers = true;
    }

    /// Saves a file for the page's commands.
    pub fn save(&self, name: &str, content: &str) {
        fs::write(self.directory.path().join(name), content).expect("a file");
    }

    /// Runs a script that is not on the page, to meet a prerequisite.
    pub fn prepare(&self, script: &str) -> Result<String, String> {
        tools::captured(&mut self.shell(script), COMMAND_TIMEOUT)
    }

    /// Follows all sections whose heading is numbered.
    pub fn follow_steps(&mut self) {
        self.follow_where(|heading| heading.starts_with(|first: char| first.is_ascii_digit()));
    }

    /// Follows the section with this heading, up to the next heading of any level.
    pub fn follow(&mut self, heading: &str) {
        self.follow_where(|candidate| candidate == heading);
    }

    fn follow_where(&mut self, is_selected: impl Fn(&str) -> bool) {
        let sections = self.page.split("\n##").map(|section| section.trim_start_matches(['#', ' ']));
        let markdown: String =
            sections.filter(|section| is_selected(section.lines().next().unwrap_or_default())).collect();

        for block in FILE_LANGUAGES.iter().flat_map(|language| code_blocks(&markdown, language)) {
            if let Some(name) = block.lines().next().and_then(|line| line.strip_prefix("# ")) {
                self.save(name, block);
            }
        }

        let steps = steps(&markdown);
        assert!(!steps.is_empty(), "{} has no commands in the selected sections", self.name);
        for step in &steps {
            if let Err(error) = self.run(step) {
                panic!("{}: {error}", self.name);
            }
        }
    }

    fn run(&mut self, step: &Step) -> Result<(), String> {
        let command = &step.command;

        if command.starts_with("export ") {
            self.preamble = format!("{}{command}\n", self.preamble);
        } else if let Some(job) = command.strip_suffix(" &") {
            self.jobs.push(Process::start(job, &mut self.shell(&format!("exec {job}"))));
        } else if RETRIED.iter().any(|fragment| command.contains(fragment)) {
            eventually("the documented output", RETRY_TIMEOUT, || self.check(step))?;
        } else {
            self.check(step)?;
        }

        Ok(())
    }

    /// Checks a command's output if the page shows any, and its exit status otherwise.
    fn check(&self, Step { command, output: expected }: &Step) -> Result<(), String> {
        if expected.is_empty() {
            return self.prepare(command).map(drop);
        }

        // The page may show an error.
        let actual = self.prepare(&format!("set +e\n{command}\ntrue"))?;
        let is_documented = if self.ignores_numbers {
            output_matches(&without_numbers(expected), &without_numbers(&actual))
        } else {
            output_matches(expected, &actual)
        };
        if !is_documented {
            return Err(format!("`{command}` printed:\n{actual}\nbut the page shows:\n{expected}"));
        }

        Ok(())
    }

    fn shell(&self, script: &str) -> Command {
        let mut shell = Command::new("bash");
        shell.current_dir(self.directory.path()).args(["-c", &format!("{}{script}", self.preamble)]);
        shell
    }
}

/// Replaces each word that starts with a digit, such as `7.2ms` or `100%`, with `0`.
fn without_numbers(output: &str) -> String {
    let is_number = |word: &str| word.starts_with(|first: char| first.is_ascii_digit());
    let masked: Vec<&str> = output.split_whitespace().map(|word| if is_number(word) { "0" } else { word }).collect();
    masked.join(" ")
}
