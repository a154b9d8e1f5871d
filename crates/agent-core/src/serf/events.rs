//! Handles gossip events: delivers user events to the agent and logs membership changes.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use lictor_gossip::wire::consul::ConsulEvent;
use lictor_gossip::{Change, Event, Status};
use lictor_types::event::{EVENT_VERSION, UserEvent};
use tokio::sync::broadcast;

use super::Pools;
use super::router::is_server;
use crate::agent::Agent;
use crate::events;

/// Delivers user events, and logs and counts membership changes, until the pool closes.
pub(super) async fn follow(pools: Arc<Pools>, agent: Arc<Agent>) {
    let pool = pools.lan_opened().await;
    let mut events = pool.events();
    let counter = |name| agent.figures.metrics.counter(name, &[("network", "lan")]);
    let (joined, left) = (counter("serf.member.join"), counter("serf.member.left"));
    let (failed, updated) = (counter("serf.member.failed"), counter("serf.member.update"));
    loop {
        match events.recv().await {
            // A server's agent gets its events from the server, which also receives gossip.
            Ok(Event::User { time, name, payload, .. }) if !agent.identity.server => {
                if let Some(event) = as_user_event(time, &name, &payload) {
                    events::take(&agent, event);
                }
            }
            Ok(Event::Member { change, member }) => {
                let (node, address) = (member.record.name(), member.record.address());
                match change {
                    Change::Joined => {
                        joined.increment();
                        tracing::info!(node, %address, "member joined");
                    }
                    Change::Left => {
                        left.increment();
                        tracing::info!(node, %address, "member left");
                    }
                    Change::Failed => {
                        failed.increment();
                        tracing::warn!(node, %address, "member failed");
                    }
                    Change::Updated => {
                        updated.increment();
                        tracing::debug!(node, %address, "member tags updated");
                    }
                    Change::Reaped => tracing::info!(node, %address, "member reaped"),
                }
            }
            Ok(_) => {}
            Err(broadcast::error::RecvError::Lagged(lost)) => {
                tracing::warn!(lost, "gossip event queue overflowed; events were dropped");
            }
            Err(broadcast::error::RecvError::Closed) => return,
        }
    }
}

impl Pools {
    /// Broadcasts an event in the datacenter. Returns false if gossip is disabled or the event is too large.
    pub async fn tell(&self, event: &UserEvent) -> bool {
        let Some(pool) = self.lan() else { return false };
        let carried = ConsulEvent {
            id: event.id.clone(),
            name: event.name.clone(),
            payload: event.payload.clone(),
            node_filter: event.node_filter.clone(),
            service_filter: event.service_filter.clone(),
            tag_filter: event.tag_filter.clone(),
            version: event.version,
        };
        let sent = pool.user_event(&carried.serf_name(), &carried.encode(), false).await;
        if let Err(error) = &sent {
            tracing::warn!(name = event.name, %error, "failed to broadcast user event over gossip");
        }
        sent.is_ok()
    }

    /// Whether an alive server is in the LAN pool, so that events arrive through gossip.
    pub async fn hears_a_server(&self) -> bool {
        let Some(pool) = self.lan() else { return false };
        let is_live_server =
            pool.with_core(|core, _| core.members().any(|it| it.status == Status::Alive && is_server(&it.record)));
        is_live_server.await.unwrap_or_default()
    }
}

/// Decodes a gossiped user event: either Consul's format, or a plain Serf event, whose id is derived from its content.
/// `None` if it is malformed.
pub fn as_user_event(time: u64, name: &str, payload: &[u8]) -> Option<UserEvent> {
    let carried = match ConsulEvent::name_in(name) {
        Some(_) => match ConsulEvent::decode(payload) {
            Ok(event) => event,
            Err(error) => {
                tracing::warn!(name, %error, "failed to decode user event from gossip");
                return None;
            }
        },
        None => ConsulEvent {
            id: made_id(time, name, payload),
            name: name.to_owned(),
            payload: payload.to_vec(),
            version: EVENT_VERSION,
            ..ConsulEvent::default()
        },
    };
    Some(UserEvent {
        id: carried.id,
        name: carried.name,
        payload: carried.payload,
        node_filter: carried.node_filter,
        service_filter: carried.service_filter,
        tag_filter: carried.tag_filter,
        version: carried.version,
        lamport_time: time,
    })
}

fn made_id(time: u64, name: &str, payload: &[u8]) -> String {
    let bytes = [&time.to_be_bytes()[..], &(name.len() as u64).to_be_bytes(), name.as_bytes(), payload].concat();
    lictor_config::uuid_of(digest(&SHA256, &bytes).as_ref())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_serf_event_gets_content_derived_id() {
        let event = as_user_event(7, "deploy", b"v1").unwrap();
        assert_eq!((event.name.as_str(), event.payload.as_slice(), event.lamport_time), ("deploy", &b"v1"[..], 7));
        assert_eq!(event.id.len(), 36);
        assert_eq!(as_user_event(7, "deploy", b"v1"), Some(event.clone()));
        assert_ne!(as_user_event(8, "deploy", b"v1").map(|it| it.id), Some(event.id));
        assert!(as_user_event(1, "consul:event:deploy", b"\xc1").is_none());
    }
}
