//! What the two ends saw of one exchange, and the differences between two exchanges.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use super::grammar::Message;
use crate::process::source;

/// The result of sending one message.
#[derive(PartialEq)]
pub(super) enum Outcome {
    /// The message reached the application, or the client.
    Accepted(Observations),
    /// A server or proxy responded with an error.
    Refused { status: u16, body: String },
    /// The client got no complete response.
    Broken(String),
}

/// Named values, such as `method` or `response header date`.
#[derive(Default, PartialEq)]
pub(super) struct Observations(BTreeMap<String, String>);

/// The patterns of `allowed_differences.txt`.
pub(super) struct Allowed(Vec<lictor_regex::Regex>);

impl Outcome {
    /// Describes how `proxied` differs from this direct outcome, one line for each difference.
    pub(super) fn differences(&self, proxied: &Self) -> Vec<String> {
        match (self, proxied) {
            (Self::Accepted(direct), Self::Accepted(proxied)) => direct.differences(proxied),
            (Self::Accepted(_), _) => vec![format!("lost: {}", proxied.summary())],
            (_, Self::Accepted(_)) => vec![format!("repaired: {}", self.summary())],
            (Self::Broken(_), Self::Broken(_)) => Vec::new(),
            _ if self == proxied => Vec::new(),
            _ => vec![format!("other error: {} instead of {:.40}", proxied.summary(), self.summary())],
        }
    }

    fn summary(&self) -> String {
        match self {
            Self::Accepted(_) => "accepted".to_owned(),
            Self::Refused { status, body } => format!("{status} \"{}\"", abbreviate(body.trim().as_bytes())),
            Self::Broken(cause) => format!("broken ({cause})"),
        }
    }
}

impl Observations {
    /// Records a value. Further values of one name are appended, as for header lines.
    pub(super) fn add(&mut self, name: &str, value: &str) {
        let known = self.0.entry(name.to_ascii_lowercase());
        known.and_modify(|known| *known = format!("{known},{value}")).or_insert_with(|| value.to_owned());
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    fn differences(&self, proxied: &Self) -> Vec<String> {
        let names: BTreeSet<_> = self.0.keys().chain(proxied.0.keys()).collect();
        let show =
            |value: Option<&str>| value.map_or("none".to_owned(), |it| format!("\"{}\"", abbreviate(it.as_bytes())));
        let changed = names.into_iter().filter(|name| self.get(name) != proxied.get(name));
        changed.map(|name| format!("{name}: {} -> {}", show(self.get(name)), show(proxied.get(name)))).collect()
    }
}

impl Allowed {
    pub(super) fn load() -> Self {
        let text =
            std::fs::read_to_string(source("differential/allowed_differences.txt")).expect("the list is readable");
        let patterns = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        let compile = |pattern| lictor_regex::compile_charged(&format!(r"^(?:\w+ )?(?:{pattern})"), 1 << 24);
        Self(patterns.map(|it| compile(it).unwrap_or_else(|error| panic!("{it}: {error}"))).collect())
    }

    pub(super) fn contains(&self, line: &str) -> bool {
        self.0.iter().any(|pattern| pattern.is_match(line))
    }

    /// Returns the differences that are not allowed, each with its seed and message.
    pub(super) fn reject(&self, peer: &str, seed: u64, message: &Message, differences: Vec<String>) -> Vec<String> {
        let ending = if message.half_closes { " (half-close)" } else { "" };
        let mutation = if message.is_mutated { " (mutated)" } else { "" };
        let lines: Vec<_> = message.bytes.split_inclusive(|byte| *byte == b'\n').map(abbreviate).collect();
        let shown = lines.concat();
        let described =
            differences.into_iter().map(|difference| format!("{peer} {difference} <= {shown}{ending}{mutation}"));
        let rejected = described.filter(|line| !self.contains(line));
        rejected.map(|line| format!("seed {seed}: {line:.900}")).collect()
    }
}

/// Reads bytes as Latin-1, which keeps all of them distinct.
pub(super) fn latin1(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

/// Returns the length and a hash of a body.
pub(super) fn digest(body: &[u8]) -> String {
    let mut hasher = DefaultHasher::new();
    body.hash(&mut hasher);
    format!("{} bytes, hash {:x}", body.len(), hasher.finish())
}

/// Escapes `bytes`, and replaces the middle of a long text with its length.
fn abbreviate(bytes: &[u8]) -> String {
    match bytes.len() {
        ..=200 => bytes.escape_ascii().to_string(),
        length => format!("{}[{length} bytes]{}", bytes[..60].escape_ascii(), bytes[length - 30..].escape_ascii()),
    }
}
