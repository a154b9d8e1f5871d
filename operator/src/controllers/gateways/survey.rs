//! What a datacenter's servers know that Gateways depend on: their features, claims, intentions and JWT providers, and
//! the revisions that gateway pods report.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use lictor_client::encode_path;
use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_gateway_api::Kind;
use lictor_pod::gateway::{CHECK, failed_listeners, revision_of};
use lictor_runtime::Backoff;
use lictor_types::features;
use lictor_types::intention::WILDCARD;
use lictor_types::policy::{Header, View};
use lictor_types::route_table::FOLLOWS_ROUTES_META;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::state::State;
use super::{Context, chains};
use crate::controllers::ReconcileError;
use crate::controllers::lookup::Observed;
use crate::controllers::policy::owners::claims;
use crate::k8s::error::chain;
use crate::k8s::names::Names;
use crate::servers::{Pool, Request, RequestPolicy, ServerError, Servers, decode, is_writable};
use crate::supervisor::{Reconciles, Watched};

/// Interval of the survey.
const INTERVAL: Duration = Duration::from_secs(3);
/// How long it is believed that every server has the route table.
const SUPPORT_TTL: Duration = Duration::from_secs(60);
/// Between failed reads.
const BACKOFF: Backoff = Backoff { shortest: Duration::from_millis(500), longest: INTERVAL };
/// How long the blocking query of the revisions waits.
const WAIT: Duration = Duration::from_secs(30);
/// Minimum interval between those queries while a Gateway awaits a revision. Every check of the catalog wakes them.
const REVISION_INTERVAL: Duration = Duration::from_millis(100);
/// The meta key of a pod's node in the catalog that names its Kubernetes node.
const KUBERNETES_NODE_META: &str = "k8s-node";

/// What the servers reported.
#[derive(Default, PartialEq)]
pub(super) struct Survey {
    /// Why no route may be published. Nothing else is read then.
    pub unsupported: Option<String>,
    /// Only the claims are set.
    pub names: Observed,
    /// Read only while the cluster has a Gateway.
    pub intentions: Option<Intentions>,
    /// Likewise.
    pub chain_targets: chains::Targets,
    pub jwt_providers: BTreeMap<String, Value>,
    /// Looked for only while a Service has routes.
    pub has_old_sidecars: bool,
}

/// Whether each intention allows any request, by source and destination in lower case.
#[derive(PartialEq)]
pub(super) struct Intentions(BTreeMap<(String, String), bool>);

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Intention {
    source_peer: Option<String>,
    source_name: String,
    destination_name: String,
    /// Absent or empty if it has L7 permissions.
    action: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Check {
    #[serde(default)]
    node: String,
    service_name: String,
    output: String,
}

/// What the ready pods of one gateway report.
#[derive(Clone, Default, PartialEq)]
pub(super) struct PodReports {
    /// The header revisions of which a pod has opened every listener.
    pub revisions: Vec<String>,
    /// For each listener that a pod has failed to open, where and why.
    pub failed_listeners: BTreeMap<String, String>,
}

/// By mesh name in lower case.
pub(super) type Reports = BTreeMap<String, PodReports>;

/// Surveys one datacenter, and notifies `surveyed` of each result. Never returns.
pub(super) async fn run(context: &Context, watched: &Watched, surveyed: &Notify) {
    let reconciles = Reconciles::of_datacenter("gateway survey", BACKOFF, watched.names());
    let mut pool = Pool::new(context.client.clone(), context.connector.clone(), RequestPolicy::DEFAULT);
    let id = watched.names().full_name();

    // A restore starts this task again. A server that is down must count as before, or the hold on policy would last
    // until it is back.
    let was_supported = context.shared.read(|state| {
        let survey = state.datacenters.get(&id).and_then(|datacenter| datacenter.survey.as_ref());
        survey.is_some_and(|survey| survey.unsupported.is_none())
    });
    let mut supported_until = was_supported.then(Instant::now);

    loop {
        let datacenter = watched.wait_for(is_writable).await;
        let (has_gateways, has_routed_services) = context.shared.settled(needs).await;
        let surveying = async {
            let (servers, mut survey) = (pool.servers(&datacenter).await?, Survey::default());
            if supported_until.is_none_or(|until| Instant::now() >= until) {
                survey.unsupported = unsupported(servers, &datacenter, supported_until.is_some()).await;
                supported_until = survey.unsupported.is_none().then(|| Instant::now() + SUPPORT_TTL);
            }
            if survey.unsupported.is_none() {
                survey.read(servers, has_gateways, has_routed_services).await?;
            }
            context.shared.update(|state| state.set_survey(&id, survey));
            surveyed.notify_one();
            Ok::<_, ReconcileError>(())
        };
        let is_success = reconciles.run(surveying).await.is_ok();
        sleep(if is_success { INTERVAL } else { reconciles.backoff() }).await;
    }
}

/// Follows the revisions that the ready gateway pods of one datacenter report. Never returns.
pub(super) async fn follow_revisions(context: &Context, watched: &Watched) {
    let reconciles = Reconciles::of_datacenter("gateway revisions", BACKOFF, watched.names());
    let mut pool = Pool::new(context.client.clone(), context.connector.clone(), RequestPolicy::DEFAULT);
    let (id, mut index) = (watched.names().full_name(), 0);
    context.shared.settled(|_| ()).await;
    loop {
        let datacenter = watched.wait_for(is_writable).await;
        let reading = async { Ok::<_, ReconcileError>(revisions(pool.servers(&datacenter).await?, index).await?) };
        // Not timed, because the query blocks.
        match reading.await {
            Ok((revisions, read_at)) => {
                index = read_at;
                reconciles.succeeded();
                context.shared.update(|state| state.set_revisions(&id, revisions));
            }
            Err(error) => {
                index = 0;
                reconciles.failed(&chain(&error));
                sleep(reconciles.backoff()).await;
            }
        }
        sleep(REVISION_INTERVAL).await;
        let awaited = context.shared.wait(|state| state.gateways.values().any(|it| it.awaits_revision()).then_some(()));
        // Either outcome starts the next query.
        let _ = timeout(INTERVAL, awaited).await;
    }
}

impl Survey {
    async fn read(
        &mut self,
        servers: &Servers,
        has_gateways: bool,
        has_routed_services: bool,
    ) -> Result<(), ServerError> {
        self.names.claims = claims(servers).await?.into_iter().map(|it| (it.service, it.namespace)).collect();
        let providers: Vec<Value> = servers.get("/v1/config/jwt-provider", &[]).await?;
        self.jwt_providers =
            providers.into_iter().filter_map(|entry| Some((Header::from_json(&entry).ok()?.name, entry))).collect();
        if has_gateways {
            let mut all: Vec<Intention> = servers.get("/v1/connect/intentions", &[]).await?;
            all.retain(|intention| intention.source_peer.is_none());
            let entry = |it: Intention| {
                let names = (it.source_name.to_ascii_lowercase(), it.destination_name.to_ascii_lowercase());
                (names, it.action.as_deref() != Some("deny"))
            };
            self.intentions = Some(Intentions(all.into_iter().map(entry).collect()));
            self.chain_targets = chains::read(servers).await?;
        }
        if has_routed_services {
            let filter = format!(r#""pod-uid" in Meta and "{FOLLOWS_ROUTES_META}" not in Meta"#);
            let old: Vec<IgnoredAny> = servers.get("/v1/catalog/nodes", &[("filter", &filter)]).await?;
            self.has_old_sidecars = !old.is_empty();
        }
        Ok(())
    }
}

impl Intentions {
    /// What the most specific intention says, if any matches.
    pub(super) fn decide(&self, source: &str, destination: &str) -> Option<bool> {
        let by_precedence = [(source, destination), (WILDCARD, destination), (source, WILDCARD), (WILDCARD, WILDCARD)];
        by_precedence
            .iter()
            .find_map(|(from, to)| self.0.get(&(from.to_ascii_lowercase(), to.to_ascii_lowercase())).copied())
    }
}

/// Whether there are Gateways, and routes on Services.
fn needs(state: &State) -> (bool, bool) {
    (!state.gateways.is_empty(), state.model.scopes().iter().any(|scope| scope.kind == Kind::Service))
}

/// Names a server that may lack the route table. One that is down must not stop the routes, so it counts as before, or
/// else like a server that last reported the same version.
async fn unsupported(servers: &Servers, datacenter: &ConsulDatacenter, was_supported: bool) -> Option<String> {
    let (names, ordinals) = (Names::new(datacenter), 0..datacenter.spec.servers.replicas);
    let support = |ordinal: i32| async move {
        let agent = servers.at(ordinal).get("/v1/agent/self").await.ok()?;
        Some(features::has(agent["Stats"]["build"]["features"].as_str().unwrap_or_default(), features::ROUTE_TABLE))
    };
    let reports: Vec<(i32, Option<bool>)> = ordinals.clone().zip(join_all(ordinals.map(support)).await).collect();
    if let Some((ordinal, _)) = reports.iter().find(|(_, has_table)| *has_table == Some(false)) {
        let fix = format!("update or remove spec.image of ConsulDatacenter {}", names.full_name());
        return Some(format!("the image of server {} does not support gateways: {fix}", names.pod(*ordinal)));
    }
    let version = |ordinal: i32| {
        let mut members = datacenter.status.iter().flat_map(|status| &status.members);
        members.find(|member| member.name == names.pod(ordinal))?.version.as_ref()
    };
    let is_vouched_for = |ordinal: i32| {
        let has_same_version = |other: i32| version(ordinal).is_some() && version(other) == version(ordinal);
        was_supported || reports.iter().any(|(other, has_table)| has_table.is_some() && has_same_version(*other))
    };
    let (ordinal, _) = reports.iter().find(|(ordinal, has_table)| has_table.is_none() && !is_vouched_for(*ordinal))?;
    Some(format!("waiting for server {} of ConsulDatacenter {}", names.pod(*ordinal), names.full_name()))
}

/// Blocks until the checks have changed since `index`. Also returns the index of the result.
async fn revisions(servers: &Servers, index: u64) -> Result<(Reports, u64), ServerError> {
    let (filter, index, wait) = (format!("CheckID == {CHECK:?}"), index.to_string(), format!("{}s", WAIT.as_secs()));
    let (path, query) = ("/v1/health/state/passing", [("filter", &*filter), ("index", &*index), ("wait", &*wait)]);
    // The servers add up to a sixteenth of the wait.
    let response = servers.send(Request { wait: WAIT + WAIT / 16, ..Request::get(path, &query) }).await?;

    let mut checks = decode::<Vec<Check>>(path, &response.body)?;
    // So that a condition goes on naming the same pod.
    checks.sort_by(|one, other| one.node.cmp(&other.node));

    let mut reports = Reports::new();
    for check in checks {
        let of_service = reports.entry(check.service_name.to_ascii_lowercase()).or_default();
        of_service.revisions.extend(revision_of(&check.output).map(str::to_owned));
        of_service.revisions.sort();
        of_service.revisions.dedup();

        for (listener, error) in failed_listeners(&check.output) {
            if !of_service.failed_listeners.contains_key(listener) {
                let failure = format!("{}: {error}", location(servers, &check.node).await?);
                of_service.failed_listeners.insert(listener.to_owned(), failure);
            }
        }
    }
    Ok((reports, response.index))
}

/// Names the pod that has the catalog's node `node`, and its Kubernetes node.
async fn location(servers: &Servers, node: &str) -> Result<String, ServerError> {
    let registered: Value = servers.get(&format!("/v1/catalog/node/{}", encode_path(node)), &[]).await?;
    let pod = node.rsplit_once('.').map_or(node, |(pod, _)| pod);

    Ok(match registered["Node"]["Meta"][KUBERNETES_NODE_META].as_str() {
        Some(host) => format!("in pod {pod} on node {host}"),
        None => format!("in pod {pod}"),
    })
}
