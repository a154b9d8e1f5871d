//! From manifests to what the servers get.

use lictor_crds::policy::Kind::{self, *};
use lictor_crds::policy::{Handling, Shape};
use lictor_types::intention_jwt::JwtRequirement;
use lictor_types::{ConfigEntry, SourceIntention};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::controllers::policy::plan::ENTRY_KINDS;
use crate::controllers::policy::resource::Desired;
use crate::controllers::policy::stored::Stored;
use crate::controllers::policy::testing::{manifest, parse};
use crate::controllers::policy::translate::translate;

/// One resource of each kind, as consul-k8s users write them.
const TYPICAL: &str = include_str!("typical.yaml");

fn desired(kind: Kind, name: &str, spec: &str) -> (Value, Desired) {
    let desired = parse(manifest(kind, name, spec)).desired.unwrap();
    (desired.body.as_deref().map_or(Value::Null, |body| body.parse().unwrap()), desired)
}

/// A value with every field that the operator sends to the servers.
fn sample(shape: Shape) -> Value {
    match shape {
        Shape::Text => "text".into(),
        Shape::OneOf(values) => values[0].into(),
        Shape::Duration => "5s".into(),
        Shape::Integer | Shape::Number => 1.into(),
        Shape::Boolean => true.into(),
        Shape::Free => json!({ "key": 1 }),
        Shape::List(item) => json!([sample(*item)]),
        Shape::Map(value) => json!({ "key": sample(*value) }),
        Shape::Object(fields) => {
            let sent = fields.iter().filter(|field| {
                use Handling::{Defaulted, Renamed, Stored, Unenforced};
                matches!(field.handling, Stored | Renamed(_) | Defaulted(_) | Unenforced)
            });
            sent.map(|field| (field.name, sample(field.shape))).collect()
        }
    }
}

#[test]
fn servers_know_every_field_that_is_sent() {
    assert!(Kind::ALL.iter().filter(|kind| kind.entry_kind().is_some()).eq(ENTRY_KINDS));
    for kind in ENTRY_KINDS {
        let (mut body, _) = translate(*kind, &sample(Shape::Object(kind.fields()))).unwrap();
        if *kind == TerminatingGateway {
            // These configure the gateway's pods, and are not sent.
            body.as_object_mut().unwrap().remove("Deployment").unwrap();
            body["Services"][0].as_object_mut().unwrap().remove("SecretRef").unwrap();
        }
        if *kind == ServiceDefaults {
            // It is sent as an extension.
            body.as_object_mut().unwrap().remove("ExternalAuth").unwrap();
        }
        let parsed = match kind {
            ServiceIntentions => {
                // The servers take the JWTs out first, and store them as conditions.
                let of_permission = body["Sources"][0]["Permissions"][0].as_object_mut().unwrap().remove("JWT");
                for jwt in [&body["JWT"], &of_permission.unwrap()] {
                    JwtRequirement::deserialize(jwt).unwrap();
                }
                body["Sources"][0].as_object_mut().unwrap().remove("Peer").unwrap();
                SourceIntention::deserialize(&body["Sources"][0]).map(drop).map_err(|it| it.to_string())
            }
            _ => ConfigEntry::parse(kind.entry_kind().unwrap().parse().unwrap(), &body).map(drop),
        };
        assert_eq!(parsed, Ok(()), "{kind:?}");
    }
}

#[test]
fn typical_manifests_are_valid_and_equal_their_stored_entries() {
    let resources: Vec<_> = serde_saphyr::from_multiple::<Value>(TYPICAL).unwrap().into_iter().map(parse).collect();
    assert!(Kind::ALL.iter().all(|kind| resources.iter().any(|resource| resource.kind == *kind)));
    for resource in resources {
        let body = resource.desired.unwrap_or_else(|problem| panic!("{}: {problem:?}", resource.name)).body;
        if resource.kind.entry_kind().is_some() {
            assert_eq!(Stored::parse(resource.kind, &body.as_ref().unwrap().parse().unwrap()).body, body);
        }
    }
}

#[test]
fn bad_spec_is_rejected_with_its_field() {
    let sources = |sources: &str| format!("{{destination: {{name: api}}, sources: [{sources}]}}");
    for (kind, spec, expected) in [
        (ServiceDefaults, "protocol: HTTP", "spec.protocol: must be one of tcp, http, http2, grpc, not \"HTTP\""),
        (ServiceDefaults, "protocl: http", "spec.protocl: unknown field; expected one of protocol"),
        (ServiceDefaults, "mode: transparent", "spec.mode: cannot be set here"),
        (ServiceDefaults, "transparentProxy: {outboundListenerPort: 1}", "spec.transparentProxy.outboundListenerPort"),
        (ServiceDefaults, "maxInboundConnections: many", "spec.maxInboundConnections: must be an integer"),
        (ServiceResolver, "connectTimeout: 5", "spec.connectTimeout: must be a duration"),
        (ServiceResolver, "connectTimeout: 5 seconds", "spec.connectTimeout: must be a duration"),
        (ServiceResolver, "failover: {'*': {namespace: shop}}", "spec.failover[*].namespace: \"shop\" needs Consul"),
        (ServiceResolver, "redirect: {samenessGroup: a}", "spec.redirect.samenessGroup: needs Consul Enterprise"),
        (ServiceSplitter, "splits: [{weight: 90}]", "spec: the sum of all split weights must be 100"),
        (ProxyDefaults, "{}", "metadata.name: must be \"global\""),
        (ServiceIntentions, "{}", "spec.destination: required"),
        (ServiceIntentions, &sources(""), "spec.sources: required"),
        (ServiceIntentions, &sources("{name: web}"), "spec.sources[0]: set either action"),
        (ServiceIntentions, &sources("{name: 'web*', action: deny}"), "spec.sources[0].name: \"*\" must stand alone"),
        (ServiceIntentions, &sources("{name: a, action: deny}, {name: A, action: allow}"), "spec.sources[1].name"),
        (
            ServiceIntentions,
            &sources("{name: a, permissions: [{action: allow, http: {pathExact: x}}]}"),
            "spec.sources[0].permissions[0]: HTTP.PathExact doesn't start with '/'",
        ),
        (Registration, "{node: vm, service: {name: db}}", "spec.address: required"),
        (Registration, "{node: vm, address: a, service: {name: db, port: 70000}}", "spec.service.port"),
        (AclToken, "secretName: ../other", "spec.secretName: \"../other\" is not the name"),
    ] {
        let message = parse(manifest(kind, "shop/api", spec)).desired.unwrap_err().message;
        assert!(message.starts_with(expected), "{spec}: {message}");
    }
}

#[test]
fn map_keys_stay_and_default_tenancy_and_zero_values_are_dropped() {
    let spec = "{subsets: {v1: {onlyPassing: true}}, failover: {v1: {service: b, namespace: default}}}";
    let (body, _) = desired(ServiceResolver, "a", spec);
    assert_eq!(body["Subsets"], json!({ "v1": { "OnlyPassing": true } }));
    assert_eq!(body["Failover"], json!({ "v1": { "Service": "b" } }));

    let spec = "{mode: '', rateLimits: {instanceLevel: {}}, upstreamConfig: {defaults: {passiveHealthCheck: {}}}}";
    let (body, notes) = desired(ServiceDefaults, "a", spec);
    assert_eq!(body["UpstreamConfig"]["Defaults"]["PassiveHealthCheck"]["BaseEjectionTime"], 30_000_000_000_u64);
    assert!(notes.unenforced.is_empty());

    let (body, notes) = desired(ProxyDefaults, "global", "config: {protocol: http, envoy_tracing_json: '{}'}");
    assert_eq!(body["Config"]["protocol"], "http");
    assert_eq!(notes.unenforced, ["spec.config.envoy_tracing_json"]);
    let (_, notes) = desired(ServiceResolver, "a", "failover: {'*': {service: b, policy: {mode: order-by-locality}}}");
    assert_eq!(notes.unenforced, ["spec.failover[*].policy.mode"]);
}

#[test]
fn conditions_that_sidecars_cannot_check_grant_nothing() {
    const JWT: &str = "jwt: {providers: [{name: sso}]}";
    let sources = |rest: &str| desired(ServiceIntentions, "a", &format!("{{destination: {{name: api}}, {rest}}}"));
    let (body, notes) = sources("sources: [{name: web, samenessGroup: east, action: allow}]");
    assert_eq!((body, notes.unenforced), (Value::Null, vec!["spec.sources[0].samenessGroup".to_owned()]));

    let web = "sources: [{name: web, action: allow}]";
    for spec in [
        format!("{{destination: {{name: '*'}}, {JWT}, {web}}}"),
        format!("{{destination: {{name: api}}, jwt: {{providers: [{{}}]}}, {web}}}"),
    ] {
        let (body, notes) = desired(ServiceIntentions, "a", &spec);
        assert_eq!((&body["Sources"][0]["Action"], notes.unenforced), (&json!("deny"), vec!["spec.jwt".to_owned()]));
    }
}

#[test]
fn jwt_becomes_permissions_and_a_denial_where_the_servers_refuse_those() {
    let permissions = "[{action: allow, jwt: {providers: [{name: sso}]}}]";
    let sources = format!("[{{name: web, permissions: {permissions}}}, {{name: cron, action: allow}}]");
    let (body, notes) = desired(ServiceIntentions, "a", &format!("{{destination: {{name: api}}, sources: {sources}}}"));
    assert_eq!(
        (notes.unenforced.len(), notes.recent_field.as_deref()),
        (0, Some("spec.sources[0].permissions[0].jwt"))
    );
    let stored = &body["Sources"][1]["Permissions"];
    assert!(stored[0]["HTTP"]["Header"][0]["Exact"].as_str().unwrap().contains("sso") && stored[1]["Action"] == "deny");

    let denying = crate::controllers::policy::entry::with_jwt_denied(&body.to_string()).unwrap();
    assert_eq!(crate::controllers::policy::entry::with_jwt_denied(&denying), None);
    let denying: Value = denying.parse().unwrap();
    assert_eq!([&denying["Sources"][0]["Action"], &denying["Sources"][1]["Action"]], ["allow", "deny"]);
}

#[test]
fn external_auth_is_stored_as_an_extension_that_sidecars_enforce() {
    for target in ["service: auth, pathPrefix: /check", "localPort: 9191, protocol: grpc"] {
        let (body, desired) =
            desired(ServiceDefaults, "api", &format!("{{protocol: http, externalAuth: {{{target}}}}}"));
        ConfigEntry::parse("service-defaults".parse().unwrap(), &body).unwrap();
        assert!(desired.has_guards && desired.denial.is_none(), "{body}");
    }
    assert!(parse(manifest(ServiceDefaults, "api", "{protocol: http, externalAuth: {timeout: 1s}}")).desired.is_err());
    assert!(parse(manifest(ServiceDefaults, "api", "{protocol: http, externalAuth: {}}")).desired.is_err());
}
