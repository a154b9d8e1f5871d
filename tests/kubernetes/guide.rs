//! Runs sections of a how-to guide with bash, and compares their output with the page.
//!
//! [`lictor_tests::manual`] describes how a `console` block shows a command and its output. Commands run in the
//! repository's root, with the plugin on `PATH`. An `export` applies to all later commands of the guide.

use std::time::Duration;

use lictor_tests::manual::{Step, output_matches, steps};

use crate::{
    harness::{Harness, Outcome, repository},
    plugin, seconds, tutorial,
};

/// Commands that contain one of these can be repeated, so they are retried while a change propagates.
const RETRIED: [&str; 6] = [" get ", " can-i ", " lictor edges ", " lictor run ", " lictor why ", "curl "];
/// Longer than the `--timeout` of the guides' `kubectl wait` commands.
const COMMAND_TIMEOUT: Duration = seconds(310);
const RETRY_TIMEOUT: Duration = seconds(90);

/// A page of the manual, and the shell that follows it.
pub(crate) struct Guide<'a> {
    harness: &'a Harness,
    path: &'static str,
    page: String,
    /// The shell statements that precede each command.
    preamble: String,
}

impl<'a> Guide<'a> {
    pub(crate) fn open(harness: &'a Harness, path: &'static str) -> Outcome<Self> {
        let page = tutorial::read(path)?;
        let plugin_path = plugin::path_export(harness)?;
        let preamble = format!("exec 2>&1\nset -e -o pipefail\n{plugin_path}cd '{}'\n", repository().display());

        Ok(Self { harness, path, page, preamble })
    }

    /// Adapts the page's commands and output to a name that differs in this cluster.
    pub(crate) fn replace(&mut self, documented: &str, actual: &str) {
        self.page = self.page.replace(documented, actual);
    }

    /// Sets a variable for all later commands.
    pub(crate) fn export(&mut self, name: &str, value: &str) {
        self.preamble.push_str(&format!("export {name}='{value}'\n"));
    }

    /// Runs the commands under a second-level heading.
    pub(crate) fn run(&mut self, heading: &str) -> Outcome {
        let section = self.page.split("\n## ").find(|section| section.lines().next() == Some(heading));
        let steps = steps(section.unwrap_or_default());
        if steps.is_empty() {
            return Err(format!("{} has no commands under {heading:?}", self.path));
        }

        for step in &steps {
            let is_retried = RETRIED.iter().any(|fragment| step.command.contains(fragment));
            let output = if is_retried {
                self.harness.eventually("the documented output", RETRY_TIMEOUT, || self.run_once(step))?
            } else {
                self.run_once(step)?
            };
            self.harness.log(format!("$ {}\n{output}", step.command).trim_end());

            if step.command.starts_with("export ") {
                self.preamble.push_str(&step.command);
                self.preamble.push('\n');
            }
        }

        Ok(())
    }

    /// Checks a command's output if the page shows any, and its exit status otherwise. Returns the output.
    fn run_once(&self, step: &Step) -> Outcome<String> {
        let Step { command, output: expected } = step;
        let script = format!("{}{command}", self.preamble);
        let result = self.harness.try_run(COMMAND_TIMEOUT, &["bash", "-c", &script])?;

        let has_passed = if expected.is_empty() { result.success } else { output_matches(expected, &result.out) };
        if !has_passed {
            return Err(format!(
                "`{command}` printed:\n{}{}\n{} shows:\n{expected}",
                result.out, result.err, self.path
            ));
        }

        Ok(result.out)
    }
}
