//! Runs the commands of the guide while a client calls through a Gateway.
//!
//! A chart with the labels, the CRDs and the hook of consul-k8s' stands in for it, and the sample for its gateway.

use lictor_tests::manual::code_blocks;
use serde_json::json;

use super::{GATEWAY_API, gateway, meshed, namespace, route};
use crate::{
    Fixture,
    calls::Tally,
    conformance::upstream,
    harness::{Harness, Outcome, repository},
    images::{self, LictorImage},
    manifests::{self, API, SYSTEM, Workload},
    plugin, seconds,
    tutorial::read,
};

const PAGE: &str = "docs/consul/replace-consul-k8s.md";
const SHOP: &str = "shop";
const RATE: u32 = 10;
const VALUES: &str = "
global: {name: consul, datacenter: dc1, tls: {enabled: true}, acls: {manageSystemACLs: true}}
server: {replicas: 1, storage: 1Gi, extraConfig: '{\"log_level\": \"info\"}'}
connectInject: {enabled: true, k8sDenyNamespaces: [other], apiGateway: {managedGatewayClass: {serviceType: LoadBalancer}}}
ingressGateways: {enabled: true}
";

pub(crate) fn shop_moves(Fixture { harness, .. }: &Fixture) -> Outcome {
    install_stand_in(harness)?;
    start_shop(harness)?;
    let service = || {
        let fields = "-o=jsonpath={.spec.clusterIP} {.metadata.uid} {.spec.type} {.spec.ports[*].nodePort}";
        harness.kubectl(&["get", "-n", SHOP, "service/edge", fields])
    };
    let before = service()?;
    let url = format!("http://{}/", before.split(' ').next().unwrap_or_default());
    let wait_for = |greeting: &str| {
        harness.eventually(greeting, seconds(60), || match harness.curl(&[&url])? {
            response if response.status == 200 && response.body.starts_with(greeting) => Ok(()),
            response => Err(response.body),
        })
    };
    let image = LictorImage::from_env()?.helm_values()?;
    let page = read(PAGE)?.replace("helm install lictor", &format!("helm install --set {image} lictor"));
    let [install, switch, remove, migrate_storage] = code_blocks(&page, "sh")[..] else {
        return Err(format!("{PAGE} lacks a step"));
    };
    let doctor = || plugin::run(harness, plugin::QUICK, &["doctor", "-n", SYSTEM]).map(|(_, output)| output.out);

    wait_for("edge on")?;
    let load = harness.start_load_from_node("install", &url, RATE)?;
    for output in [shell(harness, install)?, doctor()?] {
        if !output.contains("the Helm release consul owns CRDs") {
            return Err(format!("no warning about the CRDs: {output}"));
        }
    }
    load.stop_without_loss(harness)?;

    let load = harness.start_load_from_node("switch", &url, RATE)?;
    shell(harness, switch)?;
    wait_for("api on cart")?;
    harness.log(&format!("summary: the switch, at {RATE} requests a second: {}", Tally::parse(&load.stop(harness)?)?));

    let load = harness.start_load_from_node("remove", &url, RATE)?;
    shell(harness, remove)?;
    upgrade_definition(harness, migrate_storage)?;
    load.wait_for(harness, 50)?;
    harness.log(&format!("summary: the removal: {}", load.stop_without_loss(harness)?));
    let left = harness.kubectl(&["get", "deployments", "-n", "consul", "-o=name"])?;
    if service()? != before || !left.is_empty() || doctor()?.contains("owns CRDs") {
        return Err(format!("the Service was {before}, and is {}; left of the release: {left}", service()?));
    }
    // A finalizer of consul-k8s would block this.
    harness
        .kubectl(&["delete", "-n", SHOP, "gateway/edge", "serviceintentions/cart", "deployment/cart", "--timeout=30s"])
        .map(drop)
}

/// The current CRD applies only once `commands` have moved the resources off `v1alpha2`.
fn upgrade_definition(harness: &Harness, commands: &str) -> Outcome {
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let store_as = |stored: &str| {
        let version = |name| json!({"name": name, "served": true, "storage": name == stored, "schema": schema});
        let patch = json!({"spec": {"versions": (["v1alpha2", "v1beta1", "v1"].map(version))}}).to_string();
        harness.kubectl(&["patch", "crd/referencegrants.gateway.networking.k8s.io", "--type=merge", "-p", &patch])
    };
    store_as("v1alpha2")?;
    let from = json!([{"group": "gateway.networking.k8s.io", "kind": "HTTPRoute", "namespace": "consul"}]);
    let grant = json!({"from": from, "to": [{"group": "", "kind": "Service"}]});
    harness.apply(&manifests::object("gateway.networking.k8s.io/v1beta1", "ReferenceGrant", SHOP, "routes", grant))?;
    let file = format!("{}/gateway.networking.k8s.io_referencegrants.yaml", upstream::crds("standard")?);
    let upgrade = || harness.kubectl(&["apply", "--server-side", "--force-conflicts", "-f", &file]);
    if !upgrade().is_err_and(|error| error.contains("storedVersions")) {
        return Err("the stored version does not block the upgrade".to_owned());
    }
    store_as("v1beta1")?;
    shell(harness, commands)?;
    upgrade()?;
    harness.kubectl(&["get", "-n", SHOP, "referencegrant/routes"]).map(drop)
}

fn shell(harness: &Harness, commands: &str) -> Outcome<String> {
    let script = format!("{}cd '{}'\n{commands}", plugin::path_export(harness)?, harness.scratch("")?.display());
    harness.run(seconds(300), &["bash", "-eo", "pipefail", "-c", &script])
}

fn install_stand_in(harness: &Harness) -> Outcome {
    let labels = json!({"chart": "consul-helm", "release": "consul", "component": "connect-injector"});
    let workload = Workload {
        namespace: "consul",
        service_account: "default",
        annotations: &[],
        ..Workload::injected("injector", API)
    };
    let mut injector = workload.deployment(1);
    injector["metadata"]["labels"] = labels.clone();
    let webhook = json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "MutatingWebhookConfiguration",
        "metadata": {"name": "consul-connect-injector", "labels": labels},
    });
    // The real hook deletes the GatewayClass. This one fails the uninstall.
    let mut hook = manifests::object("batch/v1", "Job", "consul", "gateway-cleanup", json!({}));
    hook["metadata"]["annotations"] = json!({"helm.sh/hook": "pre-delete"});
    let definitions = "{{ range .Files.Glob \"definitions/*\" }}\n---\n{{ toString . }}\n{{ end }}";
    harness.write("objects.yaml", &format!("{injector}\n---\n{webhook}\n---\n{hook}\n{definitions}"))?;
    harness.write("consul-values.yaml", VALUES)?;
    let script = format!(
        "ln -sf {root}/charts {root}/crds . && ln -sf {} lictor
         mkdir -p consul/templates consul/definitions && mv objects.yaml consul/templates
         echo '{{apiVersion: v2, name: consul, version: 1.9.0}}' > consul/Chart.yaml
         for file in crds/consul.* {}/*_{{gatewayclasses,gateways,httproutes,referencegrants}}.yaml; do
           kubectl label --local -f $file chart=consul-helm -o yaml | grep -v crd-revision > consul/definitions/${{file##*/}}
         done
         helm install consul ./consul -n consul --create-namespace -f consul-values.yaml --wait",
        images::binary("LICTOR_BINARY")?,
        upstream::crds("standard")?,
        root = repository().display(),
    );
    shell(harness, &script).map(drop)
}

/// With what the controllers of consul-k8s would add.
fn start_shop(harness: &Harness) -> Outcome {
    let cart = meshed(SHOP, "cart");
    let parameters =
        json!({"group": "consul.hashicorp.com", "kind": "GatewayClassConfig", "name": "consul-api-gateway"});
    let class = json!({"controllerName": "consul.hashicorp.com/gateway-controller", "parametersRef": parameters});
    let config =
        manifests::config("GatewayClassConfig", "", "consul-api-gateway", json!({"serviceType": "LoadBalancer"}));
    let finalized = [
        (config, "gateway-class-exists-finalizer"),
        (manifests::object(GATEWAY_API, "GatewayClass", "", "consul", class), "gateway-exists-finalizer"),
        (gateway(SHOP, "edge", "consul"), "gateway-finalizer"),
        (route(SHOP, "edge", "cart"), "gateway-finalizer"),
        (manifests::allow(SHOP, "cart", &["edge"]), "finalizers"),
    ]
    .map(|(mut object, finalizer)| {
        object["metadata"]["finalizers"] = json!([format!("{finalizer}.consul.hashicorp.com")]);
        object
    });
    harness.apply(&manifests::list(
        [namespace(SHOP), cart.account(), cart.service(), cart.deployment(1)].into_iter().chain(finalized),
    ))?;
    let uid = harness.kubectl(&["get", "-n", SHOP, "gateway/edge", "-o=jsonpath={.metadata.uid}"])?;
    let edge = Workload {
        annotations: &[
            ("consul.hashicorp.com/connect-inject", "false"),
            ("consul.hashicorp.com/gateway-kind", "api-gateway"),
        ],
        arguments: &["shop", "8080", "--name", "edge", "--call", "http://cart/"],
        ..meshed(SHOP, "edge")
    };
    let mut service = edge.service();
    service["spec"]["type"] = "LoadBalancer".into();
    service["spec"]["ports"][0]["name"] = "http".into();
    harness.apply(&manifests::list([edge.account(), service, edge.deployment(1)].map(|mut object| {
        object["metadata"]["ownerReferences"] =
            json!([{"apiVersion": GATEWAY_API, "kind": "Gateway", "name": "edge", "uid": uid, "controller": true}]);
        object
    })))?;
    harness.wait_for_rollouts(SHOP, &["deployment"])
}
