//! An independent filter expression tree, printed in Consul's syntax and evaluated on a row's JSON.

use std::fmt;

use serde_json::Value;

/// An expression tree.
#[derive(Clone, Debug)]
pub(crate) enum Expression {
    Or(Vec<Expression>),
    And(Vec<Expression>),
    Not(Box<Expression>),
    Is(Test),
}

/// A selector and a predicate on its value.
#[derive(Clone, Debug)]
pub(crate) struct Test {
    pub(crate) selector: Selector,
    pub(crate) says: Predicate,
    pub(crate) negated: bool,
}

/// The type that a selector resolves to. A list of structs along the path matches if any element does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Leaf {
    Text,
    Texts,
    Number,
    Truth,
    /// Structs.
    List,
    /// A map of strings.
    Map,
    /// The string at this key of a map.
    At(&'static str),
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Selector {
    /// With dots between the fields.
    pub(crate) path: &'static str,
    pub(crate) leaf: Leaf,
}

#[derive(Clone, Debug)]
pub(crate) enum Predicate {
    Equals(String),
    /// Membership, written with either operand order.
    Has(String, bool),
    IsEmpty,
    /// One of three simple regular expression forms.
    Begins(String),
    Ends(String),
    Contains(String),
}

impl fmt::Display for Expression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Or(parts) => write_all(f, parts, " or ", |_| false),
            Self::And(parts) => write_all(f, parts, " and ", |part| matches!(part, Self::Or(_))),
            Self::Not(inner) => match **inner {
                Self::Is(_) | Self::Not(_) => write!(f, "not {inner}"),
                _ => write!(f, "not ({inner})"),
            },
            Self::Is(test) => test.fmt(f),
        }
    }
}

fn write_all(
    f: &mut fmt::Formatter<'_>,
    parts: &[Expression],
    word: &str,
    needs_parentheses: impl Fn(&Expression) -> bool,
) -> fmt::Result {
    for (at, part) in parts.iter().enumerate() {
        if at > 0 {
            f.write_str(word)?;
        }
        if needs_parentheses(part) { write!(f, "({part})")? } else { write!(f, "{part}")? }
    }
    Ok(())
}

impl fmt::Display for Test {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = match self.selector.leaf {
            Leaf::At(key) if key.contains('-') => format!("{}[{key:?}]", self.selector.path),
            Leaf::At(key) => format!("{}.{key}", self.selector.path),
            _ => self.selector.path.to_owned(),
        };
        let not = if self.negated { "not " } else { "" };
        match &self.says {
            Predicate::Equals(value) => write!(f, "{path} {} {value:?}", if self.negated { "!=" } else { "==" }),
            Predicate::Has(value, true) => write!(f, "{value:?} {not}in {path}"),
            Predicate::Has(value, false) => write!(f, "{path} {not}contains {value:?}"),
            Predicate::IsEmpty => write!(f, "{path} is {not}empty"),
            Predicate::Begins(value) => write!(f, "{path} {not}matches \"^{value}\""),
            Predicate::Ends(value) => write!(f, "{path} {not}matches `{value}$`"),
            Predicate::Contains(value) => write!(f, "{path} {not}matches {value:?}"),
        }
    }
}

impl Expression {
    /// Whether it is true of a row.
    pub(crate) fn holds(&self, row: &Value) -> bool {
        match self {
            Self::Or(parts) => parts.iter().any(|part| part.holds(row)),
            Self::And(parts) => parts.iter().all(|part| part.holds(row)),
            Self::Not(inner) => !inner.holds(row),
            Self::Is(test) => {
                let path: Vec<&str> = test.selector.path.split('.').collect();
                test.holds_at(row, &path)
            }
        }
    }
}

impl Test {
    fn holds_at(&self, value: &Value, path: &[&str]) -> bool {
        match (path, value) {
            ([field, rest @ ..], Value::Object(fields)) => {
                self.holds_at(fields.get(*field).unwrap_or(&Value::Null), rest)
            }
            // A list of structs on the way.
            ([_, ..], Value::Array(items)) => items.iter().any(|item| self.holds_at(item, path)),
            // A struct that the JSON omits because it is empty.
            ([_, rest @ ..], _) => self.holds_at(&Value::Null, rest),
            ([], _) => self.holds_of(value),
        }
    }

    fn holds_of(&self, value: &Value) -> bool {
        let text = match self.selector.leaf {
            Leaf::At(key) => match value.get(key) {
                Some(text) => text.as_str().unwrap().to_owned(),
                // A missing key equals and contains nothing, but in Consul it matches every pattern.
                None => {
                    let matches =
                        matches!(self.says, Predicate::Begins(_) | Predicate::Ends(_) | Predicate::Contains(_));
                    return matches || self.negated;
                }
            },
            // What is left out of the JSON is empty, or 0, or false.
            Leaf::Number => value.as_u64().unwrap_or(0).to_string(),
            Leaf::Truth => value.as_bool().unwrap_or(false).to_string(),
            _ => value.as_str().unwrap_or("").to_owned(),
        };
        let is_true = match &self.says {
            Predicate::Equals(expected) => text == *expected,
            Predicate::Has(expected, _) => match value {
                Value::Array(items) => items.iter().any(|item| item.as_str() == Some(expected)),
                Value::Object(fields) if self.selector.leaf == Leaf::Map => fields.contains_key(expected),
                _ => text.contains(expected.as_str()),
            },
            Predicate::IsEmpty => match value {
                Value::Array(items) => items.is_empty(),
                Value::Object(fields) => fields.is_empty(),
                _ => true,
            },
            Predicate::Begins(start) => text.starts_with(start.as_str()),
            Predicate::Ends(end) => text.ends_with(end.as_str()),
            Predicate::Contains(part) => text.contains(part.as_str()),
        };
        is_true != self.negated
    }
}
