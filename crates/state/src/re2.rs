//! Validates regular expressions that Envoy will compile with RE2.
//!
//! Given one invalid expression, Envoy rejects the service's entire RBAC or route update and keeps its old
//! configuration. One typo would then block every later deny intention, so invalid expressions are rejected on write.

use lictor_types::policy::ServiceRouter;
use lictor_types::{ApiError, SourceIntention};
use regex_syntax::ast::{ErrorKind, parse::Parser};

/// Rejects expressions that are invalid in every dialect. Envoy may accept some that our parser does not, such as
/// `/users/{id}`.
fn check(text: &str) -> Result<(), ApiError> {
    let Err(error) = Parser::new().parse(text) else { return Ok(()) };
    let is_wrong_everywhere = match error.kind() {
        ErrorKind::RepetitionMissing => !text[error.span().start.offset..].starts_with('{'),
        kind => matches!(
            kind,
            ErrorKind::EscapeUnexpectedEof
                | ErrorKind::GroupUnclosed
                | ErrorKind::GroupUnopened
                | ErrorKind::UnsupportedLookAround
        ),
    };
    if !is_wrong_everywhere {
        return Ok(());
    }
    Err(ApiError::failed(format!("{text:?} is not a regular expression that Envoy can read: {}", error.kind())))
}

/// Validates the expressions of an intention.
pub(crate) fn check_source(source: &SourceIntention) -> Result<(), ApiError> {
    source.rule().permissions().iter().try_for_each(|permission| {
        check(&permission.conditions.path_regex)?;
        permission.conditions.header.iter().try_for_each(|header| check(&header.regex))
    })
}

/// Validates the expressions of a router.
pub(crate) fn check_routes(router: &ServiceRouter) -> Result<(), ApiError> {
    router.routes.iter().flat_map(|route| route.r#match.http.patterns()).try_for_each(check)
}

#[cfg(test)]
mod tests {
    use lictor_types::command::{IntentionUpsert, IntentionsSet};
    use lictor_types::policy::View;
    use lictor_types::{Command, ServiceIntentions, Timestamp};
    use serde_json::{Value, json};

    use super::*;
    use crate::access::Authorizer;
    use crate::store::Store;

    #[test]
    fn only_expressions_invalid_in_every_dialect_are_rejected() {
        for wrong in ["/adm((in", "/a)", "*.html", "/a(?!b)", "/a\\"] {
            let error = check(wrong).expect_err(wrong);
            assert!(error.text.contains("that Envoy can read"), "{}", error.text);
        }
        for right in ["", "/v[12]/.*", "/users/{id}", "{id}", "(?i)/a", r"\Q(\E", "[[]"] {
            check(right).expect(right);
        }
    }

    #[test]
    fn router_with_invalid_expression_is_rejected() {
        let checked = |http: Value| {
            check_routes(&ServiceRouter::from_json(&json!({"Routes": [{"Match": {"HTTP": http}}]})).unwrap())
        };
        checked(json!({"PathRegex": "/a"})).unwrap();
        checked(json!({"PathRegex": "/a("})).unwrap_err();
        for field in ["Header", "QueryParam"] {
            checked(json!({field: [{"Name": "x", "Regex": "a("}]})).expect_err(field);
        }
    }

    #[test]
    fn intention_with_invalid_expression_is_rejected_on_every_path() {
        let permissions = json!([{"Action": "deny", "HTTP": {"PathRegex": "/adm((in"}}]);
        let written = json!({"Name": "api", "Sources": [{"Name": "web", "Permissions": permissions}]});
        let entry: ServiceIntentions = serde_json::from_value(written).unwrap();
        let (authorizer, store) = (Authorizer::default(), Store::new());
        let rules = authorizer.resolve(&store, None, Timestamp(0)).unwrap();
        let one = IntentionUpsert { destination: "api".into(), source: entry.sources[0].clone() };
        for command in [Command::IntentionUpsert(one), Command::IntentionsSet(IntentionsSet { entry, cas: None })] {
            let error = authorizer.authorize_command(&rules, &store, command).unwrap_err();
            assert!(error.text.contains("/adm((in"), "{}", error.text);
        }
    }
}
