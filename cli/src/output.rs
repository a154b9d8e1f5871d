//! Command output, errors and exit codes.

use std::fmt::Display;
use std::io::Write;
use std::process::ExitCode;

use crate::api::HOW_TO_SEND_A_TOKEN;
use crate::terminal;

/// The result of a command that ran to completion.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Output {
    /// Written to stdout. Bytes, because KV values may be binary.
    pub(crate) bytes: Vec<u8>,
    /// Written to stderr: warnings and notes.
    pub(crate) remark: String,
    /// The exit code.
    pub(crate) code: u8,
}

impl Output {
    /// One line.
    pub(crate) fn line(text: impl Into<String>) -> Self {
        Self::lines([text.into()])
    }

    /// One line per item. No items give empty output.
    pub(crate) fn lines<T: AsRef<str>>(lines: impl IntoIterator<Item = T>) -> Self {
        let mut output = Self::default();
        for line in lines {
            output.push_line(line.as_ref().as_bytes());
        }
        output
    }

    /// Appends a line, with its control characters escaped.
    pub(crate) fn push_line(&mut self, line: &[u8]) {
        self.push_value(&terminal::text(&String::from_utf8_lossy(line)), b"");
    }

    /// Appends a line that ends in a KV value. Both parts are printed exactly.
    pub(crate) fn push_value(&mut self, label: &str, value: &[u8]) {
        self.bytes.extend_from_slice(label.as_bytes());
        self.bytes.extend_from_slice(value);
        self.bytes.push(b'\n');
    }

    /// Adds warnings on stderr.
    pub(crate) fn with_warnings(mut self, warnings: impl IntoIterator<Item = String>) -> Self {
        self.remark.extend(warnings.into_iter().map(|warning| format!("Warning: {warning}\n")));
        self
    }

    /// Only a note on stderr, for example that nothing matched.
    pub(crate) fn remark(text: &str) -> Self {
        Self { remark: format!("{text}\n"), ..Self::default() }
    }

    /// Sets the exit code.
    pub(crate) fn with_code(self, code: u8) -> Self {
        Self { code, ..self }
    }

    /// Pretty-prints JSON. Callers pass the indentation that Consul uses for the same command.
    ///
    /// # Errors
    /// Serialization fails, which does not happen for the types used here.
    pub(crate) fn json<T: serde::Serialize>(value: &T, indentation: usize) -> Result<Self, Failure> {
        Self::json_indented_by(value, &" ".repeat(indentation))
    }

    /// Like [`Output::json`], with this string as one level of indentation.
    ///
    /// # Errors
    /// Serialization fails.
    pub(crate) fn json_indented_by<T: serde::Serialize>(value: &T, indentation: &str) -> Result<Self, Failure> {
        let mut bytes = Vec::new();
        let formatter = serde_json::ser::PrettyFormatter::with_indent(indentation.as_bytes());
        value
            .serialize(&mut serde_json::Serializer::with_formatter(&mut bytes, formatter))
            .map_err(Failure::because("Error printing JSON"))?;
        Ok(Self::line(String::from_utf8_lossy(&bytes)))
    }
}

/// A command's error message and exit code.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub(crate) struct Failure {
    text: String,
    code: u8,
}

impl Failure {
    /// A failure with this message and exit code 1.
    pub(crate) fn new(text: impl Into<String>) -> Self {
        Self { text: text.into(), code: 1 }
    }

    /// Returns a closure that formats a cause as `what: cause`.
    pub(crate) fn because<E: Display>(what: impl Display) -> impl FnOnce(E) -> Self {
        move |cause| Self::new(format!("{what}: {cause}"))
    }

    /// Formats an error with its full source chain.
    pub(crate) fn of(error: &dyn std::error::Error) -> Self {
        Self::new(lictor_runtime::error_chain::format(error))
    }

    /// Sets the exit code.
    pub(crate) fn with_code(self, code: u8) -> Self {
        Self { code, ..self }
    }
}

/// Prints a command's result and returns its exit code.
pub(crate) fn report(result: Result<Output, Failure>) -> ExitCode {
    match result {
        Ok(Output { bytes, remark, code }) => {
            eprint!("{}", terminal::text(&remark));
            let mut out = std::io::stdout().lock();
            match out.write_all(&bytes).and_then(|()| out.flush()) {
                Ok(()) => ExitCode::from(code),
                // The reader closed the pipe, as `head` does. That is not a failure.
                Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => ExitCode::from(code),
                Err(error) => {
                    eprintln!("Error writing to the standard output: {error}");
                    ExitCode::FAILURE
                }
            }
        }
        Err(failure) => {
            eprintln!("{}", terminal::text(&failure.text));
            if failure.text.contains("Permission denied: anonymous token") {
                eprintln!("This command needs an ACL token: {HOW_TO_SEND_A_TOKEN}");
            }
            ExitCode::from(failure.code)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("{message}")]
    struct Link {
        message: &'static str,
        source: Option<Box<Link>>,
    }

    #[test]
    fn error_chain_lists_each_cause_once() {
        let end = Link { message: "in use", source: None };
        let middle = Link { message: "cannot listen: in use", source: Some(Box::new(end)) };
        let outer = Link { message: "cannot start", source: Some(Box::new(middle)) };
        assert_eq!(Failure::of(&outer).to_string(), "cannot start: cannot listen: in use");
    }
}
