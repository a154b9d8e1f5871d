//! The settings of the CA provider `vault`, under Consul's names.

use std::collections::BTreeMap;
use std::path::{Component, Path};

use lictor_types::ApiError;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::decode::{self, Names};

/// Whoever sets the configuration also chooses where the file is sent, so no other file of a server may be named.
const TOKEN_DIRECTORY: &str = "/var/run/secrets";
/// The login parameters that are no secrets.
const PUBLIC_PARAMS: [&str; 4] = ["role", "token_path", "role_id_file_path", "secret_id_file_path"];
/// Each type of login with a parameter, and the parameter that names a file for it.
const FILE_PARAMS: [(&str, &str, &str); 3] = [
    ("kubernetes", "jwt", "token_path"),
    ("approle", "role_id", "role_id_file_path"),
    ("approle", "secret_id", "secret_id_file_path"),
];
const SERVICE_ACCOUNT_TOKEN: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";

/// How to reach Vault or OpenBao. It has no `Debug`, because it holds secrets.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
#[doc(hidden)]
#[non_exhaustive]
pub struct VaultConfig {
    pub address: String,
    pub token: String,
    pub auth_method: Option<VaultAuth>,
    pub namespace: String,
    #[serde(rename = "RootPKIPath")]
    pub root_path: String,
    #[serde(rename = "RootPKINamespace")]
    pub root_namespace: String,
    /// Unused, because the servers sign leaves.
    #[serde(rename = "IntermediatePKIPath")]
    pub intermediate_path: String,
    #[serde(rename = "IntermediatePKINamespace")]
    intermediate_namespace: String,
    #[serde(rename = "CAFile")]
    pub ca_file: String,
    #[serde(rename = "CAPath")]
    pub ca_path: String,
    pub cert_file: String,
    pub key_file: String,
    #[serde(rename = "TLSServerName")]
    pub server_name: String,
    #[serde(rename = "TLSSkipVerify")]
    pub skip_verify: bool,
}

/// A login at Vault.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
#[doc(hidden)]
#[non_exhaustive]
pub struct VaultAuth {
    #[serde(rename = "Type")]
    pub kind: String,
    pub mount_path: String,
    pub params: BTreeMap<String, String>,
}

impl VaultAuth {
    /// Each parameter of a login that is not set, with the file to read it from.
    pub fn files(&self) -> Vec<(&'static str, &str)> {
        let mut files = Vec::new();
        for (kind, name, path) in FILE_PARAMS {
            let default = (name == "jwt").then_some(SERVICE_ACCOUNT_TOKEN);
            if kind == self.kind && !self.params.contains_key(name) {
                files.extend(self.params.get(path).map(String::as_str).or(default).map(|file| (name, file)));
            }
        }

        files
    }

    /// The parameters of a login that are set, without those that name files.
    pub fn values(&self) -> BTreeMap<String, String> {
        let mut values = self.params.clone();
        values.retain(|name, _| FILE_PARAMS.iter().all(|(_, _, path)| path != name));
        values
    }
}

impl VaultConfig {
    /// Removes its keys from `config`, which leaves those of every provider.
    pub fn take_from(config: &mut Value) -> Result<Self, ApiError> {
        let fields = json!(Self::default());
        let is_own = |(key, _): &(String, Value)| decode::field(&fields, &key.replace('_', "")).is_some();
        let (own, common): (Map<_, _>, Map<_, _>) = config.as_object().cloned().into_iter().flatten().partition(is_own);
        *config = common.into();
        let vault: Self = decode::from_value(own.into(), Names::SnakeToo)?;
        vault.check().map_err(|cause| ApiError::bad_request(format!("the CA provider \"vault\" {cause}")))?;
        Ok(vault)
    }

    fn check(&self) -> Result<(), String> {
        if !["https://", "http://"].iter().any(|scheme| self.address.starts_with(scheme))
            || self.address.contains(['@', '?', '#'])
        {
            return Err("needs an Address such as https://vault:8200".into());
        }
        if self.root_path.trim_matches('/').is_empty() {
            return Err("needs RootPKIPath, the mount of the PKI engine that signs".into());
        }
        let Some(auth) = &self.auth_method else { return Ok(()) };
        if !self.token.is_empty() {
            return Err("takes either Token or AuthMethod".into());
        }
        if !["kubernetes", "approle"].contains(&&*auth.kind) {
            return Err(format!("has no AuthMethod of Type {:?}: use kubernetes, approle or a Token", auth.kind));
        }
        let is_allowed =
            |path: &Path| path.starts_with(TOKEN_DIRECTORY) && path.components().all(|it| it != Component::ParentDir);
        match auth.files().into_iter().find(|(_, file)| !is_allowed(Path::new(file))) {
            Some((name, _)) => Err(format!("reads the file of {name} only under {TOKEN_DIRECTORY}")),
            None => Ok(()),
        }
    }

    /// What a read returns.
    pub fn without_secrets(mut self) -> Self {
        self.token.clear();
        if let Some(auth) = &mut self.auth_method {
            auth.params.retain(|name, _| PUBLIC_PARAMS.contains(&&**name));
        }
        self
    }
}
