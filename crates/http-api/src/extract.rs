//! Request extractors: the first argument of every handler.
//!
//! [`Caller`] is for agent-local endpoints, [`ReadContext`] for datacenter reads and [`WriteContext`] for datacenter
//! writes. They parse the query string, token, consistency mode and datacenter once, so handlers do not.
//!
//! Invariants
//! - `ns`, `partition` and `sg` are rejected, and `peer` except in the catalog, so a client never gets unscoped rows for a
//!   scoped request.
//! - A blocking query holds no request body: reads never take one.
//! - Agent-local endpoints are never forwarded to another datacenter.

use std::net::IpAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::response::Response;
use futures_util::future::{Either, join_all};
use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use lictor_agent_core::acl::cache::Verdict;
use lictor_agent_core::acl::resolver::SERVER_TIMEOUT;
use lictor_rpc::datacenter::{SharedDatacenter, no_path};
use lictor_rpc::extension::{self, ExtendedAnswer, ExtendedQuery, ExtendedRead, KvCursor};
use lictor_rpc::{origin, peer_catalog};
use lictor_types::command::Effect;
use lictor_types::error::ErrorKind;
use lictor_types::rpc::{Operation, Report};
use lictor_types::transaction::TransactionOutcome;
use lictor_types::{
    Answer, ApiError, Block, Command, Consistency, Credential, Index, Near, Query, QueryOptions, Read, Requirement,
    Rows,
};
use percent_encoding::percent_decode_str;
use serde::Serialize;
use tokio::time::Instant;

use crate::cache::{self, Cached, ReadRequest, Tolerance};
use crate::endpoints::catalog::known_datacenters;
use crate::error::{HandlerResult, HttpError, unexpected};
use crate::params::Params;
use crate::routes::NameAt;
use crate::{HttpState, filter_params, json};

const X_CONSUL_TOKEN: HeaderName = HeaderName::from_static("x-consul-token");
const X_CONSUL_INDEX: HeaderName = HeaderName::from_static("x-consul-index");
const X_CONSUL_KNOWN_LEADER: HeaderName = HeaderName::from_static("x-consul-knownleader");
const X_CONSUL_LAST_CONTACT: HeaderName = HeaderName::from_static("x-consul-lastcontact");
const X_CONSUL_CONSISTENCY: HeaderName = HeaderName::from_static("x-consul-effective-consistency");
const X_CONSUL_BACKEND: HeaderName = HeaderName::from_static("x-consul-query-backend");
const X_CONSUL_FILTERED: HeaderName = HeaderName::from_static("x-consul-results-filtered-by-acls");
/// Header capacity reserved for a read response: the usual headers plus a few optional ones.
const HEADERS: usize = 12;

/// Path prefix of the agent-local endpoints.
const AGENT_PREFIX: &str = "/v1/agent/";
/// Implicitly `?cached`, as in Consul: proxies need the roots during an outage too.
const AGENTS_ROOTS: &str = "/v1/agent/connect/ca/roots";

/// The caller's token and query parameters.
pub(crate) struct Caller {
    pub(crate) state: Arc<HttpState>,
    pub(crate) credential: Credential,
    pub(crate) params: Params,
    /// The target datacenter and its name, if it is not the local one.
    remote: Option<(String, SharedDatacenter)>,
}

/// Marks a request whose endpoint accepts `?peer`.
#[derive(Clone, Copy)]
pub(crate) struct AcceptsPeer;

/// A datacenter's name and its response.
type FromOther = (String, Result<Report, ApiError>);

/// The context of a datacenter read.
pub(crate) struct ReadContext {
    caller: Caller,
    pub(crate) freshness: QueryOptions,
    max_stale: Option<Duration>,
    /// Set if the client accepts a cached response.
    tolerance: Option<Tolerance>,
    near: Option<Near>,
    /// The address that the request came from.
    pub(crate) client: Option<IpAddr>,
}

/// The context of a datacenter write.
pub(crate) struct WriteContext(Caller);

/// The percent-decoded rest of the path after the route's prefix. May be empty.
pub(crate) struct PathSuffix(pub(crate) String);

impl Caller {
    fn new(parts: &Parts, state: &Arc<HttpState>) -> Result<Self, ApiError> {
        let params = Params::parse(parts.uri.query())?;
        refuse_unsupported(&params, parts)?;
        let credential = credential(&params, &parts.headers).unwrap_or_else(|| state.agent.tokens.default());
        Ok(Self { state: state.clone(), credential, params, remote: None })
    }

    /// Creates a caller that targets the datacenter named in the query string.
    fn of_datacenter(parts: &Parts, state: &Arc<HttpState>) -> Result<Self, ApiError> {
        let caller = Self::new(parts, state)?;
        let name = caller.params.text("datacenter").or_else(|| caller.params.text("dc")).unwrap_or_default().to_owned();
        let caller = caller.toward(&name)?;
        if caller.remote.is_some() && parts.uri.path().starts_with(AGENT_PREFIX) {
            return Err(no_path());
        }
        let Some(peer) = caller.params.text("peer") else { return Ok(caller) };
        // The name is part of the cache's key, and no datacenter has one like it.
        let name = format!("{}/{peer}", caller.datacenter_name());
        Ok(Self { remote: Some((name, peer_catalog::of(caller.datacenter(), peer))), ..caller })
    }

    /// Retargets the caller to `datacenter`. An empty name changes nothing.
    fn toward(self, datacenter: &str) -> Result<Self, ApiError> {
        if datacenter.is_empty() || datacenter.eq_ignore_ascii_case(self.datacenter_name()) {
            return Ok(self);
        }
        let agent = &self.state.agent;
        let remote = if datacenter.eq_ignore_ascii_case(&agent.identity.datacenter) {
            None
        } else {
            Some((datacenter.to_owned(), agent.datacenter_named(datacenter)?))
        };
        Ok(Self { remote, ..self })
    }

    /// The target datacenter.
    pub(crate) fn datacenter(&self) -> &SharedDatacenter {
        self.remote.as_ref().map_or(&self.state.agent.datacenter, |(_, datacenter)| datacenter)
    }

    /// The target datacenter's name.
    pub(crate) fn datacenter_name(&self) -> &str {
        self.remote.as_ref().map_or(&self.state.agent.identity.datacenter, |(name, _)| name)
    }

    /// JSON with status 200.
    pub(crate) fn json<T: Serialize + ?Sized>(&self, value: &T) -> HandlerResult {
        self.json_with(StatusCode::OK, value)
    }

    /// JSON with a status.
    pub(crate) fn json_with<T: Serialize + ?Sized>(&self, status: StatusCode, value: &T) -> HandlerResult {
        let is_pretty = self.is_pretty();
        let mut bytes = json::to_bytes(value, is_pretty).map_err(unwritable)?;
        if is_pretty {
            bytes.push(b'\n');
        }
        let mut response = Response::new(bytes.into());
        *response.status_mut() = status;
        Ok(response)
    }

    /// Whether to pretty-print the response.
    pub(crate) fn is_pretty(&self) -> bool {
        self.params.has("pretty") || self.state.agent.identity.dev
    }

    /// Checks each requirement and returns the denials in the same order.
    pub(crate) async fn denials(&self, requirements: Vec<Requirement>) -> Result<Verdict, HttpError> {
        if self.remote.is_some() {
            // The token may resolve differently in the remote datacenter, or not at all.
            let Report::Authorized(denials) = self.operate(Operation::Authorize(requirements)).await? else {
                return unexpected();
            };
            return Ok(denials);
        }
        Ok(self.state.acl.denials(&self.credential, requirements).await?)
    }

    /// Filters `rows` by the permission that each one needs. Also returns whether any row was removed, which only
    /// callers with a token may learn.
    pub(crate) async fn visible<T>(
        &self,
        rows: Vec<T>,
        needed: impl Fn(&T) -> Requirement,
    ) -> Result<(Vec<T>, bool), HttpError> {
        let denials = self.denials(rows.iter().map(needed).collect()).await?;
        let filtered = denials.iter().any(Option::is_some) && !self.credential.is_anonymous();
        let visible = rows.into_iter().zip(denials).filter(|(_, denial)| denial.is_none());
        Ok((visible.map(|(row, _)| row).collect(), filtered))
    }

    /// A JSON response for an agent-local list, without the other query headers. `filtered` comes from
    /// [`Self::visible`].
    pub(crate) fn json_list<T: Serialize>(&self, rows: &T, filtered: bool) -> HandlerResult {
        let mut response = self.json(rows)?;
        if filtered {
            response.headers_mut().insert(X_CONSUL_FILTERED, HeaderValue::from_static("true"));
        }
        Ok(response)
    }

    /// Fails unless the caller has this permission.
    pub(crate) async fn require(&self, requirement: Requirement) -> Result<(), HttpError> {
        Ok(self.state.acl.require(&self.credential, requirement).await?)
    }

    /// Like [`Self::operate`] with a short timeout, for data that the response can omit.
    pub(crate) async fn operate_soon(&self, operation: Operation) -> Result<Report, HttpError> {
        let call = self.operate(operation);
        let late = || HttpError(ApiError::new(ErrorKind::NoLeader, "no server answered in time"));
        tokio::time::timeout(SERVER_TIMEOUT, call).await.unwrap_or_else(|_| Err(late()))
    }

    /// Runs an operation: an RPC that is neither a read nor a write.
    pub(crate) async fn operate(&self, operation: Operation) -> Result<Report, HttpError> {
        Ok(self.datacenter().operate(&self.credential, operation).await?)
    }

    /// Runs an operation concurrently in every datacenter except the target, and returns the responses by name.
    pub(crate) async fn operate_in_others(&self, operation: Operation) -> Result<Vec<FromOther>, HttpError> {
        let calls = known_datacenters(self).await?.into_iter().map(|map| map.datacenter).map(async |name| {
            let result = match self.state.agent.datacenter_named(&name) {
                Ok(datacenter) => datacenter.operate(&self.credential, operation.clone()).await,
                Err(error) => Err(error),
            };
            (name, result)
        });
        // The first entry is the target datacenter.
        Ok(join_all(calls.skip(1)).await)
    }
}

impl WriteContext {
    /// Retargets the write to the datacenter named in its body. An empty name changes nothing.
    pub(crate) fn toward(self, datacenter: &str) -> Result<Self, ApiError> {
        Ok(Self(self.0.toward(datacenter)?))
    }

    /// Unwraps the caller.
    pub(crate) fn into_caller(self) -> Caller {
        self.0
    }

    /// Applies a command and returns whether it took effect.
    pub(crate) async fn write(&self, command: Command) -> Result<bool, HttpError> {
        match self.effect(command).await? {
            Effect::Applied | Effect::Unassigned(_) => Ok(true),
            Effect::NotApplied => Ok(false),
            Effect::Transaction(outcome) => Ok(outcome.errors.is_empty()),
            Effect::Refused(error) => Err(error.into()),
        }
    }

    /// Applies a command and returns its effect. A rejected command is an error.
    pub(crate) async fn effect(&self, command: Command) -> Result<Effect, HttpError> {
        match self.datacenter().write(&self.credential, command).await?.effect {
            Effect::Refused(error) => Err(error.into()),
            effect => Ok(effect),
        }
    }

    /// Applies a transaction and returns its outcome.
    pub(crate) async fn transact(&self, command: Command) -> Result<TransactionOutcome, HttpError> {
        match self.datacenter().write(&self.credential, command).await?.effect {
            Effect::Transaction(outcome) => Ok(*outcome),
            Effect::Refused(error) => Err(error.into()),
            Effect::Applied | Effect::NotApplied | Effect::Unassigned(_) => unexpected(),
        }
    }
}

impl Deref for WriteContext {
    type Target = Caller;
    fn deref(&self) -> &Caller {
        &self.0
    }
}

impl Deref for ReadContext {
    type Target = Caller;
    fn deref(&self) -> &Caller {
        &self.caller
    }
}

impl ReadContext {
    /// Runs a query with the request's consistency mode and blocking options.
    pub(crate) fn read(&self, query: Query) -> impl Future<Output = Result<(Meta, Answer), HttpError>> {
        self.read_as(query, self.freshness)
    }

    /// Like [`Self::read`], for an extended query. `None` from servers that do not know it, after blocking on the CA
    /// roots, which every token may read.
    pub(crate) async fn inquire(&self, query: ExtendedQuery) -> Result<(Meta, Option<ExtendedAnswer>), HttpError> {
        let read = match self.datacenter().inquire(&self.credential, query, self.freshness).await {
            Err(error) if error == extension::unsupported() => {
                return Ok((self.read(Query::CaRoots).await?.0, None));
            }
            read => read?,
        };
        Ok((Meta::from_extended(&read, self.freshness.consistency, &self.credential), Some(read.answer)))
    }

    /// Reads the first page of a KV listing, and the cursor of the next, without blocking.
    pub(crate) async fn read_first_page(&self, query: &Query) -> Result<(Meta, Answer, Option<KvCursor>), HttpError> {
        // The default mode satisfies any `max_stale`.
        let is_bounded = self.max_stale.is_some() && self.freshness.consistency == Consistency::Stale;
        let consistency = if is_bounded { Consistency::Default } else { self.freshness.consistency };
        let page = ExtendedQuery::KvPage(Box::new(query.clone()), None, Index(0));

        let read =
            match self.datacenter().inquire(&self.credential, page, QueryOptions { consistency, block: None }).await {
                // A server of 0.5.0, or one that relays.
                Err(error) if error == extension::unsupported() => {
                    return self.read_now(query.clone()).await.map(|(meta, answer)| (meta, answer, None));
                }
                read => read?,
            };

        let meta = Meta::from_extended(&read, consistency, &self.credential);
        let ExtendedAnswer::KvPage(answer, cursor) = read.answer else { return unexpected() };
        Ok((meta, *answer, cursor))
    }

    /// Like [`Self::read`], and applies `filter`, `near` and `merge-central-config`.
    pub(crate) async fn read_filtered(&self, query: Query) -> Result<(Meta, Answer), HttpError> {
        self.read(filter_params::choosing(&self.params, self.near.clone(), query)?).await
    }

    /// Runs a query with the request's consistency mode, without blocking.
    pub(crate) async fn read_now(&self, query: Query) -> Result<(Meta, Answer), HttpError> {
        self.read_as(query, QueryOptions { block: None, ..self.freshness }).await
    }

    fn read_as(
        &self,
        query: Query,
        freshness: QueryOptions,
    ) -> impl Future<Output = Result<(Meta, Answer), HttpError>> {
        let Some(limit) = self.max_stale.filter(|_| freshness.consistency == Consistency::Stale) else {
            return Either::Left(self.read_once(query, freshness));
        };
        // Box this rare path so that it does not enlarge every read's future.
        Either::Right(Box::pin(async move {
            let (meta, answer) = self.read_once(query.clone(), freshness).await?;
            if u128::from(meta.last_contact_millis) <= limit.as_millis() {
                return Ok((meta, answer));
            }
            self.read_once(query, QueryOptions { consistency: Consistency::Default, ..freshness }).await
        }))
    }

    /// A server returns at once for an index beyond its state, so that agents notice a rebuilt cluster. HTTP clients
    /// expect to wait, as with Consul, so the read then blocks from the current index for the remaining time.
    async fn read_once(&self, mut query: Query, mut freshness: QueryOptions) -> Result<(Meta, Answer), HttpError> {
        let begun = Instant::now();
        let mut retry = freshness.block.map(|block| Box::new((block, query.clone())));
        loop {
            let (meta, answer) = self.read_through_cache(query, freshness).await?;
            let Some((block, again)) = retry.take().map(|retry| *retry) else { return Ok((meta, answer)) };
            let (after, left) = (meta.index.max(Index(1)), block.wait().saturating_sub(begun.elapsed()));
            if after >= block.after || left.is_zero() {
                return Ok((meta, answer));
            }
            (query, freshness.block) = (again, Some(Block { after, wait_millis: left.as_millis() as u64 }));
        }
    }

    async fn read_through_cache(&self, query: Query, freshness: QueryOptions) -> Result<(Meta, Answer), HttpError> {
        let is_cacheable = freshness.consistency != Consistency::Consistent && cache::is_cacheable(&query);
        // Policy that the servers withhold must not reach another request.
        let Some(tolerance) = self.tolerance.filter(|_| is_cacheable && !origin::current().reads_unsynced_policy)
        else {
            let read = self.datacenter().read(&self.credential, query, freshness).await?;
            return Ok(Meta::split(read, freshness.consistency, &self.credential));
        };
        let request = ReadRequest {
            datacenter_name: self.datacenter_name().to_owned(),
            datacenter: Arc::clone(self.datacenter()),
            credential: self.credential.clone(),
            query,
            freshness,
        };
        let (read, cached) = Box::pin(self.state.cache.read(request, tolerance, &self.state.agent.tasks)).await?;
        let (meta, answer) = Meta::split(read, freshness.consistency, &self.credential);
        Ok((Meta { cached: Some(cached), ..meta }, answer))
    }

    /// A JSON response with the query headers.
    pub(crate) fn respond<T: Serialize + ?Sized>(&self, meta: Meta, value: &T) -> HandlerResult {
        let Some(peer) = self.params.text("peer") else { return Ok(meta.onto(self.json(value)?)) };

        let mut rows = serde_json::to_value(value).map_err(unwritable)?;
        crate::imports::complete(&mut rows, &peer.to_ascii_lowercase());
        Ok(meta.onto(self.json(&rows)?))
    }

    /// Like [`Self::respond`], for rows shared by many readers: they are serialized once.
    pub(crate) fn respond_shared<T: Serialize>(&self, meta: Meta, rows: &Rows<T>) -> HandlerResult {
        if self.is_pretty() || self.params.has("peer") {
            return self.respond(meta, &**rows);
        }
        let bytes = rows.written(|rows| json::to_bytes(rows, false)).map_err(unwritable)?;
        Ok(meta.onto(Response::new(bytes.into())))
    }

    /// An empty 404 with the query headers.
    pub(crate) fn absent(meta: Meta) -> Response {
        let mut response = Response::default();
        *response.status_mut() = StatusCode::NOT_FOUND;
        meta.onto(response)
    }
}

/// The query metadata of a response.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Meta {
    pub(crate) index: Index,
    pub(crate) known_leader: bool,
    pub(crate) last_contact_millis: u64,
    consistency: Consistency,
    cached: Option<Cached>,
    /// ACLs removed some rows. Set only for callers with a token.
    pub(crate) filtered: bool,
}

impl Meta {
    fn split(read: Read, consistency: Consistency, credential: &Credential) -> (Self, Answer) {
        let meta = Self {
            index: read.index,
            known_leader: read.known_leader,
            last_contact_millis: read.last_contact_millis,
            consistency,
            cached: None,
            filtered: read.filtered_by_acls && !credential.is_anonymous(),
        };
        (meta, read.answer)
    }

    fn from_extended(read: &ExtendedRead, consistency: Consistency, credential: &Credential) -> Self {
        let ExtendedRead { index, filtered_by_acls, last_contact_millis, known_leader, .. } = *read;
        let filtered = filtered_by_acls && !credential.is_anonymous();
        Self { index, known_leader, last_contact_millis, consistency, cached: None, filtered }
    }

    /// Consul's name for the consistency mode.
    pub(crate) fn consistency_name(&self) -> &'static str {
        match self.consistency {
            Consistency::Default => "leader",
            Consistency::Consistent => "consistent",
            Consistency::Stale => "stale",
        }
    }

    /// Merges the metadata of two reads. Keeps the lower index, so that no change is missed.
    pub(crate) fn with(self, other: Self) -> Self {
        Self {
            index: self.index.min(other.index),
            known_leader: self.known_leader && other.known_leader,
            last_contact_millis: self.last_contact_millis.max(other.last_contact_millis),
            filtered: self.filtered || other.filtered,
            ..self
        }
    }

    /// Adds Consul's query headers except the index, for reads that cannot block.
    pub(crate) fn onto_without_index(self, response: Response) -> Response {
        let mut response = self.onto(response);
        response.headers_mut().remove(X_CONSUL_INDEX);
        response
    }

    /// Adds Consul's query headers.
    pub(crate) fn onto(self, mut response: Response) -> Response {
        let headers = response.headers_mut();
        let consistency = self.consistency_name();
        headers.reserve(HEADERS);
        // A client that gets index 0 would never block again.
        headers.insert(X_CONSUL_INDEX, self.index.0.max(1).into());
        headers
            .insert(X_CONSUL_KNOWN_LEADER, HeaderValue::from_static(if self.known_leader { "true" } else { "false" }));
        let last_contact = match self.last_contact_millis {
            // On the leader, without an allocation.
            0 => const { HeaderValue::from_static("0") },
            millis => millis.into(),
        };
        headers.insert(X_CONSUL_LAST_CONTACT, last_contact);
        headers.insert(X_CONSUL_CONSISTENCY, HeaderValue::from_static(consistency));
        headers.insert(X_CONSUL_BACKEND, HeaderValue::from_static("blocking-query"));
        if let Some(cached) = self.cached {
            cached.onto(headers);
        }
        if self.filtered {
            headers.insert(X_CONSUL_FILTERED, HeaderValue::from_static("true"));
        }
        response
    }
}

/// Sets only `X-Consul-Index`, for agent-local responses.
pub(crate) fn mark_index(response: &mut Response, index: Index) {
    response.headers_mut().insert(X_CONSUL_INDEX, index.0.max(1).into());
}

pub(crate) fn unwritable(error: serde_json::Error) -> HttpError {
    HttpError(ApiError::failed(format!("failed to encode the response as JSON: {error}")))
}

/// `?token`, then `X-Consul-Token`, then `Authorization: Bearer`.
fn credential(params: &Params, headers: &HeaderMap) -> Option<Credential> {
    let header = |name: &HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
    let bearer = || {
        let (scheme, token) = header(&AUTHORIZATION)?.trim().split_once(' ')?;
        scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
    };
    params
        .text("token")
        .or_else(|| header(&X_CONSUL_TOKEN).filter(|token| !token.is_empty()))
        .or_else(bearer)
        .filter(|token| !token.is_empty())
        .map(Credential::new)
}

fn refuse_unsupported(params: &Params, Parts { headers, extensions, .. }: &Parts) -> Result<(), ApiError> {
    const ENTERPRISE: [(&str, &str, &str); 2] =
        [("ns", "X-Consul-Namespace", "Namespaces"), ("partition", "X-Consul-Partition", "Partitions")];
    for (parameter, header, noun) in ENTERPRISE {
        let of = |what: String| {
            Err(ApiError::bad_request(format!("Invalid {what} - {noun} are a Consul Enterprise feature")))
        };
        if headers.iter().any(|(name, value)| name == header && !value.is_empty()) {
            return of(format!("header: {header:?}"));
        }
        if params.text(parameter).is_some() {
            return of(format!("query parameter: {parameter:?}"));
        }
    }
    for parameter in ["peer", "sg"] {
        if params.text(parameter).is_some() && (parameter != "peer" || extensions.get::<AcceptsPeer>().is_none()) {
            return Err(ApiError::bad_request(format!(
                "?{parameter} is not supported here; omit it and filter the results in the client"
            )));
        }
    }
    Ok(())
}

impl FromRequestParts<Arc<HttpState>> for Caller {
    type Rejection = HttpError;
    async fn from_request_parts(parts: &mut Parts, state: &Arc<HttpState>) -> Result<Self, HttpError> {
        Ok(Self::new(parts, state)?)
    }
}

impl FromRequestParts<Arc<HttpState>> for WriteContext {
    type Rejection = HttpError;
    async fn from_request_parts(parts: &mut Parts, state: &Arc<HttpState>) -> Result<Self, HttpError> {
        Ok(Self(Caller::of_datacenter(parts, state)?))
    }
}

impl FromRequestParts<Arc<HttpState>> for ReadContext {
    type Rejection = HttpError;
    async fn from_request_parts(parts: &mut Parts, state: &Arc<HttpState>) -> Result<Self, HttpError> {
        let caller = Caller::of_datacenter(parts, state)?;
        // Agent-local decisions, such as authorization and leaf issuance, never use cached data.
        let path = parts.uri.path();
        let is_cached = path == AGENTS_ROOTS || caller.params.has("cached") && !path.starts_with(AGENT_PREFIX);
        let mut tolerance = Some(Tolerance::of(&parts.headers)?).filter(|_| is_cached && state.has_cache());
        let mut freshness = caller.params.freshness(&state.limits(), &*state.agent.rng)?;
        let mut max_stale = caller.params.max_stale()?;
        // Only the client's own `max_stale` applies to the cache; `discovery_max_stale` selects which server responds.
        if let Some(tolerance) = &mut tolerance {
            tolerance.max_stale = max_stale.filter(|limit| !limit.is_zero());
        }
        if max_stale.is_none() && freshness.consistency == Consistency::Default && !caller.params.has("leader") {
            max_stale = state.discovery_max_stale(path);
        }
        // `max_stale` implies that any server may respond.
        if max_stale.is_some_and(|limit| !limit.is_zero()) && freshness.consistency == Consistency::Default {
            freshness.consistency = Consistency::Stale;
        }
        let here = &caller.state.agent.identity.node_name;
        let client = filter_params::client_address(parts);
        let near = filter_params::near(&caller.params, here, client);
        Ok(Self { caller, freshness, max_stale, tolerance, near, client })
    }
}

impl FromRequestParts<Arc<HttpState>> for PathSuffix {
    type Rejection = HttpError;
    async fn from_request_parts(parts: &mut Parts, _: &Arc<HttpState>) -> Result<Self, HttpError> {
        let path = parts.uri.path();
        let name = parts.extensions.get::<NameAt>().map_or("", |at| &path[at.0..]);
        let decoded = percent_decode_str(name).decode_utf8();
        let decoded =
            decoded.map_err(|error| HttpError::bad_request(format!("the path is not valid UTF-8: {error}")))?;
        Ok(Self(decoded.into_owned()))
    }
}
