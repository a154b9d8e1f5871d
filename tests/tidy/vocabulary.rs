//! Rejects words that have a standard term in this field.

use crate::source::{assert_exists, files};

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
    ("told", "response, sent, reported or notified"),
    ("said", "response, output or message"),
    ("asked", "request, query or requested"),
    ("judge", "authorize or evaluate"),
    ("judged", "authorized or evaluated"),
    ("judgement", "decision"),
    ("complaint", "error, warning or rejection"),
    ("somebody", "the actor's name"),
];

/// Uses of released names, which cannot change: fields, methods, variants, condition reasons and golden files.
const FROZEN: &[&str] = &[
    ".figures",
    ".doors",
    ".asked",
    ".told",
    ".judge(",
    "FarewellForOthers",
    "JudgeExpiry",
    "RemovalTold",
    "TagsTold",
    "\"Asked\"",
    "`Asked`",
    "AsAsked",
    "NotAsked",
    "command-transaction-judged",
    "operation-judge-expiry",
    "its_key_is_told_to_nobody",
];

/// The files that may declare, initialize or destructure a released field or method. Elsewhere its name is banned.
const FROZEN_IN: &[(&str, &[&str])] = &[
    (
        "figures:",
        &[
            "crates/agent-core/src/agent.rs",
            "crates/agent-core/src/testing.rs",
            "crates/agent/src/client.rs",
            "server/src/boot.rs",
        ],
    ),
    ("fn figures(", &["crates/gossip/src/core/mod.rs", "crates/gossip/src/driver/handle.rs"]),
    ("doors:", &["crates/agent/src/client.rs", "server/src/boot.rs"]),
    (
        "asked:",
        &[
            "crates/agent-core/src/proxy/prepared_query.rs",
            "crates/gossip/",
            "crates/identity/src/csr.rs",
            "crates/rpc/src/testing/datacenter.rs",
            "crates/types/",
            "server/src/prepared_query.rs",
        ],
    ),
    ("{asked}", &["crates/identity/src/csr.rs"]),
    (
        "told:",
        &[
            "crates/agent-core/src/listener_tls.rs",
            "crates/agent/src/client.rs",
            "crates/gossip/src/",
            "crates/rpc/src/testing/datacenter.rs",
            "server/src/boot.rs",
        ],
    ),
    ("fn told(", &["server/src/raft/membership.rs"]),
    ("fn judge(", &["crates/agent-core/src/local/mass_expiry.rs"]),
];

/// Files that list old names on purpose.
const EXEMPT: &[&str] = &["/src/compat.rs", "tests/tidy/public_api/", "tests/tidy/vocabulary.rs"];

#[test]
fn sources_and_docs_use_standard_terms() {
    FROZEN_IN.iter().flat_map(|(_, paths)| *paths).for_each(|path| assert_exists(path));
    let mut violations = Vec::new();
    for (path, text) in files(".", &["rs", "md"]) {
        if EXEMPT.iter().any(|exempt| path.contains(exempt)) {
            continue;
        }
        let text = without_frozen_names(&path, text);
        for (index, line) in text.lines().enumerate() {
            let violation = |(word, term): &(&str, &str)| format!("{path}:{}: {word:?}: write {term}", index + 1);
            violations.extend(banned_in(line).map(violation));
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
}

#[test]
fn frozen_field_may_be_read_anywhere_but_declared_only_in_its_file() {
    let is_banned = |path, line: &str| banned_in(&without_frozen_names(path, line.to_owned())).is_some();
    assert!(!is_banned("cli/src/new.rs", "fake.asked.lock()"));
    assert!(!is_banned("crates/identity/src/csr.rs", "asked: String,"));
    assert!(is_banned("cli/src/new.rs", "asked: String,"));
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

fn without_frozen_names(path: &str, text: String) -> String {
    let local = FROZEN_IN.iter().filter(|(_, paths)| paths.iter().any(|prefix| path.starts_with(prefix)));
    FROZEN.iter().chain(local.map(|(name, _)| name)).fold(text, |text, name| text.replace(name, " "))
}

fn banned_in(line: &str) -> Option<&'static (&'static str, &'static str)> {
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
