//! The two fixed meshes to which the generated policies are applied.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::api::ApiServer;
use crate::{
    applications::apply_datacenter,
    harness::{Harness, Outcome, Pod, Process},
    manifests::{self, INJECT, Workload},
    old_sidecar, seconds,
};

pub(super) const CALLERS: [&str; 2] = ["web", "batch"];
/// The services that have a pod and are called.
pub(super) const BACKENDS: [&str; 2] = ["api", "spare"];
/// A Service without a pod.
pub(super) const IDLE: &str = "idle";
/// The authorizer that allows every request.
pub(super) const ALLOWER: &str = "opa";
/// The authorizer that denies every request.
pub(super) const DENIER: &str = "veto";
/// The JWTProvider that exists.
pub(super) const PROVIDER: &str = "sso";
/// The callers' upstreams without a profile.
pub(super) const UPSTREAMS: &str = "api:9001,spare:9002,idle:9003";

/// The backends' ports with the profile, besides the main one: each name with its number, and whether it declares HTTP.
pub(super) const OTHER_PORTS: [(&str, u16, bool); 2] = [("metrics", 9102, true), ("raw", 7000, false)];
/// The names of the main port in the container, and with the profile in the Service.
pub(super) const MAIN_NAMES: [&str; 2] = ["app", "main"];
pub(super) const MAIN_PORT: u16 = 8080;

pub(super) const MESHES: [Mesh; 2] = [
    Mesh { servers: "first", namespace: "shop", has_profile: true, default_intention: "deny" },
    Mesh { servers: "second", namespace: "blog", has_profile: false, default_intention: "allow" },
];

/// Writes a key set in base64, and a token that it verifies.
const SIGN: &str = r#"set -e; openssl genrsa -out "$0" 2048; encode() { basenc --base64url -w0 | tr -d =; }
n=$(openssl rsa -in "$0" -noout -modulus | cut -d= -f2 | basenc --base16 -d | encode)
printf '{"keys":[{"kty":"RSA","e":"AQAB","n":"%s"}]}' "$n" | base64 -w0 >"$0.jwks"
signed=$(printf '{"alg":"RS256"}' | encode).$(printf '{"iss":"sso"}' | encode)
printf %s "$signed.$(printf %s "$signed" | openssl dgst -sha256 -sign "$0" | encode)" >"$0.jwt""#;

/// A datacenter with one member namespace.
pub(super) struct Mesh {
    /// The namespace and the name of the datacenter.
    pub(super) servers: &'static str,
    pub(super) namespace: &'static str,
    /// With `profile: Kubernetes`, pods are transparent and names are namespaced.
    pub(super) has_profile: bool,
    default_intention: &'static str,
}

/// A mesh with what it takes to observe it.
pub(super) struct RunningMesh<'a> {
    pub(super) spec: &'static Mesh,
    pub(super) harness: &'a Harness,
    pub(super) api: &'a ApiServer,
    pub(super) server: Process,
    pub(super) callers: BTreeMap<&'static str, Process>,
    pub(super) management_token: String,
    pub(super) valid_jwt: String,
    /// The objects that every setup builds on.
    pub(super) fixed_objects: Vec<Value>,
}

impl Mesh {
    pub(super) fn mesh_name(&self, service: &str) -> String {
        if self.has_profile { format!("{}_{service}", self.namespace) } else { service.to_owned() }
    }

    fn datacenter_spec(&self) -> Value {
        let mut spec = json!({
            "inject": {"namespaces": [self.namespace], "redirect": "CNI"},
            "acl": {"defaultIntention": self.default_intention},
        });
        if self.has_profile {
            spec["profile"] = "Kubernetes".into();
        }
        spec
    }

    fn objects(&self, harness: &Harness) -> Outcome<Vec<Value>> {
        let keys = json!({"issuer": "sso", "jsonWebKeySet": {"local": {"jwks": read(harness, "key.jwks")?}}});
        let mut objects = vec![manifests::config("JWTProvider", self.servers, PROVIDER, keys)];
        objects.push(manifests::service(self.namespace, IDLE, IDLE, 80, 8080));

        for name in CALLERS.into_iter().chain(BACKENDS).chain([ALLOWER, DENIER]) {
            // `web` responds with 404 to the authorizer's path.
            let arguments =
                if name == DENIER { ["web", "8080", "--api", "127.0.0.1:1"] } else { ["shop", "8080", "--name", name] };
            let has_upstreams = !self.has_profile && CALLERS.contains(&name);
            let annotations = [INJECT, ("lictor.dev/upstreams", UPSTREAMS)];
            let workload = Workload {
                namespace: self.namespace,
                annotations: &annotations[..if has_upstreams { 2 } else { 1 }],
                with_probe: false,
                ..Workload::injected(name, &arguments)
            };
            let (mut service, mut deployment) = (workload.service(), workload.deployment(1));
            deployment["spec"]["template"]["spec"]["containers"][0]["ports"][0]["name"] = MAIN_NAMES[0].into();
            if self.has_profile && BACKENDS.contains(&name) {
                add_other_ports(name, &mut service, &mut deployment);
            }
            objects.extend([workload.account(), service, deployment]);
        }
        Ok(objects)
    }

    /// Gives the last caller and the last backend a sidecar of `image`.
    pub(super) fn restart_with_image(&self, harness: &Harness, image: &str) -> Outcome {
        for name in [CALLERS[1], BACKENDS[1]] {
            let deployment = format!("deployment/{name}");
            let mut pod = harness.kubectl_json(&["get", "-n", self.namespace, &deployment])?["spec"]["template"].take();
            (pod["apiVersion"], pod["kind"]) = ("v1".into(), "Pod".into());
            (pod["metadata"]["name"], pod["metadata"]["namespace"]) = (name.into(), self.namespace.into());

            harness.kubectl(&["scale", "-n", self.namespace, &deployment, "--replicas=0"])?;
            let selector = format!("app={name}");
            harness.run(seconds(65), &["kubectl", "delete", "pod", "-n", self.namespace, "-l", &selector])?;
            old_sidecar::start_pod(harness, &pod, image)?;
        }
        Ok(())
    }
}

fn add_other_ports(name: &str, service: &mut Value, deployment: &mut Value) {
    let main_port = json!({"name": MAIN_NAMES[1], "port": 80, "targetPort": MAIN_PORT});
    let mut ports = vec![main_port];
    let containers = &mut deployment["spec"]["template"]["spec"]["containers"];
    let mut servers = vec![containers[0].take()];

    for (port_name, port, is_http) in OTHER_PORTS {
        ports.push(json!({"name": port_name, "port": port, "appProtocol": is_http.then_some("http")}));
        servers.push(manifests::container(port_name, &["shop", &port.to_string(), "--name", name]));
    }

    service["spec"]["ports"] = ports.into();
    *containers = servers.into();
}

pub(super) fn start_all(harness: &Harness) -> Outcome {
    harness.run(seconds(30), &["bash", "-c", SIGN, &harness.write("key", "")?])?;
    for mesh in &MESHES {
        harness.apply(&manifests::list([mesh.servers, mesh.namespace].map(manifests::namespace)))?;
        apply_datacenter(harness, mesh.servers, mesh.servers, mesh.datacenter_spec())?;
    }

    for mesh in &MESHES {
        let ready = ["kubectl", "wait", "-n", mesh.servers, "--for=condition=Ready", "--timeout=120s", "cdc", "--all"];
        harness.run(seconds(125), &ready)?;
        harness.apply(&manifests::list(mesh.objects(harness)?))?;
    }
    for mesh in &MESHES {
        harness.wait_for_rollouts(mesh.namespace, &["deployment"])?;
    }
    Ok(())
}

impl<'a> RunningMesh<'a> {
    pub(super) fn find(harness: &'a Harness, api: &'a ApiServer, spec: &'static Mesh) -> Outcome<Self> {
        let Mesh { servers, namespace, .. } = *spec;
        let server =
            Pod::read(&harness.kubectl_json(&["get", "-n", servers, "pod", &format!("{servers}-server-0")])?)?;
        let secret = format!("secret/{servers}-bootstrap-token");
        let token =
            harness.kubectl(&["get", "-n", servers, &secret, "-o=go-template={{.data.token | base64decode}}"])?;
        let callers = CALLERS.into_iter().map(|name| Ok((name, harness.process_of(namespace, name)?)));

        let mut fixed_objects = spec.objects(harness)?;
        fixed_objects.push(harness.kubectl_json(&["get", "-n", servers, "cdc", servers])?);
        Ok(Self {
            spec,
            harness,
            api,
            server: harness.process(&server)?,
            callers: callers.collect::<Outcome<_>>()?,
            management_token: token.trim().to_owned(),
            valid_jwt: read(harness, "key.jwt")?,
            fixed_objects,
        })
    }

    /// Reads a path of the servers' HTTP API.
    pub(super) fn get(&self, path: &str) -> Outcome<Value> {
        let servers = self.spec.servers;
        let server = format!("/api/v1/namespaces/{servers}/pods/https:{servers}-server-0:8501/proxy");
        self.api.get(&format!("{server}/v1/{path}"), &self.management_token)
    }
}

fn read(harness: &Harness, name: &str) -> Outcome<String> {
    std::fs::read_to_string(harness.scratch(name)?).map_err(|error| format!("cannot read {name}: {error}"))
}
