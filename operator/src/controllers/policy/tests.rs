//! Tests of the jobs and of admission, against fakes.

mod attribution;
mod audit;
mod budget;
mod bypass;
mod catalog;
mod cluster;
mod effect;
mod entries;
mod federation;
mod gateways;
mod names;
mod peerings;
mod permissive;
mod ports;
mod protocols;
mod stored_wildcards;
mod teams;
mod translation;
mod trust;
mod wildcards;

use super::enforcement::SharedSurvey;
use super::entries::Entries;
use super::testing::empty_caches;

/// The path of the intentions of `api` on the servers.
const API: &str = "/v1/config/service-intentions/api";
const ALLOW_WEB: &str = "{destination: {name: api}, sources: [{name: web, action: allow}]}";
const DENY_WEB: &str = "{destination: {name: api}, sources: [{name: web, action: deny}]}";
const ALLOW_GET: &str =
    "{destination: {name: api}, sources: [{name: web, permissions: [{action: allow, http: {methods: [GET]}}]}]}";
const ROUTES: &str = "routes: [{match: {http: {pathPrefix: /v2}}, destination: {service: api}}]";
const STORED: &str = "Synced: stored in ConsulDatacenter consul/dc1";

fn job() -> Entries {
    Entries::new(SharedSurvey::default(), &empty_caches())
}
