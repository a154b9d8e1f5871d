//! What else admits a pod: LimitRanges, a quota, an admission policy, and a second webhook.

use std::time::Duration;

use serde_json::{Value, json};

use crate::{
    harness::{Background, CONTROL_PLANE_NODE, Harness, Outcome, repository},
    manifests, seconds,
};

/// The API server calls webhooks in the order of their names, so one comes before the injector and one after it.
pub(super) const WEBHOOKS: [&str; 2] = ["earlier", "trailing"];
/// The label by which a pod requests one of them.
pub(super) const WEBHOOK_LABEL: &str = "twin.test/webhook";
/// The annotation with the init containers and the containers that the webhook adds.
pub(super) const ADDITIONS: &str = "twin.test/additions";
const WEBHOOK_URL: &str = "https://127.0.0.1:9443";
const ADMISSION: &str = "admissionregistration.k8s.io/v1";
const POLICY: &str = "memory-limits";

/// A rule on the resources of a namespace's pods.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Rule {
    Minimum,
    Maximum,
    Ratio,
    Quota,
    MemoryLimits,
}

impl Rule {
    pub(super) const ALL: [Self; 5] = [Self::Minimum, Self::Maximum, Self::Ratio, Self::Quota, Self::MemoryLimits];

    pub(crate) fn object(self, namespace: &str) -> Value {
        let range = |field: &str, cpu: &str, memory: &str| {
            let item = json!({"type": "Container", field: {"cpu": cpu, "memory": memory}});
            manifests::object("v1", "LimitRange", namespace, "rule", json!({"limits": [item]}))
        };

        match self {
            Self::Minimum => range("min", "30m", "64Mi"),
            Self::Maximum => range("max", "500m", "100Mi"),
            Self::Ratio => range("maxLimitRequestRatio", "20", "2"),
            Self::Quota => {
                let hard = json!({"limits.cpu": "20", "limits.memory": "20Gi", "requests.cpu": "20"});
                manifests::object("v1", "ResourceQuota", namespace, "rule", json!({"hard": hard}))
            }
            Self::MemoryLimits => {
                let selector =
                    json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}}});
                let spec = json!({"policyName": POLICY, "validationActions": ["Deny"], "matchResources": selector});
                manifests::object(ADMISSION, "ValidatingAdmissionPolicyBinding", "", namespace, spec)
            }
        }
    }
}

/// Installs the policy, and the webhooks with their certificate.
pub(super) fn install(harness: &Harness) -> Outcome {
    let script = r#"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=webhook -addext subjectAltName=IP:127.0.0.1 \
                    -keyout "$0.key" -out "$0" && base64 -w0 "$0""#;
    let certificate = harness.run(seconds(30), &["sh", "-c", script, &harness.write("webhook.pem", "")?])?;

    let pods = json!([{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}]);
    let expression = "(object.spec.containers + object.spec.?initContainers.orValue([])).all(c, c.?resources.?limits.?memory.hasValue())";
    let validation = json!({"expression": expression, "message": "every container needs a memory limit"});
    let policy = json!({"matchConstraints": {"resourceRules": pods}, "validations": [validation]});
    let mut objects = vec![manifests::object(ADMISSION, "ValidatingAdmissionPolicy", "", POLICY, policy)];

    for name in WEBHOOKS {
        objects.push(json!({
            "apiVersion": ADMISSION,
            "kind": "MutatingWebhookConfiguration",
            "metadata": {"name": name},
            "webhooks": [{
                "name": format!("{name}.twin.test"),
                "admissionReviewVersions": ["v1"],
                "sideEffects": "None",
                "rules": pods,
                "objectSelector": {"matchLabels": {WEBHOOK_LABEL: name}},
                "clientConfig": {"url": WEBHOOK_URL, "caBundle": certificate},
            }],
        }));
    }
    harness.apply(&manifests::list(objects))
}

/// Runs the webhook beside the API server, until the phase's deadline.
pub(super) fn start_webhook(harness: &Harness) -> Outcome<Background> {
    let script = repository().join("tests/kubernetes/twin/webhook.py").display().to_string();
    let certificate = harness.scratch("webhook.pem")?.display().to_string();
    let server = harness.start(CONTROL_PLANE_NODE, Duration::MAX, &["python3", &script, &certificate, ADDITIONS])?;

    harness.eventually("the webhook", seconds(20), || harness.curl(&["--cacert", &certificate, WEBHOOK_URL]))?;
    Ok(server)
}
