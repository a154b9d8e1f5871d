//! `inject`: runs the webhook's decision on manifests.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use k8s_openapi::api::core::v1::{LimitRange, LimitRangeItem, Namespace, Pod, ResourceQuota, Service};
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use lictor_crds::v1alpha1::{ConsulDatacenter, Naming, Redirect};
use lictor_operator::admission::{AdmissionContext, CachedNamespace, CachedService, Verdict, review_pod};
use lictor_operator::migrate::{self, Manifest};
use lictor_operator::shared::{assume_domain, typed};
use lictor_types::namespaced::dotted;
use serde::Serialize;
use serde_json::{Value, json};

use crate::cluster::{Cluster, list};
use crate::connection::KubeFlags;
use crate::datacenter::Datacenter;
use crate::output::{OutputFlags, yaml};
use crate::{Error, Note, Report, Result};

/// What the patch shows for values that only a cluster knows.
const PLACEHOLDER_CA: &str = "SERVER_CA_PEM";
const PLACEHOLDER_IMAGE: &str = "OPERATOR_IMAGE";

#[derive(Args)]
pub(crate) struct Flags {
    /// A manifest, a directory to search recursively, or "-" for stdin.
    #[arg(short, long, required = true, value_name = "PATH")]
    filename: Vec<PathBuf>,
    #[command(flatten)]
    output: OutputFlags,
}

/// The pods, and everything that the decision on them depends on.
#[derive(Default)]
struct Input {
    /// Each pod has the kind, namespace and name of its workload.
    pods: Vec<(String, Pod)>,
    datacenters: Vec<Arc<ConsulDatacenter>>,
    namespaces: BTreeMap<String, CachedNamespace>,
    /// By namespace and name.
    services: BTreeMap<(String, String), Arc<CachedService>>,
    /// The namespaces with a quota on CPU limits.
    limited: BTreeSet<String>,
    /// By namespace and name.
    limit_ranges: BTreeMap<(String, String), Vec<LimitRangeItem>>,
    image: Option<String>,
}

#[derive(Serialize)]
pub(crate) struct Decision {
    pub kind: String,
    namespace: String,
    pub name: String,
    /// `injected`, `unchanged` or `refused`.
    result: &'static str,
    message: String,
    pub warnings: Vec<String>,
    /// The JSON patch of the pod.
    patch: Value,
    #[serde(skip)]
    pub verdict: Verdict,
}

pub(crate) async fn run(kube: &KubeFlags, note: Note, flags: Flags) -> Result<Report> {
    let manifests = migrate::read_paths(&flags.filename).map_err(Error::of)?;
    let mut input = Input::read(&manifests, kube.namespace.as_deref().unwrap_or("default"))?;
    if input.datacenters.is_empty() {
        let cluster = Cluster::connect(kube, note).await;
        let cluster = cluster.map_err(|error| Error::new(format!("{error}; or pass a ConsulDatacenter with -f")))?;
        input = Input::read(&manifests, cluster.namespace())?;
        input.complete_from(&cluster).await?;
    }
    let decisions = input.decide();
    let is_refused = decisions.iter().any(|decision| decision.result == "refused");
    let report = flags.output.render(&json!({ "pods": decisions }), || text(&decisions))?;
    Ok(report.with_code(if is_refused { 2 } else { 0 }))
}

/// Decides on the pods of `workloads`, as if their namespace were `namespace`.
pub(crate) async fn decide_in(
    cluster: &Cluster,
    namespace: CachedNamespace,
    workloads: &[Value],
) -> Result<Vec<Decision>> {
    let mut input = Input::default();
    for workload in workloads {
        let name = &workload["metadata"]["name"];
        input.add(workload.clone(), &namespace.name).map_err(Error::during(format!("read the workload {name}")))?;
    }

    input.namespaces.insert(namespace.name.clone(), namespace);
    input.complete_from(cluster).await?;
    Ok(input.decide())
}

impl Input {
    fn read(manifests: &[Manifest], namespace: &str) -> Result<Self> {
        let mut input = Self::default();
        for manifest in manifests {
            let added = manifest.object().map_err(str::to_owned).and_then(|object| {
                input.add(object.clone(), namespace).map_err(|error| format!("{}: {error}", object["metadata"]["name"]))
            });
            added.map_err(|problem| Error::new(format!("failed to read {}: {problem}", manifest.source())))?;
        }
        if input.pods.is_empty() {
            return Err(Error::new("the manifests have no pod, and no workload with a pod template"));
        }
        Ok(input)
    }

    fn add(&mut self, mut object: Value, default_namespace: &str) -> serde_json::Result<()> {
        let text = |pointer: &str| object.pointer(pointer).and_then(Value::as_str).filter(|it| !it.is_empty());
        let [version, kind, name] =
            ["/apiVersion", "/kind", "/metadata/name"].map(|it| text(it).unwrap_or("").to_owned());
        let namespace = text("/metadata/namespace").unwrap_or(default_namespace).to_owned();
        if let Some(metadata) = object["metadata"].as_object_mut() {
            metadata.insert("namespace".to_owned(), namespace.as_str().into());
        }
        match (version.as_str(), kind.as_str()) {
            ("v1", "Namespace") => drop(self.namespaces.insert(name, (&typed::<Namespace>(&object)?).into())),
            ("v1", "Service") => {
                self.services.insert((namespace, name), Arc::new((&typed::<Service>(&object)?).into()));
            }
            ("v1", "LimitRange") => {
                self.limit_ranges
                    .insert((namespace, name), typed::<LimitRange>(&object)?.spec.unwrap_or_default().limits);
            }
            (_, "ConsulDatacenter") => {
                lictor_crds::v1::apply_defaults(&mut object);
                let mut datacenter = typed::<ConsulDatacenter>(&object)?;
                datacenter.status.get_or_insert_default().server_ca.get_or_insert_with(|| PLACEHOLDER_CA.to_owned());
                self.datacenters.push(Arc::new(datacenter));
            }
            _ => {
                if let Some(mut pod) = migrate::pod_of(&object).transpose()? {
                    (pod.metadata.namespace, pod.metadata.name) = (Some(namespace), Some(name));
                    self.pods.push((kind, pod));
                }
            }
        }
        Ok(())
    }

    /// Adds what the cluster has and the manifests lack.
    async fn complete_from(&mut self, cluster: &Cluster) -> Result<()> {
        let (client, all) = (&cluster.client, ListParams::default);
        let datacenters = cluster.datacenter_resources(None).await?;
        // Without `spec.image`, the servers run the operator's image.
        let mut unpinned = datacenters.iter().filter(|it| it.spec.image.is_none());
        if let Some(datacenter) = unpinned.next() {
            self.image = Datacenter::from(datacenter.clone()).image(cluster).await?;
        }
        let mut members = datacenters.iter().flat_map(|it| &it.status).flat_map(|status| &status.members);
        if let Some(domain) = members.find_map(|member| member.address.rsplit_once(':')?.0.splitn(5, '.').nth(4)) {
            assume_domain(domain);
        }
        self.datacenters = datacenters.into_iter().map(Arc::new).collect();

        for name in self.pods.iter().filter_map(|(_, pod)| pod.namespace()).collect::<BTreeSet<_>>() {
            let namespace = Api::<Namespace>::all(client.clone()).get_opt(&name).await;
            if let Some(namespace) = namespace.map_err(Error::during(format!("read namespace {name}")))? {
                self.namespaces.entry(name.clone()).or_insert_with(|| (&namespace).into());
            }
            for service in list(&Api::<Service>::namespaced(client.clone(), &name), all(), "Services").await? {
                self.services.entry((name.clone(), service.name_any())).or_insert_with(|| Arc::new((&service).into()));
            }
            // A role that was written for an earlier release may not list them.
            match list(&Api::<LimitRange>::namespaced(client.clone(), &name), all(), "LimitRanges").await {
                Ok(ranges) => {
                    for range in ranges {
                        self.limit_ranges
                            .entry((name.clone(), range.name_any()))
                            .or_insert(range.spec.unwrap_or_default().limits);
                    }
                }
                Err(error) => (cluster.note)(&format!("{error}; the sidecar's resources may differ")),
            }
            let quotas =
                list(&Api::<ResourceQuota>::namespaced(client.clone(), &name), all(), "ResourceQuotas").await?;
            if quotas
                .iter()
                .filter_map(|it| it.spec.as_ref()?.hard.as_ref())
                .any(|hard| hard.contains_key("limits.cpu"))
            {
                self.limited.insert(name);
            }
        }
        Ok(())
    }

    fn decide(&self) -> Vec<Decision> {
        let is_namespaced = self.datacenters.iter().any(|datacenter| datacenter.spec.naming() == Naming::Namespaced);
        let decide = |(kind, pod): &(String, Pod)| {
            let namespace = pod.namespace().unwrap_or_default();
            let undeclared = CachedNamespace { name: namespace.clone(), ..CachedNamespace::default() };
            let services: Vec<_> = self.services.values().filter(|it| it.namespace == namespace).cloned().collect();
            let declared = self.namespaces.get(&namespace).unwrap_or(&undeclared);
            let image = self.image.as_deref().unwrap_or(PLACEHOLDER_IMAGE);
            let ranges = self.limit_ranges.iter().filter(|((within, _), _)| *within == namespace);
            let limit_ranges: Vec<_> = ranges.flat_map(|(_, items)| items.clone()).collect();
            let mut context = AdmissionContext::new(&self.datacenters, declared, &services, image);
            context.has_cni = self.datacenters.iter().any(|it| it.spec.inject.redirect == Redirect::Cni);
            context.has_cpu_quota = self.limited.contains(&namespace);
            context.limit_ranges = &limit_ranges;
            let review = review_pod(pod, &context);
            let (result, message) = match &review.verdict {
                Verdict::Leave => ("unchanged", "gets no new sidecar".to_owned()),
                Verdict::Refuse(why) => ("refused", why.clone()),
                Verdict::Inject { services, is_transparent } => {
                    let mode = if *is_transparent { "transparent mode" } else { "explicit upstreams" };
                    let names = services.iter().map(|name| if is_namespaced { dotted(name) } else { name.clone() });
                    ("injected", format!("joins the mesh as {}, with {mode}", Vec::from_iter(names).join(", ")))
                }
            };
            let (kind, name, patch) = (kind.clone(), pod.name_any(), json!(review.patch));
            Decision {
                kind,
                namespace,
                name,
                result,
                message,
                warnings: review.warnings,
                patch,
                verdict: review.verdict,
            }
        };
        self.pods.iter().map(decide).collect()
    }
}

/// One YAML document for each pod: the result as comments, then the patch.
fn text(decisions: &[Decision]) -> String {
    let document = |Decision { kind, namespace, name, result, message, warnings, patch, .. }: &Decision| {
        let mut lines = vec![format!("# {kind} {namespace}/{name}: {result}: {message}")];
        lines.extend(warnings.iter().map(|warning| format!("# warning: {warning}")));
        lines.extend((*patch != json!([])).then(|| yaml(patch)));
        lines.join("\n")
    };
    decisions.iter().map(document).collect::<Vec<_>>().join("\n---\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::assert_has;

    const MANIFESTS: &str = "
apiVersion: lictor.dev/v1alpha1
kind: ConsulDatacenter
metadata: {name: dc1, namespace: consul}
spec: {inject: {namespaces: [demo]}}
---
apiVersion: v1
kind: Namespace
metadata: {name: demo, labels: {lictor.dev/inject: enabled}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  template:
    metadata: {annotations: {consul.hashicorp.com/envoy-extra-args: x}}
    spec: {serviceAccountName: web, containers: [{name: web, ports: [{containerPort: 80}]}]}
---
apiVersion: v1
kind: Pod
metadata: {name: shared}
spec: {containers: [{name: a}]}
---
apiVersion: v1
kind: Pod
metadata: {name: outside, namespace: other}
spec: {containers: [{name: a}]}
";

    #[test]
    fn manifests_with_a_datacenter_get_the_webhooks_patch_warnings_and_rejections() {
        let decisions = Input::read(&migrate::parse("a.yaml", MANIFESTS.as_bytes()), "demo").unwrap().decide();
        assert_eq!(decisions.iter().map(|it| it.result).collect::<Vec<_>>(), ["injected", "refused", "unchanged"]);
        let added = decisions[0].patch.as_array().unwrap().iter().find(|it| it["path"] == "/spec/initContainers/0");
        assert_has(&added.unwrap()["value"]["args"].to_string(), "-service=web:80");
        let text = text(&decisions);
        assert_has(
            &text,
            "# Deployment demo/web: injected: joins the mesh as web, with explicit upstreams\n# warning: ",
        );
        assert_has(&text, "# Pod demo/shared: refused: ServiceAccount 'default'");
    }

    #[test]
    fn datacenter_has_the_defaults_of_its_version() {
        let empty = MANIFESTS.replace("{inject: {namespaces: [demo]}}", "{}");

        for (version, expected) in [
            ("v1", "Pod demo/shared: injected: joins the mesh as "),
            ("v1", "Deployment demo/web: injected: joins the mesh as web.demo, with transparent mode"),
            ("v1alpha1", "Deployment demo/web: refused: namespace \"demo\" may not join"),
            ("v1alpha1", "calls by Service name would be plain text"),
        ] {
            let manifests = empty.replace("v1alpha1", version);
            let input = Input::read(&migrate::parse("a.yaml", manifests.as_bytes()), "demo").unwrap();
            assert_has(&text(&input.decide()), expected);
        }
    }

    #[test]
    fn unreadable_manifest_is_named() {
        let error = Input::read(&migrate::parse("b.yaml", b"a: [\n"), "demo").err().unwrap();
        assert_has(&error.to_string(), "failed to read b.yaml: ");
    }
}
