//! An expression bound to the fields of a row.

use std::collections::BTreeMap;

use lictor_regex::{Budget, Regex};

use crate::VALUE_BYTES_MAX;
use crate::coerce;
use crate::error::{FilterError, Problem};
use crate::parse::{Expression, Match, Operator, parse, parse_stored};

/// A predicate over one value.
type Test<T> = Box<dyn Fn(&T) -> bool + Send + Sync>;

/// A compiled filter over rows of type `T`.
pub struct Filter<T: ?Sized>(Node<T>);

enum Node<T: ?Sized> {
    Any(Vec<Node<T>>),
    All(Vec<Node<T>>),
    Not(Box<Node<T>>),
    Match(Test<T>),
}

impl<T: 'static> Filter<T> {
    /// Compiles `text` against the fields that `fields` declares.
    ///
    /// # Errors
    /// The syntax is invalid, a selector is unknown, or an operator or value does not fit the field's type. Or
    /// the regular expressions together are too expensive to compile.
    pub fn compile(text: &str, fields: fn(&mut Fields<'_, T>)) -> Result<Self, FilterError> {
        let expression = parse(text)?;
        charge_patterns(&expression, &mut Budget::default())?;
        Ok(Self(bind(&expression, fields)?))
    }

    /// Like [`Self::compile`] for an expression that is stored, and so has at most [`crate::MATCHES_MAX`] matches.
    #[doc(hidden)]
    pub fn compile_stored(text: &str, fields: fn(&mut Fields<'_, T>)) -> Result<Self, FilterError> {
        let expression = parse_stored(text)?;
        charge_patterns(&expression, &mut Budget::default())?;
        Ok(Self(bind(&expression, fields)?))
    }

    /// Like [`Self::compile`] without the cost limit, for an expression in a committed command: every release must
    /// apply that the same way. The leader calls [`charge`] before it proposes one.
    ///
    /// # Errors
    /// As [`Self::compile`], or it has more than [`crate::MATCHES_MAX`] matches.
    pub fn compile_committed(text: &str, fields: fn(&mut Fields<'_, T>)) -> Result<Self, FilterError> {
        Ok(Self(bind(&parse_stored(text)?, fields)?))
    }

    /// Whether `row` matches.
    pub fn matches(&self, row: &T) -> bool {
        self.0.holds(row)
    }
}

impl<T: ?Sized> Node<T> {
    fn holds(&self, row: &T) -> bool {
        match self {
            Self::Any(nodes) => nodes.iter().any(|node| node.holds(row)),
            Self::All(nodes) => nodes.iter().all(|node| node.holds(row)),
            Self::Not(node) => !node.holds(row),
            Self::Match(test) => test(row),
        }
    }
}

/// Charges the regular expressions in `text` to `budget` without compiling them. Invalid syntax costs nothing.
///
/// # Errors
/// They exceed the budget.
pub fn charge(text: &str, budget: &mut Budget) -> Result<(), FilterError> {
    Ok(parse(text).map_or(Ok(()), |expression| charge_patterns(&expression, budget))?)
}

/// The segments of each selector in `text`. Invalid syntax has none.
pub fn selectors(text: &str) -> Vec<Vec<String>> {
    let Ok(mut expression) = parse(text) else { return Vec::new() };
    expression.matches_mut().into_iter().map(|matcher| std::mem::take(&mut matcher.selector)).collect()
}

fn charge_patterns(expression: &Expression, budget: &mut Budget) -> Result<(), Problem> {
    match expression {
        Expression::Any(parts) | Expression::All(parts) => parts.iter().try_for_each(|it| charge_patterns(it, budget)),
        Expression::Not(inner) => charge_patterns(inner, budget),
        // A longer value is rejected before it is compiled.
        Expression::Match(matcher)
            if matcher.operator == Operator::Matches && matcher.value.len() <= VALUE_BYTES_MAX =>
        {
            let failed =
                |error: lictor_regex::Error| Problem::Regex { pattern: matcher.value.clone(), why: error.to_string() };
            budget.charge(&matcher.value).map_err(failed)
        }
        Expression::Match(_) => Ok(()),
    }
}

fn bind<T: 'static>(expression: &Expression, fields: fn(&mut Fields<'_, T>)) -> Result<Node<T>, Problem> {
    let all = |parts: &[Expression]| parts.iter().map(|part| bind(part, fields)).collect::<Result<Vec<_>, _>>();
    Ok(match expression {
        Expression::Any(parts) => Node::Any(all(parts)?),
        Expression::All(parts) => Node::All(all(parts)?),
        Expression::Not(inner) => Node::Not(Box::new(bind(inner, fields)?)),
        Expression::Match(matcher) => {
            if matcher.value.len() > VALUE_BYTES_MAX {
                return Err(Problem::ValueTooLong(matcher.value.len(), matcher.selector.join(".")));
            }
            Node::Match(descend(matcher, 0, fields)?)
        }
    })
}

/// The field of a struct that the selector names at `depth`.
fn descend<T: 'static>(matcher: &Match, depth: usize, fields: fn(&mut Fields<'_, T>)) -> Result<Test<T>, Problem> {
    if depth == matcher.selector.len() {
        return Err(no_operator(matcher));
    }
    let mut scope = Fields { matcher, depth, found: None };
    fields(&mut scope);
    scope.found.unwrap_or_else(|| Err(Problem::Selector(matcher.selector[..=depth].join("."))))
}

fn no_operator(matcher: &Match) -> Problem {
    Problem::Operator { operator: matcher.operator_name(), selector: matcher.selector.join(".") }
}

/// Visitor through which a row type declares its fields. Only the field that the selector names is bound.
pub struct Fields<'a, T: ?Sized> {
    matcher: &'a Match,
    depth: usize,
    found: Option<Result<Test<T>, Problem>>,
}

impl<T: 'static> Fields<'_, T> {
    fn is(&self, name: &str) -> bool {
        self.found.is_none() && self.matcher.selector[self.depth] == name
    }

    /// Whether this field is the selector's last segment.
    fn is_last(&self) -> bool {
        self.depth + 1 == self.matcher.selector.len()
    }

    fn leaf(&mut self, bound: impl FnOnce(&Match) -> Result<Test<T>, Problem>) {
        let matcher = self.matcher;
        self.found = Some(if self.is_last() {
            bound(matcher)
        } else {
            Err(Problem::Selector(matcher.selector[..=self.depth + 1].join(".")))
        });
    }

    /// Declares a string field.
    pub fn text(&mut self, name: &str, get: fn(&T) -> &str) -> &mut Self {
        if self.is(name) {
            self.leaf(|matcher| text(matcher).map(|test| -> Test<T> { Box::new(move |row| test(get(row))) }));
        }
        self
    }

    /// Declares a computed string field.
    pub fn made_text(&mut self, name: &str, make: fn(&T) -> String) -> &mut Self {
        if self.is(name) {
            self.leaf(|matcher| text(matcher).map(|test| -> Test<T> { Box::new(move |row| test(&make(row))) }));
        }
        self
    }

    /// Declares a boolean field.
    pub fn boolean(&mut self, name: &str, get: fn(&T) -> bool) -> &mut Self {
        if self.is(name) {
            self.leaf(|matcher| equal(matcher, coerce::boolean, get));
        }
        self
    }

    /// Declares a signed integer field.
    pub fn integer(&mut self, name: &str, get: fn(&T) -> i64) -> &mut Self {
        if self.is(name) {
            self.leaf(|matcher| equal(matcher, coerce::integer, get));
        }
        self
    }

    /// Declares an unsigned integer field.
    pub fn unsigned(&mut self, name: &str, get: fn(&T) -> u64) -> &mut Self {
        if self.is(name) {
            self.leaf(|matcher| equal(matcher, coerce::unsigned, get));
        }
        self
    }

    /// Declares a floating-point field.
    pub fn float(&mut self, name: &str, get: fn(&T) -> f64) -> &mut Self {
        if self.is(name) {
            self.leaf(|matcher| equal(matcher, coerce::float, get));
        }
        self
    }

    /// Declares a list of strings.
    pub fn texts(&mut self, name: &str, get: fn(&T) -> &[String]) -> &mut Self {
        if self.is(name) {
            self.leaf(|matcher| {
                let value = matcher.value.clone();
                container(matcher, move |row: &T| get(row).is_empty(), move |row| get(row).contains(&value))
            });
        }
        self
    }

    /// Declares a JSON array of strings. Other elements never match.
    pub fn values(&mut self, name: &str, get: fn(&T) -> &[serde_json::Value]) -> &mut Self {
        if self.is(name) {
            self.leaf(|matcher| {
                let value = matcher.value.clone();
                let has = move |row: &T| get(row).iter().any(|it| it.as_str() == Some(value.as_str()));
                container(matcher, move |row: &T| get(row).is_empty(), has)
            });
        }
        self
    }

    /// Declares a map of strings.
    pub fn texts_by_key(&mut self, name: &str, get: fn(&T) -> &BTreeMap<String, String>) -> &mut Self {
        if self.is(name) {
            self.found = Some(self.by_key(get, |matcher, depth| {
                if depth < matcher.selector.len() {
                    return Err(Problem::Selector(matcher.selector[..=depth].join(".")));
                }
                text(matcher).map(|test| -> Test<String> { Box::new(move |value| test(value)) })
            }));
        }
        self
    }

    /// Declares a map of string lists.
    pub fn lists_by_key(&mut self, name: &str, get: fn(&T) -> &BTreeMap<String, Vec<String>>) -> &mut Self {
        if self.is(name) {
            self.found = Some(self.by_key(get, |matcher, depth| {
                if depth < matcher.selector.len() {
                    return Err(Problem::Selector(matcher.selector[..=depth].join(".")));
                }
                let value = matcher.value.clone();
                container(matcher, |list: &Vec<String>| list.is_empty(), move |list| list.contains(&value))
            }));
        }
        self
    }

    /// Declares a map of structs.
    pub fn structs_by_key<U: 'static>(
        &mut self,
        name: &str,
        get: fn(&T) -> &BTreeMap<String, U>,
        fields: fn(&mut Fields<'_, U>),
    ) -> &mut Self {
        if self.is(name) {
            self.found = Some(self.by_key(get, |matcher, depth| descend(matcher, depth, fields)));
        }
        self
    }

    fn by_key<U: 'static>(
        &self,
        get: fn(&T) -> &BTreeMap<String, U>,
        inner: impl FnOnce(&Match, usize) -> Result<Test<U>, Problem>,
    ) -> Result<Test<T>, Problem> {
        let matcher = self.matcher;
        if self.is_last() {
            let value = matcher.value.clone();
            return container(matcher, move |row: &T| get(row).is_empty(), move |row| get(row).contains_key(&value));
        }
        let key = matcher.selector[self.depth + 1].clone();
        let test = inner(matcher, self.depth + 2)?;
        // A missing key equals and contains nothing. As in Consul, it matches every regular expression.
        let without = match (matcher.operator, matcher.negated) {
            (Operator::Equal | Operator::In, false) | (Operator::IsEmpty, true) => false,
            (Operator::Equal | Operator::In, true) | (Operator::IsEmpty, false) | (Operator::Matches, _) => true,
        };
        Ok(Box::new(move |row| get(row).get(&key).map_or(without, &test)))
    }

    /// Declares a nested struct.
    pub fn within<U: 'static>(&mut self, name: &str, get: fn(&T) -> &U, fields: fn(&mut Fields<'_, U>)) -> &mut Self {
        if self.is(name) {
            let test = descend(self.matcher, self.depth + 1, fields);
            self.found = Some(test.map(|test| -> Test<T> { Box::new(move |row| test(get(row))) }));
        }
        self
    }

    /// Declares a list of structs. A match on a field succeeds if any element matches.
    pub fn structs<U: 'static>(
        &mut self,
        name: &str,
        get: fn(&T) -> &[U],
        fields: fn(&mut Fields<'_, U>),
    ) -> &mut Self {
        if self.is(name) {
            self.found = Some(if self.is_last() {
                emptiness(self.matcher, move |row: &T| get(row).is_empty())
            } else {
                let test = descend(self.matcher, self.depth + 1, fields);
                test.map(|test| -> Test<T> { Box::new(move |row| get(row).iter().any(&test)) })
            });
        }
        self
    }
}

/// A predicate for a number or boolean. Only equality is supported.
fn equal<T: 'static, V: PartialEq + Send + Sync + 'static>(
    matcher: &Match,
    coerce: fn(&str) -> Result<V, String>,
    get: fn(&T) -> V,
) -> Result<Test<T>, Problem> {
    if matcher.operator != Operator::Equal {
        return Err(no_operator(matcher));
    }
    let value = coerce(&matcher.value).map_err(|why| Problem::Coercion {
        value: matcher.value.clone(),
        selector: matcher.selector.join("."),
        why,
    })?;
    let equals = !matcher.negated;
    Ok(Box::new(move |row| (get(row) == value) == equals))
}

/// A predicate for a string.
fn text(matcher: &Match) -> Result<Test<str>, Problem> {
    let value = matcher.value.clone();
    let holds = !matcher.negated;
    match matcher.operator {
        Operator::Equal => Ok(Box::new(move |text| (text == value) == holds)),
        Operator::In => Ok(Box::new(move |text| text.contains(&value) == holds)),
        Operator::Matches => {
            let pattern = regex(matcher)?;
            Ok(Box::new(move |text| pattern.is_match(text) == holds))
        }
        Operator::IsEmpty => Err(no_operator(matcher)),
    }
}

fn regex(matcher: &Match) -> Result<Regex, Problem> {
    let pattern = matcher.value.as_str();
    lictor_regex::compile_charged(pattern, matcher.regex_bytes_max)
        .map_err(|error| Problem::Regex { pattern: pattern.to_owned(), why: error.to_string() })
}

/// A predicate for a list or map: membership or emptiness.
fn container<T: 'static>(
    matcher: &Match,
    is_empty: impl Fn(&T) -> bool + Send + Sync + 'static,
    has: impl Fn(&T) -> bool + Send + Sync + 'static,
) -> Result<Test<T>, Problem> {
    let holds = !matcher.negated;
    match matcher.operator {
        Operator::In => Ok(Box::new(move |row| has(row) == holds)),
        Operator::IsEmpty | Operator::Equal | Operator::Matches => emptiness(matcher, is_empty),
    }
}

fn emptiness<T: 'static>(
    matcher: &Match,
    is_empty: impl Fn(&T) -> bool + Send + Sync + 'static,
) -> Result<Test<T>, Problem> {
    if matcher.operator != Operator::IsEmpty {
        return Err(no_operator(matcher));
    }
    let holds = !matcher.negated;
    Ok(Box::new(move |row| is_empty(row) == holds))
}
