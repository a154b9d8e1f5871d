//! Evaluates a request as the proxy would, without sending it. `kubectl lictor why` uses this.

use hyper::http::request::Parts;
use lictor_proxy_config::{Match, Normalization};
use lictor_types::intention::IntentionPermission;
use lictor_types::intention_rule::Permission;
use lictor_types::policy::JwtProvider;

use super::normalize::{self, Verdict};
use crate::head::Head;
use crate::http::matcher::Matcher;
use crate::http::message;
use crate::jwt;

/// If `head` meets a route's conditions, the length of the part of its path that a prefix rewrite replaces.
pub fn match_route(conditions: &Match, head: &Parts) -> Option<usize> {
    let matcher = Matcher::of_route(conditions).ok()?;
    matcher.matches(&head.clone().into()).then(|| matcher.matched_length(head.uri.path()))
}

/// Whether `head` has a token where the `jwt-provider` entry `provider` expects one.
#[doc(hidden)]
pub fn has_token(provider: &JwtProvider, head: &Parts) -> bool {
    let head = &Head::from(head.clone());
    jwt::locations(provider).is_ok_and(|locations| locations.iter().any(|location| !location.tokens(head).is_empty()))
}

/// Normalizes `head`, and returns the first permission that matches it.
///
/// # Errors
/// The reason why the proxy responds by itself, whatever the permissions allow.
pub fn match_permission<'a>(
    permissions: &'a [IntentionPermission],
    normalization: Normalization,
    head: &mut Parts,
) -> Result<Option<&'a IntentionPermission>, String> {
    Head::edit(head, |head| first_permission(permissions, normalization, head))
}

fn first_permission<'a>(
    permissions: &'a [IntentionPermission],
    normalization: Normalization,
    head: &mut Head,
) -> Result<Option<&'a IntentionPermission>, String> {
    if !permissions.is_empty() {
        message::restrict(head, &[]).map_err(|failure| failure.to_string())?;
    } else if normalization == Normalization::default() {
        // The proxy does not examine the path.
        return Ok(None);
    }
    if normalize::request(head, normalization).map_err(|failure| failure.to_string())? == Verdict::Redirect {
        return Err(format!("the path has escaped slashes, so it is redirected to {}", head.uri));
    }
    let conditions = permissions.iter().map(|stored| Permission::from(stored).conditions);
    let matchers: Result<Vec<_>, _> = conditions.map(|it| Matcher::of_permission(&it)).collect();
    let matchers = matchers.map_err(|error| error.to_string())?;
    Ok(matchers.iter().position(|matcher| matcher.matches(head)).map(|index| &permissions[index]))
}
