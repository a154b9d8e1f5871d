//! Watches the sessions of a side while it stops serving.
//!
//! Any of them can take a lock until the last moment, and no snapshot need show that lock. Lictor gives none once it
//! has stopped. A Consul that restarts can deregister a node that rejoins late, and with it the node's sessions; their
//! holders cannot learn that behind the fence.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use futures_util::{Stream, StreamExt, stream};
use lictor_client::Client;
use serde::{Deserialize, Serialize};

use super::locks::{self, Session};
use super::record::Record;
use super::{Adoption, POLL_INTERVAL};
use crate::{Error, Result};

/// They take under 700 kB of the record, which has no registrations yet.
const SUSPECTS_MAX: usize = 10_000;

/// The sessions of Consul that would lengthen the wait if they had taken a lock, with their wait by ID.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Suspects(BTreeMap<String, Duration>);

impl Suspects {
    /// Returns whether the record has changed.
    pub(super) fn add(record: &mut Record, sessions: &[Session], without_ttl: Duration) -> bool {
        let mut has_changed = false;

        for session in sessions {
            let wait = locks::wait_for(session, without_ttl);
            let suspects = &mut record.suspects.0;
            if wait <= record.lock_wait || suspects.get(&session.id).is_some_and(|known| wait <= *known) {
                continue;
            }

            if suspects.len() < SUSPECTS_MAX {
                suspects.insert(session.id.clone(), wait);
            } else {
                record.lock_wait = wait;
            }
            has_changed = true;
        }

        has_changed
    }

    pub(super) fn longest(&self) -> Duration {
        self.0.values().max().copied().unwrap_or_default()
    }

    /// The longest wait among those that are `holders`, or have ended and so left no trace of a lock, with its ID.
    /// `current` must be newer than `holders`.
    pub(super) fn longest_confirmed(&self, holders: &[Session], current: &[Session]) -> Option<(Duration, &str)> {
        let mut idle = BTreeSet::from_iter(current.iter().map(|session| &session.id));
        for holder in holders {
            idle.remove(&holder.id);
        }

        self.0.iter().filter(|(id, _)| !idle.contains(id)).map(|(id, wait)| (*wait, id.as_str())).max()
    }
}

pub(super) async fn read(server: &Client) -> Result<Vec<Session>> {
    Ok(list(server, &[("consistent", "")]).await?.0)
}

/// Passes each list of sessions that one of `servers` has during `work` to `update`. If that returns true, it saves the
/// record at once, for the next run after a kill.
pub(super) async fn watch_during(
    adoption: &Adoption<'_>,
    record: &mut Record,
    servers: impl IntoIterator<Item = &Client>,
    work: impl Future<Output = Result<()>>,
    mut update: impl FnMut(&mut Record, &[Session]) -> bool,
) -> Result<()> {
    // The servers stop one by one, and the last of them may still form a quorum.
    let mut lists = stream::select_all(servers.into_iter().map(|server| Box::pin(watch(server))));
    let mut work = pin!(work);

    loop {
        let sessions = tokio::select! {
            biased;
            Some(sessions) = lists.next() => sessions,
            done = &mut work => return done,
        };
        if update(record, &sessions) {
            record.claim(adoption).await?;
        }
    }
}

/// Yields the sessions of `server` at first and after each change. It never ends.
fn watch(server: &Client) -> impl Stream<Item = Vec<Session>> {
    stream::unfold(0, move |index: u64| async move {
        loop {
            match list(server, &[("stale", ""), ("index", &index.to_string()), ("wait", "10s")]).await {
                Ok((sessions, newer)) if newer > index => return Some((sessions, newer)),
                // Nothing has changed, or the server is down, or has restarted from an older snapshot.
                _ => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    })
}

/// Returns the sessions with their index.
async fn list(server: &Client, query: &[(&str, &str)]) -> Result<(Vec<Session>, u64)> {
    let listed = server.get_json::<Vec<Session>>("/v1/session/list", query).await;
    let (sessions, meta) = listed.map_err(Error::during("list the sessions"))?;
    Ok((sessions, meta.index))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn session(id: &str, ttl: &str) -> Session {
        from_value(json!({"ID": id, "Name": "", "Behavior": "release", "TTL": ttl, "LockDelay": 0})).unwrap()
    }

    #[test]
    fn suspect_counts_only_if_it_holds_a_lock_or_has_ended() {
        let all = [session("idle", "1h"), session("late", "40s"), session("ended", "30s"), session("short", "10s")];
        let mut record = Record::default();
        record.lock_wait = Duration::from_secs(10);

        assert!(Suspects::add(&mut record, &all, Duration::ZERO));
        assert!(!Suspects::add(&mut record, &all, Duration::ZERO));
        assert_eq!(record.suspects.longest().as_secs(), 3600);

        let confirmed = |holders, current| record.suspects.longest_confirmed(holders, current).map(|(_, id)| id);
        assert_eq!(confirmed(&[], &all[..3]), None);
        assert_eq!(confirmed(&[], &all[..2]), Some("ended"));
        assert_eq!(confirmed(&all[1..2], &all[..2]), Some("late"));
    }

    #[test]
    fn session_without_room_is_waited_for() {
        let all = Vec::from_iter((0..=SUSPECTS_MAX).map(|number| session(&format!("{number:036}"), "24h")));
        let mut record = Record::default();

        Suspects::add(&mut record, &all, Duration::ZERO);
        assert_eq!(record.lock_wait.as_secs(), 24 * 3600);
        assert!(serde_json::to_vec(&record).unwrap().len() < 700_000);
    }
}
