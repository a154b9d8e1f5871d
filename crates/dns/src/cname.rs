//! Resolves CNAME and SRV targets, so that a client gets everything in one response. Targets in our domains are
//! resolved locally, others through the recursors.
//!
//! Invariants
//! - At most [`DEPTH_MAX`] chained CNAMEs are followed, and at most [`TARGETS_MAX`] SRV targets are looked up.
//! - An unresponsive recursor only removes the records that it would have added.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::try_join_all;
use hickory_proto::op::Query as DnsQuery;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use lictor_types::ApiError;

use crate::answer::Sections;
use crate::handler::DnsHandler;
use crate::recurse;
use crate::resolve::{QueryContext, Zones, resolved};

/// Maximum length of a CNAME chain.
const DEPTH_MAX: usize = 3;
/// Maximum SRV targets looked up for one response.
const TARGETS_MAX: usize = 8;
/// Recursor timeout per target: long enough to try a second recursor, and shorter than the query timeout.
const RECURSOR_TIMEOUT: Duration = Duration::from_secs(3);

/// Whether `sections` has a CNAME, or an SRV target without an address that this agent or a recursor could resolve.
pub(crate) fn has_targets(ctx: &QueryContext<'_>, zones: &Zones, sections: &Sections) -> bool {
    let present: BTreeSet<&Name> = sections.additionals.iter().map(|record| &record.name).collect();
    let is_resolvable = |target| !ctx.settings().recursors.is_empty() || zones.holding(target).is_some();
    sections.answers.iter().any(|record| match &record.data {
        RData::CNAME(_) => true,
        RData::SRV(location) => !present.contains(&location.target) && is_resolvable(&location.target),
        _ => false,
    })
}

/// Adds the records of CNAME or SRV targets to the response to a `kind` query.
pub(crate) async fn follow(
    ctx: &QueryContext<'_>,
    handler: &DnsHandler,
    kind: RecordType,
    sections: &mut Sections,
) -> Result<(), ApiError> {
    if kind == RecordType::SRV {
        return follow_locations(ctx, handler, sections).await;
    }
    if kind == RecordType::CNAME {
        return Ok(());
    }
    let mut seen = BTreeSet::new();
    for _ in 0..DEPTH_MAX {
        // Skip node meta, which follows the node's address.
        let last = sections.answers.iter().rfind(|record| record.record_type() != RecordType::TXT);
        let Some(Record { data: RData::CNAME(target), .. }) = last else { return Ok(()) };
        let target = target.0.clone();
        if !seen.insert(target.to_lowercase()) {
            return Ok(());
        }
        let resolved = target_of(ctx, handler, &target, kind).await?;
        if resolved.is_empty() {
            return Ok(());
        }
        sections.answers.extend(resolved);
    }
    Ok(())
}

async fn target_of(
    ctx: &QueryContext<'_>,
    handler: &DnsHandler,
    target: &Name,
    kind: RecordType,
) -> Result<Vec<Record>, ApiError> {
    let Some(domain) = handler.zones.holding(target) else {
        let records = recurse::lookup(ctx.settings(), &*ctx.agent.rng, target, kind, &handler.passed_on);
        return Ok(tokio::time::timeout(RECURSOR_TIMEOUT, records).await.unwrap_or_default());
    };
    let query = DnsQuery::query(target.clone(), kind);
    Ok(resolved(ctx, &ctx.subject(&query, domain)).await?.answers)
}

/// Adds the addresses of SRV targets that lack one.
async fn follow_locations(
    ctx: &QueryContext<'_>,
    handler: &DnsHandler,
    sections: &mut Sections,
) -> Result<(), ApiError> {
    let present: BTreeSet<&Name> = sections.additionals.iter().map(|record| &record.name).collect();
    let targets: BTreeSet<Name> = sections
        .answers
        .iter()
        .filter_map(|record| match &record.data {
            RData::SRV(location) if !present.contains(&location.target) => Some(location.target.clone()),
            _ => None,
        })
        .take(TARGETS_MAX)
        .collect();
    let resolved = try_join_all(targets.iter().map(|target| target_of(ctx, handler, target, RecordType::A))).await?;
    sections.additionals.extend(resolved.into_iter().flatten());
    Ok(())
}
