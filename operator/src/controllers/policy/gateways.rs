//! Which ingress, terminating and mesh gateways the operator runs, and which services they may stand for.
//!
//! Invariants
//! - A gateway runs in the datacenter's namespace, so only a resource of an admin namespace shapes its pods.
//! - An entry from any other namespace gets the gateway no certificate of another namespace's service.

use std::collections::BTreeSet;

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::{Api, ResourceExt};
use lictor_client::encode_path;
use lictor_crds::policy::Kind;
use lictor_crds::v1alpha1::{ClassicGateway, ConsulDatacenter, GatewayParametersSpec, Naming};
use lictor_pod::gateway::GatewayKind;
use lictor_types::namespace_wildcard::OWNER_META;
use lictor_types::namespaced;
use lictor_types::policy::TerminatingGateway;
use serde_json::{Map, Value, json};

use super::authorize::{Owners, authorize};
use super::owners::claims;
use super::pass::Pass;
use super::resource::{Desired, Problem, split_id};
use super::snapshot::is_admin;
use crate::controllers::ReconcileError;
use crate::k8s::cluster;
use crate::k8s::names::Names;
use crate::servers::ServerError;

pub(crate) const GATEWAY_KINDS: &[Kind] = &[Kind::IngressGateway, Kind::TerminatingGateway];
/// The fields of a `deployment` that are those of a pod's spec.
const SCHEDULING: [&str; 5] =
    ["affinity", "tolerations", "topologySpreadConstraints", "nodeSelector", "priorityClassName"];

/// What a TerminatingGateway says about the gateway's pods. The servers store none of it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Pods {
    /// `deployment.enabledDeployment`.
    pub is_enabled: bool,
    pub parameters: GatewayParametersSpec,
    /// The Secrets to mount.
    pub secrets: BTreeSet<String>,
}

/// The gateways that the operator runs for one datacenter.
pub(crate) struct Declarations<'a> {
    pub gateways: Vec<Declared<'a>>,
    /// False while an invalid resource may stand for a further gateway.
    pub is_complete: bool,
}

/// One of them.
pub(crate) struct Declared<'a> {
    pub kind: GatewayKind,
    /// The name of its Deployment and ServiceAccount.
    pub name: String,
    pub mesh_name: String,
    /// Its item in the datacenter's `spec.gateways`.
    pub listed: Option<&'a ClassicGateway>,
    pub pods: Option<&'a Pods>,
    /// Whether its TerminatingGateway is invalid, so that its pods must stay as they are.
    pub is_invalid: bool,
}

/// The services of a terminating gateway's stored entry.
#[derive(Default)]
pub(super) struct Links {
    pub granted: Vec<String>,
    /// Those that the entry's namespace may not link.
    pub withheld: Vec<String>,
}

/// Moves `deployment` and each `secretRef` out of the translated spec of the TerminatingGateway `name`.
pub(super) fn take_pods(name: &str, body: &mut Value, desired: &mut Desired) -> Result<(), Problem> {
    let mut pods = Pods::default();
    let services = body.get_mut("Services").and_then(Value::as_array_mut).into_iter().flatten();
    for (at, service) in services.enumerate() {
        let secret = service.as_object_mut().and_then(|fields| fields.remove("SecretRef"));
        pods.mount(&secret.unwrap_or_default(), &format!("spec.services[{at}].secretRef"))?;
    }
    let deployment = body.as_object_mut().and_then(|fields| fields.remove("Deployment"));
    let (mut parameters, mut spec, mut annotations) = (Map::new(), Map::new(), json!({}));
    let is_set = |value: &Value| ![Value::Null, json!(false), json!(""), json!({}), json!([])].contains(value);
    let fields = deployment.as_ref().and_then(Value::as_object).into_iter().flatten();
    for (key, value) in fields.filter(|(_, value)| is_set(value)) {
        match key.as_str() {
            "enabledDeployment" => pods.is_enabled = *value == true,
            "replicas" | "resources" => drop(parameters.insert(key.clone(), value.clone())),
            "annotations" => annotations = value.clone(),
            "gatewayName" if *value == namespaced::split(name).map_or(name, |(_, short)| short) => {}
            "extraVolumes" => {
                for (at, volume) in value.as_array().into_iter().flatten().enumerate() {
                    let path = format!("spec.deployment.extraVolumes[{at}]");
                    if volume["type"] == "secret" && !is_set(&volume["items"]) {
                        pods.mount(volume, &path)?;
                    } else {
                        desired.unenforced.push(path);
                    }
                }
            }
            field if SCHEDULING.contains(&field) => drop(spec.insert(key.clone(), value.clone())),
            _ => desired.unenforced.push(format!("spec.deployment.{key}")),
        }
    }
    if !spec.is_empty() || is_set(&annotations) {
        parameters.insert("podTemplate".into(), json!({ "metadata": { "annotations": annotations }, "spec": spec }));
    }
    pods.parameters = serde_json::from_value(parameters.into())
        .map_err(|error| Problem::invalid(format!("spec.deployment: {error}")))?;
    desired.pods = (pods != Pods::default()).then(|| Box::new(pods));
    Ok(())
}

impl Pods {
    /// Adds the Secret that `reference` names, if any.
    fn mount(&mut self, reference: &Value, path: &str) -> Result<(), Problem> {
        let Some(name) = reference["name"].as_str().filter(|name| !name.is_empty()) else { return Ok(()) };
        let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-.".contains(&byte);
        if !name.bytes().all(is_allowed) || name.starts_with(['.', '-']) {
            return Err(Problem::invalid(format!("{path}.name: {name:?} is not the name of a Secret")));
        }
        self.secrets.insert(name.to_owned());
        Ok(())
    }
}

/// Whether the chart has given the operator the permissions to run gateways for `datacenter`.
pub(crate) fn may_run(datacenter: &ConsulDatacenter) -> bool {
    cluster::current().gateways.as_ref().is_some_and(|it| it.covers(&datacenter.namespace().unwrap_or_default()))
}

/// Fails if parameters are set that have no effect on these kinds.
pub(crate) fn check_parameters(it: &GatewayParametersSpec) -> Result<(), &'static str> {
    if it.proxy_protocol
        || it.access_log
        || !it.trusted_proxies.is_empty()
        || it.min_tls_version.is_some()
        || !it.upgrades.is_empty()
        || it.idle_timeout.is_some()
    {
        return Err(
            "the parameters upgrades, idleTimeout, proxyProtocol, trustedProxies, minTLSVersion and accessLog \
                    apply only to a Gateway",
        );
    }
    Ok(())
}

/// The gateways to run. `None` if the operator may run none, or has not listed the TerminatingGateways yet.
pub(crate) async fn declared<'a>(pass: &Pass<'a>) -> Result<Option<Declarations<'a>>, ReconcileError> {
    if !may_run(pass.datacenter) {
        return Ok(None);
    }
    if !pass.snapshot.kinds.contains_key(&Kind::TerminatingGateway) {
        let definitions = Api::<CustomResourceDefinition>::all(pass.reporter.client.clone());
        if definitions.get_metadata_opt(&Kind::TerminatingGateway.definition_name()).await?.is_some() {
            return Ok(None);
        }
    }
    Ok(Some(declarations(pass)))
}

/// The gateways that the datacenter lists, and those whose resources enable their deployment. Pure.
pub(super) fn declarations<'a>(pass: &Pass<'a>) -> Declarations<'a> {
    let Pass { snapshot, datacenter, .. } = *pass;
    let (namespace, is_namespaced) =
        (datacenter.namespace().unwrap_or_default(), datacenter.spec.naming() == Naming::Namespaced);
    let declare = |kind, name: &str, listed: Option<&'a ClassicGateway>| {
        let mesh_name = if is_namespaced { namespaced::join(&namespace, name) } else { name.to_owned() };
        Declared { kind, name: name.to_owned(), mesh_name, listed, pods: None, is_invalid: false }
    };
    let listed = &datacenter.spec.gateways;
    let ingress = listed.ingress.iter().map(|it| declare(GatewayKind::Ingress, &it.name, Some(it)));
    let terminating = listed.terminating.iter().map(|it| declare(GatewayKind::Terminating, &it.name, Some(it)));
    let mesh = listed.mesh.iter().map(|_| Declared {
        name: Names::new(datacenter).mesh_gateway(),
        ..declare(GatewayKind::Mesh, GatewayKind::Mesh.service_kind(), None)
    });
    let mut gateways = Vec::from_iter(mesh.chain(ingress).chain(terminating));
    let mut is_complete = true;
    let decisions = authorize(snapshot, datacenter, &[Kind::TerminatingGateway], &Owners::new(), &|_| false);
    for decision in decisions.iter().filter(|it| is_admin(datacenter, &it.resource.namespace)) {
        let (resource, own) = (decision.resource, declare(GatewayKind::Terminating, &decision.resource.name, None));
        let pods =
            resource.desired.as_ref().ok().filter(|_| decision.verdict.is_ok()).and_then(|it| it.pods.as_deref());
        is_complete &= resource.desired.is_ok();
        match gateways.iter_mut().find(|it| it.kind == own.kind && it.mesh_name == resource.target) {
            Some(gateway) => {
                gateway.pods = gateway.pods.or(pods);
                gateway.is_invalid |= resource.desired.is_err();
            }
            None if pods.is_some_and(|it| it.is_enabled) && own.mesh_name == resource.target => {
                gateways.push(Declared { pods, ..own });
            }
            None => {}
        }
    }
    // A name has one Deployment. The first gateway gets it.
    let mut names = BTreeSet::new();
    gateways.retain(|it| names.insert(it.name.clone()));
    Declarations { gateways, is_complete }
}

/// The services that the terminating gateway `mesh_name` stands for, with its wildcard expanded.
pub(super) async fn links(pass: &Pass<'_>, mesh_name: &str) -> Result<Links, ServerError> {
    let entry = pass.servers.config_entry::<TerminatingGateway>(mesh_name).await?.unwrap_or_default();
    let mut names: BTreeSet<String> = entry.names().map(str::to_ascii_lowercase).collect();

    let namespace = entry.header.meta.get(OWNER_META).map(|id| split_id(id).0);
    let tenant = namespace.filter(|namespace| !is_admin(pass.datacenter, namespace));
    if let Some(tenant) = tenant {
        let claims = claims(pass.servers).await?;
        let is_own = |name: &String| {
            let claimed = claims.iter().find(|it| it.service == *name).map(|it| it.namespace.as_str());
            let owner = claimed.or(namespaced::split(name).map(|(namespace, _)| namespace));
            !name.contains('*') && owner.is_none_or(|owner| owner == tenant)
        };
        let (granted, withheld) = names.into_iter().partition(is_own);
        return Ok(Links { granted, withheld });
    }
    if names.remove("*") {
        let path = format!("/v1/catalog/gateway-services/{}", encode_path(mesh_name));
        let linked: Vec<Value> = pass.servers.get(&path, &[]).await?;
        let linked = linked.iter().filter(|it| it["GatewayKind"] == GatewayKind::Terminating.service_kind());
        names.extend(linked.filter_map(|it| it["Service"]["Name"].as_str()).map(str::to_ascii_lowercase));
    }
    Ok(Links { granted: names.into_iter().collect(), withheld: Vec::new() })
}
