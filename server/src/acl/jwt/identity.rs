//! Reads who a user is, and the mapped attributes, from verified claims.
//!
//! Invariant
//! - A mapped claim is empty only if the provider has left it out. One that is withheld or unreadable denies the login.

use std::collections::BTreeMap;

use lictor_agent_core::jwt::{Claims, scalar};
use serde_json::Value;

use super::Config;
use crate::acl::login::Outsider;

/// The most characters of a name.
const NAME_CHARS_MAX: usize = 200;

/// Applies the method's claim mappings. `sources` are the token's claims, and then those of the userinfo endpoint.
pub(in crate::acl) fn outsider(config: &Config, sources: &[&Claims]) -> Outsider {
    let subject = sources.iter().find_map(|claims| claims.get("sub")?.as_str());
    let name = sources.iter().find_map(|claims| verified_address(claims)).or(subject).unwrap_or("a JWT");
    let mut outsider = Outsider {
        name: format!("{name:.NAME_CHARS_MAX$}"),
        subject: subject.map(str::to_owned),
        ..Outsider::default()
    };

    let values = mapped(&config.claim_mappings, sources, "a string, number or boolean", scalar);
    let lists = mapped(&config.list_claim_mappings, sources, "a list of strings", list);
    match (values, lists) {
        (Ok(values), Ok(lists)) => (outsider.values, outsider.lists) = (values, lists),
        (Err(problem), _) | (_, Err(problem)) => outsider.unknown_claim = Some(problem),
    }

    let keys = config.claim_mappings.values();
    outsider.absent_values = keys.filter(|key| !outsider.values.contains_key(*key)).cloned().collect();

    outsider
}

/// Whether `claims` has every claim that is mapped.
pub(in crate::acl) fn is_complete(config: &Config, claims: &Claims) -> bool {
    let mut names = config.claim_mappings.keys().chain(config.list_claim_mappings.keys());
    names.all(|name| claim(claims, name).is_ok_and(|value| value.is_some()))
}

/// The user's address, if the provider has verified it. A user may choose any other, as well as `preferred_username`.
fn verified_address(claims: &Claims) -> Option<&str> {
    // Cognito sends a string. Entra ID has only its own claim, for "email domain owner verified".
    let is_true = |name: &str| claims.get(name).and_then(scalar).is_some_and(|value| value == "true" || value == "1");
    if is_true("email_verified") || is_true("xms_edov") { claims.get("email")?.as_str() } else { None }
}

/// The value of each mapping whose claim is present.
fn mapped<T>(
    mappings: &BTreeMap<String, String>,
    sources: &[&Claims],
    expected: &str,
    read: fn(&Value) -> Option<T>,
) -> Result<BTreeMap<String, T>, String> {
    let mut mapped = BTreeMap::new();
    for (name, key) in mappings {
        let unreadable = || format!("the claim {name:?} is not {expected}: correct its mapping");
        let value = sources.iter().find_map(|claims| claim(claims, name).transpose());
        let value = value.transpose().map_err(|WrongType| unreadable())?;

        let is_empty = value.is_none_or(|value| value.as_array().is_some_and(Vec::is_empty));
        if is_empty && sources.iter().any(|claims| is_withheld(claims, name)) {
            return Err(format!(
                "the provider has withheld the claim {name:?}, as Entra ID does above 200 groups: have it send only \
                 the groups that are assigned to the application, or map app roles"
            ));
        }

        if let Some(value) = value {
            mapped.insert(key.clone(), read(value).ok_or_else(unreadable)?);
        }
    }

    Ok(mapped)
}

/// OpenID Connect Core, 5.6.2: the claim exists, but elsewhere. `hasgroups` is Entra ID's short form.
fn is_withheld(claims: &Claims, name: &str) -> bool {
    let (name, _) = split(name);
    claims.get("_claim_names").is_some_and(|names| names.get(&name).is_some())
        || name == "groups" && claims.get("hasgroups").and_then(scalar).is_some_and(|value| value != "false")
}

fn list(value: &Value) -> Option<Vec<String>> {
    match value {
        Value::Array(items) => items.iter().map(scalar).collect(),
        one => Some(vec![scalar(one)?]),
    }
}

/// A JSON pointer leads through a value that has no such part.
struct WrongType;

/// The claim with this name or JSON pointer, unless it is null.
fn claim<'a>(claims: &'a Claims, name: &str) -> Result<Option<&'a Value>, WrongType> {
    let (name, pointer) = split(name);
    let mut value = claims.get(&name);
    for step in pointer.split('/').skip(1) {
        value = match value {
            None | Some(Value::Null) => return Ok(None),
            Some(parent @ Value::Object(_)) => parent.pointer(&format!("/{step}")),
            Some(Value::Array(items)) => items.get(step.parse::<usize>().map_err(|_| WrongType)?),
            Some(_) => return Err(WrongType),
        };
    }

    Ok(value.filter(|value| !value.is_null()))
}

/// The top-level claim that `name` refers to, and the JSON pointer within it.
fn split(name: &str) -> (String, &str) {
    let Some(pointer) = name.strip_prefix('/') else { return (name.to_owned(), "") };
    let (first, rest) = pointer.split_at(pointer.find('/').unwrap_or(pointer.len()));
    (first.replace("~1", "/").replace("~0", "~"), rest)
}
