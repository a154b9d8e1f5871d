//! Follows a call to the `destination` of a ServiceDefaults, which a transparent sidecar sends to a terminating gateway.

use std::net::IpAddr;

use serde::Deserialize;

use super::route::{Call, STEP};
use super::target::Target;
use super::{Step, Trace};
use crate::checks::Check;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Defaults {
    name: String,
    destination: Option<Destination>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Destination {
    addresses: Option<Vec<String>>,
    #[serde(default)]
    port: u16,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Gateway {
    name: String,
    services: Option<Vec<Linked>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Linked {
    name: String,
}

impl Destination {
    fn has_host(&self, target: &Target) -> bool {
        let is_host = |listed: &String| match listed.parse::<IpAddr>() {
            Ok(address) => target.address() == Some(address),
            Err(_) => listed.trim_end_matches('.').eq_ignore_ascii_case(target.host.trim_end_matches('.')),
        };
        self.addresses.iter().flatten().any(is_host)
    }
}

impl Gateway {
    fn lists(&self, service: &str) -> bool {
        self.services.iter().flatten().any(|linked| linked.name.eq_ignore_ascii_case(service))
    }
}

impl Trace<'_> {
    /// The call through a terminating gateway, if one lists a destination with the host and port of `target`.
    pub(super) async fn follow_destination(&mut self, target: &Target) -> Step<Option<Call>> {
        let defaults: Option<Vec<Defaults>> = self.servers.find("/v1/config/service-defaults", &[]).await?;
        let mut ports = Vec::new();
        for Defaults { name, destination } in defaults.unwrap_or_default() {
            if let Some(destination) = destination.filter(|destination| destination.has_host(target)) {
                ports.push((destination.port, name));
            }
        }
        if ports.is_empty() {
            return Ok(None);
        }

        let gateways: Option<Vec<Gateway>> = self.servers.find("/v1/config/terminating-gateway", &[]).await?;
        let mut listed_ports = Vec::new();
        for (port, service) in ports {
            let Some(gateway) = gateways.iter().flatten().find(|gateway| gateway.lists(&service)) else { continue };
            if target.port.is_some_and(|dialled| dialled != port) {
                listed_ports.push(port);
                continue;
            }

            let [name, gateway] = [&service, &gateway.name].map(|name| self.scope.short(name));
            let message = format!("{target} is the destination {name}, behind the terminating gateway {gateway}");
            self.record(Check::ok(STEP, message))?;
            return Ok(Some(Call::to(&service)));
        }

        // The sidecar resolves such a hostname to a virtual address, which has only the ports of its destinations.
        if !listed_ports.is_empty() && target.address().is_none() {
            let message = format!("{} is a destination of a terminating gateway only on {listed_ports:?}", target.host);
            return Err(
                Check::failed(STEP, message, "dial one of these ports, or add a destination for this one").into()
            );
        }
        Ok(None)
    }
}
