//! Who calls Consul: by the open connections of its pods, and by the configuration of those that have none just now.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use data_encoding::HEXUPPER;
use k8s_openapi::api::core::v1::{ConfigMap, Pod, Service};
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use serde_json::{Value, json};

use super::Adoption;
use super::agent::{Agent, each};
use crate::cluster::list;
use crate::{Result, pods};

/// HTTP, HTTPS and gRPC.
const PORTS: [u16; 3] = [8500, 8501, 8502];
/// Each can take a megabyte in the API server.
const CONFIG_MAPS_AT_ONCE: u32 = 32;

/// Workloads and ConfigMaps as `namespace/name`, and other callers by address.
pub(super) async fn find(
    adoption: &Adoption<'_>,
    agents: &[Agent],
    services: &[Service],
    all: &[Pod],
) -> Result<BTreeSet<String>> {
    // A kernel without IPv6 lacks the second file.
    let tables = each(agents, |agent| agent.shell("cat /proc/net/tcp /proc/net/tcp6; true")).await?;
    let addresses = BTreeSet::from_iter(tables.iter().flat_map(|table| table.lines().filter_map(caller)));

    let client = &adoption.cluster.client;
    let config_maps =
        list(&Api::<ConfigMap>::all(client.clone()), ListParams::default().limit(CONFIG_MAPS_AT_ONCE), "ConfigMaps")
            .await?;

    let mut callers = BTreeSet::new();
    for address in addresses {
        let pod = all.iter().find(|pod| pods::has_own_address(pod, address));
        callers.insert(format!("{} is connected", pod.map_or_else(|| address.to_string(), workload)));
    }

    let mut hosts = Vec::from_iter(services.iter().map(ResourceExt::name_any));
    hosts.push(":8500".to_owned());
    let named_in = |content: Value| {
        let content = content.to_string();
        hosts.iter().find(|host| content.contains(*host))
    };

    let is_own = |labels: &BTreeMap<String, String>| {
        adoption.release.has(labels) || labels.get("app.kubernetes.io/name").is_some_and(|name| name == "lictor")
    };
    for pod in all.iter().filter(|pod| !is_own(pod.labels())) {
        callers.extend(named_in(json!(pod.spec)).map(|host| format!("{} names {host}", workload(pod))));
    }
    for map in config_maps.iter().filter(|map| !is_own(map.labels())) {
        callers
            .extend(named_in(json!(map.data)).map(|host| format!("ConfigMap {} names {host}", pods::qualified(map))));
    }

    Ok(callers)
}

fn workload(pod: &Pod) -> String {
    let owner = pod.owner_references().first().map_or_else(|| pod.name_any(), |owner| owner.name.clone());
    format!("{}/{owner}", pod.namespace().unwrap_or_default())
}

/// The remote address in a line of `/proc/net/tcp`, if it is that of a client.
fn caller(line: &str) -> Option<IpAddr> {
    let mut fields = line.split_whitespace().skip(1);
    let (_, local_port) = fields.next()?.split_once(':')?;
    let (remote, _) = fields.next()?.split_once(':')?;

    // The kernel prints each 32 bits in the byte order of the machine.
    let mut bytes = HEXUPPER.decode(remote.as_bytes()).ok()?;
    for word in bytes.chunks_mut(4) {
        word.reverse();
    }
    let address = match <[u8; 4]>::try_from(bytes) {
        Ok(bytes) => IpAddr::from(bytes),
        Err(bytes) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
    };

    let is_client = PORTS.contains(&u16::from_str_radix(local_port, 16).ok()?);
    Some(address).filter(|address| is_client && !address.is_loopback() && !address.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_remote_ends_of_the_api_are_callers() {
        for (line, expected) in [
            ("1: 0501F40A:2134 0702F40A:9C40 01", Some("10.244.2.7")),
            ("1: 0000000000000000FFFF00000501F40A:2135 0000000000000000FFFF00000702F40A:9C40 06", Some("10.244.2.7")),
            ("1: 0501F40A:206C 0702F40A:9C40 01", None),
            ("1: 00000000:2134 00000000:0000 0A", None),
            ("1: 0100007F:2134 0100007F:9C40 01", None),
            ("sl local_address rem_address st", None),
        ] {
            assert_eq!(caller(line).map(|address| address.to_string()).as_deref(), expected, "{line}");
        }
    }
}
