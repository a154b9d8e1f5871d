//! The login of a user who has Kubernetes rights in one namespace, and gets an ACL token that views it. Internal.

use crate::Token;

/// The auth method of that login. No stored one can have this name.
pub const AUTH_METHOD: &str = "lictor:namespace";

/// The audience of the ServiceAccount token, given that of the datacenter's pods. No pod's own token has it.
pub fn audience(of_pods: &str) -> String {
    format!("{of_pods}/viewer")
}

/// The `auth_method` of a viewer's token, which no update can change. Earlier releases grant such a token nothing.
pub fn auth_method_of(namespace: &str) -> String {
    format!("{AUTH_METHOD}/{namespace}")
}

/// The namespace that `token` views.
pub fn namespace_of(token: &Token) -> Option<&str> {
    token.auth_method.strip_prefix(AUTH_METHOD)?.strip_prefix('/')
}
