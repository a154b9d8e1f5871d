//! `adopt`: moves a running Consul of its Helm chart into a datacenter, with its data and its addresses.
//!
//! ```text
//! configure ─> rehearse ─> fence Consul ─> import ─> compare ─> wait for old locks ─┬─> switch ─> replace node agents
//!                          └────────── a failure lifts the fence ───────────────────┘
//! ```
//!
//! Invariants
//! - Consul and Lictor never both accept clients.
//! - Nothing is imported once a client may have written to Lictor.
//! - Each step can run again, and what undoes it is stored before it begins.
//! - No volume of Consul is touched.
//! - Both sides are read from their snapshots, which they stream. A list of all keys could exhaust their memory.

mod agent;
mod callers;
mod catalog_sync;
mod configuration;
mod contents;
mod controllers;
mod deregistrations;
mod fence;
mod gitops;
mod import;
mod listed;
mod locks;
mod nodes;
mod objects;
mod obstacles;
mod overrides;
mod plan;
mod record;
mod records;
mod registrations;
mod release;
mod repair;
mod replaced;
mod restart;
mod restrictions;
mod running;
mod server_names;
mod sessions;
mod settings;
mod snapshot;
mod sources;
mod switch;
mod tls;
mod undo;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use lictor_crds::v1alpha1::ConsulDatacenter;
use tokio::time::{Instant, sleep_until};

use crate::cluster::Cluster;
use crate::datacenter::Datacenter;
use crate::servers::Servers;
use crate::{Error, Report, Result};
use agent::{Agent, each};
use configuration::Configuration;
use contents::Contents;
use import::Strictness;
use locks::Session;
use record::{Record, Stage};
use release::Release;
use sessions::Suspects;
pub(crate) use switch::is_reverted;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Args)]
pub(crate) struct Flags {
    /// Carry out the plan.
    #[arg(short, long)]
    yes: bool,
    /// Let Consul serve again. Without --yes, list the writes that this would lose.
    #[arg(long)]
    undo: bool,
    /// Name of Consul's Helm release, if the namespace has several.
    #[arg(long, value_name = "NAME")]
    release: Option<String>,
    /// File with a management token of Consul. Defaults to the token in the release's Secret.
    #[arg(long, value_name = "FILE")]
    consul_token_file: Option<PathBuf>,
    /// How long the holder of a lock whose session has no TTL needs to notice that it has lost the lock.
    #[arg(long, value_name = "DURATION", value_parser = crate::connection::timeout)]
    lock_wait: Option<Duration>,
    /// Replace what the datacenter already stores, such as the copy from an earlier attempt.
    #[arg(long)]
    replace: bool,
    /// Go on although NetworkPolicies select Consul's pods, because others select Lictor's.
    #[arg(long)]
    ignore_network_policies: bool,
    /// How long each step may take.
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = crate::connection::timeout)]
    timeout: Duration,
}

/// One run of the command.
struct Adoption<'a> {
    cluster: &'a Cluster,
    datacenter: Datacenter,
    release: Release,
    flags: Flags,
    started: Instant,
}

pub(crate) async fn run(cluster: &Cluster, flags: Flags) -> Result<Report> {
    let datacenter = cluster.datacenter().await?;
    let release = Release::find(cluster, &datacenter.names.namespace, &flags).await?;
    let mut record = Record::load(cluster, &datacenter, &release).await?;
    let adoption = Adoption { cluster, datacenter, release, flags, started: Instant::now() };

    if adoption.flags.undo {
        return undo::run(&adoption, &mut record).await;
    }

    match record.stage {
        Stage::Done => repair::run(&adoption, &mut record).await,
        Stage::Undoing => {
            Err(Error::new(format!("an undo was interrupted: finish it with {}", adoption.undo_command())))
        }
        Stage::Idle => {
            let plan = plan::Plan::new(&adoption).await?;
            if !adoption.flags.yes || plan.is_blocked() {
                return Ok(plan.report());
            }

            (cluster.note)(&plan.differences().join("\n"));
            plan.objects.protect(cluster).await?;
            record.begin(&adoption, plan.lock_wait).await?;
            adoption.carry_out(&mut record).await
        }
        _ if adoption.flags.yes => {
            record.claim(&adoption).await?;
            adoption.carry_out(&mut record).await
        }
        _ => Ok(Report::text(format!(
            "An earlier run was interrupted, and clients may reach neither side. Add --yes to continue it, or run {}.",
            adoption.undo_command()
        ))
        .with_code(2)),
    }
}

/// Fails the command if an agent has rejected a registration, although all else is done.
fn with_rejections(summary: String, rejections: &[String]) -> Report {
    if rejections.is_empty() {
        return Report::text(summary);
    }

    let missing = rejections.join("\n  ");
    Report::text(format!("{summary}\nThese were rejected, and are missing until you register them:\n  {missing}"))
        .with_code(2)
}

impl Adoption<'_> {
    async fn carry_out(&self, record: &mut Record) -> Result<Report> {
        if record.stage == Stage::Copying {
            let copied = tokio::select! {
                copied = self.copy(record) => copied,
                _ = tokio::signal::ctrl_c() => Err(Error::new("interrupted")),
            };
            if let Err(error) = copied {
                return Err(self.roll_back(record, error).await);
            }
        }

        let switched = tokio::select! {
            switched = self.switch(record) => switched,
            // The handler above has replaced the default, which ends the process.
            _ = tokio::signal::ctrl_c() => Err(Error::new("interrupted")),
        };
        let rejections = switched.map_err(|error| {
            error.with_fix(&format!(
                "clients may have written to Lictor, so Consul stays fenced: run this command again, or {}",
                self.undo_command()
            ))
        })?;
        Ok(with_rejections(self.summary(), &rejections))
    }

    /// Does all that needs no fence.
    async fn prepare(&self, record: &mut Record, agents: &[Agent]) -> Result<()> {
        self.progress("giving the datacenter Consul's configuration");
        let read = async || {
            let mut findings = plan::Findings::default();
            Ok((Configuration::read(self, agents, &mut findings).await?, findings))
        };
        // A server that was just replaced cannot read a token before it has a leader.
        let (configuration, mut findings) = self.until("Consul's configuration", read).await?;

        // A run that continues has made no plan.
        if let Some(obstacle) = findings.obstacles.pop_first() {
            return Err(Error::new(obstacle));
        }
        controllers::stop(self, &record.controllers).await?;
        configuration.apply(self).await?;

        self.progress("rehearsing the import while Consul serves");
        import::copy(self, Agent::leader(agents).await?, &self.lictor().await?, Strictness::Rehearsal).await?;
        switch::rehearse_node_agents(self, agents).await?;
        fence::shorten_restart(agents).await;

        record.needs_preparation = false;
        Ok(())
    }

    /// Gives Lictor everything that Consul has acknowledged.
    async fn copy(&self, record: &mut Record) -> Result<()> {
        let agents = Agent::wait_for_all(self).await?;
        if record.needs_preparation {
            self.prepare(record, &agents).await?;
        }

        let lictor = self.lictor().await?;
        record.claim(self).await?;
        self.until("Lictor's servers", async || deregistrations::forget(self).await).await?;
        let agents = fence::prepare(self, &agents).await?;
        self.fence(record, &agents).await?;
        let fenced = *record.fenced_at.insert(Instant::now());

        // After another run has switched, an import would delete its clients' writes.
        record.claim(self).await?;
        self.progress("importing the snapshot");
        let leader = Agent::leader(&agents).await?;
        let (held, registrations) = tokio::try_join!(
            import::copy(self, leader, &lictor, Strictness::Fenced),
            each(&agents, registrations::read),
        )?;
        self.settle_lock_wait(record, &held, leader).await?;

        // They are saved only with the switch, after which a failure would no longer lift the fence.
        record::require_room(&registrations)?;
        record.registrations = registrations;

        tokio::try_join!(
            each(&mut record.registrations, |of_agent| of_agent.vacate(&lictor)),
            record.catalog_sync.hand_over_instances(&lictor),
        )?;

        self.wait_for_locks(fenced, record.lock_wait).await;
        fence::verify(&agents).await
    }

    /// Raises the fence, and records the sessions that Consul has until then.
    async fn fence(&self, record: &mut Record, agents: &[Agent]) -> Result<()> {
        let leader = Agent::leader(agents).await?;

        // Going back must wait for these locks, also after a kill and without another snapshot.
        if record.is_before_fence {
            let contents = self.until_saved("Consul's locks", async || Contents::read_consul(&leader.client).await);
            record.lock_wait = record.lock_wait.max(locks::wait(&contents.await?.holders, self.flags.lock_wait)?);
        }
        let suspect = |record: &mut Record, sessions: &[Session]| Suspects::add(record, sessions, self.without_ttl());
        suspect(record, &self.consul_sessions(leader).await?);

        record.is_before_fence = false;
        record.claim(self).await?;

        self.progress("fencing Consul; writes fail from now on");
        let servers = agents.iter().filter(|agent| agent.is_server()).map(|server| &server.client);
        sessions::watch_during(self, record, servers, fence::raise(self, agents), suspect).await
    }

    /// Records the final wait. `holders` are those of the snapshot behind the fence.
    async fn settle_lock_wait(&self, record: &mut Record, holders: &[Session], leader: &Agent) -> Result<()> {
        record.lock_wait = record.lock_wait.max(locks::wait(holders, self.flags.lock_wait)?);

        let current = self.consul_sessions(leader).await?;
        if let Some((wait, id)) = record.suspects.longest_confirmed(holders, &current)
            && wait > record.lock_wait
        {
            self.progress(&format!("the session {id} may have held a lock"));
            record.lock_wait = wait;
        }

        record.suspects = Suspects::default();
        record.claim(self).await
    }

    /// What stands in for the TTL of a session that was not seen with a lock. Few take one, so none requires the flag.
    /// It then gets only its lock delay, as when Consul ends it.
    fn without_ttl(&self) -> Duration {
        self.flags.lock_wait.unwrap_or_default()
    }

    async fn consul_sessions(&self, server: &Agent) -> Result<Vec<Session>> {
        self.until("Consul's sessions", async || sessions::read(&server.client).await).await
    }

    /// Returns the registrations that Lictor has rejected.
    async fn switch(&self, record: &mut Record) -> Result<Vec<String>> {
        record.save(self, Stage::Switching).await?;

        self.progress("switching the Services");
        tokio::try_join!(switch::services_to_lictor(self, record), switch::remove_consul_agents(self))?;

        self.progress("registering the agents' services again");
        let rejections = registrations::move_to_lictor(self, &record.registrations).await?;
        record.catalog_sync.mark_services(self, true).await?;

        record.save(self, Stage::Done).await?;
        self.progress("done");
        Ok(rejections)
    }

    /// Lifts the fence after `error`, before any client has reached Lictor.
    async fn roll_back(&self, record: &mut Record, error: Error) -> Error {
        // Consul is the other run's now.
        if error.is_conflict() {
            return error;
        }
        self.progress(&format!("{error}; going back"));

        let reopened = async {
            undo::wait_behind_fence(self, record).await?;
            undo::reopen_consul(self, record).await
        };
        match reopened.await {
            Ok(_) => error.with_fix("Consul serves as before"),
            Err(cause) if cause.is_conflict() => cause,
            Err(cause) => error.with_fix(&format!("Consul may be fenced still ({cause}): run {}", self.undo_command())),
        }
    }

    /// Waits until no holder can believe in a lock of the side that has accepted no client `since`.
    async fn wait_for_locks(&self, since: Instant, wait: Duration) {
        let left = wait.saturating_sub(since.elapsed());
        if !left.is_zero() {
            self.progress(&format!("waiting {} s for the old locks to expire", left.as_secs() + 1));
            sleep_until(since + wait).await;
        }
    }

    /// Connects once the servers have a leader.
    async fn lictor(&self) -> Result<Servers> {
        let connect = async || {
            let servers = Servers::connect(self.cluster, &self.datacenter).await?;
            servers.get::<serde::de::IgnoredAny>("/v1/catalog/service/consul", &[]).await?;
            Ok(servers)
        };
        self.until("Lictor's servers", connect).await
    }

    /// The resource as it is now.
    async fn read_datacenter(&self) -> Result<ConsulDatacenter> {
        let names = &self.datacenter.names;
        let resource = self.cluster.datacenter_api(&names.namespace).get(&names.name).await;
        resource.map_err(Error::during(format!("read ConsulDatacenter {}", self.datacenter)))
    }

    fn summary(&self) -> String {
        format!(
            "Datacenter {} serves the clients of the release {}.\nConsul's servers still run, fenced, so that {} can go \
             back; 'kubectl exec' into them shows old data. Do not upgrade or uninstall that release as it is: it still \
             owns the Services, and any CRDs with all their resources. See \"Remove Consul\" in the manual.",
            self.datacenter,
            self.release.name,
            self.undo_command()
        )
    }

    fn undo_command(&self) -> String {
        format!("'{}'", self.datacenter.command("adopt --undo"))
    }

    fn progress(&self, message: &str) {
        (self.cluster.note)(&format!("[{:>5.1}s] {message}", self.started.elapsed().as_secs_f32()));
    }

    /// Repeats `attempt` until it succeeds, for at most the timeout of a step.
    async fn until<T>(&self, what: &str, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
        self.repeat(what, 1, attempt).await
    }

    /// Like [`Self::until`], with a backoff, because each attempt costs a server a snapshot.
    async fn until_saved<T>(&self, what: &str, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
        self.repeat(what, 2, attempt).await
    }

    async fn repeat<T>(&self, what: &str, backoff_factor: u32, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
        let deadline = Instant::now() + self.flags.timeout;
        let mut interval = POLL_INTERVAL;

        loop {
            match attempt().await {
                Err(error) if error.is_forbidden() => return Err(error),
                Err(error) if Instant::now() >= deadline => {
                    return Err(Error::new(format!("timed out waiting for {what}: {error}")));
                }
                Err(_) => sleep_until(deadline.min(Instant::now() + interval)).await,
                done => return done,
            }
            interval *= backoff_factor;
        }
    }
}
