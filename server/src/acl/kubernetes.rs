//! The `kubernetes` auth method: verifies ServiceAccount tokens with the TokenReview API.

use std::collections::BTreeMap;

use http::Method;
use lictor_agent_core::http_client::{self, HttpsRequest};
use lictor_runtime::Resolver;
use lictor_types::ApiError;
use lictor_types::acl::method_config;
use lictor_types::json::Opaque;
use serde::Deserialize;

use super::login::Outsider;
use crate::login::review::TokenReview;

/// The auth method's `Type`.
pub(super) const KIND: &str = "kubernetes";
/// The ServiceAccount fields available to binding rules.
pub(super) const FIELDS: [&str; 3] = ["namespace", "name", "uid"];
/// The ServiceAccount annotation that overrides its service name.
const SERVICE_NAME: &str = "consul.hashicorp.com/service-name";

/// Validates the auth method's configuration.
pub(super) fn check(config: &Opaque) -> Result<(), String> {
    let config = Opaque::from(method_config::normalized(config));
    for key in ["Host", "CACert", "ServiceAccountJWT"] {
        if config.text(key).is_empty() {
            return Err(format!("Config.{key} is required"));
        }
    }
    http_client::roots_of(config.text("CACert"))
        .map_err(|error| format!("error parsing kubernetes CA cert: {error}"))?;
    Ok(())
}

#[derive(Deserialize)]
struct ServiceAccount {
    metadata: Metadata,
}

#[derive(Deserialize)]
struct Metadata {
    #[serde(default)]
    annotations: BTreeMap<String, String>,
}

/// Resolves `token` to a ServiceAccount through the API server.
pub(super) async fn verify(resolver: &Resolver, config: &Opaque, token: &str) -> Result<Outsider, ApiError> {
    let config = &method_config::normalized(config).into();
    let review = serde_json::json!({
        "apiVersion": "authentication.k8s.io/v1",
        "kind": "TokenReview",
        "spec": {"token": token},
    });
    let path = "/apis/authentication.k8s.io/v1/tokenreviews";
    let TokenReview { status } = call_api(resolver, config, Method::POST, path, review.to_string()).await?;
    status.check()?;
    let (namespace, name) = status.user.account()?;
    let user = format!("system:serviceaccount:{namespace}:{name}");
    let path = format!("/api/v1/namespaces/{namespace}/serviceaccounts/{name}");
    let resource: ServiceAccount = call_api(resolver, config, Method::GET, &path, String::new()).await?;
    let name = resource.metadata.annotations.get(SERVICE_NAME).map_or(name, String::as_str);
    let fields = FIELDS.into_iter().zip([namespace, name, &status.user.uid]);
    let account = fields.map(|(field, value)| (field.to_owned(), value.to_owned())).collect();
    Ok(Outsider { name: user, account, ..Outsider::default() })
}

/// As in Kubernetes' own client, `host` is a URL, `HOST:PORT` or a host name.
fn url_of(host: &str, path: &str) -> String {
    let scheme = if host.contains("://") { "" } else { "https://" };
    format!("{scheme}{}{path}", host.trim().trim_end_matches('/'))
}

async fn call_api<T: serde::de::DeserializeOwned>(
    resolver: &Resolver,
    config: &Opaque,
    method: Method,
    path: &str,
    body: String,
) -> Result<T, ApiError> {
    let failed = |error: String| ApiError::failed(format!("request to the Kubernetes API server failed: {error}"));
    let roots = http_client::roots_of(config.text("CACert")).map_err(failed)?;
    let url = url_of(config.text("Host"), path);
    let bearer = config.text("ServiceAccountJWT").trim();
    let request = HttpsRequest { url, method, bearer, body };
    let (status, reply) = http_client::ask_for(resolver, roots, "CACert", request).await.map_err(failed)?;
    if !(200..300).contains(&status) {
        let reply = String::from_utf8_lossy(&reply[..reply.len().min(300)]).into_owned();
        return Err(failed(format!("{path} returned status {status}: {reply}")));
    }
    serde_json::from_slice(&reply).map_err(|error| failed(format!("{path}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_without_a_scheme_means_https() {
        for (host, url) in [
            ("10.0.0.1:6443", "https://10.0.0.1:6443/api"),
            ("[fd00::1]:443", "https://[fd00::1]:443/api"),
            ("kubernetes.default.svc", "https://kubernetes.default.svc/api"),
            ("https://rancher.example/k8s/c-1/", "https://rancher.example/k8s/c-1/api"),
        ] {
            assert_eq!(url_of(host, "/api"), url);
        }
    }
}
