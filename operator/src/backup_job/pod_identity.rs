//! Gets S3 credentials from the node's agent of EKS Pod Identity.

use std::net::IpAddr;

use ::http::{Request, Uri, header};
use rusty_s3::Credentials;
use serde::Deserialize;

use super::{Fault, Worker, http};
use crate::backup_job::task::{Problem, Reason};

/// EKS sets both for the pods of a ServiceAccount that has a Pod Identity association.
const URI_VARIABLE: &str = "AWS_CONTAINER_CREDENTIALS_FULL_URI";
const TOKEN_FILE_VARIABLE: &str = "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE";

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Granted {
    access_key_id: String,
    secret_access_key: String,
    token: String,
}

/// Returns `None` if the pod has no Pod Identity.
pub(super) async fn credentials(worker: &Worker<'_>, account: &str) -> Result<Option<Credentials>, Problem> {
    let Some((uri, file)) = (worker.variable)(URI_VARIABLE).zip((worker.variable)(TOKEN_FILE_VARIABLE)) else {
        return Ok(None);
    };
    let failed = |cause: String| {
        let message = format!("failed to get credentials for ServiceAccount {account} from EKS Pod Identity: {cause}");
        Problem::new(Reason::StoreUnreachable, message)
    };
    if !is_private(&uri) {
        return Err(failed(format!("{URI_VARIABLE} must use HTTPS, or an address on the pod's node")));
    }
    let token = std::fs::read_to_string(&file).map_err(|error| failed(format!("failed to read {file}: {error}")))?;
    let attempt = async || {
        let (request, mut response) = (Request::get(&uri).header(header::AUTHORIZATION, token.trim()), Vec::new());
        match http::send(request, http::string(String::new()), None, &mut response).await {
            Ok(()) => Ok(response),
            Err(error) if error.is_transient() => Err(Fault::Transient(failed(error.to_string()))),
            Err(error) => Err(Fault::Permanent(failed(error.to_string()))),
        }
    };
    // The decoder's error could quote a credential.
    let granted: Granted = serde_json::from_slice(&worker.retry(attempt).await?)
        .map_err(|_| failed("the agent's response has no credentials".to_owned()))?;
    Ok(Some(Credentials::new_with_token(granted.access_key_id, granted.secret_access_key, granted.token)))
}

/// Whether the token can go to `uri` without crossing a network in plain text.
fn is_private(uri: &str) -> bool {
    /// Where the agent listens.
    const AGENT: [&str; 2] = ["169.254.170.23", "fd00:ec2::23"];
    let uri = uri.parse::<Uri>().unwrap_or_default();
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    uri.scheme_str() == Some("https") || AGENT.contains(&host) || host.parse().is_ok_and(|it: IpAddr| it.is_loopback())
}

#[cfg(test)]
mod tests {
    #[test]
    fn token_never_crosses_a_network_in_plain_text() {
        for (uri, expected) in [
            ("http://[::1]:80/v1", true),
            ("https://agent.invalid/", true),
            ("http://agent.invalid/", false),
            ("", false),
        ] {
            assert_eq!(super::is_private(uri), expected, "{uri}");
        }
    }
}
