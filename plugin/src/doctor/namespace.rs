//! `doctor -n NAMESPACE`: what the label `lictor.dev/inject=enabled` would break or leave unprotected in a namespace of
//! applications, and how far that namespace has got on its way to default deny.

mod network;
mod progress;
#[cfg(test)]
mod tests;
mod workloads;

use std::sync::Arc;

use k8s_openapi::api::admissionregistration::v1::MutatingWebhookConfiguration;
use k8s_openapi::api::core::v1::Namespace;
use kube::api::ListParams;
use kube::core::{Selector, SelectorExt};
use kube::{Api, ResourceExt};
use lictor_crds::v1alpha1::{ConsulDatacenter, INJECT_LABEL};
use lictor_operator::admission::CachedNamespace;
use lictor_operator::shared::{CREATE_DATACENTER, holder_of, how_to_join};

use super::{audit, members, outcome, permissive, policies};
use crate::checks::Check;
use crate::cluster::{Cluster, list};
use crate::datacenter::Datacenter;
use crate::{Error, Result};

const MEMBERSHIP: &str = "membership";
/// The webhook that receives the pods of labelled namespaces.
const WEBHOOK: &str = "namespace.injector.lictor.dev";

/// The namespace that is examined.
struct Subject {
    object: Namespace,
    /// As it is with the label.
    labelled: CachedNamespace,
    has_label: bool,
    /// Without the label, a namespace can be a member by the datacenter's list or selector.
    is_member: bool,
    /// The one that it joins.
    datacenter: Datacenter,
}

pub(super) async fn check(cluster: &Cluster, name: &str) -> Vec<Check> {
    let subject = match Subject::read(cluster, name).await {
        Ok(Ok(subject)) => subject,
        Ok(Err(failure)) => return vec![failure],
        Err(error) => return outcome(MEMBERSHIP, Err(error)),
    };

    let mut checks = vec![subject.membership()];
    checks.extend(subject.pause());
    let mut add = |name, results| checks.extend(outcome(name, results));
    add("webhook", webhook(cluster, &subject).await);
    add("workloads", workloads::check(cluster, &subject).await);
    add("network", network::check(cluster, &subject).await);
    add(
        members::NAME,
        async { members::check(cluster, &subject.datacenter, &progress::injected(cluster, &subject).await?).await }
            .await,
    );
    add("sidecars", progress::sidecars(cluster, &subject).await);
    add("permissive", progress::permissive_services(cluster, &subject).await);
    add("callers", progress::plain_callers(cluster, &subject).await);
    // While the namespace is relaxed, no intention is enforced, and the findings of its annotations say so once.
    if !progress::is_relaxed(&subject) {
        add("policies", policies::findings(cluster, Some(name)).await.map(|(findings, _)| findings));
    }

    checks.extend(permissive::finding(&subject.object));
    checks.extend(audit::finding(&subject.object));
    checks
}

impl Subject {
    /// The inner error says why the namespace cannot join a datacenter.
    async fn read(cluster: &Cluster, name: &str) -> Result<Result<Self, Check>> {
        let object = Api::<Namespace>::all(cluster.client.clone()).get_opt(name).await;
        let Some(object) = object.map_err(Error::during(format!("read namespace {name}")))? else {
            let fix = "name the namespace of a datacenter, or one of your applications";
            return Ok(Err(Check::failed(MEMBERSHIP, format!("the namespace {name} does not exist"), fix)));
        };

        let (key, value) = INJECT_LABEL;
        let mut labelled = CachedNamespace::from(&object);
        let has_label = labelled.labels.insert(key.to_owned(), value.to_owned()).is_some_and(|old| old == value);

        let datacenters = cluster.datacenter_resources(None).await?;
        let datacenters: Vec<_> = datacenters.into_iter().map(Arc::new).collect();

        let is_member = holder_of(&CachedNamespace::from(&object), &datacenters).is_some();

        Ok(match (holder_of(&labelled, &datacenters), datacenters.first()) {
            (Some(holder), _) => Ok(Self { datacenter: holder.clone().into(), object, labelled, has_label, is_member }),
            (None, None) => Err(Check::failed(MEMBERSHIP, "no ConsulDatacenter exists", CREATE_DATACENTER)),
            (None, Some(first)) => {
                let first = Datacenter::from(ConsulDatacenter::clone(first));
                let message = format!("{name} is a member of no datacenter, so its labelled pods are rejected");
                Err(Check::failed(MEMBERSHIP, message, format!("for {first}, {}", how_to_join(&first.spec))))
            }
        })
    }

    fn name(&self) -> &str {
        &self.labelled.name
    }

    fn membership(&self) -> Check {
        let (name, datacenter) = (self.name(), &self.datacenter);

        if !datacenter.holds("Ready") {
            let message = format!("{name} joins {datacenter}, which is not Ready");
            Check::failed(MEMBERSHIP, message, "find the cause").with_command(datacenter.command("doctor"))
        } else if self.has_label {
            Check::ok(MEMBERSHIP, format!("{name} has the label, and is a member of {datacenter}"))
        } else if let Some(other) = self.object.labels().get(INJECT_LABEL.0) {
            let message = format!("{name} has the label lictor.dev/inject={other}, which gives no pod a sidecar");
            Check::warning(MEMBERSHIP, message, format!("to join {datacenter}, give it the value enabled"))
        } else {
            Check::ok(
                MEMBERSHIP,
                format!("{name} has no label yet; with lictor.dev/inject=enabled it joins {datacenter}"),
            )
        }
    }

    fn pause(&self) -> Option<Check> {
        let datacenter = &self.datacenter;
        let message =
            format!("{datacenter} is paused, so no change of an annotation or a policy resource takes effect");

        datacenter.spec.paused.then(|| Check::warning("paused", message, "set spec.paused to false"))
    }
}

/// Reports that the API server does not send the namespace's pods to the injector.
async fn webhook(cluster: &Cluster, subject: &Subject) -> Result<Vec<Check>> {
    let api = Api::<MutatingWebhookConfiguration>::all(cluster.client.clone());
    let configurations = list(&api, ListParams::default(), "MutatingWebhookConfigurations").await?;

    let webhooks = configurations.into_iter().filter_map(|configuration| configuration.webhooks).flatten();
    let selectors = webhooks.filter(|webhook| webhook.name == WEBHOOK).filter_map(|webhook| webhook.namespace_selector);
    let mut selectors = selectors.filter_map(|selector| Selector::try_from(selector).ok());
    if selectors.any(|selector| selector.matches(&subject.labelled.labels)) {
        return Ok(Vec::new());
    }

    let message = format!("the injector's webhook does not select {}, so its pods get no sidecar", subject.name());
    let fix = "remove it from the chart value injector.excludedNamespaces; kube-system and the operator's namespace \
               cannot join";
    Ok(vec![Check::failed("webhook", message, fix)])
}
