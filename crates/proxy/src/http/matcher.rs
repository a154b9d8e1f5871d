//! Request conditions, shared by routes and intentions.

use lictor_proxy_config::Match;
use lictor_regex::FixedRegex;
use lictor_route_table::compile_fixed_regex;
use lictor_types::intention::{HeaderPermission, HttpPermission};

use super::target;
use crate::head::Head;
use crate::request_field::Field;

/// A regular expression that the proxy cannot compile.
#[derive(Debug, thiserror::Error)]
#[error("unsupported regular expression {pattern:?}: {source}")]
pub(crate) struct InvalidRegex {
    pattern: String,
    source: lictor_regex::Error,
}

/// Compiled conditions. All must match.
#[derive(Debug, Default)]
pub(crate) struct Matcher {
    path: Pattern,
    methods: Vec<String>,
    headers: Vec<HeaderCondition>,
    parameters: Vec<(String, Pattern)>,
}

#[derive(Debug)]
struct HeaderCondition {
    field: Field,
    pattern: Pattern,
    is_inverted: bool,
}

#[derive(Debug, Default)]
enum Pattern {
    #[default]
    Any,
    Literal {
        position: Position,
        literal: String,
        ignores_case: bool,
    },
    /// With the length of its pattern.
    Regex(FixedRegex, usize),
}

#[derive(Clone, Copy, Debug)]
enum Position {
    Exact,
    Prefix,
    /// A prefix that ends where a path segment does.
    Segments,
    Suffix,
    Anywhere,
}

impl Matcher {
    /// Compiles a route's conditions.
    pub(crate) fn of_route(conditions: &Match) -> Result<Self, InvalidRegex> {
        let Match { path_exact, path_prefix, path_regex, case_insensitive, header, query_param, methods } = conditions;
        let paths = [(Position::Exact, path_exact), (Position::Prefix, path_prefix)];
        let parameters = query_param.iter().map(|parameter| {
            Ok((parameter.name.clone(), Pattern::of(&[(Position::Exact, &parameter.exact)], &parameter.regex, false)?))
        });
        Ok(Self {
            path: Pattern::of(&paths, path_regex, *case_insensitive)?,
            methods: methods.clone(),
            headers: header.iter().map(HeaderCondition::of).collect::<Result<_, _>>()?,
            parameters: parameters.collect::<Result<_, InvalidRegex>>()?,
        })
    }

    /// Compiles the conditions that are valid, and leaves out the others. It matches all that `conditions` might mean.
    pub(crate) fn of_valid_part(conditions: &Match) -> Self {
        let is_valid = |regex: &str| regex.is_empty() || compile_fixed_regex(regex).is_ok();
        let mut valid = conditions.clone();
        if !is_valid(&valid.path_regex) {
            valid.path_regex.clear();
        }
        valid.header.retain(|it| is_valid(&it.regex));
        valid.query_param.retain(|it| is_valid(&it.regex));
        Self::of_route(&valid).unwrap_or_default()
    }

    /// Makes a path prefix match only complete segments, as in Gateway API. No path condition is the prefix `/`.
    pub(crate) fn by_segment(mut self) -> Self {
        let (prefix, ignores_case) = match &self.path {
            Pattern::Any => ("", false),
            Pattern::Literal { position: Position::Prefix, literal, ignores_case } => (literal.as_str(), *ignores_case),
            _ => return self,
        };
        let literal = prefix.trim_end_matches('/').into();
        self.path = Pattern::Literal { position: Position::Segments, literal, ignores_case };
        self
    }

    /// What every matching path begins with.
    pub(crate) fn path_start(&self) -> &[u8] {
        match &self.path {
            Pattern::Literal { literal, ignores_case: false, .. } => literal.as_bytes(),
            _ => &[],
        }
    }

    /// Greater for the conditions that take precedence in Gateway API. The standard leaves the rank of a regular
    /// expression open: it follows all prefixes but `/`, behind which it would never match. As in ingress-nginx, a
    /// longer one comes first.
    pub(crate) fn specificity(&self) -> impl Ord + use<> {
        let path = match &self.path {
            Pattern::Literal { position: Position::Exact, .. } => (3, 0),
            Pattern::Literal { literal, .. } if !literal.is_empty() => (2, literal.len()),
            Pattern::Regex(_, length) => (1, *length),
            Pattern::Literal { .. } | Pattern::Any => (0, 0),
        };
        (path, !self.methods.is_empty(), self.headers.len(), self.parameters.len())
    }

    /// Compiles the conditions of an intention's permission.
    pub(crate) fn of_permission(permission: &HttpPermission) -> Result<Self, InvalidRegex> {
        let HttpPermission { path_exact, path_prefix, path_regex, header, methods } = permission.clone();
        Self::of_route(&Match { path_exact, path_prefix, path_regex, header, methods, ..Match::default() })
    }

    /// Whether `head` meets every condition.
    pub(crate) fn matches(&self, head: &Head) -> bool {
        let has_parameter = |(name, pattern): &(String, Pattern)| {
            parameter_bytes(head, name).is_some_and(|value| pattern.matches(value))
        };
        (self.methods.is_empty() || self.methods.iter().any(|method| method == head.method.as_str()))
            && self.path.matches(target::path(head))
            && self.headers.iter().all(|condition| condition.matches(head))
            && self.parameters.iter().all(has_parameter)
    }

    /// The length of the part of a matching `path` that a prefix rewrite replaces.
    pub(crate) fn matched_length(&self, path: &str) -> usize {
        match &self.path {
            // These characters are percent-encoded in `path`.
            Pattern::Literal { position: Position::Prefix | Position::Segments, literal, .. } => {
                literal.len() + 2 * literal.matches(['<', '>', '`']).count()
            }
            Pattern::Any => 1,
            _ => path.len(),
        }
    }
}

/// The first value of a query parameter, undecoded.
pub(crate) fn query_parameter<'a>(head: &'a Head, name: &str) -> Option<&'a str> {
    str::from_utf8(parameter_bytes(head, name)?).ok()
}

fn parameter_bytes<'a>(head: &'a Head, name: &str) -> Option<&'a [u8]> {
    target::query(head)?.split(|byte| *byte == b'&').find_map(|pair| match pair.strip_prefix(name.as_bytes())? {
        [] => Some(&[][..]),
        rest => rest.strip_prefix(b"="),
    })
}

impl HeaderCondition {
    fn of(condition: &HeaderPermission) -> Result<Self, InvalidRegex> {
        let HeaderPermission { name, present: _, exact, prefix, suffix, contains, regex, invert, ignore_case } =
            condition;
        let literals = [
            (Position::Exact, exact),
            (Position::Prefix, prefix),
            (Position::Suffix, suffix),
            (Position::Anywhere, contains),
        ];
        Ok(Self {
            field: Field::named(name),
            pattern: Pattern::of(&literals, regex, *ignore_case)?,
            is_inverted: *invert,
        })
    }

    fn matches(&self, head: &Head) -> bool {
        let mut values = self.field.values(head).peekable();
        if values.peek().is_none() {
            return self.is_inverted && matches!(self.pattern, Pattern::Any);
        }
        values.any(|value| self.pattern.matches(value)) != self.is_inverted
    }
}

impl Pattern {
    /// The first of `literals` that is set, else `regex`, else anything.
    fn of(literals: &[(Position, &String)], regex: &str, ignores_case: bool) -> Result<Self, InvalidRegex> {
        match literals.iter().find(|(_, literal)| !literal.is_empty()) {
            Some((position, literal)) => {
                Ok(Self::Literal { position: *position, literal: (*literal).clone(), ignores_case })
            }
            None if regex.is_empty() => Ok(Self::Any),
            None => compile_fixed_regex(regex)
                .map(|compiled| Self::Regex(compiled, regex.len()))
                .map_err(|source| InvalidRegex { pattern: regex.into(), source }),
        }
    }

    fn matches(&self, value: &[u8]) -> bool {
        let (position, literal, ignores_case) = match self {
            Self::Any => return true,
            Self::Regex(regex, _) => return regex.is_match(value),
            Self::Literal { position, literal, ignores_case } => (position, literal.as_bytes(), *ignores_case),
        };
        let is_literal = |part: &[u8]| if ignores_case { part.eq_ignore_ascii_case(literal) } else { part == literal };
        let Some(spare) = value.len().checked_sub(literal.len()) else { return false };
        match position {
            Position::Exact => is_literal(value),
            Position::Prefix => is_literal(&value[..literal.len()]),
            Position::Segments => {
                is_literal(&value[..literal.len()]) && value.get(literal.len()).is_none_or(|next| *next == b'/')
            }
            Position::Suffix => is_literal(&value[spare..]),
            Position::Anywhere => value.windows(literal.len()).any(is_literal),
        }
    }
}

#[cfg(test)]
mod tests {
    use lictor_fuzz::{Target, outcome};
    use serde_json::{Value, json};

    use super::*;
    use crate::testing::head;

    #[test]
    fn conditions_match_as_in_envoy() {
        let header = |condition: Value| json!({"Header": [condition]});
        let parameter = |condition: Value| json!({"QueryParam": [condition]});
        let table: &[(Value, &[&str], &[&str])] = &[
            (json!({}), &["GET /"], &[]),
            (json!({"PathExact": "/a"}), &["GET /a", "GET /a?b"], &["GET /a/", "GET /A"]),
            (json!({"PathPrefix": "/api"}), &["GET /api", "GET /apiary"], &["GET /ap", "GET /?/api"]),
            (json!({"PathPrefix": "/api", "CaseInsensitive": true}), &["GET /API/x"], &["GET /"]),
            (json!({"PathRegex": "/a|/b/\\d+"}), &["GET /a", "GET /b/12?c"], &["GET /ab", "GET /x/b/1", "GET /A"]),
            (
                json!({"PathRegex": "/users/{id}/\\Qa.b\\E/x{2}"}),
                &["GET /users/{id}/a.b/xx"],
                &["GET /users/{id}/a-b/xx"],
            ),
            (json!({"PathRegex": "/[[a&&b]\\pL[[:digit:]]"}), &["GET /[x1", "GET /&x1"], &["GET /cx1"]),
            (json!({"Methods": ["GET", "PUT"]}), &["PUT /"], &["POST /", "get /"]),
            (header(json!({"Name": "X-A", "Present": true})), &["GET /\nx-a: "], &["GET /"]),
            (header(json!({"Name": "x-a", "Present": true, "Invert": true})), &["GET /"], &["GET /\nx-a: 1"]),
            (header(json!({"Name": "x-a", "Exact": "1"})), &["GET /\nx-a: 2\nx-a: 1"], &["GET /\nx-a: 2,1"]),
            (
                header(json!({"Name": "x-a", "Exact": "1", "Invert": true})),
                &["GET /\nx-a: 2"],
                &["GET /", "GET /\nx-a: 2\nx-a: 1"],
            ),
            (
                header(json!({"Name": "x-a", "Suffix": "bc"})),
                &["GET /\nx-a: abc"],
                &["GET /\nx-a: c", "GET /\nx-a: aBC"],
            ),
            (
                header(json!({"Name": "x-a", "Contains": "b", "IgnoreCase": true})),
                &["GET /\nx-a: aBc"],
                &["GET /\nx-a: a"],
            ),
            (header(json!({"Name": ":authority", "Prefix": "api."})), &["GET /\nhost: api.x"], &["GET /\nhost: x"]),
            (parameter(json!({"Name": "v"})), &["GET /?v", "GET /?a=1&v="], &["GET /", "GET /?vv=1"]),
            (parameter(json!({"Name": "v", "Exact": "a%20b"})), &["GET /?v=a%20b&v=2"], &["GET /?v=2&v=a%20b"]),
            (parameter(json!({"Name": "v", "Regex": "\\d"})), &["GET /?v=1"], &["GET /?v=12"]),
        ];
        for (conditions, accepted, refused) in table {
            let matcher = Matcher::of_route(&serde_json::from_value(conditions.clone()).unwrap()).unwrap();
            for (requests, expected) in [(accepted, true), (refused, false)] {
                for request in *requests {
                    assert_eq!(matcher.matches(&head(request)), expected, "{conditions} on {request:?}");
                }
            }
        }
    }

    #[test]
    fn fuzz_regular_expressions() {
        let words: &[&[u8]] =
            &[b"\\Q", b"\\E", b"{", b"}", b"{2,}", b"[", b"]", b"[:", b":]", b"\\p{", b"\\", b"|", "é".as_bytes()];
        let seeds = vec![br"/users/{id}/[^]a]\d+".to_vec()];
        Target { name: "route-expressions", seeds, words, cases: 400 }.run(|bytes| {
            let text = String::from_utf8_lossy(&bytes[..bytes.len().min(64)]);
            if !text.contains(r"\E") {
                let quoted = compile_fixed_regex(&format!(r"\Q{text}\E")).unwrap();
                assert!(quoted.is_match(text.as_bytes()) && !quoted.is_match(format!("{text}x").as_bytes()));
            }
            outcome(compile_fixed_regex(&text).ok().map(|regex| regex.is_match(b"/users/{id}/b1")))
        });
    }
}
