//! Translates the `externalAuth` of a ServiceDefaults or ProxyDefaults into the extension that it stands for. Pure.

use lictor_proxy_config::Settings;
use lictor_proxy_config::guards::{EXT_AUTHZ, Guards};
use lictor_types::policy::{EnvoyExtension, View};
use serde_json::{Value, json};

use super::resource::Problem;

/// Replaces it in `body`, the translated spec of `service`.
pub(super) fn replace(service: &str, body: &mut Value) -> Result<(), Problem> {
    let Some(auth) = body.as_object_mut().and_then(|fields| fields.remove("ExternalAuth")) else { return Ok(()) };
    let of_http = ["PathPrefix", "RequestHeaders", "ResponseHeaders"];
    if auth["Protocol"] == "grpc" && of_http.iter().any(|field| auth.get(field).is_some()) {
        return Err(Problem::invalid("spec.externalAuth: pathPrefix and the lists of headers are only for http"));
    }

    let extension = extension(&auth);
    let view = EnvoyExtension::from_json(&extension)
        .map_err(|error| Problem::invalid(format!("spec.externalAuth: {error}")))?;
    if let Some((_, reason)) = Guards::read(service, [&view].into_iter(), &Settings::default()).denials.first() {
        return Err(Problem::invalid(reason.replace(&format!("the extension {EXT_AUTHZ}"), "spec.externalAuth:")));
    }

    let mut extensions = body["EnvoyExtensions"].as_array().cloned().unwrap_or_default();
    extensions.push(extension);
    body["EnvoyExtensions"] = extensions.into();
    Ok(())
}

fn extension(auth: &Value) -> Value {
    let exact =
        |list: &str| Value::from_iter(auth[list].as_array().into_iter().flatten().map(|name| json!({ "Exact": name })));
    let mut service = json!({ "Target": { "Timeout": auth["Timeout"].as_str().unwrap_or("1s") } });
    if let Some(name) = auth.get("Service") {
        service["Target"]["Service"] = json!({ "Name": name });
    }
    if let Some(port) = auth.get("LocalPort") {
        service["Target"]["URI"] = format!("127.0.0.1:{port}").into();
    }
    let kind = if auth["Protocol"] == "grpc" { "GrpcService" } else { "HttpService" };
    if kind == "HttpService" {
        service["PathPrefix"] = auth["PathPrefix"].as_str().unwrap_or_default().into();
        service["AuthorizationRequest"] = json!({ "AllowedHeaders": exact("RequestHeaders") });
        service["AuthorizationResponse"] = json!({ "AllowedUpstreamHeaders": exact("ResponseHeaders") });
    }
    json!({ "Name": EXT_AUTHZ, "Required": true, "Arguments": { "Config": { kind: service } } })
}
