//! Notices that a stored spec has lost a restriction. Pure.
//!
//! Kubernetes prunes on read too, and raises no generation for it. So when a CRD is replaced by that of consul-k8s or of an
//! earlier release, a restriction that only Lictor has seems to be removed. A condition, which every CRD retains, records
//! the generation that had one.

use lictor_crds::policy::Kind;
use serde_json::Value;

use super::resource::Problem;
use super::status::Status;
use super::translate::is_empty;

/// Whether a spec has a restriction that other CRDs lack.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum OwnRestriction {
    Absent,
    Present,
    /// This generation had one.
    Pruned,
}

impl OwnRestriction {
    pub(super) fn new(kind: Kind, spec: &Value, status: &Status, generation: i64) -> Self {
        let mut sources = spec["sources"].as_array().into_iter().flatten();
        let is_present = match kind {
            Kind::ServiceIntentions => sources.any(|source| !is_empty(&source["ports"])),
            Kind::ServiceDefaults => !is_empty(&spec["externalAuth"]),
            _ => false,
        };

        if is_present {
            Self::Present
        } else if status.needed_own_crd(generation) {
            Self::Pruned
        } else {
            Self::Absent
        }
    }

    /// Fails if the spec is not what its author wrote.
    pub(super) fn check(self, kind: Kind) -> Result<(), Problem> {
        if self != Self::Pruned {
            return Ok(());
        }

        let field = if kind == Kind::ServiceIntentions { "ports" } else { "externalAuth" };
        Err(Problem::invalid(format!(
            "Kubernetes has dropped `{field}`, because another CRD replaced Lictor's, so the last good entry applies: apply \
             the chart's crds/, and then this resource again"
        )))
    }
}
