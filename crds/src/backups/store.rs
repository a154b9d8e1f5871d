//! Where snapshots are stored. Doc comments become the CRD's descriptions.

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

/// Where snapshots are stored: either `pvc` or `s3`.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[x_kube(validation = Rule::new("has(self.pvc) != has(self.s3)").message("store needs exactly one of pvc and s3"))]
pub struct Store {
    /// A directory on a PersistentVolumeClaim.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pvc: Option<Pvc>,
    /// A bucket of Amazon S3 or of a compatible server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub s3: Option<S3>,
}

/// A directory on a PersistentVolumeClaim.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Pvc {
    /// A claim in this namespace.
    #[schemars(length(min = 1, max = 253))]
    pub claim_name: String,
    /// A directory relative to the volume's root, created if missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 512))]
    #[x_kube(validation = Rule::new("!self.startsWith('/') && !('/' + self + '/').contains('/../')").message(
        "store.pvc.path must be relative to the volume's root and must not contain .."
    ))]
    pub path: Option<String>,
}

/// A bucket of Amazon S3 or of a compatible server.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("has(self.credentialsSecretName) != has(self.serviceAccountName)").message(
    "store.s3 needs exactly one of credentialsSecretName and serviceAccountName"
))]
#[x_kube(validation = Rule::new(
    "!has(self.kmsKeyID) || (has(self.serverSideEncryption) && self.serverSideEncryption.startsWith('aws:kms'))"
).message("store.s3.kmsKeyID needs serverSideEncryption: aws:kms or aws:kms:dsse"))]
#[non_exhaustive]
pub struct S3 {
    /// An existing bucket.
    #[schemars(length(min = 1, max = 255), regex(pattern = r"^[-._A-Za-z0-9]+$"))]
    pub bucket: String,
    /// A directory within the bucket, such as `lictor/production`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 512))]
    pub prefix: Option<String>,
    /// The bucket's region, by default `us-east-1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 63), regex(pattern = r"^[-_A-Za-z0-9]+$"))]
    pub region: Option<String>,
    /// The server's URL, by default `https://s3.REGION.amazonaws.com`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 512), regex(pattern = r"^https?://[^@?# ]+$"))]
    pub endpoint: Option<String>,
    /// Puts the bucket into the URL's path instead of its host name. Most self-hosted servers need this.
    #[serde(default)]
    pub force_path_style: bool,
    /// A Secret whose `ca.crt` verifies the server. By default the public CAs do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub ca_secret_name: Option<String>,
    /// A Secret with `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY` and optionally `AWS_SESSION_TOKEN`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub credentials_secret_name: Option<String>,
    /// A ServiceAccount that has an EKS Pod Identity association, or whose pods get `AWS_ROLE_ARN` and
    /// `AWS_WEB_IDENTITY_TOKEN_FILE`, as with IAM roles for service accounts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub service_account_name: Option<String>,
    /// The server-side encryption that each upload requests: `AES256`, `aws:kms` or `aws:kms:dsse`. By default the
    /// bucket's own applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 12), regex(pattern = r"^(AES256|aws:kms|aws:kms:dsse)$"))]
    pub server_side_encryption: Option<String>,
    /// The ID, ARN or alias of the KMS key for `serverSideEncryption`.
    #[serde(default, rename = "kmsKeyID", skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 2048), regex(pattern = r"^[-_:/A-Za-z0-9]+$"))]
    pub kms_key_id: Option<String>,
}
