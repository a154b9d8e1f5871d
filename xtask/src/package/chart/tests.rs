//! What the chart renders for each platform.

use serde_json::{Value, json};

use super::*;

const GKE: &str = "--kube-version=1.33.5-gke.100";
const OPENSHIFT: &str = "--api-versions=security.openshift.io/v1";

/// The objects of a release with the CNI plugin.
struct Rendered(Vec<Value>);

impl Rendered {
    fn new(arguments: &[&str]) -> Self {
        let mut helm = template(&Workspace::locate().unwrap()).unwrap();
        let yaml = process::stdout(helm.arg("--set=cni.enabled=true").args(arguments)).unwrap();
        Self(serde_saphyr::from_multiple(&yaml).unwrap())
    }

    /// The first object of a kind, or null.
    fn get(&self, kind: &str) -> &Value {
        self.0.iter().find(|it| it["kind"] == kind).unwrap_or(&Value::Null)
    }

    fn pod(&self, kind: &str) -> &Value {
        &self.get(kind)["spec"]["template"]["spec"]
    }

    fn variable(&self, kind: &str, name: &str) -> Option<&str> {
        self.pod(kind)["containers"][0]["env"].as_array()?.iter().find(|it| it["name"] == name)?["value"].as_str()
    }

    fn has_rule(&self, resource: &str, verb: &str) -> bool {
        let mut rules = self.0.iter().filter_map(|it| it["rules"].as_array()).flatten();
        rules.any(|rule| rule["resources"] == json!([resource]) && rule["verbs"] == json!([verb]))
    }
}

#[test]
fn platform_sets_the_directories_unless_a_value_does() {
    const CONF: &str = "/etc/cni/net.d";
    let released = "--set=cni.binDir=/opt/cni/bin,cni.confDir=/etc/cni/net.d";
    let without_new_keys = "--set=platform=null,cni.multus=null,cni.seLinuxOptions=null,injector.hostNetwork=null";
    let cases: [(&[&str], &[&str]); 9] = [
        (&[], &["/opt/cni/bin", CONF]),
        (&[GKE], &["/home/kubernetes/bin", CONF]),
        (&["--set=platform=gke"], &["/home/kubernetes/bin", CONF]),
        (&[GKE, released, without_new_keys], &["/opt/cni/bin", CONF]),
        (&["--set=platform=k3s"], &["/var/lib/rancher/k3s/data/cni", "/var/lib/rancher/k3s/agent/etc/cni/net.d"]),
        (&[OPENSHIFT], &["/var/lib/cni/bin"]),
        (&["--set=platform=eks"], &["/opt/cni/bin", CONF]),
        (&["--set=platform=aks"], &["/opt/cni/bin", CONF]),
        (&["--set=platform=kind,cni.multus=true"], &["/opt/cni/bin"]),
    ];
    for (arguments, expected) in cases {
        let rendered = Rendered::new(arguments);
        let volumes = rendered.pod("DaemonSet")["volumes"].as_array().unwrap();
        let paths: Vec<_> = volumes.iter().map(|it| it["hostPath"]["path"].as_str().unwrap()).collect();
        assert_eq!(paths, expected, "{arguments:?}");
    }
}

#[test]
fn every_platform_gets_the_aks_annotation_and_the_permissions_of_the_plugin() {
    let rendered = Rendered::new(&[]);
    for kind in ["MutatingWebhookConfiguration", "ValidatingWebhookConfiguration"] {
        assert_eq!(rendered.get(kind)["metadata"]["annotations"]["admissions.enforcer/disabled"], "true");
    }
    let context = &rendered.pod("DaemonSet")["containers"][0]["securityContext"];
    assert_eq!(context["capabilities"], json!({"drop": ["ALL"], "add": ["DAC_OVERRIDE"]}));
    assert!(rendered.has_rule("daemonsets", "get") && rendered.has_rule("pods", "delete"));
    assert_eq!(rendered.variable("DaemonSet", "LICTOR_CNI_DAEMON_SET"), Some("lictor-cni"));
    assert!(rendered.get("ResourceQuota").is_null() && rendered.get("NetworkAttachmentDefinition").is_null());
    assert!(context["seLinuxOptions"].is_null() && !rendered.has_rule("securitycontextconstraints", "use"));
}

#[test]
fn gke_gets_a_quota_for_the_priority_class_outside_kube_system() {
    let rendered = Rendered::new(&[GKE]);
    let scope = &rendered.get("ResourceQuota")["spec"]["scopeSelector"]["matchExpressions"][0];
    assert_eq!(scope["values"], json!(["system-node-critical"]));
    for value in ["--set=cni.namespace=kube-system", "--set=cni.priorityClassName="] {
        assert!(Rendered::new(&[GKE, value]).get("ResourceQuota").is_null(), "{value}");
    }
}

#[test]
fn openshift_gets_multus_an_scc_and_an_selinux_type() {
    for argument in [OPENSHIFT, "--set=platform=openshift"] {
        let rendered = Rendered::new(&[argument]);
        let network = &rendered.get("NetworkAttachmentDefinition")["metadata"];
        assert_eq!([&network["namespace"], &network["name"]], ["default", "lictor-cni"]);
        assert_eq!(["Deployment", "DaemonSet"].map(|it| rendered.variable(it, "LICTOR_CNI_MULTUS")), [Some("true"); 2]);
        assert_eq!(rendered.variable("Deployment", "LICTOR_ASSIGNED_UIDS"), Some("true"));
        assert_eq!(rendered.pod("DaemonSet")["containers"][0]["securityContext"]["seLinuxOptions"]["type"], "spc_t");
        assert!(rendered.has_rule("securitycontextconstraints", "use"));
    }
    let overridden = Rendered::new(&[OPENSHIFT, "--set=assignedUIDs=false,cni.multus=false"]);
    let variables = ["LICTOR_ASSIGNED_UIDS", "LICTOR_CNI_MULTUS"].map(|name| overridden.variable("Deployment", name));
    assert_eq!(variables, [Some("false"); 2]);
}

#[test]
fn operator_on_the_host_network_keeps_cluster_dns_and_updates_without_a_spare_node() {
    let rendered = Rendered::new(&["--set=injector.hostNetwork=true"]);
    let pod = rendered.pod("Deployment");
    assert_eq!((&pod["hostNetwork"], &pod["dnsPolicy"]), (&json!(true), &json!("ClusterFirstWithHostNet")));
    assert_eq!(rendered.get("Deployment")["spec"]["strategy"]["rollingUpdate"]["maxSurge"], 0);
}

#[test]
fn confined_operator_gets_the_namespaces_of_its_bindings() {
    let namespaces =
        |value| Rendered::new(&[value]).variable("Deployment", "LICTOR_DATACENTER_NAMESPACES").map(String::from);
    assert_eq!(namespaces("--set=datacenter.name=dc1"), None);
    assert_eq!(namespaces("--set=datacenter.name=dc1,datacenterNamespaces={a,b}").unwrap(), "a,b,lictor-system");
    assert_eq!(namespaces("--set=datacenter.create=true,datacenterNamespaces={a}").unwrap(), "a,lictor-system");
}

#[test]
fn only_create_adds_a_profile_and_a_selector_to_the_datacenter() {
    let label = json!({"matchLabels": {"lictor.dev/inject": "enabled"}});
    let cases = [
        ("--set=replicas=2", Value::Null),
        ("--set=datacenter=null", Value::Null),
        ("--set=datacenter.name=dc1", json!({})),
        ("--set=datacenter.name=dc1,datacenter.create=null", json!({})),
        (
            "--set=datacenter.create=true",
            json!({"sourceAddress": "Caller", "profile": "Kubernetes", "inject": {"namespaceSelector": label}}),
        ),
        (
            "--set=datacenter.create=true,datacenter.spec.profile=ConsulK8s,datacenter.spec.inject.namespaces={a}",
            json!({"sourceAddress": "Caller", "profile": "ConsulK8s", "inject": {"namespaces": ["a"], "namespaceSelector": label}}),
        ),
        (
            r#"--set-json=datacenter={"create":true,"spec":{"inject":{"namespaceSelector":{}}}}"#,
            json!({"sourceAddress": "Caller", "profile": "Kubernetes", "inject": {"namespaceSelector": {}}}),
        ),
        (
            "--set=datacenter.create=true,datacenter.spec.membership=Listed",
            json!({"sourceAddress": "Caller", "profile": "Kubernetes", "membership": "Listed"}),
        ),
    ];

    for (argument, expected) in cases {
        let rendered = Rendered::new(&[argument]);
        let datacenter = rendered.get("ConsulDatacenter");

        assert_eq!(datacenter["spec"], expected, "{argument}");
        assert!(expected.is_null() || datacenter["metadata"]["name"] == "dc1", "{argument}");
    }
}
