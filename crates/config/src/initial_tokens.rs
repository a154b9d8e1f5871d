//! `initial_tokens`: tokens that exist from a cluster's first start, so that agents can be configured in advance.

use std::collections::BTreeMap;

use lictor_types::{Credential, NodeName};

use crate::merged::Keys;

/// Minimum length of a secret. A UUID has 36 characters.
const SECRET_BYTES_MIN: usize = 16;

/// The tokens that the first leader of a new cluster creates. A token that is deleted later stays deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InitialTokens {
    /// ACL tokens with the identity of one node.
    pub agent: BTreeMap<NodeName, Credential>,
    /// An ACL token that can read what DNS serves.
    pub dns: Option<Credential>,
    /// Single-use join tokens, each for one node.
    pub join: BTreeMap<NodeName, Credential>,
}

pub(crate) fn initial_tokens(keys: &mut Keys<'_>) -> InitialTokens {
    let tokens = InitialTokens {
        agent: by_node(keys, "initial_tokens.agent"),
        dns: keys.credential("initial_tokens.dns"),
        join: by_node(keys, "initial_tokens.join"),
    };
    let mut all = tokens.agent.values().chain(&tokens.dns).chain(tokens.join.values());
    if all.any(|token| token.secret.len() < SECRET_BYTES_MIN) {
        keys.invalid(format!("initial_tokens: every secret needs at least {SECRET_BYTES_MIN} characters; use UUIDs"));
    }
    tokens
}

fn by_node(keys: &mut Keys<'_>, key: &str) -> BTreeMap<NodeName, Credential> {
    let mut tokens = BTreeMap::new();
    for (node, secret) in keys.text_map(key) {
        match NodeName::try_from(node) {
            Ok(node) => drop(tokens.insert(node, Credential::new(secret))),
            Err(error) => keys.invalid(format!("{key}: invalid node name: {error}")),
        }
    }
    tokens
}
