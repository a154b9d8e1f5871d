//! Follows a call to the `destination` of a ServiceDefaults, which a transparent sidecar sends to a terminating gateway.

use std::net::IpAddr;

use lictor_types::policy::{ExternalDestination, Listed, ServiceDefaults, TerminatingGateway};

use super::route::{Call, STEP};
use super::target::Target;
use super::{Step, Trace};
use crate::checks::Check;

/// The port of `destination`, if it has the host of `target`.
fn port_at(destination: &ExternalDestination, target: &Target) -> Option<u16> {
    let is_host = |listed: &str| match listed.parse::<IpAddr>() {
        Ok(address) => target.address() == Some(address),
        Err(_) => listed.trim_end_matches('.').eq_ignore_ascii_case(target.host.trim_end_matches('.')),
    };

    destination.endpoints().find(|(listed, _)| is_host(listed)).map(|(_, port)| port)
}

impl Trace<'_> {
    /// The call through a terminating gateway, if one lists a destination with the host and port of `target`.
    pub(super) async fn follow_destination(&mut self, target: &Target) -> Step<Option<Call>> {
        let defaults: Option<Vec<Listed<ServiceDefaults>>> =
            self.servers.find("/v1/config/service-defaults", &[]).await?;
        let mut ports = Vec::new();
        for Listed { header, view, .. } in defaults.unwrap_or_default() {
            if let Some(port) = view.destination.and_then(|destination| port_at(&destination, target)) {
                ports.push((port, header.name));
            }
        }
        if ports.is_empty() {
            return Ok(None);
        }

        let gateways: Option<Vec<Listed<TerminatingGateway>>> =
            self.servers.find("/v1/config/terminating-gateway", &[]).await?;
        let mut listed_ports = Vec::new();
        for (port, service) in ports {
            let lists_it =
                |gateway: &TerminatingGateway| gateway.names().any(|name| name.eq_ignore_ascii_case(&service));
            let Some(gateway) = gateways.iter().flatten().find(|gateway| lists_it(gateway)) else { continue };
            if target.port.is_some_and(|dialled| dialled != port) {
                listed_ports.push(port);
                continue;
            }

            let [name, gateway] = [&service, &gateway.header.name].map(|name| self.scope.short(name));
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
