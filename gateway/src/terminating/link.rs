//! One service behind a terminating gateway: follows where its calls go.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use lictor_identity::Tls;
use lictor_proxy::guards;
use lictor_proxy::inbound::{ExternalPlan, LinkedService, Origination, Terminating, destination_prefix};
use lictor_proxy::outbound::Dialer;
use lictor_proxy_config::endpoint::{View, endpoints};
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_runtime::Tasks;
use lictor_types::config_entry::ConfigEntryKey;
use lictor_types::gateway::GatewayService;
use lictor_types::intention::WILDCARD;
use lictor_types::policy::{ServiceDefaults, TerminatingGateway};
use lictor_types::query::ServiceQuery;
use lictor_types::{Answer, ConfigEntry, ConfigKind, Consistency, Query, Read, ServiceName};
use tokio::sync::watch;

use super::tls_files::{TlsFiles, TlsLoader};
use crate::classic::{ClassicGateway, replace};

/// How often the TLS files are read again. The kubelet replaces those of a Secret without notice.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

type Address = (String, u16);

/// What the gateway's entry says about one service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LinkSettings {
    tls: Option<TlsFiles>,
    keeps_host: bool,
}

/// A linked service before it runs.
pub(super) struct Link {
    pub(super) service: ServiceName,
    pub(super) datacenter: String,
    pub(super) settings: watch::Receiver<LinkSettings>,
    /// Turns true once the service accepts calls.
    pub(super) ready: watch::Sender<bool>,
}

/// A service's addresses. Each part is `None` until it has been read.
#[derive(Default)]
struct Addresses {
    instances: Option<Vec<Address>>,
    /// Those of its `service-defaults`, which replace the instances.
    destination: Option<Vec<Address>>,
}

impl LinkSettings {
    pub(super) fn of(entry: Option<&ConfigEntry>, linked: &GatewayService) -> Self {
        let name = if linked.from_wildcard { WILDCARD } else { &linked.service };
        let gateway: TerminatingGateway = entry.and_then(|entry| entry.view().ok()).unwrap_or_default();
        let listed = gateway.services.iter().find(|service| service.name == name);

        Self { tls: TlsFiles::of(linked), keeps_host: listed.is_some_and(|service| service.disable_auto_host_rewrite) }
    }
}

impl Link {
    /// Serves the service at `listener` until `tasks` stop.
    pub(super) fn start(self, gateway: &ClassicGateway, listener: &Arc<Terminating>, tasks: &Tasks) {
        let (credentials, renewal) = gateway.leaf(&self.service, &self.datacenter);
        let ClassicGateway { deps, metrics, plans, .. } = gateway;
        let dialer = Dialer::new(Tls::new(Arc::clone(&deps.clock)), credentials.clone(), deps, metrics, tasks.clone());
        let intentions = guards::watch(Arc::clone(plans), &self.service, dialer, guards::Host::Gateway, tasks);
        let linked = listener.link(self.service.clone(), credentials, intentions);
        let (publisher, addresses) = watch::channel(Addresses::default());
        tasks.spawn(renewal);
        tasks.spawn(follow(gateway.watcher.clone(), self.service.clone(), self.datacenter.clone(), publisher));
        tasks.spawn(self.serve(linked, addresses));
    }

    async fn serve(mut self, mut linked: LinkedService, mut addresses: watch::Receiver<Addresses>) {
        linked.ready().await;
        tracing::info!(service = %self.service, "serving a linked service");
        let mut loader = TlsLoader::default();
        loop {
            let settings = self.settings.borrow_and_update().clone();
            let tls = settings.tls.as_ref().map(|files| loader.load(&self.service, files));
            let plans = match tls {
                Some(None) => Some(BTreeMap::new()),
                tls => addresses.borrow_and_update().plans(tls.flatten().as_ref(), settings.keeps_host),
            };
            if let Some(plans) = plans {
                linked.apply(plans);
                self.ready.send_replace(true);
            }
            tokio::select! {
                Ok(()) = self.settings.changed() => {}
                Ok(()) = addresses.changed() => {}
                () = tokio::time::sleep(RELOAD_INTERVAL) => {}
            }
        }
    }
}

impl Addresses {
    /// The plan for each prefix of the service's SNI.
    fn plans(&self, tls: Option<&Origination>, keeps_host: bool) -> Option<BTreeMap<String, ExternalPlan>> {
        let (instances, destination) = (self.instances.as_ref()?, self.destination.as_ref()?);
        let plan = |addresses: &[Address], host: Option<&String>| {
            let mut plan = ExternalPlan::default();
            (plan.addresses, plan.tls, plan.host) = (addresses.to_vec(), tls.cloned(), host.cloned());
            plan
        };
        let all = if destination.is_empty() { instances } else { destination };
        // A pooled connection must fit the `Host` of every request, so one hostname gets them all, as in Consul.
        let of_service = match all.iter().find(|(host, _)| host.parse::<IpAddr>().is_err()) {
            Some(named) if !keeps_host => plan(std::slice::from_ref(named), Some(&named.0)),
            _ => plan(all, None),
        };
        let of_address =
            |address: &Address| (destination_prefix(&address.0), plan(std::slice::from_ref(address), None));
        Some(destination.iter().map(of_address).chain([(String::new(), of_service)]).collect())
    }
}

/// Publishes the addresses of `service` until cancelled.
async fn follow(watcher: QueryWatcher, service: ServiceName, datacenter: String, addresses: watch::Sender<Addresses>) {
    let observe = |Read { answer, .. }| {
        addresses.send_if_modified(|current| match answer {
            Answer::ConfigEntry(entry) => {
                replace(&mut current.destination, entry.as_deref().map(destination).unwrap_or_default())
            }
            Answer::CheckServiceNodes(instances) => {
                let view = View { datacenter: &datacenter, only_passing: false, locality: None };
                let all = endpoints(view, instances.iter());
                // An application would notice a probe, so instances that the servers have not heard are the last resort.
                let has_healthy = all.iter().any(|it| it.is_healthy);
                let usable =
                    all.into_iter().filter(|it| it.is_healthy || !has_healthy && it.unheard_priority().is_some());
                replace(&mut current.instances, usable.map(|it| (it.host, it.port)).collect())
            }
            _ => {
                tracing::error!(%service, "unexpected response to a query for a linked service");
                false
            }
        });
    };
    let defaults = Query::ConfigEntry(ConfigEntryKey { kind: ConfigKind::ServiceDefaults, name: service.to_string() });
    let instances = Query::HealthService(ServiceQuery::all(service.clone()));
    let what = format!("addresses of {service}");
    tokio::join!(
        watcher.follow(&what, defaults, Consistency::Default, observe),
        watcher.follow(&what, instances, Consistency::Default, observe),
    );
}

fn destination(defaults: &ConfigEntry) -> Vec<Address> {
    // As the servers read it, so that the catalog's instances never stand in for the addresses.
    let destination = defaults.readable::<ServiceDefaults>().destination.unwrap_or_default();

    destination.endpoints().map(|(host, port)| (host.to_owned(), port)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn plans(instances: &[&str], destination: &[&str], keeps_host: bool) -> Vec<String> {
        let listed = |hosts: &[&str]| Some(hosts.iter().map(|host| ((*host).to_owned(), 443)).collect());
        let plans =
            Addresses { instances: listed(instances), destination: listed(destination) }.plans(None, keeps_host);
        let describe = |(prefix, plan): (String, ExternalPlan)| {
            let hosts: Vec<_> = plan.addresses.into_iter().map(|(host, _)| host).collect();
            format!("{prefix}={} {}", hosts.join("+"), plan.host.unwrap_or_default()).trim().to_owned()
        };
        plans.unwrap().into_iter().map(describe).collect()
    }

    #[test]
    fn host_is_rewritten_to_the_one_hostname_that_is_dialled() {
        assert_eq!(plans(&["192.0.2.1", "192.0.2.2"], &[], false), ["=192.0.2.1+192.0.2.2"]);
        assert_eq!(plans(&["a.example", "b.example"], &[], false), ["=a.example a.example"]);
        assert_eq!(plans(&["a.example", "b.example"], &[], true), ["=a.example+b.example"]);
    }

    #[test]
    fn each_address_of_a_destination_has_its_own_sni_and_instances_are_ignored() {
        let expected = ["=a.example+192.0.2.9", "destination.192-0-2-9.=192.0.2.9", "destination.a-example.=a.example"];
        assert_eq!(plans(&["192.0.2.1"], &["a.example", "192.0.2.9"], true), expected);
        assert!(Addresses { instances: Some(Vec::new()), destination: None }.plans(None, true).is_none());
    }

    #[test]
    fn service_of_a_wildcard_has_the_wildcards_settings() {
        let written =
            json!({"Name": "exit", "Services": [{"Name": "*", "DisableAutoHostRewrite": true}, {"Name": "db"}]});
        let entry = ConfigEntry::parse(ConfigKind::TerminatingGateway, &written).unwrap();
        let keeps_host = |service: &str, from_wildcard| {
            let linked = GatewayService { service: service.into(), from_wildcard, ..GatewayService::default() };
            LinkSettings::of(Some(&entry), &linked).keeps_host
        };
        assert_eq!((keeps_host("mail", true), keeps_host("db", false)), (true, false));
    }
}
