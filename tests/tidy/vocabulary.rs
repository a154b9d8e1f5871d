//! Rejects words that have a standard term in this field.

use crate::source::files;

/// Each banned phrase, with what to write instead. A trailing `s` matches too.
const BANNED: &[(&str, &str)] = &[
    ("door", "listener, endpoint or handler"),
    ("waist", "the Datacenter trait"),
    ("figure", "metrics, or benchmark results"),
    ("mend", "fix or repair"),
    ("mended", "fixed or repaired"),
    ("anew", "again"),
    ("farewell", "graceful leave"),
    ("patience", "timeout"),
    ("sign of life", "keepalive"),
    ("signs of life", "keepalives"),
    ("who asks", "caller or client"),
    ("asker", "caller or client"),
    ("the house", "built-in, or this project"),
];

/// Public names of release 0.1.0, which cannot change.
const FROZEN: &[&str] = &[".figures", "figures:", "fn figures", ".doors", "doors:", "FarewellForOthers"];

/// Files that list old names on purpose.
const EXEMPT: &[&str] = &["/src/compat.rs", "tests/tidy/public_api.rs", "tests/tidy/vocabulary.rs"];

#[test]
fn sources_and_docs_use_standard_terms() {
    let mut found = Vec::new();
    for (path, text) in files(".", &["rs", "md"]) {
        if EXEMPT.iter().any(|exempt| path.ends_with(exempt)) {
            continue;
        }
        for (at, line) in text.lines().enumerate() {
            found.extend(banned_in(line).map(|(word, term)| format!("{path}:{}: {word:?}: write {term}", at + 1)));
        }
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn banned_words_are_found_inside_identifiers_only_as_words() {
    let word = |line| banned_in(line).map(|(word, _)| *word);
    assert_eq!(
        ["struct TlsDoor;", "open_doors()", "// Who asks?"].map(word),
        [Some("door"), Some("door"), Some("who asks")]
    );
    assert_eq!(["configure()", "amend", "recommended"].map(word), [None; 3]);
}

fn banned_in(line: &str) -> Option<&'static (&'static str, &'static str)> {
    let line = FROZEN.iter().fold(line.to_owned(), |line, frozen| line.replace(frozen, " "));
    let (mut words, mut previous) = (String::from(" "), ' ');
    for letter in line.chars().chain([' ']) {
        if letter.is_uppercase() && previous.is_lowercase() {
            words.push(' ');
        }
        words.push(if letter.is_alphanumeric() { letter.to_ascii_lowercase() } else { ' ' });
        previous = letter;
    }
    let holds = |word: &str| {
        let is_word = |(at, _)| {
            let rest: &str = &words[at + word.len()..];
            words[..at].ends_with(' ') && (rest.starts_with(' ') || rest.starts_with("s "))
        };
        words.match_indices(word).any(is_word)
    };
    BANNED.iter().find(|(word, _)| holds(word))
}
