//! `why POD TARGET`: follows one call as the sidecars would, from what they read.
//!
//! ```text
//! pod ─> name ─┬─> endpoints ─> health ─> network ─> certificate ─> intention ─> guards ─> port ─> failures
//!              │   └ once for each target of the discovery chain
//!              ├─> mtls ─> port, for a call in plain text
//!              └─> egress, for a host outside the cluster
//!
//! gateway ─> listener ─────────────────┬─> route ─> filters ─> backend ─> endpoints ─> ...
//! pod ─> name of a Service with routes ┘
//! ```

mod address;
mod caller;
mod cause;
mod certificate;
mod chain;
mod declared_ports;
mod destination;
mod egress;
mod failures;
mod filters;
mod gateway;
mod guards;
mod instances;
mod intention;
mod jwt;
mod lookup;
mod manifest;
mod name;
mod network;
mod observed;
mod peer;
mod plain;
mod port;
mod request;
mod route;
mod rules;
mod target;
#[cfg(test)]
mod tests;

use clap::Args;

use crate::checks::{self, Check, Outcome};
use crate::cluster::Cluster;
use crate::datacenter::Datacenter;
use crate::naming::Scope;
use crate::output::OutputFlags;
use crate::servers::Servers;
use crate::sidecar::Sidecar;
use crate::{Error, Report, Result, viewer};
use failures::Outbound;
use observed::Observed;
use port::Delivery;
use request::{Payload, RequestFlags};
use route::Call;
use target::Url;

#[derive(Args)]
pub(crate) struct Flags {
    /// The caller: a pod's name, deployment/NAME for any pod of that Deployment, or gateway/NAME for a request that
    /// enters through that Gateway.
    pod: String,
    /// What its application dials: a service, HOST:PORT or a URL, such as api, 127.0.0.1:9090 or http://api.shop/v1.
    target: Url,
    #[command(flatten)]
    request: RequestFlags,
    #[command(flatten)]
    output: OutputFlags,
}

/// Why the trace ends early.
#[derive(Debug)]
enum Stop {
    /// Something stops the call.
    Blocked(Box<Check>),
    /// The call works, but skips the mesh by mistake.
    Bypassed(Box<Check>),
    /// The plugin could not find out.
    Error(Error),
}

type Step<T> = Result<T, Stop>;

/// One call from a pod of the mesh, and the steps that it has passed.
struct Trace<'a> {
    cluster: &'a Cluster,
    servers: &'a Servers,
    datacenter: &'a Datacenter,
    scope: Scope<'a>,
    caller: &'a Sidecar,
    /// The service as which it calls.
    source: &'a str,
    /// The services whose authorizers have led to this call.
    guarded: Vec<String>,
    /// What the caller's sidecar reports.
    observed: &'a Observed,
    payload: Payload,
    checks: &'a mut Vec<Check>,
}

pub(crate) async fn run(cluster: &Cluster, flags: Flags) -> Result<Report> {
    let mut checks = Vec::new();
    let summary = match trace(cluster, &flags, &mut checks).await {
        Ok(()) => summary(&checks).to_owned(),
        Err(Stop::Bypassed(check)) => {
            checks.push(*check);
            "The call bypasses the mesh: it is plain text, and no intention applies.".to_owned()
        }
        Err(Stop::Blocked(check)) => {
            let subject = if check.result == Outcome::Failed { "call" } else { "trace" };
            let summary = format!("The {subject} stops at: {}.", check.name);
            checks.push(*check);
            summary
        }
        Err(Stop::Error(error)) => {
            checks.iter().for_each(|check| (cluster.note)(&check.text()));
            return Err(error);
        }
    };
    checks::report(flags.output, &checks, &summary)
}

/// The closing line for a call that nothing stops.
fn summary(checks: &[Check]) -> &'static str {
    let has_step = |name: &str| checks.iter().any(|check| check.name == name);
    let has_result = |result: Outcome| checks.iter().any(|check| check.result == result);
    if has_step(rules::FILTERS) && !has_step(rules::BACKEND) {
        "The proxy responds by itself, with a redirect."
    } else if !has_step(intention::STEP) && has_step(plain::STEP) {
        "The call is plain text, and the destination accepts that."
    } else if checks.iter().any(|check| check.name == egress::STEP && check.result != Outcome::Ok) {
        "The call leaves the cluster: see the step egress."
    } else if !has_step(intention::STEP) {
        "The call goes to a destination outside the mesh."
    } else if has_result(Outcome::Warning) {
        "Nothing in the mesh stops every such call, but see the warnings."
    } else if has_result(Outcome::Skipped) {
        "Nothing in the mesh stops the call, as far as it could be examined: see the skipped steps."
    } else {
        "Nothing in the mesh stops the call. If it fails, repeat it, and then this command."
    }
}

async fn trace(cluster: &Cluster, flags: &Flags, checks: &mut Vec<Check>) -> Step<()> {
    let (url, gateway) = (&flags.target, gateway::name(&flags.pod));
    let (caller, payload) = if let Some(name) = gateway {
        let (pod, check) = gateway::find(cluster, name).await?;
        checks.push(check);
        (pod, Payload::http(url, &flags.request)?)
    } else {
        let payload = Payload::new(url, &flags.request)?;
        let pod = caller::find(cluster, &flags.pod).await?;
        let Some(caller) = Sidecar::of(pod.clone()) else {
            return plain::follow(cluster, &pod, &url.target, checks).await;
        };
        caller::require_started(cluster, &caller).await?;
        (caller, payload)
    };
    let (datacenter, servers) = viewer::connect(cluster, Some(&caller)).await?;
    let scope = Scope::new(&datacenter, caller.namespace());
    checks.extend(gateway.is_none().then(|| caller::describe(&caller, scope)));
    if datacenter.status.leader.is_none() {
        return Err(Stop::Error(Error::new(format!(
            "datacenter {datacenter} has no leader, so its sidecars use what they last knew, which cannot be read: see '{}'",
            datacenter.command("doctor")
        ))));
    }
    let observed = &Observed::read(cluster, caller.clone()).await;
    let (servers, datacenter, caller) = (&servers, &datacenter, &caller);
    let source = caller.service();
    let mut trace =
        Trace { cluster, servers, datacenter, scope, caller, source, guarded: Vec::new(), observed, payload, checks };
    let calls = if gateway.is_some() { trace.enter_gateway(url).await? } else { trace.resolve(&url.target).await? };
    trace.follow(calls).await
}

impl Trace<'_> {
    async fn follow(&mut self, calls: Vec<Call>) -> Step<()> {
        if !calls.is_empty() && !self.caller.is_gateway() {
            self.check_own_guards().await?;
        }

        for call in calls {
            for backend in self.backends(&call).await? {
                self.check_endpoints(&call, &backend).await?;
                self.check_health(&call, &backend)?;
                self.check_balancer(&call, &backend).await?;
                let receivers = self.receivers(&call, &backend).await?;
                self.check_network(&backend, &receivers).await?;
                self.check_certificates(&backend, &receivers).await?;
                self.check_intention(&call, &backend).await?;
                self.check_guards(&call, &backend, &receivers).await?;

                let delivery = if call.is_port_named { Delivery::Named } else { Delivery::Unnamed };
                self.record(port::check(&receivers, delivery, !call.is_direct))?;
                let services = &[call.service.as_str(), backend.service.as_str()];
                let outbound = Outbound { services, address: call.dialled_address, port: call.dialled_port };
                self.record(failures::check(self.observed, &outbound, &receivers))?;
            }
        }
        Ok(())
    }

    /// Records a step, and ends the trace if it failed.
    fn record(&mut self, check: Check) -> Step<()> {
        if check.result == Outcome::Failed {
            return Err(check.into());
        }
        self.checks.push(check);
        Ok(())
    }
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        Self::Error(error)
    }
}

impl From<Check> for Stop {
    fn from(check: Check) -> Self {
        Self::Blocked(Box::new(check))
    }
}
