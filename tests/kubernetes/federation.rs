//! Two federated datacenters of one server each: `dc1`, the primary, and `dc2`.
//!
//! [`start`] creates them, each with the workloads `api` and `web`. The phases up to [`stop`] run in any order.

mod calls;
mod gateways;
mod machine;
mod operations;
mod restore;

use serde_json::{Value, json};

pub(crate) use calls::{calls_cross_datacenters, resolver_fails_over, secondary_outlives_the_primary};
pub(crate) use gateways::through_gateways;
pub(crate) use machine::machine_joins;
pub(crate) use operations::{keys_rotate_everywhere, servers_advertise_load_balancers};
pub(crate) use restore::primary_is_restored;

use crate::{
    Fixture,
    harness::{Harness, Outcome, Response, parse, tail},
    manifests::{self, API, INJECT, Workload},
    seconds,
};

/// The ports on which `web` reaches `api` in its own datacenter, `api` in the other one, and `legacy`.
const LOCAL_API: u16 = 9090;
const REMOTE_API: u16 = 9091;
const LEGACY: u16 = 9092;

/// One of the two datacenters.
#[derive(Clone, Copy)]
struct Site<'a> {
    harness: &'a Harness,
    /// The name of the datacenter and of its resource.
    name: &'static str,
    namespace: &'static str,
    /// The namespace of its workloads.
    apps: &'static str,
    /// The name of the other datacenter.
    other: &'static str,
}

/// The primary and the secondary.
fn sites(fixture: &Fixture) -> [Site<'_>; 2] {
    let harness = &fixture.harness;
    [
        Site { harness, name: "dc1", namespace: "east", apps: "east-apps", other: "dc2" },
        Site { harness, name: "dc2", namespace: "west", apps: "west-apps", other: "dc1" },
    ]
}

/// Creates the secondary first, which must wait for its Secret.
pub(crate) fn start(fixture: &Fixture) -> Outcome {
    let both @ [primary, secondary] = sites(fixture);
    let namespaces = both.iter().flat_map(|site| [site.namespace, site.apps]);
    fixture.harness.apply(&manifests::list(namespaces.map(manifests::namespace)))?;
    secondary.create(json!({"federation": {"primary": {"datacenter": "dc1", "secretName": "dc1-federation-dc2"}}}))?;
    secondary.wait(&[("Federated", "SecretMissing")])?;
    let secondaries = json!([{"datacenter": "dc2", "namespace": secondary.namespace}]);
    primary.create(json!({"acl": {"anonymousRead": true}, "federation": {"secondaries": secondaries}}))?;
    for site in both {
        let status = site.wait_until_federated()?;
        expect("status.federation", &status["federation"], json!([{"datacenter": site.other, "reachable": true}]))?;
        let upstreams = format!("api:{LOCAL_API},api:{REMOTE_API}:{},legacy:{LEGACY}", site.other);
        let annotations = [INJECT, ("lictor.dev/upstreams", upstreams.as_str())];
        let api = Workload { namespace: site.apps, ..Workload::injected("api", API) };
        let web = Workload { namespace: site.apps, annotations: &annotations, ..Workload::injected("web", API) };
        fixture.harness.apply(&manifests::list([
            api.account(),
            api.deployment(1),
            web.account(),
            web.deployment(1),
        ]))?;
    }
    for (site, spec, message) in [
        (secondary, json!({"federation": null}), "only at creation"),
        (secondary, json!({"federation": {"primary": {"datacenter": "dc3"}}}), "immutable"),
        (secondary, json!({"federation": {"secondaries": [{"datacenter": "dc3"}]}}), "exclude each other"),
        (secondary, json!({"gossip": {"rotation": 1}}), "has its primary's gossip key"),
        (secondary, json!({"acl": {"anonymousRead": true}}), "has its primary's gossip key and ACLs"),
        (primary, json!({"federation": {"secondaries": [{"datacenter": "dc1"}]}}), "names this datacenter itself"),
        (primary, json!({"tls": {"issuerRef": {"name": "ca"}}}), "not issuerRef"),
    ] {
        match site.edit(spec.clone()) {
            Err(error) if error.contains(message) => {}
            result => return Err(format!("{spec} should give {message:?}, not {result:?}")),
        }
    }
    primary.allow("api", &["web", "legacy"])?;
    both.iter().try_for_each(|site| site.wait_for_call(LOCAL_API, *site))
}

/// Removes the secondary from the federation, and deletes both.
pub(crate) fn stop(fixture: &Fixture) -> Outcome {
    let both @ [primary, secondary] = sites(fixture);
    for site in both {
        fixture.harness.kubectl(&["delete", "deployments,serviceintentions", "--all", "-n", site.apps])?;
    }
    secondary.kubectl(&["delete", "cdc/dc2"])?;
    primary.edit(json!({"federation": {"secondaries": null}}))?;
    fixture.harness.eventually("dc1 to forget dc2", seconds(240), || {
        expect("status.federation", &primary.get("cdc/dc1")?["status"]["federation"], Value::Null)
    })?;
    expect("the datacenters", &primary.request("GET", "/v1/catalog/datacenters", "")?, json!(["dc1"]))?;
    primary.kubectl(&["delete", "cdc/dc1"])?;
    both.iter().try_for_each(|site| {
        fixture.harness.eventually("the servers, volumes and keys to be gone", seconds(90), || {
            let left = site.kubectl(&["get", "pods,pvc,secrets,services", "-o", "name"])?;
            if left.trim().is_empty() { Ok(()) } else { Err(left) }
        })
    })
}

impl Site<'_> {
    fn kubectl(self, arguments: &[&str]) -> Outcome<String> {
        self.harness.kubectl(&[&["-n", self.namespace], arguments].concat())
    }

    fn get(self, object: &str) -> Outcome<Value> {
        self.harness.kubectl_json(&["-n", self.namespace, "get", object])
    }

    fn create(self, mut spec: Value) -> Outcome {
        spec["datacenter"] = json!(self.name);
        spec["deletionPolicy"] = json!("Delete");
        spec["servers"] = json!({"replicas": 1, "storage": {"size": "1Gi"}});
        spec["dns"] = json!({"enabled": true});
        spec["expose"] = json!({"http": true});
        spec["inject"] = json!({"namespaces": [self.apps]});
        self.harness.apply(&manifests::object(
            "lictor.dev/v1alpha1",
            "ConsulDatacenter",
            self.namespace,
            self.name,
            spec,
        ))
    }

    fn edit(self, spec: Value) -> Outcome {
        self.kubectl(&["patch", "cdc", self.name, "--type=merge", "-p", &json!({"spec": spec}).to_string()]).map(drop)
    }

    /// Waits until the status describes the current spec and its conditions have these reasons. Returns the status.
    fn wait(self, reasons: &[(&str, &str)]) -> Outcome<Value> {
        self.harness.eventually(&format!("the conditions {reasons:?} of {}", self.name), seconds(300), || {
            // The operator reconciles every 2 s at most, so polling faster only takes its CPU.
            std::thread::sleep(seconds(1));
            let mut resource = self.get(&format!("cdc/{}", self.name))?;
            let status = resource["status"].take();
            let conditions = status["conditions"].as_array().into_iter().flatten();
            let conditions: Vec<_> = conditions
                .map(|condition| json!([condition["type"], condition["reason"], condition["message"]]))
                .collect();
            let holds = |(type_, reason): &(&str, &str)| {
                conditions.iter().any(|condition| condition[0] == *type_ && condition[1] == *reason)
            };
            let is_current = status["observedGeneration"] == resource["metadata"]["generation"];
            if is_current && reasons.iter().all(holds) {
                Ok(status)
            } else {
                Err(tail(&json!(conditions).to_string(), 2500))
            }
        })
    }

    fn wait_until_federated(self) -> Outcome<Value> {
        self.wait(&[("Federated", "AllReachable"), ("Reconciling", "Settled")])
    }

    /// The address of the HTTP API, and the management token.
    fn api(self) -> Outcome<(String, String)> {
        let (service, secret) =
            (format!("service/{}-client", self.name), format!("secret/{}-bootstrap-token", self.name));
        let address = self.kubectl(&["get", &service, "-o", "jsonpath={.spec.clusterIP}"])?;
        let token = self.kubectl(&["get", &secret, "-o", "go-template={{base64decode .data.token}}"])?;
        Ok((format!("http://{address}:8500"), token))
    }

    /// Sends a request that must return 200 and JSON.
    fn request(self, method: &str, path: &str, body: &str) -> Outcome<Value> {
        self.request_as(self, method, path, body)
    }

    /// The same with the management token of `owner`.
    fn request_as(self, owner: Self, method: &str, path: &str, body: &str) -> Outcome<Value> {
        let header = self.harness.write("federation.header", &format!("X-Consul-Token: {}\n", owner.api()?.1))?;
        let (header, url) = (format!("@{header}"), format!("{}{path}", self.api()?.0));
        match self.harness.curl(&["-H", &header, "-X", method, "--data-binary", body, &url])? {
            Response { status: 200, body } => parse(&body),
            Response { status, body } => Err(format!("{method} {path} at {}: status {status}: {body}", self.name)),
        }
    }

    fn allow(self, destination: &str, sources: &[&str]) -> Outcome {
        self.harness.apply(&manifests::allow(self.apps, destination, sources))
    }

    /// Calls an upstream from this datacenter's `web`.
    fn call(self, port: u16) -> Outcome<String> {
        self.harness.get(&self.harness.process_of(self.apps, "web")?, &format!("http://127.0.0.1:{port}/"), &[])
    }

    /// Waits until a call to the upstream on `port` reaches the `api` pod of `target`.
    fn wait_for_call(self, port: u16, target: Self) -> Outcome {
        self.harness.eventually(&format!("web in {} to reach api in {}", self.name, target.name), seconds(120), || {
            let pod = self.harness.pod(target.apps, "api")?.name;
            expect("the response", &json!(self.call(port)?), json!(format!("api on {pod}")))
        })
    }

    fn scale_api(self, replicas: u32) -> Outcome {
        self.harness.kubectl(&["scale", "-n", self.apps, "deployment/api", &format!("--replicas={replicas}")]).map(drop)
    }

    /// Replaces the server's pod, which gets another address. Returns once it is ready.
    fn restart_server(self) -> Outcome {
        let pod = format!("pod/{}-server-0", self.name);
        let before = self.get(&pod)?["metadata"]["uid"].take();
        self.kubectl(&["delete", &pod, "--wait=false"])?;
        self.harness.eventually("a new server", seconds(120), || {
            let pod = self.get(&pod)?;
            let is_new = pod["metadata"]["uid"] != before;
            expect(
                "new and ready",
                &json!([is_new, pod["status"]["containerStatuses"][0]["ready"]]),
                json!([true, true]),
            )
        })
    }
}

/// Waits until each datacenter writes to the other, which takes gossip, RPC and replicated ACLs.
fn wait_for_remote_writes(both @ [primary, _]: [Site<'_>; 2]) -> Outcome {
    both.iter().try_for_each(|site| {
        site.harness.eventually(&format!("a write from {} to {}", site.name, site.other), seconds(150), || {
            site.request_as(primary, "PUT", &format!("/v1/kv/from?dc={}", site.other), &json!(site.name).to_string())
        })?;
        Ok(())
    })
}

fn expect(what: &str, actual: &Value, expected: Value) -> Outcome {
    if *actual == expected { Ok(()) } else { Err(format!("{what} is {actual}, not {expected}")) }
}
