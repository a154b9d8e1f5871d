//! Decoding, editing, and entries that cannot be decoded.

use serde_json::{Value, json};

use super::*;
use crate::config_entry::stored_fields;

/// A body that has only the field at `path`, a result of [`stored_fields`]. Elements are in a list or a map.
fn body_with(path: &str, leaf: Value) -> Value {
    path.rsplit('.').filter(|step| !step.is_empty()).fold(leaf, |inner, step| match step.strip_suffix("[]") {
        Some(name @ ("Subsets" | "Failover" | "Add" | "Set" | "Meta")) => json!({ name: { "key": inner } }),
        Some(name) => json!({ name: [inner] }),
        None => json!({ step: inner }),
    })
}

fn unparsed(kind: ConfigKind, body: &Value) -> ConfigEntry {
    let empty = ConfigEntry::parse(kind, &json!({ "Name": "web" })).unwrap();

    ConfigEntry { body: body.as_object().unwrap().clone().into(), ..empty }
}

fn values() -> Vec<Value> {
    let numbers = json!([0, -1, 1.5, 1e300, u64::MAX, i64::MIN]);
    let others = json!([null, true, "", "odd", "7", "-1s", "2562047h47m16.854775807s", [], [1], {}, { "a": null }]);

    [numbers, others].iter().flat_map(|list| list.as_array().unwrap().clone()).collect()
}

#[test]
fn whatever_parses_decodes() {
    let mut parsed = 0;

    for kind in ConfigKind::ALL {
        for (path, _) in stored_fields(kind) {
            for entry in values().into_iter().flat_map(|leaf| ConfigEntry::parse(kind, &body_with(&path, leaf))) {
                assert_eq!(entry.decode_body().err(), None, "{kind} {:?}", entry.body);
                parsed += 1;
            }
        }
    }

    assert!(parsed > 2000, "{parsed}");
}

#[test]
fn any_stored_body_has_a_readable_part() {
    let mut undecodable = 0;

    for kind in ConfigKind::ALL {
        let paths = stored_fields(kind).into_iter().map(|(path, _)| path);
        let with_parents = paths.flat_map(|path| {
            let ends = Vec::from_iter(path.match_indices(['.', '[']).map(|(end, _)| end).skip(1).chain([path.len()]));
            ends.into_iter().map(move |end| path[..end].to_owned())
        });

        for path in with_parents {
            for leaf in values() {
                let (body, problem) = unparsed(kind, &body_with(&path, leaf.clone())).readable_body();
                assert!(problem.is_none() || !matches!(body, Body::Unread), "{kind} {path} {leaf}");
                undecodable += usize::from(problem.is_some());
            }
        }
    }

    assert!(undecodable > 2000, "{undecodable}");
}

#[test]
fn mistyped_field_is_named_without_its_value_and_is_not_admitted() {
    let body = json!({ "Protocol": "http", "EnvoyExtensions": [{ "Name": "a", "Required": "secret" }] });
    let entry = unparsed(ConfigKind::ServiceDefaults, &body);

    let (readable, problem) = entry.readable_body();

    assert_eq!(problem.unwrap().to_string(), "EnvoyExtensions.Required: a boolean is expected");
    assert_eq!(ServiceDefaults::within(&readable).unwrap().protocol, "http");
    assert_eq!(entry.validate(), Ok(()), "an old log replays as before");
    assert_eq!(entry.admit().unwrap_err(), "EnvoyExtensions.Required: a boolean is expected");
}

#[test]
fn view_of_another_kind_is_an_error() {
    let entry = unparsed(ConfigKind::ProxyDefaults, &json!({ "MutualTLSMode": "permissive" }));

    assert_eq!(entry.view::<ProxyDefaults>().unwrap().mutual_tls_mode, MutualTlsMode::Permissive);
    assert!(entry.view::<ServiceDefaults>().is_err());
}

#[test]
fn edit_changes_only_what_it_names() {
    let failover = json!({ "v1": { "Targets": [{ "Peer": "east", "Newer": 0 }], "Newer": "" }, "v2": {} });
    let written = json!({ "Newer": null, "ConnectTimeout": "5s", "DefaultSubset": "v1", "Failover": failover });
    let mut resolver = Verbatim::<ServiceResolver>::from_json(&written).unwrap();

    resolver.edit(|resolver| {
        resolver.default_subset.clear();
        let failovers = resolver.failover.as_mut().unwrap();
        failovers.remove("v2");
        let target = Verbatim::with(|target: &mut ResolverTarget| target.peer = "west".into());
        failovers.get_mut("v1").unwrap().edit(|failover| failover.targets.push(target));
    });

    let failover = json!({ "v1": { "Targets": [{ "Peer": "east", "Newer": 0 }, { "Peer": "west" }], "Newer": "" } });
    assert_eq!(resolver.to_value(), json!({ "Newer": null, "ConnectTimeout": "5s", "Failover": failover }));
}

#[test]
fn edit_retains_the_zero_of_an_optional_number() {
    let mut provider = Verbatim::<JwtProvider>::from_json(&json!({ "ClockSkewSeconds": 30, "Issuer": "a" })).unwrap();

    provider.edit(|provider| {
        provider.clock_skew_seconds = Some(0);
        provider.issuer.clear();
    });

    assert_eq!(provider.to_value(), json!({ "ClockSkewSeconds": 0 }));
}

#[test]
fn edit_retains_the_empty_values_of_a_map() {
    let written = json!({ "RequestHeaders": { "Set": { "x-a": "1", "x-b": "2" } } });
    let mut split = Verbatim::<ServiceSplit>::from_json(&written).unwrap();

    split.edit(|split| {
        let headers = split.request_headers.as_mut().unwrap();
        headers.edit(|headers| headers.set.extend(["x-b", "x-c"].map(|name| (name.to_owned(), String::new()))));
    });

    assert_eq!(split.to_value(), json!({ "RequestHeaders": { "Set": { "x-a": "1", "x-b": "", "x-c": "" } } }));
}
