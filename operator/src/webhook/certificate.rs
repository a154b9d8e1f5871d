//! The webhook's TLS certificate. Replicas share it through one Secret, and any replica may create or renew it.
//!
//! Writes use optimistic concurrency: if two replicas renew at once, one wins and the other reads the result.
//! The operator alone owns the webhook configuration's `caBundle` and the secret path; the chart sets neither.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use k8s_openapi::ByteString;
use k8s_openapi::api::admissionregistration::v1::{MutatingWebhookConfiguration, ValidatingWebhookConfiguration};
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ManagedFieldsEntry, ObjectMeta};
use k8s_openapi::jiff::Timestamp;
use kube::api::{ApiResource, DynamicObject, Patch, PatchParams, PostParams};
use kube::{Api, Client, ResourceExt};
use lictor_identity::{CaError, ServerCa, ServerCertificateRequest, certificate_facts};
use lictor_runtime::Clock;
use rustls::ServerConfig;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::k8s::authors::Authors;
use crate::k8s::names::{CERTIFICATE_SECRET, FIELD_MANAGER, RENEW_AFTER};
use crate::k8s::object_watch::ObjectWatch;
use crate::metrics::METRICS;
use crate::settings::OperatorSettings;

/// Certificate lifetime. Each certificate has its own CA, which signs nothing else.
const LIFETIME: Duration = Duration::from_secs(90 * 24 * 60 * 60);
/// Age at which the certificate is renewed.
const RENEW_AFTER_PART: Duration = Duration::from_secs(60 * 24 * 60 * 60);
/// How often the Secret and the `caBundle` are checked without a change, which also bounds the effect of a failed watch.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The check interval after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the API server may take to use a new `caBundle`, which also trusts the previous certificate.
const PROPAGATION_DELAY: Duration = Duration::from_millis(500);
/// Placeholder datacenter name in the certificate. Nothing verifies it.
const REALM: &str = "injector";

/// The webhook's TLS configuration, once a certificate is loaded.
pub(crate) type Credential = Option<Arc<ServerConfig>>;

#[derive(Debug, thiserror::Error)]
enum CertificateError {
    #[error("Kubernetes API request failed")]
    Kubernetes(#[from] kube::Error),
    #[error("failed to issue a certificate")]
    Ca(#[from] CaError),
    #[error("Secret {CERTIFICATE_SECRET} has no valid certificate and key: delete it to have it regenerated")]
    Unusable,
}

/// Renews and publishes the certificate until all receivers are dropped.
pub(super) async fn run(
    client: Client,
    settings: Arc<OperatorSettings>,
    clock: Arc<dyn Clock>,
    authors: Authors,
    published: watch::Sender<Credential>,
) {
    let mut serving: Option<BTreeMap<String, ByteString>> = None;
    let mut changes = watch_objects(&client, &settings);
    loop {
        let served_ca = serving.as_ref().and_then(|data| data.get("ca.crt").cloned());
        let is_trusted = match look(&client, &settings, served_ca, clock.now()).await {
            Ok(secret) => {
                // The UID is random, as private as the key, and the same after a renewal.
                secret.metadata.uid.iter().for_each(|uid| authors.set_secret(uid));
                let path = authors.webhook_path();
                let data = secret.data.unwrap_or_default();
                take_over(&client, &settings, data, path.as_deref(), &mut serving, &published).await
            }
            Err(error) => {
                warn("failed to reconcile the webhook certificate", &error);
                false
            }
        };

        let delay = if is_trusted && serving.is_some() { CHECK_INTERVAL } else { RETRY_INTERVAL };
        tokio::select! {
            () = changes.next() => {}
            () = tokio::time::sleep(delay) => {}
            () = published.closed() => return,
        }
    }
}

/// A tool that replaces a webhook configuration, such as `helm upgrade --force-replace`, removes its `caBundle`.
fn watch_objects(client: &Client, settings: &OperatorSettings) -> ObjectWatch {
    let mut changes = ObjectWatch::default();
    for kind in [
        ApiResource::erase::<MutatingWebhookConfiguration>(&()),
        ApiResource::erase::<ValidatingWebhookConfiguration>(&()),
    ] {
        changes.add(Api::all_with(client.clone(), &kind), &settings.webhook_configuration);
    }

    let secrets = Api::namespaced_with(client.clone(), &settings.namespace, &ApiResource::erase::<Secret>(&()));
    changes.add(secrets, CERTIFICATE_SECRET);
    changes
}

/// Updates the `caBundle` from the Secret, then starts serving the Secret's certificate. Returns whether the `caBundle`
/// is up to date.
async fn take_over(
    client: &Client,
    settings: &OperatorSettings,
    data: BTreeMap<String, ByteString>,
    secret_path: Option<&str>,
    serving: &mut Option<BTreeMap<String, ByteString>>,
    published: &watch::Sender<Credential>,
) -> bool {
    let trusted = trust(client, settings, &data, secret_path).await;
    if let Err(error) = &trusted {
        warn("failed to update the webhook caBundle", error);
        // Keep serving the previous certificate, which is still trusted. If there is none, serve this one anyway, so
        // that the API server reports the TLS error.
        if serving.is_some() {
            return false;
        }
    }
    if serving.as_ref() == Some(&data) {
        return true;
    }

    if serving.is_some() {
        tokio::time::sleep(PROPAGATION_DELAY).await;
    }
    match server_config(&data) {
        Some(config) => {
            published.send_replace(Some(Arc::new(config)));
            METRICS.set_webhook_certificate_expiry(expiry(&data));
            *serving = Some(data);
            tracing::info!("loaded webhook certificate");
        }
        None => warn("failed to load the webhook certificate; keeping the current one", &CertificateError::Unusable),
    }
    trusted.is_ok()
}

fn warn(what: &str, error: &CertificateError) {
    let cause = std::error::Error::source(error).map(ToString::to_string);
    tracing::warn!(%error, cause, "{what}");
}

/// Reads the Secret, creating or renewing it if necessary. `served_ca` stays trusted if the Secret has lost it.
async fn look(
    client: &Client,
    settings: &OperatorSettings,
    served_ca: Option<ByteString>,
    now: SystemTime,
) -> Result<Secret, CertificateError> {
    let secrets = Api::<Secret>::namespaced(client.clone(), &settings.namespace);
    let params = PostParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PostParams::default() };
    let written = match secrets.get_opt(CERTIFICATE_SECRET).await? {
        Some(stored) if !is_due(&stored, now) => Ok(stored),
        Some(stored) => {
            let previous = stored.data.as_ref().and_then(|data| data.get("ca.crt").cloned()).or(served_ca);
            let mut renewed = make(settings, previous, now)?;
            renewed.metadata.resource_version = stored.resource_version();
            renewed.metadata.owner_references = stored.metadata.owner_references;
            secrets.replace(CERTIFICATE_SECRET, &params, &renewed).await
        }
        None => secrets.create(&params, &make(settings, served_ca, now)?).await,
    };
    match written {
        // Another replica won the race; use its certificate.
        Err(kube::Error::Api(status)) if status.is_conflict() || status.is_already_exists() => {
            Ok(secrets.get(CERTIFICATE_SECRET).await?)
        }
        written => Ok(written?),
    }
}

fn is_due(secret: &Secret, now: SystemTime) -> bool {
    let due = secret.annotations().get(RENEW_AFTER).and_then(|string| string.parse::<Timestamp>().ok());
    let is_complete = ["bundle.crt", "tls.crt", "tls.key"]
        .iter()
        .all(|key| secret.data.as_ref().is_some_and(|data| data.contains_key(*key)));
    !is_complete || due.is_none_or(|due| SystemTime::from(due) <= now)
}

/// Issues a new CA and certificate. The bundle retains the previous CA for replicas that have not reloaded yet.
fn make(
    settings: &OperatorSettings,
    previous: Option<ByteString>,
    now: SystemTime,
) -> Result<Secret, CertificateError> {
    let ca = ServerCa::create(REALM, &settings.namespace, now)?;
    let mut request = ServerCertificateRequest::new(REALM, &settings.namespace);
    let service = &settings.webhook_service;
    request.dns_names = vec![
        format!("{service}.{}.svc", settings.namespace),
        format!("{service}.{}.svc.{}", settings.namespace, crate::k8s::cluster::current().domain),
    ];
    request.valid_for = LIFETIME;
    let issued = ca.sign_server(&request, now)?;
    let mut bundle = ca.certificate_pem().as_bytes().to_vec();
    if let Some(previous) = previous {
        bundle.push(b'\n');
        bundle.extend(previous.0);
    }
    let string = |string: &str| ByteString(string.as_bytes().to_vec());
    let due = Timestamp::try_from(now + RENEW_AFTER_PART).unwrap_or(Timestamp::MAX);
    Ok(Secret {
        metadata: ObjectMeta {
            name: Some(CERTIFICATE_SECRET.to_owned()),
            namespace: Some(settings.namespace.clone()),
            annotations: Some(BTreeMap::from([(RENEW_AFTER.to_owned(), due.to_string())])),
            ..ObjectMeta::default()
        },
        data: Some(BTreeMap::from([
            ("ca.crt".to_owned(), string(ca.certificate_pem())),
            ("bundle.crt".to_owned(), ByteString(bundle)),
            ("tls.crt".to_owned(), string(&issued.chain_pem)),
            ("tls.key".to_owned(), string(&issued.key_pem)),
        ])),
        ..Secret::default()
    })
}

/// Updates the `caBundle` and the secret path if they differ.
async fn trust(
    client: &Client,
    settings: &OperatorSettings,
    data: &BTreeMap<String, ByteString>,
    secret_path: Option<&str>,
) -> Result<(), CertificateError> {
    let bundle = data.get("bundle.crt").ok_or(CertificateError::Unusable)?;
    let name = &settings.webhook_configuration;
    // The validating webhook is optional, so its failure must not hold back the injector's certificate.
    if let Err(error) =
        set_bundle(client, ApiResource::erase::<ValidatingWebhookConfiguration>(&()), name, bundle, secret_path).await
    {
        warn("failed to update the caBundle of the validating webhook", &error);
    }
    set_bundle(client, ApiResource::erase::<MutatingWebhookConfiguration>(&()), name, bundle, None).await
}

async fn set_bundle(
    client: &Client,
    kind: ApiResource,
    name: &str,
    bundle: &ByteString,
    secret_path: Option<&str>,
) -> Result<(), CertificateError> {
    let configurations = Api::<DynamicObject>::all_with(client.clone(), &kind);
    let stored = configurations.get(name).await?;
    let changes = changes_to(&stored, &json!(bundle), secret_path);
    if changes.is_empty() {
        return Ok(());
    }

    // Not an apply: that would own each entry of `webhooks`, which the chart could then never remove.
    let unchanged = json!({ "op": "replace", "path": "/metadata/resourceVersion", "value": stored.resource_version() });
    let patch = serde_json::from_value(json!([vec![unchanged], changes].concat())).map_err(kube::Error::SerdeError)?;
    let params = PatchParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PatchParams::default() };
    configurations.patch(name, &params, &Patch::<()>::Json(patch)).await?;

    tracing::info!(kind = kind.kind, configuration = name, "updated webhook caBundle");
    Ok(())
}

/// The operations of a JSON patch that give each webhook of `stored` the operator's fields.
fn changes_to(stored: &DynamicObject, bundle: &Value, secret_path: Option<&str>) -> Vec<Value> {
    let mut changes = Vec::new();

    for (position, webhook) in stored.data["webhooks"].as_array().into_iter().flatten().enumerate() {
        let path = secret_path.filter(|_| webhook["name"] == super::authors::NAME);
        for (field, desired) in [("/caBundle", Some(bundle.clone())), ("/service/path", path.map(Value::from))] {
            if desired.is_some() && webhook["clientConfig"].pointer(field) != desired.as_ref() {
                let path = format!("/webhooks/{position}/clientConfig{field}");
                changes.push(json!({ "op": "add", "path": path, "value": desired }));
            }
        }
    }

    // Operators of 0.6.0 and older have applied these fields, and so own the entries.
    let is_our_apply = |entry: &ManagedFieldsEntry| {
        entry.manager.as_deref() == Some(FIELD_MANAGER) && entry.operation.as_deref() == Some("Apply")
    };
    if let Some(position) = stored.managed_fields().iter().position(is_our_apply) {
        changes.push(json!({ "op": "remove", "path": format!("/metadata/managedFields/{position}") }));
    }

    changes
}

fn expiry(data: &BTreeMap<String, ByteString>) -> Option<SystemTime> {
    Some(certificate_facts(std::str::from_utf8(&data.get("tls.crt")?.0).ok()?).ok()?.not_after)
}

fn server_config(data: &BTreeMap<String, ByteString>) -> Option<ServerConfig> {
    let chain: Vec<_> = CertificateDer::pem_slice_iter(&data.get("tls.crt")?.0).collect::<Result<_, _>>().ok()?;
    let key = PrivateKeyDer::from_pem_slice(&data.get("tls.key")?.0).ok()?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .ok()?
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .ok()?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Some(config)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::FakeApi;

    fn settings() -> OperatorSettings {
        let read = |name: &str| (!name.starts_with("LICTOR_L")).then(|| "lictor".to_owned());
        OperatorSettings::from_environment(read).expect("legal")
    }

    #[test]
    fn renewal_keeps_previous_ca_in_bundle() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_900_000_000);
        let first = make(&settings(), None, now).expect("made");
        let data = first.data.clone().expect("data");
        assert!(server_config(&data).is_some());
        assert!(!is_due(&first, now));
        assert!(is_due(&first, now + LIFETIME * 3 / 4));
        let second = make(&settings(), data.get("ca.crt").cloned(), now + RENEW_AFTER_PART).expect("made");
        let bundle = &second.data.expect("data")["bundle.crt"].0;
        let authorities: Vec<_> = CertificateDer::pem_slice_iter(bundle).collect::<Result<_, _>>().expect("PEM");
        assert_eq!(authorities.len(), 2);
        let old = CertificateDer::from_pem_slice(&data["ca.crt"].0).expect("PEM");
        assert!(authorities.contains(&old));
    }

    #[tokio::test]
    async fn renewed_certificate_is_served_only_after_ca_bundle_update() {
        let path = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations/lictor";
        let api = || {
            let api = FakeApi::default();
            let webhooks = json!([{ "name": "injector.lictor.dev", "clientConfig": {} }]);
            api.hold(path, json!({ "metadata": { "name": "lictor" }, "webhooks": webhooks }));
            api
        };
        let (willing, unwilling) = (api(), api());
        unwilling.refuse(path, "not now");
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_900_000_000);
        let secret = || make(&settings(), None, now).expect("made").data.expect("data");
        let (first, second) = (secret(), secret());
        let (published, credential) = watch::channel(None);
        let mut serving = None;
        take_over(&unwilling.client(), &settings(), first.clone(), None, &mut serving, &published).await;
        assert!(credential.borrow().is_some() && serving == Some(first.clone()), "the first is better than none");
        take_over(&unwilling.client(), &settings(), second.clone(), None, &mut serving, &published).await;
        assert!(serving == Some(first), "the one before is trusted still");
        take_over(&willing.client(), &settings(), second.clone(), None, &mut serving, &published).await;
        assert!(serving == Some(second));
    }

    #[tokio::test]
    async fn secret_that_replaces_a_deleted_one_trusts_what_the_replicas_still_serve() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_900_000_000);
        let served = make(&settings(), None, now).expect("made").data.expect("data").remove("ca.crt").expect("a CA");

        let secret = look(&FakeApi::default().client(), &settings(), Some(served.clone()), now).await.expect("created");

        assert!(secret.data.expect("data")["bundle.crt"].0.ends_with(&served.0));
    }

    #[test]
    fn apply_of_an_older_operator_is_disowned_even_if_the_bundle_is_current() {
        let stored = |managers: Value| {
            let webhooks = json!([{ "name": "a", "clientConfig": { "caBundle": "current" } }]);
            serde_json::from_value(json!({ "metadata": { "managedFields": managers }, "webhooks": webhooks })).unwrap()
        };
        let helm = json!({ "manager": "helm", "operation": "Apply" });
        let own = |operation: &str| json!({ "manager": FIELD_MANAGER, "operation": operation });

        let changes = changes_to(&stored(json!([helm, own("Apply")])), &json!("current"), None);
        assert_eq!(changes, [json!({ "op": "remove", "path": "/metadata/managedFields/1" })]);
        assert!(changes_to(&stored(json!([helm, own("Update")])), &json!("current"), None).is_empty());
    }

    #[test]
    fn secret_without_key_is_due() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_900_000_000);
        let mut secret = make(&settings(), None, now).expect("made");
        secret.data.as_mut().expect("data").remove("tls.key");
        assert!(is_due(&secret, now));
    }
}
