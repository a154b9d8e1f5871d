//! Lets a CNI installer that is stopping distinguish an uninstall from a restart or a rolling update.

use std::time::Duration;

use k8s_openapi::api::apps::v1::DaemonSet;
use kube::Api;
use lictor_runtime::transport::Boxed;

use crate::k8s::api_client;

/// Well within the installer's grace period of 30 s.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Whether the DaemonSet is deleted or being deleted.
///
/// # Errors
/// The API server gave no usable response.
pub fn is_daemon_set_deleted(namespace: String, name: String) -> Boxed<'static, Result<bool, String>> {
    Box::pin(async move {
        let config = kube::Config::incluster().map_err(|error| error.to_string())?;
        let client = api_client::connect(config).map_err(|error| error.to_string())?;
        let api = Api::<DaemonSet>::namespaced(api_client::with_deadline(client, TIMEOUT), &namespace);
        evaluate(api.get(&name).await)
    })
}

fn evaluate(response: kube::Result<DaemonSet>) -> Result<bool, String> {
    match response {
        Ok(daemon_set) => Ok(daemon_set.metadata.deletion_timestamp.is_some()),
        // An uninstall deletes the ServiceAccount and its Role together with the DaemonSet.
        Err(kube::Error::Api(status)) if [401, 403, 404].contains(&status.code) => Ok(true),
        Err(error) => Err(lictor_runtime::error_chain::format(&error)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_a_deletion_or_a_revoked_account_counts_as_an_uninstall() {
        let stored = |metadata| evaluate(Ok(from_value(json!({ "metadata": metadata })).unwrap()));
        assert_eq!(stored(json!({})), Ok(false));
        assert_eq!(stored(json!({ "deletionTimestamp": "2026-01-01T00:00:00Z" })), Ok(true));
        let failed = |code: u16| evaluate(Err(kube::Error::Api(from_value(json!({ "code": code })).unwrap()))).ok();
        assert_eq!([401, 403, 404, 429, 503].map(failed), [Some(true), Some(true), Some(true), None, None]);
    }
}
