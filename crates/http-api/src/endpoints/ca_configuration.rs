//! `/v1/connect/ca/configuration`: the mesh CA's settings, in Consul's format. Responses never include a private key.
//!
//! As in Consul, `RootCertTTL` and `IntermediateCertTTL` apply to the next root and intermediate, and changing
//! `PrivateKeyBits` makes the leader rotate the root immediately. `CSRMaxConcurrent` and `CSRMaxPerSecond` limit
//! signing unless they are 0, the default. A user-supplied root stays active until it is replaced. Reads return its
//! `RootCert` without the `PrivateKey`, and can be written back unchanged. Settings that cannot take effect are
//! rejected.

use std::time::Duration;

use axum::response::IntoResponse;
use lictor_config::ca::{self, KEY_TYPE, PROVIDER};
use lictor_rpc::extension::{self, ExtendedAnswer, ExtendedCommand, ExtendedQuery};
use lictor_types::ca::CaSettings;
use lictor_types::error::ErrorKind;
use lictor_types::issuer::{IssuerCommand, Provider};
use lictor_types::{Answer, ApiError, Command, Consistency, Index, Query, QueryOptions, duration};
use serde::Serialize;
use serde_json::{Value, json};

use super::ca_issuer;
use crate::body::JsonBody;
use crate::error::{HandlerResult, HttpError, unexpected};
use crate::extract::{ReadContext, WriteContext};

/// Seconds of an hour.
const HOUR: u64 = 3600;

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Shown<'a> {
    provider: &'a str,
    config: Value,
    state: Option<()>,
    force_without_cross_signing: bool,
    create_index: Index,
    modify_index: Index,
}

/// `GET /v1/connect/ca/configuration`.
pub(crate) async fn get(ctx: ReadContext) -> HandlerResult {
    let (meta, Answer::AuthoritySettings(settings)) = ctx.read(Query::AuthoritySettings).await? else {
        return unexpected();
    };
    let absent =
        || ApiError::failed("CA is uninitialized and unable to sign certificates yet: no leader has initialized it");
    let settings = settings.ok_or_else(absent)?;
    let issuer = ca_issuer::status(&ctx, ctx.freshness.consistency).await?;
    let mut config = as_written(&ctx, &settings).await?.unwrap_or_else(|| config(&settings));
    if let Some(Ok(Value::Object(vault))) = issuer.as_ref().map(|it| serde_json::from_str(&it.vault)) {
        for (key, value) in
            vault.into_iter().filter(|(_, value)| ![Value::Null, json!(""), json!(false)].contains(value))
        {
            config[key] = value;
        }
    }
    let shown = Shown {
        provider: issuer.as_ref().map_or(PROVIDER, |it| &it.provider),
        config,
        state: None,
        force_without_cross_signing: false,
        create_index: settings.modify_index,
        modify_index: settings.modify_index,
    };
    ctx.respond(meta, &shown)
}

/// The `Config` of the last write, since Terraform takes any other for a change. `None` if the servers lack it.
async fn as_written(ctx: &ReadContext, settings: &CaSettings) -> Result<Option<Value>, HttpError> {
    let options = QueryOptions { consistency: ctx.freshness.consistency, block: None };
    let read = ctx.datacenter().inquire(&ctx.credential, ExtendedQuery::WrittenCaConfig, options).await;
    let written = match read.map(|read| read.answer) {
        Ok(ExtendedAnswer::WrittenCaConfig(Some(written))) => written,
        Err(error) if error != extension::unsupported() => return Err(error.into()),
        _ => return Ok(None),
    };

    // It is outdated if an agent of an earlier release has written since.
    let current = CaSettings { root: None, modify_index: Index(0), ..settings.clone() };
    let describes_settings = |config: &Value| {
        ca::with_provider(json!({"Provider": PROVIDER, "Config": config})).is_ok_and(|(read, _)| read == current)
    };
    let Some(mut config) = serde_json::from_str(&written).ok().filter(Value::is_object).filter(describes_settings)
    else {
        return Ok(None);
    };

    if let Some(root) = &settings.root {
        config["RootCert"] = root.certificate.as_str().into();
    }
    Ok(Some(config))
}

/// The keys that the settings show to have been written. Before the first write, all defaults.
fn config(settings: &CaSettings) -> Value {
    let keys = [
        (
            "CSRMaxConcurrent",
            json!(settings.signatures_at_once.unwrap_or_default()),
            settings.signatures_at_once.is_some(),
        ),
        ("CSRMaxPerSecond", json!(settings.signatures_per_second), settings.signatures_per_second != 0),
        ("IntermediateCertTTL", json!(short(settings.intermediate_seconds())), settings.intermediate_seconds.is_some()),
        ("LeafCertTTL", json!(short(settings.leaf_seconds)), true),
        ("PrivateKeyBits", json!(settings.key_bits()), settings.key_bits.is_some()),
        ("PrivateKeyType", json!(KEY_TYPE), settings.key_bits.is_some()),
        ("RootCert", json!(settings.root.as_ref().map(|root| &root.certificate)), true),
        ("RootCertTTL", json!(short(settings.root_seconds())), settings.root_seconds.is_some()),
    ];
    let is_initial = settings.modify_index == Index(0);
    let shown = keys.into_iter().filter(|(_, value, is_written)| !value.is_null() && (*is_written || is_initial));
    shown.map(|(key, value, _)| (key, value)).collect()
}

/// `PUT /v1/connect/ca/configuration`: replaces the configuration. Omitted fields revert to their defaults.
pub(crate) async fn set(ctx: WriteContext, body: JsonBody) -> HandlerResult {
    let body = lictor_config::decode::parse(&body.0)?;
    let written = Value::Object(ca::written_settings(&body));
    let (settings, provider) = ca::with_provider(body)?;
    let is_implied = written == config(&CaSettings { root: None, modify_index: Index(1), ..settings.clone() });

    let has_issuer = match ca_issuer::status(&ctx, Consistency::Default).await {
        // The write is denied too, and its error names the right permission.
        Err(error) if error.0.kind == ErrorKind::Forbidden => false,
        status => status?.is_some(),
    };
    if has_issuer || provider != Provider::BuiltIn {
        ca_issuer::execute(&ctx, IssuerCommand::Configure(settings, provider)).await?;
    } else {
        ctx.write(Command::AuthorityConfigure(settings)).await?;
    }

    // The settings are in effect, so a failure here changes only how a read spells them.
    let record = ExtendedCommand::SetWrittenCaConfig(Some(written.to_string()).filter(|_| !is_implied));
    if let Err(error) = ctx.datacenter().execute(&ctx.credential, record).await
        && !is_implied
    {
        tracing::warn!(%error, "the CA configuration is applied, but reads may show other keys than were written");
    }
    Ok(().into_response())
}

/// Formats whole hours as `72h`, not `72h0m0s`.
fn short(seconds: u64) -> String {
    if seconds.is_multiple_of(HOUR) {
        format!("{}h", seconds / HOUR)
    } else {
        duration::format(Duration::from_secs(seconds))
    }
}

#[cfg(test)]
mod tests {
    use lictor_rpc::testing::at;
    use lictor_types::ca::GivenRoot;

    use super::*;
    use crate::testing::Tested;

    fn read(body: &str) -> Result<CaSettings, String> {
        ca::from_request(body.as_bytes()).map_err(|error| error.text)
    }

    #[test]
    fn consul_configuration_is_accepted() {
        let body = r#"{"Provider":"consul","Config":{"CSRMaxConcurrent":0,"CSRMaxPerSecond":50,"IntermediateCertTTL":"8760h",
            "LeafCertTTL":"24h","PrivateKeyBits":256,"PrivateKeyType":"ec","RootCertTTL":"87600h"},"State":null,
            "ForceWithoutCrossSigning":false,"CreateIndex":1,"ModifyIndex":2}"#;
        assert_eq!(read(body).unwrap().leaf_seconds, 24 * HOUR);
        let unset = CaSettings { signatures_per_second: 0, ..CaSettings::default() };
        assert_eq!(read(r#"{"Provider":"consul"}"#).unwrap(), unset);
        let lives = r#"{"Provider":"consul","Config":{"RootCertTTL":"2160h","IntermediateCertTTL":"720h","CSRMaxConcurrent":2}}"#;
        let lives = read(lives).unwrap();
        assert_eq!((lives.root_seconds(), lives.intermediate_seconds()), (2160 * HOUR, 720 * HOUR));
        assert_eq!(lives.signatures_at_once, Some(2));
        let unused = r#"{"provider":"consul","config":{"cluster_id":"x","rotation_period":"2160h"}}"#;
        assert_eq!(read(unused).unwrap(), unset);
        assert_eq!(read(r#"{"Provider":"consul","Config":{"PrivateKeyBits":384}}"#).unwrap().key_bits, Some(384));
        let given =
            read(r#"{"Provider":"consul","Config":{"RootCert":"a certificate","PrivateKey":"a key"}}"#).unwrap();
        assert!(!format!("{given:?}").contains("a key"));
        let given = given.root.unwrap();
        assert_eq!((&*given.certificate, &*given.key), ("a certificate", "a key"));
        assert_eq!(read(r#"{"Provider":"consul","Config":{"RootCert":"","PrivateKey":""}}"#).unwrap().root, None);
        assert_eq!(short(72 * HOUR), "72h");
        assert_eq!(short(5400), "1h30m0s");
    }

    #[tokio::test]
    async fn custom_root_round_trips_without_its_key() {
        let root = GivenRoot { certificate: "public".into(), key: "secret".into(), sealed_key: b"secret".to_vec() };
        let settings = CaSettings { root: Some(root), ..CaSettings::default() };
        let api = Tested::responding(at(
            5,
            Answer::AuthoritySettings(Some(CaSettings { modify_index: Index(5), ..settings.clone() })),
        ));
        let shown = api.get("/v1/connect/ca/configuration").await.body;
        assert!(shown.contains(r#""RootCert":"public""#) && !shown.contains(r#""PrivateKey":"#), "{shown}");
        assert_eq!(api.call("PUT", "/v1/connect/ca/configuration", &shown).await.status, 200);
        let root = GivenRoot { certificate: "public".into(), key: String::new(), sealed_key: Vec::new() };
        let taken = Command::AuthorityConfigure(CaSettings { root: Some(root), ..settings });
        assert_eq!(api.fake.asked.lock().writes[0].1, taken);
    }

    #[test]
    fn written_keys_are_returned_without_others() {
        for written in [json!({"LeafCertTTL": "24h"}), json!({"LeafCertTTL": "72h", "IntermediateCertTTL": "8760h"})] {
            let settings = read(&json!({"Provider": "consul", "Config": written}).to_string()).unwrap();
            assert_eq!(config(&CaSettings { modify_index: Index(5), ..settings }), written);
        }
        assert_eq!(config(&CaSettings::default())["RootCertTTL"], "87600h");
    }

    #[test]
    fn unsupported_settings_are_rejected() {
        for (body, message) in [
            (r#"{"Provider":"vault","Config":{}}"#, "unknown CA provider \"vault\""),
            (r#"{"Config":{}}"#, "unknown CA provider \"\""),
            (r#"{"Provider":"consul","Config":{"LeafCertTTL":"59m"}}"#, "greater or equal than 1h"),
            (r#"{"Provider":"consul","Config":{"LeafCertTTL":"8760h"}}"#, "3 * LeafCertTTL"),
            (
                r#"{"Provider":"consul","Config":{"RootCertTTL":"1h"}}"#,
                "root cert ttl: 1h0m0s, intermediate cert ttl: 8760h0m0s",
            ),
            (r#"{"Provider":"consul","Config":{"IntermediateCertTTL":"24h"}}"#, "greater or equal than 216h"),
            (r#"{"Provider":"consul","Config":{"PrivateKeyType":"rsa"}}"#, "PrivateKeyType: only"),
            (r#"{"Provider":"consul","Config":{"PrivateKeyBits":224}}"#, "one of [256, 384, 521] bits, not 224"),
            (
                r#"{"Provider":"consul","Config":{"PrivateKey":"x"}}"#,
                "requires the matching root certificate in RootCert",
            ),
            (r#"{"Provider":"consul","Config":{"CSRMaxPerSecond":-1}}"#, "CSRMaxPerSecond -1"),
            (r#"{"Provider":"consul","Config":{"LeafTTL":"1h"}}"#, "unknown field \"LeafTTL\""),
        ] {
            let error = read(body).unwrap_err();
            assert!(error.contains(message), "{body}: {error}");
        }
    }
}
