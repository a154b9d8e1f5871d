//! `lictor migrate check`: reports what Lictor would do with manifests that were written for consul-k8s.
//!
//! It runs the injector's and the controller's own decisions, and changes nothing.

mod check;
mod cluster;
mod documents;
mod egress;
mod gateways;
mod input;
mod mesh;
mod release;
mod report;
mod sources;
mod template;
#[cfg(test)]
mod tests;
mod unread;
mod values;
mod workloads;

use std::path::PathBuf;

use serde::Serialize;
use serde_json::Value;

pub use check::check;
#[doc(hidden)]
pub use cluster::read_workloads_of;
pub use cluster::{read_cluster, read_cluster_of};
#[doc(hidden)]
pub use release::owned_definitions;
#[doc(hidden)]
pub use sources::read_documents;
#[doc(hidden)]
pub use sources::read_values;
pub use sources::{parse, read_files, read_paths};
pub use template::pod_of;
#[doc(hidden)]
pub use values::{Replacement, values, values_for_adoption};

/// One Kubernetes object, or a file that could not be parsed.
#[derive(Clone, Debug)]
pub struct Manifest {
    /// The file that it came from; empty for an object of the cluster.
    source: String,
    object: Result<Value, String>,
    /// A warning about the file, on its first object.
    warning: Option<String>,
}

impl Manifest {
    /// The file that it came from.
    pub fn source(&self) -> &str {
        &self.source
    }

    /// The object.
    ///
    /// # Errors
    /// The file could not be parsed.
    pub fn object(&self) -> Result<&Value, &str> {
        self.object.as_ref().map_err(String::as_str)
    }
}

/// The result of a check.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Report {
    /// Whether the input had no `ConsulDatacenter`, so that one with the profile `ConsulK8s` for all namespaces was
    /// assumed.
    pub assumes_datacenter: bool,
    /// The objects that concern the mesh, the worst first.
    pub findings: Vec<Finding>,
    /// The number of other objects.
    pub unaffected: usize,
    /// What was not checked, each with the reason.
    #[doc(hidden)]
    pub skipped: Vec<String>,
}

/// What would happen to one object.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Finding {
    /// The worst of its results.
    pub result: Outcome,
    /// Its kind, or `File`.
    pub kind: String,
    /// Its namespace; empty if it has none.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// The file that it came from.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub source: String,
    /// What happens, and how to fix it.
    pub messages: Vec<String>,
}

/// How well an object carries over, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// It works unchanged.
    Works,
    /// It is accepted, but some of it has no effect or some calls fail.
    Warning,
    /// It needs a feature that Lictor lacks.
    Unsupported,
    /// It is rejected, or could not be read.
    Refused,
}

/// The input could not be read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// A path could not be read.
    #[error("failed to read {}", path.display())]
    File {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The paths hold no object.
    #[error("No Kubernetes objects found: -f reads .yaml, .yml and .json files with a kind")]
    Empty,
    /// There is no usable kubeconfig.
    #[error("failed to connect to a cluster: set KUBECONFIG, or name manifests with -f")]
    Client(#[source] Box<kube::Error>),
    /// A request to the API server failed.
    #[error("failed to list {resource}: {cause}")]
    List {
        /// The plural of the kind.
        resource: String,
        /// The cause.
        cause: String,
    },
}
