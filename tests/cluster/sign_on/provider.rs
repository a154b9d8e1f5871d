//! An OpenID provider that imitates the habits of real ones.

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use jsonwebtoken::jwk::{Jwk, JwkSet};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use lictor_tests::company::Company;
use lictor_tests::stub::{Request, Stub};
use parking_lot::Mutex;
use serde_json::{Value, json};

pub(super) const CLIENT_ID: &str = "lictor";
pub(super) const CLIENT_SECRET: &str = "secret-of-the-client";
pub(super) const EXPLANATION: &str = "AADSTS7000222: The client secret has expired";

#[derive(Clone, Default)]
pub(super) struct Habits {
    /// Added to the ID token.
    pub claims: Value,
    pub userinfo: Value,
    /// Replaces fields of the discovery document.
    pub discovery: Value,
    pub signs_userinfo: bool,
    pub needs_secret_in_body: bool,
    pub is_secret_expired: bool,
}

pub(super) struct Provider {
    pub habits: Arc<Mutex<Habits>>,
    pub issuer: String,
    pub stub: Stub,
}

impl Provider {
    /// `host` is in its certificate. The code of a login is its nonce.
    pub(super) async fn start(host: &str) -> Self {
        let pem = Company::new("").shell("", "cat root.key").expect("a key");
        let key = EncodingKey::from_rsa_pem(pem.as_bytes()).expect("an RSA key");
        let habits = Arc::<Mutex<Habits>>::default();

        let current = Arc::clone(&habits);
        let stub = Stub::start(Some(host), move |request| respond(&current.lock(), &key, request)).await;
        Self { habits, issuer: format!("https://{host}:{}", stub.address.port()), stub }
    }
}

pub(super) fn merged(mut base: Value, more: &Value) -> Value {
    for (key, value) in more.as_object().into_iter().flatten() {
        base[key] = value.clone();
    }
    base
}

fn respond(habits: &Habits, key: &EncodingKey, request: &Request) -> (String, String) {
    let issuer = format!("https://{}", request.header("host").expect("a host"));
    let sign = |claims: &Value| jsonwebtoken::encode(&Header::new(Algorithm::RS256), claims, key).expect("a JWT");
    let userinfo = merged(json!({"sub": "u-1"}), &habits.userinfo);

    let body = match request.target() {
        "/keys" => json!(JwkSet { keys: vec![Jwk::from_encoding_key(key, Algorithm::RS256).expect("a JWK")] }),
        "/userinfo" if habits.signs_userinfo => {
            return ("200 OK\r\nContent-Type: application/jwt".into(), sign(&userinfo));
        }
        "/userinfo" => userinfo,
        "/token" if habits.is_secret_expired => {
            let explanation = format!("{EXPLANATION}: {CLIENT_SECRET}");
            return ("401 No".into(), json!({"error": "invalid_client", "error_description": explanation}).to_string());
        }
        "/token" if habits.needs_secret_in_body && !request.body.contains(CLIENT_SECRET) => {
            return ("401 No".into(), json!({"error": "invalid_client"}).to_string());
        }
        "/token" => {
            let now = UNIX_EPOCH.elapsed().expect("a time").as_secs();
            let nonce = super::parameter(&request.body, "code");
            let claims =
                json!({"iss": issuer, "aud": CLIENT_ID, "sub": "u-1", "iat": now, "exp": now + 300, "nonce": nonce});
            json!({"access_token": "opaque", "id_token": sign(&merged(claims, &habits.claims))})
        }
        _ => {
            let document = json!({
                "issuer": issuer,
                "jwks_uri": format!("{issuer}/keys"),
                "authorization_endpoint": format!("{issuer}/authorize"),
                "token_endpoint": format!("{issuer}/token"),
                "userinfo_endpoint": format!("{issuer}/userinfo"),
                "token_endpoint_auth_methods_supported": ["client_secret_basic", "client_secret_post"],
            });
            merged(document, &habits.discovery)
        }
    };

    ("200 OK".into(), body.to_string())
}
