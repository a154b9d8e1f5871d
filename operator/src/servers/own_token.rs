//! Sends the writes that the history records with the operator's own token, so that they name the operator.
//!
//! Invariants
//! - Its secret follows from the management token's, so it is stored nowhere else and is replaced together with that.
//! - A write that it cannot make is sent with the management token.

use std::sync::Arc;

use aws_lc_rs::hmac;
use data_encoding::HEXLOWER;
use http::Method;
use lictor_client::ClientError;
use lictor_runtime::transport::Boxed;
use lictor_types::acl::GLOBAL_MANAGEMENT;
use lictor_types::history::{self, OPERATOR_ACCESSOR};
use serde_json::{Value, json};

use super::{Connection, Request, Response};

/// Other writes, such as those that repair the quorum, must not wait for a token to be created.
const RECORDED: [&str; 5] = ["/v1/acl/", "/v1/config", "/v1/connect/", "/v1/peering", history::PATH];

/// One server, with both tokens.
pub(super) struct WithOwnToken {
    pub(super) management: Arc<dyn Connection>,
    pub(super) own: Arc<dyn Connection>,
    pub(super) secret: String,
}

/// The secret of the operator's token.
pub(super) fn secret(management_token: &str) -> String {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, management_token.as_bytes()), b"operator");
    let hex = HEXLOWER.encode(tag.as_ref());
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..32]].join("-")
}

impl Connection for WithOwnToken {
    fn send<'a>(&'a self, request: &'a Request<'a>) -> Boxed<'a, Result<Response, ClientError>> {
        if request.method == Method::GET || !RECORDED.iter().any(|prefix| request.path.starts_with(prefix)) {
            return self.management.send(request);
        }

        Box::pin(async move {
            let mut result = self.own.send(request).await;
            // The token is missing at first, and after the restore of an earlier snapshot.
            if is_denied(&result) {
                // Another controller may have just created it, so the write is worth repeating after a failure too.
                if let Err(error) = self.create_token().await {
                    tracing::debug!(%error, "failed to create the operator's token");
                }
                result = self.own.send(request).await;
            }

            if is_denied(&result) { self.management.send(request).await } else { result }
        })
    }
}

impl WithOwnToken {
    async fn create_token(&self) -> Result<(), ClientError> {
        let path = format!("/v1/acl/token/{OPERATOR_ACCESSOR}");
        match self.management.send(&Request::get(&path, &[])).await {
            Ok(stored) => {
                let stored: Value = serde_json::from_slice(&stored.body).unwrap_or_default();
                if stored["SecretID"] == *self.secret {
                    return Ok(());
                }
                // It follows from an earlier management token.
                self.management.send(&Request::new(Method::DELETE, &path, &[])).await?;
            }
            Err(ClientError::Status { status: 403 | 404, .. }) => {}
            Err(error) => return Err(error),
        }

        // In a secondary datacenter, replication would delete a global token.
        let token = json!({
            "AccessorID": OPERATOR_ACCESSOR,
            "SecretID": self.secret,
            "Description": "Lictor's operator",
            "Policies": [{ "ID": GLOBAL_MANAGEMENT }],
            "Local": true,
        });
        self.management.send(&Request::put("/v1/acl/token", &[], token.to_string())).await.map(drop)
    }
}

fn is_denied(result: &Result<Response, ClientError>) -> bool {
    matches!(result, Err(ClientError::Status { status: 403, .. }))
}
