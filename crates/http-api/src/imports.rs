//! Adds Consul's fields of imported rows to a response. The released types of nodes, checks and services lack them.

use lictor_peering::mesh::PEER_META;
use serde_json::{Value, json};

/// Adds `PeerName` to the nodes and checks in `rows`, and `PeerMeta` to their mesh services.
pub(crate) fn complete(rows: &mut Value, peer: &str) {
    if let Value::Array(rows) = rows {
        for row in rows {
            complete(row, peer);
        }
    } else if rows["Node"].is_string() {
        // A node, a check, or an instance of `/v1/catalog/service`.
        rows["PeerName"] = peer.into();
        move_peer_meta(rows, "ServiceProxy", "ServiceConnect");
    } else if rows["Node"].is_object() {
        complete_node_with_services(rows, peer);
    }
}

fn complete_node_with_services(row: &mut Value, peer: &str) {
    for (name, field) in row.as_object_mut().into_iter().flatten() {
        let services = match (name.as_str(), field) {
            ("Service", service) => vec![service],
            ("Services", Value::Array(services)) => services.iter_mut().collect(),
            ("Services", Value::Object(services)) => services.values_mut().collect(),
            (_, node_or_checks) => {
                complete(node_or_checks, peer);
                continue;
            }
        };

        for service in services {
            move_peer_meta(service, "Proxy", "Connect");
        }
    }
}

/// The servers return it as the only setting of an imported proxy.
fn move_peer_meta(service: &mut Value, proxy: &str, connect: &str) {
    let config = service.get_mut(proxy).and_then(Value::as_object_mut).and_then(|proxy| proxy.remove("Config"));

    if let Some(meta) = config.as_ref().and_then(|config| config.get(PEER_META)) {
        service[connect] = json!({PEER_META: meta});
    }
}
