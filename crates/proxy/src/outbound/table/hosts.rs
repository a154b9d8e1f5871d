//! The indexes of one listener, by hostname.

use std::borrow::Cow;
use std::collections::HashMap;

use hyper::header::HOST;

use crate::head::{Head, Value};
use crate::outbound::index::Index;
use crate::outbound::route::Candidate;

/// The longest DNS name. It bounds the lookups for one request.
const NAME_MAX: usize = 253;

#[derive(Default)]
pub(super) struct Hosts {
    exact: HashMap<Box<str>, Index>,
    /// `*.example.com` under `example.com`.
    suffixes: HashMap<Box<str>, Index>,
    /// `web.ingress.*` under `web.ingress`.
    prefixes: HashMap<Box<str>, Index>,
    any: Index,
}

impl Hosts {
    pub(super) fn is_empty(&self) -> bool {
        !self.has_names() && self.any.candidates().is_empty()
    }

    /// The index of exactly this `hostname` of a route.
    pub(super) fn get(&self, hostname: &str) -> Option<&Index> {
        match (hostname.strip_prefix("*."), hostname.strip_suffix(".*")) {
            (Some(suffix), _) => self.suffixes.get(suffix),
            (None, Some(prefix)) => self.prefixes.get(prefix),
            (None, None) if hostname.is_empty() => Some(&self.any),
            (None, None) => self.exact.get(hostname),
        }
    }

    /// Replaces the index of `hostname`, and returns the old one.
    pub(super) fn set(&mut self, hostname: &str, index: Index) -> Option<Index> {
        let (map, key) = match (hostname.strip_prefix("*."), hostname.strip_suffix(".*")) {
            (Some(suffix), _) => (&mut self.suffixes, suffix),
            (None, Some(prefix)) => (&mut self.prefixes, prefix),
            (None, None) if hostname.is_empty() => return Some(std::mem::replace(&mut self.any, index)),
            (None, None) => (&mut self.exact, hostname),
        };
        if index.candidates().is_empty() { map.remove(key) } else { map.insert(key.into(), index) }
    }

    /// The rule for a request in the shared form.
    pub(super) fn for_request(&self, head: &Head) -> Option<&Candidate> {
        let host = || {
            let host = head.headers.get(HOST).and_then(Value::to_str).unwrap_or_default();
            host.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')).map_or(host, |(name, _)| name)
        };
        self.find(host, |index| index.find(head).map(|at| &index.candidates()[at]))
    }

    /// The rule for a connection.
    pub(super) fn for_connection(&self, server_name: Option<&str>) -> Option<&Candidate> {
        self.find(|| server_name.unwrap_or_default(), |index| index.candidates().first())
    }

    fn has_names(&self) -> bool {
        !(self.exact.is_empty() && self.suffixes.is_empty() && self.prefixes.is_empty())
    }

    /// The first result of `search` in the indexes that cover `name`, from the most specific hostname to the least.
    fn find<'a, 'n>(
        &'a self,
        name: impl FnOnce() -> &'n str,
        search: impl Fn(&'a Index) -> Option<&'a Candidate>,
    ) -> Option<&'a Candidate> {
        let name = self.has_names().then(name).map(|it| it.strip_suffix('.').unwrap_or(it));
        let Some(name) = name.filter(|it| it.len() <= NAME_MAX) else { return search(&self.any) };
        let has_uppercase = name.bytes().any(|it| it.is_ascii_uppercase());
        let name = if has_uppercase { Cow::Owned(name.to_ascii_lowercase()) } else { Cow::Borrowed(name) };
        // A wildcard stands for at least one character.
        let dots = || name.match_indices('.').map(|(at, _)| at).filter(|at| *at > 0 && at + 1 < name.len());
        let suffixes = dots().filter_map(|at| self.suffixes.get(&name[at + 1..]));
        let prefixes = dots().rev().filter_map(|at| self.prefixes.get(&name[..at]));
        let mut indexes = self.exact.get(&*name).into_iter().chain(suffixes).chain(prefixes).chain([&self.any]);
        indexes.find_map(search)
    }
}
