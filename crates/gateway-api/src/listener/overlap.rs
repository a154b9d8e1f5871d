//! Listeners on one port that accept the same names.

use std::collections::{BTreeMap, BTreeSet};

use lictor_route_table::{Filter, Listener, ListenerProtocol};

use super::ListenerState;
use crate::hostname;

/// What stands in the header for a listener that cannot open. A gateway of 0.3.0 does not read `is_closed`, but it has
/// no certificate for this listener, and its filter denies.
pub(super) fn closed(state: &ListenerState) -> Listener {
    let mut listener = Listener::default();
    listener.name.clone_from(&state.section.id);
    listener.port = state.section.port;
    listener.protocol = ListenerProtocol::Https;
    listener.hostname.clone_from(&state.section.hostname);
    listener.filters = vec![Filter::Invalid { reason: "the listener is invalid".to_owned() }];
    listener.is_closed = true;
    listener
}

/// Those of the `closed` listeners whose names a less specific one would otherwise serve, without their policies.
pub(super) fn covered(closed: impl Iterator<Item = Listener>, open: &[Listener]) -> Vec<Listener> {
    let protocols: BTreeMap<_, _> = open.iter().map(|it| ((it.port, it.hostname.clone()), it.protocol)).collect();
    let fitted = |mut listener: Listener| {
        let protocol = hostname::wider(&listener.hostname).find_map(|name| protocols.get(&(listener.port, name)));
        match protocol? {
            ListenerProtocol::Tcp => return None,
            ListenerProtocol::Http => listener.protocol = ListenerProtocol::Http,
            _ => {}
        }
        Some(listener)
    };
    closed.filter(|it| !protocols.contains_key(&(it.port, it.hostname.clone()))).filter_map(fitted).collect()
}

/// Sets [`ListenerState::overlaps`].
pub(crate) fn mark(mut listeners: Vec<&mut ListenerState>) {
    listeners.retain(|it| it.has_tls && it.rejection.is_none());
    let key = |it: &ListenerState| (it.section.port, it.section.hostname.clone());
    let all: BTreeSet<_> = listeners.iter().map(|it| key(it)).collect();
    let mut overlapping = BTreeSet::new();
    for (port, name) in &all {
        for wider in hostname::wider(name).map(|it| (*port, it)).filter(|it| all.contains(it)) {
            overlapping.extend([wider, (*port, name.clone())]);
        }
    }
    listeners.into_iter().for_each(|it| it.overlaps = overlapping.contains(&key(it)));
}
