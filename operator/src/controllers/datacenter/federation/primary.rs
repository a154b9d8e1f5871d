//! The primary's side: issues and revokes the secondaries' credentials, and gates key rotation on them.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use http::Method;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Patch, PatchParams};
use kube::{Api, ResourceExt};
use lictor_client::encode_path;
use lictor_crds::v1alpha1::Advertise;
use lictor_identity::{CaError, ServerCa, certificate_facts, server_name};
use serde_json::{Value, json};

use super::Problem;
use super::credentials::Credentials;
use super::secondary::{LOADED_CA, fingerprint};
use super::state::{Issued, State};
use crate::controllers::datacenter::acl::Acls;
use crate::controllers::datacenter::build::owned_secret;
use crate::controllers::datacenter::keys::KeysError;
use crate::controllers::datacenter::server_ca::{Ca, CaState, normalized};
use crate::controllers::datacenter::{Pass, apply};
use crate::k8s::error::{ApiError, chain};
use crate::k8s::names::{DNS_DOMAIN, FIELD_MANAGER, WAN_PORT, retained_labels};
use crate::servers::{ServerError, Servers};

/// The annotation of a secondary's Secret that names the primary's resource.
const ISSUED_BY: &str = "lictor.dev/issued-by";
/// How long before its expiry an intermediate is replaced. It leaves time to copy the Secret to another cluster.
const RENEW_BEFORE: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// Serf's number for a member that is alive.
const ALIVE: i32 = 1;

/// Brings `state` in line with `spec.federation.secondaries`.
pub(super) async fn issue(pass: &Pass<'_>, ca_state: &CaState, state: &mut State) -> Result<Vec<Problem>, KeysError> {
    let mut problems = retire(pass, state).await;
    let listed = &pass.datacenter.spec.federation.secondaries;
    if listed.is_empty() {
        // Kept until the token is revoked.
        if let Some(acls) = Acls::of(pass).filter(|_| state.upstream_token.is_some()) {
            match acls.sync_upstream_token(None).await {
                Ok(()) => state.upstream_token = None,
                Err(error) => problems.push(("TokenFailed", format!("failed to revoke the upstream token: {error}"))),
            }
        }
        return Ok(problems);
    }
    state.upstream_token.get_or_insert_with(|| pass.context.random.uuid());
    let in_secret = |source| KeysError::Ca { secret: pass.names.server_ca(), source };
    let (ca, _) = ca_state.issuing();
    let Some(signer) = ca.signer().transpose().map_err(in_secret)? else {
        let message = "the operator cannot sign for the secondaries until it has the key of the server CA";
        problems.push(("CaKeyMissing", message.to_owned()));
        return Ok(problems);
    };
    for secondary in listed {
        let issued = state.secondaries.entry(secondary.datacenter.clone()).or_insert_with(|| Issued {
            namespace: secondary.namespace.clone().unwrap_or_else(|| pass.names.namespace.clone()),
            replication_token: pass.context.random.uuid(),
            ..Issued::default()
        });
        renew(pass, &secondary.datacenter, &signer, issued).map_err(in_secret)?;
    }
    Ok(problems)
}

/// Creates the upstream token and each secondary's replication token, and writes the secondaries' Secrets.
pub(super) async fn publish(pass: &Pass<'_>, ca_state: &CaState, state: &State) -> Vec<Problem> {
    let Some(gossip_key) = &state.gossip_key else { return Vec::new() };
    let namespaces: BTreeSet<_> = state.peer_namespaces().into_iter().chain([&pass.names.namespace]).collect();
    let mut problems = Vec::new();
    if let Some(acls) = Acls::of(pass)
        && let Err(error) = acls.sync_upstream_token(state.upstream_token.as_deref()).await
    {
        problems.push(("TokenFailed", format!("failed to create the upstream token: {error}")));
    }
    for secondary in &pass.datacenter.spec.federation.secondaries {
        let datacenter = &secondary.datacenter;
        let Some(issued) = state.secondaries.get(datacenter) else { continue };
        if let Some(acls) = Acls::of(pass)
            && let Err(error) = acls.sync_replication_token(datacenter, Some(&issued.replication_token)).await
        {
            problems.push(("TokenFailed", format!("failed to create the replication token of {datacenter}: {error}")));
        }
        let credentials = Credentials {
            datacenter: datacenter.clone(),
            primary: pass.datacenter.spec.datacenter.clone(),
            roots: ca_state.bundle(),
            intermediate: format!("{}{}", issued.intermediate, ca_state.issuing().1),
            intermediate_key: issued.intermediate_key.clone(),
            gossip_key: gossip_key.clone(),
            replication_token: issued.replication_token.clone(),
            join: join_addresses(pass, state),
            namespaces: namespaces.iter().map(|namespace| (*namespace).clone()).collect(),
        };
        problems.extend(write_secret(pass, &issued.namespace, &credentials).await.err());
    }
    problems
}

/// The gossip key in the first Secret that this datacenter has written for a secondary.
pub(super) async fn exported_gossip_key(pass: &Pass<'_>) -> Result<Option<String>, ApiError> {
    for secondary in &pass.datacenter.spec.federation.secondaries {
        let namespace = secondary.namespace.as_ref().unwrap_or(&pass.names.namespace);
        let secret = own_secret(pass, namespace, &secondary.datacenter).await?;
        if let Some(key) = secret.and_then(|secret| String::from_utf8(secret.data?.remove("gossip.key")?.0).ok()) {
            return Ok(Some(key));
        }
    }
    Ok(None)
}

/// The secondaries that have not confirmed that their servers trust `ca` and present a chain to it.
pub(in crate::controllers::datacenter) async fn lagging_secondaries(pass: &Pass<'_>, ca: &Ca) -> Vec<String> {
    let desired = fingerprint(&ca.certificate);
    let check = async |datacenter: &String| {
        let query = [("dc", datacenter.as_str()), ("raw", "")];
        let loaded = match pass.leader() {
            Some((servers, leader)) => servers.at(leader).query(Method::GET, LOADED_CA, &query).await.ok(),
            None => None,
        };
        loaded.is_none_or(|loaded| loaded != desired).then(|| datacenter.clone())
    };
    let listed = &pass.datacenter.spec.federation.secondaries;
    join_all(listed.iter().map(|secondary| check(&secondary.datacenter))).await.into_iter().flatten().collect()
}

/// Why a gossip key rotation must wait: a server that misses a step is locked out of the WAN pool.
pub(in crate::controllers::datacenter) async fn gossip_blocker(
    pass: &Pass<'_>,
    servers: &Servers,
    leader: i32,
) -> Option<String> {
    let listed = &pass.datacenter.spec.federation.secondaries;
    if listed.is_empty() {
        return None;
    }
    let members = wan_members(servers, leader).await.unwrap_or_default();
    for datacenter in listed.iter().map(|secondary| secondary.datacenter.as_str()) {
        let alive = members.iter().filter(|it| it["Tags"]["dc"] == datacenter && it["Status"] == ALIVE).count();
        let peers = servers.at(leader).query(Method::GET, "/v1/status/peers", &[("dc", datacenter)]).await.ok();
        if peers.as_ref().and_then(Value::as_array).is_none_or(|peers| peers.is_empty() || peers.len() > alive) {
            return Some(format!("waiting for all servers of the secondary {datacenter} to be reachable"));
        }
    }
    None
}

/// Revokes the secondaries that the spec no longer lists, and deletes the Secrets that it wants elsewhere.
async fn retire(pass: &Pass<'_>, state: &mut State) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (datacenter, issued) in state.secondaries.clone() {
        let listed = pass.datacenter.spec.federation.secondaries.iter().find(|it| it.datacenter == datacenter);
        let desired = listed.map(|secondary| secondary.namespace.as_ref().unwrap_or(&pass.names.namespace));
        if desired == Some(&issued.namespace) {
            continue;
        }
        let revoked = if desired.is_some() { Ok(()) } else { revoke(pass, &datacenter).await };
        let deleted = delete_secret(pass, &issued.namespace, &datacenter).await.map_err(|error| chain(&error));
        match (revoked.and(deleted), desired) {
            (Err(why), _) => {
                problems.push(("RemovalPending", format!("cannot finish removing {datacenter}: {why}")));
            }
            (Ok(()), Some(namespace)) => {
                state.secondaries.insert(datacenter, Issued { namespace: namespace.clone(), ..issued });
            }
            (Ok(()), None) => {
                pass.normal("SecondaryRemoved", &format!("removed {datacenter} from the federation")).await;
                state.secondaries.remove(&datacenter);
            }
        }
    }
    problems
}

/// Deletes the replication token, and takes the datacenter's servers out of the WAN pool. Every keyring operation would
/// fail on them until they are reaped.
async fn revoke(pass: &Pass<'_>, datacenter: &str) -> Result<(), String> {
    let ((servers, leader), acls) = pass.leader().zip(Acls::of(pass)).ok_or("there is no leader")?;
    let string = |error: ServerError| error.to_string();
    acls.sync_replication_token(datacenter, None).await.map_err(string)?;
    for member in wan_members(servers, leader).await.map_err(string)?.iter().filter(|it| it["Tags"]["dc"] == datacenter)
    {
        if member["Status"] == ALIVE {
            return Err("its servers are still in the WAN pool; delete that datacenter".to_owned());
        }
        let path = format!("/v1/agent/force-leave/{}", encode_path(member["Name"].as_str().unwrap_or_default()));
        servers.at(leader).query(Method::PUT, &path, &[("wan", "1")]).await.map_err(string)?;
    }
    Ok(())
}

async fn wan_members(servers: &Servers, leader: i32) -> Result<Vec<Value>, ServerError> {
    let members = servers.at(leader).query(Method::GET, "/v1/agent/members", &[("wan", "1")]).await?;
    Ok(members.as_array().cloned().unwrap_or_default())
}

/// Replaces the intermediate if another CA signed it, or if it expires soon and a new one would last longer.
fn renew(pass: &Pass<'_>, datacenter: &str, signer: &ServerCa, issued: &mut Issued) -> Result<(), CaError> {
    let issuer = fingerprint(signer.certificate_pem());
    if issued.issuer == issuer {
        let not_after = certificate_facts(&issued.intermediate)?.not_after;
        if not_after > pass.now + RENEW_BEFORE || not_after >= signer.not_after() {
            return Ok(());
        }
    }
    let own_name = server_name(&pass.datacenter.spec.datacenter, DNS_DOMAIN);
    let intermediate = signer.create_intermediate(datacenter, DNS_DOMAIN, &own_name, pass.now)?;
    issued.intermediate = normalized(intermediate.certificate_pem());
    issued.intermediate_key = normalized(intermediate.key_pem());
    issued.issuer = issuer;
    Ok(())
}

/// The DNS name serves secondaries in this cluster, and the addresses those in others.
fn join_addresses(pass: &Pass<'_>, state: &State) -> Vec<String> {
    let spec = &pass.datacenter.spec;
    let addresses: Vec<IpAddr> = match spec.federation.advertise {
        // In another cluster, a pod's address may be a stranger's.
        _ if spec.gateways.mesh.as_ref().is_some_and(|gateway| gateway.federation) => Vec::new(),
        Advertise::LoadBalancer => state.addresses.values().copied().collect(),
        Advertise::PodIp => {
            pass.observed.pods.iter().filter_map(|pod| pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok()).collect()
        }
    };
    let addresses = addresses.into_iter().map(|address| SocketAddr::new(address, WAN_PORT).to_string());
    let gateway = state.gateway.iter().map(|address| format!("{}@{address}", spec.datacenter));
    std::iter::once(format!("{}:{WAN_PORT}", pass.names.server_host())).chain(addresses).chain(gateway).collect()
}

async fn write_secret(pass: &Pass<'_>, namespace: &str, credentials: &Credentials) -> Result<(), Problem> {
    let name = pass.names.federation(&credentials.datacenter);
    let failed = |error| ("SecretFailed", chain(&ApiError::of("write Secret", &format!("{namespace}/{name}"))(error)));
    let mut secret = owned_secret(pass.datacenter, name.clone(), &credentials.data());
    secret.annotations_mut().insert(ISSUED_BY.to_owned(), pass.names.full_name());
    if namespace != pass.names.namespace {
        // An owner must be in the same namespace.
        (secret.metadata.namespace, secret.metadata.owner_references) = (Some(namespace.to_owned()), None);
        secret.metadata.labels = Some(retained_labels(&pass.names));
    }

    let is_current = |stored: &Secret| {
        stored.data == secret.data
            && stored.owner_references() == secret.owner_references()
            && secret.labels().keys().all(|key| stored.labels().contains_key(key))
    };
    let secrets = Api::<Secret>::namespaced(pass.context.client.clone(), namespace);
    match secrets.get_opt(&name).await.map_err(failed)? {
        Some(stored) if !is_ours(pass, &stored) => Err((
            "SecretFailed",
            format!("Secret {namespace}/{name} exists and is not this datacenter's: move it to another name"),
        )),
        Some(stored) if is_current(&stored) => Ok(()),
        _ => {
            let params = PatchParams::apply(FIELD_MANAGER).force();
            secrets.patch(&name, &params, &Patch::Apply(json!(secret))).await.map(drop).map_err(failed)
        }
    }
}

async fn delete_secret(pass: &Pass<'_>, namespace: &str, datacenter: &str) -> Result<(), ApiError> {
    let Some(stored) = own_secret(pass, namespace, datacenter).await? else { return Ok(()) };
    let (name, secrets) = (stored.name_any(), Api::<Secret>::namespaced(pass.context.client.clone(), namespace));
    secrets.delete(&name, &apply::same_uid(stored.uid())).await.map(drop).map_err(ApiError::of("delete Secret", &name))
}

/// The Secret of a secondary, if this datacenter wrote it.
async fn own_secret(pass: &Pass<'_>, namespace: &str, datacenter: &str) -> Result<Option<Secret>, ApiError> {
    let name = pass.names.federation(datacenter);
    let secrets = Api::<Secret>::namespaced(pass.context.client.clone(), namespace);
    let stored = match secrets.get_opt(&name).await {
        // Then the operator could not write it either, or is no longer responsible for that namespace.
        Err(kube::Error::Api(status)) if status.code == 403 => None,
        stored => stored.map_err(ApiError::of("read Secret", &name))?,
    };
    Ok(stored.filter(|stored| is_ours(pass, stored)))
}

fn is_ours(pass: &Pass<'_>, secret: &Secret) -> bool {
    secret.annotations().get(ISSUED_BY) == Some(&pass.names.full_name())
}
