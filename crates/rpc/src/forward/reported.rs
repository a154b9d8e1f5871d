//! What the heartbeat stream reports, so that an idle sidecar polls for nothing.

use std::time::Duration;

use lictor_types::event::{EventBatch, FollowEvents};
use tokio::time::timeout;

use super::Forwarder;
use crate::heartbeats::NodeVersion;

#[derive(Clone, PartialEq)]
pub(super) struct Versions {
    pub(super) node: NodeVersion,
    /// The end of the server's ring.
    pub(super) events: EventBatch,
}

/// It outlasts a lost server, because no poll would succeed before the next one reports.
#[derive(Clone, Default, PartialEq)]
pub(super) enum Reported {
    /// The agent must poll.
    #[default]
    Nothing,
    /// The first heartbeat has no response yet.
    Pending,
    Versions(Versions),
}

impl Reported {
    /// The response to `request`, if that is known to have no event.
    fn empty_batch(&self, request: &FollowEvents) -> Option<EventBatch> {
        let Self::Versions(Versions { events: end, .. }) = self else { return None };
        if request.ring == end.ring {
            // A poll may have overtaken the stream.
            return (end.next <= request.after).then(|| EventBatch { next: request.after, ..end.clone() });
        }
        (request.ring.is_empty() || end.next == 0).then(|| end.clone())
    }
}

impl Forwarder {
    pub(super) fn set_reported(&self, reported: Reported) {
        self.reported.send_if_modified(|current| std::mem::replace(current, reported) != *current);
    }

    /// The version of this agent's node as of the last heartbeat, if its server reports that.
    #[doc(hidden)]
    pub async fn node_version(&self) -> Option<NodeVersion> {
        let mut reported = self.reported.subscribe();
        match &*timeout(self.hold, reported.wait_for(|it| *it != Reported::Pending)).await.ok()?.ok()? {
            Reported::Versions(versions) => Some(versions.node),
            Reported::Nothing | Reported::Pending => None,
        }
    }

    /// Whether the update stream would report the deletion of the agent's token.
    pub(crate) fn notices_lost_token(&self) -> bool {
        self.subscriptions.get().is_some() && matches!(*self.reported.borrow(), Reported::Versions(_))
    }

    /// Serves a long poll for user events without a call. `None` as soon as the server may have one.
    pub(super) async fn follow_events_locally(&self, request: &FollowEvents) -> Option<EventBatch> {
        let has_news = |reported: &Reported| {
            *reported != Reported::Pending && reported.empty_batch(request).is_none_or(|it| it.ring != request.ring)
        };
        drop(timeout(Duration::from_millis(request.wait_millis), self.reported.subscribe().wait_for(has_news)).await);
        self.reported.borrow().empty_batch(request)
    }
}
