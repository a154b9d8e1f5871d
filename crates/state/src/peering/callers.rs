//! Which peers may connect to a service, and their intentions.

use std::collections::BTreeSet;

use lictor_peering::PeeredIntentions;
use lictor_peering::mesh::{Caller, Callers};
use lictor_types::intention::WILDCARD;
use lictor_types::{ApiError, Index, Intention, Requirement, Resource};

use crate::access::Rules;
use crate::chain;
use crate::changes::Table;
use crate::intention_queries::{entry_keys, patterns};
use crate::published::Published;
use crate::store::Store;
use crate::watches::{Watch, WatchKey};

#[doc(hidden)]
impl Store {
    /// The peers to which `service` is exported, or a service whose chain leads to it.
    pub fn peer_callers(&self, rules: &Rules, service: &str) -> Result<(Index, Callers), ApiError> {
        rules.require(&Requirement::read(Resource::Intention, service))?;
        let reaching = chain::reaching(&self.config_entries, service);
        let exports =
            self.exports().filter(|(name, _)| *name == WILDCARD || reaching.contains(&name.to_ascii_lowercase()));
        let peers: BTreeSet<&str> = exports.map(|(_, peer)| peer).collect();
        let callers = peers.into_iter().filter_map(|peer| {
            let bundle = self.with_tls_settings(self.peering(peer)?.bundle.as_ref()?, |tls| tls.incoming.as_ref());
            let intentions = [service, WILDCARD].map(|destination| self.intentions_of_peer(peer, destination)).concat();
            Some((peer.to_owned(), Caller { bundle, intentions }))
        });
        Ok((self.highest_index(&[Table::ConfigEntries, Table::Intentions, Table::Bundles]), callers.collect()))
    }

    /// The named entry, or all, if it has sources of peers.
    pub fn peered_intentions(&self, name: Option<&str>) -> (Index, Vec<PeeredIntentions>) {
        let entries: Vec<_> = match name {
            Some(name) => self.intentions.get(name).into_iter().collect(),
            None => self.intentions.rows().collect(),
        };
        let peered = entries
            .into_iter()
            .filter_map(|it| Some(PeeredIntentions { peers: it.peers()?.clone(), entry: it.entry() }));
        (self.highest_index(&[Table::Intentions]), peered.collect())
    }
}

impl Store {
    /// Those of the destination's entry, and of its namespace's where that has no matching source.
    fn intentions_of_peer(&self, peer: &str, destination: &str) -> Vec<Intention> {
        let mut intentions: Vec<Intention> = Vec::new();
        for entry in self.entries_of(destination) {
            let decided: BTreeSet<String> = intentions.iter().map(|it| it.source.name.to_ascii_lowercase()).collect();
            let is_open =
                |it: &Intention| patterns(&it.source.name.to_ascii_lowercase()).all(|name| !decided.contains(&name));
            let open = entry.intentions_of_peer(peer).filter(is_open);
            intentions.extend(open.map(|intention| Intention { destination: destination.to_owned(), ..intention }));
        }
        intentions
    }
}

#[doc(hidden)]
impl Published {
    /// Watches [`Store::peer_callers`].
    pub fn watch_peer_callers(&self, service: &str) -> Watch {
        let tables = [Table::ConfigEntries, Table::Bundles].map(|table| WatchKey::new(table, "", true));
        self.watch_keys(tables.into_iter().chain(entry_keys(service)))
    }
}
