//! The regular expressions of routes and intentions. The operator accepts only what [`compile_regex`] does, which
//! proxies up to 0.3.0 run.

use lictor_regex::FixedRegex;
use regex::bytes::{Regex, RegexBuilder};

/// The most memory that one compiled expression, and separately its match cache, may use.
const REGEX_BYTES_MAX: usize = 1024 * 1024;

/// Compiles an RE2 expression that must match the complete input.
///
/// # Errors
/// The pattern is invalid, too large or too expensive.
pub fn compile_regex(pattern: &str) -> Result<Regex, lictor_regex::Error> {
    let anchored = anchored(pattern);
    lictor_regex::Budget::default().charge(&anchored)?;
    let build = |is_unicode| {
        let mut builder = RegexBuilder::new(&anchored);
        builder.unicode(is_unicode).size_limit(REGEX_BYTES_MAX).dfa_size_limit(REGEX_BYTES_MAX).build()
    };
    // `\d` and `\w` are ASCII in RE2. Unicode mode is needed only for classes such as `\pL`.
    build(false).or_else(|_| build(true)).map_err(|error| lictor_regex::Error::Invalid(error.to_string()))
}

/// Like [`compile_regex`], in the form whose memory a namespace's budget counts.
///
/// # Errors
/// The pattern is invalid, too large or too expensive.
#[doc(hidden)]
pub fn compile_fixed_regex(pattern: &str) -> Result<FixedRegex, lictor_regex::Error> {
    FixedRegex::new(&anchored(pattern), REGEX_BYTES_MAX)
}

/// An upper bound on the memory of that form.
#[doc(hidden)]
pub fn regex_memory(pattern: &str) -> usize {
    FixedRegex::memory_bound(&anchored(pattern), REGEX_BYTES_MAX)
}

fn anchored(pattern: &str) -> String {
    format!(r"\A(?:{})\z", from_re2(pattern))
}

/// Rewrites what RE2 reads differently: `\Q…\E`, a brace that starts no repetition (`/users/{id}`), and characters
/// that are operators only in this crate's classes.
fn from_re2(pattern: &str) -> String {
    let (mut rewritten, mut rest, mut is_in_class) = (String::new(), pattern, false);
    while let Some(letter) = rest.chars().next() {
        let mut length = letter.len_utf8();
        match letter {
            '\\' if rest.starts_with(r"\Q") => {
                let (literal, after) = rest[2..].split_once(r"\E").unwrap_or((&rest[2..], ""));
                rewritten.push_str(&regex::escape(literal));
                rest = after;
                continue;
            }
            '\\' if rest.starts_with(r"\<") || rest.starts_with(r"\>") => {
                rest = &rest[1..];
                continue;
            }
            '\\' if [r"\p{", r"\P{", r"\x{"].iter().any(|it| rest.starts_with(it)) => {
                length = rest.find('}').map_or(rest.len(), |at| at + 1);
            }
            '\\' => length += rest[1..].chars().next().map_or(0, char::len_utf8),
            '[' if is_in_class && rest.starts_with("[:") => length = rest.find(":]").map_or(1, |at| at + 2),
            '[' | '&' | '~' if is_in_class => rewritten.push('\\'),
            '[' => {
                is_in_class = true;
                // A leading `]` is a member.
                length = ["[^]", "[]"].into_iter().find(|it| rest.starts_with(it)).map_or(1, str::len);
            }
            ']' => is_in_class = false,
            '{' if !is_repetition(rest) => rewritten.push('\\'),
            _ => {}
        }
        rewritten.push_str(&rest[..length]);
        rest = &rest[length..];
    }
    rewritten
}

/// Whether `text` starts with `{n}`, `{n,}` or `{n,m}`.
fn is_repetition(text: &str) -> bool {
    let Some((bounds, _)) = text[1..].split_once('}') else { return false };
    let (least, most) = bounds.split_once(',').unwrap_or((bounds, ""));
    !least.is_empty() && least.bytes().chain(most.bytes()).all(|byte| byte.is_ascii_digit())
}
