//! What the address table needs of a node.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;

#[derive(PartialEq)]
pub(crate) struct CachedNode {
    pub zone: Option<Arc<String>>,
    /// The ranges from which its pods get their addresses, unless the CNI plugin assigns its own.
    pub pod_ranges: Vec<String>,
}

pub(super) fn trim(node: &Node) -> Option<CachedNode> {
    let zone = node.labels().get("topology.kubernetes.io/zone").cloned().map(Arc::new);
    let pod_ranges = node.spec.as_ref().and_then(|spec| spec.pod_cidrs.clone()).unwrap_or_default();

    (zone.is_some() || !pod_ranges.is_empty()).then_some(CachedNode { zone, pod_ranges })
}
