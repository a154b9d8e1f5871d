//! Where the route table is stored: the routes of Gateways and Services, which the operator writes and proxies read.
//!
//! Each row is a KV entry `lictor/routes/SCOPE/ROW`, which servers of every release can apply. Servers treat the values
//! as opaque; `lictor_route_table` defines them.

use std::fmt;

use minicbor::{Decode, Encode};

/// The prefix of the table's keys.
pub const PREFIX: &str = "lictor/routes/";
/// The row that is written last and deleted first. A scope is complete whenever it has this row.
pub const HEADER_ROW: &str = "header";
/// The node meta key of a pod whose sidecar knows routes on Services. Its value is `true` in transparent mode, where the
/// sidecar follows them, and otherwise `false`.
pub const FOLLOWS_ROUTES_META: &str = "lictor-follows-routes";

const GATEWAY: &str = "gateway";
const SERVICE: &str = "service";

/// One Gateway or one Service: `gateway/MESH_SERVICE` or `service/NAMESPACE/NAME`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(transparent)]
pub struct Scope(#[n(0)] String);

/// What a [`Scope`] belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ScopeOwner<'a> {
    /// The Gateway that has this mesh service.
    Gateway(&'a str),
    /// The Kubernetes Service with this namespace and name.
    Service(&'a str, &'a str),
}

impl Scope {
    /// The scope of the Gateway whose pods log in as the mesh service `service`.
    pub fn gateway(service: &str) -> Self {
        Self(format!("{GATEWAY}/{}", service.to_ascii_lowercase()))
    }

    /// The scope of a Kubernetes Service.
    pub fn service(namespace: &str, name: &str) -> Self {
        Self(format!("{SERVICE}/{namespace}/{name}"))
    }

    /// Splits a KV key into its scope and the name of its row. `None` for any other key.
    pub fn of_key(key: &str) -> Option<(Self, &str)> {
        let rest = key.strip_prefix(PREFIX)?;
        let segments = if rest.split('/').next() == Some(SERVICE) { 3 } else { 2 };
        let (end, _) = rest.match_indices('/').nth(segments - 1)?;
        let scope = Self(rest[..end].to_owned());
        scope.owner().is_some().then(|| (scope, &rest[end + 1..]))
    }

    /// `None` for a scope of a later release, and for a name that is empty or has a `/`. Servers serve no such scope,
    /// because its keys could lie inside another one.
    pub fn owner(&self) -> Option<ScopeOwner<'_>> {
        let segments: Vec<&str> = self.0.split('/').collect();
        match segments[..] {
            _ if segments.contains(&"") => None,
            [GATEWAY, service] => Some(ScopeOwner::Gateway(service)),
            [SERVICE, namespace, name] => Some(ScopeOwner::Service(namespace, name)),
            _ => None,
        }
    }

    /// The prefix of the scope's keys, with its final `/`.
    pub fn prefix(&self) -> String {
        self.key("")
    }

    /// The KV key of a row.
    pub fn key(&self, row: &str) -> String {
        format!("{PREFIX}{}/{row}", self.0)
    }

    /// The scope's name.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_splits_into_its_scope_and_row() {
        let row = "route/HTTPRoute/shop/web";
        assert_eq!(Scope::gateway("Shop_edge").key(row), "lictor/routes/gateway/shop_edge/route/HTTPRoute/shop/web");
        assert_eq!(Scope::service("shop", "api").prefix(), "lictor/routes/service/shop/api/");
        for scope in [Scope::gateway("service"), Scope::service("gateway", "api")] {
            assert_eq!(Scope::of_key(&scope.key(row)), Some((scope.clone(), row)));
        }
        for key in ["other", "lictor/routes/gateway/edge", "lictor/routes/gateway//header", "lictor/routes/mesh/a/b"] {
            assert_eq!(Scope::of_key(key), None, "{key}");
        }
    }

    #[test]
    fn scope_inside_another_has_no_owner() {
        assert_eq!(Scope::gateway("edge").owner(), Some(ScopeOwner::Gateway("edge")));
        for scope in [Scope::gateway("edge/certificate"), Scope::gateway(""), Scope::service("shop", "api/route")] {
            assert_eq!(scope.owner(), None, "{scope}");
        }
    }
}
