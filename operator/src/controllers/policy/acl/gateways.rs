//! The ACL policies of the ingress, terminating and mesh gateways that the operator runs.
//!
//! A pod's token may not register a gateway, so each gets `service:write` on its own name. A terminating gateway also gets
//! it on exactly its linked services, whose certificates it presents.

use std::collections::BTreeMap;

use lictor_pod::gateway::GatewayKind;
use serde_json::{Value, json};

use super::AclEntry;
use crate::controllers::policy::gateways::{Declarations, links};
use crate::controllers::policy::pass::{Pass, split_rejection};
use crate::servers::ServerError;

/// A policy's description is this, the gateway's ServiceAccount, ` in `, and the datacenter.
const DESCRIPTION_PREFIX: &str = "Permissions of the gateway ";

/// The ServiceAccount of the gateway that the operator of this datacenter wrote `policy` for.
pub(super) fn account<'a>(policy: &'a AclEntry, datacenter: &str) -> Option<&'a str> {
    policy.description.strip_prefix(DESCRIPTION_PREFIX)?.strip_suffix(datacenter)?.strip_suffix(" in ")
}

/// Writes and deletes the policies; none without `declared`. Returns the ServiceAccount of each that exists afterwards.
pub(super) async fn sync(
    pass: &Pass<'_>,
    declared: Option<&Declarations<'_>>,
    policies: &[AclEntry],
) -> Result<BTreeMap<String, String>, ServerError> {
    let (datacenter, gateways) = (&pass.datacenter.spec.datacenter, declared.map_or(&[][..], |it| &it.gateways));
    let mut accounts = BTreeMap::new();
    for policy in policies {
        let Some(account) = account(policy, datacenter) else { continue };
        if declared.is_some_and(|it| it.is_complete) && gateways.iter().all(|it| it.name != account) {
            pass.servers.delete(&format!("/v1/acl/policy/{}", policy.id), &[]).await?;
        } else {
            accounts.insert(policy.name.clone(), account.to_owned());
        }
    }
    for gateway in gateways {
        let mut services = vec![gateway.mesh_name.clone()];
        if gateway.kind == GatewayKind::Terminating {
            services.extend(
                links(pass, &gateway.mesh_name).await?.granted.into_iter().filter(|it| *it != gateway.mesh_name),
            );
        }
        let mut rules: String =
            services.iter().map(|it| format!("service {} {{ policy = \"write\" }}\n", json!(it))).collect();
        if gateway.kind == GatewayKind::Mesh {
            // With `mesh`, an exposed process could rewrite the address table.
            rules.push_str("mesh_gateway = \"write\"\n");
        }
        let name = format!("lictor-gateway-{datacenter}-{}", gateway.name);
        let mut path = "/v1/acl/policy".to_owned();
        // The servers refuse the name of a policy that is not ours.
        if let Some(stored) = policies.iter().find(|it| it.name == name && accounts.contains_key(&name)) {
            path = format!("{path}/{}", stored.id);
            if pass.servers.get::<Value>(&path, &[]).await?["Rules"] == rules {
                continue;
            }
        }
        let description = format!("{DESCRIPTION_PREFIX}{} in {datacenter}", gateway.name);
        let request = json!({ "Name": name, "Description": description, "Rules": rules });
        match split_rejection(pass.servers.put(&path, &[], &request).await)? {
            Ok(_) => drop(accounts.insert(name, gateway.name.clone())),
            Err(problem) => {
                tracing::warn!(policy = name, error = problem.message, "failed to write a gateway's ACL policy")
            }
        }
    }
    Ok(accounts)
}
