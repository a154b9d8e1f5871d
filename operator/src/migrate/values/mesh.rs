//! The values of injection and catalog sync.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};
use kube::core::Selector;
use serde_json::json;

use super::NAMESPACE;
use super::conversion::Conversion;
use super::conversion::Shape::{Flag, Strings, Text, Yaml};
use crate::k8s::json::typed;
use crate::migrate::Outcome::{Refused, Warning};
use crate::migrate::input::NAME_LABEL;

/// consul-k8s neither injects nor syncs in these by default.
const SYSTEM: [&str; 2] = ["kube-system", "kube-public"];
/// What the default of its `namespaceSelector` excludes besides.
const ADD_ONS: [&str; 4] = ["local-path-storage", "openebs", "gmp-system", "gke-managed-cim"];

/// Returns whether the release injects sidecars.
pub(super) fn convert(values: &mut Conversion) -> bool {
    if values.section("global.openshift", Some(false)) {
        values.set("platform", "openshift");
    }
    let has_metrics = values.section("global.metrics", Some(false));
    let has_mesh = values.section("connectInject", Some(true));
    if has_mesh {
        if values.flag("connectInject.metrics.defaultEnabled").unwrap_or(has_metrics) {
            values.set("spec.inject.metrics", true);
        }
        injection(values);
        super::gateways::class(values);
    }
    if values.section("syncCatalog", Some(false)) {
        sync(values);
    }

    has_mesh
}

fn injection(values: &mut Conversion) {
    let fields =
        [("transparentProxy.defaultEnabled", "transparent", Flag), ("sidecarProxy.resources", "resources", Strings)];
    values.carry("connectInject", "spec.inject", &fields);
    if values.section("connectInject.cni", Some(false)) {
        values.set("cni.enabled", true);
        values.set("spec.inject.redirect", "CNI");
        let fields = [
            ("cniBinDir", "binDir", Text),
            ("cniNetDir", "confDir", Text),
            ("multus", "multus", Flag),
            ("namespace", "namespace", Text),
        ];
        values.carry("connectInject.cni", "cni", &fields);
    }
    let is_default = values.flag("connectInject.default") == Some(true);
    let Some(mut selector) = selector(values, "connectInject", &[]) else { return };
    values.set("spec.inject.namespaceSelector", json!(selector));
    if is_default {
        let excluded = SYSTEM.into_iter().chain(ADD_ONS).chain([NAMESPACE]).map(str::to_owned).collect();
        require(&mut selector, "NotIn", excluded);
        let selector = Selector::try_from(selector).ok();
        values.label_command =
            selector.map(|it| format!("kubectl label namespaces -l '{it}' lictor.dev/inject=enabled"));
        let message = "label the namespaces lictor.dev/inject=enabled, also those that you create later";
        values.note(Warning, "connectInject.default", message);
    }
}

fn sync(values: &mut Conversion) {
    // This older key overrides the list.
    if let Some(namespace) = values.take("syncCatalog.k8sSourceNamespace") {
        values.rest["syncCatalog"]["k8sAllowNamespaces"] = json!([namespace]);
    }
    if let Some(selector) =
        selector(values, "syncCatalog", &SYSTEM).filter(|_| values.flag("syncCatalog.toConsul") != Some(false))
    {
        values.set("spec.sync.toCatalog.namespaceSelector", json!(selector));
        let fields = [
            ("default", "byDefault", Flag),
            ("addK8SNamespaceSuffix", "namespaceSuffix", Flag),
            ("syncClusterIPServices", "clusterIP", Flag),
            ("syncLoadBalancerEndpoints", "loadBalancerEndpoints", Flag),
            ("consulPrefix", "prefix", Text),
            ("k8sTag", "tag", Text),
            ("consulNodeName", "nodeName", Text),
            ("nodePortSyncType", "nodePortAddress", Text),
        ];
        values.carry("syncCatalog", "spec.sync.toCatalog", &fields);
    }
    if values.flag("syncCatalog.toK8S") != Some(false) {
        values.set("spec.sync.toKubernetes", json!({}));
        values.carry("syncCatalog", "spec.sync.toKubernetes", &[("k8sPrefix", "prefix", Text)]);
        let message =
            "the Services appear in the datacenter's namespace, unless you set spec.sync.toKubernetes.namespace";
        values.note(Warning, "syncCatalog.toK8S", message);
    }
}

/// The namespaces of a section. `None` if it allows none, or if one of its restrictions cannot be read.
fn selector(values: &mut Conversion, section: &str, denied: &[&str]) -> Option<LabelSelector> {
    let notes = values.notes.len();
    let mut read = |key: &str, default| values.read(&format!("{section}.{key}"), Yaml).unwrap_or(default);
    let parts = json!([
        read("namespaceSelector", json!({})),
        read("k8sAllowNamespaces", json!(["*"])),
        read("k8sDenyNamespaces", json!(denied))
    ]);
    let parts = typed::<(LabelSelector, Vec<String>, Vec<String>)>(&parts).ok().filter(|_| values.notes.len() == notes);
    let Some((mut selector, allowed, denied)) = parts.filter(|it| Selector::try_from(it.0.clone()).is_ok()) else {
        values.note(
            Refused,
            section,
            "selects no namespace: correct namespaceSelector, k8sAllowNamespaces or k8sDenyNamespaces",
        );
        return None;
    };
    if allowed.is_empty() {
        return None;
    }
    if allowed.iter().all(|name| name != "*") {
        require(&mut selector, "In", allowed);
    }
    // consul-k8s has no wildcard in this list.
    require(&mut selector, "NotIn", denied.into_iter().filter(|name| name != "*").collect());
    Some(selector)
}

fn require(selector: &mut LabelSelector, operator: &str, names: Vec<String>) {
    if !names.is_empty() {
        let requirement =
            LabelSelectorRequirement { key: NAME_LABEL.to_owned(), operator: operator.to_owned(), values: Some(names) };
        selector.match_expressions.get_or_insert_default().push(requirement);
    }
}
