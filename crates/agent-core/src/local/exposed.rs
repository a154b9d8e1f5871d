//! `Expose.Checks`: runs an instance's checks through its proxy, for when the agent cannot reach the instance directly.
//!
//! ```text
//! Envoy requests its configuration ──> expose_checks: assign and persist a port each ──> Envoy listens there
//!                                                            └──> the next run of the check connects there
//! ```
//!
//! Invariants
//! - A check keeps its port while it is exposed, also across agent restarts. No two checks share a port.
//! - If no proxy is listening, the check connects to its original target.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use lictor_config::registration::target::{HttpTarget, split_host_port};
use lictor_types::check::ExposedCheck;
use lictor_types::service::KIND_CONNECT_PROXY;
use lictor_types::{CheckId, NodeService, ServiceId};
use serde_json::Value;

use super::Local;
use super::batch::{Concern, Plan};
use super::journal::Record;
use super::probe::{HEALTH_PATH, ProxyPort};
use super::state::{CheckEntry, LocalState};

/// A proxy's `Expose` settings.
struct ExposeRequest {
    /// Whether checks are exposed.
    exposes: bool,
    /// Listener ports used by explicitly exposed paths.
    paths: BTreeSet<u16>,
}

impl ExposeRequest {
    fn of(proxy: &NodeService) -> Self {
        let expose = &proxy.proxy.expose;
        let paths = expose.get("Paths").and_then(Value::as_array).into_iter().flatten();
        Self {
            exposes: expose.get("Checks").is_some_and(|value| *value == true),
            paths: paths.filter_map(|path| path["ListenerPort"].as_u64()?.try_into().ok()).collect(),
        }
    }

    /// Returns the port that the check retains, 0 if it is not exposed, or `None` if it needs a new one.
    fn retained_port(&self, entry: &CheckEntry) -> Option<u16> {
        if !self.exposes || exposed(entry).is_none() {
            return Some(0);
        }
        Some(entry.check.exposed_port).filter(|port| *port != 0 && !self.paths.contains(port))
    }
}

/// Describes a check for Envoy. `None` if Envoy cannot carry it, as with TLS, whose names and keys only the agent has.
fn exposed(entry: &CheckEntry) -> Option<ExposedCheck> {
    let definition = &entry.definition;
    let (path, is_grpc, service_port) = match definition.kind() {
        "http" => {
            let target = HttpTarget::parse(&definition.http).ok().filter(|target| !target.tls)?;
            (target.path.split('?').next()?.to_owned(), false, target.port)
        }
        "grpc" if !definition.grpc_use_tls => {
            let (_, port) = split_host_port("GRPC", definition.grpc.split('/').next()?).ok()?;
            (HEALTH_PATH.to_owned(), true, port)
        }
        _ => return None,
    };
    Some(ExposedCheck { path, is_grpc, service_port, port: entry.check.exposed_port })
}

impl LocalState {
    /// Returns the first proxy of an instance, which is the one that can expose its checks.
    fn proxy_before(&self, instance: &str) -> Option<&NodeService> {
        let name = self.services.get(&instance.parse::<ServiceId>().ok()?)?.service.name.as_str();
        let is_before = |service: &&NodeService| {
            let proxy = &service.proxy;
            // A token that may register a proxy for one service must not affect another service's checks.
            let is_its = proxy.destination_service_name.eq_ignore_ascii_case(name);
            service.kind == KIND_CONNECT_PROXY && proxy.destination_service_id == instance && is_its
        };
        self.services.values().map(|entry| &entry.service).find(is_before)
    }

    /// Returns the checks that `proxy` can expose.
    pub(super) fn checks_behind(&self, proxy: &ServiceId) -> impl Iterator<Item = (&CheckId, &CheckEntry)> {
        let instance = self.services.get(proxy).map(|entry| entry.service.proxy.destination_service_id.as_str());
        let instance =
            instance.filter(|it| self.proxy_before(it).is_some_and(|first| first.id.as_ref() == Some(proxy)));
        self.checks.iter().filter(move |(_, entry)| instance == Some(entry.check.service_id.as_str()))
    }
}

impl Local {
    /// Assigns or releases ports for the checks of `proxy`'s instance, according to its settings merged with config
    /// entries. Returns the exposed checks, or `None` if exposing is disabled.
    pub async fn expose_checks(&self, proxy: &NodeService) -> Option<Vec<ExposedCheck>> {
        let (id, wish) = (proxy.id.clone()?, ExposeRequest::of(proxy));
        let exposes = wish.exposes;
        let is_done = {
            let state = self.state.lock();
            state.checks_behind(&id).all(|(_, entry)| wish.retained_port(entry) == Some(entry.check.exposed_port))
        };
        if !is_done {
            let instance = proxy.proxy.destination_service_id.clone();
            let concerns = [Concern::ProxyPorts, Concern::Service(id.to_string()), Concern::Service(instance)];
            let of = id.clone();
            if let Err(error) = self.change(concerns, move |local| Ok(local.plan_ports(&of, &wish))).await {
                tracing::warn!(proxy = %id, %error, "failed to update the checks exposed through a proxy");
            }
        }
        exposes.then(|| self.exposed_checks(&id))
    }

    /// Returns the checks that a proxy can expose, each with its assigned port.
    pub fn exposed_checks(&self, proxy: &ServiceId) -> Vec<ExposedCheck> {
        self.state.lock().checks_behind(proxy).filter_map(|(_, entry)| exposed(entry)).collect()
    }

    /// Assigns ports to checks that need one, while free ports last, and releases the others.
    fn plan_ports(&self, proxy: &ServiceId, wish: &ExposeRequest) -> Plan {
        let state = self.state.lock();
        let open = state.checks.iter().filter(|(_, entry)| entry.check.exposed_port != 0);
        let mut ports: BTreeMap<CheckId, u16> =
            open.map(|(id, entry)| (id.clone(), entry.check.exposed_port)).collect();
        let mut taken: BTreeSet<u16> = state.services.values().map(|entry| entry.service.port).collect();
        taken.extend(ports.values().chain(&wish.paths));
        let range = self.exposed_ports.into_iter().flat_map(|(first, last)| first..=last);
        let mut free = range.filter(|port| !taken.contains(port));
        let mut chosen = BTreeMap::new();
        for (id, entry) in state.checks_behind(proxy) {
            let port = wish.retained_port(entry).or_else(|| free.next()).unwrap_or_default();
            if port != entry.check.exposed_port {
                chosen.insert(id.clone(), port);
            }
        }
        if chosen.is_empty() {
            return Plan::nothing();
        }
        ports.extend(chosen.clone());
        ports.retain(|_, port| *port != 0);
        Plan::new(vec![Record::Exposed(ports)], move |local| {
            local.state.lock().set_exposed_ports(&chosen);
            local.note_change();
            Ok(())
        })
    }

    /// Restores the persisted ports whose proxy still exists.
    pub(super) fn restore_ports(&self, ports: BTreeMap<CheckId, u16>) {
        let mut state = self.state.lock();
        let is_there = |(id, port): &(CheckId, u16)| {
            let check = state.checks.get(id).filter(|entry| state.proxy_before(&entry.check.service_id).is_some());
            check.is_some() && self.exposed_ports.is_some_and(|(first, last)| (first..=last).contains(port))
        };
        let ports: BTreeMap<CheckId, u16> = ports.into_iter().filter(is_there).collect();
        state.set_exposed_ports(&ports);
    }

    /// Returns the proxy address for an exposed check.
    pub(super) fn proxy_port(&self, check: &CheckId) -> Option<ProxyPort> {
        let state = self.state.lock();
        let entry = state.checks.get(check).filter(|entry| entry.check.exposed_port != 0)?;
        // The check may have switched to TLS before its proxy was updated.
        let port = exposed(entry)?.port;
        let proxy = state.proxy_before(&entry.check.service_id)?;
        // A proxy without an address listens on all interfaces.
        let host = if proxy.address.is_empty() { Ipv4Addr::LOCALHOST.to_string() } else { proxy.address.clone() };
        Some((host, port))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use lictor_config::ServiceDefinition;
    use lictor_runtime::fs::MemoryFs;
    use lictor_types::Credential;
    use serde_json::json;

    use super::super::tests::start;
    use super::*;

    const PROXY: &str = "web-sidecar-proxy";

    fn check(id: &str, kind: &str, target: &str) -> Value {
        json!({"CheckID": id, "Name": id, kind: target, "Interval": "1h"})
    }

    /// Registers `web` with these checks and a proxy with these `Expose` settings. Returns the proxy.
    async fn register(local: &Arc<Local>, checks: &[Value], expose: Value) -> NodeService {
        let sidecar = json!({"Check": {"CheckID": "alive", "TTL": "1h"}, "Proxy": {"Expose": expose}});
        let written = json!({"Name": "web", "Port": 80, "Checks": checks, "Connect": {"SidecarService": sidecar}});
        let definition = ServiceDefinition::from_json(&written).unwrap();
        local.register_service(definition, true, Credential::anonymous()).await.unwrap();
        local.service(&PROXY.parse().unwrap()).unwrap()
    }

    /// Returns the ports currently assigned to checks.
    fn ports(local: &Local) -> Vec<u16> {
        local.checks().values().map(|check| check.exposed_port).filter(|port| *port != 0).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn exposed_check_keeps_its_port_across_restart() {
        let fs = MemoryFs::new();
        let (local, tasks) = start(Some(&fs), &[]);
        let mut checks = vec![check("b", "HTTP", "http://127.0.0.1:80/health?x=1")];
        let proxy = register(&local, &checks, json!({"Checks": true})).await;
        assert_eq!(local.expose_checks(&proxy).await.unwrap()[0].port, 21500);
        checks.push(check("a", "GRPC", "127.0.0.1:81/web"));
        checks.push(check("c", "HTTP", "https://127.0.0.1/"));
        checks.push(check("d", "TCP", "127.0.0.1:80"));
        let proxy = register(&local, &checks, json!({"Checks": true})).await;
        let expected = [
            ExposedCheck { path: HEALTH_PATH.into(), is_grpc: true, service_port: 81, port: 21501 },
            ExposedCheck { path: "/health".into(), is_grpc: false, service_port: 80, port: 21500 },
        ];
        assert_eq!(local.expose_checks(&proxy).await.unwrap(), expected);
        drop(local);
        tasks.stop(Duration::from_secs(1)).await;

        let (local, _tasks) = start(Some(&fs), &[]);
        assert_eq!(local.exposed_checks(&PROXY.parse().unwrap()), expected);
        let proxy_port = |id: &str| local.proxy_port(&id.parse().unwrap());
        assert_eq!((proxy_port("a"), proxy_port("c")), (Some(("127.0.0.1".into(), 21501)), None));
        checks[0] = check("b", "HTTP", "https://127.0.0.1:80/health");
        register(&local, &checks, json!({"Checks": true})).await;
        assert_eq!(proxy_port("b"), None, "no proxy carries TLS");
        let proxy = register(&local, &checks, json!({})).await;
        assert_eq!(local.expose_checks(&proxy).await, None);
        assert_eq!((proxy_port("a"), ports(&local)), (None, Vec::new()));
    }

    #[tokio::test(start_paused = true)]
    async fn port_is_unique_and_released_with_check_or_proxy() {
        let (local, _tasks) = start(None, &[]);
        let checks = ["a", "b", "c"].map(|id| check(id, "HTTP", "http://127.0.0.1:80/"));
        let expose = json!({"Checks": true, "Paths": [{"Path": "/open", "ListenerPort": 21500}]});
        let proxy = register(&local, &checks, expose).await;
        local.expose_checks(&proxy).await;
        assert_eq!(ports(&local), [21501, 21502], "the range is exhausted");
        local.deregister_check(&"a".parse().unwrap()).await.unwrap();
        local.expose_checks(&proxy).await;
        assert_eq!(ports(&local), [21502, 21501]);
        local.deregister_service(&PROXY.parse().unwrap()).await.unwrap();
        assert!(ports(&local).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn concurrently_removed_proxy_leaks_no_port() {
        let (local, _tasks) = start(None, &[]);
        let proxy = register(&local, &[check("a", "HTTP", "http://127.0.0.1:80/")], json!({"Checks": true})).await;
        let id = PROXY.parse().unwrap();
        let (gone, _) = tokio::join!(local.deregister_service(&id), local.expose_checks(&proxy));
        gone.unwrap();
        assert!(ports(&local).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn proxy_of_another_service_cannot_expose_checks() {
        let (local, _tasks) = start(None, &[]);
        let checks = [check("a", "HTTP", "http://127.0.0.1:80/")];
        register(&local, &checks, json!({})).await;
        let settings =
            json!({"DestinationServiceName": "mine", "DestinationServiceID": "web", "Expose": {"Checks": true}});
        let written = json!({"Name": "another", "Kind": "connect-proxy", "Port": 1, "Proxy": settings});
        let definition = ServiceDefinition::from_json(&written).unwrap();
        local.register_service(definition, false, Credential::anonymous()).await.unwrap();
        let another = local.service(&"another".parse().unwrap()).unwrap();
        assert_eq!(local.expose_checks(&another).await, Some(Vec::new()));
        assert!(ports(&local).is_empty());
        let proxy = register(&local, &checks, json!({"Checks": true})).await;
        local.expose_checks(&proxy).await;
        local.deregister_service(&"another".parse().unwrap()).await.unwrap();
        assert_eq!(ports(&local), [21500]);
    }
}
