//! Validation of an ACL row in isolation, with Consul's messages.

use lictor_types::ApiError;
use lictor_types::acl::{AclRow, NodeIdentity, ServiceIdentity};

/// Maximum name length of a policy or auth method, in bytes.
const NAME_BYTES_MAX: usize = 128;
/// Maximum name length of a role, service or node, in bytes.
const LONG_NAME_BYTES_MAX: usize = 256;

const ALLOWED: &str = "Only alphanumeric characters, '-' and '_' are allowed";
const ALLOWED_LOWER: &str = "Only lowercase alphanumeric characters, '-' and '_' are allowed";

/// Validates a row. User commands are validated during authorization; code that builds a row itself must call this.
///
/// # Errors
/// The row is invalid.
pub fn row(row: &AclRow) -> Result<(), ApiError> {
    match row {
        AclRow::Policy(policy) => {
            // One `/` is allowed, as in built-in names.
            name("Policy", &policy.name.replacen('/', "", 1), NAME_BYTES_MAX)
        }
        AclRow::Role(role) => {
            name("Role", &role.name, LONG_NAME_BYTES_MAX)?;
            identities("role", false, &role.service_identities, &role.node_identities)
        }
        AclRow::Token(token) => identities("token", token.local, &token.service_identities, &token.node_identities),
        AclRow::AuthMethod(method) => name("Auth Method", &method.name, NAME_BYTES_MAX),
        AclRow::BindingRule(rule) => {
            let invalid = |text: String| Err(ApiError::failed(format!("Invalid Binding Rule: {text}")));
            if rule.auth_method.is_empty() {
                return invalid("no AuthMethod is set".into());
            }
            match &*rule.bind_type {
                "" => invalid("no BindType is set".into()),
                "service" | "node" | "role" | "policy" | "templated-policy" if rule.bind_name.is_empty() => {
                    invalid("no BindName is set".into())
                }
                "service" | "node" | "role" | "policy" | "templated-policy" => Ok(()),
                other => invalid(format!("unknown BindType {other:?}")),
            }
        }
    }
}

fn is_name(text: &str, bytes_max: usize) -> bool {
    text.len() <= bytes_max && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
}

fn name(noun: &str, text: &str, bytes_max: usize) -> Result<(), ApiError> {
    if text.is_empty() {
        return Err(ApiError::failed(format!("Invalid {noun}: no Name is set")));
    }
    if !is_name(text, bytes_max) {
        return Err(ApiError::failed(format!("Invalid {noun}: invalid Name. {ALLOWED}")));
    }
    Ok(())
}

/// Whether `text` is a valid name for a service or node identity.
pub(crate) fn is_identity(text: &str) -> bool {
    let is_edge = |byte: Option<&u8>| byte.is_some_and(|it| it.is_ascii_lowercase() || it.is_ascii_digit());
    let bytes = text.as_bytes();
    is_name(text, LONG_NAME_BYTES_MAX)
        && !bytes.iter().any(u8::is_ascii_uppercase)
        && is_edge(bytes.first())
        && is_edge(bytes.last())
}

fn identities(of: &str, is_local: bool, services: &[ServiceIdentity], nodes: &[NodeIdentity]) -> Result<(), ApiError> {
    for ServiceIdentity { service_name, datacenters } in services {
        if service_name.is_empty() {
            return Err(ApiError::failed(format!("Service identity is missing the service name field on this {of}")));
        }
        if !is_identity(service_name) {
            return Err(ApiError::failed(format!(
                "Service identity {service_name:?} has an invalid name. {ALLOWED_LOWER}"
            )));
        }
        if is_local && !datacenters.is_empty() {
            return Err(ApiError::failed(format!(
                "Service identity {service_name:?} cannot specify a list of datacenters on a local token"
            )));
        }
    }
    for NodeIdentity { node_name, datacenter } in nodes {
        if node_name.is_empty() {
            return Err(ApiError::failed(format!("Node identity is missing the node name field on this {of}")));
        }
        if datacenter.is_empty() {
            return Err(ApiError::failed(format!("Node identity is missing the datacenter field on this {of}")));
        }
        if !is_identity(node_name) {
            return Err(ApiError::failed(format!("Node identity {node_name:?} has an invalid name. {ALLOWED_LOWER}")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_names_are_validated_for_logins_too() {
        let token = |name: &str| {
            let service_identities = vec![name.into()];
            row(&AclRow::Token(Box::new(lictor_types::Token { service_identities, ..lictor_types::Token::default() })))
        };
        assert!(token("web-1").is_ok());
        for name in ["", "-web", "Web", "web.default", "a/b"] {
            assert!(token(name).is_err(), "{name:?}");
        }
    }
}
