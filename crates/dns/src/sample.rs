//! UDP responses for a large service that has just changed.
//!
//! Encoding a service costs time per instance, and a datagram holds only a few of them. So the first queries after a
//! change are each answered from a fresh sample. The complete response is built once these samples have cost as much as
//! it does, which keeps the cost per query independent of the service's size.
//!
//! Invariants
//! - A sampled response is never cached, and has the same number of answers and flags as one from all instances.

use std::sync::atomic::{AtomicUsize, Ordering};

use hickory_proto::op::Query as DnsQuery;
use hickory_proto::rr::{Name, RecordType};
use lictor_types::query::SampleQuery;
use lictor_types::{Answer, CheckServiceNode, Index, Query, Rows, RowsMark};

use crate::encoded::EncodedResponse;
use crate::handler::{DnsHandler, encode_options};
use crate::name::QueryTarget;
use crate::resolve::QueryContext;
use crate::truncate::Room;

/// A service with more instances than this is sampled instead of prefetched.
pub(crate) const LARGE: usize = 512;
/// The size of the smallest answer: an A record with a compressed name.
const ANSWER_BYTES_MIN: usize = 16;

/// The instances from which a cached response was built.
pub(crate) struct Source {
    pub(crate) mark: RowsMark<CheckServiceNode>,
    index: Index,
    instances: usize,
    /// The instances read for samples since then.
    sampled: AtomicUsize,
}

impl Source {
    pub(crate) fn new(rows: &Rows<CheckServiceNode>, index: Index) -> Self {
        Self { mark: rows.mark(), index, instances: rows.len(), sampled: AtomicUsize::new(0) }
    }

    pub(crate) fn is_large(&self) -> bool {
        self.instances > LARGE
    }
}

impl DnsHandler {
    /// Answers from a sample if the large service behind an outdated response has changed. `None` if the complete
    /// response must be revalidated or rebuilt.
    pub(crate) async fn sampled(
        &self,
        ctx: &QueryContext<'_>,
        (question, domain, target): &(DnsQuery, Name, QueryTarget),
        source: &Source,
        room: Room,
    ) -> Option<EncodedResponse> {
        let fits = room.answers.min(room.bytes / ANSWER_BYTES_MIN);
        // Twice what fits, so that the sample still overflows the message without its unhealthy instances.
        let size = 2 * fits + 8;
        if !source.is_large() || source.sampled.load(Ordering::Relaxed) + size > source.instances {
            return None;
        }
        let (service, Query::HealthService(of)) = target.instances()? else { return None };
        let offset = self.agent.rng.below(u64::MAX);
        let query = SampleQuery { of, size: size.try_into().ok()?, offset, unless_at: source.index };
        let Answer::CheckServiceNodes(rows) = ctx.query(Query::HealthSample(query)).await.ok()? else { return None };
        source.sampled.fetch_add(rows.len(), Ordering::Relaxed);
        let subject = ctx.subject(question, domain);
        let sections = subject.complete_service(service.as_str(), &rows, &*self.agent.rng);
        let has_hostnames =
            question.query_type == RecordType::SRV && crate::cname::has_targets(ctx, &self.zones, &sections);
        if sections.answers.len() <= fits || has_hostnames {
            return None;
        }
        EncodedResponse::of(&sections, &question.name, domain, encode_options(ctx, &subject, true)).ok()?
    }
}
