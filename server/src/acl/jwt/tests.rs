//! Tests of the `jwt` auth method, with static keys and with an issuer on loopback.

use std::sync::Arc;

use aws_lc_rs::signature::{ECDSA_P521_SHA512_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use data_encoding::BASE64URL_NOPAD;
use jsonwebtoken::jwk::{Jwk, JwkSet};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use lictor_runtime::Tasks;
use parking_lot::Mutex;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;

const NOW: Duration = Duration::from_secs(1_800_000_000);

fn keys() -> (EncodingKey, String) {
    let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    (EncodingKey::from_ec_pem(pair.serialize_pem().as_bytes()).unwrap(), pair.public_key_pem())
}

fn config(public_key: &str) -> Opaque {
    let config = json!({
        "JWTValidationPubKeys": [public_key], "JWTSupportedAlgs": ["ES256"], "BoundIssuer": "ci",
        "BoundAudiences": ["lictor"], "ClaimMappings": {"sub": "name", "/team/id": "team"},
        "ListClaimMappings": {"groups": "groups"},
    });
    config.as_object().unwrap().clone().into()
}

fn token(key: &EncodingKey, change: Value) -> String {
    let mut claims = json!({
        "iss": "ci", "aud": ["lictor", "x"], "sub": "Web", "team": {"id": 7}, "groups": ["a", "b"],
        "exp": NOW.as_secs() + 100,
    });
    claims.as_object_mut().unwrap().extend(change.as_object().unwrap().clone());
    jsonwebtoken::encode(&Header::new(Algorithm::ES256), &claims, key).unwrap()
}

async fn verify_token(config: &Opaque, token: &str) -> Result<Outsider, ApiError> {
    verify(&Resolver::from_system(), &KeySets::default(), config, token, UNIX_EPOCH + NOW).await
}

#[tokio::test]
async fn valid_token_yields_mapped_claims() {
    let (key, public) = keys();
    let config = config(&public);
    check(&config).unwrap();
    let outsider = verify_token(&config, &token(&key, json!({}))).await.unwrap();
    assert_eq!((outsider.values["name"].as_str(), outsider.values["team"].as_str()), ("Web", "7"));
    assert_eq!(outsider.lists["groups"], ["a", "b"]);
}

#[tokio::test]
async fn wrong_signer_audience_issuer_or_time_is_rejected() {
    let (key, public) = keys();
    let config = config(&public);
    for (change, message) in [
        (json!({"exp": NOW.as_secs() - 61}), "expired"),
        (json!({"nbf": NOW.as_secs() + 61}), "not valid yet"),
        (json!({"exp": null}), "no time claim"),
        (json!({"nbf": 1e300}), "not valid yet"),
        (json!({"iss": "other"}), "issued by"),
        (json!({"aud": "other"}), "is for"),
        (json!({"aud": null}), "is for"),
    ] {
        let error = verify_token(&config, &token(&key, change)).await.unwrap_err();
        assert!(error.status() == 403 && error.text.contains(message), "{error}");
    }
    assert_eq!(verify_token(&config, &token(&keys().0, json!({}))).await.unwrap_err().status(), 403);
    // Algorithm confusion: the public key is used as an HMAC secret.
    let forged = jsonwebtoken::encode(
        &Header::new(Algorithm::HS256),
        &json!({"iss": "ci", "aud": "lictor", "exp": NOW.as_secs() + 100}),
        &EncodingKey::from_secret(public.as_bytes()),
    );
    assert_eq!(verify_token(&config, &forged.unwrap()).await.unwrap_err().status(), 403);
    assert_eq!(verify_token(&config, "x").await.unwrap_err().status(), 403);
}

#[tokio::test]
async fn mixed_key_types_and_unbounded_expiry_are_accepted() {
    let (key, public) = keys();
    let edwards = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap().public_key_pem();
    let mut config: Map<String, Value> = serde_json::to_value(config(&public)).unwrap().as_object().unwrap().clone();
    config.insert("JWTValidationPubKeys".into(), json!([edwards, public]));
    config.insert("JWTSupportedAlgs".into(), json!(["EdDSA", "ES256"]));
    verify_token(&config.into(), &token(&key, json!({"iat": NOW.as_secs(), "exp": 1e300}))).await.unwrap();
}

#[tokio::test]
async fn jwks_is_fetched_over_plain_http_for_nomad() {
    let (key, public) = keys();
    let set = JwkSet { keys: vec![Jwk::from_encoding_key(&key, Algorithm::ES256).unwrap()] };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/.well-known/jwks.json", listener.local_addr().unwrap());
    let mut config: Map<String, Value> = serde_json::to_value(config(&public)).unwrap().as_object().unwrap().clone();
    config.remove("JWTValidationPubKeys");
    config.insert("JWKSURL".into(), url.into());
    let (config, shown) = (Opaque::from(config), token(&key, json!({})));
    let publisher = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut request = [0; 1024];
        let length = stream.read(&mut request).await.unwrap();
        assert!(String::from_utf8_lossy(&request[..length]).contains("user-agent: lictor/"));
        let body = serde_json::to_string(&set).unwrap();
        let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        stream.write_all(response.as_bytes()).await.unwrap();
        stream
    };
    let (_open, outsider) = tokio::join!(publisher, verify_token(&config, &shown));
    assert_eq!(outsider.unwrap().values["name"], "Web");
}

#[test]
fn config_requires_one_key_source_and_asymmetric_algorithms() {
    let checked = |config: Value| check(&config.as_object().unwrap().clone().into());
    assert!(checked(json!({})).unwrap_err().contains("exactly one of"));
    assert!(checked(json!({"JWKSURL": "https://a", "OIDCDiscoveryURL": "https://a"})).is_err());
    assert!(checked(json!({"JWTValidationPubKeys": ["x"]})).unwrap_err().contains("JWTValidationPubKeys[0]"));
    assert!(checked(json!({"JWKSURL": "https://a", "JWTSupportedAlgs": ["HS256"]})).is_err());
    assert!(checked(json!({"JWKSURL": "https://a"})).is_ok());
}

/// A P-521 key, which the JWT library cannot sign with.
struct Signer(EcdsaKeyPair, u32);

impl Signer {
    fn new(id: u32) -> Self {
        Self(EcdsaKeyPair::generate(&ECDSA_P521_SHA512_FIXED_SIGNING).unwrap(), id)
    }

    fn jwk(&self) -> Value {
        let (x, y) = self.0.public_key().as_ref()[1..].split_at(66);
        let (x, y) = (BASE64URL_NOPAD.encode(x), BASE64URL_NOPAD.encode(y));
        json!({"kty": "EC", "crv": "P-521", "alg": "ES512", "kid": self.1.to_string(), "x": x, "y": y})
    }

    fn token(&self, issuer: &str) -> String {
        let header = json!({"alg": "ES512", "kid": self.1.to_string(), "ver": 1, "flags": [true]});
        let parts = [header, json!({"iss": issuer, "exp": NOW.as_secs() + 100})];
        let message = parts.map(|part| BASE64URL_NOPAD.encode(part.to_string().as_bytes())).join(".");
        let signature = self.0.sign(&aws_lc_rs::rand::SystemRandom::new(), message.as_bytes()).unwrap();
        format!("{message}.{}", BASE64URL_NOPAD.encode(signature.as_ref()))
    }
}

/// An OIDC issuer whose `jwks_uri` redirects, with the cache of a server that trusts it.
struct Issuer {
    url: String,
    keys: Arc<Mutex<Vec<Value>>>,
    fetches: Arc<Mutex<u32>>,
    cache: KeySets,
}

impl Issuer {
    async fn start(keys: Vec<Value>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let issuer = Self { url, keys: Arc::new(Mutex::new(keys)), fetches: Arc::default(), cache: KeySets::default() };
        let (url, keys, fetches) = (issuer.url.clone(), issuer.keys.clone(), issuer.fetches.clone());
        Tasks::new().spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = [0; 1024];
                let length = stream.read(&mut request).await.unwrap();
                let (status, body) = match String::from_utf8_lossy(&request[..length]).split(' ').nth(1) {
                    Some("/.well-known/openid-configuration") => {
                        ("200 OK", json!({"issuer": url, "jwks_uri": format!("{url}/moved")}))
                    }
                    Some("/moved") => ("302 Found\r\nLocation: /keys", json!({})),
                    Some("/keys") => {
                        *fetches.lock() += 1;
                        ("200 OK", json!({"keys": *keys.lock()}))
                    }
                    _ => ("302 Found\r\nLocation: /loop", json!({})),
                };
                let body = body.to_string();
                let response = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        issuer
    }

    async fn log_in(&self, more: Value, token: &str) -> Result<Outsider, ApiError> {
        let mut config =
            json!({"OIDCDiscoveryURL": self.url, "JWTSupportedAlgs": ["ES512"]}).as_object().unwrap().clone();
        config.extend(more.as_object().unwrap().clone());
        let config = config.into();
        check(&config).unwrap();
        verify(&Resolver::from_system(), &self.cache, &config, token, UNIX_EPOCH + NOW).await
    }
}

#[tokio::test]
async fn discovery_binds_the_issuer_unless_bound_issuer_is_set() {
    let signer = Signer::new(1);
    let unsupported = json!({"kty": "AKP", "alg": "ML-DSA-44", "kid": "1", "pub": "AA"});
    let issuer = Issuer::start(vec![unsupported, json!({"kty": "oct", "k": "AA"}), signer.jwk()]).await;
    let (own, foreign) = (signer.token(&issuer.url), signer.token("https://other.example"));
    issuer.log_in(json!({}), &own).await.unwrap();
    let refused = issuer.log_in(json!({}), &foreign).await.unwrap_err();
    assert!(refused.status() == 403 && refused.text.contains("issued by \"https://other.example\""), "{refused}");
    let bound = json!({"BoundIssuer": "https://other.example"});
    issuer.log_in(bound.clone(), &foreign).await.unwrap();
    assert_eq!(issuer.log_in(bound, &own).await.unwrap_err().status(), 403);
    let refused = issuer.log_in(json!({"JWTSupportedAlgs": ["ES256"]}), &own).await.unwrap_err();
    assert!(refused.text.contains("\"ES512\" is not in JWTSupportedAlgs"), "{refused}");
    assert_eq!(*issuer.fetches.lock(), 1);
}

#[tokio::test]
async fn rotated_key_works_at_once_and_forged_tokens_share_one_fetch() {
    let (old, new) = (Signer::new(1), Signer::new(2));
    let issuer = Issuer::start(vec![old.jwk()]).await;
    issuer.log_in(json!({}), &old.token(&issuer.url)).await.unwrap();
    *issuer.keys.lock() = vec![new.jwk()];
    issuer.log_in(json!({}), &new.token(&issuer.url)).await.unwrap();
    let forged = [Signer::new(2).token(&issuer.url), old.token(&issuer.url)];
    let logins = forged.iter().cycle().take(10).map(|token| issuer.log_in(json!({}), token));
    for refused in futures_util::future::join_all(logins).await {
        assert_eq!(refused.unwrap_err().status(), 403);
    }
    // On a slow machine the first of them may fetch before the others have begun.
    assert!((3..=4).contains(&*issuer.fetches.lock()), "{:?}", issuer.fetches);
}

#[tokio::test]
async fn redirect_loop_fails_the_login() {
    let issuer = Issuer::start(Vec::new()).await;
    let config = json!({"OIDCDiscoveryURL": "", "JWKSURL": format!("{}/loop", issuer.url)});
    let failed = issuer.log_in(config, &Signer::new(1).token("ci")).await.unwrap_err();
    assert!(failed.text.contains("more than 10 redirects"), "{failed}");
}

#[tokio::test]
async fn es512_works_with_a_static_key() {
    let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512).unwrap();
    let signer = Signer(EcdsaKeyPair::from_pkcs8(&ECDSA_P521_SHA512_FIXED_SIGNING, &pair.serialize_der()).unwrap(), 1);
    let config = json!({"JWTValidationPubKeys": [pair.public_key_pem()], "JWTSupportedAlgs": ["ES512"]});
    let config = config.as_object().unwrap().clone().into();
    verify_token(&config, &signer.token("ci")).await.unwrap();
    assert_eq!(verify_token(&config, &Signer::new(1).token("ci")).await.unwrap_err().status(), 403);
}
