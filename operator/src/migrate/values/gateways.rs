//! The values of API, ingress, terminating and mesh gateways, and of what uses the mesh gateway.

use lictor_peering::names::is_label;
use serde_json::{Value, json};

use super::conversion::Conversion;
use super::conversion::Shape::{Number, Strings, Text, Yaml};
use super::extract::{child, merge};
use super::servers::{POD_FIELDS, SOURCE_RANGES};
use crate::migrate::Outcome::{Refused, Unsupported, Warning};

/// The port of the mesh gateway's Service.
const MESH_PORT: u64 = 443;
pub(super) const FEDERATION: &str = "Lictor cannot join Consul's federation: peer with it, or move all datacenters and \
                                     set spec.federation before you install";

pub(super) fn class(values: &mut Conversion) {
    const CLASS: &str = "connectInject.apiGateway.managedGatewayClass";
    values.set("gateways.enabled", true);
    let mut parameters = parameters(values, CLASS, "serviceType", "LoadBalancer");
    if let Some(replicas) = values.read(&format!("{CLASS}.deployment.defaultInstances"), Number) {
        parameters["replicas"] = replicas;
    }
    values.set("gateways.class.parameters", parameters);
}

pub(super) fn convert(values: &mut Conversion) {
    for kind in ["ingress", "terminating"] {
        listed(values, kind);
    }
    let has_mesh_gateway = values.section("meshGateway", Some(false));
    if has_mesh_gateway {
        mesh(values);
    }
    if values.section("global.peering", Some(false)) {
        let message = "establish each peering again with a new token, through spec.gateways.mesh";
        values.note(Warning, "global.peering", message);
    }
    if values.section("global.federation", Some(false)) {
        if has_mesh_gateway {
            values.set("spec.gateways.mesh.federation", true);
        }
        values.take("global.federation");
        values.note(Unsupported, "global.federation", FEDERATION);
    }
}

fn listed(values: &mut Conversion, kind: &str) {
    let section = format!("{kind}Gateways");
    if !values.section(&section, Some(false)) {
        return;
    }
    let defaults = values.take(&format!("{section}.defaults")).unwrap_or_default();
    let given = values.take(&format!("{section}.gateways")).and_then(|it| it.as_array().cloned());
    let mut gateways = Vec::new();
    for (index, own) in given.unwrap_or_else(|| vec![json!({ "name": format!("{kind}-gateway") })]).iter().enumerate() {
        // Put back with its defaults, so that what is left of it gets a finding.
        let key = format!("{section}.gateways[{index}]");
        let gateway = key.split('.').fold(&mut values.rest, child);
        gateway.clone_from(&defaults);
        merge(gateway, own);
        let Some(name) = values.text(&format!("{key}.name")).filter(|it| is_label(it)) else {
            values.note(Refused, &key, "expected a name of letters, digits and -");
            continue;
        };
        let mut parameters = parameters(values, &key, "service.type", "ClusterIP");
        if kind == "ingress" {
            let ports = values.take(&format!("{key}.service.ports")).unwrap_or_default();
            let fixed = ports.as_array().into_iter().flatten().filter(|it| !it["nodePort"].is_null());
            let fixed: Vec<_> = fixed.map(|it| json!({ "port": it["port"], "nodePort": it["nodePort"] })).collect();
            if !fixed.is_empty() && parameters["service"]["type"] != "ClusterIP" {
                parameters["service"]["nodePorts"] = fixed.into();
            }
            let message =
                format!("gets the new Service {name}, with a new address and the ports of its IngressGateway");
            values.note(Warning, &key, message);
        }
        gateways.push(json!({ "name": name, "parameters": parameters }));
    }
    values.set("gateways.enabled", true);
    values.try_set(&section, &format!("spec.gateways.{kind}"), gateways.into());
}

fn mesh(values: &mut Conversion) {
    let mut gateway = json!({ "parameters": parameters(values, "meshGateway", "service.type", "LoadBalancer") });
    if let Some(port) = values.read("meshGateway.service.nodePort", Number) {
        gateway["parameters"]["service"]["nodePorts"] = json!([{ "port": MESH_PORT, "nodePort": port }]);
    }
    let source = values.text("meshGateway.wanAddress.source").unwrap_or_else(|| "Service".to_owned());
    let port = values.read("meshGateway.wanAddress.port", Number).unwrap_or_else(|| MESH_PORT.into());
    if let Some(host) = values.text("meshGateway.wanAddress.static").filter(|_| source == "Static") {
        gateway["address"] = format!("{host}:{port}").into();
    } else if source != "Service" || gateway["parameters"]["service"]["type"] == "NodePort" {
        values.note(
            Warning,
            "meshGateway.wanAddress",
            "set spec.gateways.mesh.address to the address that others dial",
        );
    }
    values.set("gateways.enabled", true);
    values.try_set("meshGateway", "spec.gateways.mesh", gateway);
}

/// The spec of a GatewayParameters, with consul-k8s' defaults.
fn parameters(values: &mut Conversion, section: &str, type_key: &str, default_type: &str) -> Value {
    let mut parameters = json!({ "replicas": 1, "service": { "type": default_type } });
    let own = [
        ("replicas", "replicas", Number),
        (type_key, "service.type", Text),
        ("service.annotations", "service.annotations", Strings),
    ];
    for (key, field, shape) in own.into_iter().chain(POD_FIELDS) {
        if let Some(value) = values.read(&format!("{section}.{key}"), shape) {
            *field.split('.').fold(&mut parameters, child) = value;
        }
    }
    let key = format!("{section}.service.additionalSpec");
    if values.peek(&key).to_string().contains(SOURCE_RANGES) {
        let mut extra = values.read(&key, Yaml).unwrap_or_default();
        match extra.get_mut(SOURCE_RANGES).map(Value::take).filter(Value::is_array) {
            Some(ranges) => parameters["service"][SOURCE_RANGES] = ranges,
            None => values.note(Refused, &key, format!("expected a list as {SOURCE_RANGES}")),
        }
        // Put back, so that its other fields get a finding.
        *key.split('.').fold(&mut values.rest, child) = extra;
    }
    parameters
}
