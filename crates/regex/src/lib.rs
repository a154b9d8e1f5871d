//! Compiles untrusted regular expressions at a bounded cost.
//!
//! The `regex` crate limits the size of a compiled expression, but not the work before that: `(?i)` folds the case of
//! every code point of every class, which takes 15 ms for `\p{Any}`. The cost is therefore estimated from the syntax
//! tree first, and charged to a [`Budget`].
//!
//! Invariant
//! - The estimate depends only on the pattern, never on time.

mod cost;
mod fixed;

#[doc(hidden)]
pub use fixed::FixedRegex;
pub use regex::Regex;
use regex::RegexBuilder;

/// A budget in units of one case-folded code point: about 50 ms, and enough for three classes of all of Unicode.
const BUDGET: u64 = 4_000_000;

/// Why a pattern was not compiled. The message does not repeat the pattern.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// Compiling would take too long.
    #[error("too expensive to compile: use fewer or smaller character classes, above all with (?i)")]
    TooExpensive,
    /// The syntax is invalid, or the compiled form exceeds its size limit.
    #[error("{0}")]
    Invalid(String),
}

/// The compile time that the patterns of one request may take together.
#[derive(Debug)]
pub struct Budget(u64);

impl Default for Budget {
    fn default() -> Self {
        Self(BUDGET)
    }
}

impl Budget {
    /// Charges the cost of compiling `pattern`. Invalid syntax is cheap, and is reported by the compiler.
    ///
    /// # Errors
    /// The cost exceeds what is left.
    pub fn charge(&mut self, pattern: &str) -> Result<(), Error> {
        self.0 = cost::left_after(pattern, self.0).ok_or(Error::TooExpensive)?;
        Ok(())
    }
}

/// Compiles `pattern` within a budget of its own. `size_limit` bounds the compiled form and its cache, in bytes.
///
/// # Errors
/// The pattern is invalid, too large or too expensive.
pub fn compile(pattern: &str, size_limit: usize) -> Result<Regex, Error> {
    Budget::default().charge(pattern)?;
    compile_charged(pattern, size_limit)
}

/// Like [`compile`], for a pattern that has been charged to a [`Budget`].
///
/// # Errors
/// The pattern is invalid or too large.
pub fn compile_charged(pattern: &str, size_limit: usize) -> Result<Regex, Error> {
    RegexBuilder::new(pattern).size_limit(size_limit).dfa_size_limit(size_limit).build().map_err(|error| {
        // The error is a multi-line diagram whose last line is the message.
        Error::Invalid(error.to_string().lines().last().unwrap_or_default().trim_start_matches("error: ").to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: usize = 512 * 1024;

    #[test]
    fn expensive_patterns_are_rejected_however_they_are_spelled() {
        let classes = [
            r"\p{Any}",
            r"\P{Any}",
            r"\p{Assigned}",
            r"[\s\S]",
            r"[\D]",
            r"[\x00-\x{10FFFF}]",
            r"[[^a]b]",
            r"[[:^alpha:]]",
            r"[\W&&a]",
            r"[\PL]",
            r"(?:\p{Any}){0}",
        ];
        for class in classes {
            for pattern in [format!("(?i){}", class.repeat(30)), format!("(?i:{})", [class; 30].join("|"))] {
                assert_eq!(compile(&pattern, SIZE).err(), Some(Error::TooExpensive), "{class}");
            }
        }
        let nested = format!(r"(?i){}\W{}", "[a".repeat(30), "]".repeat(30));
        for pattern in [nested, "a".repeat(100_000), format!("[{}]", r"\p{Age=15.0}".repeat(1_000))] {
            assert_eq!(compile(&pattern, SIZE).err(), Some(Error::TooExpensive), "{}", &pattern[..30]);
        }
    }

    #[test]
    fn everyday_patterns_compile() {
        for (pattern, text) in [
            (r"^web-\d+$", "web-12"),
            (r"(?i)^[a-z0-9-]{1,63}\.[^.]+$", "Web.EU"),
            (r"(?i)[\w-]+\.[\w-]+\.[\w-]+", "a.b.c"),
            (r"(?i)\pL+-\pL+-\pL+", "Ä-ö-ü"),
            (r"(?is)[\s\S]*timeout[\s\S]*", "a\nTIMEOUT"),
            (r"(?i)\S+ \S+ \S+ \S+ \S+ .*", "a b c d e f"),
            (&r"\p{Any}".repeat(60), &*"x".repeat(60)),
        ] {
            assert!(compile(pattern, SIZE).expect(pattern).is_match(text), "{pattern}");
        }
    }

    #[test]
    fn patterns_share_a_budget() {
        let charged = |pattern| {
            let mut budget = Budget::default();
            (0..32).take_while(|_| budget.charge(pattern).is_ok()).count()
        };
        assert_eq!([r"^\w+-\w+$", r"(?i)\p{Any}", r"\w{1000}"].map(charged), [32, 3, 7]);
    }

    #[test]
    fn errors_of_the_compiler_are_one_line() {
        assert_eq!(compile("(", SIZE).err(), Some(Error::Invalid("unclosed group".into())));
        assert!(compile("((a{100}){100}){100}", SIZE).unwrap_err().to_string().contains("exceeds size limit"));
    }
}
