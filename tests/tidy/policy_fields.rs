//! A field of a config entry is in every place that needs it: see "Adding a field to a config entry" in ARCHITECTURE.md.

mod tracer;

use std::collections::BTreeSet;

use lictor_crds::policy::{Handling, Kind, Shape};
use lictor_types::ConfigKind;
use lictor_types::config_entry::stored_fields;
use lictor_types::policy::*;

use self::tracer::{Fields, fields};
use crate::source::{PRODUCT, production_code, read};

const VIEWS: &str = "crates/types/src/policy";
const KEYS: &str = "crates/types/src/policy/proxy_config.rs";
const FILTERS: &str = "crates/filter/src/config_rows.rs";

/// Code that names every field, without acting on it.
const LISTINGS: [&str; 4] = ["crates/types/src/config_entry", "crates/filter", "crds", "server/src/archive"];

/// Stored fields that no resource sets.
const ONLY_STORED: &[&str] = &[
    // It needs Consul Enterprise.
    "exported-services.services[].consumers[].samenessgroup",
    // The injector and the agent set these.
    "proxy-defaults.expose.paths[].parsedfromcheck",
    "proxy-defaults.mode",
    "proxy-defaults.transparentproxy.outboundlistenerport",
    "service-defaults.expose.paths[].parsedfromcheck",
    "service-defaults.mode",
    "service-defaults.transparentproxy.outboundlistenerport",
    // The resources have the fields of consul-k8s, which lacks these.
    "ingress-gateway.listeners[].services[].meta",
    "proxy-defaults.envoyextensions[].consulversion",
    "proxy-defaults.envoyextensions[].envoyversion",
    "service-defaults.envoyextensions[].consulversion",
    "service-defaults.envoyextensions[].envoyversion",
    "service-defaults.upstreamconfig.defaults.balanceoutboundconnections",
    "service-defaults.upstreamconfig.overrides[].balanceoutboundconnections",
];

/// Fields of resources that the operator takes out of an entry.
const ONLY_IN_RESOURCES: &[&str] = &[
    // It is stored as an extension.
    "service-defaults.externalauth",
    // These shape the gateway's pods.
    "terminating-gateway.deployment",
    "terminating-gateway.services[].secretref",
];

/// Fields of `service-defaults` that no filter selects, by their names. A filter that names one is rejected.
const NOT_FILTERED: &[&str] = &[
    // It is free-form.
    "Arguments",
    "MaxRequestHeadersKB",
    // The limits of an upstream.
    "Limits",
    "MaxConcurrentRequests",
    "MaxConnections",
    "MaxPendingRequests",
    // Its outlier detection.
    "PassiveHealthCheck",
    "BaseEjectionTime",
    "EnforcingConsecutive5xx",
    "Interval",
    "MaxEjectionPercent",
    "MaxFailures",
];

/// Fields that are only stored and returned, by their names in lower case.
const NOT_READ: &[&str] = &[
    // These tune Envoy's JWT filter. The resource reports them as not enforced.
    "baseinterval",
    "cacheconfig",
    "certificatename",
    "fetchasynchronously",
    "instancename",
    "maxinterval",
    "retrypolicybackoff",
    // A listener with SDS stays closed.
    "certresource",
    // Only a registration has it.
    "parsedfromcheck",
    // Failover by region needs Consul Enterprise.
    "regions",
    // The resource's schema says that it has no effect.
    "validateclusters",
];

fn views() -> [(ConfigKind, Fields); 10] {
    fn view<V: KindView + serde::de::DeserializeOwned>() -> (ConfigKind, Fields) {
        (V::KIND, fields::<V>())
    }

    [
        view::<ServiceDefaults>(),
        view::<ProxyDefaults>(),
        view::<ServiceResolver>(),
        view::<ServiceSplitter>(),
        view::<ServiceRouter>(),
        view::<Mesh>(),
        view::<ExportedServices>(),
        view::<IngressGateway>(),
        view::<TerminatingGateway>(),
        view::<JwtProvider>(),
    ]
}

#[test]
fn every_field_is_in_every_place() {
    let mut problems = Vec::new();
    for (kind, view) in views() {
        let schema = Fields::from_iter(stored_fields(kind));

        problems.extend(
            schema.difference(&view).map(|(path, of)| format!("{kind}{path}: no view in {VIEWS} has it as {of}")),
        );
        problems.extend(view.difference(&schema).map(|(path, of)| format!("{kind}{path}: schema.rs lacks it as {of}")));
    }

    problems.extend(differences_from_resources());
    problems.extend(missing_filters());
    problems.extend(unread_fields());
    problems.extend(unread_keys());

    assert!(problems.is_empty(), "add each, or list it in this file with its reason:\n{}", problems.join("\n"));
}

#[test]
fn common_defaults_are_in_both_kinds() {
    let common = fields::<CommonDefaults>();

    assert!(!common.is_empty());
    assert!(common.is_subset(&fields::<ServiceDefaults>()) && common.is_subset(&fields::<ProxyDefaults>()));
}

fn differences_from_resources() -> Vec<String> {
    let mut stored = BTreeSet::new();
    let mut of_resources = BTreeSet::new();
    for (kind, _) in views() {
        let resource = Kind::ALL.iter().find(|resource| resource.entry_kind() == Some(kind.as_str()));
        let resource = resource.expect("every kind with a view has a resource");

        // The parser ignores case.
        stored.extend(stored_fields(kind).into_iter().map(|(path, _)| format!("{kind}{path}").to_lowercase()));
        of_resources
            .extend(paths(kind.as_str(), Shape::Object(resource.fields())).iter().map(|path| path.to_lowercase()));
    }

    let mut problems = unlisted(stored.difference(&of_resources), ONLY_STORED, "no table in crds/src/policy has it");
    problems.extend(unlisted(
        of_resources.difference(&stored),
        ONLY_IN_RESOURCES,
        "schema.rs lacks this field of a resource",
    ));
    problems
}

/// The fields that the operator passes on to the servers.
fn paths(path: &str, shape: Shape) -> Vec<String> {
    match shape {
        Shape::List(element) | Shape::Map(element) => paths(&format!("{path}[]"), *element),
        Shape::Object(fields) => {
            let passed_on = fields.iter().filter_map(|field| match field.handling {
                Handling::Stored | Handling::Unenforced | Handling::Defaulted(_) => Some((field.name, field.shape)),
                Handling::Renamed(name) => Some((name, field.shape)),
                _ => None,
            });
            passed_on.flat_map(|(name, shape)| paths(&format!("{path}.{name}"), shape)).collect()
        }
        _ => vec![path.to_owned()],
    }
}

/// Consul filters only `service-defaults`.
fn missing_filters() -> Vec<String> {
    let filters = read(FILTERS);
    let paths = stored_fields(ConfigKind::ServiceDefaults).into_iter().map(|(path, _)| path);
    let names = BTreeSet::from_iter(paths.flat_map(|path| Vec::from_iter(identifiers(&path).map(str::to_owned))));

    let missing = names.iter().filter(|name| !filters.contains(&format!("{name:?}")));
    unlisted(missing, NOT_FILTERED, &format!("no filter in {FILTERS} selects it"))
}

/// The fields whose names occur only where they are declared. A proxy reads some from its registration, in any spelling.
fn unread_fields() -> Vec<String> {
    let mut declared = BTreeSet::new();
    let mut used = BTreeSet::new();
    let fold = |name: &str| name.trim_start_matches("r#").replace('_', "").to_lowercase();

    for (path, code) in PRODUCT.iter().flat_map(|directory| production_code(directory)) {
        for line in code.lines() {
            match line.trim().strip_prefix("pub ").and_then(|rest| rest.split_once(": ")) {
                Some((name, _)) if path.starts_with(VIEWS) && !name.contains(' ') => {
                    declared.insert(fold(name));
                }
                // Naming a field in order to skip it is no use.
                _ if line.ends_with(": _,") => {}
                _ if line.trim().starts_with("#[") || LISTINGS.iter().any(|listing| path.starts_with(listing)) => {}
                _ => used.extend(identifiers(line).map(fold)),
            }
        }
    }

    unlisted(declared.difference(&used), NOT_READ, "no code reads this field of a view")
}

/// The keys of a proxy's `Config` that no proxy reads.
fn unread_keys() -> Vec<String> {
    let readers =
        ["crates/proxy-config", "crates/envoy", "crates/agent-core", "crates/state"].map(production_code).concat();
    let used = BTreeSet::from_iter(readers.iter().flat_map(|(_, code)| identifiers(code)));

    let declarations = read(KEYS);
    let keys = declarations.lines().filter_map(|line| Some(line.strip_prefix("pub const ")?.split_once(':')?.0));
    let unread = Vec::from_iter(keys.filter(|key| !used.contains(key)).map(str::to_owned));
    unlisted(unread.iter(), &[], "no proxy reads this key of proxy_config.rs")
}

fn identifiers(code: &str) -> impl Iterator<Item = &str> {
    code.split(|character: char| !character.is_alphanumeric() && character != '_').filter(|name| !name.is_empty())
}

/// A `problem` for each of `names` that begins with no `listed` exception, and one for each exception that is outdated.
fn unlisted<'a>(names: impl Iterator<Item = &'a String>, listed: &[&str], problem: &str) -> Vec<String> {
    let names = Vec::from_iter(names);
    let covers = |exception: &str, name: &str| {
        name.strip_prefix(exception).is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
    };

    let new = names.iter().filter(|name| !listed.iter().any(|exception| covers(exception, name)));
    let outdated = listed.iter().filter(|exception| !names.iter().any(|name| covers(exception, name)));

    let new = new.map(|name| format!("{name}: {problem}"));
    new.chain(outdated.map(|exception| format!("{exception}: this exception is outdated"))).collect()
}
