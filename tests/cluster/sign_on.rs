//! Single sign-on with the habits of real providers, and with the configurations of the manual.

mod guide;
mod keycloak;
mod provider;

use lictor_tests::peering::Api;
use lictor_tests::process::{START_LIMIT, next_address};
use lictor_tests::stub::Stub;
use lictor_tests::{Agent, eventually};
use provider::{CLIENT_ID, CLIENT_SECRET, EXPLANATION, Habits, Provider, merged};
use serde_json::{Value, json};

const ROOT: &str = "5e1c0a7d-0000-4000-8000-000000000001";
const REDIRECT: &str = "http://localhost:8550/oidc/callback";
const MANUAL: &str = include_str!("../../docs/manual/single-sign-on.md");
const NO_CONTRACTOR: &str = "contractors not in list.groups";

/// A server with the auth method `sso`.
struct Mesh {
    agent: Agent,
    root: Api,
    provider: Provider,
    directory: tempfile::TempDir,
}

impl Mesh {
    async fn start(provider_host: &str, variables: &[(&str, &str)]) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        // Without an agent token, the server's own coordinate updates are denied and logged, at random times.
        let tokens = json!({"initial_management": ROOT, "agent": ROOT});
        let settings = json!({
            "server": true, "bootstrap_expect": 1, "data_dir": directory.path().join("data"),
            "audit_log": directory.path().join("audit"),
            "acl": {"enabled": true, "default_policy": "deny", "tokens": tokens},
        });
        let file = directory.path().join("server.json");
        std::fs::write(&file, settings.to_string()).expect("a file");

        let mut agent =
            Agent::new(directory.path(), "s1", next_address(), &[format!("-config-file={}", file.display())]);
        for (name, value) in variables {
            agent.variable(name, value);
        }
        agent.start();

        let root = Api::of(&agent).with_token(ROOT);
        eventually("a leader", START_LIMIT, || agent.leader()).await;
        root.until("/v1/changes", |page| page["Recording"] == true).await;
        Self { agent, root, provider: Provider::start(provider_host).await, directory }
    }

    /// Replaces the method. Users that match `selector` get a management token.
    async fn configure(&self, config: &Value, selector: &str) -> Result<(), String> {
        let own = json!({
            "OIDCDiscoveryURL": self.provider.issuer, "OIDCDiscoveryCACert": self.provider.stub.certificate,
            "OIDCClientID": CLIENT_ID, "OIDCClientSecret": CLIENT_SECRET, "AllowedRedirectURIs": [REDIRECT],
        });
        let method = json!({"Name": "sso", "Type": "oidc", "Config": merged(own, config)});
        let rule =
            json!({"AuthMethod": "sso", "Selector": selector, "BindType": "policy", "BindName": "global-management"});

        self.root.send("DELETE /v1/acl/auth-method/sso", Value::Null).await;
        self.send("PUT /v1/acl/auth-method", method).await?;
        self.send("PUT /v1/acl/binding-rule", rule).await.map(drop)
    }

    async fn log_in(&self, habits: Habits) -> Result<Value, String> {
        *self.provider.habits.lock() = habits;
        let url = self.auth_url().await?;
        self.finish(&parameter(&url, "state"), &parameter(&url, "nonce")).await
    }

    async fn auth_url(&self) -> Result<String, String> {
        let body = json!({"AuthMethod": "sso", "ClientNonce": "mine", "RedirectURI": REDIRECT});
        Ok(self.send("POST /v1/acl/oidc/auth-url", body).await?["AuthURL"].as_str().expect("a URL").to_owned())
    }

    async fn finish(&self, state: &str, code: &str) -> Result<Value, String> {
        let body = json!({"AuthMethod": "sso", "ClientNonce": "mine", "State": state, "Code": code});
        self.send("POST /v1/acl/oidc/callback", body).await
    }

    /// The actor of a write with `token`.
    async fn actor_of(&self, token: &Value) -> Value {
        let key = token["AccessorID"].as_str().expect("an accessor");
        let user = self.root.with_token(token["SecretID"].as_str().expect("a secret"));
        user.ok(&format!("PUT /v1/kv/{key}"), json!(1)).await;
        self.root.get(&format!("/v1/changes?kind=kv&name={key}")).await["Changes"][0]["Actor"].take()
    }

    async fn send(&self, request: &str, body: Value) -> Result<Value, String> {
        let response = self.root.send(request, body).await;
        if response.status == 200 { Ok(response.body.parse().expect("JSON")) } else { Err(response.body) }
    }
}

fn parameter(url: &str, name: &str) -> String {
    let query = url.split_once('?').map_or(url, |(_, query)| query);
    form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == name).expect(name).1.into_owned()
}

fn claims(claims: Value) -> Habits {
    Habits { claims, ..Habits::default() }
}

fn groups() -> Value {
    json!({"ListClaimMappings": {"groups": "groups"}})
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, String>, cause: &str) {
    let error = result.expect_err(cause);
    assert!(error.contains(cause), "{cause}: {error}");
}

/// The configuration and the selector of the manual's section on `provider`, without the client's own keys.
fn from_manual(provider: &str) -> (Value, &'static str) {
    let section = MANUAL.split_once(&format!("### {provider}\n")).expect(provider).1;
    let between = |start: &str, end: &str| section.split_once(start)?.1.split(end).next();

    let mut config: Value = between("```json\n", "```").expect("a configuration").parse().expect("JSON");
    for key in ["OIDCDiscoveryURL", "OIDCClientID", "OIDCClientSecret"] {
        config.as_object_mut().expect("an object").remove(key).expect(key);
    }
    (config, between("Selector: `", "`").expect("a selector"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn withheld_or_unreadable_claim_denies() {
    let mesh = Mesh::start("127.0.0.1", &[]).await;
    mesh.configure(&groups(), NO_CONTRACTOR).await.expect("a method");
    let overage = json!({"_claim_names": {"groups": "src1"}});

    for (habits, cause) in [
        (claims(overage.clone()), "withheld the claim \"groups\""),
        (claims(merged(json!({"groups": []}), &overage)), "withheld the claim \"groups\""),
        (claims(json!({"hasgroups": true})), "withheld the claim \"groups\""),
        (Habits { userinfo: overage.clone(), ..Habits::default() }, "withheld the claim \"groups\""),
        (claims(json!({"groups": [{"name": "contractors"}]})), "is not a list of strings"),
        (Habits { userinfo: json!({"groups": ["contractors"]}), ..claims(json!({"groups": null})) }, "no binding rule"),
        (claims(json!({"nbf": "2999-01-01"})), "nbf has the wrong type"),
    ] {
        assert_fails(mesh.log_in(habits).await, cause);
    }

    mesh.log_in(Habits::default()).await.expect("a user without groups");
    mesh.log_in(Habits { userinfo: json!({"groups": ["ops"]}), ..claims(overage) }).await.expect("userinfo has them");

    mesh.configure(&json!({"ListClaimMappings": {"/realm/roles": "groups"}}), NO_CONTRACTOR).await.expect("a method");
    for realm in [json!("{\"roles\": [\"contractors\"]}"), json!([{"roles": ["contractors"]}])] {
        assert_fails(mesh.log_in(claims(json!({"realm": realm}))).await, "is not a list of strings");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn selector_does_not_match_what_is_absent_or_unmapped() {
    let mesh = Mesh::start("127.0.0.1", &[]).await;
    let email = json!({"ClaimMappings": {"email": "email"}});

    for selector in ["value.email matches `@example.com$`", "email in value", "value is not empty"] {
        mesh.configure(&email, selector).await.expect("a method");
        assert_fails(mesh.log_in(Habits::default()).await, "no binding rule");
        mesh.log_in(claims(json!({"email": "ann@example.com"}))).await.expect(selector);
    }

    assert_fails(mesh.configure(&email, NO_CONTRACTOR).await, "maps nothing to list.groups");

    mesh.configure(&groups(), NO_CONTRACTOR).await.expect("a method");
    let mut method = mesh.root.get("/v1/acl/auth-method/sso").await;
    method["Config"]["ListClaimMappings"] = Value::Null;
    mesh.root.ok("PUT /v1/acl/auth-method/sso", method).await;
    assert_fails(mesh.log_in(claims(json!({"groups": ["contractors"]}))).await, "no binding rule");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rule_that_interpolates_an_absent_claim_is_skipped() {
    let mesh = Mesh::start("127.0.0.1", &[]).await;
    mesh.configure(&json!({"ClaimMappings": {"center": "center"}}), "").await.expect("a method");
    let rule = json!({"AuthMethod": "sso", "BindType": "service", "BindName": "center-${value.center}-read"});
    mesh.root.ok("PUT /v1/acl/binding-rule", rule).await;

    let without = mesh.log_in(Habits::default()).await.expect("the first rule applies");
    assert_eq!(without["Policies"][0]["Name"], "global-management");
    assert!(without["ServiceIdentities"][0].is_null(), "{without}");

    let with = mesh.log_in(claims(json!({"center": "7"}))).await.expect("both rules apply");
    assert_eq!(with["ServiceIdentities"][0]["ServiceName"], "center-7-read");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_ca_of_a_provider_names_the_key_that_trusts_it() {
    let mesh = Mesh::start("127.0.0.1", &[]).await;

    let login = async {
        mesh.configure(&json!({"OIDCDiscoveryCACert": ""}), "").await?;
        mesh.log_in(Habits::default()).await
    };
    assert_fails(login.await, "with OIDCDiscoveryCACert");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_applies_in_any_case_or_is_rejected() {
    let mesh = Mesh::start("127.0.0.1", &[]).await;

    assert_fails(mesh.configure(&json!({"OIDCACRValue": ["mfa"]}), "").await, "\"OIDCACRValue\" is unknown");
    let jwt =
        json!({"Name": "ci", "Type": "jwt", "Config": {"JWKSURL": "https://ci.invalid", "BoundClaims": {"a": "b"}}});
    assert_fails(mesh.send("PUT /v1/acl/auth-method", jwt).await, "\"BoundClaims\" is unknown");

    mesh.configure(&json!({"oidcacrvalues": ["mfa"]}), "").await.expect("a method");
    assert_eq!(mesh.root.get("/v1/acl/auth-method/sso").await["Config"]["OIDCACRValues"][0], "mfa");
    assert_fails(mesh.log_in(Habits::default()).await, "claim acr");
    mesh.log_in(claims(json!({"acr": "mfa"}))).await.expect("a login with MFA");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_verified_address_names_a_user() {
    let mesh = Mesh::start("127.0.0.1", &[]).await;
    mesh.configure(&json!({}), "").await.expect("a method");
    let ann = "ann@example.com";
    let other = json!({"email": "eve@example.com", "email_verified": true});

    for (habits, name) in [
        (claims(json!({"preferred_username": ann})), "u-1"),
        (claims(json!({"email": ann, "email_verified": "false"})), "u-1"),
        (claims(json!({"email": ann})), "u-1"),
        (Habits { userinfo: other, ..claims(json!({"email": ann})) }, "eve@example.com"),
        (claims(json!({"email": ann, "email_verified": "true"})), ann),
    ] {
        let token = mesh.log_in(habits).await.expect("a login");

        let actor = mesh.actor_of(&token).await;
        assert_eq!(token["Description"], format!("{name} via OIDC login"));
        assert_eq!([&actor["Identity"], &actor["Subject"]], [&format!("{name} via sso"), "u-1"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denial_names_its_user_and_the_log_has_the_explanation() {
    let mesh = Mesh::start("127.0.0.1", &[]).await;
    mesh.configure(&groups(), "ops in list.groups").await.expect("a method");

    let error = mesh.log_in(Habits { is_secret_expired: true, ..Habits::default() }).await.expect_err("no secret");
    assert!(error.contains("invalid_client") && !error.contains(EXPLANATION), "{error}");
    assert_fails(mesh.log_in(claims(json!({"email": "bob@example.com", "email_verified": true}))).await, "no binding");

    eventually("the denials", START_LIMIT, async || {
        let audit = std::fs::read_to_string(mesh.directory.path().join("audit")).unwrap_or_default();
        let events = audit.lines().filter_map(|line| line.parse::<Value>().ok());
        let users = events.filter(|event| event["Type"] == "denial").map(|event| event["Actor"]["Identity"].clone());
        let is_complete = users.eq([Value::Null, json!("bob@example.com via sso")]);
        if is_complete && mesh.agent.log().contains(EXPLANATION) { Ok(()) } else { Err(audit) }
    })
    .await;
    assert!(!mesh.agent.log().contains(CLIENT_SECRET));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn either_client_authentication_and_signed_userinfo_work() {
    let mesh = Mesh::start("127.0.0.1", &[]).await;
    mesh.configure(&groups(), "ops in list.groups").await.expect("a method");
    let member = Habits { userinfo: json!({"groups": ["ops"]}), ..Habits::default() };

    mesh.log_in(Habits { needs_secret_in_body: true, ..member.clone() }).await.expect("client_secret_post");
    mesh.log_in(Habits { signs_userinfo: true, ..member }).await.expect("application/jwt");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_without_tls_are_rejected() {
    let mesh = Mesh::start("127.0.0.1", &[]).await;
    mesh.configure(&json!({}), "").await.expect("a method");

    let discovery = json!({"jwks_uri": "http://keys.invalid/keys"});
    assert_fails(mesh.log_in(Habits { discovery, ..Habits::default() }).await, "needs https://");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn login_works_behind_a_proxy() {
    let proxy = Stub::proxy("127.0.0.1").await;
    let variables = [("HTTPS_PROXY", &*proxy.proxy_url()), ("NO_PROXY", "inside.invalid")];
    let mesh = Mesh::start("login.invalid", &variables).await;

    mesh.configure(&groups(), "").await.expect("a method");
    mesh.log_in(Habits::default()).await.expect("a login");
    let tunnels = proxy.requests().len();
    assert_eq!(tunnels, mesh.provider.stub.requests().len());

    mesh.configure(&json!({"OIDCDiscoveryURL": "https://login.inside.invalid"}), "").await.expect("a method");
    assert_fails(mesh.auth_url().await, "DNS lookup");
    assert_eq!(proxy.requests().len(), tunnels);
}

/// The claims are those that each provider documents.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn configurations_of_the_manual_admit_only_their_group() {
    let mesh = Mesh::start("127.0.0.1", &[]).await;
    let ann = json!({"email": "ann@example.com", "email_verified": true});
    let okta = merged(json!({"groups": ["Everyone", "ops"]}), &ann);

    for (provider, member) in [
        ("Entra ID", claims(json!({"email": "ann@example.com", "xms_edov": true, "roles": ["ops"]}))),
        ("Okta", Habits { userinfo: okta, ..claims(json!({"email": "ann@example.com"})) }),
        ("Google", claims(merged(json!({"hd": "example.com"}), &ann))),
    ] {
        let (config, selector) = from_manual(provider);
        mesh.configure(&config, selector).await.expect(provider);

        let token = mesh.log_in(member).await.expect(provider);
        assert_eq!(token["Description"], "ann@example.com via OIDC login");
        assert_fails(mesh.log_in(claims(ann.clone())).await, "no binding rule");
    }
}
