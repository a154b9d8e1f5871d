//! Reaches the sidecars of a workload through port-forwards.
//!
//! Invariant
//! - It needs permissions only in the workload's namespace, and sends no ACL token: a pod's owner could read it.

use std::io;

use clap::Args;
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use lictor_operator::shared::{HEALTH_PORT, INJECTED_LABEL};
use lictor_proxy::telemetry::tap::{LINE_MAX, PATH, UPGRADE};
use lictor_runtime::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{CommonFlags, Source, TapFlags, TopFlags};
use crate::cluster::{Cluster, list};
use crate::naming::Scope;
use crate::output::suggestion;
use crate::sidecar::{Sidecar, UNFINISHED, workload};
use crate::{Error, Report, Result};

/// A command's target and its flags.
#[derive(Args)]
#[group(skip)]
pub(crate) struct Targeted<F: Args> {
    /// A service or pod, or KIND/NAME of a service, pod, deployment, statefulset or daemonset. Without it, every pod of
    /// the namespace.
    #[arg(value_name = "TARGET")]
    target: Option<String>,
    #[command(flatten)]
    flags: F,
}

pub(crate) async fn tap(cluster: &Cluster, Targeted { target, mut flags }: Targeted<TapFlags>) -> Result<Report> {
    let sources = sources(cluster, target.as_deref(), &mut flags.common).await?;
    super::tap(sources, &flags, cluster.note).await
}

pub(crate) async fn top(cluster: &Cluster, Targeted { target, mut flags }: Targeted<TopFlags>) -> Result<Report> {
    let sources = sources(cluster, target.as_deref(), &mut flags.common).await?;
    super::top(sources, &flags, cluster.note).await
}

/// The sidecars of `target`. Replaces the short names in `flags` by mesh names.
async fn sources(cluster: &Cluster, target: Option<&str>, flags: &mut CommonFlags) -> Result<Vec<Source<'static>>> {
    match (sources_in_namespace(cluster, target, flags).await, target.and_then(|it| it.rsplit_once('.'))) {
        // `NAME.NAMESPACE` comes second, because a pod's name can have dots too.
        (Err(_), Some((name, namespace))) if !namespace.contains('/') => {
            let cluster = Cluster { chosen_namespace: Some(namespace.to_owned()), ..cluster.clone() };
            sources_in_namespace(&cluster, Some(name), flags).await
        }
        (sources, _) => sources,
    }
}

async fn sources_in_namespace(
    cluster: &Cluster,
    target: Option<&str>,
    flags: &mut CommonFlags,
) -> Result<Vec<Source<'static>>> {
    let namespace = cluster.namespace();
    let params = ListParams::default().labels(&format!("{INJECTED_LABEL}=true")).fields(UNFINISHED);
    let pods = list(&Api::<Pod>::namespaced(cluster.client.clone(), namespace), params, "the injected pods").await?;
    let mut all: Vec<_> = pods.into_iter().filter_map(Sidecar::of).collect();
    all.extend(Sidecar::gateways(cluster, None).await?);
    let sidecars = select(&all, target, namespace)?;
    flags.namespace = Scope::of_sidecar(sidecars[0]).is_namespaced.then(|| namespace.to_owned());
    for name in [&mut flags.from, &mut flags.to].into_iter().flatten() {
        *name = Scope::of_sidecar(sidecars[0]).parse(name);
    }
    let pods = Api::<Pod>::namespaced(cluster.streaming.clone(), namespace);
    let source = |name: String| Source::new(&name, Box::pin(connect(pods.clone(), name.clone())));
    Ok(sidecars.iter().map(|sidecar| source(sidecar.pod.name_any())).collect())
}

/// The sidecars that `target` names, of which there is at least one.
fn select<'a>(all: &'a [Sidecar], target: Option<&str>, namespace: &str) -> Result<Vec<&'a Sidecar>> {
    let (kind, name) = target.map_or(("", ""), |it| it.split_once('/').unwrap_or(("", it)));
    let is_pod = |it: &Sidecar| it.pod.name_any() == name;
    let is_service = |it: &Sidecar| {
        let mesh_name = Scope::of_sidecar(it).parse(name);
        // A gateway's service has no port.
        let mut services = it.services().map(|(service, _)| service).chain([it.service()]);
        services.any(|service| service.eq_ignore_ascii_case(&mesh_name))
    };
    let is_owned = |it: &Sidecar, kind: &str| workload(&it.pod) == Some(format!("{kind}/{name}"));
    let is_selected: &dyn Fn(&Sidecar) -> bool = match kind.trim_end_matches(".apps") {
        "" => &|it| target.is_none() || is_service(it) || is_pod(it),
        "po" | "pod" | "pods" => &is_pod,
        "svc" | "service" | "services" => &is_service,
        "deploy" | "deployment" | "deployments" => &|it| is_owned(it, "deployment"),
        "sts" | "statefulset" | "statefulsets" => &|it| is_owned(it, "statefulset"),
        "ds" | "daemonset" | "daemonsets" => &|it| is_owned(it, "daemonset"),
        _ => {
            return Err(Error::new(format!("{kind:?} is none of service, pod, deployment, statefulset and daemonset")));
        }
    };
    let selected: Vec<_> = all.iter().filter(|it| is_selected(it)).collect();
    if selected.is_empty() {
        let services: Vec<_> = all.iter().map(|it| Scope::of_sidecar(it).short(it.service())).collect();
        let (of, hint) = (target.map(|it| format!(" of {it}")), suggestion(name, services.iter().map(String::as_str)));
        return Err(Error::new(format!(
            "no pod{} in namespace {namespace} has a sidecar{hint}",
            of.unwrap_or_default()
        )));
    }
    Ok(selected)
}

async fn connect(pods: Api<Pod>, name: String) -> io::Result<Stream> {
    let forwarded = pods.portforward(&name, &[HEALTH_PORT]).await.map_err(Error::during("forward a port"));
    let mut forwarder = forwarded.map_err(|error| {
        io::Error::other(format!("{error}; a tap needs the permission to get and create pods/portforward"))
    })?;
    let stream = forwarder.take_stream(HEALTH_PORT).ok_or_else(|| io::Error::other("the port is not forwarded"))?;
    upgrade(Box::new(stream)).await
}

/// Switches a connection to the health port to the protocol of taps.
async fn upgrade(mut stream: Stream) -> io::Result<Stream> {
    let request =
        format!("GET {PATH} HTTP/1.1\r\nHost: localhost\r\nConnection: upgrade\r\nUpgrade: {UPGRADE}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") && (head.len() as u64) < LINE_MAX {
        head.push(
            stream.read_u8().await.map_err(|_| io::Error::other("the sidecar does not respond; is it running?"))?,
        );
    }
    match String::from_utf8_lossy(&head).split(' ').nth(1).unwrap_or_default() {
        "101" => Ok(stream),
        "404" => Err(io::Error::other("the sidecar is of a release before 0.3.0, which has no tap; restart the pod")),
        status => Err(io::Error::other(format!("the sidecar responds with status {status}"))),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn sidecar(name: &str, service: &str) -> Sidecar {
        let mut pod = json!(crate::testing::pod(name, &[], None));
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": format!("{}-1", &name[..2]), "uid": "",
            "controller": true});
        pod["metadata"] = json!({"name": name, "namespace": "shop", "labels": {"pod-template-hash": "1"}, "ownerReferences": [owner]});
        pod["spec"]["initContainers"][0]["args"] = json!([format!("-service={service}:80")]);
        Sidecar::of(serde_json::from_value(pod).unwrap()).unwrap()
    }

    #[test]
    fn target_selects_pods_by_service_workload_or_name() {
        let all = [sidecar("v1-a", "shop_web"), sidecar("v2-a", "shop_web"), sidecar("db-a", "db")];
        let names = |target| match select(&all, target, "shop") {
            Ok(selected) => selected.iter().map(|it| it.pod.name_any()).collect::<Vec<_>>().join(" "),
            Err(error) => error.to_string(),
        };
        for (target, expected) in [
            (None, "v1-a v2-a db-a"),
            (Some("web"), "v1-a v2-a"),
            (Some("svc/db"), "db-a"),
            (Some("deploy/v2"), "v2-a"),
            (Some("v1-a"), "v1-a"),
            (Some("sts/v2"), "no pod of sts/v2 in namespace shop has a sidecar"),
            (Some("wbe"), "no pod of wbe in namespace shop has a sidecar; did you mean web?"),
            (Some("job/a"), "\"job\" is none of service, pod, deployment, statefulset and daemonset"),
        ] {
            assert_eq!(names(target), expected);
        }
    }

    #[tokio::test]
    async fn only_a_101_starts_a_session() {
        for (status, expected) in [(101, None), (404, Some("before 0.3.0")), (403, Some("status 403"))] {
            let (near, mut far) = tokio::io::duplex(1024);
            far.write_all(format!("HTTP/1.1 {status} X\r\nA: b\r\n\r\n").as_bytes()).await.unwrap();
            let error = upgrade(Box::new(near)).await.err().map(|error| error.to_string());
            assert_eq!(error.is_some(), expected.is_some());
            assert!(error.unwrap_or_default().contains(expected.unwrap_or_default()), "{status}");
        }
    }
}
