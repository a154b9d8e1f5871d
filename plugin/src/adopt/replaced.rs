//! What users have stored in Lictor's datacenter, which an import replaces. The operator writes its own objects again.

use std::collections::BTreeMap;

use lictor_types::config_entry::ConfigKind;
use serde::Deserialize;

use super::contents::{Contents, Kind};
use crate::Result;
use crate::output::{counted, some_of};
use crate::servers::Servers;

/// Every datacenter has tokens, so they show no use.
const NOUNS: [(Kind, &str); 5] = [
    (Kind::Key, "key"),
    (Kind::Service, "service instance"),
    (Kind::Policy, "ACL rule set"),
    (Kind::Role, "role"),
    (Kind::Query, "prepared query definition"),
];

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ConfigEntry {
    name: Option<String>,
    meta: Option<BTreeMap<String, String>>,
}

/// Empty if nothing would be lost.
pub(super) async fn describe(servers: &Servers) -> Result<String> {
    let contents = Contents::read_lictor(&servers.client).await?;
    let mut parts = Vec::new();

    for (kind, noun) in NOUNS {
        let count = contents.count(kind);
        if count > 0 {
            parts.push(counted(count, noun));
        }
    }

    for kind in ConfigKind::ALL.into_iter().map(ConfigKind::as_str).chain(["service-intentions"]) {
        let entries: Vec<ConfigEntry> = servers.get(&format!("/v1/config/{kind}"), &[]).await?;
        let unmanaged = entries.iter().filter(|entry| !entry.is_managed());
        let names = Vec::from_iter(unmanaged.map(|entry| entry.name.as_deref().unwrap_or(kind)));
        if !names.is_empty() {
            parts.push(format!("{kind} for {}", some_of(names)));
        }
    }

    Ok(parts.join(", "))
}

impl ConfigEntry {
    fn is_managed(&self) -> bool {
        self.meta.as_ref().and_then(|meta| meta.get("external-source")).is_some_and(|source| source == "kubernetes")
    }
}
