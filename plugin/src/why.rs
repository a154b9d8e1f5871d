//! `why POD TARGET`: follows one call as the sidecars would, from what they read.
//!
//! ```text
//! pod ─> name ─> endpoints ─> health ─> certificate ─> intention
//!          └ upstreams or address table   └ once for each target of the discovery chain
//! ```

mod caller;
mod certificate;
mod instances;
mod intention;
mod name;
mod route;
mod target;
#[cfg(test)]
mod tests;

use clap::Args;

use crate::checks::{self, Check, Outcome};
use crate::cluster::Cluster;
use crate::datacenter::Datacenter;
use crate::output::OutputFlags;
use crate::servers::Servers;
use crate::sidecar::Sidecar;
use crate::{Error, Report, Result};
use target::Target;

#[derive(Args)]
pub(crate) struct Flags {
    /// The calling pod: its name, or deployment/NAME for any pod of that Deployment.
    pod: String,
    /// What its application dials: a service, HOST:PORT or a URL, such as api, 127.0.0.1:9090 or http://api.shop.
    target: Target,
    #[command(flatten)]
    output: OutputFlags,
}

/// Why the trace ends early.
#[derive(Debug)]
enum Stop {
    /// Something stops the call.
    Blocked(Box<Check>),
    /// The plugin could not find out.
    Error(Error),
}

type Step<T> = Result<T, Stop>;

/// One call from a pod of the mesh, and the steps that it has passed.
struct Trace<'a> {
    cluster: &'a Cluster,
    servers: &'a Servers,
    datacenter: &'a Datacenter,
    caller: &'a Sidecar,
    checks: &'a mut Vec<Check>,
}

pub(crate) async fn run(cluster: &Cluster, flags: Flags) -> Result<Report> {
    let mut checks = Vec::new();
    let summary = match trace(cluster, &flags, &mut checks).await {
        Ok(()) if checks.iter().all(|check| check.name != intention::STEP) => {
            "The call goes to a destination outside the mesh.".to_owned()
        }
        Ok(()) if checks.iter().any(|check| check.result == Outcome::Warning) => {
            "Nothing in the mesh stops every such call, but see the warnings.".to_owned()
        }
        Ok(()) => {
            "Nothing in the mesh stops the call. If it fails, check NetworkPolicies and the application.".to_owned()
        }
        Err(Stop::Blocked(check)) => {
            let summary = format!("The call stops at: {}.", check.name);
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

async fn trace(cluster: &Cluster, flags: &Flags, checks: &mut Vec<Check>) -> Step<()> {
    let caller = caller::find(cluster, &flags.pod).await?;
    checks.push(caller::describe(&caller));
    let names = &caller.datacenter;
    let resource = cluster.datacenter_api(&names.namespace).get(&names.name).await;
    let operation = format!("read the pod's ConsulDatacenter {}/{}", names.namespace, names.name);
    let datacenter = Datacenter::from(resource.map_err(Error::during(operation))?);
    if datacenter.status.leader.is_none() {
        return Err(Stop::Error(Error::new(format!(
            "datacenter {datacenter} has no leader, so its sidecars use what they last knew, which cannot be read: see '{}'",
            datacenter.command("doctor")
        ))));
    }
    let servers = Servers::connect(cluster, &datacenter).await?;
    Trace { cluster, servers: &servers, datacenter: &datacenter, caller: &caller, checks }.follow(&flags.target).await
}

impl Trace<'_> {
    async fn follow(&mut self, target: &Target) -> Step<()> {
        for call in self.resolve(target).await? {
            for backend in self.backends(&call).await? {
                self.check_endpoints(&call, &backend).await?;
                self.check_health(&call, &backend)?;
                self.check_certificates(&backend).await?;
                self.check_intention(&backend).await?;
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
