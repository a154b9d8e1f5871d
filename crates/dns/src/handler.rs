//! The DNS handler shared by all sockets: cache lookup and response building.
//!
//! ```text
//! packet ─> cached? ─yes─> write
//!             └─no─> read rows ─> records ─> encode ─> cache (local state only) ─> write
//! ```
//!
//! With local state, a response stays cached until the state changes. It is then revalidated, and reused if its rows
//! are unchanged. Responses for services in use are rebuilt when their rows change: see the `prefetch` module.
//!
//! With remote state, every query goes to a server, and concurrent queries share one RPC. While no server responds, the
//! last response is served, up to `dns_config.max_stale`. `dns_config.use_cache` and `cache_max_age` trade freshness
//! for fewer RPCs. The number of queries waiting on unresponsive servers is limited, so the sockets keep serving
//! others.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use hickory_proto::op::{Query as DnsQuery, ResponseCode};
use hickory_proto::rr::{Name, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder};
use lictor_agent_core::Agent;
use lictor_types::ApiError;
use lictor_types::error::ErrorKind;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::answer::{Sections, Subject};
use crate::cache::{CacheEntry, CacheValidity, ResponseCache};
use crate::encoded::{EncodeOptions, EncodedResponse, Scratch};
use crate::name::QueryTarget;
use crate::prefetch::Prefetcher;
use crate::recurse::UnderWay;
use crate::resolve::{
    QUERY_TIMEOUT, QueryContext, STALE_AFTER, Transport, Zones, instances, local_target, resolved, with_limit,
};
use crate::sample::Source;
use crate::serve::QUERIES_MAX;
use crate::singleflight::Singleflight;
use crate::truncate::Style;
use crate::{cname, packet};

/// How long to wait for the servers before falling back to the last response or to the recursors.
pub(crate) const SERVER_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum queries waiting on servers after a failed read. Further queries immediately get the last response, or
/// SERVFAIL.
pub(crate) const OUTAGE_WAITERS_MAX: usize = QUERIES_MAX / 4;

/// State shared by all of an agent's DNS sockets.
pub struct DnsHandler {
    pub(crate) agent: Arc<Agent>,
    pub(crate) zones: Zones,
    pub(crate) cache: ResponseCache,
    pub(crate) prefetcher: Prefetcher,
    flights: Singleflight<SharedResponse>,
    /// The last responses from the servers, for use during an outage.
    last: ResponseCache,
    /// Whether the most recent server read failed.
    is_outage: AtomicBool,
    /// Permits for queries that wait during an outage.
    waiting: Semaphore,
    /// Monotonic epoch for ages in `last`. With the wall clock, setting it back would keep entries fresh.
    begun: Instant,
    /// Queries in flight to recursors.
    pub(crate) passed_on: UnderWay,
}

/// A result shared by all clients that sent the same question.
#[derive(Clone)]
enum SharedResponse {
    /// A pre-encoded response.
    Prepared(Arc<CacheEntry>),
    /// Records that cannot be pre-encoded, such as CNAME chains.
    Records(Arc<Sections>),
    /// A failure, with its response code.
    Failed(ResponseCode),
}

/// A shared result, adapted to one client.
pub(crate) enum Shared {
    /// A complete message.
    Written(Vec<u8>),
    /// Records that still need encoding.
    Sections(Sections),
}

impl DnsHandler {
    /// Creates the handler for `agent`. `resolv_conf` is the content of the host's `resolv.conf`, for its search
    /// domains.
    pub fn of(agent: &Arc<Agent>, resolv_conf: &str) -> Arc<Self> {
        let zones = Zones::of(agent, resolv_conf);
        Arc::new(Self {
            agent: Arc::clone(agent),
            zones,
            cache: ResponseCache::default(),
            prefetcher: Prefetcher::default(),
            flights: Singleflight::default(),
            last: ResponseCache::default(),
            is_outage: AtomicBool::new(false),
            waiting: Semaphore::new(OUTAGE_WAITERS_MAX),
            begun: Instant::now(),
            passed_on: UnderWay::default(),
        })
    }

    /// The conditions that a cached response must meet now, or `None` if the cache must be bypassed.
    pub(crate) fn validity(&self) -> Option<CacheValidity> {
        let config = self.agent.config.load_full();
        if !config.dns.allow_stale {
            return None;
        }
        let token = self.agent.tokens.dns();
        let state = self.agent.datacenter.standing(&token)?;
        let (version, is_stale) = (state.version, state.last_contact > STALE_AFTER);
        let is_right = state.last_contact <= config.dns.max_stale;
        is_right.then_some(CacheValidity { config, token, version, removals: 0, is_stale })
    }

    /// Writes the cached response to `query` if it is valid under `validity`, which must be read after the query
    /// arrived.
    pub(crate) fn write_cached(
        self: &Arc<Self>,
        query: &packet::ParsedQuery<'_>,
        validity: &CacheValidity,
        transport: Transport,
        scratch: &mut Scratch,
        out: &mut Vec<u8>,
    ) -> bool {
        let room = transport.room(query.payload, &validity.config.dns);
        let write = |answer: &CacheEntry| {
            answer.prepared.write(query, room, self.serial(), &*self.agent.rng, scratch, out);
            answer.note_use()
        };
        let key = query.key();
        let Some(is_news) = self.cache.get(key.bytes(), validity, write) else { return false };
        if is_news {
            self.follow(key.bytes());
        }
        if validity.is_stale {
            self.agent.figures.dns_stale.increment();
        }
        transport.bound(Some(query), out);
        true
    }

    /// Approximate cache size in bytes.
    #[cfg(test)]
    pub(crate) fn cache_bytes(&self) -> usize {
        self.cache.bytes()
    }

    /// The zone's serial number: Unix time in seconds, which may wrap (RFC 1982).
    fn serial(&self) -> u32 {
        (self.agent.clock.unix_millis() / 1000) as u32
    }

    /// Answers `query` if its response can be shared: a lookup of a local node or service.
    pub(crate) async fn shared(
        self: &Arc<Self>,
        query: &packet::ParsedQuery<'_>,
        transport: Transport,
    ) -> Option<Shared> {
        let mut out = Vec::new();
        let validity = self.validity();
        if let Some(validity) = &validity
            && self.write_cached(query, validity, transport, &mut Scratch::default(), &mut out)
        {
            return Some(Shared::Written(out));
        }
        let key = query.key();
        let lookup = self.decode_local_lookup(key.bytes())?;
        if let Some(validity) = validity.as_ref().filter(|_| transport != Transport::Tcp)
            && let Some(older) = self.cache.older(key.bytes(), validity)
            && let Some(source) = &older.source
        {
            let room = transport.room(query.payload, &validity.config.dns);
            if let Some(sample) = self.sampled(&QueryContext::under(&self.agent, validity), &lookup, source, room).await
            {
                sample.write(query, room, self.serial(), &*self.agent.rng, &mut Scratch::default(), &mut out);
                return Some(Shared::Written(out));
            }
        }
        let (question, domain, _) = lookup;
        let name = question.name.clone();
        let made = match validity {
            Some(validity) => {
                let made = self.make_for_all(key.bytes(), &question, &domain, &validity).await;
                if matches!(&made, SharedResponse::Prepared(answer) if answer.note_use()) {
                    self.follow(key.bytes());
                }
                made
            }
            None => self.read_for_all(key.bytes(), question, domain).await,
        };
        Some(match made {
            SharedResponse::Prepared(answer) => {
                let settings = &self.agent.config.load_full().dns;
                let room = transport.room(query.payload, settings);
                let rng = &*self.agent.rng;
                answer.prepared.write(query, room, self.serial(), rng, &mut Scratch::default(), &mut out);
                Shared::Written(out)
            }
            SharedResponse::Records(sections) => Shared::Sections(self.for_client(query, &name, &sections)),
            SharedResponse::Failed(code) => Shared::Sections(Sections { code: Some(code), ..Sections::default() }),
        })
    }

    /// Decodes `key` into its question, domain and target, if it is a lookup of a local node or service.
    pub(crate) fn decode_local_lookup(&self, key: &[u8]) -> Option<(DnsQuery, Name, QueryTarget)> {
        let question = DnsQuery::read(&mut BinDecoder::new(key)).ok()?;
        let domain = self.zones.holding(&question.name)?.clone();
        let target = local_target(&QueryContext::of(&self.agent).subject(&question, &domain))?;
        let is_of_the_zone =
            matches!(question.query_type, RecordType::SOA | RecordType::NS | RecordType::AXFR | RecordType::IXFR);
        let is_local_lookup = !is_of_the_zone && !matches!(target, QueryTarget::Address(_) | QueryTarget::Query(_));
        is_local_lookup.then_some((question, domain, target))
    }

    /// Prefetches the response for the current state. Returns `None` if it cannot be cached.
    pub(crate) async fn prepare(&self, key: &[u8], question: &DnsQuery, domain: &Name) -> Option<()> {
        let validity = self.validity()?;
        // A query may have built it already.
        if self.cache.get(key, &validity, |_| ()).is_none() {
            let SharedResponse::Prepared(_) = self.make_for_all(key, question, domain, &validity).await else {
                return None;
            };
            self.agent.figures.dns_prepared.increment();
        }
        Some(())
    }

    /// Builds and caches the response.
    async fn make_for_all(
        &self,
        key: &[u8],
        question: &DnsQuery,
        domain: &Name,
        validity: &CacheValidity,
    ) -> SharedResponse {
        let ctx = QueryContext::under(&self.agent, validity);
        let older = self.cache.older(key, validity);
        match with_limit(&question.name, self.make(&ctx, question, domain, validity.version, older)).await {
            Ok(SharedResponse::Prepared(answer)) => {
                self.cache.insert(key, validity, Arc::clone(&answer));
                SharedResponse::Prepared(answer)
            }
            Ok(made) => made,
            Err(code) => SharedResponse::Failed(code),
        }
    }

    /// Reads the response from a server. Uses the last response if it is within `cache_max_age`, or if no server
    /// responds in time.
    async fn read_for_all(self: &Arc<Self>, key: &[u8], question: DnsQuery, domain: Name) -> SharedResponse {
        let last = self.last_response(key);
        if let Some((last, age)) = &last
            && *age < self.agent.config.load().dns.cache_max_age
        {
            return SharedResponse::Prepared(Arc::clone(last));
        }
        let limit = if last.is_some() { SERVER_TIMEOUT } else { QUERY_TIMEOUT };
        let without_servers =
            last.map_or(SharedResponse::Failed(ResponseCode::ServFail), |(last, _)| SharedResponse::Prepared(last));
        let permit = self.is_outage.load(Ordering::Relaxed).then(|| self.waiting.try_acquire());
        if let Some(Err(_)) = permit {
            return without_servers;
        }
        let (handler, cache_key) = (Arc::clone(self), Box::<[u8]>::from(key));
        let read = || async move { handler.make_once(&cache_key, question, domain).await }.boxed();
        let shared_read = self.flights.join(key, read);
        // Each waiter has its own timeout: the shared read may have started for another query.
        let response = tokio::time::timeout(limit, shared_read).await.ok();
        let response = response.filter(|made| !matches!(made, SharedResponse::Failed(ResponseCode::ServFail)));
        self.is_outage.store(response.is_none(), Ordering::Relaxed);
        response.unwrap_or(without_servers)
    }

    /// The last response from a server and its age, if it is within `max_stale`.
    fn last_response(&self, key: &[u8]) -> Option<(Arc<CacheEntry>, Duration)> {
        let validity = self.remote_validity()?;
        let last = self.last.older(key, &validity)?;
        let age = Duration::from_millis(validity.version.saturating_sub(last.version()));
        (age <= validity.config.dns.max_stale).then_some((last, age))
    }

    /// The validity tag for a server's response, with the time as its version. `None` if stale reads are disabled.
    fn remote_validity(&self) -> Option<CacheValidity> {
        let config = self.agent.config.load_full();
        let version = self.begun.elapsed().as_millis() as u64;
        let (token, removals) = (self.agent.tokens.dns(), self.agent.datacenter.removals());
        config.dns.allow_stale.then_some(CacheValidity { config, token, version, removals, is_stale: false })
    }

    /// Builds the response for one singleflight call.
    async fn make_once(&self, key: &[u8], question: DnsQuery, domain: Name) -> SharedResponse {
        let ctx = QueryContext::of(&self.agent);
        // Capture before the read: the result reflects the token and configuration at that time, and may contain
        // instances that are deregistered meanwhile.
        let validity = self.remote_validity();
        match with_limit(&question.name, self.make(&ctx, &question, &domain, 0, None)).await {
            Ok(SharedResponse::Prepared(answer)) => {
                if let Some(validity) = validity {
                    self.last.insert(key, &validity, Arc::clone(&answer));
                }
                SharedResponse::Prepared(answer)
            }
            Ok(made) => {
                // This response is not cacheable, and it supersedes the previous one.
                self.last.forget(key);
                made
            }
            Err(code) => SharedResponse::Failed(code),
        }
    }

    async fn make(
        &self,
        ctx: &QueryContext<'_>,
        question: &DnsQuery,
        domain: &Name,
        version: u64,
        older: Option<Arc<CacheEntry>>,
    ) -> Result<SharedResponse, ApiError> {
        let subject = ctx.subject(question, domain);
        let (mut sections, source) = match records(ctx, &subject, older.as_deref()).await {
            Ok(CatalogLookup::Same) => {
                return Ok(older.map_or(SharedResponse::Failed(ResponseCode::ServFail), SharedResponse::Prepared));
            }
            Ok(CatalogLookup::Other(sections, source)) => (sections, source),
            // An ACL denial looks like NXDOMAIN.
            Err(error) if error.kind == ErrorKind::Forbidden => (subject.absent(), None),
            Err(error) => return Err(error),
        };
        if cname::has_targets(ctx, &self.zones, &sections) {
            cname::follow(ctx, self, question.query_type, &mut sections).await?;
            return Ok(SharedResponse::Records(Arc::new(sections)));
        }
        match EncodedResponse::of(&sections, &question.name, domain, encode_options(ctx, &subject, source.is_some())) {
            Ok(Some(prepared)) => Ok(SharedResponse::Prepared(Arc::new(CacheEntry::new(prepared, source, version)))),
            Ok(None) => Ok(SharedResponse::Records(Arc::new(sections))),
            Err(error) => {
                tracing::warn!(%error, name = %question.name, "failed to encode DNS response");
                Ok(SharedResponse::Failed(ResponseCode::ServFail))
            }
        }
    }

    /// Adapts shared `sections` to one client: its spelling of `name`, and its own order of SRV records.
    fn for_client(&self, query: &packet::ParsedQuery<'_>, name: &Name, sections: &Sections) -> Sections {
        let own = DnsQuery::read(&mut BinDecoder::new(query.question)).map_or_else(|_| name.clone(), |own| own.name);
        let spelled = |records: &[Record]| -> Vec<Record> {
            let spelled = |record: &Record| {
                let mut record = record.clone();
                if record.name == *name {
                    record.name = own.clone();
                }
                record
            };
            records.iter().map(spelled).collect()
        };
        let mut answers = spelled(&sections.answers);
        if query.kind == u16::from(RecordType::SRV) {
            lictor_runtime::shuffle(&mut answers, &*self.agent.rng);
        }
        Sections {
            code: sections.code,
            answers,
            authorities: spelled(&sections.authorities),
            additionals: spelled(&sections.additionals),
            for_client: sections.for_client,
        }
    }
}

pub(crate) fn encode_options(ctx: &QueryContext<'_>, subject: &Subject<'_>, shuffled: bool) -> EncodeOptions {
    let settings = ctx.settings();
    let recursion_available = !settings.recursors.is_empty();
    EncodeOptions { style: Style::of(settings), recursion_available, shuffled, most: subject.most() }
}

/// The result of a catalog lookup.
enum CatalogLookup {
    /// The rows are those of the previous entry.
    Same,
    /// New records. The source is set for service lookups, whose answers are shuffled.
    Other(Sections, Option<Source>),
}

async fn records(
    ctx: &QueryContext<'_>,
    subject: &Subject<'_>,
    older: Option<&CacheEntry>,
) -> Result<CatalogLookup, ApiError> {
    let Some(target @ (QueryTarget::Service(_) | QueryTarget::Ingress(_))) = local_target(subject) else {
        return Ok(CatalogLookup::Other(resolved(ctx, subject).await?, None));
    };
    let Some((service, nodes, index)) = instances(ctx, &target).await? else {
        return Ok(CatalogLookup::Other(subject.absent(), None));
    };
    if older.and_then(|older| older.source.as_ref()).is_some_and(|source| nodes.has(&source.mark)) {
        return Ok(CatalogLookup::Same);
    }
    Ok(CatalogLookup::Other(
        subject.complete_service(service.as_str(), &nodes, &*ctx.agent.rng),
        Some(Source::new(&nodes, index)),
    ))
}
