//! The requests to the Kubernetes API server: the TokenReview, and a namespace's labels.

use std::collections::BTreeMap;

use http::Method;
use lictor_agent_core::kubernetes::ApiServer;
use lictor_types::ApiError;
use serde::Deserialize;

use super::api_client::ApiClient;
use super::kubernetes::{KubernetesLoginConfig, Pod};

/// The API server's response to a TokenReview.
#[derive(Deserialize)]
pub(crate) struct TokenReview {
    pub(crate) status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Status {
    authenticated: bool,
    pub(crate) user: User,
    audiences: Vec<String>,
    error: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct User {
    username: String,
    pub(crate) uid: String,
    extra: BTreeMap<String, Vec<String>>,
}

impl Status {
    /// Fails if the API server did not authenticate the token.
    pub(crate) fn check(&self) -> Result<(), ApiError> {
        if self.authenticated {
            return Ok(());
        }
        let reason = if self.error.is_empty() { "no reason given" } else { &self.error };
        Err(ApiError::permission_denied(format!("Kubernetes does not accept this ServiceAccount token: {reason}")))
    }
}

impl User {
    /// Returns the ServiceAccount's namespace and name. Fails for any other kind of user.
    pub(crate) fn account(&self) -> Result<(&str, &str), ApiError> {
        let account = self.username.strip_prefix("system:serviceaccount:").and_then(|rest| rest.split_once(':'));
        account.ok_or_else(|| ApiError::permission_denied(format!("{:?} is not a ServiceAccount", self.username)))
    }
}

#[derive(Deserialize)]
struct Namespace {
    metadata: Metadata,
}

#[derive(Deserialize)]
struct Metadata {
    #[serde(default)]
    labels: BTreeMap<String, String>,
}

/// Resolves `token` to its pod through the API server. Also returns which of `audiences` the token is for.
pub(super) async fn review_token(
    client: &ApiClient,
    config: &KubernetesLoginConfig,
    token: &str,
    audiences: &[&str],
) -> Result<(Pod, Vec<String>), ApiError> {
    let status = review(client, config, token, audiences).await?;
    let confirmed = status.audiences.clone();
    Ok((interpret(audiences, status)?, confirmed))
}

/// Resolves `token`, which need not be a pod's, to the namespace of its ServiceAccount.
pub(super) async fn namespace_of_token(
    client: &ApiClient,
    config: &KubernetesLoginConfig,
    token: &str,
    audience: &str,
) -> Result<String, ApiError> {
    let status = review(client, config, token, &[audience]).await?;
    Ok(account(&[audience], &status)?.0.to_owned())
}

async fn review(
    client: &ApiClient,
    config: &KubernetesLoginConfig,
    token: &str,
    audiences: &[&str],
) -> Result<Status, ApiError> {
    let body = serde_json::json!({
        "apiVersion": "authentication.k8s.io/v1",
        "kind": "TokenReview",
        "spec": {"token": token, "audiences": audiences},
    });
    let path = "/apis/authentication.k8s.io/v1/tokenreviews";
    let reply = request(client, config, "a TokenReview", Method::POST, path, body.to_string()).await?;
    let review: TokenReview = serde_json::from_slice(&reply)
        .map_err(|error| ApiError::failed(format!("failed to decode the API server's TokenReview: {error}")))?;
    Ok(review.status)
}

/// Reads the labels of a namespace whose name came from the API server.
pub(super) async fn namespace_labels(
    client: &ApiClient,
    config: &KubernetesLoginConfig,
    namespace: &str,
) -> Result<BTreeMap<String, String>, ApiError> {
    let path = format!("/api/v1/namespaces/{namespace}");
    let reply = request(client, config, "a namespace", Method::GET, &path, String::new()).await?;
    let namespace: Namespace = serde_json::from_slice(&reply)
        .map_err(|error| ApiError::failed(format!("failed to decode the API server's namespace: {error}")))?;
    Ok(namespace.metadata.labels)
}

async fn request(
    client: &ApiClient,
    config: &KubernetesLoginConfig,
    what: &str,
    method: Method,
    path: &str,
    body: String,
) -> Result<Vec<u8>, ApiError> {
    let server = ApiServer {
        url: config.api_server.clone(),
        ca_file: config.ca_file.clone(),
        token_file: config.token_file.clone(),
    };
    let (status, reply) = client.send(&server, method, path, body.into()).await.map_err(ApiError::failed)?;
    if !(200..300).contains(&status) {
        return Err(ApiError::failed(format!(
            "the Kubernetes API server returned status {status} for {what}: {}",
            String::from_utf8_lossy(&reply[..reply.len().min(300)])
        )));
    }
    Ok(reply.into())
}

/// Namespace and name of the ServiceAccount, if the token is valid for one of `audiences`.
fn account<'a>(audiences: &[&str], status: &'a Status) -> Result<(&'a str, &'a str), ApiError> {
    status.check()?;
    // An API server without audience support omits them, and the token could then be for any audience.
    if !status.audiences.iter().any(|it| audiences.contains(&it.as_str())) {
        let quoted: Vec<String> = audiences.iter().map(|audience| format!("{audience:?}")).collect();
        return Err(ApiError::permission_denied(format!(
            "this ServiceAccount token is not for the audience {}",
            quoted.join(" or ")
        )));
    }
    status.user.account()
}

fn interpret(audiences: &[&str], status: Status) -> Result<Pod, ApiError> {
    let (namespace, service_account) = account(audiences, &status)?;
    let extra = |key: &str| {
        status.user.extra.get(key).and_then(|values| values.first()).cloned().ok_or_else(|| {
            ApiError::permission_denied("this ServiceAccount token is not bound to a pod: use a projected volume")
        })
    };
    Ok(Pod {
        namespace: namespace.into(),
        service_account: service_account.into(),
        name: extra("authentication.kubernetes.io/pod-name")?,
        uid: extra("authentication.kubernetes.io/pod-uid")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(json: &str) -> Status {
        serde_json::from_str(json).unwrap()
    }

    const GOOD: &str = r#"{"authenticated":true,"audiences":["lictor://ns/dc1"],"user":{
        "username":"system:serviceaccount:apps:web",
        "extra":{"authentication.kubernetes.io/pod-name":["web-1"],"authentication.kubernetes.io/pod-uid":["u-1"]}}}"#;

    #[test]
    fn a_good_review_names_the_pod() {
        let pod = interpret(&["lictor://ns/dc1"], status(GOOD)).unwrap();
        assert_eq!((pod.namespace.as_str(), pod.service_account.as_str(), pod.name.as_str()), ("apps", "web", "web-1"));
    }

    #[test]
    fn a_wrong_audience_or_an_unbound_token_is_refused() {
        assert!(interpret(&["lictor://ns/dc2"], status(GOOD)).unwrap_err().text.contains("not for the audience"));
        assert!(
            interpret(&["lictor://ns/dc1"], status(&GOOD.replace("pod-uid", "x")))
                .unwrap_err()
                .text
                .contains("not bound")
        );
        let refused = status(r#"{"authenticated":false,"error":"pod is gone"}"#);
        assert!(interpret(&["lictor://ns/dc1"], refused).unwrap_err().text.contains("pod is gone"));
    }
}
