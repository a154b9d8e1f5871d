//! The manifests that the test applies. All comply with the "restricted" Pod Security Standard.

use serde_json::{Value, json};

/// The namespace of the operator and the servers.
pub(crate) const SYSTEM: &str = "lictor-system";
/// The namespace of the workloads that request a sidecar by annotation and use explicit upstreams.
pub(crate) const APPS: &str = "apps";
/// The namespace whose labels request a sidecar and transparent mode for every pod.
pub(crate) const TRANSPARENT: &str = "transparent";
/// A namespace with a ResourceQuota.
pub(crate) const LIMITED: &str = "limited";
/// A namespace in which injection is not allowed.
pub(crate) const OUTSIDE: &str = "outside";
/// Name of the `ConsulDatacenter`, which prefixes the names of its resources.
pub(crate) const DATACENTER: &str = "dc1";
/// The image of the sample workloads, named as in `examples/shop`.
pub(crate) const SAMPLE_IMAGE: &str = "docker.io/library/lictor-sample:0.1.0";
/// The annotation that requests a sidecar.
pub(crate) const INJECT: (&str, &str) = ("lictor.dev/inject", "true");
/// The arguments of the sample that identifies itself on port 8080.
pub(crate) const API: &[&str] = &["api", "8080"];

/// Several objects as one manifest.
pub(crate) fn list(items: impl IntoIterator<Item = Value>) -> Value {
    json!({"apiVersion": "v1", "kind": "List", "items": Vec::from_iter(items)})
}

pub(crate) fn object(api_version: &str, kind: &str, namespace: &str, name: &str, spec: Value) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name, "namespace": namespace}, "spec": spec})
}

/// A namespace in which only restricted pods may run.
pub(crate) fn namespace(name: &str) -> Value {
    let mut labels =
        json!({"pod-security.kubernetes.io/enforce": "restricted", "pod-security.kubernetes.io/warn": "restricted"});
    if name == TRANSPARENT {
        labels["lictor.dev/inject"] = "enabled".into();
        labels["consul.hashicorp.com/transparent-proxy"] = "true".into();
    }
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}})
}

pub(crate) fn service_account(namespace: &str, name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": name, "namespace": namespace}})
}

/// A Service that selects the pods of `app`.
pub(crate) fn service(namespace: &str, name: &str, app: &str, port: u16, target_port: u16) -> Value {
    let spec = json!({"selector": {"app": app}, "ports": [{"port": port, "targetPort": target_port}]});
    object("v1", "Service", namespace, name, spec)
}

/// One of consul-k8s' config resources.
pub(crate) fn config(kind: &str, namespace: &str, name: &str, spec: Value) -> Value {
    object("consul.hashicorp.com/v1alpha1", kind, namespace, name, spec)
}

/// The ServiceIntentions that allow `sources` to call `destination`.
pub(crate) fn allow(namespace: &str, destination: &str, sources: &[&str]) -> Value {
    let sources: Vec<Value> = sources.iter().map(|name| json!({"name": name, "action": "allow"})).collect();
    config(
        "ServiceIntentions",
        namespace,
        destination,
        json!({"destination": {"name": destination}, "sources": sources}),
    )
}

/// Uses the CNI plugin, because the namespaces are restricted. The shop's datacenter uses the init container.
pub(crate) fn datacenter() -> Value {
    let spec = json!({
        "datacenter": "dc1",
        "servers": {"replicas": 3, "storage": {"size": "1Gi"}},
        "inject": {"namespaces": [APPS, TRANSPARENT, LIMITED], "redirect": "CNI"},
    });
    object("lictor.dev/v1alpha1", "ConsulDatacenter", SYSTEM, DATACENTER, spec)
}

/// One sample workload.
#[derive(Clone, Copy)]
pub(crate) struct Workload<'a> {
    pub(crate) name: &'a str,
    pub(crate) namespace: &'a str,
    pub(crate) service_account: &'a str,
    pub(crate) annotations: &'a [(&'a str, &'a str)],
    pub(crate) arguments: &'a [&'a str],
    /// The container declares port 8080.
    pub(crate) with_port: bool,
    /// The container has a readiness probe on port 8080.
    pub(crate) with_probe: bool,
    pub(crate) grace_seconds: u32,
}

impl<'a> Workload<'a> {
    /// A workload with only the injection annotation.
    pub(crate) fn injected(name: &'a str, arguments: &'a [&'a str]) -> Self {
        Self {
            name,
            namespace: APPS,
            service_account: name,
            annotations: &[INJECT],
            arguments,
            with_port: true,
            with_probe: true,
            grace_seconds: 5,
        }
    }

    /// A workload without annotations, in the namespace whose labels make it transparent.
    pub(crate) fn transparent(name: &'a str, arguments: &'a [&'a str]) -> Self {
        Self { namespace: TRANSPARENT, annotations: &[], ..Self::injected(name, arguments) }
    }

    /// The same workload without a port or a probe.
    pub(crate) fn pure_client(self) -> Self {
        Self { with_port: false, with_probe: false, ..self }
    }

    pub(crate) fn account(&self) -> Value {
        service_account(self.namespace, self.service_account)
    }

    /// A Service of the same name, from port 80 to 8080.
    pub(crate) fn service(&self) -> Value {
        service(self.namespace, self.name, self.name, 80, 8080)
    }

    pub(crate) fn deployment(&self, replicas: u32) -> Value {
        let mut deployment = self.controller("Deployment");
        deployment["spec"]["replicas"] = replicas.into();
        deployment
    }

    /// As a Deployment, DaemonSet or StatefulSet.
    pub(crate) fn controller(&self, kind: &str) -> Value {
        let spec = json!({"selector": {"matchLabels": {"app": self.name}}, "template": self.template()});
        object("apps/v1", kind, self.namespace, self.name, spec)
    }

    /// As a bare pod.
    pub(crate) fn pod(&self) -> Value {
        let mut pod = self.template();
        (pod["apiVersion"], pod["kind"]) = ("v1".into(), "Pod".into());
        (pod["metadata"]["name"], pod["metadata"]["namespace"]) = (self.name.into(), self.namespace.into());
        pod
    }

    pub(crate) fn template(&self) -> Value {
        let mut container = container(self.name, self.arguments);
        if self.with_port {
            container["ports"] = json!([{"containerPort": 8080}]);
        }
        if self.with_probe {
            let get = json!({"path": "/healthz", "port": 8080});
            container["readinessProbe"] = json!({"httpGet": get, "periodSeconds": 1, "timeoutSeconds": 3});
        }
        json!({
            "metadata": {"labels": {"app": self.name}, "annotations": Value::from_iter(self.annotations.iter().copied())},
            "spec": {
                "serviceAccountName": self.service_account,
                "terminationGracePeriodSeconds": self.grace_seconds,
                "securityContext": {"runAsNonRoot": true, "runAsUser": 65532, "seccompProfile": {"type": "RuntimeDefault"}},
                "containers": [container],
            },
        })
    }
}

/// A container that runs the sample.
pub(crate) fn container(name: &str, arguments: &[&str]) -> Value {
    json!({
        "name": name,
        "image": SAMPLE_IMAGE,
        "imagePullPolicy": "Never",
        "args": arguments,
        "env": [{"name": "POD_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
        "securityContext": {"allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true, "capabilities": {"drop": ["ALL"]}},
    })
}
