//! The permissions that each command and query requires.
//!
//! A registration that replaces a row of another service or node also requires permission on that service or node.

use lictor_types::query::{IntentionMatch, IntentionQuery};
use lictor_types::service::KIND_CONNECT_PROXY;
use lictor_types::{
    ApiError, Command, Deregistration, HealthCheck, KvVerb, Query, Registration, Requirement, Resource,
};

use crate::access::Rules;
use crate::store::Store;
use crate::tables::nodes::node_key;
use crate::{acl, config_entry, prepared_query, re2};

/// The permissions that `command` requires, given the current rows.
pub(crate) fn needs_of_command(store: &Store, rules: &Rules, command: &Command) -> Result<Vec<Requirement>, ApiError> {
    Ok(match command {
        Command::Register(registration) => needs_of_registration(store, registration)?,
        Command::Deregister(what) => vec![needs_of_deregistration(store, |need| rules.allows(need), what)],
        Command::Kv(kv) => {
            let resource = if kv.verb == KvVerb::DeleteTree { Resource::KeyPrefix } else { Resource::Key };
            vec![Requirement::write(resource, kv.key.as_str())]
        }
        Command::IntentionsSet(it) => {
            it.entry.sources.iter().try_for_each(re2::check_source)?;
            vec![Requirement::write(Resource::Intention, it.entry.name.as_str())]
        }
        Command::IntentionsDelete(it) => vec![Requirement::write(Resource::Intention, it.name.as_str())],
        Command::IntentionUpsert(it) => {
            re2::check_source(&it.source)?;
            vec![Requirement::write(Resource::Intention, it.destination.as_str())]
        }
        Command::IntentionDelete(it) => vec![Requirement::write(Resource::Intention, it.destination.as_str())],
        Command::AuthorityConfigure(_) | Command::AutopilotSet(_) => {
            vec![Requirement::write(Resource::Operator, "")]
        }
        Command::SessionCreate(session) => vec![Requirement::write(Resource::Session, session.node.as_str())],
        Command::SessionCreateWithin(it) => vec![Requirement::write(Resource::Session, it.session.node.as_str())],
        // Destroying a missing session needs no permission.
        Command::SessionDestroy(what) => store
            .session(&what.id)
            .map(|session| Requirement::write(Resource::Session, session.node.as_str()))
            .into_iter()
            .collect(),
        // Authorized per operation, with denials reported in the result.
        Command::Transaction(_) => Vec::new(),
        Command::PreparedQuerySet(it) => prepared_query::needs_of_set(store, it)?,
        Command::PreparedQueryDelete(it) => prepared_query::needs_of_delete(store, it)?,
        Command::ConfigEntrySet(it) => config_entry::needs_of_set(it)?,
        Command::ConfigEntryDelete(it) => config_entry::needs_of_delete(it)?,
        Command::VirtualAddressesSet(_) => vec![Requirement::write(Resource::Mesh, "")],
        Command::AclSet(it) => acl::needs_of_set(store, it)?,
        Command::AclDelete(it) => acl::needs_of_delete(rules, it)?,
        Command::SessionsExpire(_)
        | Command::JoinTokenUse(_)
        | Command::ClusterInitialize(_)
        | Command::AuthorityInitialize(_)
        | Command::AuthorityReplace(_)
        | Command::ServiceClaim(_)
        | Command::ServiceRelease(_)
        | Command::ServerRemoved(_)
        | Command::CoordinatesSet(_)
        | Command::RegisterWithin(_)
        | Command::NodeLogin(_)
        | Command::LoginRenew(_)
        | Command::RestorePart(_)
        | Command::RestoreCommit(_)
        | Command::RestoreAbort(_)
        | Command::TokenSet(_)
        | Command::TokenDelete(_)
        | Command::JoinTokenSet(_)
        | Command::AclBootstrap(_)
        | Command::StateCompare => {
            return Err(ApiError::permission_denied("only the leader may issue this command"));
        }
    })
}

/// The permission that `query` requires up front. Most queries are filtered row by row instead.
pub(crate) fn needs_of_query(query: &Query) -> Option<Requirement> {
    match query {
        Query::Selected(it) => needs_of_query(&it.query),
        Query::KvGet(key) => Some(Requirement::read(Resource::Key, key.as_str())),
        Query::IntentionExact(IntentionQuery { destination: name, .. })
        | Query::IntentionMatch(IntentionMatch { name, .. })
        | Query::ServiceIntentions(name) => Some(Requirement::read(Resource::Intention, name.as_str())),
        Query::IntentionCheck(it) => Some(Requirement::read(Resource::Service, it.destination.as_str())),
        Query::AuthoritySettings | Query::Autopilot => Some(Requirement::read(Resource::Operator, "")),
        Query::ConfigEntry(key) => config_entry::needs_of_read(key),
        Query::VirtualAddress(name) => Some(Requirement::read(Resource::Service, name.as_str())),
        Query::Completed(service) => Some(Requirement::read(Resource::Service, service.name.as_str())),
        Query::DiscoveryChain(it) => Some(Requirement::read(Resource::Service, it.service.as_str())),
        Query::Acl(it) => acl::needs_of_query(it),
        Query::ExportedServices => Some(Requirement::read(Resource::Mesh, "")),
        Query::AddressNames(_)
        | Query::AddressTable(_)
        | Query::PodAt(_)
        | Query::KvList(_)
        | Query::KvKeys(_)
        | Query::Nodes(_)
        | Query::Node(_)
        | Query::Services(_)
        | Query::ServiceNodes(_)
        | Query::NodeServices(_)
        | Query::Overview(_)
        | Query::HealthService(_)
        | Query::HealthSample(_)
        | Query::HealthNode(_)
        | Query::HealthChecks(_)
        | Query::HealthState(_)
        | Query::CaRoots
        | Query::Coordinates
        | Query::CoordinatesOf(_)
        | Query::Intentions
        | Query::Session(_)
        | Query::NodeSessions(_)
        | Query::Sessions
        | Query::Transaction(_)
        | Query::ServiceIntentionsList
        | Query::ConfigEntries(_)
        | Query::VirtualAddresses
        | Query::GatewayServices(_)
        | Query::HealthIngress(_)
        | Query::PreparedQuery(_)
        | Query::PreparedQueries
        | Query::PreparedQueryExplain(_)
        | Query::PreparedQueryExecute(_) => None,
    }
}

/// Write on a node permits deregistering anything on it. Agents need this to clean up services whose token they do not
/// have.
pub(crate) fn needs_of_deregistration(
    store: &Store,
    allows: impl Fn(&Requirement) -> bool,
    what: &Deregistration,
) -> Requirement {
    let node = Requirement::write(Resource::Node, what.node.as_str());
    match store.service_behind(what) {
        Some(service) if !service.is_empty() && !allows(&node) => Requirement::write(Resource::Service, service),
        _ => node,
    }
}

/// The permissions that a registration requires, given the current rows.
pub(crate) fn needs_of_registration(store: &Store, registration: &Registration) -> Result<Vec<Requirement>, ApiError> {
    let key = node_key(&registration.node);
    let mut needs = Vec::new();
    if store.node_after(registration).is_some() {
        needs.push(Requirement::write(Resource::Node, registration.node.as_str()));
        if let Some(renamed) = store.renamed_by(registration) {
            needs.push(Requirement::write(Resource::Node, renamed.name.as_str()));
        }
    }
    if let Some(service) = &registration.service {
        needs.push(Requirement::write(Resource::Service, service.name.as_str()));
        if service.kind == KIND_CONNECT_PROXY {
            needs.push(Requirement::write(Resource::Service, service.proxy.destination_service_name.as_str()));
        }
        if service.proxy.speaks_to_envoy() {
            needs.push(Requirement::write(Resource::Mesh, ""));
        }
        if let Some(old) = store.services.get(&key, service.id_text()).filter(|old| old.name != service.name) {
            needs.push(Requirement::write(Resource::Service, old.name.as_str()));
        }
    }
    for check in registration.check.iter().chain(&registration.checks) {
        needs_of_check(store, registration, check, &mut needs)?;
    }
    needs.dedup();
    Ok(needs)
}

fn needs_of_check(
    store: &Store,
    registration: &Registration,
    check: &HealthCheck,
    needs: &mut Vec<Requirement>,
) -> Result<(), ApiError> {
    let key = node_key(&registration.node);
    let node = || Requirement::write(Resource::Node, registration.node.as_str());
    let id = check.check_id.as_ref().map_or(check.name.as_str(), |id| id.as_str());
    if check.service_id.is_empty() {
        needs.push(node());
    } else {
        let service = match &registration.service {
            Some(service) if service.id_text() == check.service_id => Some(service.name.as_str()),
            _ => store.services.get(&key, &check.service_id).map(|service| service.name.as_str()),
        };
        let Some(service) = service else {
            return Err(ApiError::failed(format!("Unknown service ID '{}' for check ID '{id}'", check.service_id)));
        };
        needs.push(Requirement::write(Resource::Service, service));
    }
    if let Some(old) = store.checks.get(&key, id).filter(|old| old.service_id != check.service_id) {
        needs.push(if old.service_id.is_empty() {
            node()
        } else {
            Requirement::write(Resource::Service, old.service_name.as_str())
        });
    }
    Ok(())
}
