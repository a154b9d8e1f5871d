//! Watchable views and their change detection.

use lictor_client::{ClientError, encode_path};
use lictor_config::{WatchDefinition, WatchTarget};
use serde::Deserialize;
use serde_json::value::RawValue;

use super::{WatchFlags, json_format};
use crate::api::Api;
use crate::arguments::go_bool;
use crate::output::Failure;

/// Wait time of blocking queries. Must stay below the client's timeout.
const WAIT: &str = "50s";

/// The query behind a watch.
pub(super) struct View {
    /// The watch type.
    pub(super) kind: String,
    path: String,
    query: Vec<(&'static str, String)>,
}

/// One query result.
pub(super) struct QueryResult {
    /// Index to block on, or 0 if the endpoint does not support blocking.
    pub(super) index: u64,
    /// The result as single-line JSON.
    pub(super) json: String,
}

/// The last result seen.
#[derive(Default)]
pub(super) struct Seen {
    /// Index to block on, or 0 to query immediately.
    pub(super) index: u64,
    /// Index of the last delivered result.
    pub(super) shown_index: u64,
    json: Option<String>,
}

impl View {
    /// Builds the view from the flags.
    ///
    /// # Errors
    /// A parameter is missing or not allowed. The message is Consul's.
    pub(super) fn of(flags: &WatchFlags) -> Result<Self, Failure> {
        let text = |flag: &Option<String>| flag.clone().unwrap_or_default();
        let definition = WatchDefinition {
            kind: text(&flags.kind),
            key: text(&flags.key),
            prefix: text(&flags.prefix),
            service: text(&flags.service),
            tag: flags.tag.clone(),
            passing_only: passing_only(flags)?,
            state: text(&flags.state),
            name: text(&flags.name),
            service_id: text(&flags.service_id),
            filter: text(&flags.filter),
            ..WatchDefinition::default()
        };
        Self::of_definition(&definition)
    }

    /// Builds the view from a watch definition.
    ///
    /// # Errors
    /// A parameter is missing or not allowed. The message is Consul's.
    pub(super) fn of_definition(definition: &WatchDefinition) -> Result<Self, Failure> {
        let WatchTarget { endpoint, name, query } = definition.target().map_err(Failure::new)?;
        Ok(Self { kind: definition.kind.clone(), path: format!("{endpoint}{}", encode_path(&name)), query })
    }

    /// Runs a blocking query from `index`.
    pub(super) async fn look(&self, api: &Api, index: u64) -> Result<QueryResult, ClientError> {
        let index_text = index.to_string();
        let mut query: Vec<(&str, &str)> = self.query.iter().map(|(name, value)| (*name, value.as_str())).collect();
        if index > 0 {
            query.push(("index", &index_text));
        }
        query.push(("wait", WAIT));
        let (found, meta) = api.client().find_json::<Box<RawValue>>(&self.path, &api.query(&query)).await?;
        let json = match found {
            None => "null".to_owned(),
            Some(raw) if self.kind == "key" => first(&raw)?,
            Some(raw) => json_format::compact(&raw),
        };
        Ok(QueryResult { index: meta.index, json })
    }
}

/// Unwraps the one-element list that the KV API returns for a single key.
fn first(list: &RawValue) -> Result<String, ClientError> {
    let items: Vec<Box<RawValue>> = serde_json::from_str(list.get())
        .map_err(|error| ClientError::Reply { path: "/v1/kv".into(), reason: error.to_string() })?;
    Ok(items.first().map_or_else(|| "null".to_owned(), |item| json_format::compact(item)))
}

fn passing_only(flags: &WatchFlags) -> Result<bool, Failure> {
    let Some(text) = &flags.passingonly else { return Ok(false) };
    go_bool(text).map_err(|_| {
        Failure::new(format!("Failed to parse passingonly flag: strconv.ParseBool: parsing {text:?}: invalid syntax"))
    })
}

impl Seen {
    /// Returns the JSON to deliver, or `None` if the result is unchanged.
    pub(super) fn take(&mut self, view: &View, looked: QueryResult) -> Option<String> {
        let QueryResult { index, json } = looked;
        if index > 0 && index == self.index {
            return None;
        }
        // Event indexes are unordered. For other types, a lower index means that the state was reset.
        self.index = if index < self.index && view.kind != "event" { 0 } else { index };
        // A failed query resets the blocking index, but not the index of the last delivery.
        let last = std::mem::replace(&mut self.shown_index, index);
        let shown = if view.kind == "event" { newer(&json, last) } else { json.clone() };
        if self.json.as_ref() == Some(&json) {
            return None;
        }
        self.json = Some(json);
        Some(shown)
    }
}

/// Returns the events after the one with this index, or all of them if it is absent.
fn newer(json: &str, index: u64) -> String {
    #[derive(Deserialize)]
    struct Id {
        #[serde(rename = "ID")]
        id: String,
    }
    let Ok(events) = serde_json::from_str::<Vec<Box<RawValue>>>(json) else { return json.to_owned() };
    let is_last = |event: &RawValue| {
        serde_json::from_str::<Id>(event.get()).is_ok_and(|event| lictor_types::event::index_of(&event.id) == index)
    };
    let from = events.iter().position(|event| is_last(event)).map_or(0, |at| at + 1);
    let rest: Vec<String> = events[from..].iter().map(|event| json_format::compact(event)).collect();
    format!("[{}]", rest.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn look(index: u64, json: &str) -> QueryResult {
        QueryResult { index, json: json.into() }
    }

    fn view(kind: &str) -> View {
        View { kind: kind.into(), path: String::new(), query: Vec::new() }
    }

    #[test]
    fn unchanged_result_is_skipped_and_lower_index_resets_watch() {
        let (view, mut seen) = (view("nodes"), Seen::default());
        assert_eq!(seen.take(&view, look(5, "[1]")).as_deref(), Some("[1]"));
        assert_eq!(seen.take(&view, look(5, "[2]")), None);
        assert_eq!(seen.take(&view, look(6, "[1]")), None);
        assert_eq!((seen.take(&view, look(7, "[2]")).as_deref(), seen.index), (Some("[2]"), 7));
        assert_eq!((seen.take(&view, look(3, "[3]")).as_deref(), seen.index), (Some("[3]"), 0));
    }

    #[test]
    fn only_new_events_are_delivered() {
        let event = |id: u32| format!("{{\"ID\":\"00000000-0000-0000-0000-{id:012x}\"}}");
        let (view, mut seen) = (view("event"), Seen::default());
        let list = |ids: &[u32]| format!("[{}]", ids.iter().map(|id| event(*id)).collect::<Vec<_>>().join(","));
        assert_eq!(seen.take(&view, look(9, &list(&[8, 9]))), Some(list(&[8, 9])));
        assert_eq!(seen.take(&view, look(2, &list(&[8, 9, 1, 2]))), Some(list(&[1, 2])));
        assert_eq!(seen.index, 2);
        // Simulate a failed query.
        seen.index = 0;
        assert_eq!(seen.take(&view, look(3, &list(&[8, 9, 1, 2, 3]))), Some(list(&[3])), "the others were shown");
    }
}
