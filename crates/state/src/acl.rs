//! Writes and reads of policies, roles, tokens, auth methods and binding rules.
//!
//! Invariants
//! - The two built-in policies always exist and are immutable.
//! - Links are stored by ID, so renaming a policy does not affect its users.
//! - Only deleting an auth method cascades, to its tokens and binding rules. A dangling link grants nothing.

mod builtin;
mod check;

use std::collections::BTreeSet;
use std::sync::Arc;

use lictor_types::acl::{AclBootstrap, AclDelete, AclKind, AclQuery, AclRow, AclSet, AclWhich, Link, Policy, Role};
use lictor_types::command::Effect;
use lictor_types::token::HIDDEN_SECRET;
use lictor_types::{Access, Answer, ApiError, Index, Requirement, Resource, Token};

pub(crate) use builtin::policy as builtin_policy;
pub use check::row as check_acl_row;

use crate::access::Rules;
use crate::changes::{Commit, Table};
use crate::query::Filter;
use crate::store::Store;
use crate::tables::Key;
use crate::tables::acl::{AclTable, Listed};

/// Validates a row and returns the permissions needed to write it. Validation runs before the log, because naming rules
/// may differ between releases.
pub(crate) fn needs_of_set(store: &Store, set: &AclSet) -> Result<Vec<Requirement>, ApiError> {
    let mut row = set.row.clone();
    // A login's identities, such as the node `pod.namespace`, break the naming rules. An update may keep them.
    if let AclRow::Token(token) = &mut row
        && let Some(old) = store.tokens.get(&token.accessor_id).filter(|old| old.login_node.is_some())
    {
        token.node_identities.retain(|identity| !old.node_identities.contains(identity));
        token.service_identities.retain(|identity| !old.service_identities.contains(identity));
    }
    check::row(&row)?;
    Ok(vec![Requirement::write(Resource::Acl, "")])
}

/// The permissions needed to delete a row. A token cannot delete itself.
pub(crate) fn needs_of_delete(rules: &Rules, delete: &AclDelete) -> Result<Vec<Requirement>, ApiError> {
    if delete.kind == AclKind::Token && rules.accessor_id() == Some(&delete.id) {
        rules.require(&Requirement::write(Resource::Acl, ""))?;
        return Err(ApiError::failed("Deletion of the request's authorization token is not permitted"));
    }
    Ok(vec![Requirement::write(Resource::Acl, "")])
}

/// The permission needed to read rows. Every token may read itself.
pub(crate) fn needs_of_query(query: &AclQuery) -> Option<Requirement> {
    (query.which != AclWhich::Own).then(|| Requirement::read(Resource::Acl, ""))
}

/// Checks that a created row does not exist yet and that an updated row does.
fn check_presence(create: bool, is_there: bool, unknown: impl Fn() -> String) -> Result<(), ApiError> {
    match (create, is_there) {
        (true, true) => Err(ApiError::failed("this ID is already in use: omit it to have one generated")),
        (false, false) => Err(ApiError::failed(unknown())),
        _ => Ok(()),
    }
}

/// Checks that no other row has this name.
fn check_name<T: Listed>(table: &AclTable<T>, noun: &str, id: &str, name: &str) -> Result<(), ApiError> {
    match table.named(name) {
        Some(other) if other.id() != id => taken(noun, name),
        _ => Ok(()),
    }
}

fn taken(noun: &str, name: &str) -> Result<(), ApiError> {
    Err(ApiError::failed(format!("Invalid {noun}: A {noun} with Name {name:?} already exists")))
}

impl Store {
    /// The built-in or user-defined policy with this ID.
    pub(crate) fn policy(&self, id: &str) -> Option<&Arc<Policy>> {
        builtin_policy(id).or_else(|| self.policies.get(id))
    }

    fn policy_named(&self, name: &str) -> Option<&Arc<Policy>> {
        builtin::policies().find(|policy| policy.name == name).or_else(|| self.policies.named(name))
    }

    pub(crate) fn set_acl(&mut self, commit: &mut Commit, set: &AclSet) -> Result<Effect, ApiError> {
        let AclSet { row, create, .. } = set;
        let (id, is_changed) = match row {
            AclRow::Policy(policy) => {
                if builtin_policy(&policy.id).is_some() {
                    return Err(ApiError::failed(format!(
                        "Changing the Rules for the builtin {} policy is not permitted",
                        builtin_policy(&policy.id).map_or("", |it| &it.name)
                    )));
                }
                check_presence(*create, self.policies.get(&policy.id).is_some(), || {
                    format!("cannot find policy {}", policy.id)
                })?;
                if builtin::policies().any(|it| it.name == policy.name) {
                    taken("Policy", &policy.name)?;
                }
                check_name(&self.policies, "Policy", &policy.id, &policy.name)?;
                (&policy.id, self.policies.set(commit, (**policy).clone()))
            }
            AclRow::Role(role) => {
                check_presence(*create, self.roles.get(&role.id).is_some(), || {
                    format!("cannot find role {}", role.id)
                })?;
                check_name(&self.roles, "Role", &role.id, &role.name)?;
                let policies = self.linked_policies(&role.policies)?;
                (&role.id, self.roles.set(commit, Role { policies, ..(**role).clone() }))
            }
            AclRow::Token(token) => {
                let token = self.settled_token(commit, token, *create)?;
                self.tokens.set(commit, &token)?;
                self.indexes.changed(commit, Table::Acl, Key::from(&*token.accessor_id));
                return Ok(Effect::Applied);
            }
            AclRow::AuthMethod(method) => {
                let old = self.auth_methods.get(&method.name);
                match old {
                    Some(_) if *create => {
                        return Err(ApiError::failed(format!(
                            "Invalid Auth Method: An Auth Method with Name {:?} already exists",
                            method.name
                        )));
                    }
                    Some(old) if old.kind != method.kind => {
                        return Err(ApiError::failed(format!(
                            "Changing an auth method's type from {:?} to {:?} is not permitted",
                            old.kind, method.kind
                        )));
                    }
                    None if !create => {
                        return Err(ApiError::failed(format!("cannot find auth method {:?}", method.name)));
                    }
                    _ => {}
                }
                (&method.name, self.auth_methods.set(commit, (**method).clone()))
            }
            AclRow::BindingRule(rule) => {
                let old = self.binding_rules.get(&rule.id);
                check_presence(*create, old.is_some(), || format!("cannot find binding rule {}", rule.id))?;
                if old.is_some_and(|old| old.auth_method != rule.auth_method) {
                    return Err(ApiError::failed("the AuthMethod field of an Binding Rule is immutable"));
                }
                if self.auth_methods.get(&rule.auth_method).is_none() {
                    return Err(ApiError::failed(format!("cannot find auth method with name {:?}", rule.auth_method)));
                }
                (&rule.id, self.binding_rules.set(commit, (**rule).clone()))
            }
        };
        if is_changed {
            self.indexes.changed(commit, Table::Acl, Key::from(&**id));
        }
        Ok(Effect::Applied)
    }

    /// Resolves policy links, given by ID or name, to IDs.
    fn linked_policies(&self, links: &[Link]) -> Result<Vec<Link>, ApiError> {
        let each = links.iter().map(|link| {
            let found = match &*link.id {
                "" => self.policy_named(&link.name).ok_or(format!("No such ACL policy with name {:?}", link.name)),
                id => self.policy(id).ok_or(format!("No such policy with ID: {id}")),
            };
            found.map(|policy| Link::to(&*policy.id)).map_err(ApiError::failed)
        });
        Ok(unique(each.collect::<Result<_, _>>()?))
    }

    fn linked_roles(&self, links: &[Link]) -> Result<Vec<Link>, ApiError> {
        let each = links.iter().map(|link| {
            let found = match &*link.id {
                "" => self.roles.named(&link.name).ok_or(format!("No such ACL role with name {:?}", link.name)),
                id => self.roles.get(id).ok_or(format!("No such role with ID: {id}")),
            };
            found.map(|role| Link::to(&*role.id)).map_err(ApiError::failed)
        });
        Ok(unique(each.collect::<Result<_, _>>()?))
    }

    /// The token to store: links resolved to IDs, and immutable fields copied from the existing token.
    fn settled_token(&self, commit: &Commit, token: &Token, create: bool) -> Result<Token, ApiError> {
        let old = self.tokens.get(&token.accessor_id);
        let id = &token.accessor_id;
        let refuse = |text: String| Err(ApiError::failed(text));
        let by_secret = self.tokens.by_lookup(&token.lookup);
        let mut settled = Token {
            policies: self.linked_policies(&token.policies)?,
            roles: self.linked_roles(&token.roles)?,
            ..token.clone()
        };
        match old {
            Some(_) if create => return refuse("Invalid Token: AccessorID is already in use".into()),
            None if !create => return refuse(format!("Cannot find token {id:?}")),
            None if by_secret.is_some() => return refuse("Invalid Token: SecretID is already in use".into()),
            None => settled.create_time = commit.wall,
            Some(old) => {
                if !token.sealed_secret.is_empty() && token.lookup != old.lookup {
                    return refuse("Changing a tokens SecretID is not permitted".into());
                }
                if token.local != old.local {
                    return refuse(format!("cannot toggle local mode of {id}"));
                }
                if !token.auth_method.is_empty() && token.auth_method != old.auth_method {
                    return refuse(format!("Cannot change AuthMethod of {id}"));
                }
                if token.expiration_time.is_some() && token.expiration_time != old.expiration_time {
                    return refuse(format!("Cannot change expiration time of {id}"));
                }
                settled.lookup = old.lookup;
                settled.sealed_secret = old.sealed_secret.clone();
                settled.auth_method = old.auth_method.clone();
                settled.expiration_time = old.expiration_time;
                settled.login_node = old.login_node.clone();
                settled.login_node_id = old.login_node_id.clone();
            }
        }
        Ok(settled)
    }

    pub(crate) fn bootstrap_acl(&mut self, commit: &mut Commit, it: &AclBootstrap) -> Result<Effect, ApiError> {
        let last = self.indexes.of_table(Table::Bootstrap);
        // A management token from the configuration counts as a bootstrap.
        let was_done = last > Index(0) || self.tokens.rows().any(Token::is_management);
        if was_done && it.reset != Some(last) {
            return Err(ApiError::permission_denied(format!("ACL bootstrap no longer allowed (reset index: {last})")));
        }
        let token = self.settled_token(commit, &it.token, true)?;
        self.tokens.set(commit, &token)?;
        self.indexes.changed(commit, Table::Bootstrap, Key::from(""));
        self.indexes.changed(commit, Table::Acl, Key::from(&*token.accessor_id));
        Ok(Effect::Applied)
    }

    pub(crate) fn delete_acl(&mut self, commit: &mut Commit, delete: &AclDelete) -> Result<Effect, ApiError> {
        let id = &*delete.id;
        let was_there = match delete.kind {
            AclKind::Policy => {
                if let Some(policy) = builtin_policy(id) {
                    return Err(ApiError::failed(format!(
                        "Delete operation not permitted on the builtin {} policy",
                        policy.name
                    )));
                }
                self.policies.remove(id)
            }
            AclKind::Role => self.roles.remove(id),
            AclKind::Token => {
                let token = self.tokens.get(id).cloned();
                self.tokens.delete(id)?;
                // Deleting the last management token must not reopen bootstrap.
                if token.as_ref().is_some_and(|it| it.is_management())
                    && self.indexes.of_table(Table::Bootstrap) == Index(0)
                {
                    self.indexes.changed(commit, Table::Bootstrap, Key::from(""));
                }
                token.is_some()
            }
            AclKind::AuthMethod => {
                let of_method = |method: &str| method == id;
                // Skip tokens replicated from a method of the same name in the primary datacenter.
                let is_for_all = self.auth_methods.get(id).is_some_and(|it| it.token_locality == "global");
                let tokens: Vec<String> = self
                    .tokens
                    .rows()
                    .filter(|it| of_method(&it.auth_method) && (it.local || is_for_all))
                    .map(|it| it.accessor_id.clone())
                    .collect();
                let rules: Vec<String> =
                    self.binding_rules.rows().filter(|it| of_method(&it.auth_method)).map(|it| it.id.clone()).collect();
                let was_there = self.auth_methods.remove(id);
                if was_there {
                    tokens.iter().try_for_each(|token| self.tokens.delete(token).map(|_| ()))?;
                    rules.iter().for_each(|rule| {
                        self.binding_rules.remove(rule);
                    });
                }
                was_there
            }
            AclKind::BindingRule => self.binding_rules.remove(id),
        };
        if was_there {
            self.indexes.removed(commit, Table::Acl, Key::from(id));
        }
        Ok(Effect::Applied)
    }

    /// Runs an authorized ACL query.
    pub(crate) fn acl_rows(&self, filter: &Filter<'_>, query: &AclQuery) -> (Index, Answer) {
        let rows = match query.kind {
            AclKind::Policy => {
                let builtin = builtin::policies().filter(|it| is_selected(&query.which, &it.id, &it.name));
                let mut rows: Vec<_> = builtin.map(|it| (**it).clone()).collect();
                rows.extend(self.policies.select(&query.which).into_iter().map(|it| (**it).clone()));
                rows.into_iter().map(|it| AclRow::Policy(Box::new(it))).collect()
            }
            AclKind::Role => {
                let selected = self.roles.select(&query.which).into_iter();
                selected.map(|it| AclRow::Role(Box::new(self.role_with_names(it)))).collect()
            }
            AclKind::Token => self.token_rows(filter, &query.which),
            AclKind::AuthMethod => {
                let selected = self.auth_methods.select(&query.which).into_iter().map(|it| (**it).clone());
                let shows_config = may_change(filter.rules);
                let redacted = selected.map(|mut it| {
                    if !shows_config {
                        it.sealed_config = Vec::new();
                    }
                    AclRow::AuthMethod(Box::new(it))
                });
                redacted.collect()
            }
            AclKind::BindingRule => {
                let selected = self.binding_rules.select(&query.which).into_iter();
                selected.map(|it| AclRow::BindingRule(Box::new((**it).clone()))).collect()
            }
        };
        (self.indexes.of_table(Table::Acl), Answer::Acl(rows))
    }

    fn token_rows(&self, filter: &Filter<'_>, which: &AclWhich) -> Vec<AclRow> {
        let selected: Vec<&Token> = match which {
            AclWhich::All => self.tokens.rows().collect(),
            AclWhich::Id(id) => self.tokens.find(id).collect(),
            AclWhich::Own => filter.rules.accessor_id().and_then(|id| self.token_of(id)).into_iter().collect(),
            AclWhich::Name(_) => Vec::new(),
        };
        let shows_secrets = may_change(filter.rules) || *which == AclWhich::Own;
        let visible = selected.into_iter().map(|token| {
            let mut shown = Token {
                policies: self.named_policy_links(&token.policies),
                roles: self.named_role_links(&token.roles),
                lookup: [0; 32],
                ..token.clone()
            };
            if !shows_secrets {
                shown.sealed_secret = Vec::new();
                shown.secret = HIDDEN_SECRET.into();
            }
            AclRow::Token(Box::new(shown))
        });
        visible.collect()
    }

    fn role_with_names(&self, role: &Role) -> Role {
        Role { policies: self.named_policy_links(&role.policies), ..role.clone() }
    }

    fn named_policy_links(&self, links: &[Link]) -> Vec<Link> {
        let named = |link: &Link| self.policy(&link.id).map(|it| Link { id: it.id.clone(), name: it.name.clone() });
        links.iter().filter_map(named).collect()
    }

    fn named_role_links(&self, links: &[Link]) -> Vec<Link> {
        let named = |link: &Link| self.roles.get(&link.id).map(|it| Link { id: it.id.clone(), name: it.name.clone() });
        links.iter().filter_map(named).collect()
    }

    /// The named auth method with its sealed configuration, for verifying logins.
    pub fn auth_method(&self, name: &str) -> Option<&lictor_types::acl::AuthMethod> {
        self.auth_methods.get(name).map(|method| &**method)
    }

    /// The binding rules of an auth method.
    pub fn binding_rules_of<'a>(&'a self, method: &'a str) -> impl Iterator<Item = &'a lictor_types::acl::BindingRule> {
        self.binding_rules.rows().filter(move |rule| rule.auth_method == method)
    }

    /// The ID of the role of this name.
    pub fn role_id(&self, name: &str) -> Option<&str> {
        self.roles.named(name).map(|role| role.id.as_str())
    }

    /// Whether there is a role of this name.
    pub fn has_role(&self, name: &str) -> bool {
        self.roles.named(name).is_some()
    }

    /// Whether there is a policy of this name.
    pub fn has_policy(&self, name: &str) -> bool {
        self.policy_named(name).is_some()
    }

    /// The token with this accessor id.
    pub fn token_of(&self, accessor_id: &str) -> Option<&Token> {
        self.tokens.get(accessor_id).map(|token| &**token)
    }
}

fn is_selected(which: &AclWhich, id: &str, name: &str) -> bool {
    match which {
        AclWhich::All => true,
        AclWhich::Id(selected) => selected.eq_ignore_ascii_case(id),
        AclWhich::Name(selected) => selected == name,
        AclWhich::Own => false,
    }
}

/// Whether the caller has `acl:write`. That permits reading secrets, since it could create equivalent tokens anyway.
fn may_change(rules: &Rules) -> bool {
    rules.permits(Resource::Acl, "", Access::Write)
}

/// Removes duplicates, preserving order.
fn unique(mut links: Vec<Link>) -> Vec<Link> {
    let mut seen = BTreeSet::new();
    links.retain(|link| seen.insert(link.id.clone()));
    links
}
