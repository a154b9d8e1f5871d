//! `spec.sourceAddress`. Doc comments become the CRD's descriptions.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The address from which an application sees its callers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub enum SourceAddress {
    /// The address of the application's own pod.
    #[default]
    Pod,
    /// The address of the calling pod.
    Caller,
}

impl SourceAddress {
    pub(super) fn is_pod(&self) -> bool {
        *self == Self::Pod
    }
}
