//! A secondary's side: takes the primary's credentials, joins with them, and follows the primary's rotations.

use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use http::Method;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff::Timestamp;
use kube::{Api, Client};
use lictor_client::encode_path;
use lictor_crds::v1alpha1::{ConsulDatacenter, Primary};
use lictor_identity::{CaError, certificate_facts};
use serde_json::{Value, json};

use super::Problem;
use super::credentials::Credentials;
use super::health::Report;
use super::state::State;
use crate::controllers::datacenter::acl::Acls;
use crate::controllers::datacenter::certificate::Certificate;
use crate::controllers::datacenter::keys::string;
use crate::controllers::datacenter::server_ca::{CaState, normalized};
use crate::controllers::datacenter::{Pass, ca_rotation, confirmation};
use crate::k8s::digest::digest;
use crate::k8s::names::Names;
use crate::k8s::time::whole_second;
use crate::servers::{ServerError, Servers};

/// The KV entry in which a secondary confirms the primary's next CA. It is the only channel between two operators.
pub(super) const LOADED_CA: &str = "/v1/kv/lictor/federation/loaded-ca";
/// The KV key in which the servers look for a confirmation of the primary's new trust domain. Their refusal names it.
const CONFIRMED_TRUST_DOMAIN: &str = "lictor/federation/confirmed-trust-domain";
/// The key of `NAME-server-tls` with the certificates that federation appends to `tls.crt`.
const SUFFIX: &str = "federation.crt";
/// The annotation with a digest of the CAs that they link.
const SUFFIX_FOR: &str = "lictor.dev/federated-for";
/// How long before its expiry the intermediate is reported.
const EXPIRY_WARNING: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// Identifies a certificate.
pub(super) fn fingerprint(pem: &str) -> String {
    digest(&json!(normalized(pem)))
}

/// The stored replication token, if this datacenter is a secondary.
pub(in crate::controllers::datacenter) fn replication_token(pass: &Pass<'_>) -> Option<String> {
    Some(stored_state(pass)?.credentials?.replication_token)
}

/// The same for another controller.
pub(crate) async fn read_replication_token(
    client: &Client,
    datacenter: &ConsulDatacenter,
) -> kube::Result<Option<String>> {
    if datacenter.spec.federation.primary.is_none() {
        return Ok(None);
    }
    let names = Names::new(datacenter);
    let secret = Api::<Secret>::namespaced(client.clone(), &names.namespace).get_opt(&names.wan_state()).await?;
    let data = secret.and_then(|it| it.data).into_iter().flatten().map(|(key, value)| (key, value.0)).collect();
    Ok(State::read(&data).ok().and_then(|state| state.credentials).map(|it| it.replication_token))
}

/// Whether this datacenter is a secondary in which the operator's token is not valid yet.
pub(in crate::controllers::datacenter) fn is_joining(pass: &Pass<'_>) -> bool {
    stored_state(pass).is_some_and(|state| state.joined_with.is_none())
}

fn stored_state(pass: &Pass<'_>) -> Option<State> {
    pass.datacenter.spec.federation.primary.as_ref()?;
    super::stored_state(pass)
}

/// Copies the primary's Secret into `state`. An invalid one leaves the last valid copy in place.
pub(super) fn adopt_credentials(pass: &Pass<'_>, primary: &Primary, state: &mut State) -> Result<(), Problem> {
    let Primary { datacenter, secret_name } = primary;
    let Some(secret) = &pass.observed.keys.federation else {
        let own = &pass.datacenter.spec.datacenter;
        let fix = format!("list {own} in spec.federation.secondaries of {datacenter}, or copy it from that cluster");
        return Err(("SecretMissing", format!("Secret {secret_name} does not exist: {fix}")));
    };
    let invalid = |why: String| ("InvalidSecret", format!("cannot use Secret {secret_name}: {why}"));
    let credentials = Credentials::read(&secret.data).map_err(invalid)?;
    if state.credentials.as_ref() != Some(&credentials) {
        credentials.check(pass.datacenter, datacenter, pass.now).map_err(invalid)?;
        state.credentials = Some(credentials);
    }
    Ok(())
}

/// Makes the servers trust the primary's CA, and extends their chain to it.
pub(super) fn extend_certificate(
    pass: &Pass<'_>,
    ca_state: &CaState,
    credentials: &Credentials,
    certificate: &mut Certificate,
) -> Result<(), CaError> {
    let own = &ca_state.issuing().0.certificate;
    let desired = digest(&json!([own, credentials.intermediate]));
    let stored = pass.observed.keys.server_tls.as_ref();
    let previous = stored.and_then(|stored| string(&stored.data, SUFFIX)).map(|pem| normalized(&pem));
    let is_current = stored.is_some_and(|stored| stored.annotations.get(SUFFIX_FOR) == Some(&desired));
    let suffix = match previous.clone().filter(|_| is_current) {
        Some(suffix) => suffix,
        None => normalized(&credentials.signer()?.cross_sign(own, pass.now)?) + &credentials.intermediate,
    };
    let pem = |key: &str| normalized(&string(&certificate.data, key).unwrap_or_default());
    let (chain, roots) = (pem("tls.crt"), pem("ca.crt"));
    let chain = previous.and_then(|previous| chain.strip_suffix(&previous)).unwrap_or(&chain);
    let entries = [("tls.crt", format!("{chain}{suffix}")), ("ca.crt", roots + &credentials.roots), (SUFFIX, suffix)];
    certificate.data.extend(entries.map(|(key, value)| (key.to_owned(), value.into_bytes())));
    certificate.annotations.push((SUFFIX_FOR, desired));
    Ok(())
}

/// Makes the operator's token a local management token, which replication leaves alone and which needs no primary.
/// That takes the replication token, so it succeeds only after the first replication.
pub(super) async fn join(pass: &Pass<'_>, state: &mut State) -> Result<(), Problem> {
    let Some(((servers, leader), acls)) = pass.leader().zip(Acls::of(pass)) else { return Ok(()) };
    let joined = match servers.at(leader).get("/v1/acl/token/self").await {
        Err(error) if error.status() == Some(403) => acls.sync_management_token(servers.token()).await,
        result => result.map(drop),
    };
    joined.map_err(|error| match error.status() {
        Some(403) => ("Joining", "waiting for the primary's ACLs; see the condition Federated".to_owned()),
        _ => ("Joining", format!("failed to check the operator's token: {error}")),
    })?;
    if state.joined_with.is_none() {
        state.joined_with = state.join_digest();
    }
    Ok(())
}

/// Rejoins a primary that is out of reach, confirms its next CA, and checks replication.
pub(super) async fn follow(pass: &Pass<'_>, credentials: &Credentials, report: &Report) -> Vec<Problem> {
    let Some((servers, leader)) = pass.leader() else { return Vec::new() };
    if !report.reaches(&credentials.primary) {
        rejoin(servers, leader, &credentials.join).await;
        return Vec::new();
    }
    let mut problems = Vec::new();
    if let Err(error) = confirm_next_root(pass, servers, leader, credentials).await {
        problems.push(("RotationFailed", format!("failed to confirm the primary's new CA: {error}")));
    }
    if let Ok(status) = servers.anonymous().at(leader).get("/v1/acl/replication").await
        && time(&status["LastError"]) > time(&status["LastSuccess"])
    {
        let (primary, why) = (&credentials.primary, status["LastErrorMessage"].as_str().unwrap_or_default());
        problems.push(match report.trust_domains(primary) {
            Some((own, theirs)) if own != theirs && why.contains(CONFIRMED_TRUST_DOMAIN) => {
                let fix = confirm_trust_domain(pass, servers, leader, own, theirs).await;
                ("TrustDomainChanged", format!("the trust domain of {primary} changed from {own} to {theirs}: {fix}"))
            }
            _ => ("ReplicationFailing", format!("replication from {primary} fails: {why}")),
        });
    }
    if let Ok(facts) = certificate_facts(&credentials.intermediate)
        && facts.not_after < pass.now + EXPIRY_WARNING
    {
        let (expiry, fix) = (whole_second(facts.not_after), "rotate the primary's CA, or copy its Secret again");
        problems.push(("CaExpiring", format!("the intermediate CA expires at {expiry}: {fix}")));
    }
    problems
}

/// Passes a user's confirmation on to the servers. Returns what happens next, or what the user can do.
async fn confirm_trust_domain(pass: &Pass<'_>, servers: &Servers, leader: i32, own: &str, theirs: &str) -> String {
    if let Err(command) = confirmation::require(pass.datacenter, "follow-primary", &format!("{own} {theirs}")) {
        return format!(
            "it has lost its state, and nothing is replicated. Restore its backup. To replace this datacenter's ACLs, \
             config entries and mesh root with the primary's instead, run: {command}"
        );
    }
    match servers.at(leader).send(Method::PUT, &format!("/v1/kv/{CONFIRMED_TRUST_DOMAIN}"), json!(theirs)).await {
        Ok(_) => "the change is confirmed, and replication resumes within a minute".to_owned(),
        Err(error) => format!("failed to pass the confirmation to the servers: {error}"),
    }
}

/// Servers read `retry_join_wan` only at startup, and stop using it once they have joined.
async fn rejoin(servers: &Servers, leader: i32, addresses: &[String]) {
    let attempts = addresses.iter().map(async |address| {
        let path = format!("/v1/agent/join/{}", encode_path(address));
        if let Err(error) = servers.at(leader).query(Method::PUT, &path, &[("wan", "1")]).await {
            tracing::debug!(%error, address, "failed to join the primary's WAN pool");
        }
    });
    join_all(attempts).await;
}

async fn confirm_next_root(
    pass: &Pass<'_>,
    servers: &Servers,
    leader: i32,
    credentials: &Credentials,
) -> Result<(), ServerError> {
    let Some(root) = credentials.next_root() else { return Ok(()) };
    let desired = json!(fingerprint(&root));
    let stored = servers.at(leader).query(Method::GET, LOADED_CA, &[("raw", "")]).await;
    // The chain and the roots are in one Secret, so servers that present the one have the other.
    if stored.is_ok_and(|stored| stored == desired) || !ca_rotation::is_served(pass, &root).await {
        return Ok(());
    }
    servers.at(leader).send(Method::PUT, LOADED_CA, desired).await.map(drop)
}

fn time(value: &Value) -> Option<SystemTime> {
    value.as_str()?.parse::<Timestamp>().ok().map(SystemTime::from)
}
