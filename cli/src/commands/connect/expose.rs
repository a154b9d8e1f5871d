//! `lictor connect expose`: exposes a service through an ingress gateway.

use clap::Args;
use lictor_client::encode_path;
use lictor_types::policy::{IngressGateway, IngressListener, IngressService, Listed, Verbatim};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::api::{Api, ApiFlags};
use crate::output::{Failure, Output};

/// Flags of `lictor connect expose`.
#[derive(Args)]
pub(crate) struct ExposeFlags {
    /// Service name of the ingress gateway.
    #[arg(long, value_name = "NAME")]
    ingress_gateway: String,
    /// Name of the service to expose.
    #[arg(long, value_name = "NAME")]
    service: String,
    /// Listener port on the gateway.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    port: u16,
    /// Protocol of the listener.
    #[arg(long, default_value = "tcp")]
    protocol: String,
    /// Additional host name that routes to the service over HTTP. May be specified multiple times.
    #[arg(long, value_name = "NAME")]
    host: Vec<String>,
    #[command(flatten)]
    api: ApiFlags,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Intention {
    /// Absent if it has L7 permissions.
    action: Option<String>,
}

pub(super) async fn run(flags: ExposeFlags) -> Result<Output, Failure> {
    expose(&Api::connect(&flags.api)?, &flags).await
}

async fn expose(api: &Api, flags: &ExposeFlags) -> Result<Output, Failure> {
    let ExposeFlags { ingress_gateway: gateway, service, .. } = flags;
    let path = format!("/v1/config/ingress-gateway/{}", encode_path(gateway));
    const FAILED: &str = "Error fetching existing ingress gateway configuration";
    let stored = api.find::<Value>(&path, &[]).await.map_err(Failure::because(FAILED))?;
    let stored = stored.unwrap_or_else(|| json!({ "Kind": "ingress-gateway", "Name": gateway }));
    let Listed { header, view: mut entry, .. } =
        Listed::<Verbatim<IngressGateway>>::deserialize(stored).map_err(Failure::because(FAILED))?;

    let index = header.modify_index.to_string();
    entry.edit(|entry| add(entry, flags))?;
    let written: bool = api
        .client()
        .put_json("/v1/config", &[("cas", &index)], &entry)
        .await
        .map_err(Failure::because("Error writing ingress config entry"))?;
    if !written {
        return Err(Failure::new("Ingress config entry was changed while attempting to update, please try again."));
    }
    let pair = [("source", gateway.as_str()), ("destination", service.as_str())];
    const INTENTION: &str = "/v1/connect/intentions/exact";
    let there = api.find::<Intention>(INTENTION, &pair).await;
    let there = there.map_err(Failure::because("Error looking up existing intention"))?;
    let is_there = there.is_some_and(|intention| intention.action.as_deref() == Some("allow"));
    if !is_there {
        let allowed = api.client().put_json::<_, Value>(INTENTION, &pair, &json!({ "Action": "allow" })).await;
        allowed.map_err(Failure::because("Error upserting intention"))?;
    }
    let intention = if is_there { "Intention already exists" } else { "Successfully set up intention" };
    Ok(Output::lines([
        format!("Successfully updated config entry for ingress service {gateway:?}"),
        format!("{intention} for {gateway:?} -> {service:?}"),
    ]))
}

/// Adds the service to the gateway's listener on that port, creating the listener if needed.
fn add(gateway: &mut IngressGateway, flags: &ExposeFlags) -> Result<(), Failure> {
    let service = Verbatim::with(|service: &mut IngressService| {
        service.name.clone_from(&flags.service);
        service.hosts.clone_from(&flags.host);
    });

    let Some(listener) = gateway.listeners.iter_mut().find(|listener| listener.port == flags.port.into()) else {
        gateway.listeners.push(Verbatim::with(|listener: &mut IngressListener| {
            listener.port = flags.port.into();
            listener.protocol.clone_from(&flags.protocol);
            listener.services.push(service);
        }));
        return Ok(());
    };
    if listener.protocol != flags.protocol {
        return Err(Failure::new(format!(
            "Listener on port {} already configured with conflicting protocol {:?}",
            flags.port, listener.protocol
        )));
    }

    listener.edit(|listener| {
        listener.services.retain(|other| other.name != flags.service);
        listener.services.push(service);
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flags(service: &str, port: u16, protocol: &str) -> ExposeFlags {
        ExposeFlags {
            ingress_gateway: "edge".into(),
            service: service.into(),
            port,
            protocol: protocol.into(),
            host: Vec::new(),
            api: ApiFlags::default(),
        }
    }

    #[test]
    fn service_is_added_to_listener_once() {
        let mut entry = IngressGateway::default();
        for (service, port) in [("web", 8080), ("api", 8080), ("web", 8080), ("db", 9090)] {
            add(&mut entry, &flags(service, port, "tcp")).unwrap();
        }
        let on = |listener: usize| {
            let services = entry.listeners[listener].to_value()["Services"].take();
            Vec::from_iter(
                services.as_array().unwrap().iter().map(|service| service["Name"].as_str().unwrap().to_owned()),
            )
        };
        assert_eq!((on(0), on(1)), (vec!["api".into(), "web".into()], vec!["db".into()]));
        let conflict = add(&mut entry, &flags("web", 9090, "http")).unwrap_err().to_string();
        assert!(conflict.contains("conflicting protocol \"tcp\""), "{conflict}");
    }
}
