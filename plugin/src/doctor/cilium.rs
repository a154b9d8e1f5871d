//! Checks the two settings of Cilium that break transparent mode.

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use lictor_crds::v1alpha1::Redirect;

use crate::checks::Check;
use crate::cluster::{Cluster, list};
use crate::datacenter::Datacenter;
use crate::sidecar::Sidecar;
use crate::{Result, pods};

const NAME: &str = "cilium";
/// Cilium's ConfigMap, in whatever namespace it was installed.
const CONFIG_MAP: &str = "cilium-config";

/// Reports nothing without Cilium, or without transparent mode.
pub(super) async fn check(
    cluster: &Cluster,
    datacenter: &Datacenter,
    sidecars: Result<&[Sidecar]>,
) -> Result<Vec<Check>> {
    let Some(config) = &read(cluster).await? else { return Ok(Vec::new()) };
    let is_transparent = datacenter.spec.transparent() || sidecars?.iter().any(|sidecar| sidecar.redirect().is_some());
    Ok(if is_transparent { evaluate(config, datacenter.spec.inject.redirect == Redirect::Cni) } else { Vec::new() })
}

/// Assumes transparent mode with the CNI plugin, since no datacenter says otherwise yet.
pub(super) async fn check_before_install(cluster: &Cluster) -> Result<Vec<Check>> {
    Ok(read(cluster).await?.map(|config| evaluate(&config, true)).unwrap_or_default())
}

async fn read(cluster: &Cluster) -> Result<Option<ConfigMap>> {
    let params = ListParams::default().fields(&format!("metadata.name={CONFIG_MAP}"));
    let listed = list(&Api::<ConfigMap>::all(cluster.client.clone()), params, "ConfigMaps").await?;
    Ok(listed.into_iter().find(|it| it.name_any() == CONFIG_MAP))
}

fn evaluate(config: &ConfigMap, uses_cni: bool) -> Vec<Check> {
    // Older releases spell a complete replacement of kube-proxy `strict`.
    let is_on = |key: &str| {
        let value = config.data.as_ref().and_then(|data| data.get(key));
        value.is_some_and(|it| ["true", "strict"].contains(&it.as_str()))
    };
    let (name, mut checks) = (pods::qualified(config), Vec::new());
    if (is_on("kube-proxy-replacement") || is_on("bpf-lb-sock")) && !is_on("bpf-lb-sock-hostns-only") {
        let message = format!(
            "Cilium replaces a ClusterIP before the sidecar sees it, so routers, splitters, retries and failover are \
             skipped: {name} lacks bpf-lb-sock-hostns-only: \"true\""
        );
        let fix = "set Cilium's Helm value socketLB.hostNamespaceOnly=true, and restart its agents";
        checks.push(Check::warning(NAME, message, fix));
    }
    if uses_cni && is_on("cni-exclusive") {
        let message = format!("Cilium removes other CNI plugins, Lictor's too: {name} has cni-exclusive: \"true\"");
        let fix = "set Cilium's Helm value cni.exclusive=false, and restart its agents";
        checks.push(Check::warning(NAME, message, fix));
    }
    if checks.is_empty() {
        checks.push(Check::ok(NAME, format!("{name} suits transparent mode")));
    }
    checks
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{FakeApi, cluster, datacenter};

    #[tokio::test]
    async fn each_setting_warns_only_where_it_has_an_effect() {
        let (init, cni) = (json!({"transparent": true}), json!({"transparent": true, "redirect": "CNI"}));
        for (inject, data, expected) in [
            (&init, json!({"kube-proxy-replacement": "true"}), Some("socketLB.hostNamespaceOnly=true")),
            (&init, json!({"bpf-lb-sock": "true"}), Some("socketLB.hostNamespaceOnly=true")),
            (&init, json!({"kube-proxy-replacement": "true", "bpf-lb-sock-hostns-only": "true"}), Some("ok ")),
            (&init, json!({"kube-proxy-replacement": "false", "cni-exclusive": "true"}), Some("ok ")),
            (&cni, json!({"cni-exclusive": "true"}), Some("cni.exclusive=false")),
            (&json!({}), json!({"kube-proxy-replacement": "true"}), None),
        ] {
            let (api, metadata) = (FakeApi::default(), json!({"name": CONFIG_MAP, "namespace": "cilium"}));
            api.hold("/api/v1/namespaces/cilium/configmaps/cilium-config", json!({"metadata": metadata, "data": data}));
            let checks =
                check(&cluster(&api), &datacenter(json!({"inject": inject}), json!({})), Ok(&[])).await.unwrap();
            let matching = checks.iter().filter(|it| expected.is_some_and(|part| it.text().contains(part))).count();
            assert_eq!([checks.len(), matching], [usize::from(expected.is_some()); 2], "{data}: {checks:?}");
        }
    }
}
