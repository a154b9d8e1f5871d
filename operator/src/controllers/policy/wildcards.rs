//! Expands `NAMESPACE_*` in intentions, for servers that cannot store it. Pure.
//!
//! The entry of a destination merges two resources: the one that names it, and the one for all of its namespace. As in
//! Consul, the more specific destination decides first, then the more specific source. The servers apply the entry of the
//! destination `*` last.
//!
//! Invariant
//! - The description of an expanded source ends with the pair that it comes from, as `[shop_* => shop_api]`. So the last
//!   good sources of each resource can be read back from the entry, while the other resource changes.

use std::collections::{BTreeMap, BTreeSet};

use lictor_types::SourceIntention;
use lictor_types::intention::WILDCARD;
pub(super) use lictor_types::namespace_wildcard::namespace_of;
use lictor_types::namespace_wildcard::{NAMESPACE_META, describe};
use lictor_types::namespaced::{join, split};

use super::authorize::{Owners, is_outside};
use super::entry::{intentions_json, sources_json};
use super::normalized::IntentionsBody;
use super::resource::{Problem, Reason, Resource};

/// The sources that one resource gives to its destination.
#[derive(Clone, Debug, Default)]
pub(super) struct Sources {
    /// A name, `NAMESPACE_*` or `*`, in lower case.
    destination: String,
    /// By such a name.
    sources: BTreeMap<String, SourceIntention>,
}

/// The names in an intention that match the lower-case `name`, the most specific first.
pub(crate) fn patterns(name: &str) -> Vec<String> {
    let mut patterns = vec![name.to_owned()];
    patterns.extend(split(name).map(|(namespace, _)| join(namespace, WILDCARD)));
    patterns.push(WILDCARD.to_owned());
    patterns.dedup();
    patterns
}

/// Whether `pattern`, a name in an intention, matches the lower-case `name`.
pub(super) fn matches(pattern: &str, name: &str) -> bool {
    patterns(name).iter().any(|matching| matching == pattern)
}

/// Whether the normalized intentions `body` may contain `NAMESPACE_*`, without parsing it.
pub(super) fn may_occur_in(body: &str) -> bool {
    body.contains("_*")
}

/// Those of `services` that are in `namespace`.
pub(super) fn in_namespace<'a>(services: &'a BTreeSet<String>, namespace: &str) -> impl Iterator<Item = &'a String> {
    let prefix = join(namespace, "");
    services.range(prefix.clone()..).take_while(move |name| name.starts_with(&prefix))
}

/// The normalized JSON of the merged sources, or `None` if there are none. `resources` has the most specific first.
pub(super) fn merge(
    destination: &str,
    resources: &[&Sources],
    services: &BTreeSet<String>,
    owners: &Owners,
) -> Option<String> {
    let mut callers: BTreeSet<&String> = BTreeSet::new();
    for pattern in resources.iter().flat_map(|resource| resource.sources.keys()) {
        match namespace_of(pattern) {
            Some(namespace) => callers.extend(in_namespace(services, namespace)),
            None => drop(callers.insert(pattern)),
        }
    }
    let decide = |caller: &String| {
        let mut patterns = patterns(caller);
        patterns.retain(|pattern| namespace_of(pattern).is_none() || !is_outside(owners, caller));
        let (resource, (pattern, source)) = resources.iter().find_map(|resource| {
            Some((resource, patterns.iter().find_map(|pattern| resource.sources.get_key_value(pattern))?))
        })?;
        let mut source = source.clone();
        if pattern == WILDCARD && caller != WILDCARD {
            // The entry's own source `*` decides the same.
            return None;
        }
        if pattern != caller || namespace_of(&resource.destination).is_some() {
            source.description = describe(&source.description, pattern, &resource.destination);
            source.name.clone_from(caller);
        }
        Some(source)
    };
    let merged: Vec<_> = callers.into_iter().filter_map(decide).collect();
    (!merged.is_empty()).then(|| sources_json(destination, merged))
}

/// The `Enforced` condition of a resource whose wildcard leaves out a machine's service that it seems to match.
pub(super) fn check_coverage(resource: &Resource, owners: &Owners) -> Result<(), Problem> {
    let Some(written) = resource.body().filter(|body| may_occur_in(body)).map(Sources::of) else { return Ok(()) };
    for namespace in written.sources.keys().chain([&written.destination]).filter_map(|name| namespace_of(name)) {
        let prefix = join(namespace, "");
        let mut names = owners.range(prefix.clone()..).map(|(name, _)| name).take_while(|it| it.starts_with(&prefix));
        if let Some(name) = names.find(|name| is_outside(owners, name)) {
            let message = format!(
                "the wildcard of {namespace} does not apply to {name:?}, which is registered outside Kubernetes: give its \
                 instances the meta {NAMESPACE_META}={namespace} to include it, or else rename it"
            );
            return Err(Problem::new(Reason::OutsideService, message));
        }
    }
    Ok(())
}

/// The services that a stored entry has only because a wildcard matched them.
pub(super) fn expanded_services(stored: &str) -> Vec<String> {
    let IntentionsBody { name, sources, .. } = IntentionsBody::parse(stored);
    let origins: Vec<_> = sources.iter().map(|source| (source, origin(source, &name))).collect();
    let is_expanded = !origins.is_empty() && origins.iter().all(|(_, it)| namespace_of(&it.destination).is_some());
    let callers = origins.iter().filter(|(_, origin)| namespace_of(&origin.source).is_some());
    let names = callers.map(|(source, _)| source.name.clone()).chain(is_expanded.then_some(name));
    names.filter(|name| namespace_of(name).is_none()).collect()
}

impl Sources {
    /// Reads the body of a valid resource.
    pub(super) fn of(body: &str) -> Self {
        let IntentionsBody { name, sources, .. } = IntentionsBody::parse(body);
        let sources = sources.into_iter().map(|source| (source.name.to_ascii_lowercase(), source));
        Self { destination: name.to_ascii_lowercase(), sources: sources.collect() }
    }

    /// The normalized entry with these sources as they are, or `None` if there are none.
    pub(super) fn unexpanded(&self) -> Option<String> {
        let sources = sources_json(&self.destination, self.sources.values().cloned().collect());
        (!self.sources.is_empty()).then(|| intentions_json(&self.destination, &sources))
    }

    /// Reads back what the resource with this `destination` gave to all these entries. One alone can lack sources that its
    /// own resource overrides.
    pub(super) fn recover_all<'a>(stored: impl Iterator<Item = &'a str>, destination: &str) -> Self {
        let recovered = stored.filter_map(|body| Self::recover(body, destination));
        Self { destination: destination.to_owned(), sources: recovered.flat_map(|entry| entry.sources).collect() }
    }

    /// Reads back what the resource with this `destination` gave to a stored entry. `None` if that is nothing.
    pub(super) fn recover(stored: &str, destination: &str) -> Option<Self> {
        let IntentionsBody { name, sources: merged, .. } = IntentionsBody::parse(stored);
        let mut sources = BTreeMap::new();
        for mut source in merged {
            let origin = origin(&source, &name);
            if origin.destination == destination {
                source.description.truncate(origin.description_bytes);
                if namespace_of(&origin.source).is_some() {
                    source.name.clone_from(&origin.source);
                }
                sources.insert(origin.source, source);
            }
        }
        (!sources.is_empty()).then(|| Self { destination: destination.to_owned(), sources })
    }
}

/// What a stored source was written as.
pub(crate) struct Origin {
    pub source: String,
    pub destination: String,
    /// The length of the user's description.
    description_bytes: usize,
}

pub(crate) fn origin(source: &SourceIntention, destination: &str) -> Origin {
    let (name, destination) = (source.name.to_ascii_lowercase(), destination.to_ascii_lowercase());
    let marked = || {
        let (description, pair) = source.description.strip_suffix(']')?.rsplit_once('[')?;
        let (from, to) = pair.split_once(" => ")?;
        let has_wildcard = namespace_of(from).or(namespace_of(to)).is_some();
        (has_wildcard && matches(from, &name) && matches(to, &destination)).then(|| Origin {
            source: from.to_owned(),
            destination: to.to_owned(),
            description_bytes: description.strip_suffix(' ').unwrap_or(description).len(),
        })
    };
    marked().unwrap_or(Origin { source: name, destination, description_bytes: source.description.len() })
}
