//! Finds the sessions that the fence has ended.
//!
//! A Consul that restarts can deregister a node that rejoins late, and with it the node's sessions. The snapshot then
//! shows their locks as free, and their holders cannot learn that behind the fence.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use super::agent::Agent;
use super::locks::{self, Session};
use super::{Adoption, POLL_INTERVAL};
use crate::{Error, Result};

/// The sessions that have existed since just before the fence.
pub(super) struct Sessions<'a> {
    server: &'a Agent,
    seen: BTreeMap<String, Session>,
    index: u64,
}

impl<'a> Sessions<'a> {
    pub(super) async fn read(adoption: &Adoption<'_>, server: &'a Agent) -> Result<Self> {
        let (seen, index) = adoption.until("Consul's sessions", async || list(server, 0).await).await?;
        Ok(Self { server, seen, index })
    }

    /// Adds each new session, until it is dropped.
    pub(super) async fn watch(&mut self) -> Infallible {
        loop {
            match list(self.server, self.index).await {
                Ok((mut sessions, index)) => {
                    self.seen.append(&mut sessions);
                    self.index = index;
                }
                // The server restarts, or has no leader yet.
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// How long the owners of the sessions that are gone may believe in a lock. Consul keeps no trace of who had one.
    pub(super) async fn wait_for_ended(&self, adoption: &Adoption<'_>) -> Result<Duration> {
        let left = Self::read(adoption, self.server).await?.seen;
        let ended = Vec::from_iter(self.seen.values().filter(|session| !left.contains_key(&session.id)).cloned());

        // It is too late to ask for the flag. A session without a TTL then gets its lock delay, as in Consul.
        locks::wait(&ended, Some(adoption.flags.lock_wait.unwrap_or_default()))
    }
}

/// Returns the sessions by ID with their index, once that exceeds `index`.
async fn list(server: &Agent, index: u64) -> Result<(BTreeMap<String, Session>, u64)> {
    let index = index.to_string();
    let query = [("consistent", ""), ("index", index.as_str()), ("wait", "10s")];
    let listed = server.client.get_json::<Vec<Session>>("/v1/session/list", &query).await;
    let (sessions, meta) = listed.map_err(Error::during("list Consul's sessions"))?;

    // With an index of zero, the next request would not block.
    Ok((sessions.into_iter().map(|session| (session.id.clone(), session)).collect(), meta.index.max(1)))
}
