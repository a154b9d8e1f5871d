//! The invariants of ARCHITECTURE.md that a text search can check.

use crate::source::{PRODUCT, files, must_be_absent, production_code, root};

#[test]
fn state_store_is_deterministic() {
    must_be_absent(
        &["crates/state"],
        &["SystemTime", "Instant", "rand::", "Rng", "std::fs", "std::net", "HashMap", "HashSet", "std::env"],
        &["crates/state/src/trie.rs", "crates/state/src/watches.rs"],
        "the state is a function of the log: no clock, randomness, file, socket or unordered map",
    );
}

#[test]
fn only_the_raft_module_uses_openraft() {
    must_be_absent(PRODUCT, &["openraft"], &["server/src/raft"], "nothing outside server/src/raft names openraft");
}

#[test]
fn only_the_operator_uses_kube() {
    must_be_absent(
        PRODUCT,
        &["kube::", "k8s_openapi"],
        &["operator", "plugin", "crds"],
        "nothing outside operator, plugin and crds names kube",
    );
}

#[test]
fn only_the_datacenter_proposes() {
    must_be_absent(
        &["server", "crates", "sidecar"],
        &["consensus.propose(", "consensus.propose_unless("],
        &["server/src/datacenter/writer.rs"],
        "only RaftWriter proposes to raft, after authorization",
    );
}

#[test]
fn server_datacenter_has_under_150_methods() {
    let mut methods = 0;
    for (_, code) in production_code("server/src") {
        for block in code.split("\nimpl ServerDatacenter {").skip(1) {
            let lines = block.lines().take_while(|line| *line != "}");
            // rustfmt indents a method by four spaces, and its body by more.
            methods += lines.filter(|line| !line.starts_with("     ") && line.contains(" fn ")).count();
        }
    }

    assert!(methods > 0, "found no `impl ServerDatacenter`: update this rule");
    assert!(methods < 150, "ServerDatacenter has {methods} methods: give a feature its own struct, like `Peerings`");
}

#[test]
fn no_source_file_has_over_700_lines() {
    let mut too_long = Vec::new();
    for (path, text) in files(".", &["rs"]) {
        let lines = text.lines().count();
        if lines > 700 {
            too_long.push(format!("{path}: {lines} lines"));
        }
    }

    assert!(too_long.is_empty(), "split these files by job:\n{}", too_long.join("\n"));
}

#[test]
fn only_the_authorizer_constructs_authorized() {
    must_be_absent(
        PRODUCT,
        &["Authorized {"],
        &["crates/state/src/access.rs", "crates/state/src/authorize.rs"],
        "only the authorizer constructs Authorized",
    );
}

#[test]
fn names_are_resolved_in_one_place() {
    must_be_absent(
        PRODUCT,
        &["lookup_host", "to_socket_addrs", "HttpConnector"],
        &[],
        "every dial takes an address from runtime::Resolver: a static binary has no getaddrinfo",
    );
}

#[test]
fn every_queue_has_a_limit_and_every_task_an_owner() {
    must_be_absent(PRODUCT, &["unbounded_channel", "unbounded()"], &[], "every queue has a limit");
    must_be_absent(
        PRODUCT,
        &["tokio::spawn("],
        &["crates/runtime/src/tasks.rs"],
        "tasks are spawned by their owner, runtime::Tasks",
    );
}

#[test]
fn untrusted_regular_expressions_have_a_compile_budget() {
    must_be_absent(
        PRODUCT,
        &["Regex::new(", "RegexBuilder", "RegexSet"],
        // Address templates come from the agent's own configuration. Routes match bytes, and charge a budget themselves.
        &["crates/regex", "crates/config/src/sockaddr.rs", "crates/route-table/src/pattern.rs"],
        "compile with lictor_regex, which rejects an expensive pattern first",
    );
}

#[test]
fn only_tests_inject_faults() {
    must_be_absent(
        PRODUCT,
        &[".inject()", ".is_noticed_by("],
        &["crates/runtime/src/fault_injection.rs", "crates/runtime/src/compat.rs"],
        "only tests inject faults",
    );
}

#[test]
fn time_and_randomness_are_injected() {
    must_be_absent(
        &["crates", "server", "sidecar"],
        &["SystemTime::now()", "rand::rng()", "rand::thread_rng", "ThreadRng"],
        // openraft needs its own generator: `executor` seeds it in simulation.
        &["crates/runtime/src/clock.rs", "crates/runtime/src/random.rs", "server/src/raft/executor.rs"],
        "take a Clock and an Rng: tests must be able to control them",
    );
}

#[test]
fn gossip_core_is_sans_io() {
    must_be_absent(
        &["crates/gossip"],
        &["tokio", "Instant", "std::fs", "std::net::Tcp", "std::net::Udp"],
        &["crates/gossip/src/driver"],
        "the gossip core is sans-IO, so that one test can simulate 10,000 members",
    );
}

#[test]
fn no_stubs_or_unexplained_ignored_tests() {
    let words = ["todo!(", "unimplemented!(", "dbg!("];
    must_be_absent(PRODUCT, &words, &[], "no stubs or debug output");
    for (path, text) in files("tests", &["rs"]).into_iter().chain(PRODUCT.iter().flat_map(|it| files(it, &["rs"]))) {
        assert!(!text.lines().any(|line| line.trim() == "#[ignore]"), "{path}: an ignored test must say why");
    }
}

#[test]
fn our_code_uses_no_compat_path() {
    let sources = files(".", &["rs"]);
    let compat: Vec<_> = sources.iter().filter(|(path, _)| path.ends_with("/src/compat.rs")).collect();
    assert!(!compat.is_empty(), "no compat.rs found: update this rule");
    let mut found = Vec::new();
    for (compat_path, compat) in compat {
        let directory = compat_path.trim_end_matches("/src/compat.rs");
        let name = format!("lictor_{}::", directory.trim_start_matches("crates/").replace('-', "_"));
        let old = old_names(directory, compat);
        for (path, text) in &sources {
            if path.ends_with("/compat.rs") || path.starts_with("tests/tidy/") {
                continue;
            }
            let prefix = if path.starts_with(&format!("{directory}/src/")) { "crate::" } else { &name };
            for rest in text.split(prefix).skip(1) {
                let used = path_segments(rest).into_iter().enumerate();
                let is_old =
                    |(at, it): &(usize, &str)| old.contains(it) && (*at == 0 || it.starts_with(char::is_uppercase));
                found.extend(used.filter(is_old).map(|(_, it)| format!("{path}: {it} of {directory}")));
            }
        }
    }
    assert!(found.is_empty(), "compat paths are for outside users only:\n{}", found.join("\n"));
}

/// The names that exist in a crate only through its `compat` module: aliases, and what it adds to the crate root.
fn old_names<'a>(directory: &str, compat: &'a str) -> Vec<&'a str> {
    let aliases = compat.split(" as ").skip(1).flat_map(|rest| path_segments(rest).into_iter().take(1));
    let has_file =
        |name: &str| [".rs", ""].iter().any(|end| root().join(format!("{directory}/src/{name}{end}")).exists());
    let modules = compat.lines().filter_map(|line| line.strip_prefix("pub mod ")?.split(' ').next());
    let foreign = compat.lines().filter_map(|line| line.strip_prefix("pub use lictor_")).flat_map(path_segments);
    aliases
        .chain(modules.filter(|name| !has_file(name)))
        .chain(foreign.filter(|it| it.starts_with(char::is_uppercase)))
        .collect()
}

/// The segments of the path or `use` tree that `text` starts with, up to the first type of a plain path.
fn path_segments(text: &str) -> Vec<&str> {
    let is_name = |it: char| it.is_alphanumeric() || it == '_';
    let plain = text.find(|it| !is_name(it) && it != ':').unwrap_or(text.len());
    let is_tree = text[plain..].starts_with('{');
    let end = if is_tree { text.find(';').unwrap_or(plain) } else { plain };
    let mut segments: Vec<&str> = text[..end].split(|it| !is_name(it)).filter(|it| !it.is_empty()).collect();
    if !is_tree && let Some(at) = segments.iter().position(|it| it.starts_with(char::is_uppercase)) {
        segments.truncate(at + 1);
    }
    segments
}
