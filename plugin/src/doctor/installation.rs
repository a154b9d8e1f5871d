//! Checks of what the chart installs: CRDs, operator and webhook.

use futures_util::future::try_join_all;
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams, PostParams};
use kube::{Api, ResourceExt};
use lictor_crds::policy::{CONSUL_GROUP, REVISION_ANNOTATION};
use lictor_operator::shared::typed;
use serde_json::{Value, json};

use crate::checks::{Check, Outcome};
use crate::cluster::{Cluster, list};
use crate::output::{counted, some_of};
use crate::{Error, Result};

const OPERATOR_LABEL: &str = "app.kubernetes.io/name=lictor-operator";
/// No datacenter can have this name, so the injector refuses the probe before any other admission step sees it.
const PROBE_DATACENTER: &str = "doctor's probe";

/// Compares the installed CRDs with those of this release.
pub(super) async fn definitions(cluster: &Cluster) -> Result<Vec<Check>> {
    let api = definition_api(cluster);
    let read = async |ours: Value| {
        let name = ours["metadata"]["name"].as_str().unwrap_or_default();
        let installed = api.get_opt(name).await.map_err(Error::during(format!("read the CRD {name}")))?;
        Ok::<_, Error>((ours, installed.map(|installed| json!(installed))))
    };
    let ours = lictor_crds::files().into_iter().map(|(_, yaml)| serde_saphyr::from_str::<Value>(&yaml));
    let ours: Vec<Value> = ours.collect::<Result<_, _>>().map_err(Error::during("parse the built-in CRDs"))?;
    let pairs = try_join_all(ours.into_iter().map(read)).await?;
    let mut checks = vec![compare(&pairs)];
    let (_, gateways) = read(json!({ "metadata": { "name": "gateways.gateway.networking.k8s.io" } })).await?;
    let installed = pairs.into_iter().filter_map(|(_, installed)| installed).chain(gateways);
    let metadata: Vec<_> = installed.filter_map(|it| typed(&it["metadata"]).ok()).collect();
    let owned = lictor_operator::migrate::owned_definitions(&metadata);
    checks.extend(owned.into_iter().map(|it| Check::warning("crds", it, "follow \"Remove consul-k8s\" in the manual")));
    Ok(checks)
}

pub(super) fn definition_api(cluster: &Cluster) -> Api<DynamicObject> {
    let kind = GroupVersionKind::gvk("apiextensions.k8s.io", "v1", "CustomResourceDefinition");
    Api::all_with(cluster.client.clone(), &ApiResource::from_gvk(&kind))
}

fn compare(pairs: &[(Value, Option<Value>)]) -> Check {
    const SCHEMA: &str = "/spec/versions/0/schema/openAPIV3Schema";
    let (mut problems, mut foreign) = (Vec::new(), 0);
    for (ours, installed) in pairs {
        let name = ours["metadata"]["name"].as_str().unwrap_or_default();
        match installed {
            None => problems.push(format!("{name} is missing")),
            Some(it)
                if name.ends_with(CONSUL_GROUP) && it["metadata"]["annotations"][REVISION_ANNOTATION].is_null() =>
            {
                foreign += 1;
            }
            Some(installed) => {
                let [ours, installed] = [ours, installed].map(|it| it.pointer(SCHEMA).unwrap_or(&Value::Null));
                problems.extend(missing_field(ours, installed).map(|field| format!("{name} lacks {field}")));
            }
        }
    }
    match (problems.is_empty(), foreign) {
        (true, 0) => Check::ok("crds", format!("all {} have the fields of this release", pairs.len())),
        (true, _) => Check::ok(
            "crds",
            format!(
                "{foreign} are consul-k8s', which drop an intention's ports, and the others have the fields of this release"
            ),
        ),
        (false, 0) => Check::failed("crds", some_of(problems), "apply them, because Helm never upgrades a CRD")
            .with_command("lictor operator crds | kubectl apply --server-side --force-conflicts -f -"),
        // That command would overwrite theirs.
        (false, _) => {
            Check::failed("crds", some_of(problems), "apply only these from the chart's crds/: consul-k8s owns others")
        }
    }
}

/// The path of the first field of `ours` that `installed` lacks.
fn missing_field(ours: &Value, installed: &Value) -> Option<String> {
    if ours["items"].is_object() {
        return missing_field(&ours["items"], &installed["items"]);
    }
    ours["properties"].as_object()?.iter().find_map(|(name, schema)| match installed["properties"].get(name) {
        None => Some(name.clone()),
        Some(theirs) => missing_field(schema, theirs).map(|rest| format!("{name}.{rest}")),
    })
}

pub(super) async fn operator(cluster: &Cluster) -> Result<Vec<Check>> {
    let params = ListParams::default().labels(OPERATOR_LABEL);
    let deployments = list(&Api::<Deployment>::all(cluster.client.clone()), params, "Deployments").await?;
    let check = |deployment: &Deployment| {
        let namespace = deployment.namespace().unwrap_or_default();
        let desired = deployment.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1);
        let ready = deployment.status.as_ref().and_then(|status| status.ready_replicas).unwrap_or(0);
        let message = format!("{namespace}/{}: {ready} of {desired} replicas are ready", deployment.name_any());
        let fix = if desired == 0 { "scale the Deployment up" } else { "read the pods' Events and logs" };
        let describe = format!("kubectl -n {namespace} describe pods -l {OPERATOR_LABEL}");
        match ready {
            0 => Check::failed("operator", message, fix).with_command(describe),
            _ if ready < desired => Check::warning("operator", message, fix).with_command(describe),
            _ => Check::ok("operator", message),
        }
    };
    let mut checks: Vec<Check> = deployments.iter().map(check).collect();
    if checks.len() != 1 {
        let message = format!("the cluster has {}", counted(checks.len(), "operator"));
        checks.push(Check::failed("operator", message, "install the chart exactly once"));
    }
    Ok(checks)
}

/// Has the API server call the webhook, by a dry run. That covers its Service, its certificate and any firewall.
pub(super) async fn webhook(cluster: &Cluster) -> Result<Vec<Check>> {
    let annotations = json!({ "lictor.dev/inject": "true", "lictor.dev/datacenter": PROBE_DATACENTER });
    let pod = json!({
        "metadata": { "generateName": "lictor-doctor-", "annotations": annotations },
        "spec": { "containers": [{ "name": "probe", "image": "probe" }] },
    });
    let pod: Pod = typed(&pod).map_err(Error::during("build the probe"))?;
    let params = PostParams { dry_run: true, ..PostParams::default() };
    let created = Api::<Pod>::namespaced(cluster.client.clone(), "default").create(&params, &pod).await;
    Ok(vec![evaluate_probe(
        created.map(drop).map_err(Error::during("create a pod in namespace default as a dry run")),
    )?])
}

fn evaluate_probe(created: Result<()>) -> Result<Check> {
    let Err(error) = created else {
        let message = "the API server does not call the injector for pods of the namespace default";
        return Ok(Check::warning(
            "webhook",
            message,
            "unless the chart excludes that namespace, install the chart again",
        ));
    };
    let message = error.to_string();
    if message.contains("injector.lictor.dev\" denied the request") {
        return Ok(Check::ok("webhook", "the API server reaches the injector and trusts its certificate"));
    }
    match message.find("failed calling webhook").filter(|_| message.contains("injector.lictor.dev")) {
        Some(at) => Ok(Check::failed(
            "webhook",
            format!("no pod can get a sidecar: {}", &message[at..]),
            "an operator replica must be ready, and firewalls must let the API server reach its port 9443; \
             if the API server cannot reach pod addresses, set the chart's injector.hostNetwork",
        )),
        None if error.is_forbidden() => Err(error),
        None => Ok(Check::new("webhook", Outcome::Skipped, message)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::assert_has;

    fn definition(name: &str, spec_fields: Value) -> Value {
        let schema = json!({"properties": {"spec": {"properties": {"list": {"items": {"properties": spec_fields}}}}}});
        json!({"metadata": {"name": name}, "spec": {"versions": [{"schema": {"openAPIV3Schema": schema}}]}})
    }

    #[test]
    fn outdated_crd_is_named_with_its_missing_field_and_foreign_ones_are_left_alone() {
        let (old, new) = (json!({"a": {}}), json!({"a": {}, "b": {}}));
        let pair = |name: &str, ours: &Value, theirs: &Value| {
            (definition(name, ours.clone()), Some(definition(name, theirs.clone())))
        };
        assert_eq!(compare(&[pair("x.lictor.dev", &old, &new)]).result, Outcome::Ok, "a newer CRD serves");
        let outdated = compare(&[pair("x.lictor.dev", &new, &old), (definition("y.lictor.dev", old.clone()), None)]);
        assert_eq!(outdated.message, "x.lictor.dev lacks spec.list.b, y.lictor.dev is missing");
        assert!(outdated.command.is_some());
        let theirs = pair("meshes.consul.hashicorp.com", &new, &old);
        assert_eq!(compare(std::slice::from_ref(&theirs)).result, Outcome::Ok);
        assert_eq!(compare(&[theirs, pair("x.lictor.dev", &new, &old)]).command, None);
    }

    #[test]
    fn rejection_by_the_injector_proves_that_it_is_reachable() {
        let evaluate = |message: &str| evaluate_probe(Err(Error::new(message))).unwrap().text();
        assert_has(&evaluate("admission webhook \"injector.lictor.dev\" denied the request: no"), "ok ");
        assert_has(&evaluate("Internal error: failed calling webhook \"injector.lictor.dev\": x509"), "FAIL ");
        assert_has(&evaluate("Internal error: failed calling webhook \"policy.example.com\": x509"), "skip ");
    }
}
