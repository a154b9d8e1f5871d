//! Who may log in with the key of an earlier certificate.

use std::sync::Arc;

use lictor_identity::{KeyedChain, SigningRequest, SpiffeId};
use lictor_state::access::Authorizer;
use lictor_types::token::JoinToken;

use super::*;
use crate::core::Core;
use crate::testing;

const NODE: &str = "web-1";
const JOIN_TOKEN: &str = "a-join-token";

/// The key and the token of a login.
struct Agent {
    chain: KeyedChain,
    token: Credential,
}

async fn server() -> Core {
    let server = testing::guarded(Authorizer { acl_enabled: true, ..Authorizer::default() }).await;
    let datacenter = &server.datacenter;

    let lookup = datacenter.seal.token_lookup(JOIN_TOKEN);
    let services = vec!["web".to_owned(), "db".to_owned()];
    let token = JoinToken { lookup, services, reusable: true, expiration_time: Timestamp::NEVER, node: None };
    datacenter.writer.carry_out(LeaderTask::Login, Command::JoinTokenSet(token)).await.unwrap();
    server
}

/// Logs in as `node`. `credential` gets the signing request.
async fn log_in(
    datacenter: &Arc<ServerDatacenter>,
    (node, services): (&str, &[&str]),
    credential: impl FnOnce(&[u8]) -> String,
) -> Result<Agent, ApiError> {
    let id = SpiffeId::client(&datacenter.signer.trust_domain().unwrap(), "dc2", node).unwrap();
    let SigningRequest { csr_pem, key_pem, .. } = SigningRequest::create(&id).unwrap();
    let services = services.iter().map(|service| service.parse().unwrap()).collect();
    let proof = credential(csr_pem.as_bytes());

    let node_id = Some(format!("id-of-{node}"));
    let granted =
        grant(datacenter, &Login { proof, node: node.parse().unwrap(), services, csr: csr_pem.into(), node_id })
            .await?;
    Ok(Agent { chain: KeyedChain::from_pem(&granted.chain_pem, &key_pem).unwrap(), token: granted.token })
}

async fn join(server: &Core, identity: (&str, &[&str])) -> Agent {
    log_in(&server.datacenter, identity, |_| JOIN_TOKEN.to_owned()).await.unwrap()
}

async fn come_back(server: &Core, identity: (&str, &[&str]), key: &Agent, token: &Credential) -> Result<Agent, String> {
    let credential = |csr: &[u8]| ReturnCredential::encode(&key.chain, &token.secret, csr).unwrap();

    log_in(&server.datacenter, identity, credential).await.map_err(|error| error.text)
}

/// An ACL token that may write `node`.
async fn agent_token(server: &Core, node: &str) -> Credential {
    let secret = format!("agent-token-of-{node}");
    let lookup = server.datacenter.seal.token_lookup(&secret);
    let token = Token { accessor_id: secret.clone(), lookup, node_identities: vec![node.into()], ..Token::default() };

    server.datacenter.writer.carry_out(LeaderTask::Login, Command::TokenSet(Box::new(token))).await.unwrap();
    Credential::new(secret)
}

#[track_caller]
fn assert_rejected(result: Result<Agent, String>, cause: &str) {
    let error = result.err().expect(cause);
    assert!(error.contains(cause), "{cause}: {error}");
}

#[tokio::test(start_paused = true)]
async fn agent_needs_both_its_own_key_and_a_token_for_its_node() {
    let server = server().await;
    let (own, other) = (join(&server, (NODE, &[])).await, join(&server, ("web-2", &[])).await);
    let (token, other_token) = (agent_token(&server, NODE).await, agent_token(&server, "web-2").await);
    let foreign = join(&self::server().await, (NODE, &[])).await;
    let attempt = async |key, token| come_back(&server, (NODE, &[]), key, token).await;

    let (anonymous, deleted) = (Credential::anonymous(), Credential::new("deleted"));
    assert_rejected(attempt(&own, &anonymous).await, "node:write");
    assert_rejected(attempt(&own, &other_token).await, "node:write");
    assert_rejected(attempt(&own, &deleted).await, "ACL not found");
    assert_rejected(attempt(&other, &token).await, "and not for the node");
    assert_rejected(attempt(&foreign, &token).await, "not from a current root");

    // A certificate is public, and so is useless with the signature of another request.
    let recorded = |_: &[u8]| ReturnCredential::encode(&own.chain, &token.secret, b"an earlier request").unwrap();
    assert_rejected(
        log_in(&server.datacenter, (NODE, &[]), recorded).await.map_err(|error| error.text),
        "BadSignature",
    );

    assert!(attempt(&own, &token).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn deleting_the_token_of_a_returned_agent_ends_its_renewals() {
    let server = server().await;
    let (agent, token) = (join(&server, (NODE, &[])).await, agent_token(&server, NODE).await);
    let node: NodeName = NODE.parse().unwrap();
    let delete = async |accessor_id: String| {
        server.datacenter.writer.carry_out(LeaderTask::Login, Command::TokenDelete(accessor_id)).await.unwrap();
    };
    delete(server.state().login_token(&node).unwrap().accessor_id.clone()).await;

    come_back(&server, (NODE, &[]), &agent, &token).await.unwrap();
    renew(&server.datacenter, &token, node.clone()).await.unwrap();

    delete(token.secret.to_string()).await;
    renew(&server.datacenter, &token, node).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn sidecar_keeps_its_token_and_gains_no_service() {
    let server = server().await;
    let sidecar = join(&server, (NODE, &["web"])).await;
    let node_token = agent_token(&server, NODE).await;

    assert_rejected(come_back(&server, (NODE, &["web", "db"]), &sidecar, &sidecar.token).await, "did not grant");
    assert_rejected(come_back(&server, (NODE, &["web"]), &sidecar, &node_token).await, "previous login");

    let returned = come_back(&server, (NODE, &["web"]), &sidecar, &sidecar.token).await.unwrap();
    assert_eq!(returned.token.secret, sidecar.token.secret);
}

#[tokio::test(start_paused = true)]
async fn pod_cannot_return_without_kubernetes() {
    let server = server().await;
    let pod = join(&server, (NODE, &["web"])).await;
    let mut token = server.state().login_token(&NODE.parse().unwrap()).unwrap().clone();
    token.auth_method = RESTRICTED_LOGIN.to_owned();
    server.datacenter.writer.carry_out(LeaderTask::Login, Command::TokenSet(Box::new(token))).await.unwrap();

    assert_rejected(come_back(&server, (NODE, &["web"]), &pod, &pod.token).await, "ServiceAccount");
}

#[tokio::test(start_paused = true)]
async fn without_acls_a_key_admits_for_thirty_days() {
    const DAY: Duration = Duration::from_secs(24 * 3600);
    let server = testing::server().await;
    let datacenter = &server.datacenter;
    let id = SpiffeId::client(&datacenter.signer.trust_domain().unwrap(), "dc2", NODE).unwrap();
    let request = SigningRequest::create(&id).unwrap();
    let leaf = datacenter.signer.sign_agent_certificate(None, NODE, request.csr_pem.as_bytes()).await.unwrap();
    let agent = Agent {
        chain: KeyedChain::from_pem(&leaf.chain_pem, &request.key_pem).unwrap(),
        token: Credential::anonymous(),
    };

    tokio::time::advance(DAY * 30).await;
    assert!(come_back(&server, (NODE, &[]), &agent, &agent.token).await.is_ok());
    tokio::time::advance(DAY * 2).await;
    assert_rejected(come_back(&server, (NODE, &[]), &agent, &agent.token).await, "within 30 days");
}
