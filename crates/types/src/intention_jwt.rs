//! The JWT requirements of intentions, which are stored as L7 permissions.
//!
//! A permission that needs a JWT gets two conditions on the header `x-lictor-jwt`: that its value is the requirement in
//! JSON, and that it is absent. No request meets both. A denial with the permission's own conditions follows it. So
//! every server stores a requirement, and a proxy that does not know it, such as Envoy, denies the requests that need it.

use serde::{Deserialize, Serialize};

use crate::intention::{HeaderPermission, HttpPermission, IntentionPermission};
use crate::{Action, SourceIntention, json};

/// The reserved header name.
const HEADER: &str = "x-lictor-jwt";

/// The `JWT` of a `service-intentions` entry, or of one permission.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
#[non_exhaustive]
pub struct JwtRequirement {
    /// Alternatives: a token must satisfy one.
    #[serde(deserialize_with = "json::null_is_default")]
    pub providers: Vec<RequiredProvider>,
}

/// An issuer, with the claims that its tokens need.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
#[non_exhaustive]
pub struct RequiredProvider {
    /// The name of a `jwt-provider` config entry.
    pub name: String,
    /// All must hold.
    #[serde(deserialize_with = "json::null_is_default", skip_serializing_if = "Vec::is_empty")]
    pub verify_claims: Vec<RequiredClaim>,
}

/// A claim with its value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
#[non_exhaustive]
pub struct RequiredClaim {
    /// The keys that lead to the claim.
    #[serde(deserialize_with = "json::null_is_default")]
    pub path: Vec<String>,
    /// The claim's value, or one of its elements.
    pub value: String,
}

impl JwtRequirement {
    fn check(&self) -> Result<(), &'static str> {
        if self.providers.is_empty() {
            return Err("JWT must name at least one provider");
        }
        if self.providers.iter().any(|it| it.name.is_empty()) {
            return Err("JWT provider name is required");
        }
        if self.providers.iter().flat_map(|it| &it.verify_claims).any(|claim| claim.path.is_empty()) {
            return Err("JWT claim needs a path");
        }
        Ok(())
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
        let condition = HeaderPermission { name: HEADER.into(), ..HeaderPermission::default() };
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
    let values = stored.header.iter().filter(|it| it.name == HEADER && !(it.present && it.invert));
    let requirements: Vec<JwtRequirement> =
        values.map(|it| serde_json::from_str(&it.exact)).collect::<Result<_, _>>().unwrap_or_default();
    let mut conditions = stored.clone();
    conditions.header.retain(|it| requirements.is_empty() || it.name != HEADER);
    (conditions, requirements)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn of(provider: &str) -> Option<JwtRequirement> {
        (!provider.is_empty()).then(|| serde_json::from_value(json!({"Providers": [{"Name": provider}]})).unwrap())
    }

    fn stored(source: Value, of_entry: &str, of_permissions: &[&str]) -> String {
        let mut source: SourceIntention = serde_json::from_value(source).unwrap();
        let of_permissions: Vec<_> = of_permissions.iter().copied().map(of).collect();
        require(&mut source, of(of_entry).as_ref(), &of_permissions).unwrap();
        let describe = |permission: &mut IntentionPermission| {
            permission.normalize().unwrap();
            let (conditions, requirements) = split(&permission.http);
            assert_eq!(conditions.header, []);
            let names: Vec<_> = requirements.iter().map(|it| it.providers[0].name.as_str()).collect();
            format!("{:?} {} {}", permission.action, conditions.path_prefix, names.join("+")).trim().to_owned()
        };
        source.permissions.iter_mut().map(describe).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn each_allowance_that_needs_a_jwt_is_followed_by_a_denial() {
        let all = |action: &str| json!({"Name": "web", "Action": action});
        let some = json!({"Name": "web", "Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/a"}},
            {"Action": "deny", "HTTP": {"PathPrefix": "/b"}}]});
        let bare = json!({"Name": "web", "Permissions": [{"Action": "allow"}]});
        for (source, of_entry, of_permissions, expected) in [
            (all("allow"), "", &[][..], ""),
            (all("deny"), "sso", &[], ""),
            (all("allow"), "sso", &[], "Allow / sso, Deny /"),
            (some.clone(), "", &["own", "own"], "Allow /a own, Deny /a, Deny /b"),
            (some, "sso", &["own"], "Allow /a sso+own, Deny /a, Deny /b, Deny /"),
            (bare, "", &["own"], "Allow / own, Deny /"),
        ] {
            assert_eq!(stored(source, of_entry, of_permissions), expected);
        }
    }

    #[test]
    fn requirement_without_a_provider_is_rejected() {
        let mut source = SourceIntention::new("web", Action::Allow);
        assert_eq!(
            require(&mut source, Some(&JwtRequirement::default()), &[]),
            Err("JWT must name at least one provider")
        );
    }

    #[test]
    fn unreadable_requirement_stays_a_condition() {
        let header =
            json!([{"Name": HEADER, "Exact": "{\"Later\":1}"}, {"Name": HEADER, "Present": true, "Invert": true}]);
        let stored: HttpPermission = serde_json::from_value(json!({"Header": header})).unwrap();
        assert_eq!(split(&stored), (stored, Vec::new()));
    }
}
