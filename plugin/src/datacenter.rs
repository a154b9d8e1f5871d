//! A `ConsulDatacenter` as the verbs read it.

use std::fmt;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::Api;
use lictor_crds::v1alpha1::{ConsulDatacenter, ConsulDatacenterSpec, ConsulDatacenterStatus};
use lictor_operator::shared::Names;
use serde_json::Value;

use crate::cluster::Cluster;
use crate::{Error, Result};

/// Displays as `namespace/name`.
#[derive(Clone, Debug)]
pub(crate) struct Datacenter {
    pub names: Names,
    pub spec: ConsulDatacenterSpec,
    /// Empty until the operator has written one.
    pub status: ConsulDatacenterStatus,
    /// Whether the status describes the current spec.
    pub is_observed: bool,
    /// The field that `spec` or `status` lacks because it cannot be decoded, with the cause.
    pub undecodable: Option<String>,
}

impl From<ConsulDatacenter> for Datacenter {
    fn from(resource: ConsulDatacenter) -> Self {
        let names = Names::new(&resource);
        let undecodable = lictor_operator::shared::undecodable(&resource).map(str::to_owned);
        let status = resource.status.unwrap_or_default();
        let is_observed = status.observed_generation >= resource.metadata.generation;
        Self { names, spec: resource.spec, status, is_observed, undecodable }
    }
}

impl fmt::Display for Datacenter {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.names.namespace, self.names.name)
    }
}

impl Datacenter {
    pub(crate) fn condition(&self, type_: &str) -> Option<&Condition> {
        self.status.conditions.iter().find(|condition| condition.type_ == type_)
    }

    /// Whether the condition is `True`.
    pub(crate) fn holds(&self, type_: &str) -> bool {
        self.condition(type_).is_some_and(|condition| condition.status == "True")
    }

    pub(crate) fn reason(&self, type_: &str) -> &str {
        self.condition(type_).map_or("", |condition| &condition.reason)
    }

    pub(crate) fn message(&self, type_: &str) -> &str {
        self.condition(type_).map_or("", |condition| &condition.message)
    }

    /// Fails if the operator would not act on a change of the resource.
    pub(crate) fn require_active(&self) -> Result<()> {
        let why = if self.spec.paused {
            "is paused: set spec.paused to false".to_owned()
        } else if self.spec.hibernate {
            "hibernates: set spec.hibernate to false".to_owned()
        } else if self.is_observed && self.holds("Stalled") {
            format!("is stalled: {}", self.message("Stalled"))
        } else {
            return Ok(());
        };
        Err(Error::new(format!("datacenter {self} {why}")))
    }

    /// A command line of this plugin for this datacenter.
    pub(crate) fn command(&self, verb: &str) -> String {
        let (verb, rest) = verb.split_at(verb.find(" --").unwrap_or(verb.len()));
        format!("kubectl lictor {verb} -n {} -d {}{rest}", self.names.namespace, self.names.name)
    }

    /// The kubectl command that merges `spec` into the resource.
    pub(crate) fn patch_command(&self, spec: &Value) -> String {
        let Names { namespace, name } = &self.names;
        format!("kubectl -n {namespace} patch consuldatacenter {name} --type merge -p '{{\"spec\":{spec}}}'")
    }

    /// The image of new servers and sidecars, if the StatefulSet exists.
    pub(crate) async fn image(&self, cluster: &Cluster) -> Result<Option<String>> {
        if self.spec.image.is_some() {
            return Ok(self.spec.image.clone());
        }
        let (sets, name) =
            (Api::<StatefulSet>::namespaced(cluster.client.clone(), &self.names.namespace), self.names.server());
        let set = sets.get_opt(&name).await.map_err(Error::during(format!("read StatefulSet {name}")))?;
        let containers = set.and_then(|set| set.spec?.template.spec).into_iter().flat_map(|pod| pod.containers);
        Ok(containers.filter(|container| container.name == "server").find_map(|container| container.image))
    }
}
