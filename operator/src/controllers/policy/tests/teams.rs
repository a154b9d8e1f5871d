//! Whatever one team writes, the config entries of all others stay the same.

use std::collections::BTreeSet;

use lictor_crds::policy::{INTENTIONS_MODE, Kind};
use lictor_runtime::{Rng, SeededRng};
use lictor_types::namespace_wildcard::FEATURE;
use serde_json::json;

use super::cluster::{KUBERNETES, MeshCluster};
use crate::controllers::policy::resource::{MIGRATE_ENTRY, SERVICE_NAMESPACE};
use crate::controllers::policy::testing::path;

/// Each `NAME` and `SPACE` becomes a random name and namespace.
const SPECS: &[(Kind, &str)] = &[
    (
        Kind::ServiceIntentions,
        "{destination: {name: 'NAME', namespace: 'SPACE'}, sources: [{name: web, namespace: blog, action: allow}]}",
    ),
    (Kind::ServiceIntentions, "{destination: {name: 'NAME'}, sources: [{name: 'NAME', action: deny}]}"),
    (Kind::ServiceDefaults, "protocol: http"),
    (Kind::ServiceDefaults, "destination: {addresses: [example.com], port: 443}"),
    (Kind::ServiceRouter, "routes: [{destination: {service: 'NAME', namespace: 'SPACE'}}]"),
    (Kind::ServiceSplitter, "splits: [{weight: 100, service: 'NAME', namespace: 'SPACE'}]"),
    (Kind::ServiceResolver, "redirect: {service: 'NAME', namespace: 'SPACE'}"),
    (Kind::ServiceResolver, "loadBalancer: {policy: ring_hash, ringHashConfig: {minimumRingSize: 800000}}"),
    (Kind::TerminatingGateway, "services: [{name: 'NAME', namespace: 'SPACE'}]"),
    (Kind::IngressGateway, "listeners: [{port: 80, services: [{name: 'NAME', namespace: 'SPACE'}]}]"),
    (Kind::ProxyDefaults, "config: {protocol: http}"),
    (Kind::Mesh, "transparentProxy: {meshDestinationsOnly: true}"),
    (Kind::JwtProvider, "jsonWebKeySet: {remote: {uri: 'https://issuer.example/keys'}}"),
    (Kind::ExportedServices, "services: [{name: 'NAME', namespace: 'SPACE', consumers: [{peer: other}]}]"),
];
const NAMES: &[&str] = &["api", "api", "web", "*", "shop_api", "shop_*"];
const NAMESPACES: &[&str] = &["shop", "blog", "", "*", "service.consul"];

#[tokio::test]
async fn random_resources_of_one_team_write_only_its_own_entries() {
    let mut written = BTreeSet::new();
    for seed in 0..6 {
        let rng = SeededRng::new(seed);
        let any = |values: &[&'static str]| values[rng.below(values.len() as u64) as usize];
        let mut cluster = MeshCluster::new(KUBERNETES);
        cluster.servers.seed("/v1/internal/features", json!(Vec::from_iter((seed % 2 == 0).then_some(FEATURE))));
        ["shop_api", "shop_web", "blog_api"].into_iter().for_each(|service| cluster.start(service));
        for step in 0..70 {
            let author = any(&["shop", "blog"]);
            let (kind, spec) = SPECS[rng.below(SPECS.len() as u64) as usize];
            let id = format!("{author}/{}", kind.fixed_name().unwrap_or(any(&["api", "web"])));
            let spec =
                spec.replacen("NAME", any(NAMES), 1).replace("NAME", any(NAMES)).replace("SPACE", any(NAMESPACES));
            cluster.apply(kind, &id, &spec);
            let annotations = match rng.below(8) {
                0 | 1 => json!({ SERVICE_NAMESPACE: any(NAMESPACES), MIGRATE_ENTRY: "true" }),
                2 => json!({ INTENTIONS_MODE: "audit" }),
                _ => json!({}),
            };
            cluster.edit(kind, &id, |object| object["metadata"]["annotations"] = annotations);
            if rng.below(8) == 0 {
                cluster.api.lose(&path(kind, &id));
            }
            for write in cluster.sync().await {
                let (verb, name) = write.split_once('/').unwrap();
                assert!(name.starts_with(&format!("{author}_")), "seed {seed}, step {step}: {id} {spec}: {write}");
                written.insert(verb.to_owned());
            }
        }
    }
    assert!(written.len() > 5, "{written:?}");
}
