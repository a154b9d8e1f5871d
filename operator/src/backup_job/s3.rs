//! An S3 bucket, through presigned requests.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ::http::Request;
use ::http::request::Builder;
use data_encoding::BASE64;
use lictor_client::stream::SentBody;
use lictor_crds::backups::S3;
use md5::{Digest, Md5};
use rusty_s3::{Credentials, S3Action, UrlStyle};

use super::store::relative;
use super::{Fault, Worker, body, http, pod_identity, read_chunks, spool_error, web_identity};
use crate::backup_job::task::{ACCESS_KEY, Problem, Reason, SECRET_KEY, SESSION_TOKEN};

const DEFAULT_REGION: &str = "us-east-1";
/// How long a signature is valid. It must hold only when the request begins.
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(15 * 60);
/// The limit of S3 for an object that is uploaded in one request.
const OBJECT_BYTES_MAX: u64 = 5 * 1024 * 1024 * 1024;

pub(super) struct Bucket {
    bucket: rusty_s3::Bucket,
    /// Empty, or with a trailing slash.
    prefix: String,
    endpoint: String,
    credentials: Credentials,
    ca_file: Option<PathBuf>,
    /// The headers of an upload that request server-side encryption.
    encryption: Vec<(&'static str, String)>,
}

impl Bucket {
    pub(super) async fn open(worker: &Worker<'_>, spec: &S3) -> Result<Self, Problem> {
        let region = spec.region.as_deref().unwrap_or(DEFAULT_REGION);
        let endpoint = spec.endpoint.clone().unwrap_or_else(|| aws_endpoint("s3", region));
        let invalid = |error: &dyn std::fmt::Display| {
            let message =
                format!("invalid endpoint {endpoint} for bucket {} ({error}): try forcePathStyle", spec.bucket);
            Problem::new(Reason::StoreUnreachable, message)
        };
        // The wildcard certificate of AWS does not cover a bucket with a dot in its name.
        let is_path = spec.force_path_style || spec.endpoint.is_none() && spec.bucket.contains('.');
        let style = if is_path { UrlStyle::Path } else { UrlStyle::VirtualHost };
        let url = endpoint.parse().map_err(|error| invalid(&error))?;
        let bucket = rusty_s3::Bucket::new(url, style, spec.bucket.clone(), region.to_owned());
        let bucket = bucket.map_err(|error| invalid(&error))?;
        let prefix = match relative(spec.prefix.as_deref().unwrap_or_default())? {
            "" => String::new(),
            prefix => format!("{prefix}/"),
        };
        let ca_file = spec.ca_secret_name.as_ref().map(|_| worker.ca_file.clone());
        let credentials = match &spec.service_account_name {
            None => static_credentials(worker)?,
            Some(account) => account_credentials(worker, account, spec, ca_file.as_deref()).await?,
        };
        let encryption = [
            ("x-amz-server-side-encryption", &spec.server_side_encryption),
            ("x-amz-server-side-encryption-aws-kms-key-id", &spec.kms_key_id),
        ];
        let encryption = encryption.into_iter().filter_map(|(name, value)| Some((name, value.clone()?))).collect();
        Ok(Self { bucket, prefix, endpoint, credentials, ca_file, encryption })
    }

    pub(super) async fn put(&self, key: &str, mut file: File) -> Result<(), Fault> {
        let length = file.metadata().map_err(|error| Fault::Permanent(spool_error(error)))?.len();
        if length > OBJECT_BYTES_MAX {
            let message = format!("the snapshot has {length} bytes, and the limit for S3 is 5 GiB: use a pvc store");
            return Err(Fault::Permanent(Problem::new(Reason::StoreUnreachable, message)));
        }
        // A bucket with Object Lock refuses an upload without a checksum.
        let mut md5 = Md5::new();
        read_chunks(&mut file, |chunk| md5.update(chunk)).map_err(|error| Fault::Permanent(spool_error(error)))?;
        let (object, checksum) = (self.object(key), ("content-md5", BASE64.encode(&md5.finalize())));
        let (mut action, mut request) = (self.bucket.put_object(Some(&self.credentials), &object), Request::builder());
        for (name, value) in self.encryption.iter().chain([&checksum]) {
            action.headers_mut().insert(*name, value.clone());
            request = request.header(*name, value);
        }
        let request = request.method("PUT").uri(action.sign(SIGNATURE_LIFETIME).as_str());
        self.send(request, &object, (body(file), length), &mut io::sink()).await
    }

    pub(super) async fn get(&self, key: &str, to: &mut File) -> Result<(), Fault> {
        let object = self.object(key);
        let url = self.bucket.get_object(Some(&self.credentials), &object).sign(SIGNATURE_LIFETIME);
        self.send(Request::get(url.as_str()), &object, http::string(String::new()), to).await
    }

    pub(super) async fn delete(&self, key: &str) -> Result<(), Fault> {
        let object = self.object(key);
        let url = self.bucket.delete_object(Some(&self.credentials), &object).sign(SIGNATURE_LIFETIME);
        match self.send(Request::delete(url.as_str()), &object, http::string(String::new()), &mut io::sink()).await {
            Err(Fault::Permanent(Problem { reason: Reason::SnapshotNotFound, .. })) => Ok(()),
            deleted => deleted,
        }
    }

    fn object(&self, key: &str) -> String {
        format!("{}{key}", self.prefix)
    }

    async fn send(
        &self,
        request: Builder,
        object: &str,
        body: (SentBody, u64),
        sink: &mut impl Write,
    ) -> Result<(), Fault> {
        let method = request.method_ref().cloned().unwrap_or_default();
        http::send(request, body, self.ca_file.as_deref(), sink).await.map_err(|error| {
            let is_missing = matches!(&error, http::Error::Status { code, .. } if code == "NoSuchKey");
            let reason = if is_missing { Reason::SnapshotNotFound } else { Reason::StoreUnreachable };
            let message = format!("{method} s3://{}/{object} at {} failed: {error}", self.bucket.name(), self.endpoint);
            let problem = Problem::new(reason, message);
            if error.is_transient() { Fault::Transient(problem) } else { Fault::Permanent(problem) }
        })
    }
}

/// Web identity comes before Pod Identity, as in the AWS SDKs.
async fn account_credentials(
    worker: &Worker<'_>,
    account: &str,
    spec: &S3,
    ca_file: Option<&Path>,
) -> Result<Credentials, Problem> {
    if !web_identity::is_configured(worker)
        && let Some(credentials) = pod_identity::credentials(worker, account).await?
    {
        return Ok(credentials);
    }
    match spec.endpoint.as_ref().filter(|it| !is_aws(it)) {
        // Compatible servers offer STS at their own address.
        Some(own) => web_identity::assume_role(worker, account, own, ca_file).await,
        None => {
            let sts = aws_endpoint("sts", spec.region.as_deref().unwrap_or(DEFAULT_REGION));
            web_identity::assume_role(worker, account, &sts, None).await
        }
    }
}

fn static_credentials(worker: &Worker<'_>) -> Result<Credentials, Problem> {
    // A Secret that was made from a file often ends in a newline.
    let read = |name| (worker.variable)(name).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty());
    match (read(ACCESS_KEY), read(SECRET_KEY), read(SESSION_TOKEN)) {
        (Some(key), Some(secret), Some(token)) => Ok(Credentials::new_with_token(key, secret, token)),
        (Some(key), Some(secret), None) => Ok(Credentials::new(key, secret)),
        _ => Err(Problem::new(Reason::SecretMissing, format!("{ACCESS_KEY} or {SECRET_KEY} is empty in the Secret"))),
    }
}

fn aws_endpoint(service: &str, region: &str) -> String {
    format!("https://{service}.{region}.amazonaws.com{}", if region.starts_with("cn-") { ".cn" } else { "" })
}

fn is_aws(endpoint: &str) -> bool {
    let uri = endpoint.parse::<::http::Uri>().unwrap_or_default();
    uri.host().is_some_and(|host| host.trim_end_matches(".cn").ends_with(".amazonaws.com"))
}
