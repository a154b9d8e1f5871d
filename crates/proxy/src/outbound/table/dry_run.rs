//! Which rule a request or connection would get, found by the code that serves it.

use std::collections::BTreeMap;

use hyper::http::request::Parts;
use lictor_route_table as model;

use super::hosts::Hosts;
use super::places;
use crate::outbound::index::Index;
use crate::outbound::route::{Candidate, Route};

/// The offsets of the route and its rule that a request to `listener` matches. `head` has a path and a `Host`.
pub fn find_rule(routes: &[model::Route], listener: &str, head: &Parts) -> Option<(usize, usize)> {
    let hosts = hosts(routes, listener);
    let matched = hosts.for_request(&head.clone().into())?;
    Some((offset(routes, matched)?, matched.position.0 as usize))
}

/// The offset of the TLSRoute or TCPRoute that a connection to `listener` gets. `server_name` is empty without SNI.
pub fn find_stream(routes: &[model::Route], listener: &str, server_name: &str) -> Option<usize> {
    offset(routes, hosts(routes, listener).for_connection(Some(server_name))?)
}

fn offset(routes: &[model::Route], matched: &Candidate) -> Option<usize> {
    routes.iter().position(|it| *it.id == *matched.route.id)
}

fn hosts(routes: &[model::Route], listener: &str) -> Hosts {
    let mut candidates = BTreeMap::<String, Vec<Candidate>>::new();
    for route in routes {
        // Filters choose no rule, and some need a running proxy to compile.
        let mut bare = route.clone();
        for rule in &mut bare.rules {
            (rule.filters, rule.backends) = (Vec::new(), Vec::new());
        }
        let route = Route::compile(&bare, None, None);
        for (_, hostname) in places(&route).into_iter().filter(|(name, _)| name == listener) {
            candidates.entry(hostname).or_default().extend(route.candidates());
        }
    }
    let mut hosts = Hosts::default();
    for (hostname, candidates) in candidates {
        hosts.set(&hostname, Index::of(candidates));
    }
    hosts
}
