//! What an intention's source may do, and how that is stored. Internal.
//!
//! The stored form has only an action and L7 permissions. Three later features are encoded in it, so that every server
//! stores them, and whatever does not know one denies:
//!
//! - Audit mode is the denial of the reserved source [`AUDIT_SOURCE`].
//! - A permission that needs a JWT gets two conditions on the header `x-lictor-jwt`: that its value is the requirement in
//!   JSON, and that it is absent. No request meets both. A denial with the permission's own conditions follows it.
//! - A source with ports is a denial, with its ports and permissions in its metadata.
//!
//! Invariant: no other module knows these encodings. Code that decides on a call reads [`SourceIntention::rule`].

use std::collections::BTreeMap;

use crate::intention::{AUDIT_SOURCE, HeaderPermission, HttpPermission, IntentionPermission};
use crate::intention_jwt::JwtRequirement;
use crate::intention_ports::{PortRule, PortSelector};
use crate::{Action, SourceIntention};

/// The reserved header name.
pub(crate) const JWT_HEADER: &str = "x-lictor-jwt";
/// The key of `own_meta` that holds a [`PortRule`] in JSON.
pub(crate) const PORTS_META_KEY: &str = "lictor-ports";
/// The most ports of one source.
const PORTS_MAX: usize = 64;

/// What a source may do.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rule {
    Allow,
    Deny,
    /// The source is no caller. It makes its destination allow and count the calls that only the default policy denies.
    Audit,
    /// The first that matches a request decides. They apply at the main port only.
    Permissions(Vec<Permission>),
    /// The source is denied at all other ports. Without permissions, every call is allowed at these.
    Ports {
        ports: Vec<PortSelector>,
        permissions: Vec<Permission>,
    },
}

/// An L7 permission.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Permission {
    pub action: Action,
    /// The requests that it matches.
    pub conditions: HttpPermission,
    /// A matching request must satisfy each.
    pub jwts: Vec<JwtRequirement>,
}

impl Rule {
    /// Its permissions, with or without ports.
    pub fn permissions(&self) -> &[Permission] {
        match self {
            Self::Permissions(permissions) | Self::Ports { permissions, .. } => permissions,
            Self::Allow | Self::Deny | Self::Audit => &[],
        }
    }

    /// The action for every call of the source. `None` if it depends on the port or the request.
    pub fn action(&self) -> Option<Action> {
        match self {
            Self::Allow => Some(Action::Allow),
            Self::Deny | Self::Audit => Some(Action::Deny),
            Self::Permissions(_) | Self::Ports { .. } => None,
        }
    }

    /// The JWT requirements of all its permissions.
    pub fn jwts(&self) -> impl Iterator<Item = &JwtRequirement> {
        self.permissions().iter().flat_map(|permission| &permission.jwts)
    }
}

impl From<&IntentionPermission> for Permission {
    fn from(stored: &IntentionPermission) -> Self {
        let (conditions, jwts) = split(&stored.http);

        Self { action: stored.action, conditions, jwts }
    }
}

/// Whether no service may have `name`, because intentions give it a meaning of its own.
pub fn is_reserved_name(name: &str) -> bool {
    name.eq_ignore_ascii_case(AUDIT_SOURCE)
}

/// Whether `key` of a source's metadata is a part of its stored form, which reads do not show.
pub(crate) fn is_reserved_meta_key(key: &str) -> bool {
    key == PORTS_META_KEY
}

/// Whether a source that the HTTP API shows with `name` and `action` is a [`Rule::Audit`].
pub fn is_audit_mode(name: &str, action: &str) -> bool {
    is_reserved_name(name) && action == "deny"
}

/// False if no source in `json` needs a JWT. That is the usual case, and needs no parsing.
pub fn may_require_jwt(json: &str) -> bool {
    json.contains(JWT_HEADER)
}

/// Finds out whether a destination is in audit mode, for a caller that no intention matches. `check` returns whether the
/// intention for a source allows it, if there is one.
pub async fn check_audit_mode<E, F>(check: impl FnOnce(&'static str) -> F) -> Result<bool, E>
where
    F: Future<Output = Result<Option<bool>, E>>,
{
    // No wildcard has matched the caller, so only the reserved source itself can match.
    Ok(check(AUDIT_SOURCE).await? == Some(false))
}

#[doc(hidden)]
impl SourceIntention {
    /// The source that puts its destination in audit mode.
    pub fn audit_mode() -> Self {
        Self::new(AUDIT_SOURCE, Action::Deny)
    }

    /// Whether its rule is [`Rule::Audit`], without decoding another.
    pub fn is_audit_mode(&self) -> bool {
        is_reserved_name(&self.name) && self.action_of_all() == Some(Action::Deny)
    }

    /// Decodes what the source may do.
    pub fn rule(&self) -> Rule {
        let decode = |stored: &[IntentionPermission]| stored.iter().map(Permission::from).collect();

        match self.action_of_all() {
            None => Rule::Permissions(decode(&self.permissions)),
            Some(Action::Allow) => Rule::Allow,
            Some(Action::Deny) if self.is_audit_mode() => Rule::Audit,
            Some(Action::Deny) => match self.port_rule() {
                Some(PortRule { ports, permissions }) => Rule::Ports { ports, permissions: decode(&permissions) },
                None => Rule::Deny,
            },
        }
    }

    /// Makes it deny every call.
    pub fn deny_all(&mut self) {
        self.action = Action::Deny;
        self.permissions.clear();
        self.own_meta.remove(PORTS_META_KEY);
    }

    /// A key of its metadata that users may not write, because it would turn a denial into an allow.
    pub fn reserved_meta_key(&self) -> Option<&'static str> {
        self.own_meta.contains_key(PORTS_META_KEY).then_some(PORTS_META_KEY)
    }

    /// Its ports, if it has any. A rule that this release cannot read leaves the denial.
    pub fn port_rule(&self) -> Option<PortRule> {
        let stored = self.own_meta.get(PORTS_META_KEY).filter(|_| self.action_of_all() == Some(Action::Deny))?;
        serde_json::from_str(stored).ok()
    }

    /// Its metadata without the stored form of its ports.
    pub fn user_meta(&self) -> BTreeMap<String, String> {
        let mut meta = self.own_meta.clone();
        if self.port_rule().is_some() {
            meta.remove(PORTS_META_KEY);
        }
        meta
    }

    /// Validates its permissions, and confines them or its allow to `ports`. No ports change nothing.
    ///
    /// # Errors
    /// A message that begins with the field's name.
    pub fn confine_to(&mut self, ports: Vec<PortSelector>) -> Result<(), String> {
        if ports.is_empty() {
            return Ok(());
        }
        if self.action_of_all() == Some(Action::Deny) {
            return Err("Ports cannot be specified with the action 'deny': list the ports to allow instead".into());
        }
        if ports.len() > PORTS_MAX {
            return Err(format!("Ports has {} entries, and the limit is {PORTS_MAX}", ports.len()));
        }
        // The stored denial would turn on audit mode.
        if is_reserved_name(&self.name) {
            return Err(format!("Ports cannot be specified on the source {AUDIT_SOURCE}"));
        }

        for (position, permission) in self.permissions.iter_mut().enumerate() {
            permission.normalize().map_err(|problem| format!("Permissions[{position}].{problem}"))?;
        }
        let permissions = std::mem::take(&mut self.permissions);
        self.set_port_rule(ports, permissions);
        Ok(())
    }

    /// Makes it a source with `ports`, as read from JSON. No ports change nothing.
    pub fn set_port_rule(&mut self, ports: Vec<PortSelector>, permissions: Vec<IntentionPermission>) {
        if !ports.is_empty() {
            self.action = Action::Deny;
            self.permissions.clear();
            self.own_meta.insert(PORTS_META_KEY.into(), serde_json::json!(PortRule { ports, permissions }).to_string());
        }
    }
}

/// Makes what `source` allows need the JWT of its entry, and that of the permission at the same position in
/// `of_permissions`. Under an entry's requirement, a request that matches no permission is denied.
///
/// Call it before [`IntentionPermission::normalize`], because a permission with a JWT needs no other condition.
///
/// # Errors
/// A requirement has no provider, a provider no name, or a claim no path.
pub fn require(
    source: &mut SourceIntention,
    of_entry: Option<&JwtRequirement>,
    of_permissions: &[Option<JwtRequirement>],
) -> Result<(), &'static str> {
    of_permissions.iter().flatten().chain(of_entry).try_for_each(JwtRequirement::check)?;
    let every_request = HttpPermission { path_prefix: "/".into(), ..HttpPermission::default() };
    if of_entry.is_some() && source.action_of_all() == Some(Action::Allow) {
        source.action = Action::Deny;
        source.permissions.push(IntentionPermission { action: Action::Allow, http: every_request.clone() });
    }
    let denial = |http| IntentionPermission { action: Action::Deny, http };
    for (at, mut permission) in std::mem::take(&mut source.permissions).into_iter().enumerate() {
        let own = of_permissions.get(at).and_then(Option::as_ref);
        if own.is_some() && permission.http == HttpPermission::default() {
            permission.http = every_request.clone();
        }
        if permission.action == Action::Deny || own.or(of_entry).is_none() {
            source.permissions.push(permission);
            continue;
        }
        let otherwise = denial(permission.http.clone());
        let condition = HeaderPermission { name: JWT_HEADER.into(), ..HeaderPermission::default() };
        let stored =
            |it: &JwtRequirement| HeaderPermission { exact: serde_json::json!(it).to_string(), ..condition.clone() };
        permission.http.header.extend(of_entry.into_iter().chain(own).map(stored));
        permission.http.header.push(HeaderPermission { present: true, invert: true, ..condition });
        source.permissions.extend([permission, otherwise]);
    }
    let rest = denial(every_request);
    if of_entry.is_some() && source.permissions.last().is_some_and(|last| *last != rest) {
        source.permissions.push(rest);
    }
    Ok(())
}

/// The conditions of a stored permission, and the requirements that a request which meets them must satisfy.
///
/// A requirement that cannot be read stays among the conditions, so the permission matches no request.
pub fn split(stored: &HttpPermission) -> (HttpPermission, Vec<JwtRequirement>) {
    let values = stored.header.iter().filter(|it| it.name == JWT_HEADER && !(it.present && it.invert));
    let requirements: Vec<JwtRequirement> =
        values.map(|it| serde_json::from_str(&it.exact)).collect::<Result<_, _>>().unwrap_or_default();
    let mut conditions = stored.clone();
    conditions.header.retain(|it| requirements.is_empty() || it.name != JWT_HEADER);
    (conditions, requirements)
}
