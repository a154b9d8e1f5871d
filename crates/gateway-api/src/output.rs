//! What the [`Model`](crate::Model) gives to the operator.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use lictor_route_table::Row;
use serde_json::Value;

use crate::backend::BackendKey;
use crate::{Call, ObjectKey};

/// The differences since the last [`Model::take_changes`](crate::Model::take_changes).
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Changes {
    /// The changed rows of each scope, which is a Gateway or a Service, in the order in which to write them:
    /// certificates and backends, routes, the header, then deletions. A Service has routes while it has a header.
    pub rows: BTreeMap<ObjectKey, Vec<RowChange>>,
    /// The Services whose routed ports changed, with the ports that now have routes.
    pub routed_ports: BTreeMap<ObjectKey, Vec<u16>>,
    /// The Gateways whose workload changed. `None` means that the Gateway is deleted or no longer served.
    pub workloads: BTreeMap<ObjectKey, Option<Workload>>,
    /// The objects for which [`Model::status`](crate::Model::status) may have something to write.
    pub statuses: Vec<ObjectKey>,
    /// What the model began (`true`) or ceased (`false`) to depend on.
    pub references: BTreeMap<Reference, bool>,
}

/// An input that the operator supplies only while the model depends on it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Reference {
    /// A Secret or ConfigMap, for [`Model::apply`](crate::Model::apply). It counts as missing until it is applied.
    Object(ObjectKey),
    /// The endpoints of a Service, for [`Model::set_endpoints`](crate::Model::set_endpoints).
    Endpoints(ObjectKey),
    /// A decision of intentions, for [`Model::set_allowed`](crate::Model::set_allowed).
    Call(Call),
}

/// A change of one row.
#[derive(Clone, Debug, PartialEq)]
pub enum RowChange {
    /// Writes a header, route or backend.
    Put(Row),
    /// Writes a certificate, once the operator has sealed its key.
    PutCertificate(PlainCertificate),
    /// Deletes the row of this name.
    Delete(String),
}

impl RowChange {
    /// The row's name within its scope.
    pub fn name(&self) -> String {
        match self {
            Self::Put(row) => row.name(),
            Self::PutCertificate(certificate) => format!("{}{}", Row::CERTIFICATE_PREFIX, certificate.id),
            Self::Delete(name) => name.clone(),
        }
    }
}

/// A certificate whose key is not yet encrypted.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PlainCertificate {
    /// `NAMESPACE/NAME` of the Secret.
    pub id: String,
    /// The UID of the Gateway, to which the sealed key is bound.
    pub gateway_uid: String,
    /// The chain in PEM, leaf first.
    pub chain: String,
    /// The private key in PEM.
    pub key: String,
}

impl fmt::Debug for PlainCertificate {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("PlainCertificate").field("id", &self.id).finish_non_exhaustive()
    }
}

/// The objects that a Gateway needs.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Workload {
    /// The name of the Deployment, Service and ServiceAccount.
    pub name: String,
    /// The Gateway's UID, for owner references.
    pub uid: String,
    /// The name of its GatewayClass.
    pub class: String,
    /// Whether the class is one of [`CONSUL_CONTROLLER`](crate::CONSUL_CONTROLLER).
    pub is_consul_class: bool,
    /// The TCP ports of the accepted listeners, sorted. It may be empty.
    pub ports: Vec<u16>,
    /// The IP addresses of `spec.addresses`, to request for the Service.
    pub addresses: Vec<String>,
    /// Labels of every object and pod: those of `spec.infrastructure`, and the standard's two that name Gateway and class.
    pub labels: BTreeMap<String, String>,
    /// Annotations of every object and pod, from `spec.infrastructure`.
    pub annotations: BTreeMap<String, String>,
    /// The valid `spec` of a GatewayParameters, merged from those of the class and the Gateway, or translated from a
    /// GatewayClassConfig. It deserializes as `lictor_crds::v1alpha1::GatewayParametersSpec`, which has the defaults.
    pub parameters: Value,
}

/// The rows of one Gateway or route, and the backends that they name, each with its scope.
#[derive(Default)]
pub(crate) struct Contribution {
    pub(crate) rows: BTreeMap<(ObjectKey, String), RowChange>,
    pub(crate) backends: BTreeSet<(ObjectKey, BackendKey)>,
}

impl Contribution {
    pub(crate) fn add(&mut self, scope: &ObjectKey, row: RowChange, backends: &BTreeSet<BackendKey>) {
        self.rows.insert((scope.clone(), row.name()), row);
        self.backends.extend(backends.iter().map(|backend| (scope.clone(), backend.clone())));
    }
}
