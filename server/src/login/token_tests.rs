//! What the token of a login can read and write.

use std::collections::BTreeMap;

use lictor_state::access::Authorizer;
use lictor_types::acl::{AclRow, AclSet, Policy};
use lictor_types::command::Effect;
use lictor_types::config_entry::{ConfigEntry, ConfigEntryDelete, ConfigEntryKey, ConfigEntrySet};
use lictor_types::query::{ServiceQuery, StateQuery};
use lictor_types::transaction::{CheckOperation, RowVerb, ServiceOperation, TransactionOperation};
use lictor_types::{
    Answer, CheckStatus, ConfigKind, Deregistration, HealthCheck, NodeService, Query, Selection, Transaction,
};
use serde_json::{Value, json};

use super::*;
use crate::core::Core;
use crate::testing;

const OWN: &str = "api-1.shop";
const OTHER: &str = "api-2.shop";

/// A server with two pods of `api` and one of `db`, and the token of the pod [`OWN`].
struct Fixture {
    server: Core,
    token: Credential,
}

impl Fixture {
    async fn new(is_restricted: bool) -> Self {
        let server = testing::guarded(Authorizer { acl_enabled: true, ..Authorizer::default() }).await;
        for (node, service) in [(OWN, "api"), (OTHER, "api"), ("db-1.bank", "db")] {
            let command = registration(node, json!({"Service": service}));
            server.datacenter.writer.carry_out(LeaderTask::Reconcile, command).await.unwrap();
        }
        let (node, services) = (OWN.parse().unwrap(), vec!["api".parse().unwrap()]);
        let request = Login { proof: String::new(), node, services, csr: Vec::new(), node_id: None };
        let grant =
            Grant { right: NameRight::Proven, join_token: None, role: None, is_restricted, token: TokenGrant::New };
        let until = server.datacenter.now().after(LOGIN_LIMIT * 100);
        let token = create_token(&server.datacenter, &request, grant, until).await.unwrap();
        Self { server, token }
    }

    /// Adds a policy to the token, as an administrator would.
    async fn grant(&self, access: Vec<lictor_types::access::Rule>) {
        let datacenter = &self.server.datacenter;
        let id = "6c696374-6f72-4000-8000-0000000000aa".to_owned();
        let policy = Policy { id: id.clone(), name: "more".into(), access, ..Policy::default() };
        let set = AclSet { row: AclRow::Policy(Box::new(policy)), create: true, lifetime_nanos: None };
        datacenter.writer.carry_out(LeaderTask::Login, Command::AclSet(Box::new(set))).await.unwrap();
        let mut token = self.server.state().token(&datacenter.seal.token_lookup(&self.token.secret)).unwrap().clone();
        token.policies.push(Link::to(&id));
        datacenter.writer.carry_out(LeaderTask::Login, Command::TokenSet(Box::new(token))).await.unwrap();
    }

    /// The error of a write, or an empty string.
    async fn write(&self, command: Command) -> String {
        let datacenter = &self.server.datacenter;
        match datacenter
            .write_here(&self.token, datacenter.writer.new_request_id(), command)
            .await
            .map(|outcome| outcome.effect)
        {
            Err(error) | Ok(Effect::Refused(error)) => error.text,
            Ok(Effect::Transaction(outcome)) => outcome.errors.into_iter().map(|error| error.what).collect(),
            Ok(_) => String::new(),
        }
    }

    fn read(&self, query: Query) -> Answer {
        self.server.datacenter.answer(&self.token, query).unwrap().answer
    }

    /// The check outputs in the instances or checks that `query` returns.
    fn outputs(&self, query: Query) -> Vec<String> {
        match self.read(query) {
            Answer::CheckServiceNodes(rows) => {
                rows.iter().flat_map(|it| &it.checks).map(|it| it.output.clone()).collect()
            }
            Answer::Checks(checks) => checks.into_iter().map(|check| check.output).collect(),
            other => panic!("{other:?}"),
        }
    }
}

/// Registers `service` with the check `c`, whose output is the node's name.
fn registration(node: &str, service: Value) -> Command {
    let check = json!({"CheckID": "c", "Name": "c", "ServiceID": service["Service"], "Output": node});
    let registration =
        json!({"Node": node, "Address": "10.0.0.9", "SkipNodeUpdate": true, "Service": service, "Check": check});
    Command::Register(serde_json::from_value(registration).unwrap())
}

fn check_operation(verb: RowVerb, node: &str) -> TransactionOperation {
    let check = HealthCheck::new("c".parse().unwrap(), "c", CheckStatus::Passing, "");
    let check = HealthCheck { service_id: "api".into(), ..check };
    TransactionOperation::Check(Box::new(CheckOperation { verb, node: node.parse().unwrap(), check }))
}

/// Every kind of write to the instance of `api` on `node` and to its check, in an order in which all can succeed.
fn writes(node: &str) -> Vec<Command> {
    let deregister = |service: Option<&str>, check: Option<&str>| {
        Command::Deregister(Deregistration {
            node: node.parse().unwrap(),
            service_id: service.map(|id| id.parse().unwrap()),
            check_id: check.map(|id| id.parse().unwrap()),
            authorized_service: None,
        })
    };
    let service = |verb| {
        let service = NodeService { id: "api".parse().ok(), ..NodeService::new("api".parse().unwrap()) };
        TransactionOperation::Service(Box::new(ServiceOperation { verb, node: node.parse().unwrap(), service }))
    };
    let transaction = |operation| Command::Transaction(Transaction::new(vec![operation]));
    vec![
        registration(node, json!({"Service": "api"})),
        deregister(None, Some("c")),
        transaction(check_operation(RowVerb::Set, node)),
        transaction(check_operation(RowVerb::Delete, node)),
        deregister(Some("api"), None),
        transaction(service(RowVerb::Set)),
        transaction(service(RowVerb::Delete)),
    ]
}

fn delete_resolver() -> Command {
    let key = ConfigEntryKey { kind: ConfigKind::ServiceResolver, name: "api".into() };
    Command::ConfigEntryDelete(ConfigEntryDelete { key, cas: None })
}

fn instances(service: &str) -> Query {
    Query::HealthService(ServiceQuery::all(service.parse().unwrap()))
}

/// An unrestricted token is the same as those that earlier releases issued.
#[tokio::test(start_paused = true)]
async fn login_token_writes_only_its_own_node() {
    for is_restricted in [false, true] {
        let fixture = Fixture::new(is_restricted).await;
        for command in writes(OTHER) {
            let error = fixture.write(command.clone()).await;
            assert!(error.contains("'service:write' on \"api\"") && error.contains(" own "), "{command:?}: {error}");
        }
        for command in writes(&OWN.to_uppercase()) {
            assert_eq!(fixture.write(command.clone()).await, "", "{command:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn restricted_token_writes_no_config_entry_and_no_gateway() {
    let gateway = || registration(OWN, json!({"Service": "api", "Kind": "mesh-gateway", "Port": 443}));
    let (unrestricted, restricted) = (Fixture::new(false).await, Fixture::new(true).await);
    for command in [delete_resolver(), gateway()] {
        assert_eq!(unrestricted.write(command.clone()).await, "");
        let error = restricted.write(command).await;
        assert!(error.contains("'service:write'") && error.contains("Kubernetes resources"), "{error}");
    }
    let for_peers =
        json!({"Service": "api", "Kind": "mesh-gateway", "Port": 1, "TaggedAddresses": {"egress": {"Port": 2}}});
    assert!(unrestricted.write(registration(OWN, for_peers)).await.contains("'service:write'"));
    let proxy = json!({
        "Service": "api-sidecar-proxy", "Kind": "connect-proxy", "Port": 1, "Proxy": {"DestinationServiceName": "api"},
    });
    assert_eq!(restricted.write(registration(OWN, proxy)).await, "");
    let api_gateway = json!({"Service": "api", "Kind": "api-gateway", "Port": 443});
    assert_eq!(restricted.write(registration(OWN, api_gateway)).await, "", "it receives no other service's traffic");
}

#[tokio::test(start_paused = true)]
async fn restricted_token_lists_only_destinations_and_terminating_gateways_of_others() {
    let fixture = Fixture::new(true).await;
    for (kind, written) in [
        (ConfigKind::ServiceDefaults, json!({"Name": "db", "Destination": {"Addresses": ["db.example"], "Port": 1}})),
        (ConfigKind::ServiceDefaults, json!({"Name": "web", "Protocol": "http"})),
        (ConfigKind::TerminatingGateway, json!({"Name": "exit", "Services": [{"Name": "db"}]})),
    ] {
        let set = ConfigEntrySet { entry: ConfigEntry::parse(kind, &written).unwrap(), cas: None };
        fixture
            .server
            .datacenter
            .writer
            .carry_out(LeaderTask::Login, Command::ConfigEntrySet(set.into()))
            .await
            .unwrap();
    }
    let names = |query| match fixture.read(query) {
        Answer::ConfigEntries(entries) => Vec::from_iter(entries.into_iter().map(|entry| entry.name)).join(" "),
        other => panic!("{other:?}"),
    };
    assert_eq!(names(lictor_types::gateway::destinations_query()), "db");
    assert_eq!(names(Query::ConfigEntries(ConfigKind::TerminatingGateway)), "exit");
    assert_eq!(names(Query::ConfigEntries(ConfigKind::ServiceDefaults)), "");
}

#[tokio::test(start_paused = true)]
async fn restricted_token_reads_only_its_own_check_output() {
    let fixture = Fixture::new(true).await;
    let all = || Query::HealthState(StateQuery { state: "any".into(), node_meta: BTreeMap::new() });
    assert_eq!(fixture.outputs(all()), [OWN]);
    assert_eq!(fixture.outputs(Query::HealthNode(OWN.parse().unwrap())), [OWN]);
    assert!(fixture.outputs(Query::HealthNode(OTHER.parse().unwrap())).is_empty());
    assert_eq!(fixture.outputs(instances("db")), [""]);
    let filter = "Checks.Output contains \"bank\"".to_owned();
    let guess = Selection { query: instances("db"), filter, near: None, merge: None };
    assert!(fixture.outputs(Query::Selected(Box::new(guess))).is_empty());
    let get = vec![check_operation(RowVerb::Get, "db-1.bank")];
    let Answer::Transaction(outcome) = fixture.read(Query::Transaction(get.clone())) else { panic!("no outcome") };
    assert!(outcome.results.is_empty());
    assert!(fixture.write(Command::Transaction(Transaction::new(get))).await.contains("'service:read' on \"db\""));
    let Answer::Services(names) = fixture.read(Query::Services(BTreeMap::new())) else { panic!("no services") };
    assert!(names.keys().eq(["api"]), "{names:?}");

    assert_eq!(Fixture::new(false).await.outputs(instances("db")), ["db-1.bank"]);
}

#[tokio::test(start_paused = true)]
async fn restricted_token_reads_what_its_proxy_needs() {
    let fixture = Fixture::new(true).await;
    let proxy = NodeService::new("api-sidecar-proxy".parse().unwrap());
    for query in [
        instances("db"),
        Query::CaRoots,
        Query::AddressTable(None),
        Query::PodAt([10, 0, 0, 9].into()),
        Query::VirtualAddresses,
        Query::Completed(Box::new(proxy)),
        Query::ServiceIntentions("api".into()),
        Query::Node("db-1.bank".parse().unwrap()),
        Query::NodeServices(OWN.parse().unwrap()),
        Query::ConfigEntry(ConfigEntryKey { kind: ConfigKind::ServiceDefaults, name: "db".into() }),
    ] {
        let read = fixture.server.datacenter.answer(&fixture.token, query.clone());
        assert_eq!(read.map(|read| read.filtered_by_acls), Ok(false), "{query:?}");
    }
    let certificate = Requirement::write(Resource::Service, "api");
    assert_eq!(fixture.server.datacenter.permissions.require(&fixture.token, &[certificate]), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn policy_lifts_the_limits_of_a_login_token() {
    use lictor_types::access::{Level, Rule};
    let fixture = Fixture::new(true).await;
    assert_eq!(fixture.outputs(instances("db")), [""]);
    let rules = vec![Rule::prefix(Resource::Service, "", Level::Write), Rule::prefix(Resource::Node, "", Level::Read)];
    fixture.grant(rules).await;
    assert_eq!(fixture.outputs(instances("db")), ["db-1.bank"], "not the cached result without output");
    for command in writes(OTHER).into_iter().chain([delete_resolver()]) {
        assert_eq!(fixture.write(command.clone()).await, "", "{command:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn viewer_lists_only_its_namespace_and_writes_nothing() {
    use lictor_types::command::{IntentionUpsert, ServiceClaim};
    use lictor_types::{Action, SourceIntention};

    let mut fixture = Fixture::new(true).await;
    let datacenter = &fixture.server.datacenter;
    let allow = |(source, destination): (&str, &str)| {
        let source = SourceIntention::new(source, Action::Allow);
        Command::IntentionUpsert(IntentionUpsert { destination: destination.into(), source })
    };
    let claim = Command::ServiceClaim(ServiceClaim { service: "api".into(), namespace: "shop".into() });
    let machine = registration("vm.shop", json!({"Service": "shop_alert"}));
    for command in [("db", "api"), ("*", "db"), ("*", "*")].map(allow).into_iter().chain([claim, machine]) {
        datacenter.writer.carry_out(LeaderTask::Login, command).await.unwrap();
    }
    let logins = tokio::join!(datacenter.acls.viewer_token("shop"), datacenter.acls.viewer_token("shop"));
    let (Ok(Report::Token(first)), Ok(Report::Token(second))) = logins else { panic!("{logins:?}") };
    assert_eq!(first.secret, second.secret);
    fixture.token = Credential::new(first.secret);

    assert_eq!(
        fixture.outputs(Query::HealthState(StateQuery { state: "any".into(), node_meta: BTreeMap::new() })),
        [OWN, OTHER]
    );
    assert_eq!(fixture.outputs(instances("api")), [OWN, OTHER]);
    assert_eq!(fixture.outputs(instances("db")), [""]);
    let Answer::Intentions(intentions) = fixture.read(Query::Intentions) else { panic!() };
    assert_eq!(Vec::from_iter(intentions.iter().map(|it| it.destination.as_str())), ["api", "*"]);
    let routes = |gateway| lictor_types::route_table::Scope::gateway(gateway).key("header");
    for (key, is_readable) in [(routes("api"), true), (routes("db"), false), ("password".into(), false)] {
        assert_eq!(datacenter.answer(&fixture.token, Query::KvGet(key)).is_ok(), is_readable);
    }
    for command in writes(OWN).into_iter().chain([allow(("x", "api"))]) {
        assert!(fixture.write(command).await.contains("Permission denied"));
    }
}
