//! What users have stored in Lictor's datacenter, which an import replaces. The operator writes its own objects again.

use lictor_types::config_entry::ConfigKind;
use lictor_types::policy::{Header, Listed};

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
        let entries: Vec<Listed<Header>> = servers.get(&format!("/v1/config/{kind}"), &[]).await?;
        let unmanaged = entries.iter().filter(|entry| !entry.is_from_kubernetes());
        let names = Vec::from_iter(unmanaged.map(|entry| if entry.name.is_empty() { kind } else { &entry.name }));
        if !names.is_empty() {
            parts.push(format!("{kind} for {}", some_of(names)));
        }
    }

    Ok(parts.join(", "))
}
