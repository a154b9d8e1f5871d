//! Rules for the Cargo manifests.

use std::collections::BTreeSet;

use crate::source::{files, read};

/// The crates of ours that each crate may depend on.
const ALLOWED: &[(&str, &[&str])] = &[
    ("crates/types", &[]),
    ("crates/runtime", &[]),
    ("crates/regex", &[]),
    ("crates/filter", &["types", "regex"]),
    ("crates/proxy-config", &["types"]),
    ("crates/route-table", &["types", "regex", "proxy-config"]),
    ("crates/envoy", &["types", "proxy-config"]),
    ("crates/peering", &["types"]),
    ("crates/state", &["types", "peering", "regex", "filter"]),
    ("crates/identity", &["types", "runtime"]),
    ("crates/gossip", &["runtime", "regex"]),
    ("crates/client", &["runtime", "identity"]),
    ("crates/pod", &[]),
    ("crates/gateway-api", &["types", "identity", "proxy-config", "route-table", "pod"]),
    ("crates/redirect", &["runtime"]),
    ("crates/rpc", &["types", "peering", "runtime", "identity"]),
    ("crates/config", &["types", "peering", "runtime", "identity", "gossip"]),
    (
        "crates/agent-core",
        &["types", "peering", "runtime", "regex", "identity", "client", "gossip", "proxy-config", "rpc", "config"],
    ),
    (
        "crates/http-api",
        &["types", "peering", "runtime", "identity", "gossip", "filter", "rpc", "config", "agent-core"],
    ),
    ("crates/dns", &["types", "runtime", "rpc", "config", "agent-core"]),
    ("crates/grpc", &["types", "runtime", "identity", "envoy", "rpc", "config", "agent-core", "dns"]),
    (
        "crates/agent",
        &["types", "runtime", "identity", "gossip", "rpc", "config", "agent-core", "http-api", "dns", "grpc"],
    ),
    (
        "crates/proxy",
        &[
            "types",
            "peering",
            "runtime",
            "regex",
            "identity",
            "client",
            "proxy-config",
            "route-table",
            "rpc",
            "agent-core",
        ],
    ),
    (
        "server",
        &[
            "types",
            "peering",
            "runtime",
            "filter",
            "state",
            "identity",
            "gossip",
            "rpc",
            "client",
            "config",
            "agent-core",
            "agent",
        ],
    ),
    (
        "sidecar",
        &[
            "types",
            "peering",
            "runtime",
            "identity",
            "client",
            "rpc",
            "config",
            "agent-core",
            "dns",
            "agent",
            "proxy-config",
            "proxy",
            "pod",
            "route-table",
            "redirect",
        ],
    ),
    ("crds", &[]),
    (
        "plugin",
        &[
            "config",
            "identity",
            "peering",
            "types",
            "runtime",
            "client",
            "pod",
            "redirect",
            "crds",
            "operator",
            "proxy",
            "proxy-config",
            "http-api",
            "gateway-api",
            "route-table",
        ],
    ),
    (
        "gateway",
        &[
            "types",
            "peering",
            "runtime",
            "identity",
            "rpc",
            "agent-core",
            "agent",
            "pod",
            "proxy",
            "proxy-config",
            "route-table",
            "sidecar",
        ],
    ),
    ("fuzz", &["runtime"]),
    (
        "operator",
        &[
            "types",
            "peering",
            "config",
            "proxy-config",
            "crds",
            "client",
            "identity",
            "runtime",
            "pod",
            "redirect",
            "gateway-api",
            "route-table",
        ],
    ),
];

#[test]
fn crates_depend_in_one_direction_only() {
    for (manifest, _) in files("crates", &["toml"]) {
        let is_listed = ALLOWED.iter().any(|(directory, _)| manifest == format!("{directory}/Cargo.toml"));
        assert!(is_listed, "{manifest}: add the crate to this rule");
    }
    for (directory, may) in ALLOWED {
        let manifest = read(&format!("{directory}/Cargo.toml"));
        let section = manifest.split("[dependencies]").nth(1).unwrap_or_default();
        let section = section.split("\n[").next().unwrap_or_default();
        let ours: BTreeSet<&str> = section
            .lines()
            .filter_map(|line| line.strip_prefix("lictor-"))
            .filter_map(|line| line.split([' ', '.', '=']).next())
            .collect();
        for dependency in ours {
            assert!(may.contains(&dependency), "{directory} must not depend on {dependency}: see ARCHITECTURE.md");
        }
    }
}

#[test]
fn versions_are_pinned_in_one_place() {
    for (path, text) in files(".", &["toml"]) {
        if !path.ends_with("Cargo.toml") || path == "Cargo.toml" {
            continue;
        }
        if let Some(line) = text.lines().find(|line| line.contains("version = \"") && line.contains(" = {")) {
            panic!("{path}: {line}: versions belong in the workspace manifest");
        }
    }
}

/// Consul's server needs these Go modules, which have no open-source licence.
#[test]
fn no_go_module_requires_consuls_closed_source() {
    const CLOSED: [&str; 2] =
        ["github.com/hashicorp/consul/envoyextensions", "github.com/hashicorp/consul/troubleshoot"];

    let manifests = files(".", &["mod", "sum"]);
    assert!(manifests.iter().any(|(path, _)| path == "tests/compat/go/go.mod"), "no go.mod was found");
    for (path, text) in manifests {
        for module in CLOSED {
            assert!(!text.contains(module), "{path} requires {module}, which this project may not use");
        }
    }
}
