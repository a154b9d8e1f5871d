//! Finds pods that were injected under earlier settings of their datacenter. Only a new pod gets the current ones.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Namespace;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use lictor_crds::v1alpha1::{ConsulDatacenterSpec, Naming, Profile, Redirect};

use crate::Result;
use crate::checks::Check;
use crate::cluster::{Cluster, list};
use crate::datacenter::Datacenter;
use crate::output::some_of;
use crate::sidecar::{Sidecar, restart_commands};

const NAME: &str = "settings";

pub(super) async fn check(cluster: &Cluster, datacenter: &Datacenter, pods: &[Sidecar]) -> Result<Vec<Check>> {
    let namespaces = list(&Api::<Namespace>::all(cluster.client.clone()), ListParams::default(), "namespaces").await?;
    let mut by_setting = BTreeMap::<&str, Vec<&Sidecar>>::new();
    for pod in pods.iter().filter(|it| !it.is_terminating()) {
        let namespace = namespaces.iter().find(|it| it.metadata.name.as_deref() == Some(pod.namespace()));
        for setting in outdated(&datacenter.spec, pod, namespace.map_or(&BTreeMap::new(), ResourceExt::labels)) {
            by_setting.entry(setting).or_default().push(pod);
        }
    }
    if by_setting.is_empty() {
        return Ok(vec![Check::ok(NAME, "every pod has the current profile, naming, redirection and metrics")]);
    }
    let finding = |(setting, pods): (&str, Vec<&Sidecar>)| {
        Check::warning(NAME, format!("{setting} has not reached {}", some_of(&pods)), "restart them")
            .with_command(restart_commands(pods.iter().map(|it| &it.pod)))
    };
    Ok(by_setting.into_iter().map(finding).collect())
}

/// The settings that `sidecar` contradicts, unless its annotations or its namespace's labels override them.
fn outdated(spec: &ConsulDatacenterSpec, sidecar: &Sidecar, labels: &BTreeMap<String, String>) -> Vec<&'static str> {
    let annotations = sidecar.pod.annotations();
    let is_set = |suffix: &str| annotations.keys().chain(labels.keys()).any(|key| key.ends_with(suffix));
    // A transparent pod also opens the port by itself, to serve the application's metrics.
    let metrics_differ = match sidecar.config().metrics {
        Some(metrics) => !spec.inject.metrics && metrics.application.is_none(),
        None => spec.inject.metrics,
    };
    let is_transparent = sidecar.redirect().is_some();
    let uses_cni = annotations.contains_key(lictor_redirect::CONFIG_ANNOTATION);
    let is_namespaced = sidecar.service().starts_with(&format!("{}_", sidecar.namespace()));
    let is_consul_k8s = sidecar.pod.labels().contains_key("consul.hashicorp.com/connect-inject-status");
    let settings = [
        ("spec.profile", is_consul_k8s != (spec.profile == Profile::ConsulK8s)),
        ("spec.inject.naming", is_namespaced != (spec.naming() == Naming::Namespaced)),
        ("spec.inject.transparent", !is_set("/transparent-proxy") && is_transparent != spec.transparent()),
        ("spec.inject.redirect", is_transparent && uses_cni != (spec.inject.redirect == Redirect::Cni)),
        ("spec.inject.metrics", !is_set("/enable-metrics") && metrics_differ),
    ];
    settings.into_iter().filter(|(_, differs)| *differs).map(|(setting, _)| setting).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::{datacenter, pod};

    #[test]
    fn changed_setting_is_named_unless_it_is_overridden() {
        let web = Sidecar::of(pod("web", &[], None)).unwrap();
        let named = |inject: Value, label: &str| {
            let spec = datacenter(json!({"inject": inject}), json!({})).spec;
            outdated(&spec, &web, &[(label.to_owned(), "false".to_owned())].into()).join(" ")
        };
        assert_eq!(named(json!({}), "team"), "");
        assert_eq!(named(json!({"transparent": true}), "team"), "spec.inject.transparent");
        assert_eq!(named(json!({"transparent": true}), "lictor.dev/transparent-proxy"), "");
        assert_eq!(
            named(json!({"naming": "Namespaced", "metrics": true}), "team"),
            "spec.inject.naming spec.inject.metrics"
        );
    }
}
