//! `?filter=`: Consul's boolean expressions over rows, one evaluator for every endpoint that has them.
//!
//! ```text
//!  text ─parse─> Expression ─compile against the fields of T─> Filter<T> ─matches(&T)─> keep or drop
//! ```
//!
//! A compiled filter holds closures over field accessors, so evaluation reads rows in place, with no serialization,
//! copying or lookup by name.
//!
//! Invariants
//! - All errors are reported at compile time, even if there are no rows. Evaluation cannot fail.
//! - Parsing takes time linear in the text, and recursion is no deeper than [`DEPTH_MAX`].
//! - Everything is bounded: the text, the length of a value, and the memory and compile time of its regular
//!   expressions.

mod coerce;
mod compile;
pub mod config_rows;
mod error;
mod parse;
mod quote;
pub mod rows;

#[cfg(test)]
mod tests;

#[doc(hidden)]
pub use compile::selectors;
pub use compile::{Fields, Filter, charge};
pub use error::FilterError;

/// Maximum length of an expression, in bytes.
pub const EXPRESSION_BYTES_MAX: usize = 32 * 1024;
/// Maximum matches (`selector operator value`) in a stored expression, which servers of every release must accept.
pub const MATCHES_MAX: usize = 32;
/// Maximum length of one value, in bytes.
pub const VALUE_BYTES_MAX: usize = 512;
/// Maximum nesting of parentheses and `not`.
pub const DEPTH_MAX: usize = 64;
/// Maximum size of a compiled regular expression, in bytes. Its DFA cache has the same limit. More than
/// [`MATCHES_MAX`] of them share the memory of that many.
pub const REGEX_BYTES_MAX: usize = 512 * 1024;

/// Whether `text` may hold a regular expression, or more than [`MATCHES_MAX`] matches. Such a filter can take long
/// enough to stall a worker thread.
pub fn may_be_slow(text: &str) -> bool {
    let connectives = text.split_ascii_whitespace().filter(|word| matches!(*word, "and" | "or"));
    text.contains("matches") || connectives.count() >= MATCHES_MAX
}
