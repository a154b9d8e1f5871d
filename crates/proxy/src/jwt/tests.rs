//! Tokens against providers, and downloads of keys over loopback.

use std::time::{Duration, UNIX_EPOCH};

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::KeySize;
use aws_lc_rs::signature::{self, EcdsaKeyPair, KeyPair, RsaKeyPair};
use data_encoding::BASE64URL_NOPAD;
use lictor_runtime::Tasks;
use parking_lot::Mutex;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use super::keys::{REFRESH_INTERVAL, STALE_MAX};
use super::testing::{Issuer, encode};
use super::*;
use crate::testing::head;

const NOW: u64 = 1_000_000;

fn provider(entry: &Value) -> Arc<Provider> {
    ProviderCache::default().compile(entry).unwrap()
}

/// The request as the application gets it, or the status and the cause. Every provider needs `claims`.
async fn check(providers: &[Arc<Provider>], claims: &[(&str, &str)], request: &str) -> String {
    let claims: Vec<_> =
        claims.iter().map(|(path, value)| (path.split('.').map(String::from).collect(), value.to_string())).collect();
    let alternatives = providers.iter().map(|it| Alternative { provider: it.name.clone(), claims: claims.clone() });
    let requirement = Requirement(alternatives.collect());
    let (mut head, mut tokens) = (head(request), Tokens::default());
    let (now, fetcher) = (UNIX_EPOCH + Duration::from_secs(NOW), KeyFetcher { resolver: None, tasks: Tasks::new() });
    if let Err(failure) = tokens.require(&requirement, providers, &head, now, &fetcher).await {
        return format!("{} {failure}", failure.describe().0.as_u16());
    }
    tokens.forward(&mut head).unwrap();
    let headers = head.headers.to_map();
    let lines = headers.iter().map(|(name, value)| format!("\n{name}: {}", value.to_str().unwrap()));
    format!("GET {}{}", head.uri, lines.collect::<String>())
}

fn bearing(token: &str) -> String {
    format!("GET /\nauthorization: Bearer {token}")
}

#[tokio::test]
async fn token_needs_its_issuer_signature_audience_and_time() {
    let issuer = Issuer::new("sso");
    let providers = [provider(&issuer.entry(json!({"Issuer": "a", "Audiences": ["x", "y"], "ClockSkewSeconds": 10})))];
    let with = |name: &str, value: Value| {
        let mut claims = json!({"iss": "a", "aud": "y"});
        claims[name] = value;
        issuer.token(claims)
    };
    let unsigned =
        |algorithm: &str| format!("{}.{}.", encode(&json!({"alg": algorithm})), encode(&json!({"iss": "a"})));
    let malformed = "401 the JWT is malformed, or its algorithm is not supported";
    for (token, expected) in [
        (with("aud", json!(["z", "x"])), "GET /"),
        (with("exp", json!(NOW - 10)), "GET /"),
        (with("nbf", json!(NOW + 10)), "GET /"),
        (with("exp", json!(NOW - 11)), "401 the JWT has expired"),
        (with("exp", json!(0)), "401 the JWT has expired"),
        (with("nbf", json!(NOW + 11)), "401 the JWT is not valid yet"),
        (with("exp", json!("never")), malformed),
        (with("iss", json!("b")), "401 the JWT's issuer is not accepted"),
        (with("iss", Value::Null), "401 the JWT's issuer is not accepted"),
        (with("aud", json!("z")), "403 the JWT's audience is not accepted"),
        (Issuer::new("sso").token(json!({"iss": "a", "aud": "y"})), "401 the JWT's signature is invalid"),
        (unsigned("EdDSA"), "401 the JWT's signature is invalid"),
        (unsigned("none"), malformed),
        (unsigned("HS256"), malformed),
        ("x".into(), malformed),
    ] {
        assert_eq!(check(&providers, &[], &bearing(&token)).await, expected, "{token}");
    }
}

#[tokio::test]
async fn claims_must_hold_for_the_provider_that_accepts_the_token() {
    let (first, second) = (Issuer::new("first"), Issuer::new("second"));
    let providers = [provider(&first.entry(json!({"Issuer": "a"}))), provider(&second.entry(json!({"Issuer": "b"})))];
    let lacks = "403 the JWT lacks a required claim";
    for (token, expected) in [
        (second.token(json!({"iss": "b", "perms": {"role": "admin"}, "level": 3})), "GET /"),
        (first.token(json!({"iss": "a", "perms": {"role": ["dev", "admin"]}, "level": "3"})), "GET /"),
        (first.token(json!({"iss": "a", "perms": {"role": "admin"}})), lacks),
        (second.token(json!({"iss": "b", "perms": "admin", "level": 3})), lacks),
        (
            first.token(json!({"iss": "b", "perms": {"role": "admin"}, "level": 3})),
            "401 the JWT's signature is invalid",
        ),
    ] {
        assert_eq!(check(&providers, &[("perms.role", "admin"), ("level", "3")], &bearing(&token)).await, expected);
    }
}

#[tokio::test]
async fn tokens_are_read_from_their_locations_and_replaced_by_their_payload() {
    let issuer = Issuer::new("sso");
    let (token, payload) = (issuer.token(json!({"a": 1})), encode(&json!({"a": 1})));
    let locations = json!([{"Header": {"Name": "x-token", "ValuePrefix": "T ", "Forward": true}},
        {"Cookie": {"Name": "s"}}]);
    let own = json!({"Locations": locations});
    let forwarding =
        |is_padded| json!({"Forwarding": {"HeaderName": "x-claims", "PadForwardPayloadHeader": is_padded}});
    let (missing, malformed) =
        ("401 the request has no JWT", "401 the JWT is malformed, or its algorithm is not supported");
    for (fields, request, expected) in [
        (json!({}), "GET /", missing),
        (json!({}), "GET /\nauthorization: Basic $", missing),
        (json!({}), "GET /\nauthorization: bearer $", "GET /"),
        (json!({}), "GET /p?a=1&access_token=$&b", "GET /p?a=1&b"),
        (json!({}), "GET /p?access_token=$\nauthorization: Basic x", "GET /p\nauthorization: Basic x"),
        (json!({}), "GET /?access_token=forged\nauthorization: Bearer $", malformed),
        (own.clone(), "GET /\nauthorization: Bearer $", missing),
        (own.clone(), "GET /\nx-token: T $", "GET /\nx-token: T $"),
        (own.clone(), "GET /\nx-token: T $\nx-token: T forged", malformed),
        (own.clone(), "GET /\ncookie: ss=1; s=$", "GET /\ncookie: ss=1; s=$"),
        (own, "GET /\ncookie: s=$; s=$; s=$; s=$; s=$", "401 the request has too many JWTs"),
        (forwarding(false), "GET /?access_token=$\nx-claims: forged", "GET /\nx-claims: #"),
        (forwarding(true), "GET /?access_token=$", "GET /\nx-claims: #=="),
    ] {
        let checked = check(&[provider(&issuer.entry(fields))], &[], &request.replace('$', &token)).await;
        assert_eq!(checked, expected.replace('$', &token).replace('#', &payload), "{request}");
    }
}

#[test]
fn unusable_provider_is_rejected_with_its_cause() {
    let local = |jwks: &str| json!({"Local": {"JWKS": data_encoding::BASE64.encode(jwks.as_bytes())}});
    let of_envoy = json!({"TLSCertificates": {"CaCertificateProviderInstance": {}}});
    for (keys, expected) in [
        (json!({}), "must set exactly one of"),
        (local("secret"), "is not a JWKS"),
        (local(r#"{"keys": [{"kty": "oct", "k": "AA"}]}"#), "has no RSA, ECDSA or Ed25519 key"),
        (json!({"Remote": {"URI": "https://127.0.0.1:1", "JWKSCluster": of_envoy}}), "needs Envoy"),
    ] {
        let error = ProviderCache::default().compile(&json!({"Name": "sso", "JSONWebKeySet": keys})).err().unwrap();
        assert!(error.starts_with("JWT provider \"sso\": ") && error.contains(expected), "{error}");
    }
}

/// A provider whose server responds with the string, and counts its requests.
async fn remote(jwks: String, tasks: &Tasks) -> ([Arc<Provider>; 1], Arc<Mutex<(String, usize)>>) {
    let (listener, served) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::new(Mutex::new((jwks, 0))));
    let keys = json!({"Remote": {"URI": format!("http://{}/", listener.local_addr().unwrap()), "CacheDuration": "1m"}});
    let state = Arc::clone(&served);
    tasks.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (mut stream, mut request) = (BufReader::new(stream), String::new());
            while stream.read_line(&mut request).await.unwrap() > 2 {}
            state.lock().1 += 1;
            let body = state.lock().0.clone();
            let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    ([provider(&json!({"Name": "sso", "JSONWebKeySet": keys}))], served)
}

async fn pass(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

#[tokio::test]
async fn keys_are_downloaded_once_and_again_for_a_new_key_after_a_pause() {
    let (old, new, tasks) = (Issuer::new("old"), Issuer::new("new"), Tasks::new());
    let (providers, served) = remote(old.jwks(), &tasks).await;
    let (of_old, of_new) = (bearing(&old.token(json!({}))), bearing(&new.token(json!({}))));
    let results = futures_util::future::join_all((0..5).map(|_| check(&providers, &[], &of_old))).await;
    assert_eq!(results, ["GET /"; 5]);
    served.lock().0 = new.jwks();
    assert_eq!(check(&providers, &[], &of_new).await, "401 the JWT's signature is invalid");
    assert_eq!(served.lock().1, 1);
    pass(REFRESH_INTERVAL).await;
    assert_eq!(check(&providers, &[], &of_new).await, "GET /");
    assert_eq!(check(&providers, &[], &of_old).await, "401 the JWT's signature is invalid");
    assert_eq!(served.lock().1, 2);
    served.lock().0 = old.jwks();
    pass(Duration::from_secs(60)).await;
    assert_eq!(check(&providers, &[], &of_new).await, "401 the JWT's signature is invalid", "a withdrawn key expires");
    tasks.cancel();
}

#[tokio::test]
async fn last_keys_outlive_a_failing_server_for_a_limited_time() {
    let (issuer, tasks) = (Issuer::new("sso"), Tasks::new());
    let (providers, served) = remote(issuer.jwks(), &tasks).await;
    let request = bearing(&issuer.token(json!({})));
    assert_eq!(check(&providers, &[], &request).await, "GET /");
    served.lock().0 = "<html>".into();
    pass(Duration::from_secs(60)).await;
    assert_eq!(check(&providers, &[], &request).await, "GET /");
    assert_eq!(served.lock().1, 2);
    pass(STALE_MAX).await;
    assert_eq!(check(&providers, &[], &request).await, "401 the JWT provider's keys are unavailable");
    tasks.cancel();
}

#[tokio::test]
async fn key_set_without_a_usable_key_withdraws_the_last_one() {
    for published in [r#"{"keys":[]}"#, r#"{"keys":[{"kty":"oct","k":"AA"}]}"#, r#"{"keys":null}"#] {
        let issuer = Issuer::new("sso");
        let tasks = Tasks::new();
        let (providers, served) = remote(issuer.jwks(), &tasks).await;
        let request = bearing(&issuer.token(json!({})));
        assert_eq!(check(&providers, &[], &request).await, "GET /");
        served.lock().0 = published.into();
        pass(Duration::from_secs(60)).await;
        assert_eq!(check(&providers, &[], &request).await, "401 the JWT's signature is invalid", "{published}");
        tasks.cancel();
    }
}

/// Whether a token passes that `sign` makes for `algorithm`, if its issuer publishes `jwk`.
async fn accepts(jwk: &Value, algorithm: &str, sign: impl Fn(&[u8]) -> Vec<u8>) -> bool {
    let tasks = Tasks::new();
    let (providers, _) = remote(json!({"keys": [jwk]}).to_string(), &tasks).await;
    let message = format!("{}.{}", encode(&json!({"alg": algorithm})), encode(&json!({})));
    let token = format!("{message}.{}", BASE64URL_NOPAD.encode(&sign(message.as_bytes())));
    let checked = check(&providers, &[], &bearing(&token)).await;
    tasks.cancel();
    checked == "GET /"
}

/// A number as Java's `BigInteger` encodes it: with a sign byte if it needs one, and without other leading zeros.
fn as_java(number: &[u8]) -> String {
    let number = &number[number.iter().position(|byte| *byte > 0).unwrap()..];
    BASE64URL_NOPAD.encode(&[&[0][..usize::from(number[0] >> 7)], number].concat())
}

async fn accepts_rsa(key: &RsaKeyPair, mut jwk: Value, algorithm: &str) -> bool {
    let modulus = key.public_key().modulus();
    let fields = jwk.as_object_mut().unwrap();
    fields.entry("n").or_insert(BASE64URL_NOPAD.encode(modulus.big_endian_without_leading_zero()).into());
    fields.extend([("kty".into(), "RSA".into()), ("e".into(), "AQAB".into())]);
    let padding = if algorithm == "PS256" { &signature::RSA_PSS_SHA256 } else { &signature::RSA_PKCS1_SHA256 };
    let sign = |message: &[u8]| {
        let mut signature = vec![0; 256];
        key.sign(padding, &SystemRandom::new(), message, &mut signature).unwrap();
        signature
    };
    accepts(&jwk, algorithm, sign).await
}

#[tokio::test]
async fn numbers_of_a_key_may_have_more_or_fewer_leading_zeros() {
    let key = RsaKeyPair::generate(KeySize::Rsa2048).unwrap();
    let modulus = as_java(key.public_key().modulus().big_endian_without_leading_zero());
    assert!(accepts_rsa(&key, json!({"n": modulus}), "RS256").await);

    let generate = || EcdsaKeyPair::generate(&signature::ECDSA_P256_SHA256_FIXED_SIGNING).unwrap();
    let has_both = |point: &[u8]| point[1] == 0 && point[2] < 0x80 && point[33] >= 0x80;
    let key = std::iter::repeat_with(generate).find(|it| has_both(it.public_key().as_ref())).unwrap();
    let (x, y) = key.public_key().as_ref()[1..].split_at(32);
    let jwk = json!({"kty": "EC", "crv": "P-256", "x": as_java(x), "y": as_java(y)});
    assert!(accepts(&jwk, "ES256", |it| key.sign(&SystemRandom::new(), it).unwrap().as_ref().into()).await);
}

#[tokio::test]
async fn key_is_bound_to_its_algorithm_and_operations() {
    let key = RsaKeyPair::generate(KeySize::Rsa2048).unwrap();
    for (jwk, algorithm, expected) in [
        (json!({}), "PS256", true),
        (json!({"alg": "RS256", "key_ops": ["verify"]}), "RS256", true),
        (json!({"alg": "RS256"}), "PS256", false),
        (json!({"alg": "RSA-OAEP"}), "RS256", false),
        (json!({"key_ops": ["encrypt"]}), "RS256", false),
        (json!({"use": "enc"}), "RS256", false),
    ] {
        assert_eq!(accepts_rsa(&key, jwk.clone(), algorithm).await, expected, "{jwk} for {algorithm}");
    }
}

#[tokio::test]
async fn only_scopes_are_lists_with_spaces() {
    let issuer = Issuer::new("sso");
    let providers = [provider(&issuer.entry(json!({})))];
    for (claim, required, expected) in [
        ("scope", "read", true),
        ("scp", "write", true),
        ("scope", "read write", true),
        ("scope", "rea", false),
        ("name", "read", false),
    ] {
        let request = bearing(&issuer.token(json!({claim: "read write"})));
        assert_eq!(check(&providers, &[(claim, required)], &request).await == "GET /", expected, "{claim} {required}");
    }
}
