//! `Connect.SidecarService`: registers a sidecar proxy atomically with its instance, using Consul's defaults.
//!
//! Invariants
//! - A sidecar keeps its previous port, or gets one from the range that no local instance uses.
//! - A sidecar that was registered with its instance is deregistered with it.

use std::collections::BTreeSet;

use lictor_config::registration::sidecar::wrong;
use lictor_config::{ServiceDefinition, SidecarPorts};
use lictor_types::{ApiError, ServiceId};
use parking_lot::Mutex;

use super::Local;

/// Ids of the sidecars that were registered with their instances.
#[derive(Default)]
pub(super) struct Sidecars(Mutex<BTreeSet<ServiceId>>);

impl Sidecars {
    /// Records a registration.
    pub(super) fn took(&self, definition: &ServiceDefinition) {
        let Ok(id) = ServiceId::try_from(definition.id_text().to_owned()) else { return };
        let mut ids = self.0.lock();
        if definition.locally_registered_as_sidecar {
            ids.insert(id);
        } else {
            ids.remove(&id);
        }
    }

    /// Records a deregistration.
    pub(super) fn lost(&self, id: &ServiceId) {
        self.0.lock().remove(id);
    }

    /// Whether `id` is a sidecar that was registered with its instance.
    pub(super) fn came_with_its_instance(&self, id: &ServiceId) -> bool {
        self.0.lock().contains(id)
    }
}

/// Assigns a port to a sidecar that has none: `before`, or the first in the range that is not `taken`.
fn with_port(
    mut sidecar: ServiceDefinition,
    before: Option<u16>,
    taken: &BTreeSet<u16>,
    range: SidecarPorts,
) -> Result<ServiceDefinition, ApiError> {
    if sidecar.settled_port() == 0 && sidecar.socket_path.is_empty() {
        let chosen = match (before.filter(|port| *port != 0), range) {
            (Some(port), _) => port,
            (None, None) => {
                return Err(wrong("no port provided for sidecar_service and auto-assignment disabled in config"));
            }
            (None, Some((first, last))) => (first..=last).find(|port| !taken.contains(port)).ok_or_else(|| {
                wrong(&format!(
                    "no port provided for sidecar_service and none left in the configured range [{first}, {last}]"
                ))
            })?,
        };
        sidecar.port = chosen;
    }
    sidecar.add_default_checks();
    Ok(sidecar)
}

impl Local {
    fn ports_taken(&self) -> BTreeSet<u16> {
        self.state.lock().services.values().map(|entry| entry.service.port).collect()
    }

    fn port_of(&self, sidecar: &ServiceDefinition) -> Option<u16> {
        self.service_named(sidecar.id_text()).map(|service| service.port)
    }

    /// Assigns a port to the sidecar of `instance`.
    ///
    /// # Errors
    /// No port is available.
    pub(super) fn with_port_beside(
        &self,
        sidecar: ServiceDefinition,
        instance: &ServiceDefinition,
    ) -> Result<ServiceDefinition, ApiError> {
        let mut taken = self.ports_taken();
        taken.insert(instance.settled_port());
        let before = self.port_of(&sidecar);
        with_port(sidecar, before, &taken, self.sidecar_ports)
    }

    /// Expands definitions from files to include their sidecars.
    ///
    /// # Errors
    /// No port is available for a sidecar.
    pub(super) fn with_sidecars(&self, services: &[ServiceDefinition]) -> Result<Vec<ServiceDefinition>, ApiError> {
        let mut taken = self.ports_taken();
        taken.extend(services.iter().map(ServiceDefinition::settled_port));
        taken.extend(services.iter().filter_map(|it| Some(it.connect.sidecar_service.as_ref()?.port)));
        let mut all = Vec::with_capacity(services.len());
        for service in services {
            let sidecar = service.sidecar();
            let mut service = service.clone();
            service.connect.sidecar_service = None;
            all.push(service);
            if let Some(sidecar) = sidecar {
                let before = self.port_of(&sidecar);
                let sidecar = with_port(sidecar, before, &taken, self.sidecar_ports)?;
                taken.insert(sidecar.settled_port());
                all.push(sidecar);
            }
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use lictor_runtime::fs::MemoryFs;
    use lictor_types::Credential;
    use serde_json::{Value, json};

    use super::super::tests::start;
    use super::*;

    fn definition(written: &Value) -> ServiceDefinition {
        ServiceDefinition::from_json(written).unwrap()
    }

    async fn register(local: &Arc<Local>, written: Value) -> Result<(), ApiError> {
        local.register_service(definition(&written), false, Credential::anonymous()).await
    }

    fn ports(local: &Local) -> Vec<(String, u16)> {
        local.services().into_iter().map(|(id, service)| (id.to_string(), service.port)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn sidecar_is_registered_and_deregistered_with_its_instance() {
        let (local, _tasks) = start(None, &[]);
        let web = json!({"ID": "web1", "Name": "web", "Port": 80, "Tags": ["v1"], "Meta": {"a": "b"},
            "Connect": {"SidecarService": {}}});
        register(&local, web.clone()).await.unwrap();
        let proxy = local.service(&"web1-sidecar-proxy".parse().unwrap()).unwrap();
        assert_eq!(
            (proxy.name.as_str(), proxy.kind.as_str(), proxy.port),
            ("web-sidecar-proxy", "connect-proxy", 21000)
        );
        assert_eq!((proxy.tags.len(), proxy.meta["a"].as_str()), (1, "b"));
        let config = &proxy.proxy;
        assert_eq!((config.destination_service_name.as_str(), config.destination_service_id.as_str()), ("web", "web1"));
        assert_eq!((config.local_service_address.as_str(), config.local_service_port), ("127.0.0.1", 80));
        let checks = local.checks();
        let named = |id: &str| checks[&id.parse().unwrap()].name.clone();
        assert_eq!(named("service:web1-sidecar-proxy:1"), "Connect Sidecar Listening");
        let target = local.state.lock().checks[&"service:web1-sidecar-proxy:1".parse().unwrap()].definition.tcp.clone();
        assert_eq!(target, "127.0.0.1:21000");
        assert_eq!(named("service:web1-sidecar-proxy:2"), "Connect Sidecar Aliasing web1");
        // A second sidecar gets a different port, and a re-registered one keeps its own.
        register(&local, json!({"Name": "api", "Port": 81, "Connect": {"SidecarService": {}}})).await.unwrap();
        register(&local, web).await.unwrap();
        let expected = [("api", 81), ("api-sidecar-proxy", 21001), ("web1", 80), ("web1-sidecar-proxy", 21000)];
        assert_eq!(ports(&local), expected.map(|(id, port)| (id.to_owned(), port)));
        local.deregister_service(&"web1".parse().unwrap()).await.unwrap();
        assert_eq!(ports(&local).len(), 2);
        assert!(local.checks().keys().all(|id| !id.as_str().contains("web1")));
        // A proxy that was registered separately has no parent.
        register(&local, json!({"Name": "db"})).await.unwrap();
        let alone = json!({"ID": "db-sidecar-proxy", "Name": "x", "Kind": "connect-proxy", "Port": 1,
            "Proxy": {"DestinationServiceName": "db"}});
        register(&local, alone).await.unwrap();
        local.deregister_service(&"db".parse().unwrap()).await.unwrap();
        assert!(local.service(&"db-sidecar-proxy".parse().unwrap()).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn sidecar_stays_linked_to_instance_after_restart() {
        let fs = MemoryFs::new();
        let (local, tasks) = start(Some(&fs), &[]);
        register(&local, json!({"Name": "web", "Port": 80, "Connect": {"SidecarService": {"Port": 7}}})).await.unwrap();
        drop(local);
        tasks.stop(Duration::from_secs(1)).await;
        let (local, _tasks) = start(Some(&fs), &[]);
        assert_eq!(ports(&local), [("web".to_owned(), 80), ("web-sidecar-proxy".to_owned(), 7)]);
        local.deregister_service(&"web".parse().unwrap()).await.unwrap();
        assert!(ports(&local).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn instance_and_sidecar_change_atomically() {
        let (local, _tasks) = start(None, &[]);
        let web = json!({"Name": "web", "Port": 80, "Connect": {"SidecarService": {}}});
        // The caller goes away before the response.
        {
            let mut registration = std::pin::pin!(register(&local, web.clone()));
            assert!(futures_util::poll!(&mut registration).is_pending());
        }
        register(&local, json!({"Name": "last"})).await.unwrap();
        assert_eq!(ports(&local).len(), 3, "{:?}", ports(&local));
        {
            let id = "web".parse().unwrap();
            let mut registration = std::pin::pin!(local.deregister_service(&id));
            assert!(futures_util::poll!(&mut registration).is_pending());
        }
        local.deregister_service(&"last".parse().unwrap()).await.unwrap();
        assert_eq!(ports(&local), []);
        let program = json!({"Args": ["/bin/true"], "Interval": "10s"});
        let refused = json!({"Name": "web", "Port": 80, "Connect": {"SidecarService": {"Check": program}}});
        let error = register(&local, refused).await.unwrap_err();
        assert!(error.text.starts_with("Scripts are disabled on this agent"), "{error}");
        assert_eq!(ports(&local), []);
        // Concurrent registrations each get their own port.
        let many = (0..20).map(|number| {
            register(&local, json!({"Name": format!("s{number}"), "Port": 80, "Connect": {"SidecarService": {}}}))
        });
        futures_util::future::join_all(many).await.into_iter().for_each(|registered| registered.unwrap());
        let proxies: BTreeSet<u16> =
            ports(&local).into_iter().map(|(_, port)| port).filter(|port| *port != 80).collect();
        assert_eq!(proxies, (21000..21020).collect());
    }

    #[tokio::test(start_paused = true)]
    async fn files_register_proxies_too() {
        let written = [
            json!({"name": "web", "port": 80, "connect": [{"sidecar_service": [{}]}]}),
            json!({"name": "api", "port": 81, "connect": {"sidecar_service": {"tags": ["x"]}}}),
        ];
        let (local, _tasks) = start(None, &written);
        let all = |web: u16, api: u16| {
            let expected = [("api", 81), ("api-sidecar-proxy", api), ("web", 80), ("web-sidecar-proxy", web)];
            expected.map(|(id, port)| (id.to_owned(), port))
        };
        assert_eq!(ports(&local), all(21000, 21001));
        let turned: Vec<ServiceDefinition> = written.iter().rev().map(definition).collect();
        local.take_files(&turned, &[]).await.unwrap();
        assert_eq!(ports(&local), all(21000, 21001), "a reload preserves every sidecar's port");
        local.take_files(&turned[..1], &[]).await.unwrap();
        assert_eq!(ports(&local), [("api".to_owned(), 81), ("api-sidecar-proxy".to_owned(), 21001)]);
    }

    #[test]
    fn invalid_sidecar_is_rejected_with_consul_messages() {
        let error = |sidecar: Value| {
            let written = json!({"Name": "web", "Connect": {"SidecarService": sidecar}});
            ServiceDefinition::parse(&written).unwrap().validate().unwrap_err().text
        };
        for (sidecar, text) in [
            (json!({"ID": "x"}), "A SidecarService cannot specify an ID as this is managed by the agent"),
            (json!({"Connect": {"SidecarService": {}}}), "A SidecarService cannot have a nested SidecarService"),
            (json!({"Meta": {"consul-x": "1"}}), "Invalid Service Meta"),
        ] {
            let refused = error(sidecar);
            assert!(refused.starts_with("Invalid SidecarService: ") && refused.contains(text), "{refused}");
        }
        let sidecar = || definition(&json!({"Name": "web", "Connect": {"SidecarService": {}}})).sidecar().unwrap();
        let taken = BTreeSet::from([1, 2]);
        let given = |range| with_port(sidecar(), None, &taken, range).map(|it| it.port).map_err(|it| it.text);
        assert_eq!(given(Some((1, 3))), Ok(3));
        let none = "Invalid SidecarService: no port provided for sidecar_service and";
        assert_eq!(given(Some((1, 2))), Err(format!("{none} none left in the configured range [1, 2]")));
        assert_eq!(given(None), Err(format!("{none} auto-assignment disabled in config")));
        assert_eq!(with_port(sidecar(), Some(9), &taken, None).unwrap().port, 9);
    }
}
