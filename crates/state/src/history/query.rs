//! Reads the changes that a query selects and its caller may see.

use lictor_types::history::{Actor, Change, HistoryPage, HistoryQuery, LIMIT_MAX, kind};
use lictor_types::{Access, ConfigKind, Index, Resource};

use super::log::Record;
use crate::access::Rules;
use crate::config_entry::need_to_read;
use crate::store::Store;
use crate::tables::lowercase;

impl Store {
    /// `rules` is `None` for the server itself. [`Rules`] cannot decide `reads_peerings`.
    #[doc(hidden)]
    pub fn changes(&self, query: &HistoryQuery, rules: Option<&Rules>, reads_peerings: bool) -> HistoryPage {
        let rules = rules.map(Rules::for_listing);
        let has_kind = |is_kv: bool| query.kinds.is_empty() || query.kinds.iter().any(|it| (it == kind::KV) == is_kv);
        let logs =
            [(&self.history.policy, false), (&self.history.kv, true)].into_iter().filter(|(_, is_kv)| has_kind(*is_kv));
        let mut records: Vec<_> = logs.flat_map(|(log, _)| log.after(query.after.unwrap_or(Index(0)))).collect();
        records.sort_by_key(|(index, _)| *index);
        if query.after.is_none() {
            records.reverse();
        }
        // A viewer's rules cover only the services that exist, not one that is deleted or has yet to start.
        let is_absent = |name: &str| self.services.of_service(&lowercase(name)).next().is_none();
        let is_visible = |it: &Record<'_>| {
            rules.as_ref().is_none_or(|rules| {
                may_read(rules, reads_peerings, it) || rules.views_namespace(it.namespace) && is_absent(it.name)
            })
        };
        let records = records.into_iter().filter_map(|(_, bytes)| minicbor::decode::<Record<'_>>(bytes).ok());
        let changes = records.filter(|record| is_selected(query, record) && is_visible(record));
        let changes = changes.map(|record| change(self.stored_actor(record.actor), record));
        let mut page = HistoryPage::default();
        for change in changes.filter(|it| query.actor.is_empty() || is_actor(&it.actor, &query.actor)) {
            let is_full = page.changes.len() >= query.limit.clamp(1, LIMIT_MAX) as usize;
            page.more = is_full && page.changes.last().is_some_and(|last| last.index != change.index);
            if page.more {
                break;
            }
            page.changes.push(change);
        }
        let last = page.changes.last().filter(|_| page.more && query.after.is_some());
        page.next = last.map_or(self.index.max(query.after.unwrap_or_default()), |last| last.index);
        page.recording = self.history.has_begun;
        if query.after.is_none() {
            page.changes.reverse();
        }
        page
    }
}

fn is_selected(query: &HistoryQuery, record: &Record<'_>) -> bool {
    let is_named = |pattern: &String| {
        let (pattern, name) = match pattern.strip_suffix('*').filter(|it| !it.is_empty()) {
            Some(prefix) => (prefix, record.name.get(..prefix.len()).unwrap_or_default()),
            None => (pattern.as_str(), record.name),
        };
        // The deletion of a tree concerns each key in it.
        let is_covered = record.action == super::DELETE_TREE && pattern.starts_with(record.name);
        is_covered || name == pattern || record.kind != kind::KV && name.eq_ignore_ascii_case(pattern)
    };
    (query.kinds.is_empty() || query.kinds.iter().any(|it| it == record.kind))
        && (query.names.is_empty() || query.names.iter().any(is_named))
        && (query.namespace.is_empty() || query.namespace == record.namespace)
        && query.since.is_none_or(|since| record.time >= since)
        && query.until.is_none_or(|until| record.time < until)
}

fn is_actor(actor: &Actor, part: &str) -> bool {
    let names = [&actor.accessor_id, &actor.identity, &actor.subject, &actor.kubernetes_user, &actor.agent];
    let claims = [&actor.token_description, &actor.claimed_user];
    names.into_iter().chain(claims).flatten().any(|name| name.contains(part))
        || actor.source_address.is_some_and(|it| it.to_string() == part)
}

/// As for the object itself. An entry that anyone may read needs `mesh:read`, because its record names people.
fn may_read(rules: &Rules, reads_peerings: bool, record: &Record<'_>) -> bool {
    let reads = |resource, name| rules.permits(resource, name, Access::Read);
    match record.kind {
        kind::KV => reads(Resource::Key, record.name),
        kind::INTENTIONS => reads(Resource::Intention, record.name),
        kind::PEERING => reads_peerings,
        kind::KUBERNETES if record.name.starts_with("ConsulDatacenter/") => reads(Resource::Operator, ""),
        kind::CA | kind::SNAPSHOT => reads(Resource::Operator, ""),
        acl if kind::ACL.contains(&acl) => reads(Resource::Acl, ""),
        entry => match entry.parse::<ConfigKind>().ok().and_then(|kind| need_to_read(kind, record.name)) {
            Some(need) => rules.allows(&need),
            None => reads(Resource::Mesh, ""),
        },
    }
}

fn change(actor: Actor, record: Record<'_>) -> Change {
    let mut change = Change::default();
    change.index = record.index;
    change.time = record.time.to_rfc3339();
    change.kind = record.kind.to_owned();
    change.name = record.name.to_owned();
    change.namespace = record.namespace.to_owned();
    change.action = record.action.to_owned();
    change.actor = actor;
    change.differences = record.differences;
    change
}
