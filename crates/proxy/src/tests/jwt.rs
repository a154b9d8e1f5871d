//! Intentions that require a JWT, through an outbound and an inbound proxy over loopback.

use std::sync::Arc;

use lictor_proxy_config::{InboundPlan, InboundSettings, Protocol, UpstreamPlan};
use lictor_runtime::transport::Boxed;
use lictor_types::service::Upstream;
use lictor_types::{Action, Intention, NodeService, ServiceName, intention_jwt};
use serde_json::{Value, from_value, json};
use tokio::sync::watch;

use super::http::{Mesh, read, respond};
use crate::PlanSource;
use crate::http::exchange::Reauthorize;
use crate::http::matcher::Matcher;
use crate::inbound::intention::Rules;
use crate::jwt::testing::{Issuer, encode};
use crate::testing::{head, intention, spiffe_id};

/// Has only the provider `sso`. The test publishes the intentions itself.
struct Providers(watch::Receiver<Option<Value>>);

impl PlanSource for Providers {
    fn inbound<'a>(
        &'a self,
        _: &'a ServiceName,
        _: NodeService,
        _: &'a mut (dyn FnMut(InboundPlan) + Send),
    ) -> Boxed<'a, ()> {
        Box::pin(std::future::pending())
    }

    fn upstream<'a>(
        &'a self,
        _: NodeService,
        _: Upstream,
        _: &'a mut (dyn FnMut(UpstreamPlan) + Send),
    ) -> Boxed<'a, ()> {
        Box::pin(std::future::pending())
    }

    fn jwt_provider<'a>(&'a self, name: &'a str, publish: &'a mut (dyn FnMut(Option<Value>) + Send)) -> Boxed<'a, ()> {
        let mut entry = self.0.clone();
        entry.mark_changed();
        Box::pin(async move {
            while entry.changed().await.is_ok() {
                publish(entry.borrow().clone().filter(|_| name == "sso"));
            }
        })
    }
}

/// `/admin` needs a token of `provider` with the role `admin`. Every other path is allowed.
fn admin_only(source: &str, provider: &str) -> Intention {
    let mut own = intention(source, "web", Action::Deny);
    let allow = |prefix| json!({"Action": "allow", "HTTP": {"PathPrefix": prefix}});
    own.source.permissions = from_value(json!([allow("/admin"), allow("/")])).unwrap();
    let jwt = json!({"Providers": [{"Name": provider, "VerifyClaims": [{"Path": ["role"], "Value": "admin"}]}]});
    intention_jwt::require(&mut own.source, None, &[from_value(jwt).unwrap()]).unwrap();
    own
}

fn rules(intentions: Vec<Intention>) -> Rules {
    let settings = InboundSettings { protocol: Protocol::Http, ..InboundSettings::default() };
    Rules::of(InboundPlan { service: "web".into(), intentions, settings, ..InboundPlan::default() })
}

async fn start(issuer: &Issuer) -> (Mesh, watch::Sender<Option<Value>>) {
    let mesh = Mesh::start(Protocol::Http, 1).await;
    let (sender, entry) = watch::channel(Some(issuer.entry(json!({"Forwarding": {"HeaderName": "x-claims"}}))));
    mesh.tasks.spawn(mesh.webs[0].rules.clone().follow(Arc::new(Providers(entry)), "web".parse().unwrap(), None));
    mesh.webs[0].rules.publish(rules(vec![admin_only("api", "sso")]));
    (mesh, sender)
}

fn get(path: &str, token: &str) -> String {
    let authorization = if token.is_empty() { String::new() } else { format!("Authorization: Bearer {token}\r\n") };
    format!("GET {path} HTTP/1.1\r\nHost: web\r\nX-Claims: forged\r\n{authorization}\r\n")
}

async fn status(mesh: &Mesh, request: &str) -> String {
    read(&mut mesh.send(request).await, "\r\n").await[9..12].to_owned()
}

#[tokio::test]
async fn permission_with_a_jwt_admits_only_its_claims_and_forwards_them() {
    let issuer = Issuer::new("sso");
    let (mesh, _entry) = start(&issuer).await;
    assert_eq!(status(&mesh, &get("/admin", "")).await, "401", "the later permission does not apply");
    assert_eq!(status(&mesh, &get("/x/../admin", &issuer.token(json!({"role": "dev"})))).await, "403");
    let mut client = mesh.send(&get("/admin", &issuer.token(json!({"role": "admin"})))).await;
    let mut application = mesh.accept().await;
    let (request, _) = respond(&mut application, &mut client).await;
    assert!(request.contains(&format!(": {}\r\n", encode(&json!({"role": "admin"})))), "{request}");
    assert!(!request.contains("Bearer") && !request.contains("forged"), "{request}");
    let (request, _) = respond(&mut application, &mut mesh.send(&get("/open", "")).await).await;
    assert!(request.starts_with("GET /open") && !request.contains("forged"), "{request}");
}

/// CVE-2023-3518.
#[tokio::test]
async fn jwt_counts_only_for_its_own_source_and_an_existing_provider() {
    let issuer = Issuer::new("sso");
    let (mut mesh, entry) = start(&issuer).await;
    mesh.serve(0, 200);
    let request = get("/admin", &issuer.token(json!({"role": "admin"})));
    assert_eq!(status(&mesh, &request).await, "200");
    for (intentions, expected) in [
        (vec![admin_only("other", "sso")], "403"),
        (vec![admin_only("other", "sso"), admin_only("api", "absent")], "401"),
        (vec![admin_only("*", "sso")], "200"),
    ] {
        mesh.webs[0].rules.publish(rules(intentions));
        assert_eq!(status(&mesh, &request).await, expected);
    }
    entry.send_replace(None);
    assert_eq!(status(&mesh, &request).await, "401");
}

#[test]
fn request_in_progress_ends_when_it_comes_to_need_a_jwt() {
    let rules = rules(vec![admin_only("api", "sso")]);
    assert_eq!(
        ["GET /admin", "GET /open"].map(|it| rules.allows(
            &spiffe_id("api"),
            lictor_types::traffic::CalledPort::main(80),
            &head(it)
        )),
        [false, true]
    );
}

#[test]
fn proxy_that_knows_no_jwt_denies_what_needs_one() {
    let permissions = admin_only("api", "sso").source.permissions;
    let forged = format!("GET /admin\nx-lictor-jwt: {}", permissions[0].http.header[0].exact);
    let action = |request: &str| {
        permissions.iter().find(|it| Matcher::of_permission(&it.http).unwrap().matches(&head(request))).unwrap().action
    };
    assert_eq!(["GET /admin", &forged, "GET /open"].map(action), [Action::Deny, Action::Deny, Action::Allow]);
}
