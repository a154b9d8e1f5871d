//! The filters by which a person logs in: a password file, or a service such as oauth2-proxy.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The highest cost of bcrypt. Each step doubles the time that any client can make a gateway spend.
const BCRYPT_COST_MAX: u8 = 12;

/// HTTP's basic authentication.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct BasicAuth {
    /// What a browser's prompt shows.
    pub realm: String,
    /// The policy's namespace. Namespaces share the time for hashing equally.
    pub namespace: String,
    /// An htpasswd file. It is never encoded, so it is empty until a gateway has decrypted it.
    #[serde(skip)]
    pub users: String,
    /// The same, encrypted with the Gateway's key and bound to `namespace` and [`Self::SEALED_AS`].
    pub sealed_users: String,
}

/// The hash of a password.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub enum PasswordHash<'a> {
    /// The complete string.
    Bcrypt(&'a str),
    /// MD5-crypt: its prefix, salt and digest.
    Md5([&'a str; 3]),
    /// The digest in base64.
    Sha1(&'a str),
}

/// A call to a login service at a fixed path, as nginx's `auth_request` makes it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ForwardAuth {
    /// A backend's id.
    pub backend: String,
    /// The path and query of the call.
    pub path: String,
    /// Where a client is redirected when the service responds with 401.
    pub sign_in_url: Option<String>,
    /// Headers of the service's response that are added to an allowed request.
    pub response_headers: Vec<String>,
}

impl BasicAuth {
    /// The largest password file. Each rule and listener holds a copy.
    pub const USERS_BYTES_MAX: usize = 16 * 1024;
    /// What stands for a certificate's id when the file is encrypted.
    pub const SEALED_AS: &str = "htpasswd";

    /// The names and hashes in a password file.
    ///
    /// # Errors
    /// The file is too large, has no user, or has an unsupported line. The message quotes nothing of it.
    pub fn parse(users: &str) -> Result<Vec<(&str, PasswordHash<'_>)>, String> {
        if users.len() > Self::USERS_BYTES_MAX {
            return Err(format!(
                "the password file exceeds {} bytes; use forwardAuth for many users",
                Self::USERS_BYTES_MAX
            ));
        }
        let mut entries = Vec::new();
        let lines = (1..).zip(users.trim_start_matches('\u{feff}').lines().map(str::trim));
        for (number, line) in lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')) {
            // A third field is a comment.
            let mut fields = line.split(':');
            let name = fields.next().filter(|name| !name.is_empty() && !name.contains(char::is_control));
            entries.push(name.zip(fields.next().and_then(PasswordHash::parse)).ok_or_else(|| {
                let formats = format!("bcrypt of cost {BCRYPT_COST_MAX} or less, apr1 or {{SHA}}");
                format!("line {number} of the password file is not NAME:HASH with {formats}; write it with htpasswd -B")
            })?);
        }
        if entries.is_empty() { Err("the password file has no user".into()) } else { Ok(entries) }
    }
}

impl<'a> PasswordHash<'a> {
    fn parse(hash: &'a str) -> Option<Self> {
        match hash.split('$').collect::<Vec<_>>()[..] {
            ["", "2a" | "2b" | "2y", cost, rest] if rest.len() == 53 => {
                (4..=BCRYPT_COST_MAX).contains(&cost.parse().ok()?).then_some(Self::Bcrypt(hash))
            }
            ["", name @ ("apr1" | "1"), salt, digest] if salt.len() <= 8 && digest.len() == 22 => {
                Some(Self::Md5([&hash[..name.len() + 2], salt, digest]))
            }
            _ => hash.strip_prefix("{SHA}").filter(|digest| digest.len() == 28).map(Self::Sha1),
        }
    }
}

impl fmt::Debug for BasicAuth {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("BasicAuth").field("realm", &self.realm).finish_non_exhaustive()
    }
}
