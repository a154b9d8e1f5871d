//! Fills Consul as its users and the chart's jobs would, and puts other people's objects beside it.

use serde_json::{Value, json};

use super::probes::{Clients, Entry};
use super::scenario::{Acls, Feature};
use crate::adopt::setup::shell;
use crate::harness::{Outcome, parse};
use crate::{adopt, manifests, seconds};

pub(super) const MANAGEMENT: &str = "00000000-0000-4000-8000-00000000000a";
/// `control-plane.sh` has it too.
pub(super) const AGENT: &str = "00000000-0000-4000-8000-00000000000b";
pub(super) const READER: &str = "00000000-0000-4000-8000-00000000000c";
pub(super) const WRITER: &str = "00000000-0000-4000-8000-00000000000d";
/// It exists only while a service is registered with it.
pub(super) const LEFTOVER: &str = "00000000-0000-4000-8000-00000000000e";

pub(super) fn create(clients: &Clients<'_>) -> Outcome {
    let Clients { harness, scenario, .. } = clients;
    if scenario.acls != Acls::Off {
        create_access(clients)?;
    }

    clients.manage("PUT /v1/kv/app/color", &json!("blue"))?;
    clients.manage("PUT /v1/config", &json!({"Kind": "service-defaults", "Name": "orders", "Protocol": "http"}))?;
    clients.manage(
        "POST /v1/connect/intentions",
        &json!({"SourceName": "web", "DestinationName": "orders", "Action": "deny"}),
    )?;
    clients.manage("POST /v1/query", &json!({"Name": "nearest", "Service": {"Service": "legacy"}}))?;
    clients.manage(
        "PUT /v1/catalog/register",
        &json!({"Node": "vm", "Address": "192.0.2.9", "Service": {"Service": "legacy"}}),
    )?;
    adopt::write_keys(harness, &clients.curl_config(&clients.ui, MANAGEMENT, "/v1/txn")?, scenario.keys, 102)?;

    if let Some(agent) = clients.node_agent() {
        register(clients, agent, "orders", WRITER)?;
        if scenario.has(Feature::Lease) {
            let lease = clients
                .manage("PUT /v1/acl/token", &json!({"SecretID": LEFTOVER, "Policies": [{"Name": "writer"}]}))?;
            register(clients, agent, "leased", LEFTOVER)?;
            clients.manage(
                &format!("DELETE /v1/acl/token/{}", lease["AccessorID"].as_str().unwrap_or_default()),
                &Value::Null,
            )?;
        }
        if scenario.has(Feature::Definitions) {
            wait_until_passing(clients, "logs")?;
        }
    }

    if scenario.has(Feature::Sync) {
        create_synced(clients)?;
    }
    create_neighbours(clients)
}

/// With host ports, it listens at its node's address, and so names none.
pub(super) fn register(clients: &Clients<'_>, agent: &Entry, name: &str, token: &str) -> Outcome {
    let address = if clients.scenario.has(Feature::HostPorts) { "" } else { "192.0.2.7" };
    let service =
        json!({"Name": name, "Address": address, "Port": 53, "Check": {"TCP": "10.240.0.1:53", "Interval": "1s"}});

    clients
        .harness
        .eventually(name, seconds(90), || clients.call(agent, token, "PUT /v1/agent/service/register", &service))?;
    wait_until_passing(clients, name)
}

fn wait_until_passing(clients: &Clients<'_>, name: &str) -> Outcome {
    clients.harness.eventually(&format!("{name} to pass"), seconds(150), || {
        let passing = clients.manage(&format!("GET /v1/health/service/{name}?passing"), &Value::Null)?;
        passing.get(0).map(drop).ok_or_else(|| passing.to_string())
    })
}

fn create_access(clients: &Clients<'_>) -> Outcome {
    let Clients { harness, scenario, ui, .. } = clients;
    if scenario.acls == Acls::Managed {
        let first = harness.eventually("ACLs", seconds(90), || bootstrap(clients))?;
        let token = json!({"SecretID": MANAGEMENT, "Policies": [{"Name": "global-management"}]});
        let create = || clients.call(ui, first["SecretID"].as_str().unwrap_or_default(), "PUT /v1/acl/token", &token);
        harness.eventually("the management token", seconds(60), create)?;

        let name = format!("{}-bootstrap-acl-token", scenario.prefix());
        shell(harness, &format!("kubectl -n consul create secret generic {name} --from-literal=token={MANAGEMENT}"))?;
    }

    let rule = |resource: &str, name: &str, level: &str| format!("{resource} \"{name}\" {{ policy = \"{level}\" }}\n");
    let catalog = rule("node_prefix", "", "read") + &rule("service_prefix", "", "read");
    let of_writer =
        [("key_prefix", ""), ("service_prefix", ""), ("session", "n1"), ("agent", "n1"), ("node_prefix", "")];
    for (name, secret, rules) in [
        ("writer", Some(WRITER), of_writer.map(|(resource, name)| rule(resource, name, "write")).concat()),
        ("reader", Some(READER), rule("key_prefix", "app/", "read") + &catalog),
        ("agent", Some(AGENT), rule("node_prefix", "", "write") + &rule("service_prefix", "", "read")),
        ("dns", None, catalog),
    ] {
        clients.manage("PUT /v1/acl/policy", &json!({"Name": name, "Rules": rules}))?;

        let token = json!({"SecretID": secret, "Policies": [{"Name": name}]});
        if secret.is_some() {
            clients.manage("PUT /v1/acl/token", &token)?;
        } else if scenario.acls == Acls::Managed && scenario.has(Feature::Dns) {
            clients.manage("PUT /v1/acl/token/00000000-0000-0000-0000-000000000002", &token)?;
        }
    }

    let ca = harness.kubectl(&["get", "configmap/kube-root-ca.crt", r"-o=jsonpath={.data.ca\.crt}"])?;
    let jwt = harness.kubectl(&["create", "token", "default"])?;
    let config = json!({"Host": "https://kubernetes.default.svc", "CACert": ca, "ServiceAccountJWT": jwt.trim()});
    clients.manage("PUT /v1/acl/auth-method", &json!({"Name": "pods", "Type": "kubernetes", "Config": config}))?;

    let binding = json!({"AuthMethod": "pods", "BindType": "service", "BindName": "${serviceaccount.name}"});
    clients.manage("PUT /v1/acl/binding-rule", &binding).map(drop)
}

/// Consul may apply a bootstrap although its response fails. Its error then says how to allow another.
fn bootstrap(clients: &Clients<'_>) -> Outcome<Value> {
    let response = clients.call(&clients.ui, "", "PUT /v1/acl/bootstrap", &Value::Null);

    if let Err(error) = &response
        && let Some((_, rest)) = error.split_once("reset index: ")
        && let Some((index, _)) = rest.split_once(')')
    {
        let script = format!(
            "for pod in $(kubectl get pods -n consul -l release=consul,component=server -o name); do
               kubectl exec -n consul $pod -- sh -c 'echo {index} >/consul/data/acl-bootstrap-reset'
             done"
        );
        shell(clients.harness, &script)?;
    }
    response
}

/// What the chart's sync makes of the Service `shop` and of the service `legacy`.
fn create_synced(clients: &Clients<'_>) -> Outcome {
    let meta = json!({"external-source": "kubernetes", "external-k8s-ns": "default"});
    let instance = json!({
        "ID": "shop-default-0a1b2c", "Service": "shop-default", "Tags": ["k8s"], "Address": "192.0.2.20", "Port": 80, "Meta": meta,
    });
    clients.manage(
        "PUT /v1/catalog/register",
        &json!({"Node": "k8s-sync", "Address": "127.0.0.1", "Service": instance}),
    )?;

    let target = json!({"type": "ExternalName", "externalName": "legacy.service.consul"});
    let mut mirror = manifests::object("v1", "Service", "consul", "legacy", target);
    mirror["metadata"]["labels"] = json!({"consul": "true"});
    mirror["metadata"]["annotations"] = json!({"consul.hashicorp.com/service-sync": "false"});
    clients.harness.apply(&manifests::list(vec![shop("192.0.2.20"), mirror]))
}

fn shop(address: &str) -> Value {
    manifests::object("v1", "Service", "default", "shop", json!({"externalIPs": [address], "ports": [{"port": 80}]}))
}

/// Both directions follow a change, as the chart's sync would.
pub(super) fn sync_goes_on(clients: &Clients<'_>) -> Outcome {
    let harness = clients.harness;
    harness.kubectl(&["get", "-n", "consul", "service/legacy"])?;
    harness.apply(&shop("192.0.2.21"))?;
    clients.manage("PUT /v1/catalog/deregister", &json!({"Node": "vm"}))?;

    harness.eventually("catalog sync", seconds(90), || {
        let instances = clients.manage("GET /v1/catalog/service/shop-default", &Value::Null)?;
        let mirror = harness.kubectl(&["get", "-n", "consul", "service/legacy", "--ignore-not-found"])?;

        let is_current = instances[0]["ServiceAddress"] == "192.0.2.21" && instances[1].is_null();
        if is_current && mirror.is_empty() { Ok(()) } else { Err(format!("{instances} {mirror}")) }
    })
}

fn create_neighbours(Clients { harness, scenario, .. }: &Clients<'_>) -> Outcome {
    harness.kubectl(&["create", "-n", "consul", "configmap", "foreign"])?;

    if scenario.has(Feature::Injector) {
        harness.apply(&manifests::object(
            "gateway.networking.k8s.io/v1beta1",
            "HTTPRoute",
            "consul",
            "foreign",
            json!({}),
        ))?;
    }
    Ok(())
}

/// The objects that must outlive Consul, with their UIDs: those outside the release, its volumes and its Ingress.
pub(super) fn lasting_objects(Clients { harness, scenario, .. }: &Clients<'_>) -> Outcome<Vec<String>> {
    let routes = if scenario.has(Feature::Injector) { ",httproutes" } else { "" };
    let kinds = format!("configmaps,secrets,services,ingresses,persistentvolumeclaims{routes}");
    let listed = parse(&harness.kubectl(&["get", "-n", "consul", &kinds, "-o=json", "-l=owner!=helm"])?)?;

    let lasts = |object: &&Value| {
        object["metadata"]["labels"]["release"].is_null()
            || object["kind"] == "Ingress"
            || object["kind"] == "PersistentVolumeClaim"
    };
    let name =
        |object: &Value| format!("{} {} {}", object["kind"], object["metadata"]["name"], object["metadata"]["uid"]);
    Ok(listed["items"].as_array().into_iter().flatten().filter(lasts).map(name).collect())
}
