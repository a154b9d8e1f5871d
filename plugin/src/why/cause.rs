//! Names the change behind a deny.

use lictor_types::history::source_field::SourceField;
use lictor_types::history::{Change, kind};
use lictor_types::intention::WILDCARD;
use lictor_types::namespace_wildcard::pattern_for;

use super::Trace;
use super::instances::Backend;
use crate::changes;
use crate::tap::escape;

/// The entries or sources that can stand for `service`.
fn spellings(service: &str) -> Vec<String> {
    Vec::from_iter([service.to_owned(), WILDCARD.to_owned()].into_iter().chain(pattern_for(service)))
}

impl Trace<'_> {
    /// A line on the last change of the intention `deciding`, as source and destination, or of one that would override
    /// it. Empty if the history has none or cannot be read: the deny stands without it.
    pub(super) async fn last_change(&self, backend: &Backend, deciding: Option<(&str, &str)>) -> String {
        let covering = |own: &str, named: &str| {
            let mut names = spellings(own);
            // A wildcard decides only if nothing more specific does, and then the removal of that may be the cause.
            names.retain(|name| name != WILDCARD || named == WILDCARD);
            names
        };
        let (source, destination) = deciding.unwrap_or((WILDCARD, WILDCARD));
        let sources = covering(self.source, source);
        let destinations = covering(&backend.service, destination);
        let mut query = vec![("kind", kind::INTENTIONS), ("dc", backend.datacenter.as_str()), ("limit", "1000")];
        query.extend(destinations.iter().map(|name| ("name", name.as_str())));
        let Ok(page) = changes::fetch(&self.servers.client, &query).await else { return String::new() };
        let is_decisive = |field: &str| {
            let field = SourceField::parse(field).filter(SourceField::is_decisive);
            field.is_some_and(|field| sources.iter().any(|source| source.eq_ignore_ascii_case(field.source)))
        };
        let line = |change: &Change| {
            let mut decisive = change.differences.iter().find(|changed| is_decisive(&changed.field))?.clone();
            if self.scope.is_namespaced {
                changes::respell_source(&mut decisive, lictor_types::namespaced::dotted);
            }
            let difference = changes::difference(&decisive);
            let line = format!("changed at {} by {}: {difference}", change.time, changes::actor(&change.actor));
            Some(format!("\n{}", escape(&line)))
        };
        // The name `shop_*` has also selected the other services of its namespace.
        let mut own =
            page.changes.iter().rev().filter(|it| destinations.iter().any(|name| name.eq_ignore_ascii_case(&it.name)));
        own.find_map(line).unwrap_or_default()
    }
}
