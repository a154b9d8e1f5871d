//! An expression whose memory is known before it is compiled, and does not grow with its inputs or with threads.

use std::cell::RefCell;

use regex_automata::dfa::onepass::DFA;
use regex_automata::nfa::thompson::pikevm::{Cache, PikeVM};
use regex_automata::nfa::thompson::{NFA, WhichCaptures};
use regex_automata::{Anchored, Input};
use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Class, Hir, HirKind};
use regex_syntax::utf8::Utf8Sequences;

use crate::{Budget, Error};

/// A larger table is not built, and the slower NFA decides.
const TABLE_BYTES_MAX: usize = 8 * 1024;
/// The engine's own fields, and the states around every pattern.
const BASE_BYTES: usize = 2 * 1024;
const STATE_BYTES: usize = 32;
const TRANSITION_BYTES: usize = 8;

thread_local! {
    /// Shared by all expressions, so it has the size of the largest.
    static CACHE: RefCell<Option<Cache>> = const { RefCell::new(None) };
}

/// Matches at the start of its input. As in RE2, `\d` and `\w` are ASCII, unless the pattern has a Unicode class.
#[doc(hidden)]
#[derive(Debug)]
#[non_exhaustive]
pub struct FixedRegex(Box<Engine>);

#[derive(Debug)]
struct Engine {
    nfa: PikeVM,
    /// Set if each byte has one continuation, as in most paths.
    table: Option<DFA>,
}

impl FixedRegex {
    /// Compiles `pattern` to at most `size_limit` bytes.
    ///
    /// # Errors
    /// The pattern is invalid, too large or too expensive.
    pub fn new(pattern: &str, size_limit: usize) -> Result<Self, Error> {
        let config = NFA::config().utf8(false).which_captures(WhichCaptures::Implicit).nfa_size_limit(Some(size_limit));
        let nfa = NFA::compiler().configure(config).build_from_hir(&parse(pattern)?).map_err(invalid)?;
        let config = DFA::config().size_limit(Some(TABLE_BYTES_MAX));
        let table = DFA::builder().configure(config).build_from_nfa(nfa.clone()).ok();
        Ok(Self(Box::new(Engine { nfa: PikeVM::new_from_nfa(nfa).map_err(invalid)?, table })))
    }

    /// An upper bound on the memory of the compiled `pattern`, without compiling it. An invalid one takes none.
    pub fn memory_bound(pattern: &str, size_limit: usize) -> usize {
        parse(pattern).map_or(0, |hir| BASE_BYTES + TABLE_BYTES_MAX + nfa_bytes(&hir).min(size_limit))
    }

    /// Whether a match begins at the start of `value`.
    pub fn is_match(&self, value: &[u8]) -> bool {
        let Engine { nfa, table } = &*self.0;
        let input = Input::new(value).anchored(Anchored::Yes);
        if let Some(table) = table {
            // Without capture groups, this cache allocates nothing.
            return table.is_match(&mut table.create_cache(), input);
        }
        CACHE.with_borrow_mut(|cache| {
            let cache = cache.get_or_insert_with(|| nfa.create_cache());
            cache.reset(nfa);
            nfa.is_match(cache, input)
        })
    }
}

fn parse(pattern: &str) -> Result<Hir, Error> {
    Budget::default().charge(pattern)?;
    let parse =
        |is_unicode| ParserBuilder::new().utf8(false).unicode(is_unicode).build().parse(pattern).map_err(invalid);
    parse(false).or_else(|_| parse(true))
}

fn invalid(error: impl ToString) -> Error {
    Error::Invalid(error.to_string())
}

/// The parser limits nesting, which bounds the recursion.
fn nfa_bytes(hir: &Hir) -> usize {
    let inner = match hir.kind() {
        HirKind::Empty | HirKind::Look(_) => 0,
        HirKind::Literal(literal) => literal.0.len() * STATE_BYTES,
        HirKind::Class(Class::Bytes(class)) => class.ranges().len() * TRANSITION_BYTES,
        HirKind::Class(Class::Unicode(class)) => {
            let sequences = class.iter().flat_map(|range| Utf8Sequences::new(range.start(), range.end()));
            sequences.map(|bytes| TRANSITION_BYTES + (bytes.len() - 1) * STATE_BYTES).sum()
        }
        HirKind::Repetition(repetition) => {
            let copies = repetition.max.unwrap_or(repetition.min).max(1) as usize;
            nfa_bytes(&repetition.sub).saturating_add(STATE_BYTES).saturating_mul(copies)
        }
        HirKind::Capture(group) => nfa_bytes(&group.sub),
        HirKind::Concat(parts) | HirKind::Alternation(parts) => {
            parts.iter().map(nfa_bytes).fold(0, usize::saturating_add)
        }
    };
    inner.saturating_add(STATE_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_like_the_regex_crate_within_its_bound() {
        let atoms = ["", "/", "a|ab", "(a|b)*a", ".*", r"\d+?", r"[^/]{0,300}", r"(?i)A\b", r"[\pL-]{1,3}", "é?"];
        let values: [&[u8]; 10] = [b"", b"/", b"a", b"ab", b"aba", b"/12", b"a/", "é".as_bytes(), b"\xffa", b"a\n"];
        for pattern in atoms.iter().flat_map(|first| atoms.map(|second| format!(r"\A(?:{first})(?:{second})\z"))) {
            let build = |is_unicode| regex::bytes::RegexBuilder::new(&pattern).unicode(is_unicode).build();
            let reference = build(false).or_else(|_| build(true)).unwrap();
            let regex = FixedRegex::new(&pattern, 1 << 20).unwrap();
            assert_eq!(values.map(|it| regex.is_match(it)), values.map(|it| reference.is_match(it)), "{pattern}");
            let bytes = regex.0.nfa.get_nfa().memory_usage() + regex.0.table.as_ref().map_or(0, DFA::memory_usage);
            assert!(size_of::<Engine>() + bytes <= FixedRegex::memory_bound(&pattern, 1 << 20), "{pattern}: {bytes}");
        }
    }
}
