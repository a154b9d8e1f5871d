//! Changes to the headers of a request or a response.

use hyper::header::{HeaderName, HeaderValue};
use lictor_proxy_config::HeaderChanges;

use crate::head::Headers;
use crate::http::alias;
use crate::http::exchange::Exchange;
use crate::http::message::is_editable;
use crate::telemetry::access_log::template::Template;

/// Removals, then additions, then replacements.
pub(super) struct HeaderEdits(Box<[(HeaderName, Edit)]>);

enum Edit {
    Remove,
    Add(Value),
    Set(Value),
}

enum Value {
    Literal(HeaderValue),
    Template(Template),
}

impl HeaderEdits {
    /// The changes of a Gateway API route, whose values are literal.
    pub(super) fn literal(changes: &HeaderChanges) -> Result<Self, String> {
        let value = |name: &str, text: &str| {
            HeaderValue::try_from(text).map(Value::Literal).map_err(|_| format!("the value of {name:?} is invalid"))
        };
        edits(changes, value).collect::<Result<_, _>>().map(Self)
    }

    /// The changes of a router or splitter of `upstream`, whose values expand `%…%`. As in Envoy, one that is not
    /// allowed is left out.
    pub(super) fn of_router(changes: &HeaderChanges, upstream: &str) -> Self {
        let warn = |error: &String| tracing::warn!(upstream, error, "ignoring a change to a header");
        let edits = edits(changes, |_, text| Ok(Value::Template(Template::parse(text))));
        Self(edits.filter_map(|edit| edit.inspect_err(warn).ok()).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Like [`HeaderEdits::apply`], and no alias survives the removal or replacement of its header.
    pub(super) fn apply_to_request(&self, headers: &mut Headers, exchange: &Exchange) {
        for (name, edit) in &self.0 {
            // A route that removes `x_user` means to leave `x-user`.
            if !matches!(edit, Edit::Add(_)) && !name.as_str().contains(['_', '.']) {
                alias::remove(headers, name);
            }
        }
        self.apply(headers, exchange);
    }

    pub(super) fn apply(&self, headers: &mut Headers, exchange: &Exchange) {
        for (name, edit) in &self.0 {
            match edit {
                Edit::Remove => headers.remove(name),
                Edit::Add(value) => drop(value.render(exchange).map(|value| headers.append(name, value))),
                Edit::Set(value) => drop(value.render(exchange).map(|value| headers.insert(name, value))),
            }
        }
    }
}

impl Value {
    fn render(&self, exchange: &Exchange) -> Option<HeaderValue> {
        match self {
            Self::Literal(value) => Some(value.clone()),
            Self::Template(template) => {
                let text = exchange.record(|record| template.render(record, ""));
                // As in Envoy, an empty value changes nothing.
                HeaderValue::try_from(text).ok().filter(|value| !value.is_empty())
            }
        }
    }
}

pub(super) fn parse_name(name: &str) -> Result<HeaderName, String> {
    name.parse().map_err(|_| format!("{name:?} is not a header name"))
}

fn edits(
    HeaderChanges { add, set, remove }: &HeaderChanges,
    value: fn(&str, &str) -> Result<Value, String>,
) -> impl Iterator<Item = Result<(HeaderName, Edit), String>> {
    let removed = remove.iter().map(|name| (name, Ok(Edit::Remove)));
    let added = add.iter().map(move |(name, text)| (name, value(name, text).map(Edit::Add)));
    let replaced = set.iter().map(move |(name, text)| (name, value(name, text).map(Edit::Set)));
    removed.chain(added).chain(replaced).map(|(name, edit)| match parse_name(name)? {
        name if is_editable(&name) => Ok((name, edit?)),
        name => Err(format!("routes cannot modify the header {name}")),
    })
}
