//! The authorizer: resolves a caller's permissions and is the only source of [`Authorized`] values.
//!
//! Invariants
//! - Raft proposals take an `Authorized<Command>` and reads take an `Authorized<Query>`. Their fields are private to
//!   this file, so no path to the state bypasses authorization.
//! - With ACLs disabled, the same authorizer grants everything. There is no second code path.
//! - Authorization is a pure function of a snapshot. It runs for every command, on the leader just before the proposal,
//!   and whenever a blocking query wakes.

mod audience;
mod grant;
mod login_token;
mod lost_writes;
pub(crate) mod reserved_keys;
mod version;
mod viewer;

use std::sync::Arc;

use lictor_peering::SetIntentions;
use lictor_types::command::{BoundedRegistration, Effect, IntentionsSet};
use lictor_types::query::KeysQuery;
use lictor_types::route_table::{Scope, ScopeOwner};
use lictor_types::session::SessionDestroy;
use lictor_types::token::ANONYMOUS_ACCESSOR;
use lictor_types::{Access, ApiError, Command, Query, Requirement, Resource, Timestamp, Token, Transaction};

use crate::authorize::{needs_of_command, needs_of_query};
use crate::extension::ExtendedChange;
use crate::prepared_query;
use crate::store::Store;
use crate::transaction::{TransactionGrants, filter_results};
pub use audience::Audience;
use grant::Grant;
pub use login_token::RESTRICTED_LOGIN;
#[doc(hidden)]
pub use reserved_keys::Rewrite;
#[doc(hidden)]
pub use version::AclVersion;

#[doc(hidden)]
pub use crate::compat::access::*;

/// A command or query that has passed authorization.
#[derive(Debug)]
pub struct Authorized<T> {
    value: T,
    rules: Rules,
}

impl<T> Authorized<T> {
    /// Authorizes an operation that a server initiates itself.
    pub fn system(task: LeaderTask, value: T) -> Self {
        Self { value, rules: Rules { caller: Caller::Task(task), grant: Grant::Everything } }
    }

    /// The authorized value.
    pub fn get(&self) -> &T {
        &self.value
    }

    /// Unwraps the authorized value.
    pub fn into_inner(self) -> T {
        self.value
    }

    /// The caller's permissions.
    #[doc(hidden)]
    pub fn rules(&self) -> &Rules {
        &self.rules
    }

    /// The task, if a server has initiated it.
    #[doc(hidden)]
    pub fn task(&self) -> Option<LeaderTask> {
        if let Caller::Task(task) = self.rules.caller { Some(task) } else { None }
    }
}

/// A task that a server runs on its own authority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderTask {
    /// Set the cluster identity, create the mesh CA and install the configured management token.
    Initialize,
    /// Renew the mesh CA before it expires.
    Authority,
    /// Reconcile the catalog with member liveness.
    Reconcile,
    /// Add and remove raft servers.
    Membership,
    /// Admit an authenticated workload or agent.
    Login,
    /// Invalidate sessions whose TTL has expired.
    ExpireSessions,
    /// Replace the state with a verified snapshot.
    Restore,
    /// Compare state hashes across servers.
    Compare,
    /// Replicate from the primary datacenter.
    Replicate,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Caller {
    /// No token was given.
    Anonymous,
    /// The token with this accessor id.
    Token(String),
    /// The server itself.
    Task(LeaderTask),
}

/// A caller's permissions at one point in time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rules {
    caller: Caller,
    grant: Grant,
}

impl Rules {
    /// Whether these rules grant what is required.
    pub fn allows(&self, requirement: &Requirement) -> bool {
        self.permits(requirement.resource, &requirement.name, requirement.access)
    }

    /// Fails with Consul's denial message unless `requirement` is granted.
    ///
    /// # Errors
    /// 403 with the requirement that is not met.
    pub fn require(&self, requirement: &Requirement) -> Result<(), ApiError> {
        if self.allows(requirement) {
            return Ok(());
        }
        Err(match &self.caller {
            Caller::Token(accessor_id) => ApiError::permission_denied(format_args!(
                "token with AccessorID '{accessor_id}' lacks permission {requirement}{}",
                self.denial_hint(requirement)
            )),
            Caller::Anonymous | Caller::Task(_) => ApiError::permission_denied(format_args!(
                "anonymous token lacks permission {requirement}. The anonymous token is used implicitly when a request \
                 does not specify a token."
            )),
        })
    }

    /// Checks each requirement in order, returning an error for each that is denied.
    pub fn check(&self, requirements: &[Requirement]) -> Vec<Option<ApiError>> {
        requirements.iter().map(|requirement| self.require(requirement).err()).collect()
    }

    /// Removes results that the caller may not read. A transaction can return keys that it did not name.
    pub fn filter_effect(&self, effect: &mut Effect) {
        if let Effect::Transaction(outcome) = effect {
            filter_results(self, outcome);
        }
    }

    /// The accessor ID of the caller's token. `None` for anonymous callers and leader tasks.
    pub fn accessor_id(&self) -> Option<&str> {
        match &self.caller {
            Caller::Token(accessor_id) => Some(accessor_id),
            Caller::Anonymous | Caller::Task(_) => None,
        }
    }

    /// The rules of the caller's policies as they were written, for resources that [`Resource`] lacks.
    #[doc(hidden)]
    pub fn policy_sources(&self) -> impl Iterator<Item = &str> {
        self.grant.policies().map(|policy| policy.rules.as_str())
    }

    /// Whether the caller may read every service and every node.
    pub(crate) fn reads_every_instance(&self) -> bool {
        [Resource::Service, Resource::Node].into_iter().all(|it| self.grant.permits_all(it, Access::Read))
    }

    pub(crate) fn permits(&self, resource: Resource, name: &str, access: Access) -> bool {
        self.grant.permits(resource, name, access)
    }
}

/// Resolves and enforces permissions. Each server has one, holding its ACL configuration.
#[derive(Clone, Debug, Default)]
pub struct Authorizer {
    /// Whether ACLs are enforced.
    pub acl_enabled: bool,
    /// Allows whatever no rule matches (`acl.default_policy = "allow"`), except access to the ACL tables.
    pub default_allow: bool,
    /// Listing keys by prefix requires the `list` permission (`acl.enable_key_list_policy`).
    pub key_list_policy: bool,
    /// The local datacenter. Policies and identities can be scoped to datacenters.
    pub datacenter: Arc<str>,
}

impl Authorizer {
    /// Resolves the current permissions of the token whose secret has this HMAC, or of the anonymous token.
    ///
    /// # Errors
    /// 403 `ACL not found` when there is no such token or it has expired.
    pub fn resolve(&self, store: &Store, lookup: Option<[u8; 32]>, now: Timestamp) -> Result<Rules, ApiError> {
        if !self.acl_enabled {
            return Ok(Rules { caller: Caller::Anonymous, grant: Grant::Everything });
        }
        let is_live = |token: &&Arc<Token>| token.expiration_time.is_none_or(|time| time > now);
        let grant = |token| Grant::of(store, token, &self.datacenter, self.default_allow);
        let Some(lookup) = lookup else {
            let token = store.tokens.get(ANONYMOUS_ACCESSOR).filter(is_live);
            return Ok(Rules { caller: Caller::Anonymous, grant: grant(token) });
        };
        let token = store.tokens.by_lookup(&lookup).filter(is_live).ok_or_else(ApiError::acl_not_found)?;
        Ok(Rules { caller: Caller::Token(token.accessor_id.clone()), grant: grant(Some(token)) })
    }

    /// Authorizes a command against the current rows. If the decision depends on stored rows, the returned command
    /// records what it assumed, and `apply` rejects it if that has changed.
    ///
    /// # Errors
    /// 403 with the first unmet requirement, or a validation error.
    pub fn authorize_command(
        &self,
        rules: &Rules,
        store: &Store,
        command: Command,
    ) -> Result<Authorized<Command>, ApiError> {
        let rules = &*rules.for_command(&command);
        let needs = needs_of_command(store, rules, &command)?;
        needs.iter().try_for_each(|requirement| rules.require(requirement))?;
        reserved_keys::authorize(rules, &command)?;
        Ok(Authorized { value: Self::bound(rules, store, needs, command), rules: rules.clone() })
    }

    /// Like [`Self::authorize_command`], for intentions with sources of peers.
    #[doc(hidden)]
    pub fn authorize_intentions(
        &self,
        rules: &Rules,
        store: &Store,
        set: Box<SetIntentions>,
    ) -> Result<Authorized<ExtendedChange>, ApiError> {
        let mut entry = set.intentions.entry.clone();
        entry.sources.extend(set.intentions.peers.values().flatten().cloned());
        let Authorized { rules, .. } =
            self.authorize_command(rules, store, Command::IntentionsSet(IntentionsSet { entry, cas: None }))?;
        Ok(Authorized { value: ExtendedChange::Intentions(set), rules })
    }

    /// Records in the command what its authorization assumed, because rows may change before `apply`.
    fn bound(rules: &Rules, store: &Store, needs: Vec<Requirement>, command: Command) -> Command {
        if rules.grant == Grant::Everything {
            return match command {
                // Discard client-supplied grants and denials: only the authorizer sets them.
                Command::Transaction(it) => Command::Transaction(Transaction::new(it.operations)),
                Command::SessionDestroy(it) => Command::SessionDestroy(SessionDestroy { authorized_node: None, ..it }),
                other => other,
            };
        }
        match command {
            Command::Register(registration) => {
                let node = Requirement::write(Resource::Node, registration.node.as_str());
                let mut granted = needs;
                if rules.allows(&node) && !granted.contains(&node) {
                    granted.push(node);
                }
                Command::RegisterWithin(Box::new(BoundedRegistration { registration: *registration, granted }))
            }
            Command::Deregister(mut what) => {
                let by_node = rules.permits(Resource::Node, what.node.as_str(), Access::Write);
                what.authorized_service = (!by_node).then(|| store.service_behind(&what).unwrap_or_default());
                Command::Deregister(what)
            }
            Command::SessionDestroy(mut what) => {
                let node = store.session(&what.id).map(|session| session.node.to_string());
                what.authorized_node = Some(node.unwrap_or_default());
                Command::SessionDestroy(what)
            }
            Command::Transaction(Transaction { operations, .. }) => {
                let TransactionGrants { granted, denied } = store.authorize_transaction(rules, &operations);
                // A denied transaction is not applied, so its operations need not enter the log.
                let operations = if denied.is_empty() { operations } else { Vec::new() };
                Command::Transaction(Transaction { operations, granted: Some(granted), denied })
            }
            Command::PreparedQuerySet(mut what) => {
                what.authorized = store.prepared_queries.access_name(&what.query.id);
                Command::PreparedQuerySet(what)
            }
            Command::PreparedQueryDelete(mut what) => {
                what.authorized = store.prepared_queries.access_name(&what.id);
                Command::PreparedQueryDelete(what)
            }
            other => other,
        }
    }

    /// The permissions that a query runs with: the caller's, or those of a prepared query's own token. Reads of a
    /// single prepared query are authorized here, because only the state knows its name.
    ///
    /// # Errors
    /// The prepared query does not exist, the caller may not read it, or its token no longer exists.
    pub fn rules_of_question(
        &self,
        store: &Store,
        rules: Rules,
        query: &Query,
        now: Timestamp,
    ) -> Result<Rules, ApiError> {
        match prepared_query::token_of_query(store, &rules, query)? {
            Some(lookup) => self.resolve(store, Some(lookup), now),
            None => Ok(rules),
        }
    }

    /// Authorizes a query. A query for one named object is denied outright; other results are filtered row by row.
    ///
    /// # Errors
    /// 403 with the unmet requirement, or 500 for an invalid filter.
    pub fn authorize_query(&self, rules: &Rules, query: Query) -> Result<Authorized<Query>, ApiError> {
        let rules = &*rules.for_query(&query);
        if let Some(requirement) = needs_of_query(&query) {
            rules.require(&requirement)?;
        }
        if self.key_list_policy
            && let Query::KvList(prefix) | Query::KvKeys(KeysQuery { prefix, .. }) = &query
        {
            rules.require(&Requirement { resource: Resource::Key, name: prefix.clone(), access: Access::List })?;
        }
        // A filtered table would make mesh addresses look external.
        if matches!(query, Query::AddressTable(_)) && !rules.reads_every_instance() {
            return Err(ApiError::permission_denied("the address table requires read on all services and nodes"));
        }
        if let Query::Selected(selection) = &query {
            crate::select::check(selection)?;
        }
        Ok(Authorized { value: query, rules: rules.clone() })
    }

    /// Authorizes reading a scope of the route table. A Gateway's has its certificates, so only the Gateway reads it.
    ///
    /// # Errors
    /// 403 with the unmet requirement, or 400 for an invalid scope.
    pub fn authorize_scope(&self, rules: &Rules, scope: Scope) -> Result<Authorized<Scope>, ApiError> {
        match scope.owner() {
            Some(ScopeOwner::Gateway(service)) => rules.require(&Requirement::write(Resource::Service, service))?,
            Some(ScopeOwner::Service(..)) => drop(self.authorize_query(rules, Query::AddressTable(None))?),
            _ => return Err(ApiError::bad_request("a scope is gateway/SERVICE or service/NAMESPACE/NAME")),
        }
        Ok(Authorized { value: scope, rules: rules.clone() })
    }
}

#[cfg(test)]
mod tests {
    use lictor_types::Envelope;
    use lictor_types::access::{Level, Rule};
    use lictor_types::acl::TemplatedPolicy;

    use super::*;

    fn on() -> Authorizer {
        Authorizer { acl_enabled: true, ..Authorizer::default() }
    }

    fn store_with(token: Token) -> Store {
        let mut store = Store::new();
        let envelope = Envelope {
            request_id: [1; 16],
            leader_time: Timestamp(0),
            command: Command::TokenSet(Box::new(token)),
            ahead: None,
        };
        store.apply(&envelope);
        store
    }

    fn token(services: &[&str], nodes: &[&str]) -> Token {
        Token {
            accessor_id: "acc".into(),
            lookup: [7; 32],
            service_identities: services.iter().copied().map(Into::into).collect(),
            node_identities: nodes.iter().copied().map(Into::into).collect(),
            ..Token::default()
        }
    }

    fn check(rules: &Rules, granted: &[(Resource, &str, Access)], denied: &[(Resource, &str, Access)]) {
        for (resource, name, access) in granted {
            assert!(rules.permits(*resource, name, *access), "{resource:?} {name} {access:?} is not granted");
        }
        for (resource, name, access) in denied {
            assert!(!rules.permits(*resource, name, *access), "{resource:?} {name} {access:?} is granted");
        }
    }

    #[test]
    fn service_identity_writes_service_and_sidecar_and_reads_catalog() {
        let store = store_with(token(&["web"], &[]));
        let rules = on().resolve(&store, Some([7; 32]), Timestamp(0)).unwrap();
        check(
            &rules,
            &[
                (Resource::Service, "web", Access::Write),
                (Resource::Service, "web-sidecar-proxy", Access::Write),
                (Resource::Service, "db", Access::Read),
                (Resource::Node, "n1", Access::Read),
                (Resource::Intention, "web", Access::Read),
            ],
            &[
                (Resource::Service, "db", Access::Write),
                (Resource::Service, "web2", Access::Write),
                (Resource::Service, "-sidecar-proxy", Access::Write),
                (Resource::Node, "n1", Access::Write),
                (Resource::Intention, "web", Access::Write),
                (Resource::Intention, "db", Access::Read),
                (Resource::Key, "a", Access::Read),
                (Resource::Acl, "", Access::Read),
                (Resource::Operator, "", Access::Read),
                (Resource::Agent, "n1", Access::Read),
            ],
        );
    }

    #[test]
    fn node_identity_writes_node_in_any_case_and_agent_after_login() {
        let store = store_with(token(&[], &["Node-1"]));
        let rules = on().resolve(&store, Some([7; 32]), Timestamp(0)).unwrap();
        let own_agent = (Resource::Agent, "NODE-1", Access::Write);
        check(
            &rules,
            &[(Resource::Node, "node-1", Access::Write), (Resource::Service, "db", Access::Read)],
            &[(Resource::Node, "node-2", Access::Read), (Resource::Service, "db", Access::Write), own_agent],
        );
        let store = store_with(Token { login_node: Some("node-1".into()), ..token(&[], &["node-1"]) });
        let rules = on().resolve(&store, Some([7; 32]), Timestamp(0)).unwrap();
        check(&rules, &[own_agent], &[(Resource::Agent, "node-2", Access::Read)]);
    }

    #[test]
    fn update_of_a_login_token_may_keep_its_identities_but_not_add_such_ones() {
        use lictor_types::acl::{AclRow, AclSet};
        let login = Token { login_node: Some("api-1.shop".into()), ..token(&["api"], &["api-1.shop"]) };
        let store = store_with(login);
        let update = |node: &str| {
            let row = AclRow::Token(Box::new(token(&["api"], &[node])));
            crate::acl::needs_of_set(&store, &AclSet { row, create: false, lifetime_nanos: None }).map(drop)
        };
        assert_eq!(update("api-1.shop"), Ok(()));
        assert!(update("db-1.shop").unwrap_err().text.contains("Node identity"));
    }

    #[test]
    fn selection_on_unsupported_query_is_rejected() {
        let authorizer = Authorizer { key_list_policy: true, ..on() };
        let store = store_with(token(&["web"], &[]));
        let rules = authorizer.resolve(&store, Some([7; 32]), Timestamp(0)).unwrap();
        for query in [Query::KvList(String::new()), Query::PreparedQuery("id".into()), Query::Sessions] {
            let selection = lictor_types::Selection { query, filter: String::new(), near: None, merge: None };
            let refused = authorizer.authorize_query(&rules, Query::Selected(Box::new(selection)));
            assert!(refused.unwrap_err().text.contains("not supported for this query"));
        }
    }

    #[test]
    fn key_list_policy_requires_list_permission() {
        let grants = |level, key_list_policy| {
            let access = vec![Rule::prefix(Resource::Key, "app/", level)];
            let templated_policies = vec![TemplatedPolicy { access, ..TemplatedPolicy::default() }];
            let store = store_with(Token { templated_policies, ..token(&[], &[]) });
            let authorizer = Authorizer { key_list_policy, ..on() };
            let rules = authorizer.resolve(&store, Some([7; 32]), Timestamp(0)).unwrap();
            let names = KeysQuery { prefix: "app/".into(), separator: String::new() };
            [Query::KvGet("app/a".into()), Query::KvList("app/".into()), Query::KvKeys(names)]
                .map(|query| authorizer.authorize_query(&rules, query).err().map(|error| error.text))
        };
        let message = "Permission denied: token with AccessorID 'acc' lacks permission 'key:list' on \"app/\"";
        let denied = || Some(message.to_owned());
        assert_eq!(grants(Level::Read, true), [None, denied(), denied()]);
        assert_eq!(grants(Level::List, true), [None, None, None]);
        assert_eq!(grants(Level::Read, false), [None, None, None]);
    }

    #[test]
    fn denials_use_consuls_messages() {
        let store = store_with(token(&["web"], &[]));
        let rules = on().resolve(&store, Some([7; 32]), Timestamp(0)).unwrap();
        let error = rules.require(&Requirement::write(Resource::Service, "db")).unwrap_err();
        assert_eq!(
            error.text,
            "Permission denied: token with AccessorID 'acc' lacks permission 'service:write' on \"db\""
        );
        let rules = on().resolve(&store, None, Timestamp(0)).unwrap();
        let error = rules.require(&Requirement::read(Resource::Key, "foo")).unwrap_err();
        assert_eq!(
            error.text,
            "Permission denied: anonymous token lacks permission 'key:read' on \"foo\". The anonymous token is used \
             implicitly when a request does not specify a token."
        );
    }

    #[test]
    fn unknown_or_expired_token_is_rejected_not_anonymous() {
        let store = store_with(Token { expiration_time: Some(Timestamp(10)), ..token(&["web"], &[]) });
        assert!(on().resolve(&store, Some([7; 32]), Timestamp(9)).is_ok());
        assert_eq!(on().resolve(&store, Some([7; 32]), Timestamp(10)), Err(ApiError::acl_not_found()));
        assert_eq!(on().resolve(&store, Some([8; 32]), Timestamp(0)), Err(ApiError::acl_not_found()));
    }

    #[test]
    fn default_allow_excludes_acl_tables() {
        let authorizer = Authorizer { default_allow: true, ..on() };
        let rules = authorizer.resolve(&Store::new(), None, Timestamp(0)).unwrap();
        check(&rules, &[(Resource::Key, "a", Access::Write)], &[(Resource::Acl, "", Access::Read)]);
    }

    #[test]
    fn disabled_acls_allow_everything_except_leader_commands() {
        let authorizer = Authorizer::default();
        let store = Store::new();
        let rules = authorizer.resolve(&store, Some([9; 32]), Timestamp(0)).unwrap();
        check(&rules, &[(Resource::Acl, "", Access::Write), (Resource::Operator, "", Access::Write)], &[]);
        let refused = authorizer.authorize_command(&rules, &store, Command::ServerRemoved("a".into()));
        assert!(refused.unwrap_err().text.contains("the leader"));
    }

    #[test]
    fn authorization_is_void_when_its_rows_change() {
        let mut store = store_with(token(&["web"], &[]));
        let mut number = 10;
        let mut apply = |store: &mut Store, command: Command| {
            number += 1;
            store
                .apply(&Envelope { request_id: [number; 16], leader_time: Timestamp(0), command, ahead: None })
                .outcome
                .effect
        };
        let register = |name: &str| {
            Command::Register(Box::new(lictor_types::Registration {
                id: String::new(),
                node: "n1".parse().unwrap(),
                address: String::new(),
                datacenter: String::new(),
                tagged_addresses: std::collections::BTreeMap::new(),
                node_meta: std::collections::BTreeMap::new(),
                service: None,
                check: None,
                checks: vec![lictor_types::HealthCheck {
                    service_id: name.into(),
                    ..lictor_types::HealthCheck::new("c".parse().unwrap(), "c", lictor_types::CheckStatus::Passing, "")
                }],
                skip_node_update: true,
                locality: None,
            }))
        };
        let with_service = |name: &str| {
            let Command::Register(mut it) = register("one") else { unreachable!() };
            it.checks.clear();
            let mut service = lictor_types::NodeService::new(name.parse().unwrap());
            service.id = "one".parse().ok();
            it.service = Some(service);
            Command::Register(it)
        };
        apply(&mut store, with_service("web"));
        let rules = on().resolve(&store, Some([7; 32]), Timestamp(0)).unwrap();
        let check = on().authorize_command(&rules, &store, register("one")).unwrap().into_inner();
        let again = on().authorize_command(&rules, &store, with_service("web")).unwrap().into_inner();
        assert_eq!(apply(&mut store, check.clone()), Effect::Applied);
        apply(&mut store, with_service("db"));
        for command in [check, again] {
            let Effect::Refused(error) = apply(&mut store, command) else { panic!("it was done") };
            assert!(error.text.contains("'service:write' on \"db\""), "{error}");
        }
        let late = on().authorize_command(&rules, &store, register("one"));
        assert!(late.unwrap_err().text.contains("\"db\""));
    }

    #[test]
    fn query_cache_requires_read_on_all_nodes_and_services() {
        let shares = |services: &[&str], nodes: &[&str], default_allow| {
            let store = store_with(token(services, nodes));
            let rules = Authorizer { default_allow, ..on() }.resolve(&store, Some([7; 32]), Timestamp(0)).unwrap();
            rules.reads_every_instance()
        };
        assert!(shares(&["web"], &[], false) && shares(&[], &["n1"], true) && shares(&[], &[], true));
        assert!(!shares(&[], &["n1"], false) && !shares(&[], &[], false));
    }
}
