//! Request matchers, shared by intentions and routes.

use envoy_types::pb::envoy::config::route::v3::HeaderMatcher;
use envoy_types::pb::envoy::config::route::v3::header_matcher::HeaderMatchSpecifier;
use envoy_types::pb::envoy::r#type::matcher::v3::string_matcher::MatchPattern;
use envoy_types::pb::envoy::r#type::matcher::v3::{RegexMatcher, StringMatcher};
use lictor_types::intention::HeaderPermission;

/// A full-match RE2 expression. Envoy accepts only short ones unless the bootstrap raises
/// `re2.max_program_size.error_level`, as ours and Consul's do.
pub(crate) fn regex(regex: &str) -> RegexMatcher {
    RegexMatcher { regex: regex.into(), engine_type: None }
}

/// Escapes `text` for use in a regular expression.
pub(crate) fn literal(text: &str) -> String {
    let special = |letter: char| r"\.+*?()|[]{}^$-".contains(letter);
    text.chars().flat_map(|letter| special(letter).then_some('\\').into_iter().chain([letter])).collect()
}

/// A case-sensitive string matcher.
pub(crate) fn text(pattern: MatchPattern) -> StringMatcher {
    StringMatcher { ignore_case: false, match_pattern: Some(pattern) }
}

/// A header matcher. As in Consul, a missing header matches only an inverted `Present`.
pub(crate) fn header(permission: &HeaderPermission) -> HeaderMatcher {
    let HeaderPermission { name, present: _, exact, prefix, suffix, contains, regex: pattern, invert, ignore_case } =
        permission;
    let ways = [
        (exact, MatchPattern::Exact as fn(String) -> MatchPattern),
        (prefix, MatchPattern::Prefix),
        (suffix, MatchPattern::Suffix),
        (contains, MatchPattern::Contains),
        (pattern, |pattern| MatchPattern::SafeRegex(regex(&pattern))),
    ];
    let way = ways.into_iter().find(|(permission, _)| !permission.is_empty());
    let specifier = way.map_or(HeaderMatchSpecifier::PresentMatch(true), |(permission, pattern)| {
        HeaderMatchSpecifier::StringMatch(StringMatcher {
            ignore_case: *ignore_case,
            ..text(pattern(permission.clone()))
        })
    });
    HeaderMatcher {
        name: name.clone(),
        invert_match: *invert,
        header_match_specifier: Some(specifier),
        ..HeaderMatcher::default()
    }
}

/// Matches any of `methods`. `None` if the list is empty.
pub(crate) fn methods(methods: &[String]) -> Option<HeaderMatcher> {
    let any_of = methods.iter().map(|method| literal(method)).collect::<Vec<_>>().join("|");
    let permission = HeaderPermission { name: ":method".into(), regex: any_of, ..HeaderPermission::default() };
    (!methods.is_empty()).then(|| header(&permission))
}
