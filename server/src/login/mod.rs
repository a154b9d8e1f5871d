//! `login/1`: how a client agent or a sidecar gets its first certificate.
//!
//! This is the only protocol that needs no client certificate. The server sends its trust domain, the client sends a
//! credential and a CSR, and the server returns an ACL token for the requested identity, the certificate and the CA
//! roots. The credential is a Kubernetes ServiceAccount token, a join token's secret, or that of a returning agent.
//!
//! Invariants
//! - A login gets a node name only if the name is free, already its own, or granted by its credential. It never gets a
//!   server's name.
//! - Names are owned by node id, which is not secret, so a join token for plain agents never grants a live agent's
//!   name.
//! - A login consumes its join token and creates its ACL token atomically, in one command.

mod api_client;
pub mod kubernetes;
mod names;
pub(crate) mod pacing;
pub(crate) mod returning;
#[cfg(test)]
mod returning_tests;
pub(crate) mod review;
mod selector;
#[cfg(test)]
mod start_tests;
pub(crate) mod succession;
#[cfg(test)]
mod token_tests;

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use lictor_identity::earlier_key::ReturnCredential;
use lictor_identity::peers::expiry_of;
use lictor_rpc::login::{self, LOGIN_LIMIT};
use lictor_rpc::origin;
use lictor_runtime::{Resolver, Stream};
use lictor_state::Author;
use lictor_state::access::{LeaderTask, RESTRICTED_LOGIN};
use lictor_types::acl::{Link, service_account_role};
use lictor_types::command::{LoginRenewal, NameRight, NodeLogin};
use lictor_types::history::Origin;
use lictor_types::rpc::{Credential, Login, LoginGrant, LoginHello, LoginReply, Operation, Report};
use lictor_types::{ApiError, Command, NodeName, Requirement, Resource, Timestamp, Token};

use crate::acl::{KeySets, seal_secret};
use crate::datacenter::ServerDatacenter;
use crate::leader::members::FAILED_AFTER;

pub use kubernetes::KubernetesLogin;

/// The verifiers of login credentials.
#[derive(Default)]
pub struct LoginMethods {
    /// Kubernetes ServiceAccount tokens, if configured.
    pub kubernetes: Option<KubernetesLogin>,
    /// Resolves the hosts of auth methods. Without it, auth method logins fail.
    pub resolver: Option<Resolver>,
    /// The JWKS cache of `jwt` auth methods.
    pub(crate) keys: KeySets,
    /// Serializes the logins that claim related service names for the first time.
    pub(crate) first_claims: names::ClaimLocks,
}

/// The agent that a login has authenticated.
pub(crate) struct Admitted {
    pub(crate) node: NodeName,
    /// The remaining validity of its new certificate.
    pub(crate) valid_for: Duration,
}

/// Serves one login.
pub(crate) async fn serve(datacenter: &ServerDatacenter, address: &str, stream: &mut Stream) -> Option<Admitted> {
    match tokio::time::timeout(LOGIN_LIMIT, exchange(datacenter, address, stream)).await {
        Ok(Ok(admitted)) => return admitted,
        Ok(Err(error)) => tracing::debug!(%address, %error, "login connection ended early"),
        Err(_) => tracing::warn!(%address, seconds = LOGIN_LIMIT.as_secs(), "login timed out"),
    }

    None
}

/// The three messages of the protocol. `None` if the login is rejected.
async fn exchange(datacenter: &ServerDatacenter, address: &str, stream: &mut Stream) -> io::Result<Option<Admitted>> {
    let hello = LoginHello {
        trust_domain: datacenter.signer.trust_domain().map(|domain| domain.to_string()).unwrap_or_default(),
        datacenter: datacenter.settings.datacenter.clone(),
        cluster_id: datacenter.published.load().cluster().map(|cluster| cluster.cluster_id.clone()),
    };
    login::write_frame(stream, &hello).await?;

    let request: Login = login::read_frame(stream).await?;
    let node = request.node.clone();

    let reply = request_grant(datacenter, address, &node, Box::new(request)).await;
    login::write_frame(stream, &reply).await?;

    let LoginReply::Granted(grant) = reply else { return Ok(None) };
    let valid_for = expiry_of(&grant.chain_pem).and_then(|expiry| expiry.duration_since(datacenter.clock.now()).ok());
    Ok(Some(Admitted { node, valid_for: valid_for.unwrap_or_default() }))
}

/// Has the leader run [`grant`].
async fn request_grant(
    datacenter: &ServerDatacenter,
    address: &str,
    node: &NodeName,
    request: Box<Login>,
) -> LoginReply {
    let mut source = Origin::default();
    source.address = address.parse::<SocketAddr>().ok().map(|socket| socket.ip());

    let anonymous = Credential::anonymous();
    match origin::scope(source, datacenter.operate_anywhere(&anonymous, Operation::Login(request))).await {
        Ok(Report::Granted(grant)) => LoginReply::Granted(*grant),
        Ok(_) => LoginReply::Refused(ApiError::failed("unexpected response to a login")),
        Err(error) => {
            tracing::warn!(%address, %node, %error, "login refused");
            LoginReply::Refused(error)
        }
    }
}

/// What a verified credential grants.
struct Grant {
    right: NameRight,
    /// HMAC of the join token that the login consumes.
    join_token: Option<[u8; 32]>,
    /// The ACL role of the pod's ServiceAccount, if it has one.
    role: Option<Link>,
    /// Whether the token covers only what the pod's proxy needs.
    is_restricted: bool,
    token: TokenGrant,
}

/// The ACL token that a login returns.
enum TokenGrant {
    New,
    /// That of the previous login, extended. An older backup then still knows the token.
    Previous(Credential),
    /// The agent's own token remains its only right, so that deleting it also ends the renewals.
    Anonymous,
}

/// Verifies and grants a login. Leader only.
pub(crate) async fn grant(datacenter: &ServerDatacenter, request: &Login) -> Result<LoginGrant, ApiError> {
    let (grant, namespace, method) = match (&datacenter.logins.kubernetes, ReturnCredential::decode(&request.proof)) {
        (_, Some(credential)) => {
            (returning::authorize(datacenter, request, &credential).await?, None, "its earlier certificate")
        }
        (Some(kubernetes), None) if kubernetes::looks_like_token(&request.proof) => {
            let (grant, namespace) = authorize_pod(datacenter, kubernetes, request).await?;
            (grant, Some(namespace.into()), "its pod's token")
        }
        _ => (authorize_join_token(datacenter, request).await?, None, "a join token"),
    };

    // The state store knows who owns a name, but only the member table knows who is alive.
    let id = request.node_id.as_deref().unwrap_or_default();
    datacenter.members.may_log_in(&request.node, id, grant.right)?;
    reject_servers_name(datacenter, request)?;

    // The certificate first: if it cannot be signed, no token is left behind.
    let leaf = datacenter.signer.sign_agent_certificate(namespace, request.node.as_str(), &request.csr).await?;

    let token = match grant.token {
        TokenGrant::New => create_token(datacenter, request, grant, leaf.valid_before).await?,
        TokenGrant::Previous(token) => renew(datacenter, &token, request.node.clone()).await.map(|()| token)?,
        TokenGrant::Anonymous => Credential::anonymous(),
    };
    datacenter.audit_log.log_login(&Author::of_login(
        method,
        &format!("the node {}", request.node),
        None,
        origin::current(),
    ));

    let store = datacenter.published.load();
    let ca = store.authority().ok_or_else(|| ApiError::failed("the mesh CA does not exist yet"))?;
    Ok(LoginGrant {
        token,
        chain_pem: leaf.chain_pem,
        roots_pem: ca.roots().pem(),
        trust_domain: ca.trust_domain.clone(),
        datacenter: datacenter.settings.datacenter.clone(),
        servers: datacenter.cluster.servers(),
        default_intention_allow: datacenter.settings.default_intention_allow,
    })
}

/// Rejects a server's name or id. A new server is in Raft before it is in the catalog, and a failed server's id would
/// let the agent replace it there.
fn reject_servers_name(datacenter: &ServerDatacenter, request: &Login) -> Result<(), ApiError> {
    let id = request.node_id.as_deref().unwrap_or_default();
    for server in datacenter.cluster.servers() {
        if server.name.key() == request.node.key() {
            return Err(ApiError::permission_denied(format!(
                "the node name {:?} belongs to a server: give this agent another name with -node",
                request.node.as_str()
            )));
        }
        if server.id.eq_ignore_ascii_case(id) {
            return Err(ApiError::permission_denied(format!(
                "the node id {id} is that of the server {}: every agent needs a data directory of its own",
                server.name
            )));
        }
    }
    Ok(())
}

/// Extends the login token of `node` to the lifetime of its renewed certificate. Leader only.
///
/// The token is gone once the node has left, even if a restarted agent returns with its certificate. Renewal then
/// requires write access to the node, as in Consul. Revoking that access lets the current certificate expire.
///
/// # Errors
/// 403: the login is gone, and `credential` may not write the node.
pub(crate) async fn renew(
    datacenter: &ServerDatacenter,
    credential: &Credential,
    node: NodeName,
) -> Result<(), ApiError> {
    let needed = Requirement::write(Resource::Node, node.as_str());
    let until = datacenter.now().after(datacenter.settings.agent_lifetime);
    let login = datacenter.published.look(|store| store.login_token(&node).cloned());
    let expiration_time = login.map_or(until, |login| returning::token_expiry(datacenter, &node, &login, until));
    let renewal = Command::LoginRenew(LoginRenewal { node, expiration_time });

    match datacenter.writer.carry_out(LeaderTask::Login, renewal).await {
        Err(error) if error == ApiError::acl_not_found() => datacenter.permissions.require(credential, &[needed]),
        renewed => renewed,
    }
}

/// Verifies a pod's token, and claims its service names. Also returns the pod's namespace.
async fn authorize_pod(
    datacenter: &ServerDatacenter,
    kubernetes: &KubernetesLogin,
    request: &Login,
) -> Result<(Grant, String), ApiError> {
    let kubernetes::PodLogin { pod, services, is_restricted } = kubernetes.review(request).await?;
    names::claim(datacenter, &pod, &services).await?;

    let role_name = service_account_role(&datacenter.settings.datacenter, &pod.namespace, &pod.service_account);
    let role = datacenter.published.load().role_id(&role_name).map(Link::to);

    Ok((
        Grant { right: NameRight::Proven, join_token: None, role, is_restricted, token: TokenGrant::New },
        pod.namespace,
    ))
}

/// Verifies a join token. The login command consumes it later, atomically.
async fn authorize_join_token(datacenter: &ServerDatacenter, request: &Login) -> Result<Grant, ApiError> {
    let lookup = datacenter.seal.token_lookup(&request.proof);
    datacenter.cluster.fresh().await?;
    let now = datacenter.now();
    let token = datacenter.published.load().join_token(&lookup).cloned();
    let Some(token) = token.filter(|token| token.expiration_time > now) else {
        return Err(ApiError::permission_denied(
            "this join token is not known, was already used, or has expired; create another with: lictor join-token \
             create",
        ));
    };

    if let Some(service) = request.services.iter().find(|service| !token.gives(service.as_str())) {
        return Err(ApiError::permission_denied(format!(
            "this join token does not grant the service {service:?}; it grants {:?}",
            token.services
        )));
    }

    let right = if token.node.is_some() { NameRight::Named } else { NameRight::FirstCome };
    // A sidecar does not persist its certificate, and logs in again while alive if its token is gone.
    if right == NameRight::FirstCome && token.services.is_empty() {
        reject_live_name(datacenter, &request.node)?;
    }

    Ok(Grant { right, join_token: Some(lookup), role: None, is_restricted: false, token: TokenGrant::New })
}

/// Rejects the name of an agent that sends keepalives.
fn reject_live_name(datacenter: &ServerDatacenter, node: &NodeName) -> Result<(), ApiError> {
    if !datacenter.members.speaks(node) {
        return Ok(());
    }

    Err(ApiError::permission_denied(format!(
        "an agent with a certificate of the node name {:?} is alive: choose another name with -node; if this is the \
         same agent, restarted without its certificate, it can log in {} s after its last keepalive",
        node.as_str(),
        FAILED_AFTER.as_secs()
    )))
}

/// Creates the login's ACL token. Fails if another node owns the name or the join token was used in the meantime.
async fn create_token(
    datacenter: &ServerDatacenter,
    request: &Login,
    grant: Grant,
    until: Timestamp,
) -> Result<Credential, ApiError> {
    let secret = datacenter.rng.uuid();
    let mut token = Token {
        accessor_id: datacenter.rng.uuid(),
        lookup: datacenter.seal.token_lookup(&secret),
        sealed_secret: seal_secret(&datacenter.seal, &secret)?,
        description: format!("token created via login of {}", request.node),
        service_identities: request.services.iter().map(|service| service.as_str().into()).collect(),
        node_identities: vec![request.node.as_str().into()],
        roles: grant.role.into_iter().collect(),
        create_time: datacenter.now(),
        login_node: Some(request.node.to_string()),
        login_node_id: request.node_id.clone().filter(|id| !id.is_empty()),
        auth_method: if grant.is_restricted { RESTRICTED_LOGIN.to_owned() } else { String::new() },
        ..Token::default()
    };
    // Every renewal of the certificate extends the token.
    token.expiration_time = Some(returning::token_expiry(datacenter, &request.node, &token, until));

    let login = NodeLogin { token, join_token: grant.join_token.map(Into::into), right: grant.right };
    datacenter.writer.carry_out(LeaderTask::Login, Command::NodeLogin(Box::new(login))).await?;

    Ok(Credential::new(secret))
}

#[cfg(test)]
mod tests {
    use lictor_state::access::Authorizer;
    use lictor_types::rpc::CreateJoinToken;
    use lictor_types::token::JoinToken;

    use super::*;
    use crate::leader::members::tests::member;
    use crate::testing;

    #[tokio::test(start_paused = true)]
    async fn renewal_without_login_requires_node_write() {
        let renewed = async |authorizer| {
            let server = testing::guarded(authorizer).await;
            renew(&server.datacenter, &Credential::anonymous(), "web-1".parse().unwrap()).await
        };
        assert_eq!(renewed(Authorizer::default()).await, Ok(()));
        let refused = renewed(Authorizer { acl_enabled: true, ..Authorizer::default() }).await.unwrap_err();
        assert!(refused.text.contains("node:write") && refused.text.contains("web-1"), "{refused}");
    }

    /// Node ids are not secret: every member can read them from the catalog and gossip.
    #[tokio::test(start_paused = true)]
    async fn plain_join_token_cannot_take_live_agents_name() {
        let server = testing::server().await;
        let login_error = async |services: &[&str], node: Option<&str>| {
            let request = CreateJoinToken {
                services: services.iter().map(|service| (*service).to_owned()).collect(),
                valid_seconds: 60,
                node: node.map(|node| node.parse().unwrap()),
                reusable: node.is_none(),
            };
            let made = Operation::CreateJoinToken(request);
            let made = server.datacenter.operate_anywhere(&Credential::anonymous(), made).await;
            let Ok(Report::JoinToken(secret, _)) = made else { panic!("{made:?}") };
            let (node, services) = ("web-1".parse().unwrap(), Vec::new());
            let request = Login { proof: secret.secret, node, services, csr: Vec::new(), node_id: Some("a".into()) };
            authorize_join_token(&server.datacenter, &request).await.err().map(|error| error.text).unwrap_or_default()
        };
        assert_eq!(login_error(&[], None).await, "");
        server.datacenter.members.record_keepalive(member("web-1", "a", "node")).unwrap();
        assert!(login_error(&[], None).await.contains("is alive"));
        assert_eq!(login_error(&["web"], None).await, "", "a sidecar comes back without a certificate");
        assert_eq!(login_error(&[], Some("web-1")).await, "", "whoever made the token wants it so");
    }

    #[tokio::test(start_paused = true)]
    async fn reusable_join_token_grants_its_services_until_deleted() {
        let server = testing::server().await;
        let operate =
            async |operation: Operation| server.datacenter.operate_anywhere(&Credential::anonymous(), operation).await;
        let create = |service: &str, reusable| {
            let (services, valid_seconds) = (vec![service.to_owned()], 300 * 24 * 3600);
            Operation::CreateJoinToken(CreateJoinToken { services, valid_seconds, node: None, reusable })
        };
        assert!(operate(create("web", false)).await.unwrap_err().text.contains("168h0m0s"));
        assert!(operate(create("*", true)).await.unwrap_err().text.contains("names"));
        let Ok(Report::JoinToken(secret, Some(id))) = operate(create("web", true)).await else { panic!("no token") };
        let error = async |service: &str| {
            let request = Login {
                proof: secret.secret.clone(),
                node: "web-1".parse().unwrap(),
                services: vec![service.parse().unwrap()],
                csr: Vec::new(),
                node_id: None,
            };
            authorize_join_token(&server.datacenter, &request).await.err().map(|error| error.text).unwrap_or_default()
        };
        assert_eq!(error("web").await, "");
        assert!(error("db").await.contains("does not grant the service"));
        let Ok(Report::JoinTokens(listed)) = operate(Operation::JoinTokens).await else { panic!("no list") };
        assert!(listed.iter().map(JoinToken::id).eq([id.clone()]));
        assert_eq!(operate(Operation::DeleteJoinToken(id.clone())).await, Ok(Report::Done));
        assert!(error("web").await.contains("not known"));
        assert_eq!(operate(Operation::DeleteJoinToken(id)).await.unwrap_err().status(), 404);
    }
}
