//! Whether a user's config entry has a service name.

use std::collections::BTreeMap;

use lictor_client::encode_path;
use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_types::intention_rule::is_reserved_name;
use lictor_types::namespace_wildcard::OWNER_META;
use lictor_types::policy::{Header, View};
use lictor_types::{Action, SourceIntention};
use serde::Deserialize;
use serde_json::Value;
use tokio::time::{Instant, timeout};

use super::{CLAIMS_TTL, LIMIT, Lookup, RETRY_INTERVAL, Reader};
use crate::controllers::ReconcileError;
use crate::controllers::policy::permissive::PERMISSIVE_OWNER;
use crate::controllers::policy::plan::SERVICE_OWNER;
use crate::controllers::policy::wildcards::origin;
use crate::k8s::error::chain;
use crate::servers::{ServerError, Servers};

/// The kinds that can name a service anywhere in an entry.
const LISTED_KINDS: [&str; 5] =
    ["service-router", "service-splitter", "service-resolver", "ingress-gateway", "exported-services"];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Usage {
    #[default]
    Unused,
    Used,
    /// The servers have not responded.
    Unknown,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Intention {
    source_name: String,
    destination_name: String,
    #[serde(default)]
    description: String,
}

impl Intention {
    /// Whether its author has written `service`. A namespace's wildcard is listed with the names that it matches.
    fn names(self, service: &str) -> bool {
        // Audit mode gives every Service of a namespace this source.
        if is_reserved_name(&self.source_name) {
            return false;
        }

        let source =
            SourceIntention { description: self.description, ..SourceIntention::new(&self.source_name, Action::Deny) };
        let written = origin(&source, &self.destination_name);

        [written.source, written.destination].iter().any(|name| name.eq_ignore_ascii_case(service))
    }
}

impl Lookup {
    /// Looks up the mesh name `service`.
    pub(crate) async fn usage(&self, datacenter: &ConsulDatacenter, service: &str) -> Usage {
        if !datacenter.has_its_state() {
            return Usage::Unknown;
        }

        let reader = self.reader(datacenter);
        let reading = async { reader.lock().await.usage(datacenter, service).await };
        let error = match timeout(LIMIT, reading).await {
            Ok(Ok(usage)) => return usage,
            Ok(Err(error)) => chain(&error),
            Err(elapsed) => elapsed.to_string(),
        };

        tracing::warn!(service, error, "failed to look up the config entries of a service");
        Usage::Unknown
    }
}

impl Reader {
    async fn usage(&mut self, datacenter: &ConsulDatacenter, service: &str) -> Result<Usage, ReconcileError> {
        let now = Instant::now();
        self.usages.retain(|_, (_, expires_at)| now < *expires_at);
        if let Some((usage, _)) = self.usages.get(service) {
            return Ok(*usage);
        }

        // Set first, because a lookup that times out is dropped.
        self.usages.insert(service.to_owned(), (Usage::Unknown, now + RETRY_INTERVAL));
        let usage =
            if is_used(self.pool.servers(datacenter).await?, service).await? { Usage::Used } else { Usage::Unused };

        self.usages.insert(service.to_owned(), (usage, Instant::now() + CLAIMS_TTL));
        Ok(usage)
    }
}

async fn is_used(servers: &Servers, service: &str) -> Result<bool, ServerError> {
    for side in ["source", "destination"] {
        let matches: BTreeMap<String, Vec<Intention>> =
            servers.get("/v1/connect/intentions/match", &[("by", side), ("name", service)]).await?;
        if matches.into_values().flatten().any(|intention| intention.names(service)) {
            return Ok(true);
        }
    }

    // The operator itself writes the defaults of a service whose port declares a protocol, or whose namespace is permissive.
    let defaults = read(servers, &format!("service-defaults/{}", encode_path(service))).await?;
    let header = Header::from_json(&defaults).unwrap_or_default();
    let owner = header.meta.get(OWNER_META).map_or("", String::as_str);
    if !defaults.is_null() && !owner.starts_with(SERVICE_OWNER) && owner != PERMISSIVE_OWNER {
        return Ok(true);
    }

    for kind in LISTED_KINDS {
        if has_string(&read(servers, kind).await?, service) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Null if there is no such entry, or if older servers do not know its kind.
async fn read(servers: &Servers, path: &str) -> Result<Value, ServerError> {
    match servers.get(&format!("/v1/config/{path}"), &[]).await {
        Err(error) if matches!(error.status(), Some(400 | 404)) => Ok(Value::Null),
        result => result,
    }
}

fn has_string(value: &Value, name: &str) -> bool {
    match value {
        Value::String(string) => string.eq_ignore_ascii_case(name),
        Value::Array(items) => items.iter().any(|item| has_string(item, name)),
        Value::Object(fields) => fields.values().any(|field| has_string(field, name)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use lictor_types::intention::AUDIT_SOURCE;
    use serde_json::json;

    use super::*;
    use crate::controllers::testing::Workloads;

    #[test]
    fn expansion_of_a_namespaces_wildcard_names_no_service() {
        for (description, expected) in
            [("", true), ("[shop_* => shop_api-preview]", true), ("all [shop_web => shop_*]", false)]
        {
            let intention = Intention {
                source_name: "shop_web".into(),
                destination_name: "shop_api-preview".into(),
                description: description.into(),
            };

            assert_eq!(intention.names("shop_api-preview"), expected, "{description}");
        }
    }

    #[tokio::test]
    async fn only_a_users_entry_with_the_exact_name_counts() {
        const MATCHES: &str = "connect/intentions/match";
        let intention =
            |source, destination| json!({ "api-primary": [{ "SourceName": source, "DestinationName": destination }] });

        for (path, response, expected) in [
            (MATCHES, intention("web", "api-primary"), Usage::Used),
            (MATCHES, intention("api-primary", "db"), Usage::Used),
            (MATCHES, intention("*", "*"), Usage::Unused),
            (MATCHES, intention(AUDIT_SOURCE, "api-primary"), Usage::Unused),
            ("config/service-defaults/api-primary", json!({ "Meta": { OWNER_META: PERMISSIVE_OWNER } }), Usage::Unused),
            (MATCHES, json!("unreadable"), Usage::Unknown),
            ("config/service-splitter", json!([{ "Splits": [{ "Service": "api-primary" }] }]), Usage::Used),
            ("config/service-defaults/api-primary", json!({ "Protocol": "http" }), Usage::Used),
            (
                "config/service-defaults/api-primary",
                json!({ "Meta": { OWNER_META: "Service apps/api" } }),
                Usage::Unused,
            ),
        ] {
            let workloads = Workloads::new();
            workloads.store(&format!("/v1/{MATCHES}"), json!({ "api-primary": [] }));
            workloads.store(&format!("/v1/{path}"), response.clone());
            let datacenter = workloads.caches.datacenters.get("consul", "dc1").unwrap();

            assert_eq!(workloads.lookup().usage(&datacenter, "api-primary").await, expected, "{response}");
        }
    }
}
