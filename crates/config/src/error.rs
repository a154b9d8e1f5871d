//! Configuration errors.

use std::fmt;

/// One configuration error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigProblem {
    /// A file or directory cannot be read.
    #[error("{file}: cannot be read: {reason}")]
    Unreadable {
        /// The file's path.
        file: String,
        /// The operating system's error.
        reason: String,
    },
    /// A file's extension is neither `.hcl` nor `.json`.
    #[error(
        "Missing or invalid file extension for {file:?}. Please use \".json\" or \".hcl\", or give -config-format."
    )]
    Extension {
        /// The file's path.
        file: String,
    },
    /// A file has a syntax error.
    #[error("{file}: {reason}")]
    Syntax {
        /// The file's path.
        file: String,
        /// The parser's error.
        reason: String,
    },
    /// A key is unknown.
    #[error("{file}: invalid config key {key}{}", nearest.as_ref().map_or(String::new(), |near| format!("; the nearest known key is {near}")))]
    UnknownKey {
        /// The source that contains the key.
        file: String,
        /// The key's dotted path.
        key: String,
        /// The most similar known key.
        nearest: Option<String>,
    },
    /// A value has the wrong type.
    #[error("{file}: {key} must be {expected}, not {found}")]
    WrongKind {
        /// The source that contains the key.
        file: String,
        /// The key's dotted path.
        key: String,
        /// The expected type.
        expected: String,
        /// The actual value or type.
        found: String,
    },
    /// A value is invalid, by itself or in combination with others.
    #[error("{0}")]
    Invalid(String),
}

/// All errors in a configuration, in the order found.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct ConfigErrors(pub Vec<ConfigProblem>);

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, problem) in self.0.iter().enumerate() {
            if position > 0 {
                writeln!(f)?;
            }
            write!(f, "{problem}")?;
        }
        Ok(())
    }
}
