//! The pod that a workload would create, as the API server passes it to admission.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde_json::{Value, json};

use crate::k8s::json::typed;

/// The kinds with pods, and the path of their pod template.
const WORKLOADS: [(&str, &str); 9] = [
    ("Pod", ""),
    ("Deployment", "/spec/template"),
    ("StatefulSet", "/spec/template"),
    ("DaemonSet", "/spec/template"),
    ("ReplicaSet", "/spec/template"),
    ("Job", "/spec/template"),
    ("CronJob", "/spec/jobTemplate/spec/template"),
    ("Rollout", "/spec/template"),
    ("DeploymentConfig", "/spec/template"),
];

/// The pod that `object` is or would create, as far as injection reads it. `None` for a kind without pods.
pub fn pod_of(object: &Value) -> Option<Result<Pod, serde_json::Error>> {
    let custom = || object.pointer("/spec/template/spec/containers").map(|_| &("", "/spec/template"));
    let (kind, path) = WORKLOADS.iter().find(|(kind, _)| object["kind"] == *kind).or_else(custom)?;
    let mut pod = pod(object.pointer(path).filter(|template| template.is_object())?.clone());
    if let (Ok(pod), "Job" | "CronJob") = (&mut pod, *kind) {
        // The injector names a Job's pod differently.
        pod.metadata.owner_references = Some(vec![OwnerReference { kind: "Job".to_owned(), ..Default::default() }]);
    }
    Some(pod)
}

fn pod(mut template: Value) -> Result<Pod, serde_json::Error> {
    (template["apiVersion"], template["kind"]) = (json!("v1"), json!("Pod"));
    // Injection reads only the names of volumes, whose modes are often octal numbers that YAML 1.2 lacks.
    for volume in template.pointer_mut("/spec/volumes").and_then(Value::as_array_mut).into_iter().flatten() {
        *volume = json!({ "name": volume["name"] });
    }
    coerce(&mut template);
    typed::<Pod>(&template)
}

/// The API server accepts `cpu: 0.5`, and returns it as a string. It also accepts a label or annotation without a value.
fn coerce(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(coerce),
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            for (name, field) in fields {
                let quantities = field.as_object_mut().filter(|_| matches!(name.as_str(), "requests" | "limits"));
                for quantity in quantities.into_iter().flat_map(|it| it.values_mut()).filter(|it| it.is_number()) {
                    *quantity = quantity.to_string().into();
                }
                coerce(field);
            }
        }
        _ => {}
    }
}
