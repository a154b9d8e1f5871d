//! Node and tag filters of Serf queries.

use super::Core;
use crate::wire::serf::Filter;

/// Size limit of a filter's compiled regular expression.
const EXPRESSION_SIZE: usize = 64 * 1024;

impl Core {
    /// Whether all filters match the local member. A malformed or too expensive filter never matches.
    pub(super) fn matches_filters(&self, filters: &[&[u8]]) -> bool {
        let mut budget = lictor_regex::Budget::default();
        filters.iter().all(|filter| match Filter::decode(filter) {
            Ok(Filter::Nodes(nodes)) => nodes.contains(&self.config.name.as_str()),
            Ok(Filter::Tag { tag, expression }) => {
                let value = self.config.tags.get(tag).map_or("", String::as_str);
                budget
                    .charge(expression)
                    .and_then(|()| lictor_regex::compile_charged(expression, EXPRESSION_SIZE))
                    .is_ok_and(|expression| expression.is_match(value))
            }
            Err(error) => {
                tracing::debug!(%error, "failed to decode query filter");
                false
            }
        })
    }
}
