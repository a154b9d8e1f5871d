//! `/v1/connect/intentions/ID`: the legacy intentions API, from before Consul 1.9.
//!
//! The ID is derived from source and destination ([`id_of`]), so every intention has one, however it was created.
//! An intention whose source was changed stores its former ID.

use lictor_types::command::IntentionDelete;
use lictor_types::intention::{ID_META_KEY, id_of};
use lictor_types::query::IntentionQuery;
use lictor_types::{Answer, ApiError, Command, Intention, Query, QueryOptions};
use serde::Serialize;

use super::acl::UUID_LENGTH;
use super::connect::{IntentionBody, service_name, set_intention};
use crate::body::JsonBody;
use crate::error::{HandlerResult, HttpError, unexpected};
use crate::extract::{Caller, PathSuffix, ReadContext, WriteContext};

#[derive(Serialize)]
#[serde(rename_all = "UPPERCASE")]
struct CreatedId {
    id: String,
}

/// `POST /v1/connect/intentions`: creates an intention; fails if it exists.
pub(crate) async fn create(ctx: WriteContext, body: JsonBody) -> HandlerResult {
    let mut body = IntentionBody::read(&body)?;
    if !body.id.is_empty() {
        return Err(ApiError::failed("ID must be empty when creating a new intention").into());
    }
    if body.source_name.is_empty() || body.destination_name.is_empty() {
        return Err(ApiError::failed("SourceName and DestinationName must be set").into());
    }
    let (source, destination) = (service_name(&body.source_name)?, service_name(&body.destination_name)?);
    refuse_duplicate(&ctx, &source, &destination).await?;
    let id = id_of(&source, &destination);
    body.meta.remove(ID_META_KEY);
    set_intention(&ctx, source, destination, body).await?;
    ctx.json(&CreatedId { id })
}

async fn refuse_duplicate(caller: &Caller, source: &str, destination: &str) -> Result<(), HttpError> {
    let query = Query::IntentionExact(IntentionQuery { source: source.into(), destination: destination.into() });
    match caller.datacenter().read(&caller.credential, query, QueryOptions::default()).await?.answer {
        Answer::Intention(None) => Ok(()),
        Answer::Intention(Some(there)) => {
            let message = format!("duplicate intention found: {source} => {destination} (ID: {})", there.id());
            Err(ApiError::failed(message).into())
        }
        _ => unexpected(),
    }
}

/// `GET /v1/connect/intentions/ID`.
pub(crate) async fn get(ctx: ReadContext, PathSuffix(id): PathSuffix) -> HandlerResult {
    if id.len() != UUID_LENGTH {
        return Err(HttpError::bad_request("failed intention lookup: index error: UUID must be 36 characters"));
    }
    let (meta, Answer::Intentions(intentions)) = ctx.read(Query::Intentions).await? else { return unexpected() };
    match with_id(intentions, &id)? {
        Some(intention) => ctx.respond(meta, &intention),
        None => Err(ApiError::not_found("Intention not found").into()),
    }
}

/// `PUT /v1/connect/intentions/ID`: updates an intention. As in Consul, its source can change and its destination cannot.
pub(crate) async fn update(ctx: WriteContext, PathSuffix(id): PathSuffix, body: JsonBody) -> HandlerResult {
    let mut body = IntentionBody::read(&body)?;
    let there = existing(&ctx, &id).await?;
    if !body.destination_name.is_empty() && !body.destination_name.eq_ignore_ascii_case(&there.destination) {
        let message = "Cannot modify Destination partition/namespace/name for an intention once it exists.";
        return Err(ApiError::failed(message).into());
    }
    let moves = !body.source_name.is_empty() && !body.source_name.eq_ignore_ascii_case(&there.source.name);
    let source = if moves { service_name(&body.source_name)? } else { there.source.name.clone() };
    if moves {
        refuse_duplicate(&ctx, &source, &there.destination).await?;
    }
    body.meta.remove(ID_META_KEY);
    if there.id() != id_of(&source, &there.destination) {
        body.meta.insert(ID_META_KEY.into(), there.id());
    }
    // These are two writes. If the second fails, the caller gets its error and both intentions exist.
    set_intention(&ctx, source, there.destination.clone(), body).await?;
    if moves {
        let former = IntentionDelete { destination: there.destination, source: there.source.name };
        ctx.write(Command::IntentionDelete(former)).await?;
    }
    ctx.json(&CreatedId { id })
}

/// `DELETE /v1/connect/intentions/ID`.
pub(crate) async fn delete(ctx: WriteContext, PathSuffix(id): PathSuffix) -> HandlerResult {
    let Intention { destination, source, .. } = existing(&ctx, &id).await?;
    ctx.write(Command::IntentionDelete(IntentionDelete { destination, source: source.name })).await?;
    ctx.json(&true)
}

async fn existing(caller: &Caller, id: &str) -> Result<Intention, HttpError> {
    let absent = || ApiError::failed(format!("Cannot modify non-existent intention: '{id}'"));
    Ok(with_id(all(caller).await?, id)?.ok_or_else(absent)?)
}

/// All intentions visible to the caller.
async fn all(caller: &Caller) -> Result<Vec<Intention>, HttpError> {
    let read = caller.datacenter().read(&caller.credential, Query::Intentions, QueryOptions::default()).await?;
    match read.answer {
        Answer::Intentions(intentions) => Ok(intentions),
        _ => unexpected(),
    }
}

/// Finds an intention by ID. Names can be crafted to collide, and a former source can be used again, so
/// an ambiguous ID is an error.
fn with_id(intentions: Vec<Intention>, id: &str) -> Result<Option<Intention>, ApiError> {
    let mut found = intentions.into_iter().filter(|it| it.id().eq_ignore_ascii_case(id));
    match (found.next(), found.next()) {
        (Some(_), Some(_)) => {
            Err(ApiError::failed("several intentions have this ID: look it up by source and destination"))
        }
        (one, _) => Ok(one),
    }
}

#[cfg(test)]
mod tests {
    use lictor_rpc::testing::at;
    use lictor_types::SourceIntention;
    use lictor_types::intention::Action;

    use super::*;
    use crate::testing::Tested;

    fn intention(source: &str, destination: &str) -> Intention {
        let source = SourceIntention { precedence: 9, ..SourceIntention::new(source, Action::Allow) };
        let (create_index, modify_index) = (lictor_types::Index(1), lictor_types::Index(1));
        Intention { destination: destination.into(), source, create_index, modify_index, meta: Default::default() }
    }

    /// The API of a datacenter with these intentions.
    fn holding(all: Vec<Intention>) -> Tested {
        let tested = Tested::responding(at(7, Answer::Intentions(Vec::new())));
        *tested.fake.told.lock() = Some(Box::new(move |query| match query {
            Query::IntentionExact(exact) => {
                let is_it = |it: &&Intention| {
                    it.source.name.eq_ignore_ascii_case(&exact.source) && it.destination == exact.destination
                };
                at(7, Answer::Intention(all.iter().find(is_it).cloned()))
            }
            _ => at(7, Answer::Intentions(all.clone())),
        }));
        tested
    }

    #[tokio::test]
    async fn legacy_api_uses_stable_ids() {
        let there = vec![intention("web", "db"), intention("web", "api")];
        let tested = holding(there);
        let id = id_of("web", "api");
        assert_eq!(id, "8b97023e-864f-878d-862d-916ee7566169", "it never changes");
        let path = format!("/v1/connect/intentions/{id}");
        let got = tested.get(&path).await;
        assert_eq!((got.status.as_u16(), got.header("x-consul-index")), (200, "7"));
        assert!(
            got.body.contains(&format!("\"ID\":\"{id}\"")) && got.body.contains("\"DestinationName\":\"api\""),
            "{}",
            got.body
        );
        assert_eq!(tested.get(&format!("/v1/connect/intentions/{}", id_of("a", "b"))).await.status, 404);
        assert_eq!(tested.get("/v1/connect/intentions/other").await.status, 400);
        let made = tested.call("POST", "/v1/connect/intentions", BODY).await;
        assert_eq!((made.status.as_u16(), made.body), (200, format!("{{\"ID\":\"{}\"}}", id_of("new", "api"))));
        let twice = tested.call("POST", "/v1/connect/intentions", &BODY.replace("new", "Web")).await;
        assert!(
            twice.status == 500 && twice.body.contains(&format!("duplicate intention found: Web => api (ID: {id})")),
            "{}",
            twice.body
        );
        assert_eq!(tested.call("PUT", &path, "{\"Action\": \"deny\"}").await.status, 200);
        assert_eq!(tested.call("PUT", &path, &BODY.replace("api", "db")).await.status, 500, "another destination");
        assert_eq!(tested.call("DELETE", &path, "").await.body, "true");
        let gone = tested.call("DELETE", "/v1/connect/intentions/other", "").await;
        assert_eq!(gone.body, "Cannot modify non-existent intention: 'other'");
    }

    #[tokio::test]
    async fn legacy_intention_has_its_own_meta() {
        let tested = holding(Vec::new());
        let body = BODY.replace('{', r#"{"Meta": {"why": "test"}, "#);
        assert_eq!(tested.call("POST", "/v1/connect/intentions", &body).await.status, 200);
        let Command::IntentionUpsert(made) = tested.fake.asked.lock().writes.remove(0).1 else {
            panic!("no intention")
        };
        assert_eq!(made.source.own_meta["why"], "test");
    }

    #[tokio::test]
    async fn changed_source_keeps_the_id() {
        let tested = holding(vec![intention("web", "api")]);
        let path = format!("/v1/connect/intentions/{}", id_of("web", "api"));
        assert_eq!(tested.call("PUT", &path, BODY).await.status, 200);
        let writes: Vec<Command> = tested.fake.asked.lock().writes.drain(..).map(|(_, command)| command).collect();
        let [Command::IntentionUpsert(made), Command::IntentionDelete(gone)] = &writes[..] else {
            panic!("{writes:?}")
        };
        assert_eq!((made.source.name.as_str(), gone.source.as_str()), ("new", "web"));
        let stored =
            Intention { source: made.source.clone(), meta: made.source.own_meta.clone(), ..intention("", "api") };
        let got = holding(vec![stored]).get(&path).await.body;
        assert!(got.contains(r#""SourceName":"new""#) && !got.contains("Meta"), "{got}");
    }

    const BODY: &str = r#"{"SourceName": "new", "DestinationName": "api", "SourceType": "consul", "Action": "allow"}"#;
}
