//! `lictor migrate peer`: joins a Consul and a Lictor mesh, so that services can move one at a time.
//!
//! Each run compares what is stored with what is desired, so it continues an interrupted one.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use lictor_types::policy::{ServiceResolver, SourceList};
use serde_json::{Value, json};

use super::json::{is_same, view};
use super::plan::{self, EXPORTS, Entries, KINDS, PEER, RESOLVER};
use super::side::{CONSUL, Side};
use super::{paths, resource};
use crate::api::{Api, ApiFlags};
use crate::input::text_field;
use crate::output::{Failure, Output};

const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Flags of `lictor migrate peer`.
#[derive(Args)]
pub(crate) struct PeerFlags {
    /// Address of Consul's HTTP API. The HTTP API options and the CONSUL_ variables are Lictor's.
    #[arg(long, value_name = "ADDRESS")]
    consul_addr: String,
    /// File with a management token of Consul.
    #[arg(long, value_name = "FILE")]
    consul_token_file: Option<PathBuf>,
    /// CA file that verifies Consul's HTTPS certificate.
    #[arg(long, value_name = "FILE")]
    consul_ca_file: Option<PathBuf>,
    /// Where Lictor's servers reach Consul's gRPC TLS port, if not at the addresses that it advertises.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    consul_grpc_addr: Vec<String>,
    /// Go on although calls of these services, queries, peers or datacenters cannot cross. Repeat it on every run.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    skip: Vec<String>,
    /// Remove the peering, and all that names it.
    #[arg(long)]
    undo: bool,
    /// Undo although both sides still have services.
    #[arg(long, requires = "undo")]
    force: bool,
    /// Carry out the plan.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    api: ApiFlags,
}

/// One config entry to write or delete.
struct Change<'a> {
    side: &'a Side,
    key: (&'static str, String),
    desired: Option<Value>,
}

#[derive(Default)]
struct Plan<'a> {
    changes: Vec<Change<'a>>,
    /// What the user must do first.
    problems: BTreeSet<String>,
    commands: BTreeSet<String>,
}

pub(super) async fn run(flags: PeerFlags) -> Result<Output, Failure> {
    let of_consul = Api::other(&flags.consul_addr, flags.consul_token_file.clone(), flags.consul_ca_file.clone())?;
    let consul = &Side::read(CONSUL, of_consul.client().clone()).await?;
    let lictor = &Side::read("Lictor", Api::connect(&flags.api)?.client().clone()).await?;
    let peerings = [consul.peering().await?, lictor.peering().await?];
    let is_active = peerings.each_ref().map(|it| it["State"] == "ACTIVE");
    if is_active.contains(&true) && peerings[0]["ID"] != peerings[1]["PeerID"] {
        return Err(Failure::new(format!("The peering {PEER:?} is active with another cluster: check both addresses")));
    }
    let plan = if flags.undo {
        Plan::undo(consul, lictor, flags.force)
    } else {
        Plan::new(consul, lictor, &flags.skip).await?
    };
    if !plan.problems.is_empty() || !plan.commands.is_empty() {
        let heading = "Nothing was changed. Do the following, and run this command again:".to_owned();
        let todo = if plan.problems.is_empty() { plan.commands } else { plan.problems };
        return Ok(Output::lines([heading].into_iter().chain(todo)).with_code(2));
    }
    let mut lines = Vec::from_iter(plan.changes.iter().map(Change::describe));
    let changes_peering = if flags.undo { peerings.iter().any(Value::is_object) } else { is_active.contains(&false) };
    lines.extend(
        changes_peering
            .then(|| format!("Both: {} the peering {PEER}", if flags.undo { "delete" } else { "establish" })),
    );
    if !flags.yes {
        lines.push(
            if lines.is_empty() { "Nothing to change." } else { "Nothing was changed. Add -yes to carry this out." }
                .into(),
        );
        return Ok(Output::lines(lines));
    }
    let applied = async {
        for Change { side, key, desired } in &plan.changes {
            side.write(key, desired.as_ref()).await?;
        }
        if flags.undo {
            return disconnect([lictor, consul]).await;
        }
        if changes_peering {
            let request = json!({"PeerName": PEER, "ServerExternalAddresses": flags.consul_grpc_addr});
            let mut request = consul.post("/v1/peering/token", &request).await?;
            request["PeerName"] = PEER.into();
            lictor.post("/v1/peering/establish", &request).await?;
        }
        await_imports(lictor, consul, &flags.skip).await?;
        await_imports(consul, lictor, &flags.skip).await
    };
    applied.await.map_err(|error| {
        Failure::new(format!("{error}\nThe earlier changes remain. Run this command again to continue."))
    })?;

    lines.push(if flags.undo {
        "The two meshes are separate.".to_owned()
    } else if flags.skip.is_empty() {
        "Services can now move in any order.".to_owned()
    } else {
        format!("Services can now move, apart from what you have skipped: {}.", flags.skip.join(", "))
    });
    Ok(Output::lines(lines))
}

impl<'a> Plan<'a> {
    async fn new(consul: &'a Side, lictor: &'a Side, skipped: &[String]) -> Result<Self, Failure> {
        let mut plan = Self { problems: obstacles(consul, lictor).await?, ..Self::default() };

        // A name without instances serves calls through its failover, whose targets do not fail over themselves.
        let with_failover = |side: &Side| {
            let entries = plan::disconnected(&side.entries).into_iter();
            entries.filter(|(_, entry)| view::<ServiceResolver>(entry).failover.is_some()).map(|((_, name), _)| name)
        };
        let mut names = BTreeSet::from_iter(with_failover(consul).chain(with_failover(lictor)));
        names.extend(consul.services.keys().chain(lictor.services.keys()).cloned());
        let services = names.iter().filter(|name| !skipped.contains(name)).collect();

        // A service that moves needs its protocol, its routes and its intentions.
        let mut with_copies = lictor.entries.clone();
        for (key, entry) in
            consul.entries.iter().filter(|(key, _)| key.0 != EXPORTS && !lictor.entries.contains_key(key))
        {
            if resource::is_managed(entry) {
                let fix = "apply its resource to Lictor too; in one cluster, set spec.config.mode: Manage";
                plan.problems.insert(format!("{} {}: {fix}", key.0, key.1));
            }
            with_copies.insert(key.clone(), entry.clone());
        }

        let mut broken = paths::outside_chains(consul, lictor);
        broken.extend(paths::of_differences(&consul.entries, &with_copies, &services));
        for (side, entries) in [(consul, &consul.entries), (lictor, &with_copies)] {
            broken.extend(paths::of_chains(entries, &services));
            let desired = plan::connected(entries, &services, &mut plan.problems);
            plan.compare(side, &desired, [lictor, consul]);
        }

        let is_known = |name: &&String| names.contains(*name) || broken.iter().any(|path| path.name == **name);
        if let Some(unknown) = skipped.iter().find(|name| !is_known(name)) {
            return Err(Failure::new(format!("-skip={unknown} names no service, and nothing that the plan stops for")));
        }
        for path in broken.iter().filter(|path| !skipped.contains(&path.name)) {
            plan.problems
                .insert(format!("{}, or accept that its calls do not cross with -skip={}", path.cause, path.name));
        }
        Ok(plan)
    }

    fn undo(consul: &'a Side, lictor: &'a Side, is_forced: bool) -> Self {
        let mut plan = Self::default();
        let is_split = !consul.services.is_empty() && !lictor.services.is_empty() && !is_forced;
        for side in [consul, lictor] {
            if is_split {
                let services = Vec::from_iter(side.services.keys().cloned()).join(", ");
                plan.problems
                    .insert(format!("{} has {services}: move all services to one side, or add -force", side.name));
            }
            plan.compare(side, &plan::disconnected(&side.entries), [lictor, consul]);
        }
        plan.changes.reverse();
        plan
    }

    /// Adds the differences. `sides` begins with Lictor, which records the resource of an entry.
    fn compare(&mut self, side: &'a Side, desired: &Entries, sides: [&Side; 2]) {
        for key in BTreeSet::from_iter(side.entries.keys().chain(desired.keys())) {
            let namespace = sides.iter().find_map(|it| it.services.get(&key.1).filter(|it| !it.is_empty()));
            match (side.entries.get(key), desired.get(key), namespace) {
                (stored, desired, _) if is_same(stored, desired) => {}
                (Some(stored), desired, _) if resource::is_managed(stored) => {
                    let shared = sides[0].entries.get(key).filter(|it| resource::is_managed(it));
                    self.commands.insert(resource::change(shared.unwrap_or(stored), desired));
                }
                (None, Some(desired), Some(namespace))
                    if key.0 == RESOLVER && sides.iter().all(|it| !it.entries.contains_key(key)) =>
                {
                    self.commands.insert(resource::create_resolver(namespace, desired));
                }
                (_, desired, _) => self.changes.push(Change { side, key: key.clone(), desired: desired.cloned() }),
            }
        }
        self.changes.sort_by_key(|change| {
            // A redirect may name a subset of another resolver.
            let is_redirect =
                change.desired.as_ref().is_some_and(|entry| view::<ServiceResolver>(entry).redirect.is_some());
            (KINDS.iter().position(|kind| *kind == change.key.0), is_redirect)
        });
    }
}

impl Change<'_> {
    fn describe(&self) -> String {
        let verb = match &self.desired {
            None => "delete",
            Some(_) if self.side.entries.contains_key(&self.key) => "update",
            Some(_) => "create",
        };
        format!("{}: {verb} {} {}", self.side.name, self.key.0, self.key.1)
    }
}

/// What would make calls between the two fail, or pass where they must not.
async fn obstacles(consul: &Side, lictor: &Side) -> Result<BTreeSet<String>, Failure> {
    let mut problems = BTreeSet::new();
    let mut trust_domains = BTreeSet::new();
    let mut defaults = BTreeSet::new();
    for side in [consul, lictor] {
        let gateways =
            Vec::from_iter(side.mesh_instances.iter().filter(|instance| instance["ServiceKind"] == "mesh-gateway"));
        if gateways.is_empty() {
            problems.insert(format!("Run a mesh gateway in {}", side.name));
        }
        if gateways.iter().any(|it| text_field(it, "ServiceName").ends_with("_mesh-gateway")) {
            problems
                .insert("Lictor's names have namespaces, and Consul's do not: use the profile ConsulK8s".to_owned());
        }
        trust_domains.insert(side.get::<Value>("/v1/connect/ca/roots", &[]).await?["TrustDomain"].to_string());
        let strangers = [("source", "lictor-migration-probe"), ("destination", "lictor-migration-probe")];
        defaults.insert(side.get::<Value>("/v1/connect/intentions/check", &strangers).await?["Allowed"] == true);
    }
    if trust_domains.len() == 1 {
        problems.insert("Both have the same trust domain: check that the addresses are of two clusters".to_owned());
    }
    // An intention for all services replaces the default, and Lictor gets a copy.
    let wildcard = consul.entries.get(&(plan::INTENTIONS, "*".into())).map(view::<SourceList>).unwrap_or_default();
    if defaults.len() > 1 && wildcard.sources.iter().all(|source| source.name != "*") {
        let setting = "default_intention_policy, or spec.acl.defaultIntention";
        problems.insert(format!("One side allows calls by default, and the other denies them: set {setting}"));
    }
    Ok(problems)
}

/// Waits until `importer` can call every service of `exporter` that is not `skipped`.
async fn await_imports(importer: &Side, exporter: &Side, skipped: &[String]) -> Result<(), Failure> {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    loop {
        let peering = importer.peering().await?;
        let imports: Value = importer.get("/v1/catalog/services", &[("peer", PEER)]).await?;
        let mut expected = exporter.services.keys().filter(|service| !skipped.contains(service));
        let missing = expected.find(|service| imports.get(format!("{service}-sidecar-proxy")).is_none());
        let cause = match (text_field(&peering, "State"), missing) {
            ("ACTIVE", None) => return Ok(()),
            ("ACTIVE", Some(service)) => {
                format!("has not imported {service}: check the mesh gateway of {}", exporter.name)
            }
            (state, _) => format!(
                "has its peering in the state {state} ({}): see -consul-grpc-addr",
                text_field(&peering, "LastError")
            ),
        };
        if tokio::time::Instant::now() >= deadline {
            return Err(Failure::new(format!("After {TIMEOUT:?}, {} {cause}", importer.name)));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn disconnect(sides: [&Side; 2]) -> Result<(), Failure> {
    for side in sides {
        let failed = Failure::because(format!("Error deleting the peering of {}", side.name));
        side.client.delete(&format!("/v1/peering/{PEER}"), &[]).await.map_err(failed)?;
    }
    Ok(())
}
