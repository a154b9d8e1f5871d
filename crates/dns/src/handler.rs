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
use hickory_proto::op::{Query as Asked, ResponseCode};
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
    QUESTION_LIMIT, QueryContext, STALE_AFTER, Transport, Zones, instances, resolved, wanted, with_limit,
};
use crate::sample::Source;
use crate::serve::QUESTIONS_MAX;
use crate::singleflight::Singleflight;
use crate::truncate::Style;
use crate::{cname, packet};

/// How long to wait for the servers before falling back to the last response or to the recursors.
pub(crate) const SERVER_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum queries waiting on servers after a failed read. Further queries immediately get the last response, or
/// SERVFAIL.
pub(crate) const OUTAGE_WAITERS_MAX: usize = QUESTIONS_MAX / 4;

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
    pub(crate) fn terms(&self) -> Option<CacheValidity> {
        let config = self.agent.config.load_full();
        if !config.dns.allow_stale {
            return None;
        }
        let token = self.agent.tokens.dns();
        let standing = self.agent.datacenter.standing(&token)?;
        let (version, is_stale) = (standing.version, standing.last_contact > STALE_AFTER);
        let is_right = standing.last_contact <= config.dns.max_stale;
        is_right.then_some(CacheValidity { config, token, version, removals: 0, is_stale })
    }

    /// Writes the cached response to `asked` if it is valid under `terms`, which must be read after the query arrived.
    pub(crate) fn at_once(
        self: &Arc<Self>,
        asked: &packet::Asked<'_>,
        terms: &CacheValidity,
        transport: Transport,
        scratch: &mut Scratch,
        out: &mut Vec<u8>,
    ) -> bool {
        let room = transport.room(asked.payload, &terms.config.dns);
        let write = |answer: &CacheEntry| {
            answer.prepared.write(asked, room, self.serial(), &*self.agent.rng, scratch, out);
            answer.note_use()
        };
        let key = asked.key();
        let Some(is_news) = self.cache.get(key.bytes(), terms, write) else { return false };
        if is_news {
            self.follow(key.bytes());
        }
        if terms.is_stale {
            self.agent.figures.dns_stale.increment();
        }
        transport.bound(Some(asked), out);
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

    /// Answers `asked` if its response can be shared: a lookup of a local node or service.
    pub(crate) async fn shared(self: &Arc<Self>, asked: &packet::Asked<'_>, transport: Transport) -> Option<Shared> {
        let mut out = Vec::new();
        let terms = self.terms();
        if let Some(terms) = &terms
            && self.at_once(asked, terms, transport, &mut Scratch::default(), &mut out)
        {
            return Some(Shared::Written(out));
        }
        let key = asked.key();
        let lookup = self.about_rows(key.bytes())?;
        if let Some(terms) = terms.as_ref().filter(|_| transport != Transport::Tcp)
            && let Some(older) = self.cache.older(key.bytes(), terms)
            && let Some(source) = &older.rows
        {
            let room = transport.room(asked.payload, &terms.config.dns);
            if let Some(sample) = self.sampled(&QueryContext::under(&self.agent, terms), &lookup, source, room).await {
                sample.write(asked, room, self.serial(), &*self.agent.rng, &mut Scratch::default(), &mut out);
                return Some(Shared::Written(out));
            }
        }
        let (question, domain, _) = lookup;
        let name = question.name.clone();
        let made = match terms {
            Some(terms) => {
                let made = self.make_for_all(key.bytes(), &question, &domain, &terms).await;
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
                let room = transport.room(asked.payload, settings);
                let rng = &*self.agent.rng;
                answer.prepared.write(asked, room, self.serial(), rng, &mut Scratch::default(), &mut out);
                Shared::Written(out)
            }
            SharedResponse::Records(sections) => Shared::Sections(self.for_client(asked, &name, &sections)),
            SharedResponse::Failed(code) => Shared::Sections(Sections { code: Some(code), ..Sections::default() }),
        })
    }

    /// Decodes `key` into its question, domain and target, if it is a lookup of a local node or service.
    pub(crate) fn about_rows(&self, key: &[u8]) -> Option<(Asked, Name, QueryTarget)> {
        let question = Asked::read(&mut BinDecoder::new(key)).ok()?;
        let domain = self.zones.holding(&question.name)?.clone();
        let wanted = wanted(&QueryContext::of(&self.agent).subject(&question, &domain))?;
        let is_of_the_zone =
            matches!(question.query_type, RecordType::SOA | RecordType::NS | RecordType::AXFR | RecordType::IXFR);
        let is_about_rows = !is_of_the_zone && !matches!(wanted, QueryTarget::Address(_) | QueryTarget::Query(_));
        is_about_rows.then_some((question, domain, wanted))
    }

    /// Prefetches the response for the current state. Returns `None` if it cannot be cached.
    pub(crate) async fn prepare(&self, key: &[u8], question: &Asked, domain: &Name) -> Option<()> {
        let terms = self.terms()?;
        // A query may have built it already.
        if self.cache.get(key, &terms, |_| ()).is_none() {
            let SharedResponse::Prepared(_) = self.make_for_all(key, question, domain, &terms).await else {
                return None;
            };
            self.agent.figures.dns_prepared.increment();
        }
        Some(())
    }

    /// Builds and caches the response.
    async fn make_for_all(&self, key: &[u8], question: &Asked, domain: &Name, terms: &CacheValidity) -> SharedResponse {
        let ctx = QueryContext::under(&self.agent, terms);
        let older = self.cache.older(key, terms);
        match with_limit(&question.name, self.make(&ctx, question, domain, terms.version, older)).await {
            Ok(SharedResponse::Prepared(answer)) => {
                self.cache.keep(key, terms, Arc::clone(&answer));
                SharedResponse::Prepared(answer)
            }
            Ok(made) => made,
            Err(code) => SharedResponse::Failed(code),
        }
    }

    /// Reads the response from a server. Uses the last response if it is within `cache_max_age`, or if no server
    /// responds in time.
    async fn read_for_all(self: &Arc<Self>, key: &[u8], question: Asked, domain: Name) -> SharedResponse {
        let last = self.last_answer(key);
        if let Some((last, age)) = &last
            && *age < self.agent.config.load().dns.cache_max_age
        {
            return SharedResponse::Prepared(Arc::clone(last));
        }
        let limit = if last.is_some() { SERVER_TIMEOUT } else { QUESTION_LIMIT };
        let without_servers =
            last.map_or(SharedResponse::Failed(ResponseCode::ServFail), |(last, _)| SharedResponse::Prepared(last));
        let place = self.is_outage.load(Ordering::Relaxed).then(|| self.waiting.try_acquire());
        if let Some(Err(_)) = place {
            return without_servers;
        }
        let (handler, kept_under) = (Arc::clone(self), Box::<[u8]>::from(key));
        let read = || async move { handler.make_once(&kept_under, question, domain).await }.boxed();
        let flight = self.flights.join(key, read);
        // Each waiter has its own timeout: the shared read may have started for another query.
        let answered = tokio::time::timeout(limit, flight).await.ok();
        let answered = answered.filter(|made| !matches!(made, SharedResponse::Failed(ResponseCode::ServFail)));
        self.is_outage.store(answered.is_none(), Ordering::Relaxed);
        answered.unwrap_or(without_servers)
    }

    /// The last response from a server and its age, if it is within `max_stale`.
    fn last_answer(&self, key: &[u8]) -> Option<(Arc<CacheEntry>, Duration)> {
        let terms = self.terms_of_now()?;
        let last = self.last.older(key, &terms)?;
        let age = Duration::from_millis(terms.version.saturating_sub(last.version()));
        (age <= terms.config.dns.max_stale).then_some((last, age))
    }

    /// The validity tag for a server's response, with the time as its version. `None` if stale reads are disabled.
    fn terms_of_now(&self) -> Option<CacheValidity> {
        let config = self.agent.config.load_full();
        let version = self.begun.elapsed().as_millis() as u64;
        let (token, removals) = (self.agent.tokens.dns(), self.agent.datacenter.removals());
        config.dns.allow_stale.then_some(CacheValidity { config, token, version, removals, is_stale: false })
    }

    /// Builds the response for one singleflight call.
    async fn make_once(&self, key: &[u8], question: Asked, domain: Name) -> SharedResponse {
        let ctx = QueryContext::of(&self.agent);
        // Capture before the read: the result reflects the token and configuration at that time, and may contain
        // instances that are deregistered meanwhile.
        let terms = self.terms_of_now();
        match with_limit(&question.name, self.make(&ctx, &question, &domain, 0, None)).await {
            Ok(SharedResponse::Prepared(answer)) => {
                if let Some(terms) = terms {
                    self.last.keep(key, &terms, Arc::clone(&answer));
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
        question: &Asked,
        domain: &Name,
        version: u64,
        older: Option<Arc<CacheEntry>>,
    ) -> Result<SharedResponse, ApiError> {
        let subject = ctx.subject(question, domain);
        let (mut sections, rows) = match records(ctx, &subject, older.as_deref()).await {
            Ok(CatalogLookup::Same) => {
                return Ok(older.map_or(SharedResponse::Failed(ResponseCode::ServFail), SharedResponse::Prepared));
            }
            Ok(CatalogLookup::Other(sections, rows)) => (sections, rows),
            // An ACL denial looks like NXDOMAIN.
            Err(error) if error.kind == ErrorKind::Forbidden => (subject.absent(), None),
            Err(error) => return Err(error),
        };
        if cname::has_targets(ctx, &self.zones, &sections) {
            cname::follow(ctx, self, question.query_type, &mut sections).await?;
            return Ok(SharedResponse::Records(Arc::new(sections)));
        }
        match EncodedResponse::of(&sections, &question.name, domain, encode_options(ctx, &subject, rows.is_some())) {
            Ok(Some(prepared)) => Ok(SharedResponse::Prepared(Arc::new(CacheEntry::new(prepared, rows, version)))),
            Ok(None) => Ok(SharedResponse::Records(Arc::new(sections))),
            Err(error) => {
                tracing::warn!(%error, name = %question.name, "failed to encode DNS response");
                Ok(SharedResponse::Failed(ResponseCode::ServFail))
            }
        }
    }

    /// Adapts shared `sections` to one client: its spelling of `name`, and its own order of SRV records.
    fn for_client(&self, asked: &packet::Asked<'_>, name: &Name, sections: &Sections) -> Sections {
        let own = Asked::read(&mut BinDecoder::new(asked.question)).map_or_else(|_| name.clone(), |own| own.name);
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
        if asked.kind == u16::from(RecordType::SRV) {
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
    let Some(wanted @ (QueryTarget::Service(_) | QueryTarget::Ingress(_))) = wanted(subject) else {
        return Ok(CatalogLookup::Other(resolved(ctx, subject).await?, None));
    };
    let Some((service, rows, index)) = instances(ctx, &wanted).await? else {
        return Ok(CatalogLookup::Other(subject.absent(), None));
    };
    if older.and_then(|older| older.rows.as_ref()).is_some_and(|source| rows.has(&source.mark)) {
        return Ok(CatalogLookup::Same);
    }
    Ok(CatalogLookup::Other(
        subject.whole_service(service.as_str(), &rows, &*ctx.agent.rng),
        Some(Source::new(&rows, index)),
    ))
}
