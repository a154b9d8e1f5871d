//! The JWT requirements of intentions. `intention_rule` describes how they are stored.

use serde::{Deserialize, Serialize};

pub use crate::intention_rule::{require, split};
use crate::json;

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
    pub(crate) fn check(&self) -> Result<(), &'static str> {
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

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::intention::{HttpPermission, IntentionPermission};
    use crate::intention_rule::JWT_HEADER;
    use crate::{Action, SourceIntention};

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
        let header = json!([{"Name": JWT_HEADER, "Exact": "{\"Later\":1}"}, {"Name": JWT_HEADER, "Present": true, "Invert": true}]);
        let stored: HttpPermission = serde_json::from_value(json!({"Header": header})).unwrap();
        assert_eq!(split(&stored), (stored, Vec::new()));
    }
}
