//! Resolves one packet: validates the query, reads from the datacenter and builds the response.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryFutureExt;
use hickory_proto::op::{Edns, Message, MessageType, Metadata, OpCode, Query as DnsQuery, ResponseCode};
use hickory_proto::rr::rdata::opt::{ClientSubnet, EdnsCode, EdnsOption};
use hickory_proto::rr::{DNSClass, Name, RecordType};
use lictor_agent_core::Agent;
use lictor_agent_core::prepared_query::finish;
use lictor_config::{Config, DnsConfig};
use lictor_rpc::datacenter::{SharedDatacenter, is_no_path, unexpected_answer};
use lictor_types::error::ErrorKind;
use lictor_types::prepared_query::PreparedQueryExecute;
use lictor_types::query::ServiceQuery;
use lictor_types::rpc::{Operation, Report};
use lictor_types::{
    Answer, ApiError, CheckServiceNode, Consistency, Credential, Index, NodeName, Query, QueryOptions, Read, Rows,
    ServiceName, duration,
};
use tokio::time::Instant;

use crate::answer::{Sections, Subject};
use crate::cache::CacheValidity;
use crate::handler::{DnsHandler, SERVER_TIMEOUT, Shared};
use crate::name::{Descendants, QueryTarget, Question, pointer};
use crate::packet::{self, HEADER_BYTES};
use crate::truncate::{Room, Style, encode, fit};
use crate::{cname, recurse};

/// Query timeout. Resolvers wait 5 s (resolv.conf(5)), so an earlier failure lets them try the next name server.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(4);
/// Responses count as stale once the server has had no leader contact for this long.
pub(crate) const STALE_AFTER: Duration = Duration::from_secs(5);
/// Name servers in an answer.
const NAME_SERVERS_MAX: usize = 3;
/// The service that every server is an instance of.
const SERVERS: &str = "consul";

/// The domains that we answer for.
#[derive(Clone, Debug)]
pub(crate) struct Zones {
    /// The longest first, so that a domain inside another one wins.
    own: Vec<Name>,
    /// The primary domain, for PTR responses.
    first: Option<Name>,
    /// The host's search domains.
    searched: Vec<Name>,
}

impl Zones {
    /// Collects the configured domains, skipping invalid ones, which configuration validation has already rejected.
    /// `resolv_conf` is the content of the host's `resolv.conf`.
    pub(crate) fn of(agent: &Agent, resolv_conf: &str) -> Self {
        let config = agent.config.load();
        let dns = &config.dns;
        let named = [Some(dns.domain.as_str()), dns.alt_domain.as_deref()];
        let mut own = absolute(named.into_iter().flatten());
        let first = own.first().cloned();
        own.sort_by_key(|zone| std::cmp::Reverse(zone.num_labels()));
        let searched = resolv_conf.lines().filter_map(|line| {
            let mut fields = line.split_whitespace();
            matches!(fields.next(), Some("search" | "domain")).then_some(fields)
        });
        Self { own, first, searched: absolute(searched.flatten()) }
    }

    pub(crate) fn holding(&self, name: &Name) -> Option<&Name> {
        self.own.iter().find(|zone| zone.zone_of(name))
    }

    /// Whether `name` is one of ours with a search domain appended. Because of `ndots`, a pod tries each of our names
    /// in all of its search domains first. A foreign name that merely contains our domain's label does not match.
    fn is_searched(&self, DnsQuery { name, query_type, .. }: &DnsQuery, anywhere: bool) -> bool {
        let appended = |labels: usize| {
            let rest = name.trim_to(usize::from(name.num_labels()).saturating_sub(labels));
            // A pod in another namespace appends its own namespace first.
            let is_namespace = rest.iter().nth(1) == Some(b"svc") && self.searched.contains(&rest.base_name());
            anywhere || is_namespace || self.searched.contains(&rest)
        };
        let labels: Vec<&[u8]> = name.iter().collect();
        self.own.iter().any(|zone| {
            let zone: Vec<&[u8]> = zone.iter().collect();
            // Leave at least one label for the name and one for the search domain.
            (1..labels.len().saturating_sub(zone.len())).any(|at| {
                let same = |(one, two): (&&[u8], &&[u8])| one.eq_ignore_ascii_case(two);
                labels[at..at + zone.len()].iter().zip(&zone).all(same)
                    && appended(at + zone.len())
                    && Question::can_be(&labels[..at], *query_type)
            })
        })
    }
}

fn absolute<'a>(names: impl Iterator<Item = &'a str>) -> Vec<Name> {
    let named = names.filter_map(|text| Name::from_ascii(text).ok());
    named
        .map(|mut name| {
            name.set_fqdn(true);
            name.to_lowercase()
        })
        .filter(|name| !name.is_root())
        .collect()
}

/// The transport of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// UDP, with a cap on the response size in bytes that overrides the client's payload size.
    Udp(usize),
    /// TCP.
    Tcp,
}

impl Transport {
    /// UDP, limited only by the client's payload size.
    pub const UDP: Self = Self::Udp(usize::MAX);

    /// Strips a response that still exceeds the cap, which can happen because truncation always keeps one answer. Only
    /// the question remains, and TC makes the client retry over TCP.
    pub(crate) fn bound(self, parsed: Option<&packet::ParsedQuery<'_>>, bytes: &mut Vec<u8>) {
        if let Self::Udp(most) = self
            && bytes.len() > most
        {
            packet::truncate_to_question(parsed, bytes);
        }
    }

    /// The response limits for a client with this EDNS `payload` size, if any.
    pub(crate) fn room(self, payload: Option<u16>, settings: &DnsConfig) -> Room {
        match self {
            Self::Tcp => Room::TCP,
            Self::Udp(most) => {
                let room = Room::udp(payload, settings.udp_answer_limit);
                Room { bytes: room.bytes.min(most), ..room }
            }
        }
    }
}

/// The context of one query. Its token and configuration stay fixed even if they are replaced meanwhile.
pub(crate) struct QueryContext<'a> {
    pub(crate) agent: &'a Agent,
    config: Arc<Config>,
    token: Credential,
    /// The target datacenter, if it is not the local one.
    remote: Option<SharedDatacenter>,
    /// The client's address, for answers that depend on it.
    client: Option<IpAddr>,
}

impl<'a> QueryContext<'a> {
    /// Uses the current configuration and token.
    pub(crate) fn of(agent: &'a Agent) -> Self {
        Self { agent, config: agent.config.load_full(), token: agent.tokens.dns(), remote: None, client: None }
    }

    /// Uses the configuration and token of `validity`.
    pub(crate) fn under(agent: &'a Agent, validity: &CacheValidity) -> Self {
        Self { agent, config: validity.config.clone(), token: validity.token.clone(), remote: None, client: None }
    }

    pub(crate) fn settings(&self) -> &DnsConfig {
        &self.config.dns
    }

    /// The subject for answering `query`.
    pub(crate) fn subject<'s>(&'s self, query: &'s DnsQuery, domain: &'s Name) -> Subject<'s> {
        Subject {
            name: &query.name,
            domain,
            kind: query.query_type,
            datacenter: &self.agent.identity.datacenter,
            at_wan_addresses: false,
            settings: self.settings(),
            now_seconds: self.agent.clock.unix_millis() / 1000,
        }
    }

    /// `subject`, for an answer from `datacenter`.
    fn subject_in<'s>(&self, datacenter: &'s str, subject: &Subject<'s>) -> Subject<'s> {
        let is_own = datacenter.eq_ignore_ascii_case(&self.agent.identity.datacenter);
        Subject { datacenter, at_wan_addresses: self.config.translate_wan_addresses && !is_own, ..*subject }
    }

    /// This context, targeting a remote datacenter.
    fn in_datacenter(&self, datacenter: &str) -> Result<Self, ApiError> {
        Ok(self.reading(self.agent.datacenter_named(datacenter)?))
    }

    fn reading(&self, remote: SharedDatacenter) -> Self {
        Self { config: Arc::clone(&self.config), token: self.token.clone(), remote: Some(remote), ..*self }
    }

    pub(crate) async fn query(&self, query: Query) -> Result<Answer, ApiError> {
        Ok(self.read(query).await?.answer)
    }

    async fn read(&self, query: Query) -> Result<Read, ApiError> {
        let datacenter = self.remote.as_ref().unwrap_or(&self.agent.datacenter);
        let read_at = |consistency, query| {
            let read = datacenter.read(&self.token, query, QueryOptions { consistency, block: None });
            read.inspect_ok(|read| {
                if read.filtered_by_acls {
                    self.agent.tokens.report_dns_denial();
                }
            })
        };
        if !self.settings().allow_stale {
            return read_at(Consistency::Default, query).await;
        }
        let read = read_at(Consistency::Stale, query.clone()).await?;
        let last_contact = Duration::from_millis(read.last_contact_millis);
        if last_contact <= self.settings().max_stale {
            if last_contact > STALE_AFTER {
                self.agent.figures.dns_stale.increment();
            }
            return Ok(read);
        }
        read_at(Consistency::Default, query).await
    }
}

/// The reply to a packet; none for one that must not be answered.
pub(crate) async fn reply(
    handler: &Arc<DnsHandler>,
    packet: &[u8],
    transport: Transport,
    from: Option<IpAddr>,
) -> Option<Vec<u8>> {
    reply_with(handler, packet, transport, from, None).await
}

/// Returns the response to `packet`, or `None` if it must not be answered. Uses `token`, if given, instead of the
/// agent's DNS token.
pub async fn reply_with(
    handler: &Arc<DnsHandler>,
    packet: &[u8],
    transport: Transport,
    from: Option<IpAddr>,
    token: Option<Credential>,
) -> Option<Vec<u8>> {
    let mut bytes = reply_of_any_size(handler, packet, transport, from, token).await?;
    transport.bound(packet::read(packet).as_ref(), &mut bytes);
    Some(bytes)
}

async fn reply_of_any_size(
    handler: &Arc<DnsHandler>,
    packet: &[u8],
    transport: Transport,
    from: Option<IpAddr>,
    token: Option<Credential>,
) -> Option<Vec<u8>> {
    let begin = Instant::now();
    let agent = &*handler.agent;
    let shared = match packet::read(packet) {
        // Shared responses are built with the agent's token.
        Some(parsed) if token.is_none() => handler.shared(&parsed, transport).await,
        _ => None,
    };
    let shared = match shared {
        Some(Shared::Written(bytes)) => {
            agent.figures.dns.took(begin.elapsed());
            return Some(bytes);
        }
        Some(Shared::Sections(sections)) => Some(sections),
        None => None,
    };
    let request = match Message::from_vec(packet) {
        Ok(request) => request,
        Err(error) => {
            tracing::debug!(%error, "failed to decode DNS packet");
            return malformed(packet);
        }
    };
    if request.metadata.message_type != MessageType::Query {
        return None;
    }
    let subnet = request.edns.as_ref().and_then(client_subnet);
    let own = QueryContext::of(agent);
    let client = subnet.map(|subnet| subnet.addr()).or(from);
    let ctx = QueryContext { client, token: token.unwrap_or_else(|| own.token.clone()), ..own };
    let dns = ctx.settings();
    let mut response = Message::response(request.metadata.id, request.metadata.op_code);
    response.metadata = Metadata::response_from_request(&request.metadata);
    response.metadata.recursion_available = !dns.recursors.is_empty();
    // Multiple questions are invalid, and echoing them could exceed the client's payload size.
    if let [only] = request.queries.as_slice() {
        response.queries.push(only.clone());
    }
    response.edns = request.edns.as_ref().map(echoed);
    let sections = match (shared, refused(&request)) {
        (Some(sections), None) => {
            response.metadata.authoritative = true;
            sections
        }
        (_, Some(code)) => Sections { code: Some(code), ..Sections::default() },
        (None, None) => match sections(&ctx, handler, &request, transport, &mut response.metadata).await {
            Resolution::Ours(sections) => sections,
            Resolution::Recursed(answer) => return encode(&answer, true).ok(),
        },
    };
    if let (Some(subnet), Some(edns)) = (subnet, &mut response.edns) {
        let scope = if sections.for_client { subnet.source_prefix() } else { 0 };
        let scoped_subnet = ClientSubnet::new(subnet.addr(), subnet.source_prefix(), scope);
        edns.options_mut().insert(EdnsOption::Subnet(scoped_subnet));
    }
    response.metadata.response_code = sections.code.unwrap_or(ResponseCode::NoError);
    response.answers = sections.answers;
    response.authorities = sections.authorities;
    response.additionals = sections.additionals;
    let is_reverse = request.queries.first().is_some_and(|query| query.query_type == RecordType::PTR);
    let timer = if is_reverse { &agent.figures.dns_reverse } else { &agent.figures.dns };
    timer.took(begin.elapsed());
    let room = transport.room(request.edns.as_ref().map(Edns::max_payload), dns);
    match fit(response, room, Style::of(dns)) {
        Ok(bytes) => Some(bytes),
        Err(error) => {
            tracing::warn!(%error, "failed to encode DNS response");
            let mut failed = Message::error_msg(request.metadata.id, OpCode::Query, ResponseCode::ServFail);
            failed.queries = request.queries;
            failed.to_vec().ok()
        }
    }
}

/// The query's EDNS Client Subnet option.
fn client_subnet(edns: &Edns) -> Option<ClientSubnet> {
    match edns.option(EdnsCode::Subnet) {
        Some(EdnsOption::Subnet(subnet)) => Some(*subnet),
        _ => None,
    }
}

/// The response's EDNS record, which echoes the client's payload size.
fn echoed(edns: &Edns) -> Edns {
    let mut echoed = Edns::new();
    echoed.set_max_payload(edns.max_payload());
    echoed
}

/// Where an answer comes from.
enum Resolution {
    /// Resolved locally.
    Ours(Sections),
    /// A recursor's complete response.
    Recursed(Box<Message>),
}

/// FORMERR for a query with a readable header. Anything else is dropped, so that two servers cannot respond to each
/// other forever.
fn malformed(packet: &[u8]) -> Option<Vec<u8>> {
    let head = packet.get(..HEADER_BYTES)?;
    let is_query = head[2] & 0b1000_0000 == 0;
    let id = u16::from_be_bytes([head[0], head[1]]);
    is_query.then(|| Message::error_msg(id, OpCode::Query, ResponseCode::FormErr).to_vec().ok()).flatten()
}

/// The error code for a well-formed but unsupported query.
fn refused(request: &Message) -> Option<ResponseCode> {
    if request.metadata.op_code != OpCode::Query {
        return Some(ResponseCode::NotImp);
    }
    let [query] = request.queries.as_slice() else { return Some(ResponseCode::FormErr) };
    if request.edns.as_ref().is_some_and(|edns| edns.version() > 0) {
        return Some(ResponseCode::BADVERS);
    }
    if !matches!(query.query_class, DNSClass::IN | DNSClass::ANY) {
        return Some(ResponseCode::Refused);
    }
    matches!(query.query_type, RecordType::AXFR | RecordType::IXFR).then_some(ResponseCode::NotImp)
}

async fn sections(
    ctx: &QueryContext<'_>,
    handler: &DnsHandler,
    request: &Message,
    transport: Transport,
    metadata: &mut Metadata,
) -> Resolution {
    let only = |code| Sections { code: Some(code), ..Sections::default() };
    let Some(query) = request.queries.first() else { return Resolution::Ours(only(ResponseCode::FormErr)) };
    let Some(domain) = handler.zones.holding(&query.name) else {
        return resolve_external(ctx, handler, request, transport, metadata).await;
    };
    Resolution::Ours(within(ctx, handler, query, domain, metadata).await)
}

/// Resolves a name outside our domains.
async fn resolve_external(
    ctx: &QueryContext<'_>,
    handler: &DnsHandler,
    request: &Message,
    transport: Transport,
    metadata: &mut Metadata,
) -> Resolution {
    let zones = &handler.zones;
    let code = |code| Resolution::Ours(Sections { code: Some(code), ..Sections::default() });
    let Some(query) = request.queries.first() else { return code(ResponseCode::FormErr) };
    let recursors = !ctx.settings().recursors.is_empty();
    if query.query_type == RecordType::PTR
        && let (Some(address), Some(domain)) = (pointer(&query.name), zones.first.as_ref())
    {
        let lookup = with_limit(&query.name, pointers(ctx, query, domain, address));
        // Reverse lookups of external addresses must keep working while the servers are down.
        let limit = if recursors { SERVER_TIMEOUT } else { QUERY_TIMEOUT };
        match tokio::time::timeout(limit, lookup).await.unwrap_or(Err(ResponseCode::ServFail)) {
            Ok(sections) if sections.code.is_none() || !recursors => {
                metadata.authoritative = true;
                return Resolution::Ours(sections);
            }
            Err(failed) if !recursors => return code(failed),
            Ok(_) | Err(_) => {}
        }
    }
    if zones.is_searched(query, !recursors) {
        return code(ResponseCode::NXDomain);
    }
    if !recursors {
        return code(ResponseCode::Refused);
    }
    match recurse::forward(ctx.settings(), &*ctx.agent.rng, request, transport, &handler.passed_on).await {
        Some(answer) => Resolution::Recursed(Box::new(answer)),
        None => code(ResponseCode::ServFail),
    }
}

/// A reverse lookup in the catalog.
async fn pointers(
    ctx: &QueryContext<'_>,
    query: &DnsQuery,
    domain: &Name,
    address: IpAddr,
) -> Result<Sections, ApiError> {
    let subject = ctx.subject(query, domain);
    match ctx.query(Query::AddressNames(address.to_string())).await? {
        Answer::AddressNames(names) => Ok(subject.pointers(&names)),
        _ => Err(unexpected_answer()),
    }
}

/// Runs a lookup with the query timeout and maps its errors to response codes.
pub(crate) async fn with_limit<T>(
    name: &Name,
    lookup: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ResponseCode> {
    match tokio::time::timeout(QUERY_TIMEOUT, lookup).await {
        Ok(Ok(value)) => Ok(value),
        // An ACL denial looks like NXDOMAIN.
        Ok(Err(error)) if error.kind == ErrorKind::Forbidden => Err(ResponseCode::NXDomain),
        Ok(Err(error)) => {
            tracing::warn!(%name, %error, "DNS query failed");
            Err(ResponseCode::ServFail)
        }
        Err(_) => {
            tracing::warn!(%name, timeout = ?QUERY_TIMEOUT, "DNS query timed out");
            Err(ResponseCode::ServFail)
        }
    }
}

/// Resolves a name in one of our domains.
async fn within(
    ctx: &QueryContext<'_>,
    handler: &DnsHandler,
    query: &DnsQuery,
    domain: &Name,
    metadata: &mut Metadata,
) -> Sections {
    metadata.authoritative = true;
    let subject = ctx.subject(query, domain);
    let lookup = async {
        let mut sections = resolved(ctx, &subject).await?;
        cname::follow(ctx, handler, query.query_type, &mut sections).await?;
        Ok(sections)
    };
    match with_limit(&query.name, lookup).await {
        Ok(sections) => sections,
        Err(ResponseCode::NXDomain) => subject.absent(),
        Err(code) => Sections { code: Some(code), ..Sections::default() },
    }
}

/// Looks up a name in the catalog.
pub(crate) async fn resolved(ctx: &QueryContext<'_>, subject: &Subject<'_>) -> Result<Sections, ApiError> {
    match subject.kind {
        RecordType::SOA => {
            // The SOA record can be served even while the servers are down.
            let servers = tokio::time::timeout(SERVER_TIMEOUT, name_servers(ctx, subject)).await;
            return Ok(subject.zone(&servers.ok().and_then(Result::ok).unwrap_or_default()));
        }
        RecordType::NS => return Ok(subject.zone(&name_servers(ctx, subject).await?)),
        _ => {}
    }
    let Question { target, datacenter } = Question::parse(subject.name, subject.domain, subject.kind);
    let Some(target) = target else { return Box::pin(without_lookup(ctx, subject)).await };
    let Some(named) = datacenter.filter(|named| !named.eq_ignore_ascii_case(subject.datacenter)) else {
        return catalog_records(ctx, subject, target).await;
    };
    let result = match ctx.in_datacenter(&named) {
        Ok(ctx) => catalog_records(&ctx, &ctx.subject_in(&named, subject), target).await,
        Err(error) => Err(error),
    };
    match result {
        Err(error) if is_no_path(&error) => Ok(subject.absent()),
        result => result,
    }
}

/// Answers for a name such as `service.consul`. NXDOMAIN would deny all names below it (RFC 8020).
async fn without_lookup(ctx: &QueryContext<'_>, subject: &Subject<'_>) -> Result<Sections, ApiError> {
    let exists = match Descendants::parse(subject.name, subject.domain) {
        Descendants::None => false,
        Descendants::Lookups => true,
        Descendants::InDatacenter(name) if name.eq_ignore_ascii_case(subject.datacenter) => true,
        Descendants::InDatacenter(name) => {
            // A host with our domain in its search list sends each short name here, and must not wait long for a denial.
            let listing = ctx.agent.datacenter.operate(&ctx.token, Operation::Datacenters);
            matches!(tokio::time::timeout(SERVER_TIMEOUT, listing).await, Ok(Ok(Report::Datacenters(all)))
                if all.iter().any(|known| known.datacenter.eq_ignore_ascii_case(&name)))
        }
    };

    Ok(if exists { subject.no_data() } else { subject.absent() })
}

/// Looks up `target` in the target datacenter's catalog.
async fn catalog_records(
    ctx: &QueryContext<'_>,
    subject: &Subject<'_>,
    target: QueryTarget,
) -> Result<Sections, ApiError> {
    match target {
        QueryTarget::Address(address) => Ok(subject.address(address)),
        QueryTarget::Query(name) => query(ctx, subject, name).await,
        QueryTarget::Service(_) | QueryTarget::Ingress(_) => match instances(ctx, &target).await? {
            Some((service, rows, _)) => Ok(subject.service(service.as_str(), &rows, &*ctx.agent.rng)),
            None => Ok(subject.absent()),
        },
        QueryTarget::Node(name) => node(ctx, subject, name).await,
        QueryTarget::Virtual(name) => virtual_address(ctx, subject, name).await,
        QueryTarget::OfPeer(peer, target) => {
            let ctx = ctx.reading(lictor_rpc::peer_catalog::of(&ctx.agent.datacenter, &peer));
            Box::pin(catalog_records(&ctx, subject, *target)).await
        }
        QueryTarget::VirtualOfPeer => Ok(Sections::default()),
    }
}

/// The lookup target of a name, if it refers to the local datacenter.
pub(crate) fn local_target(subject: &Subject<'_>) -> Option<QueryTarget> {
    let Question { target, datacenter } = Question::parse(subject.name, subject.domain, subject.kind);
    let is_here = datacenter.is_none_or(|datacenter| datacenter.eq_ignore_ascii_case(subject.datacenter));
    target.filter(|_| is_here)
}

/// Reads a service's instances and their index. `None` if the service name is invalid.
pub(crate) async fn instances(
    ctx: &QueryContext<'_>,
    target: &QueryTarget,
) -> Result<Option<(ServiceName, Rows<CheckServiceNode>, Index)>, ApiError> {
    let Some((service, query)) = target.instances() else { return Ok(None) };
    match ctx.read(query).await? {
        Read { answer: Answer::CheckServiceNodes(rows), index, .. } => Ok(Some((service, rows, index))),
        _ => Err(unexpected_answer()),
    }
}

async fn node(ctx: &QueryContext<'_>, subject: &Subject<'_>, name: String) -> Result<Sections, ApiError> {
    let Ok(name) = NodeName::try_from(name) else { return Ok(subject.absent()) };
    match ctx.query(Query::Node(name)).await? {
        Answer::Node(Some(node)) => Ok(subject.node(&node)),
        Answer::Node(None) => Ok(subject.absent()),
        _ => Err(unexpected_answer()),
    }
}

async fn virtual_address(ctx: &QueryContext<'_>, subject: &Subject<'_>, name: String) -> Result<Sections, ApiError> {
    let Ok(service) = ServiceName::try_from(name) else { return Ok(subject.absent()) };
    match ctx.query(Query::VirtualAddress(service)).await? {
        Answer::VirtualAddress(Some(row)) if matches!(subject.kind, RecordType::A | RecordType::ANY) => {
            Ok(subject.address(row.address().into()))
        }
        Answer::VirtualAddress(Some(_)) => Ok(subject.no_data()),
        Answer::VirtualAddress(None) => Ok(Sections::default()),
        _ => Err(unexpected_answer()),
    }
}

/// Executes a prepared query and preserves its order.
async fn query(ctx: &QueryContext<'_>, subject: &Subject<'_>, name: String) -> Result<Sections, ApiError> {
    let own = ctx.agent.identity.node_name.to_string();
    let client = ctx.client.map(|address| address.to_string());
    let execute = PreparedQueryExecute { agent: Some(own), client, ..PreparedQueryExecute::of(name) };
    match ctx.query(Query::PreparedQueryExecute(execute)).await {
        Ok(Answer::PreparedQueryFound(mut result)) => {
            let datacenter = finish(ctx.agent, subject.datacenter, &mut result, 0);
            let ttl = duration::parse(&result.dns.ttl).ok().filter(|_| !result.dns.ttl.is_empty());
            let sections = ctx.subject_in(&datacenter, subject).instance_records(
                &result.service.service,
                result.rows.iter().collect(),
                ttl,
            );
            Ok(Sections { for_client: true, ..sections })
        }
        Ok(_) => Err(unexpected_answer()),
        Err(error) if error.kind == ErrorKind::NotFound => Ok(subject.absent()),
        Err(error) => Err(error),
    }
}

/// A random sample of healthy servers, for NS records.
async fn name_servers(ctx: &QueryContext<'_>, subject: &Subject<'_>) -> Result<Vec<(String, IpAddr)>, ApiError> {
    let Ok(service) = SERVERS.parse::<ServiceName>() else { return Ok(Vec::new()) };
    let query = Query::HealthService(ServiceQuery::all(service));
    let Answer::CheckServiceNodes(rows) = ctx.query(query).await? else {
        return Err(unexpected_answer());
    };
    let mut servers: Vec<_> = subject
        .usable(&rows)
        .into_iter()
        .filter_map(|row| Some((row.node.name.as_str().to_owned(), row.node.address.parse().ok()?)))
        .collect();
    lictor_runtime::shuffle(&mut servers, &*ctx.agent.rng);
    servers.truncate(NAME_SERVERS_MAX);
    Ok(servers)
}
