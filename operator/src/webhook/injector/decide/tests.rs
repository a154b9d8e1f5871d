//! Table tests of admission. Each applies the patch and inspects the resulting pod.

mod annotations;
mod identity;
mod lifecycle;
mod limit_ranges;
mod names;
mod plain_callers;
mod ports;
mod reinvocation;
mod restart;
mod rollouts;
mod transparent;

use k8s_openapi::api::core::v1::{Namespace, Service};
use serde_json::{Value, json};

use super::*;

/// A pod and its surroundings, as manifests.
#[derive(Clone)]
struct Case {
    pod: Value,
    namespace: Value,
    datacenters: Vec<Value>,
    services: Vec<Value>,
    has_cni: bool,
    uses_multus: bool,
    has_cpu_quota: bool,
    limit_ranges: Vec<LimitRangeItem>,
    observed: Observed,
}

/// An admitted pod.
struct Admitted {
    pod: Value,
    warnings: Vec<String>,
}

fn datacenter(name: &str, inject: &Value) -> Value {
    json!({
        "apiVersion": "lictor.dev/v1alpha1",
        "kind": "ConsulDatacenter",
        "metadata": { "name": name, "namespace": "consul", "uid": "u" },
        "spec": { "inject": inject },
        "status": { "serverCa": "-----BEGIN CERTIFICATE-----" },
    })
}

impl Case {
    /// The pod `web-0` of the ServiceAccount `web` in the namespace `apps`, which requests a sidecar.
    fn new() -> Self {
        let bindings = json!([
            { "namespace": "apps", "serviceAccount": "web", "services": ["web-admin"] },
            { "namespace": "other", "serviceAccount": "batch", "services": ["jobs"] },
        ]);
        let ports = json!([{ "containerPort": 8080, "name": "http" }, { "containerPort": 9090, "name": "admin" }]);
        Self {
            pod: json!({
                "metadata": { "name": "web-0", "labels": { "app": "shop" }, "annotations": { INJECT: "true" } },
                "spec": { "serviceAccountName": "web", "containers": [{ "name": "main", "ports": ports }] },
            }),
            namespace: json!({ "metadata": { "name": "apps" } }),
            datacenters: vec![datacenter("dc1", &json!({ "namespaces": ["apps"], "bindings": bindings }))],
            services: Vec::new(),
            has_cni: false,
            uses_multus: false,
            has_cpu_quota: false,
            limit_ranges: Vec::new(),
            observed: Observed::default(),
        }
    }

    /// Merges annotations into the pod's. A key without a prefix gets consul-k8s'.
    fn annotations(self, annotations: Value) -> Self {
        let prefixed = |(key, value): (&String, &Value)| {
            (if key.contains('/') { key.clone() } else { format!("consul.hashicorp.com/{key}") }, value.clone())
        };
        let annotations: Value = annotations.as_object().expect("a map").iter().map(prefixed).collect();
        self.pod(json!({ "metadata": { "annotations": annotations } }))
    }

    fn pod(mut self, patch: Value) -> Self {
        json_patch::merge(&mut self.pod, &patch);
        self
    }

    fn spec(self, patch: Value) -> Self {
        self.pod(json!({ "spec": patch }))
    }

    fn container(mut self, patch: Value) -> Self {
        json_patch::merge(&mut self.pod["spec"]["containers"][0], &patch);
        self
    }

    fn namespace(mut self, metadata: Value) -> Self {
        json_patch::merge(&mut self.namespace["metadata"], &metadata);
        self
    }

    fn datacenter(mut self, spec: Value) -> Self {
        json_patch::merge(&mut self.datacenters[0]["spec"], &spec);
        self
    }

    fn consul_profile(self) -> Self {
        self.datacenter(json!({ "profile": "ConsulK8s" }))
    }

    fn kubernetes_profile(self) -> Self {
        self.datacenter(json!({ "profile": "Kubernetes" }))
    }

    /// Adds a Service that selects the pod, with one port per target.
    fn service(mut self, name: &str, targets: Value, patch: Value) -> Self {
        let port = |target: &Value| json!({ "port": 80, "targetPort": target });
        let ports: Vec<Value> = targets.as_array().expect("a list").iter().map(port).collect();
        let mut service =
            json!({ "metadata": { "name": name }, "spec": { "selector": { "app": "shop" }, "ports": ports } });
        json_patch::merge(&mut service, &patch);
        self.services.push(service);
        self
    }

    fn review(&self) -> Review {
        let datacenter = |it: &Value| Arc::new(serde_json::from_value(it.clone()).expect("a datacenter"));
        let service =
            |it: &Value| Arc::new((&serde_json::from_value::<Service>(it.clone()).expect("a Service")).into());
        let namespace: Namespace = serde_json::from_value(self.namespace.clone()).expect("a namespace");
        let context = AdmissionContext {
            datacenters: &self.datacenters.iter().map(datacenter).collect::<Vec<_>>(),
            namespace: &(&namespace).into(),
            services: &self.services.iter().map(service).collect::<Vec<_>>(),
            image: "lictor:1",
            has_cni: self.has_cni,
            uses_multus: self.uses_multus,
            has_cpu_quota: self.has_cpu_quota,
            limit_ranges: &self.limit_ranges,
        };
        Submission::new(self.pod.clone()).expect("a pod").decide(&context, &self.observed).review
    }

    #[track_caller]
    fn admit(&self) -> Admitted {
        let Review { verdict, warnings, patch, .. } = self.review();
        assert!(!matches!(verdict, Verdict::Refuse(_)), "{verdict:?} for {}", self.pod);
        let mut pod = self.pod.clone();
        json_patch::patch(&mut pod, &patch).expect("the patch applies");

        // So every test also checks that a second injection changes nothing.
        if matches!(verdict, Verdict::Inject { .. }) {
            assert_eq!(Case { pod: pod.clone(), ..self.clone() }.review().patch, Patch::default(), "{pod}");
        }
        Admitted { pod, warnings }
    }

    #[track_caller]
    fn assert_refused(&self, expected: &str) {
        let verdict = self.review().verdict;
        assert!(matches!(&verdict, Verdict::Refuse(string) if string.contains(expected)), "{expected}: {verdict:?}");
    }
}

impl Admitted {
    /// The init container with this name, or null.
    fn init(&self, name: &str) -> &Value {
        let mut containers = self.pod["spec"]["initContainers"].as_array().into_iter().flatten();
        containers.find(|container| container["name"] == name).unwrap_or(&Value::Null)
    }

    fn sidecar(&self) -> &Value {
        self.init(SIDECAR)
    }

    fn application(&self) -> &Value {
        &self.pod["spec"]["containers"][0]
    }

    /// The values of one of the sidecar's flags.
    fn flags(&self, name: &str) -> Vec<&str> {
        let args = self.sidecar()["args"].as_array().expect("a sidecar").iter();
        args.filter_map(|arg| arg.as_str()?.strip_prefix(name)?.strip_prefix('=')).collect()
    }

    /// The JSON in one of the sidecar's variables, or null.
    fn document(&self, name: &str) -> Value {
        let actual = self.sidecar()["env"].as_array().expect("a sidecar").iter().find(|it| it["name"] == name);
        actual.map_or(Value::Null, |it| serde_json::from_str(it["value"].as_str().expect("a value")).expect("JSON"))
    }

    fn config(&self) -> Value {
        self.document("LICTOR_POD")
    }

    fn audience(&self) -> &Value {
        &self.pod["spec"]["volumes"][0]["projected"]["sources"][0]["serviceAccountToken"]["audience"]
    }

    #[track_caller]
    fn assert_warns(&self, expected: &str) {
        assert!(matches!(&self.warnings[..], [only] if only.contains(expected)), "{expected}: {:?}", self.warnings);
        assert_eq!(self.pod["metadata"]["annotations"]["lictor.dev/warnings"], self.warnings[0]);
    }
}

#[test]
fn patch_puts_sidecar_first_with_released_flags_and_is_idempotent() {
    let case = Case::new().annotations(json!({ "lictor.dev/upstreams": "api:9191,db:9192:dc2" }));
    let own = json!({ "name": "migrate", "fieldOfALaterKubernetes": true });
    for case in [case.clone(), case.spec(json!({ "initContainers": [own] }))] {
        let admitted = case.admit();
        let sidecar = &admitted.pod["spec"]["initContainers"][0];
        assert_eq!((&sidecar["name"], &sidecar["restartPolicy"]), (&json!("lictor-sidecar"), &json!("Always")));
        assert_eq!(
            sidecar["args"],
            json!([
                "sidecar",
                "-datacenter=dc1",
                "-server-address=dc1-server.consul.svc.cluster.local:8300",
                "-login-token-file=/var/run/lictor/identity/token",
                "-service=web:8080",
                "-upstream=api:9191",
                "-upstream=db:9192:dc2",
                "-drain-seconds=38",
            ])
        );
        assert_eq!(admitted.audience(), "lictor://consul/dc1");
        assert_eq!(admitted.pod["metadata"]["labels"]["lictor.dev/injected"], "true");
        assert!(admitted.application()["volumeMounts"].is_null(), "the application sees no token of ours");
        assert_eq!(admitted.pod["spec"]["initContainers"][1], case.pod["spec"]["initContainers"][0]);
        assert!(admitted.warnings.is_empty(), "{:?}", admitted.warnings);
        let again = Case { pod: admitted.pod, ..case }.review();
        assert_eq!(again.patch, Patch::default());
    }
}

#[test]
fn annotation_or_namespace_label_selects_pods() {
    for (annotations, is_labelled, is_injected) in [
        (json!({}), false, false),
        (json!({ "lictor.dev/services": "web:1" }), false, false),
        (json!({ INJECT: "false" }), false, false),
        (json!({ "connect-inject": "True" }), false, true),
        (json!({ "connect-inject": "1" }), false, true),
        (json!({ "lictor.dev/connect-inject": "t" }), false, true),
        (json!({}), true, true),
        (json!({ INJECT: "false" }), true, false),
        (json!({ "connect-inject": "False" }), true, false),
    ] {
        let labels = if is_labelled { json!({ INJECT: "enabled" }) } else { json!({}) };
        let case =
            Case::new().pod(json!({ "metadata": { "annotations": null } })).namespace(json!({ "labels": labels }));
        let admitted = case.annotations(annotations.clone()).admit();
        assert_eq!(!admitted.sidecar().is_null(), is_injected, "{annotations} {is_labelled}");
        assert!(admitted.warnings.is_empty(), "{:?}", admitted.warnings);
    }
    let unclear = Case::new().annotations(json!({ INJECT: null, "connect-inject": "yes" })).admit();
    unclear.assert_warns("\"yes\" is neither");
    assert!(unclear.sidecar().is_null() && unclear.pod["metadata"]["labels"]["lictor.dev/injected"] == "false");
    assert_eq!(Case::new().container(json!({ "name": "consul-dataplane" })).review().verdict, Verdict::Leave);
}

#[test]
fn pod_that_cannot_run_a_sidecar_is_rejected_on_request_and_skipped_by_label() {
    let on = |values: Value| {
        let term = json!({ "matchExpressions": [{ "key": "kubernetes.io/os", "operator": "In", "values": values }] });
        let required = json!({ "requiredDuringSchedulingIgnoredDuringExecution": { "nodeSelectorTerms": [term] } });
        json!({ "affinity": { "nodeAffinity": required } })
    };
    let gvisor = json!({ "runtimeClassName": "gvisor" });
    for (spec, expected) in [
        (json!({ "hostNetwork": true }), "hostNetwork"),
        (json!({ "os": { "name": "windows" } }), "Windows"),
        (json!({ "nodeSelector": { "kubernetes.io/os": "windows" } }), "Windows"),
        (on(json!(["windows"])), "Windows"),
        (gvisor.clone(), "gVisor"),
    ] {
        let case = Case::new().kubernetes_profile().spec(spec);
        case.assert_refused(expected);
        let skipped =
            case.annotations(json!({ INJECT: null })).namespace(json!({ "labels": { INJECT: "enabled" } })).admit();
        skipped.assert_warns(expected);
        assert!(skipped.sidecar().is_null());
    }
    for spec in [on(json!(["linux", "windows"])), gvisor] {
        assert_eq!(Case::new().spec(spec).admit().flags("-service"), ["web:8080"]);
    }
}

#[test]
fn datacenter_whose_servers_are_too_old_causes_a_warning() {
    let mut case = Case::new();
    case.datacenters[0]["status"]["conditions"] = json!([{
        "type": "Ready", "status": "False", "reason": "ServersTooOld", "message": "remove spec.image",
        "lastTransitionTime": "2026-01-01T00:00:00Z",
    }]);
    case.admit().assert_warns("cannot log in yet: remove spec.image");
}

#[test]
fn acme_solver_gets_a_sidecar_only_by_its_own_request() {
    let solver = || {
        let labels = json!({ "acme.cert-manager.io/http01-solver": "true" });
        Case::new()
            .pod(json!({ "metadata": { "labels": labels } }))
            .namespace(json!({ "labels": { INJECT: "enabled" } }))
    };
    assert_eq!(solver().annotations(json!({ INJECT: null })).review().verdict, Verdict::Leave);
    assert!(!solver().admit().sidecar().is_null());
}

#[test]
fn sidecar_gets_the_key_exchange_variable_only_if_post_quantum_is_off() {
    for (setting, expected) in [(json!(null), None), (json!(true), None), (json!(false), Some("false"))] {
        let admitted = Case::new().datacenter(json!({ "postQuantum": setting })).admit();
        let mut variables = admitted.sidecar()["env"].as_array().unwrap().iter();

        let variable = variables.find(|variable| variable["name"] == "LICTOR_POST_QUANTUM");
        assert_eq!(variable.and_then(|variable| variable["value"].as_str()), expected);
    }
}
