//! Runs the workload of each Gateway, and deletes it with the Gateway.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use lictor_crds::v1alpha1::ServiceType;
use lictor_gateway_api::{Kind, ObjectKey, Problem};
use lictor_identity::SealKey;
use lictor_pod::gateway::GatewayKind;
use tokio::time::sleep;

use super::objects::{self, ApplyError};
use super::placement::{Applied, Gateway};
use super::state::State;
use super::workload::Workload;
use super::{Context, recovery};
use crate::k8s::json::typed;

/// The most Gateways that are reconciled at once.
const IN_FLIGHT_MAX: usize = 8;
/// Interval at which the objects are read back. A change of the Service or the key is noticed at once.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum interval between the reconciles of one Gateway. Each write of its objects queues it again.
const DEBOUNCE: Duration = Duration::from_millis(200);

/// Never returns.
pub(super) async fn run(context: &Context) {
    let queue = &context.shared.queues.workloads;
    let resync = async {
        loop {
            sleep(RESYNC_INTERVAL).await;
            context.shared.read(|state| state.gateways.keys().for_each(|key| queue.add(key)));
        }
    };
    tokio::select! {
        () = queue.run("gateway workloads", IN_FLIGHT_MAX, |key| reconcile(context, key)) => {}
        () = resync => {}
    }
}

async fn reconcile(context: &Context, key: ObjectKey) -> Result<Duration, ApplyError> {
    for uid in context.shared.settled(|state| state.retired.get(&key).cloned().unwrap_or_default()).await {
        objects::prune(&context.client, &key.namespace, &uid, &[]).await?;
        context.shared.update(|state| state.forget_retired(&key, &uid));
    }
    let desired = |state: &State| {
        let gateway = state.gateways.get(&key)?;
        Some((gateway.workload.clone(), identify(state, &key, gateway)?, gateway.needs_pruning))
    };
    let Some((source, workload, needs_pruning)) = context.shared.settled(desired).await else { return Ok(DEBOUNCE) };
    let mut sealing_key = None;
    let (problem, result) = match apply(context, workload, source.clone(), needs_pruning, &mut sealing_key).await {
        Ok(()) => (None, Ok(())),
        Err(error) if error.is_transient() && sealing_key.is_none() => return Err(error),
        // The routes need only the key.
        Err(error) if error.is_transient() => (None, Err(error)),
        Err(error @ (ApplyError::Api { .. } | ApplyError::Pods(_))) => {
            (Some(Problem::new("NoResources", error.to_string())), Ok(()))
        }
        Err(error) => (Some(Problem::new("Invalid", error.to_string())), Ok(())),
    };
    let is_pruned = problem.is_none() && result.is_ok();
    context.shared.update(|state| state.set_applied(&key, &source, Applied { key: sealing_key, problem }, is_pruned));
    result.map(|()| DEBOUNCE)
}

/// Sets `sealing_key` as soon as it is known, also if a later step fails.
async fn apply(
    context: &Context,
    mut workload: Workload,
    mut source: lictor_gateway_api::Workload,
    needs_pruning: bool,
    sealing_key: &mut Option<Arc<SealKey>>,
) -> Result<(), ApplyError> {
    let key = objects::key(&context.client, &*context.random, &workload).await?;
    workload.key_id = Some(key.id().to_owned());
    *sealing_key = Some(Arc::new(key));
    if source.parameters.is_null() {
        let recorded = objects::recorded_settings(&context.client, &workload).await?;
        // Without a record, as from 0.3.0, the objects stay as they are.
        let Some(restored) = recorded.and_then(|it| recovery::restore(source, &it)) else { return Ok(()) };
        source = restored;
    }
    configure(context, &mut workload, source)?;
    objects::apply(&context.client, &workload).await?;
    if needs_pruning {
        objects::prune(&context.client, &workload.namespace, &workload.owner.uid, &[&workload]).await?;
    }
    Ok(())
}

/// The workload without its settings. `None` for a Gateway that may not run now. Its objects stay as they are.
fn identify(state: &State, key: &ObjectKey, gateway: &Gateway) -> Option<Workload> {
    let (source, placement) = (&gateway.workload, gateway.placement.as_ref().filter(|it| !it.is_paused)?);
    let owner = OwnerReference {
        api_version: format!("{}/{}", Kind::Gateway.group(), state.versions.get(&Kind::Gateway)?),
        kind: Kind::Gateway.name().to_owned(),
        name: key.name.clone(),
        uid: source.uid.clone(),
        controller: Some(true),
        block_owner_deletion: Some(false),
    };
    let (name, login) = (&source.name, placement.login.clone());
    let mut workload = Workload::new(GatewayKind::Api, &key.namespace, name, &placement.mesh_name, owner, login);
    // For the Secret with the key.
    workload.labels.clone_from(&source.labels);
    Some(workload)
}

fn configure(
    context: &Context,
    workload: &mut Workload,
    source: lictor_gateway_api::Workload,
) -> Result<(), ApplyError> {
    workload.parameters =
        typed(&source.parameters).map_err(|error| ApplyError::Parameter(format!("parameters: {error}")))?;
    workload.settings = Some(recovery::record(&source));
    workload.labels = source.labels;
    workload.annotations = source.annotations;
    workload.ports = source.ports;
    let usable = source.addresses.iter().filter_map(|it| it.parse::<IpAddr>().ok()).filter(is_usable);
    let mut usable = usable.map(|address| address.to_string());
    if workload.parameters.service.type_ == ServiceType::LoadBalancer {
        workload.load_balancer_ip = usable.next();
    } else if context.settings.allows_external_ips {
        workload.external_ips = usable.collect();
    }
    Ok(())
}

/// The API server rejects a Service with any other address.
fn is_usable(address: &IpAddr) -> bool {
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    };
    !(is_link_local || address.is_loopback() || address.is_unspecified() || address.is_multicast())
}
