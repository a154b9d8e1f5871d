//! Writes and reads of config entries.
//!
//! Invariants
//! - Stored entries are valid both individually and together. A write or delete that would break a chain is rejected.
//! - Writing an identical entry is a no-op and wakes no watches.

use std::collections::BTreeSet;
use std::sync::Arc;

use lictor_types::command::Effect;
use lictor_types::config_entry::{ConfigEntryDelete, ConfigEntryKey, ConfigEntrySet, ConfigKind};
use lictor_types::gateway::{KIND_INGRESS_GATEWAY, KIND_TERMINATING_GATEWAY};
use lictor_types::intention::WILDCARD;
use lictor_types::policy::{Body, MutualTlsMode, ServiceDefaults, ServiceResolver};
use lictor_types::{Access, Answer, ApiError, Command, Index, Requirement, Resource, permissive};

use crate::access::Rules;
use crate::changes::{Commit, Table};
use crate::query::Filter;
use crate::store::Store;
use crate::tables::Key;
use crate::tables::config_entries::{ConfigEntries, Row, config_key};
use crate::virtual_addresses::addressed_by;

/// The watch key, beside those of the kinds, of the `service-defaults` that have a destination.
pub(crate) const DESTINATIONS: &str = "destinations";
use crate::{chain, re2};

/// The permission needed to read an entry. `None` if every caller may read it.
pub(crate) fn need_to_read(kind: ConfigKind, name: &str) -> Option<Requirement> {
    use ConfigKind as Kind;
    match kind {
        Kind::ProxyDefaults | Kind::Mesh => None,
        Kind::ServiceDefaults
        | Kind::ServiceResolver
        | Kind::ServiceSplitter
        | Kind::ServiceRouter
        | Kind::IngressGateway
        | Kind::TerminatingGateway
        | Kind::ApiGateway
        | Kind::BoundApiGateway => Some(Requirement::read(Resource::Service, name)),
        Kind::ExportedServices
        | Kind::HttpRoute
        | Kind::TcpRoute
        | Kind::InlineCertificate
        | Kind::FileSystemCertificate => Some(Requirement::read(Resource::Mesh, "")),
        // Proxies need these, so write on any service also grants read.
        Kind::JwtProvider => Some(Requirement::read(Resource::Mesh, kind.as_str())),
    }
}

/// The permission needed to read one entry.
pub(crate) fn needs_of_read(key: &ConfigEntryKey) -> Option<Requirement> {
    need_to_read(key.kind, &key.name)
}

/// Whether the caller may read an entry.
fn may_read(rules: &Rules, kind: ConfigKind, name: &str) -> bool {
    need_to_read(kind, name).is_none_or(|need| rules.permits(need.resource, &need.name, Access::Read))
}

fn needs_of_change(kind: ConfigKind, name: &str) -> Result<Requirement, ApiError> {
    match kind {
        ConfigKind::ServiceDefaults
        | ConfigKind::ServiceResolver
        | ConfigKind::ServiceSplitter
        | ConfigKind::ServiceRouter => Ok(Requirement::write(Resource::Service, name)),
        ConfigKind::BoundApiGateway => Err(ApiError::permission_denied("only writeable by controller")),
        _ => Ok(Requirement::write(Resource::Mesh, "")),
    }
}

/// Whether a `service-defaults` entry can embed code for Envoy. As in Consul, that requires the mesh permission too.
fn uses_escape_hatch(defaults: &ServiceDefaults) -> bool {
    let mut upstreams = defaults.upstream_config.iter().flat_map(|all| all.overrides.iter().chain(&all.defaults));
    let mut extensions = defaults.envoy_extensions.iter();

    upstreams.any(|upstream| !upstream.envoy_listener_json.is_empty() || !upstream.envoy_cluster_json.is_empty())
        || extensions.any(|extension| matches!(extension.name.as_str(), "builtin/lua" | "builtin/wasm"))
}

/// Validates an entry and returns the permissions needed to write it. Routing to other services requires read on them.
pub(crate) fn needs_of_set(what: &ConfigEntrySet) -> Result<Vec<Requirement>, ApiError> {
    let entry = &what.entry;
    let mut needs = vec![needs_of_change(entry.kind, &entry.name)?];
    entry.admit().map_err(ApiError::failed)?;

    let body = entry.decode_body().map_err(|error| ApiError::failed(error.to_string()))?;
    match &body {
        Body::ServiceRouter(router) => re2::check_routes(router)?,
        Body::ServiceResolver(resolver) => check_subset_cost(resolver)?,
        _ => {}
    }

    if matches!(&body, Body::ServiceDefaults(defaults) if uses_escape_hatch(defaults)) || permissive::is_exempt(entry) {
        needs.push(Requirement::write(Resource::Mesh, ""));
    }
    if entry.kind.is_of_chain() {
        let others = chain::referenced(&body).into_iter().filter(|other| !other.eq_ignore_ascii_case(&entry.name));
        needs.extend(others.map(|other| Requirement::read(Resource::Service, other)));
    }
    Ok(needs)
}

pub(crate) fn needs_of_delete(what: &ConfigEntryDelete) -> Result<Vec<Requirement>, ApiError> {
    Ok(vec![needs_of_change(what.key.kind, &what.key.name)?])
}

/// Permissive mTLS must first be allowed mesh-wide.
fn check_permissive(entries: &ConfigEntries, row: &Row) -> Result<(), ApiError> {
    let mode = match &row.body {
        Body::ServiceDefaults(defaults) => &defaults.mutual_tls_mode,
        Body::ProxyDefaults(defaults) => &defaults.mutual_tls_mode,
        _ => return Ok(()),
    };

    let is_allowed = entries.mesh().is_some_and(|mesh| mesh.allow_enabling_permissive_mutual_tls);
    if *mode != MutualTlsMode::Permissive || is_allowed || permissive::is_exempt(&row.entry) {
        return Ok(());
    }
    Err(ApiError::failed(
        "cannot set MutualTLSMode=permissive because AllowEnablingPermissiveMutualTLS=false in the mesh config entry",
    ))
}

/// Every server compiles the subsets' filters when it applies the entry, so they share one budget.
fn check_subset_cost(resolver: &ServiceResolver) -> Result<(), ApiError> {
    let mut budget = lictor_regex::Budget::default();
    resolver.each_subset().try_for_each(|(name, subset)| {
        lictor_filter::charge(&subset.filter, &mut budget).map_err(|error| {
            ApiError::failed(format!("Filter for subset {name:?} is not a valid expression: {}", error.problem()))
        })
    })
}

/// Checks that each subset's filter is a valid expression over service instances.
fn check_subsets(resolver: &ServiceResolver) -> Result<(), ApiError> {
    for (name, subset) in resolver.each_subset() {
        let text = subset.filter.as_str();
        if text.is_empty() {
            continue;
        }
        lictor_filter::Filter::compile_committed(text, lictor_filter::rows::check_service_node).map_err(|error| {
            ApiError::failed(format!("Filter for subset {name:?} is not a valid expression: {}", error.problem()))
        })?;
    }
    Ok(())
}

impl Store {
    /// Whether the config entry that `command` sets is there already.
    pub fn has_config_entry_of(&self, command: &Command) -> bool {
        match command {
            Command::ConfigEntrySet(it) => self.config_entries.get(it.entry.kind, &it.entry.name).is_some(),
            Command::IntentionsSet(it) => self.intentions.get(&it.entry.name).is_some(),
            _ => false,
        }
    }

    /// Whether an entry is stored that only servers with [`permissive::FEATURE`] are sure to accept.
    #[doc(hidden)]
    pub fn has_exempt_permissive_entry(&self) -> bool {
        self.config_entries.of_kind(ConfigKind::ServiceDefaults).any(|row| permissive::is_exempt(&row.entry))
    }

    pub(crate) fn set_config_entry(&mut self, commit: &mut Commit, what: &ConfigEntrySet) -> Result<Effect, ApiError> {
        let kind = what.entry.kind;
        let name = what.entry.name.as_str();
        what.entry.validate().map_err(ApiError::failed)?;
        let mut row = Row::new(what.entry.clone());
        row.view().map_or(Ok(()), check_subsets)?;

        let old = self.config_entries.row(kind, name).cloned();
        let stored = old.as_ref().map(|old| old.entry.modify_index).unwrap_or_default();
        if what.cas.is_some_and(|expected| expected != stored) {
            return Ok(Effect::NotApplied);
        }

        row.entry.create_index = old.as_ref().map_or(commit.made, |old| old.entry.create_index);
        row.entry.modify_index = stored;
        if old.as_ref().is_some_and(|old| old.entry == row.entry) {
            return Ok(Effect::Applied);
        }

        row.entry.modify_index = commit.at;
        check_permissive(&self.config_entries, &row)?;
        self.check_virtual_room_for(&row)?;
        let has = addressed_by(&row);
        let mut after = self.config_entries.clone();
        after.insert(Arc::new(row));
        chain::check(&after, &self.intentions, kind, name).map_err(ApiError::failed)?;

        self.config_entries = after;
        let had = old.map(|old| addressed_by(&old)).unwrap_or_default();
        self.config_entry_changed(commit, kind, name, &had, &has, true);
        Ok(Effect::Applied)
    }

    pub(crate) fn delete_config_entry(
        &mut self,
        commit: &mut Commit,
        what: &ConfigEntryDelete,
    ) -> Result<Effect, ApiError> {
        let ConfigEntryKey { kind, name } = &what.key;
        let Some(old) = self.config_entries.row(*kind, name).cloned() else {
            let is_as_expected = what.cas.is_none_or(|expected| expected == Index(0));
            return Ok(if is_as_expected { Effect::Applied } else { Effect::NotApplied });
        };
        if what.cas.is_some_and(|expected| expected != old.entry.modify_index) {
            return Ok(Effect::NotApplied);
        }
        let mut after = self.config_entries.clone();
        after.remove(*kind, name);
        chain::check(&after, &self.intentions, *kind, name).map_err(ApiError::failed)?;
        self.config_entries = after;
        self.config_entry_changed(commit, *kind, name, &addressed_by(&old), &BTreeSet::new(), false);
        Ok(Effect::Applied)
    }

    /// Updates the indexes, watches and virtual IPs that depend on an entry.
    fn config_entry_changed(
        &mut self,
        commit: &mut Commit,
        kind: ConfigKind,
        name: &str,
        had: &BTreeSet<String>,
        has: &BTreeSet<String>,
        exists: bool,
    ) {
        let key = config_key(kind, name);
        if exists {
            self.indexes.changed(commit, Table::ConfigEntries, key);
        } else {
            self.indexes.removed(commit, Table::ConfigEntries, key);
        }
        self.indexes.settled(commit, Table::ConfigKinds, Key::from(kind.as_str()), true);
        // Of the `service-defaults`, only destinations have a virtual IP.
        if kind == ConfigKind::ServiceDefaults && !(had.is_empty() && has.is_empty()) {
            commit.touch(Table::ConfigKinds, Key::from(DESTINATIONS));
        }
        if matches!(kind, ConfigKind::TerminatingGateway | ConfigKind::IngressGateway) {
            commit.touch(Table::Gateways, Key::from(name.to_ascii_lowercase()));
        }
        // The queries for a service do not watch a gateway until it fronts that service.
        if kind == ConfigKind::TerminatingGateway {
            has.difference(had).for_each(|service| commit.touch(Table::Connect, Key::from(service.as_str())));
            if self.links_all_services(name) {
                commit.touch(Table::Gateways, Key::from(WILDCARD));
            }
        }
        for service in has.difference(had) {
            self.assign_virtual_address(commit, service, service);
        }
        for service in had.difference(has) {
            self.release_virtual_address(commit, service);
        }
    }

    pub(crate) fn config_entry(&self, key: &ConfigEntryKey) -> (Index, Answer) {
        let entry = self.config_entries.get(key.kind, &key.name);
        let index = self.config_entries.index_of(key.kind, &key.name, &self.indexes);
        (index, Answer::ConfigEntry(entry.map(|entry| Box::new(entry.clone()))))
    }

    pub(crate) fn all_config_entries(&self, filter: &mut Filter<'_>, kind: ConfigKind) -> (Index, Answer) {
        let mut left_out = false;
        let entries = self.config_entries.of_kind(kind).map(|row| &row.entry).filter(|entry| {
            let may = may_read(filter.rules, kind, &entry.name);
            left_out |= !may;
            may
        });
        let entries = entries.cloned().collect();
        filter.filtered |= left_out;
        (self.config_kind_index(kind), Answer::ConfigEntries(entries))
    }

    /// The index of the last change to any entry of a kind.
    pub(crate) fn config_kind_index(&self, kind: ConfigKind) -> Index {
        self.indexes.of_key(Table::ConfigKinds, Key::from(kind.as_str()))
    }
}

/// Whether this kind of gateway is linked to services by a config entry.
pub(crate) fn is_linking_gateway(kind: &str) -> bool {
    matches!(kind, KIND_TERMINATING_GATEWAY | KIND_INGRESS_GATEWAY)
}
