//! The Kubernetes level: its suites, and the preparation of the machine for a test cluster.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use crate::install;
use crate::levels::{Context, KUBERNETES, Outcome};
use crate::libtest::{self, NotRun, Tally};
use crate::process::{self, run};
use crate::released::{self, Released, V0_1_0, V0_5_0, V0_6_0};
use crate::system::{self, Release};
use crate::workspace::Workspace;

/// The tests of `tests/kubernetes/e2e.rs`, in the order they run.
pub(crate) const SUITES: &[Suite] = &[
    Suite::new("mesh", "install, injection, mTLS, transparent mode, faults, uninstall").uses(&released::ALL),
    Suite::new("tutorial", "the commands of the tutorial and the README's quickstart; a short phase for most features"),
    Suite::new("reports", "for generated policies, what Lictor reports agrees with real calls").uses(&[V0_5_0]),
    Suite::new("twin", "a generated workload does as well in the mesh as without it"),
    Suite::new("short_adoption", "a Consul with one server and a node agent moves by the guide").full_only(),
    Suite::new("api_server", "after faults of the API server, the operator publishes what a fresh one does")
        .full_only(),
    Suite::new("released_api_server", "the same seeds find the faults of release 0.6.0").full_only().uses(&[V0_6_0]),
    Suite::new("helm_3", "with Helm 3, the guides scale, upgrade and roll back to 0.6.0").full_only().uses(&[V0_6_0]),
    Suite::new("helm_4", "the same with Helm 4").full_only().uses(&[V0_6_0]),
    Suite::new("defaults", "four lines give mTLS, a running shop joins, and stored datacenters stay").full_only(),
    Suite::new("released_twin", "the same seeds find the faults of release 0.5.0").full_only().uses(&[V0_5_0]),
    Suite::new("network", "under kube-router's policies, both ends of a call observe the same").full_only(),
    Suite::new("released_network", "the same seeds find the faults of release 0.6.0").full_only().uses(&[V0_6_0]),
    Suite::new("sidecars", "a sidecar is upgraded, hangs and crashes, and its application goes on").full_only(),
    Suite::new("ports", "a pod with HTTP, gRPC, a database port and metrics, each with its callers").full_only(),
    Suite::new("egress", "real clients reach the hosts that a policy allows, and no others").full_only(),
    Suite::new("applications", "PostgreSQL, MariaDB, etcd, Redis, nginx and ordinary manifests, unchanged").full_only(),
    Suite::new("operations", "scaling, rotation, node faults, recovery, monitoring, the plugin").full_only(),
    Suite::new("backup", "backups, schedules and restores, with a volume and with S3").full_only(),
    Suite::new("disasters", "the loss of all volumes, a restore drill, settings off the manual's path").full_only(),
    Suite::new("teams", "two teams share a Gateway, with rights only in their namespaces").full_only(),
    Suite::new("silence", "one pod, then all, reach no server for ten minutes").full_only(),
    Suite::new("federation", "two datacenters: failover, rotation, restore, a machine that joins").full_only(),
    Suite::new("peering", "two clusters with the same pod range, joined only by their mesh gateways").full_only(),
    Suite::new("wan_gateways", "the same two clusters federate through their mesh gateways").full_only(),
    Suite::new("migration", "the move from consul-k8s, the check's verdicts, zones, node agents").full_only(),
    Suite::new("adopt", "a real Consul without a mesh moves under Vault and other clients, and back").full_only(),
    Suite::new("chart_twin", "generated releases of the chart in LICTOR_CONSUL_CHART move, unnoticed").full_only(),
    Suite::new("released_chart_twin", "the same seeds find the faults of release 0.5.0").full_only().uses(&[V0_5_0]),
    Suite::new("pruning", "the real Argo CD prunes no key, volume or CRD").full_only().uses(&[V0_5_0]),
    Suite::new("flagger", "the real Flagger promotes a good version and rolls back a bad one").full_only(),
    Suite::new("issuers", "cert-manager and Vault sign the mesh CA under traffic").full_only(),
    Suite::new("ipv6", "a cluster with IPv6 only; cert-manager").full_only(),
    Suite::new("dual_stack", "a dual-stack cluster; Multus").full_only(),
    Suite::new(CONTAINERS, "Docker, Compose and Testcontainers run the packaged image as they run Consul's")
        .full_only(),
    Suite::new("soak", "two hours of churn and calls leave memory, descriptors and series level").full_only(),
    Suite::new("upgrade_0_1_0", "`helm upgrade` from release 0.1.0").full_only().uses(&[V0_1_0]),
    Suite::new("upgrade_0_6_0", "`helm upgrade` from release 0.6.0").full_only().uses(&[V0_6_0]),
];

/// The suite that tests the image itself, and so needs the package also without `--full`.
const CONTAINERS: &str = "containers";

/// The one other test of that file, which is a level of its own.
const CONFORMANCE: Suite = Suite::new("conformance", "");

/// A test with a cluster of its own.
pub(crate) struct Suite {
    pub(crate) name: &'static str,
    pub(crate) about: &'static str,
    /// Whether the suite runs only under `--full` or when named.
    pub(crate) is_full_only: bool,
    /// The releases that it runs. A suite of the default run leaves those phases to `--full`.
    releases: &'static [Released],
}

impl Suite {
    const fn new(name: &'static str, about: &'static str) -> Self {
        Self { name, about, is_full_only: false, releases: &[] }
    }

    /// The arguments of `cargo xtask test` that run it.
    pub(crate) fn selector(&self) -> String {
        format!("{KUBERNETES} {}", self.name)
    }

    const fn full_only(self) -> Self {
        Self { is_full_only: true, ..self }
    }

    const fn uses(self, releases: &'static [Released]) -> Self {
        Self { releases, ..self }
    }
}

/// Returns the suite of this name. `upgrade` names those of the oldest and the latest release.
pub(crate) fn suites_named(name: &str) -> Vec<&'static Suite> {
    SUITES.iter().filter(|suite| suite.name == name || suite.name.split('_').next() == Some(name)).collect()
}

/// Installs and builds what a cluster needs. Returns why this machine cannot run one, if it cannot.
pub(crate) fn prepare(workspace: &Workspace, is_full: bool) -> Result<Option<&'static str>> {
    if !cfg!(target_os = "linux") {
        return Ok(Some("a Kubernetes node requires Linux"));
    }
    if !process::is_root() {
        return Ok(Some("a Kubernetes node requires root"));
    }
    let _installing = install::lock();
    let script = |subcommand| run(&mut workspace.kube_script(subcommand));
    script("deps")?;
    if script("preflight").is_err() {
        return Ok(Some("this machine cannot run a Kubernetes node; see the preflight output"));
    }
    let mut build = workspace.kube_script("build");
    // conda-forge's Kubernetes, etcd and CoreDNS are older than those that the Go modules pin.
    if is_full && std::env::var_os("KUBE_SOURCE").is_none() {
        build.env("KUBE_SOURCE", "go");
    }
    run(&mut build)?;
    Ok(None)
}

/// Runs the named suites or, without names, those of a run of this size. A failed suite does not stop the others.
pub(crate) fn test(context: &Context) -> Result<Outcome> {
    if let Some(reason) = prepare(&context.workspace, context.options.full)? {
        return Ok(Outcome::Skipped(reason.into()));
    }
    let tests = BTreeSet::from_iter(libtest::list(&mut system::system_test(context, KUBERNETES)?)?);
    ensure!(
        tests == SUITES.iter().chain([&CONFORMANCE]).map(|suite| suite.name.to_owned()).collect(),
        "tests/kubernetes has the suites {tests:?}; update xtask/src/kubernetes.rs"
    );
    let (suites, deferred) = if context.selection.suites.is_empty() {
        SUITES.iter().partition(|suite| context.options.full || !suite.is_full_only)
    } else {
        (context.selection.suites.clone(), Vec::new())
    };
    let mut tally = Tally::default();
    for suite in suites {
        if context.resumes_after(&suite.selector()) {
            tally.not_run.push(NotRun::resumed(suite.name));
            continue;
        }
        let result = run_suite(context, suite).unwrap_or_else(|error| Tally {
            failed: 1,
            failures: vec![format!("{}: {error:#}", suite.name)],
            ..Tally::default()
        });
        if let Some(passes) = &context.passes {
            passes.record(&suite.selector(), result.has_passed());
        }
        tally.add(result);
    }
    tally.not_run.extend(deferred.iter().map(|suite| NotRun::deferred(suite.name)));
    Ok(Outcome::Tested(tally))
}

/// Runs the conformance suite of Gateway API, which writes its report if it passes.
pub(crate) fn conformance(context: &Context) -> Result<Outcome> {
    match prepare(&context.workspace, context.options.full)? {
        Some(reason) => Ok(Outcome::Skipped(reason.into())),
        None => run_suite(context, &CONFORMANCE).map(Outcome::Tested),
    }
}

fn run_suite(context: &Context, suite: &Suite) -> Result<Tally> {
    // The CRDs of Gateway API come from its Go module.
    install::go(&context.workspace)?;
    let mut command = system::system_test(context, KUBERNETES)?;
    if context.options.full || suite.name == CONTAINERS {
        let Release { binary, image } = system::release(context)?;
        command.env("LICTOR_BINARY", binary).env("LICTOR_IMAGE_ARCHIVE", image);
    }
    if context.options.full || suite.is_full_only {
        released::provide(&context.workspace, suite.releases, &mut command)?;
    }
    libtest::run(command.args(["--ignored", "--exact", suite.name]), 1)
}
