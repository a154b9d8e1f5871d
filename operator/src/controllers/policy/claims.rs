//! Releases the service names of deleted namespaces.

use std::time::Duration;

use k8s_openapi::api::core::v1::Namespace;
use kube::Api;
use lictor_client::encode_path;
use lictor_crds::policy::Kind;
use lictor_runtime::transport::Boxed;

use super::owners::{CLAIMS, Claim, claims};
use super::pass::{Job, Pass, Progress};
use crate::controllers::ReconcileError;

/// Compares the claims with the namespaces whenever a namespace changes.
pub(super) struct Claims;

impl Job for Claims {
    fn name(&self) -> &'static str {
        "service claims"
    }

    fn kinds(&self) -> &'static [Kind] {
        &[]
    }

    fn interval(&self) -> Duration {
        Duration::from_secs(60)
    }

    fn run<'a>(&'a mut self, pass: &'a Pass<'a>) -> Boxed<'a, Result<Progress, ReconcileError>> {
        Box::pin(async move {
            let namespaces = Api::<Namespace>::all(pass.reporter.client.clone());
            for Claim { service, namespace } in claims(pass.servers).await? {
                // The cache may lag behind a new namespace.
                if pass.snapshot.namespaces.contains_key(&namespace) || namespaces.get_opt(&namespace).await?.is_some()
                {
                    continue;
                }
                let path = format!("{CLAIMS}/{}", encode_path(&service));
                pass.servers.delete(&path, &[("owner", &namespace)]).await?;
                tracing::info!(service, namespace, "released the service name of a deleted namespace");
            }
            Ok(Progress::Done)
        })
    }
}
