//! The limits of a namespace, as its pods and its neighbours experience them.

use std::time::Duration;

use lictor_identity::{SigningRequest, SpiffeId};
use lictor_state::access::{Authorizer, LeaderTask};
use lictor_types::ca::CaSettings;
use lictor_types::command::ServiceClaim;
use lictor_types::rpc::{Operation, SignLeaf};
use lictor_types::{Answer, Deregistration, Query};
use serde_json::json;

use super::*;
use crate::core::Core;
use crate::testing;

/// Stores the token that the login of `node` as `service` creates, and the service's claim, if it has an `owner`.
async fn log_in(server: &Core, node: &str, service: &str, owner: Option<&str>) -> Credential {
    let (datacenter, secret) = (&server.datacenter, format!("secret of {node}"));
    let token = Token {
        accessor_id: datacenter.rng.uuid(),
        lookup: datacenter.seal.token_lookup(&secret),
        service_identities: vec![service.into()],
        node_identities: vec![node.into()],
        login_node: Some(node.into()),
        ..Token::default()
    };
    let claim = owner.map(|owner| ServiceClaim { service: service.into(), namespace: owner.into() });
    for command in claim.map(Command::ServiceClaim).into_iter().chain([Command::TokenSet(Box::new(token))]) {
        datacenter.writer.carry_out(LeaderTask::Login, command).await.unwrap();
    }
    Credential::new(secret)
}

/// A server, a pod of `web` in `shop`, and a pod of `db` in `bank`.
async fn two_tenants() -> (Core, Credential, Credential) {
    let server = testing::guarded(Authorizer { acl_enabled: true, ..Authorizer::default() }).await;
    let web = log_in(&server, "web-1.shop", "web", Some("shop")).await;
    let db = log_in(&server, "db-1.bank", "db", Some("bank")).await;
    (server, web, db)
}

#[tokio::test(start_paused = true)]
async fn watches_count_for_the_namespace_of_the_connection_or_else_of_the_token() {
    let (server, web, db) = two_tenants().await;
    let (datacenter, anonymous) = (&server.datacenter, Credential::anonymous());
    datacenter.options.extensions.write().namespace_limits.max_watches = Some(1);
    let _held: Vec<_> =
        std::iter::from_fn(|| datacenter.watches.admit_subscription(Some("web-1.shop"), &web).ok()).collect();
    let is_admitted = |node, credential| datacenter.watches.admit_subscription(node, credential).is_ok();
    assert!(!is_admitted(Some("web-1.shop"), &anonymous) && !is_admitted(Some("web-1.shop"), &db));
    assert!(!is_admitted(None, &web) && !is_admitted(Some("machine"), &web));
    assert!(is_admitted(Some("db-1.bank"), &db) && is_admitted(Some("machine"), &anonymous));
}

async fn write(server: &Core, credential: &Credential, command: Command) -> Result<(), ApiError> {
    server.datacenter.write_here(credential, server.datacenter.writer.new_request_id(), command).await.map(drop)
}

fn registration(node: &str, service: &str, id: &str) -> Command {
    let registration = json!({"Node": node, "Address": "10.0.0.9", "Service": {"Service": service, "ID": id}});
    Command::Register(serde_json::from_value(registration).unwrap())
}

/// Requests `count` leaf certificates, and returns how many were signed and the last error.
async fn sign(server: &Core, credential: &Credential, service: &str, count: usize) -> (usize, Option<ApiError>) {
    let id = SpiffeId::service(&server.datacenter.signer.trust_domain().unwrap(), "dc2", service).unwrap();
    let csr = SigningRequest::create(&id).unwrap().csr_pem.into_bytes();
    let (mut signed, mut error) = (0, None);
    for _ in 0..count {
        let operation = Operation::SignLeaf(SignLeaf { service: service.parse().unwrap(), csr: csr.clone() });
        match server.datacenter.operate_here(credential, operation).await {
            Ok(_) => signed += 1,
            Err(refused) => error = Some(refused),
        }
    }
    (signed, error)
}

fn exceeded(server: &Core, limit: &'static str) -> u64 {
    server.datacenter.server_metrics.metrics.counter("rpc.rate_limit.exceeded", &[("limit_type", limit)]).total()
}

#[tokio::test(start_paused = true)]
async fn only_the_token_of_a_pod_has_a_namespace() {
    let (server, web, _) = two_tenants().await;
    let dotted = log_in(&server, "web.v2-1.shop", "web", None).await;
    let machine = log_in(&server, "vm.shop", "mail", None).await;
    let namespaces = [web, dotted, machine, Credential::anonymous(), Credential::new("unknown")]
        .map(|credential| server.datacenter.namespaces.by_token(&credential));
    assert_eq!(namespaces, [Some("shop".into()), Some("shop".into()), None, None, None]);
}

#[tokio::test(start_paused = true)]
async fn signature_rate_refuses_only_the_namespace_that_exceeds_it() {
    let (server, web, db) = two_tenants().await;
    server.datacenter.options.extensions.write().namespace_limits.signature_rate = 1;
    let (signed, error) = sign(&server, &web, "web", 12).await;
    let error = error.unwrap();
    assert_eq!((signed, error.status(), exceeded(&server, "namespace/signatures")), (10, 429, 2));
    assert!(error.text.contains("\"shop\"") && error.text.contains("limits.namespace.signature_rate"), "{error}");
    assert_eq!(sign(&server, &db, "db", 1).await, (1, None));
    tokio::time::advance(Duration::from_secs(2)).await;
    assert_eq!(sign(&server, &web, "web", 3).await.0, 2);
}

#[tokio::test(start_paused = true)]
async fn signing_has_a_fixed_rate_only_if_the_user_sets_one() {
    let (server, anonymous) = (testing::server().await, Credential::anonymous());
    let shown = || match server.datacenter.answer(&anonymous, Query::AuthoritySettings).unwrap().answer {
        Answer::AuthoritySettings(Some(settings)) => settings.signatures_per_second,
        other => panic!("{other:?}"),
    };
    assert_eq!((shown(), sign(&server, &anonymous, "web", 60).await.0), (0, 60));
    // Consul's default, which the state store would take for no change.
    let explicit = CaSettings { signatures_per_second: 50, ..CaSettings::default() };
    write(&server, &anonymous, Command::AuthorityConfigure(explicit)).await.unwrap();
    let (signed, error) = sign(&server, &anonymous, "web", 60).await;
    assert_eq!((shown(), signed), (50, 50));
    assert!(error.unwrap().text.contains("CSRMaxPerSecond"));
}

#[tokio::test(start_paused = true)]
async fn registration_rate_refuses_only_the_namespace_that_exceeds_it_and_lets_it_deregister() {
    let (server, web, db) = two_tenants().await;
    server.datacenter.options.extensions.write().namespace_limits.registration_rate = 1;
    for _ in 0..10 {
        write(&server, &web, registration("web-1.shop", "web", "web")).await.unwrap();
    }
    let error = write(&server, &web, registration("web-1.shop", "web", "web")).await.unwrap_err();
    assert_eq!((error.status(), exceeded(&server, "namespace/registrations")), (429, 1));
    assert!(error.text.contains("\"shop\"") && error.text.contains("limits.namespace.registration_rate"), "{error}");
    assert_eq!(write(&server, &db, registration("db-1.bank", "db", "db")).await, Ok(()));
    let (node, service_id) = ("web-1.shop".parse().unwrap(), "web".parse().ok());
    let deregistration = Deregistration { node, service_id, check_id: None, authorized_service: None };
    assert_eq!(write(&server, &web, Command::Deregister(deregistration)).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn full_pod_can_update_its_registrations_but_add_none() {
    let (server, web, _) = two_tenants().await;
    server.datacenter.options.extensions.write().namespace_limits.max_registrations_per_pod = 2;
    let register = async |id| write(&server, &web, registration("web-1.shop", "web", id)).await;
    assert_eq!((register("a").await, register("b").await, register("a").await), (Ok(()), Ok(()), Ok(())));
    let error = register("c").await.unwrap_err();
    assert!(error.status() == 413 && error.text.contains("limits.namespace.max_registrations_per_pod"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn defaults_admit_the_start_of_ten_thousand_pods_in_one_namespace() {
    let limits = lictor_config::NamespaceLimits::default();
    // A login and a leaf certificate at the leader, or a registration and a check update, within ten seconds.
    for per_second in [limits.signature_rate, limits.registration_rate] {
        let (rates, namespace) = (NamespaceRates::default(), Arc::from("shop"));
        let admitted = || (0..10_000).all(|_| rates.take(&namespace, per_second, TokenBucket::take).is_ok());
        assert!(admitted());
        tokio::time::advance(Duration::from_secs(10)).await;
        assert!(admitted());
    }
}
