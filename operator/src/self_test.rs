//! The checks behind `helm test`: the webhook is reachable and trusted, and every datacenter is Ready.

use std::time::Duration;

use k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration;
use kube::api::ListParams;
use kube::{Api, Client};
use lictor_client::ClientSettings;
use tokio::time::Instant;

use crate::k8s::api_client::{self, CALL_TIMEOUT};
use crate::k8s::names::Names;
use crate::k8s::salvage::Salvaged;
use crate::settings::OperatorSettings;

/// How long the checks may fail: a new datacenter needs time to start.
const TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Checks the installation from a pod with the operator's ServiceAccount. Returns one line for each passed check.
///
/// # Errors
/// A check still fails after two minutes. The message names it and the cause.
pub async fn self_test(settings: &OperatorSettings) -> Result<Vec<String>, String> {
    let config = kube::Config::infer().await.map_err(|error| error.to_string())?;
    let client = api_client::connect(config).map_err(|error| error.to_string())?;
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let checked = async { Ok([vec![webhook(&client, settings).await?], datacenters(&client).await?].concat()) };
        match checked.await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(RETRY_INTERVAL).await,
            checked => return checked,
        }
    }
}

/// Connects as the API server does: by the Service's name, trusting only the `caBundle`.
async fn webhook(client: &Client, settings: &OperatorSettings) -> Result<String, String> {
    let name = &settings.webhook_configuration;
    let configuration = Api::<MutatingWebhookConfiguration>::all(client.clone()).get(name).await;
    let configuration = configuration.map_err(|error| format!("failed to read the webhook {name}: {error}"))?;
    let bundle = configuration.webhooks.into_iter().flatten().find_map(|webhook| webhook.client_config.ca_bundle);
    let bundle = bundle.ok_or_else(|| format!("the webhook {name} has no caBundle: is the operator running?"))?;
    let host = format!("{}.{}.svc", settings.webhook_service, settings.namespace);
    let failed = |cause: String| format!("failed to call the webhook at {host}: {cause}");
    let webhook = lictor_client::Client::new(ClientSettings {
        address: format!("https://{host}.{}:443", crate::k8s::cluster::current().domain),
        ca_pem: Some(String::from_utf8_lossy(&bundle.0).into_owned()),
        server_name: Some(host.clone()),
        ..ClientSettings::default()
    });
    let webhook = webhook.map_err(|error| failed(error.to_string()))?;
    let called = tokio::time::timeout(CALL_TIMEOUT, webhook.get_bytes("/healthz", &[])).await;
    called.map_err(|error| failed(error.to_string()))?.map_err(|error| failed(error.to_string()))?;
    Ok(format!("the webhook at {host} responds with a trusted certificate"))
}

async fn datacenters(client: &Client) -> Result<Vec<String>, String> {
    let all = Api::<Salvaged>::all(client.clone()).list(&ListParams::default()).await;
    let all = all.map_err(|error| format!("failed to list ConsulDatacenters; is the CRD installed? {error}"))?;
    let check = |Salvaged(datacenter): &Salvaged| {
        let Names { namespace, name } = Names::new(datacenter);
        let mut conditions = datacenter.status.iter().flat_map(|status| &status.conditions);
        match conditions.find(|condition| condition.type_ == "Ready") {
            Some(ready) if ready.status == "True" => Ok(format!("datacenter {namespace}/{name} is Ready")),
            _ if datacenter.spec.hibernate => Ok(format!("datacenter {namespace}/{name} hibernates")),
            Some(ready) => Err(format!("datacenter {namespace}/{name} is not Ready: {}", ready.message)),
            None => Err(format!("datacenter {namespace}/{name} has not been reconciled; describe it for the cause")),
        }
    };
    all.iter().map(check).collect()
}
