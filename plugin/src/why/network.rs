//! The step `network`: the NetworkPolicies of both pods. It is left out where none selects either.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use lictor_operator::shared::network_policy::{Direction, Endpoint, Isolation};
use lictor_types::direct_ports::INBOUND_PORT_ONLY;
use lictor_types::policy::{Listed, ProxyDefaults};

use super::instances::Backend;
use super::observed::Observed;
use super::{Step, Trace};
use crate::checks::{Check, Outcome};
use crate::cluster::{Cluster, list};
use crate::{Error, Result};

const STEP: &str = "network";
/// The inbound port of a pod's first service. The next service has the next even port.
const INBOUND_PORT: u16 = 20_000;

/// A pod with the policies of its namespace.
struct End {
    endpoint: Endpoint,
    namespace: String,
    policies: Vec<NetworkPolicy>,
}

impl Trace<'_> {
    /// Examines the connections to `receivers`, each with the application's port.
    pub(super) async fn check_network(&mut self, backend: &Backend, receivers: &[(Observed, u16)]) -> Step<()> {
        match self.network_verdict(backend, receivers).await {
            Ok(Some(check)) => self.record(check),
            Ok(None) => Ok(()),
            Err(error) if error.is_forbidden() => self.record(Check::new(STEP, Outcome::Skipped, error.to_string())),
            Err(error) => Err(error.into()),
        }
    }

    async fn network_verdict(&self, backend: &Backend, receivers: &[(Observed, u16)]) -> Result<Option<Check>> {
        let mut policies = BTreeMap::new();
        for namespace in
            receivers.iter().map(|(receiver, _)| receiver.sidecar.namespace()).chain([self.caller.namespace()])
        {
            if !policies.contains_key(namespace) {
                let api = Api::<NetworkPolicy>::namespaced(self.cluster.client.clone(), namespace);
                policies.insert(namespace, list(&api, ListParams::default(), "NetworkPolicies").await?);
            }
        }
        if policies.values().all(Vec::is_empty) {
            return Ok(None);
        }

        let caller = End::read(self.cluster, &self.caller.pod, &policies).await?;
        let is_inbound_only = self.is_inbound_port_only().await;
        let mut is_isolated = false;
        let mut blocked = Vec::new();
        let mut detour = None;

        for (Observed { sidecar, .. }, port) in receivers {
            let callee = End::read(self.cluster, &sidecar.pod, &policies).await?;
            let sides = [(&caller, &callee, Direction::Egress), (&callee, &caller, Direction::Ingress)];
            let sides = sides.map(|(own, other, direction)| {
                (own, other, Isolation::new(&own.policies, &own.endpoint, direction), direction)
            });
            is_isolated |= sides.iter().any(|(_, _, isolation, _)| !isolation.names().is_empty());

            let position = sidecar.services().position(|(name, _)| name.eq_ignore_ascii_case(&backend.service));
            let inbound = INBOUND_PORT + 2 * u16::try_from(position.unwrap_or_default()).unwrap_or_default();
            let is_direct =
                !is_inbound_only && sidecar.intercepts(*port) && !backend.has_older_sidecar_in(&sidecar.pod);
            let dialled = if is_direct { *port } else { inbound };

            let blocking =
                |port| sides.iter().find(|(_, other, isolation, _)| !isolation.admits(&other.endpoint, port));
            if let Some((own, _, isolation, direction)) = blocking(dialled).filter(|_| blocking(inbound).is_some()) {
                let policy = format!("{}/{}", own.namespace, isolation.names().join(", "));
                let message = format!("the NetworkPolicy {policy} admits no connection to port {dialled} of {sidecar}");
                let reason = if is_direct { "" } else { ", which this call needs in place of the application's" };
                blocked.push((message, format!("add a rule to its {} for port {dialled}{reason}", direction.field())));
            } else if is_direct && blocking(dialled).is_some() {
                detour = Some((dialled, inbound));
            }
        }

        let is_total = blocked.len() == receivers.len();
        Ok(match blocked.into_iter().next() {
            Some((message, fix)) if is_total => Some(Check::failed(STEP, message, fix)),
            Some((message, fix)) => Some(Check::warning(STEP, message, fix)),
            None if is_isolated => Some(admitted(detour)),
            None => None,
        })
    }

    /// False too if the user's token cannot read `proxy-defaults`.
    async fn is_inbound_port_only(&self) -> bool {
        let defaults = self.servers.find::<Listed<ProxyDefaults>>("/v1/config/proxy-defaults/global", &[]).await;

        defaults.ok().flatten().is_some_and(|defaults| defaults.config[INBOUND_PORT_ONLY] == true)
    }
}

impl End {
    async fn read(cluster: &Cluster, pod: &Pod, policies: &BTreeMap<&str, Vec<NetworkPolicy>>) -> Result<Self> {
        let name = pod.namespace().unwrap_or_default();
        let namespace = Api::<Namespace>::all(cluster.client.clone()).get_opt(&name).await;
        let namespace = namespace.map_err(Error::during(format!("read namespace {name}")))?.unwrap_or_default();

        let policies = policies.get(name.as_str()).cloned().unwrap_or_default();
        Ok(Self { endpoint: Endpoint::from_pod(pod, &namespace), namespace: name, policies })
    }
}

/// `detour` has the application's port if a policy blocks that, and the inbound port that it admits.
fn admitted(detour: Option<(u16, u16)>) -> Check {
    let Some((port, inbound)) = detour else { return Check::ok(STEP, "the NetworkPolicies admit the call") };

    let message = format!("a NetworkPolicy blocks port {port}, but the call passes at the inbound port {inbound}");
    Check::warning(STEP, message, format!("to block the call, remove port {inbound} from the policy"))
}
