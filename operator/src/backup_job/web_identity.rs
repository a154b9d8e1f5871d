//! Exchanges the pod's ServiceAccount token for S3 credentials, with `AssumeRoleWithWebIdentity` of STS.

use std::path::Path;

use ::http::{Request, header};
use rusty_s3::Credentials;

use super::{Fault, Worker, http};
use crate::backup_job::task::{Problem, Reason};

/// The cluster's identity webhook sets both for the pods of an annotated ServiceAccount.
const ROLE_VARIABLE: &str = "AWS_ROLE_ARN";
const TOKEN_FILE_VARIABLE: &str = "AWS_WEB_IDENTITY_TOKEN_FILE";

/// Whether the pod has a role to assume.
pub(super) fn is_configured(worker: &Worker<'_>) -> bool {
    (worker.variable)(ROLE_VARIABLE).is_some()
}

pub(super) async fn assume_role(
    worker: &Worker<'_>,
    account: &str,
    endpoint: &str,
    ca_file: Option<&Path>,
) -> Result<Credentials, Problem> {
    let failed = |cause: String| {
        Problem::new(
            Reason::StoreUnreachable,
            format!("failed to get credentials for ServiceAccount {account}: {cause}"),
        )
    };
    let Some((role, file)) = (worker.variable)(ROLE_VARIABLE).zip((worker.variable)(TOKEN_FILE_VARIABLE)) else {
        let hint = "on EKS, create a Pod Identity association for it, or annotate it with eks.amazonaws.com/role-arn";
        return Err(failed(format!("its pod has no {ROLE_VARIABLE} and {TOKEN_FILE_VARIABLE}; {hint}")));
    };
    let token = std::fs::read_to_string(&file).map_err(|error| failed(format!("failed to read {file}: {error}")))?;
    let form = format!(
        "Action=AssumeRoleWithWebIdentity&Version=2011-06-15&RoleSessionName=lictor-backup&RoleArn={}&WebIdentityToken={}",
        encode(&role),
        encode(token.trim())
    );
    let attempt = async || {
        let request = Request::post(endpoint).header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        let mut response = Vec::new();
        match http::send(request, http::string(form.clone()), ca_file, &mut response).await {
            Ok(()) => Ok(String::from_utf8_lossy(&response).into_owned()),
            Err(error) if error.is_transient() => Err(Fault::Transient(failed(format!("{endpoint}: {error}")))),
            Err(error) => Err(Fault::Permanent(failed(format!("{endpoint}: {error}")))),
        }
    };
    let response = worker.retry(attempt).await?;
    match ["AccessKeyId", "SecretAccessKey", "SessionToken"].map(|name| http::element(&response, name)) {
        [Some(key), Some(secret), Some(token)] => Ok(Credentials::new_with_token(key, secret, token)),
        _ => Err(failed(format!("the response of {endpoint} has no credentials"))),
    }
}

fn encode(value: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
    value
        .bytes()
        .map(|byte| if is_plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") })
        .collect()
}
