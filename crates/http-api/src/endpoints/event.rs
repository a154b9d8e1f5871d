//! `/v1/event`: user events.

use std::time::Duration;

use lictor_agent_core::events;
use lictor_rpc::limits::offload;
use lictor_types::event::{EVENT_VERSION, UserEvent};
use lictor_types::rpc::{Operation, Report};
use lictor_types::{Index, Requirement, Resource};
use tokio::time::Instant;

use crate::body::JsonBody;
use crate::error::{HandlerResult, HttpError, unexpected};
use crate::extract::{Caller, PathSuffix, WriteContext, mark_index};

/// `PUT /v1/event/fire/NAME`: sends the body to the agents that match the filters.
pub(crate) async fn fire(ctx: WriteContext, PathSuffix(name): PathSuffix, body: JsonBody) -> HandlerResult {
    if name.is_empty() {
        return Err(HttpError::bad_request("Missing name"));
    }
    let filter = |name: &str| ctx.params.text(name).unwrap_or_default().to_owned();
    let event = UserEvent {
        id: ctx.state.agent.rng.uuid(),
        name,
        payload: body.0.into(),
        node_filter: filter("node"),
        service_filter: filter("service"),
        tag_filter: filter("tag"),
        version: EVENT_VERSION,
        lamport_time: 0,
    };
    let has_patterns = !event.node_filter.is_empty() || !event.service_filter.is_empty();
    offload::run(has_patterns, || events::check(&event)).await??;
    let Report::Done = ctx.operate(Operation::FireEvent(event.clone())).await? else { return unexpected() };
    ctx.json(&event)
}

/// `GET /v1/event/list`: the most recent events delivered to this agent. The index is derived from the last event's ID,
/// so it is not monotonic: a blocking query waits while it is equal.
pub(crate) async fn list(caller: Caller) -> HandlerResult {
    let limits = caller.state.limits();
    let block = caller.params.freshness(&limits, &*caller.state.agent.rng)?.block;
    // On this endpoint `wait` defaults to the maximum.
    let wait = block.map_or(Duration::ZERO, |block| {
        if caller.params.text("wait").is_some() { block.wait() } else { limits.max_query_time }
    });
    let _permit = if wait.is_zero() { None } else { Some(caller.state.blocking.park()?) };
    let deadline = Instant::now() + wait;
    let ring = &caller.state.agent.events;
    let mut changes = ring.changes();
    loop {
        changes.borrow_and_update();
        let (events, filtered) = readable(&caller, ring.events()).await?;
        let index = events.last().map_or(1, UserEvent::index);
        let is_new = block.is_none_or(|block| block.after != Index(index));
        if is_new || tokio::time::timeout_at(deadline, changes.changed()).await.is_err() {
            let mut response = caller.json_list(&events, filtered)?;
            mark_index(&mut response, Index(index));
            return Ok(response);
        }
    }
}

/// Filters events by name, by regular expressions over the filters they were fired with, and by ACL. Also returns
/// whether ACLs removed any.
async fn readable(caller: &Caller, mut events: Vec<UserEvent>) -> Result<(Vec<UserEvent>, bool), HttpError> {
    if let Some(name) = caller.params.text("name") {
        events.retain(|event| event.name == name);
    }
    for what in ["node", "service", "tag"] {
        let Some(text) = caller.params.text(what) else { continue };
        let filter = offload::run(true, || events::filter(what, text)).await??;
        events.retain(|event| {
            let fired_for = match what {
                "node" => &event.node_filter,
                "service" => &event.service_filter,
                _ => &event.tag_filter,
            };
            // An event without a filter is for everyone.
            fired_for.is_empty() || filter.is_match(fired_for)
        });
    }
    caller.visible(events, |event| Requirement::read(Resource::Event, event.name.as_str())).await
}
