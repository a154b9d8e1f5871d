//! The instances that callers avoid although their checks pass.

use std::collections::{BTreeMap, BTreeSet};

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::{ObservedEdge, Workload};

/// Maximum avoided instances of one edge.
#[doc(hidden)]
pub const AVOIDED_MAX: usize = 16;

/// An instance that a caller's proxy has recently reported as avoided.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode, Serialize, Deserialize)]
#[cbor(map)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct AvoidedInstance {
    /// What the caller dials, as `host:port`.
    #[n(0)]
    pub address: String,
    /// Empty unless the catalog has that address, on a node that the token reads.
    #[n(1)]
    pub node: String,
    /// An adjective, such as `slow`. A string, so that a later proxy can add one.
    #[n(2)]
    pub reason: String,
}

/// An avoided instance, with its service and the callers that avoid it.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct AvoidedRow {
    /// The instance's service.
    pub destination: Workload,
    /// The instance.
    #[serde(flatten)]
    pub instance: AvoidedInstance,
    /// The services of which at least one proxy avoids it.
    pub sources: BTreeSet<Workload>,
}

pub(super) fn rows(edges: &[ObservedEdge]) -> Vec<AvoidedRow> {
    let mut callers = BTreeMap::<_, BTreeSet<_>>::new();

    for observed in edges {
        for instance in observed.avoided.iter().flatten() {
            let (mut source, destination) = observed.ends();
            // Servers do not retain which of a service's proxies has reported it.
            source.node.clear();
            callers.entry((destination, instance.clone())).or_default().insert(source);
        }
    }

    callers
        .into_iter()
        .map(|((destination, instance), sources)| AvoidedRow { destination, instance, sources })
        .collect()
}
