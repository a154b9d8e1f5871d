//! The steps `gateway` and `listener`: a request from outside the mesh, up to the routes of a Gateway.

use kube::ResourceExt;
use lictor_gateway_api::Kind;
use lictor_proxy::edge::dry_run;
use lictor_route_table::{Listener, ListenerProtocol};
use lictor_types::route_table::Scope;

use super::observed::unready_reason;
use super::request::Payload;
use super::route::Call;
use super::target::Url;
use super::{Step, Trace};
use crate::checks::Check;
use crate::cluster::Cluster;
use crate::output::{counted, some_of};
use crate::sidecar::Sidecar;
use crate::{Error, gateways};

const STEP: &str = "gateway";
const LISTENER: &str = "listener";

/// The Gateway's name, if the caller is written as one.
pub(super) fn name(caller: &str) -> Option<&str> {
    let (kind, name) = caller.split_once('/')?;
    matches!(kind.trim_end_matches(".gateway.networking.k8s.io"), "gateway" | "gateways" | "gtw").then_some(name)
}

/// Finds a ready pod of the Gateway, and describes it.
pub(super) async fn find(cluster: &Cluster, name: &str) -> Step<(Sidecar, Check)> {
    let namespace = cluster.namespace();
    let listed = gateways::list_kind(cluster, Kind::Gateway, Some(namespace)).await?;
    let Some(gateway) = listed.iter().find(|it| it.name_any() == name) else {
        let names = some_of(listed.iter().map(ResourceExt::name_any));
        return Err(Error::new(format!("there is no Gateway {namespace}/{name}; the namespace has [{names}]")).into());
    };
    let pods = Sidecar::gateways(cluster, gateway.uid().as_deref()).await?;
    let ready: Vec<&Sidecar> = pods.iter().filter(|it| it.is_ready()).collect();
    if let Some(first) = ready.first() {
        let message = format!("Gateway {namespace}/{name} has {}", counted(ready.len(), "ready pod"));
        return Ok((Sidecar::clone(first), Check::ok(STEP, message)));
    }
    let problems: String = gateways::problems(gateway).iter().map(|it| format!("\n{}", it.message)).collect();
    let message = format!("Gateway {namespace}/{name} has no ready pod");
    Err(match pods.first() {
        Some(pod) => {
            let message = format!("{message}{}{problems}", unready_reason(cluster, pod).await);
            Check::failed(STEP, message, "read the pod's Events and log").with_command(pod.logs_command())
        }
        None => Check::failed(STEP, message + &problems, "check that its class is Lictor's, and read its status")
            .with_command(format!("kubectl -n {namespace} describe gateway {name}")),
    }
    .into())
}

impl Trace<'_> {
    /// Returns the calls of mesh services that the gateway makes of `url`.
    pub(super) async fn enter_gateway(&mut self, url: &Url) -> Step<Vec<Call>> {
        let Some(rows) = self.rows(&Scope::gateway(self.caller.service())).await? else {
            let message = "the servers have no routes for the Gateway, or the ACL token cannot read them";
            let fix = "check that the operator runs; until it has published them, the pods serve what they last knew";
            return Err(Check::failed(LISTENER, message, fix).with_command(self.datacenter.command("doctor")).into());
        };
        let (port, mut host) = (url.target.port.unwrap_or(80), url.target.host.clone());
        let rejection = match &mut self.payload {
            Payload::Http(head) => dry_run::admit(head).map(|name| host = name).err(),
            _ => None,
        };
        let Some(listener) = dry_run::listener(&rows.header, port, &host) else {
            let listed = some_of(rows.header.listeners.iter().map(describe));
            let message = format!("no listener takes {host} on port {port}; the valid ones are [{listed}]");
            let fix = "correct the URL, or add a listener; the Gateway's status says why one is not valid";
            return Err(Check::failed(LISTENER, message, fix).into());
        };
        let what = format!("the listener {}", describe(listener));
        let (scheme, is_http) = match listener.protocol {
            ListenerProtocol::Http => (Some("http"), true),
            ListenerProtocol::Https => (Some("https"), true),
            ListenerProtocol::TlsPassthrough | ListenerProtocol::TlsTerminate => (Some("https"), false),
            _ => (None, false),
        };
        if let Some(scheme) = scheme.filter(|it| *it != url.scheme && ["http", "https"].contains(&&*url.scheme)) {
            let message = format!("{what} does not take {}://", url.scheme);
            return Err(Check::failed(LISTENER, message, format!("dial {scheme}://, or another port")).into());
        }
        if let Some(reason) = rejection.filter(|_| is_http) {
            return Err(
                Check::failed(LISTENER, format!("{what} responds with 400: {reason}"), "correct the URL").into()
            );
        }
        let remark = match &listener.client_validation {
            Some(validation) if !validation.is_optional => ", from a client with a valid certificate",
            _ => "",
        };
        self.record(Check::ok(LISTENER, format!("{what} takes {host}{remark}")))?;
        if is_http {
            return self.follow_request(&rows, &listener.name, &listener.filters);
        }
        let is_encrypted =
            listener.protocol != ListenerProtocol::TlsTerminate && scheme.unwrap_or(&url.scheme) == "https";
        if is_encrypted {
            self.payload = Payload::Tls;
        } else if !["http", "https"].contains(&&*url.scheme) {
            self.payload = Payload::Unknown;
        }
        self.follow_stream(&rows, &listener.name, &listener.filters, &host)
    }
}

fn describe(Listener { name, port, protocol, hostname, .. }: &Listener) -> String {
    let protocol = match protocol {
        ListenerProtocol::Http => "HTTP",
        ListenerProtocol::Https => "HTTPS",
        ListenerProtocol::TlsPassthrough => "TLS passthrough",
        ListenerProtocol::TlsTerminate => "TLS",
        ListenerProtocol::Tcp => "TCP",
        _ => "unknown protocol",
    };
    format!("{name} ({protocol} {}:{port})", if hostname.is_empty() { "*" } else { hostname })
}
