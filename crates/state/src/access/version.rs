//! Detects whether any token's permissions may have changed between two states, without resolving a token.

use std::sync::Arc;

use imbl::OrdMap;
use lictor_types::Token;
use lictor_types::acl::{Policy, Role};

use super::Rules;
use crate::store::Store;
use crate::tables::Key;

/// The tables from which permissions are resolved, as they were in one state.
///
/// It shares their memory with that state. A write copies what is shared, so equal pointers prove equal rows.
#[doc(hidden)]
#[non_exhaustive]
pub struct AclVersion {
    tokens: OrdMap<Key, Arc<Token>>,
    policies: OrdMap<Key, Arc<Policy>>,
    roles: OrdMap<Key, Arc<Role>>,
}

impl AclVersion {
    /// The version of this state.
    pub fn new(store: &Store) -> Self {
        Self {
            tokens: store.tokens.shared_rows(),
            policies: store.policies.shared_rows(),
            roles: store.roles.shared_rows(),
        }
    }

    /// Whether both states resolve every token alike, except those that [depend on the catalog](Rules::depend_on_catalog).
    pub fn is_same(&self, other: &Self) -> bool {
        self.tokens.ptr_eq(&other.tokens) && self.policies.ptr_eq(&other.policies) && self.roles.ptr_eq(&other.roles)
    }
}

impl Rules {
    /// Whether a change outside the ACL tables can change these rules. A viewer may read what its namespace has.
    #[doc(hidden)]
    pub fn depend_on_catalog(&self) -> bool {
        self.grant.viewer().is_some()
    }
}
