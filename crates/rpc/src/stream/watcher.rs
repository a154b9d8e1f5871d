//! Follows queries on the stream, where the datacenter has one.

use lictor_types::service::ConnectProxy;
use lictor_types::{Answer, Consistency, NodeService, Query, Read};

use super::{Event, Subscription, Topic};
use crate::blocking_query::QueryWatcher;

impl QueryWatcher {
    /// Subscribes to `topic`. `None` if the datacenter has no stream for this watcher's token.
    pub fn subscribe(&self, topic: Topic) -> Option<Subscription> {
        self.datacenter.subscribe(&self.token, &topic)
    }

    /// Like [`Self::follow`] for a health query. The instances may have only the fields of [`Topic::Endpoints`].
    pub async fn follow_endpoints(&self, what: &str, query: Query, observe: impl FnMut(Read)) {
        let topic = Topic::Endpoints(query.clone());
        match topic.service().and_then(|_| self.datacenter.subscribe(&self.token, &topic)) {
            Some(subscription) => follow(what, &topic, subscription, observe).await,
            None => Box::pin(self.follow(what, query, Consistency::Default, observe)).await,
        }
    }

    /// Like [`Self::follow`], but returns at once if the datacenter has no stream for this watcher's token.
    pub(crate) async fn follow_on_stream(&self, what: &str, query: &Query, observe: &mut impl FnMut(Read)) {
        let topic = match query {
            Query::Completed(instance) => Topic::Query(Query::Completed(Box::new(without_identity(instance)))),
            Query::IntentionMatch(it) if !it.by_source => Topic::Intentions(query.clone()),
            query => Topic::Query(query.clone()),
        };
        let Some(subscription) = self.datacenter.subscribe(&self.token, &topic) else { return };
        follow(what, &topic, subscription, |mut read| {
            if let (Query::Completed(instance), Answer::Completed(merged)) = (query, &mut read.answer) {
                **merged = with_identity(merged, instance);
            }
            observe(read);
        })
        .await;
    }
}

async fn follow(what: &str, topic: &Topic, mut subscription: Subscription, mut observe: impl FnMut(Read)) {
    let mut has_failed = false;
    loop {
        let result = match subscription.next().await {
            Event::Value(records) => topic.read(&records),
            Event::Rejected(error) => Err(error),
            // A topic with a query falls back to it.
            Event::Unsupported => continue,
        };
        match result {
            Ok(read) => {
                if std::mem::take(&mut has_failed) {
                    tracing::info!(what, "watch recovered");
                }
                observe(read);
            }
            Err(error) => {
                has_failed = true;
                tracing::warn!(what, %error, "watch failed; keeping the last result and retrying");
            }
        }
    }
}

/// The fields that merging config entries depends on. They are equal for the pods of a workload, which therefore share
/// one topic.
fn without_identity(instance: &NodeService) -> NodeService {
    let proxy = ConnectProxy {
        destination_service_id: String::new(),
        local_service_address: String::new(),
        ..ConnectProxy::clone(&instance.proxy)
    };
    NodeService { kind: instance.kind.clone(), proxy: proxy.into(), ..NodeService::new(instance.name.clone()) }
}

/// `instance` with the proxy settings of `merged`. A merge changes nothing else.
fn with_identity(merged: &NodeService, instance: &NodeService) -> NodeService {
    let proxy = ConnectProxy {
        destination_service_id: instance.proxy.destination_service_id.clone(),
        local_service_address: instance.proxy.local_service_address.clone(),
        ..ConnectProxy::clone(&merged.proxy)
    };
    NodeService { proxy: proxy.into(), ..instance.clone() }
}
