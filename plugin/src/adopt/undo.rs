//! `adopt --undo`: lets Consul serve again, with the state that it had at the fence.

use std::time::Duration;

use kube::ResourceExt;
use serde_json::json;
use tokio::time::{Instant, timeout_at};

use super::agent::Agent;
use super::contents::{Contents, Kind};
use super::locks::Session;
use super::record::{Record, Stage};
use super::records::{Access, Stored};
use super::{
    Adoption, controllers, fence, import, locks, registrations, release, restart, sessions, switch, with_rejections,
};
use crate::output::counted;
use crate::servers::{self, Servers};
use crate::{Error, Report, Result};

/// The lost writes that are named.
const NAMED_MAX: usize = 50;
const WITHOUT_LICTOR: &str = "to go back nevertheless, set --lock-wait to the longest TTL and lock delay";
const ANONYMOUS_ACCESSOR: &str = "00000000-0000-0000-0000-000000000002";

pub(super) async fn run(adoption: &Adoption<'_>, record: &mut Record) -> Result<Report> {
    let mut consequence = match record.stage {
        Stage::Idle => return Ok(Report::text("Consul serves; there is nothing to undo.")),
        Stage::Copying => "No client has reached Lictor, so no write is lost.".to_owned(),
        Stage::Undoing => "An earlier undo was interrupted, and has listed the lost writes.".to_owned(),
        Stage::Switching | Stage::Done => predict(adoption, record).await?,
    };
    if record.stage != Stage::Copying {
        consequence += &cover_sessions(adoption, record).await?;
    }
    if !adoption.flags.yes {
        return Ok(Report::text(format!("{consequence}\nNothing was changed. Add --yes to go back to Consul.")));
    }
    (adoption.cluster.note)(&consequence);

    if record.stage == Stage::Copying {
        wait_behind_fence(adoption, record).await?;
        reopen_unless_interrupted(adoption, record).await?;
        return Ok(Report::text("Consul serves again."));
    }

    record.is_stopping_lictor |= record.stage != Stage::Undoing;
    record.save(adoption, Stage::Undoing).await?;
    watch_lictor_stop(adoption, record).await?;
    if !record.lock_wait.is_zero() {
        unless_skipped(adoption, adoption.wait_for_locks(Instant::now(), record.lock_wait)).await;
    }
    let rejections = reopen_unless_interrupted(adoption, record).await?;

    let summary = format!(
        "Consul serves again. Datacenter {} hibernates, and its volumes still have the lost writes. To wake it:\n  {}",
        adoption.datacenter,
        adoption.datacenter.patch_command(&json!({"hibernate": false}))
    );
    Ok(with_rejections(summary, &rejections))
}

/// Waits for Consul's locks, before going back from a run that has not switched.
///
/// Each restart can [end sessions](super::sessions), so their locks must expire before another client can take one.
pub(super) async fn wait_behind_fence(adoption: &Adoption<'_>, record: &mut Record) -> Result<()> {
    let since = record.fenced_at.unwrap_or_else(Instant::now);
    // A run that fails has applied the flag to its sessions. One that was killed may have lacked the flag.
    let requested = adoption.flags.lock_wait.filter(|_| adoption.flags.undo);
    let wait = record.lock_wait.max(requested.unwrap_or_default());
    if record.is_before_fence || since.elapsed() >= wait.max(record.suspects.longest()) {
        return Ok(());
    }

    // Another run must not switch meanwhile.
    record.claim(adoption).await?;
    let waiting = async {
        let wait = extend_for_suspects(adoption, record, since, wait).await;
        adoption.wait_for_locks(since, wait).await;
    };
    unless_skipped(adoption, waiting).await;
    Ok(())
}

/// Extends `wait` for the suspects that may hold a lock: all of them, if Consul cannot be read.
async fn extend_for_suspects(adoption: &Adoption<'_>, record: &Record, since: Instant, wait: Duration) -> Duration {
    let longest = record.suspects.longest();
    if longest <= wait {
        return wait;
    }

    adoption.progress("reading which sessions hold a lock");
    let read = async || {
        let server = led_server(adoption).await?;
        let holders = Contents::read_consul(&server.client).await?.holders;
        let confirmed = record.suspects.longest_confirmed(&holders, &sessions::read(&server.client).await?);
        Ok(confirmed.map_or(wait, |(confirmed, _)| confirmed.max(wait)))
    };

    match timeout_at(since + longest, adoption.until_saved("Consul's locks", read)).await {
        Ok(Ok(wait)) => wait,
        _ => longest,
    }
}

async fn unless_skipped(adoption: &Adoption<'_>, waiting: impl Future<Output = ()>) {
    adoption.progress("Ctrl-C lifts the fence at once, but two clients may then hold one lock");
    tokio::select! {
        () = waiting => {}
        Ok(()) = tokio::signal::ctrl_c() => {}
    }
}

/// The wait's handler of Ctrl-C has replaced the default, which ends the process.
async fn reopen_unless_interrupted(adoption: &Adoption<'_>, record: &mut Record) -> Result<Vec<String>> {
    tokio::select! {
        reopened = reopen_consul(adoption, record) => reopened,
        Ok(()) = tokio::signal::ctrl_c() => Err(Error::new("interrupted").with_fix("run this command again")),
    }
}

/// Lifts the fence. Lictor must have no clients. Returns the registrations that Consul has rejected.
pub(super) async fn reopen_consul(adoption: &Adoption<'_>, record: &mut Record) -> Result<Vec<String>> {
    // After another run has switched, an open Consul would accept writes beside Lictor.
    record.claim(adoption).await?;
    adoption.progress("lifting the fence");
    let was_switched = record.stage == Stage::Undoing;
    if was_switched {
        switch::services_to_consul(adoption, record).await?;
    }

    // Consul serves again even if the operator does not respond.
    let (reopened, removed) =
        tokio::join!(fence::lift(adoption, &record.config_maps), switch::remove_lictor_agents(adoption));
    reopened.and(removed)?;

    let mut rejections = Vec::new();
    if was_switched {
        switch::restore_consul_agents(adoption).await?;
        rejections = registrations::move_to_consul(adoption, &record.registrations).await?;
        record.catalog_sync.mark_services(adoption, false).await?;
    }

    controllers::resume(adoption, &record.controllers).await?;
    record.save(adoption, Stage::Idle).await?;
    Ok(rejections)
}

/// Makes the record's wait cover each session of Lictor. Returns lines about those that matter for it.
async fn cover_sessions(adoption: &Adoption<'_>, record: &mut Record) -> Result<String> {
    let Adoption { cluster, datacenter, flags, .. } = adoption;
    let is_resumed = record.stage == Stage::Undoing;
    let read = async {
        let servers = Servers::connect(cluster, datacenter).await?;
        let client = &servers.client;
        // A first run has read them for its prediction.
        let holders = if is_resumed { Contents::read_lictor(client).await?.holders } else { Vec::new() };
        Ok::<_, Error>((holders, sessions::read(client).await?))
    };

    let (holders, sessions) = match read.await {
        Ok(read) => read,
        // An earlier undo has watched them to the end.
        Err(_) if is_resumed && !record.is_stopping_lictor => return Ok(String::new()),
        Err(error) => return cover_unknown_sessions(adoption, record, error).map(|()| String::new()),
    };
    record.lock_wait = record.lock_wait.max(locks::wait(&holders, flags.lock_wait)?);

    let mut lines = String::new();
    if let Some(session) = cover(adoption, record, &sessions) {
        let wait = record.lock_wait.as_secs();
        lines += &format!("\nNeither side serves for {wait} s, because the session {session} can take a lock.");
    }
    if let Some(session) = sessions.iter().find(|session| session.ttl().or(flags.lock_wait).is_none()) {
        lines += &format!("\nThe session {session} has no TTL: set --lock-wait if it may take a lock meanwhile.");
    }
    Ok(lines)
}

/// Makes the record's wait cover `sessions`. Returns the one that has lengthened it.
fn cover<'a>(adoption: &Adoption<'_>, record: &mut Record, sessions: &'a [Session]) -> Option<&'a Session> {
    let wait_for = |session: &Session| locks::wait_for(session, adoption.without_ttl());
    let longest = sessions.iter().max_by_key(|session| wait_for(session))?;
    if wait_for(longest) <= record.lock_wait {
        return None;
    }

    record.lock_wait = wait_for(longest);
    Some(longest)
}

/// Only the user can bound the locks of a datacenter whose sessions cannot be read because of `error`.
fn cover_unknown_sessions(adoption: &Adoption<'_>, record: &mut Record, error: Error) -> Result<()> {
    let wait = adoption.flags.lock_wait.ok_or_else(|| error.with_fix(WITHOUT_LICTOR))?;
    record.lock_wait = record.lock_wait.max(wait);
    Ok(())
}

/// Stops Lictor, and makes the record's wait cover the sessions that are created until then.
async fn watch_lictor_stop(adoption: &Adoption<'_>, record: &mut Record) -> Result<()> {
    // Without a token, a list would be empty instead of denied.
    let servers = match servers::token(adoption.cluster, &adoption.datacenter).await {
        Ok(token) => restart::connect_each(adoption, restart::server_pods(adoption).await?, Some(token)).await?,
        Err(error) if record.is_stopping_lictor && adoption.flags.lock_wait.is_none() => {
            return Err(error.with_fix(WITHOUT_LICTOR));
        }
        Err(_) => Vec::new(),
    };
    // A datacenter that does not work must be stopped too.
    let clients = servers.iter().flatten().map(|server| &server.client);

    let mut has_watched = false;
    let update = |record: &mut Record, sessions: &[Session]| {
        has_watched = true;
        cover(adoption, record, sessions).is_some()
    };
    sessions::watch_during(adoption, record, clients, stop_lictor(adoption), update).await?;

    if record.is_stopping_lictor && !has_watched {
        cover_unknown_sessions(adoption, record, Error::new("Lictor has stopped without listing its sessions"))?;
    }
    record.is_stopping_lictor = false;
    record.claim(adoption).await
}

/// A changed Service closes no connection, so only stopping the servers ends their clients' writes and renewals.
async fn stop_lictor(adoption: &Adoption<'_>) -> Result<()> {
    let Adoption { cluster, datacenter, .. } = adoption;
    adoption.progress("stopping Lictor; writes fail from now on");
    switch::remove_lictor_agents(adoption).await?;
    cluster.patch(datacenter, json!({"spec": {"hibernate": true}})).await?;

    let have_stopped = async || match restart::server_pods(adoption).await?.first() {
        Some(pod) => Err(Error::new(format!("pod {} exists", pod.name_any()))),
        None => Ok(()),
    };
    adoption.until("Lictor's operator, which must run, to stop the servers", have_stopped).await
}

/// Describes what an undo loses, and records how long Lictor's locks may be believed.
async fn predict(adoption: &Adoption<'_>, record: &mut Record) -> Result<String> {
    let Adoption { cluster, datacenter, .. } = adoption;
    // Servers that were just replaced may still have to find each other.
    let server = adoption.until("Consul's leader", async || led_server(adoption).await).await?;
    let consul = Contents::read_consul(&server.client).await;

    let reading = async {
        let servers = Servers::connect(cluster, datacenter).await?;
        let mut contents = Contents::read_lictor(&servers.client).await?;

        // The management token is the operator's, not a client's write.
        let own: Stored<Access> = servers.get("/v1/acl/token/self", &[]).await?;
        let own = (Kind::Token, own.fields.id);
        if consul.as_ref().is_ok_and(|consul| !consul.rows.contains_key(&own)) {
            contents.rows.remove(&own);
        }
        Ok::<_, Error>(contents)
    };
    let mut lictor = match (reading.await, adoption.flags.lock_wait) {
        (Ok(lictor), _) => lictor,
        // A datacenter that does not work is the best reason to go back.
        (Err(error), Some(wait)) => {
            record.lock_wait = wait;
            return Ok(unlisted(&error));
        }
        (Err(error), None) => return Err(error.with_fix(WITHOUT_LICTOR)),
    };
    // A client may be about to take again a lock that it had in Consul.
    record.lock_wait = record.lock_wait.max(locks::wait(&lictor.holders, adoption.flags.lock_wait)?);

    // Consul can serve without the space for a snapshot.
    let mut consul = match consul {
        Ok(consul) => consul,
        Err(error) => return Ok(unlisted(&error)),
    };
    for id in consul.remove_expiring_tokens() {
        lictor.rows.remove(&id);
    }
    // The chart's sync brings these up to date.
    for instance in consul.instances.iter().filter(|instance| record.catalog_sync.has_made(instance)) {
        consul.rows.remove(&(Kind::Service, instance.row.clone()));
    }

    let lost = lost_writes(&consul, &lictor, &record.registrations);
    let mut lines = vec![format!("Going back loses {} since the switch:", counted(lost.len(), "change"))];
    lines.extend(lost.iter().take(NAMED_MAX).map(|change| format!("  {change}")));
    if lost.len() > NAMED_MAX {
        lines.push(format!("  and {} more", lost.len() - NAMED_MAX));
    }
    lines.push("It also loses what is written from now on.".to_owned());
    Ok(lines.join("\n"))
}

fn unlisted(error: &Error) -> String {
    format!("Every write since the switch is lost, and they cannot be listed: {error}")
}

/// The first of Consul's servers that serves a read. Without one, there is nothing to go back to.
async fn led_server(adoption: &Adoption<'_>) -> Result<Agent> {
    let Adoption { cluster, release, .. } = adoption;
    let mut failure = Error::new("no server of Consul runs");

    for pod in release.pods(cluster).await?.into_iter().filter(release::is_server) {
        let read = async {
            let server = Agent::connect(adoption, pod, release.token.clone()).await?;
            import::index_of_keys(&server).await.map(|_| server)
        };
        match read.await {
            Ok(server) => return Ok(server),
            Err(error) => failure = error,
        }
    }

    Err(failure.with_fix("Consul cannot serve again before its servers have a leader"))
}

fn lost_writes(consul: &Contents, lictor: &Contents, moved: &[registrations::Registrations]) -> Vec<String> {
    // Each side has the nodes and checks of its own agents. Consul's get their services again.
    let is_compared = |(kind, name): &(Kind, String)| match kind {
        Kind::Node | Kind::Check => false,
        Kind::Service => {
            !moved.iter().flat_map(|of_agent| of_agent.ids()).any(|id| name.starts_with(&format!("{id} at ")))
        }
        _ => true,
    };

    let mut lost = Vec::new();
    for (id @ (kind, name), row) in lictor.rows.iter().filter(|(id, _)| is_compared(id)) {
        match consul.rows.get(id) {
            // Lictor always has this token, and a Consul without ACLs has none.
            None if name == ANONYMOUS_ACCESSOR => {}
            None => lost.push(format!("{kind} {name} was created")),
            Some(old) if old.content != row.content => lost.push(format!("{kind} {name} was changed")),
            Some(_) => {}
        }
    }

    let deleted = consul.rows.iter().filter(|(id, row)| is_compared(id) && !consul.is_ephemeral(row));
    let deleted = deleted.filter(|(id, _)| !lictor.rows.contains_key(id));
    lost.extend(deleted.map(|((kind, name), _)| format!("{kind} {name} was deleted")));
    lost
}
