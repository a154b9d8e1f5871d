//! Golden encodings of the extended commands and queries of release 0.4.0: peering, issuers, OIDC and the history.
//!
//! Neighbouring fields have different values, so that swapping their numbers changes the bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use lictor_peering::mesh::{Caller, Exports, FederationRoutes, GatewayRoutes, PeerService, PeerServiceQuery, Subset};
use lictor_peering::{
    MeshAccess, PeeredIntentions, Peering, PeeringCommand, PeeringState, PeeringStatus, SetIntentions, StreamStatus,
    TrustBundle, Verb,
};
use lictor_rpc::extension::{
    ExtendedAnswer, ExtendedCommand, ExtendedOutcome, ExtendedQuery, ExtendedRead, Inquiry, InquiryResponse, KvCursor,
    OidcCommand, RegistrationChange,
};
use lictor_types::ca::CaSettings;
use lictor_types::history::{Actor, HistoryQuery, Origin};
use lictor_types::intention::Intention;
use lictor_types::issuer::{IssuerCommand, IssuerStatus, Provider};
use lictor_types::rpc::SignLeaf;
use lictor_types::token::Token;
use lictor_types::{Answer, ApiError, Credential, Index, Query, QueryOptions, Timestamp};
use minicbor::{Decode, Encode};
use serde_json::{from_value, json};

fn check<T: Encode<()> + for<'b> Decode<'b, ()> + PartialEq + Debug>(name: &str, value: T) {
    lictor_reference::golden::check_encoding(&format!("crates/rpc/golden/{name}.hex"), &value);
}

fn meta() -> BTreeMap<String, String> {
    [("team".into(), "shop".into())].into()
}

fn addresses(host: &str) -> BTreeSet<(String, u16)> {
    [(host.into(), 443)].into()
}

fn bundle() -> TrustBundle {
    TrustBundle {
        trust_domain: "west.consul".into(),
        roots: vec!["PEM".into()],
        tls12_suites: Some(vec!["suite".into()]),
    }
}

fn intentions() -> PeeredIntentions {
    PeeredIntentions {
        entry: from_value(json!({"Name": "db", "Sources": [{"Name": "web", "Action": "deny"}]})).expect("valid JSON"),
        peers: [("west".into(), from_value(json!([{"Name": "api", "Action": "allow"}])).expect("valid JSON"))].into(),
    }
}

fn stream_status() -> StreamStatus {
    StreamStatus {
        last_heartbeat: Some(Timestamp(1)),
        last_receive: Some(Timestamp(2)),
        last_send: Some(Timestamp(3)),
        last_error: "reset".into(),
    }
}

#[test]
fn peering_commands_are_stable() {
    let peering = |verb| ExtendedCommand::Peering(PeeringCommand { name: "west".into(), meta: meta(), verb });
    let commands = vec![
        peering(Verb::GenerateToken(vec!["192.0.2.1:443".into()])),
        peering(Verb::Establish(Credential::new("token"))),
        peering(Verb::Delete),
        ExtendedCommand::ExchangePeeringSecret("id".into(), Credential::new("secret")),
        ExtendedCommand::PeeringStreams,
        ExtendedCommand::OwnPeeringPort,
        ExtendedCommand::Remote("dc2".into(), vec![1, 2]),
        ExtendedCommand::SetIntentions(Box::new(SetIntentions { intentions: intentions(), cas: Some(Index(4)) })),
        ExtendedCommand::SignMeshGateway(SignLeaf { service: "gateway".parse().unwrap(), csr: vec![3] }),
    ];
    check("extended-commands-peering", commands);
}

#[test]
fn issuer_commands_are_stable() {
    let settings = CaSettings { leaf_seconds: 60, signatures_per_second: 5, ..CaSettings::default() };
    let commands = [
        IssuerCommand::Configure(settings.clone(), Provider::BuiltIn),
        IssuerCommand::Configure(settings.clone(), Provider::External),
        IssuerCommand::Configure(settings, Provider::Vault(Credential::new("{}"))),
        IssuerCommand::Request { name: "company".into(), new_key: true },
        IssuerCommand::Install(Credential::new("PEM")),
        IssuerCommand::Remove,
    ];
    check("extended-commands-issuer", commands.map(Box::new).map(ExtendedCommand::Issuer).to_vec());
}

#[test]
fn written_ca_config_is_stable() {
    let config = Some("{}".to_owned());
    let command = ExtendedCommand::SetWrittenCaConfig(config.clone());

    check(
        "extended-written-ca-config",
        (command, ExtendedQuery::WrittenCaConfig, ExtendedAnswer::WrittenCaConfig(config)),
    );
}

#[test]
fn silent_pods_are_stable() {
    let nodes = ExtendedOutcome::Nodes(vec!["web-1.shop".parse().unwrap()]);

    check("extended-silent-pods", (ExtendedCommand::SilentPods, nodes));
}

#[test]
fn failover_query_is_stable() {
    check("extended-has-failover", (ExtendedQuery::HasFailover("web".into()), ExtendedAnswer::HasFailover(true)));
}

#[test]
fn kv_pages_are_stable() {
    let mut cursor = KvCursor::default();
    cursor.listing = 1;
    cursor.index = Index(2);
    cursor.start = "a/b".into();

    let query = ExtendedQuery::KvPage(Box::new(Query::KvList("a/".into())), Some(cursor.clone()), Index(3));
    check("extended-kv-page", (query, ExtendedAnswer::KvPage(Box::new(Answer::Keys(Vec::new())), Some(cursor))));
}

#[test]
fn registration_changes_are_stable() {
    let changes = [
        RegistrationChange::UpdateCheck("ttl".parse().unwrap(), lictor_types::CheckStatus::Warning, "slow".into()),
        RegistrationChange::DeregisterCheck("ttl".parse().unwrap()),
        RegistrationChange::DeregisterService("web".parse().unwrap()),
        RegistrationChange::SetMaintenance("web".parse().unwrap(), Some("deploy".into())),
    ];
    check("extended-commands-registration", changes.map(ExtendedCommand::ChangeRegistration).to_vec());
}

#[test]
fn oidc_commands_are_stable() {
    let commands = [
        OidcCommand::Methods,
        OidcCommand::AuthUrl {
            method: "sso".into(),
            client_nonce: Credential::new("nonce"),
            redirect_uri: "http://localhost:8550/oidc/callback".into(),
            meta: meta(),
        },
        OidcCommand::Callback {
            method: "sso".into(),
            client_nonce: Credential::new("nonce"),
            state: Credential::new("state"),
            code: Credential::new("code"),
        },
    ];
    check("extended-commands-oidc", commands.map(ExtendedCommand::Oidc).to_vec());
}

#[test]
fn outcomes_are_stable() {
    let outcomes = vec![
        ExtendedOutcome::Secret(Credential::new("secret")),
        ExtendedOutcome::PeeringStreams([("west".into(), stream_status())].into()),
        ExtendedOutcome::Port(Some(8503)),
        ExtendedOutcome::Applied(true),
        ExtendedOutcome::Chain("PEM".into()),
        ExtendedOutcome::AuthMethods([("sso".into(), "Company".into())].into()),
        ExtendedOutcome::Token(Box::new(Token { accessor_id: "accessor".into(), ..Token::default() })),
    ];
    check("extended-outcomes-0.4.0", outcomes);
}

#[test]
fn queries_are_stable() {
    let mut history = HistoryQuery::default();
    history.kinds = vec!["kv".into()];
    history.names = vec!["app/a".into()];
    history.namespace = "shop".into();
    history.actor = "ann".into();
    history.since = Some(Timestamp(1));
    history.until = Some(Timestamp(2));
    history.after = Some(Index(3));
    history.limit = 4;

    let queries = vec![
        ExtendedQuery::Peerings(Some("west".into())),
        ExtendedQuery::Imported("west".into(), Box::new(Query::CaRoots)),
        ExtendedQuery::PeeredIntentions(Some("db".into())),
        ExtendedQuery::PeerCallers("db".into()),
        ExtendedQuery::PeerService(PeerServiceQuery { peer: "west".into(), service: "db".into(), is_local_mode: true }),
        ExtendedQuery::GatewayRoutes,
        ExtendedQuery::Issuer,
        ExtendedQuery::Changes(Box::new(history)),
    ];
    check("extended-queries", queries);

    let inquiry = (Credential::new("token"), ExtendedQuery::Issuer, QueryOptions::default(), Some("dc2".into()));
    check::<Inquiry>("extended-inquiry", inquiry);

    let mut read = ExtendedRead::new(Index(5), ExtendedAnswer::Issuer(None));
    read.last_contact_millis = 6;
    check::<Vec<InquiryResponse>>("extended-reads", vec![Ok(read), Err(ApiError::failed("query"))]);
}

#[test]
fn peering_results_are_stable() {
    let peering = Peering {
        id: "id".into(),
        name: "west".into(),
        state: PeeringState::Active,
        bundle: Some(bundle()),
        ..Peering::default()
    };
    let status =
        PeeringStatus { peering, imported: vec!["api".into()], exported: vec!["db".into()], stream: stream_status() };

    let intention = Intention {
        destination: "db".into(),
        source: intentions().entry.sources.remove(0),
        create_index: Index(1),
        modify_index: Index(2),
        meta: meta(),
    };
    let caller = Caller { bundle: bundle(), intentions: vec![intention] };

    let access = MeshAccess { sni: "sni".into(), identities: vec!["spiffe://west".into()], protocol: "http".into() };
    let service = PeerService { bundle: bundle(), access, gateways: addresses("gateway"), missing: None };

    let subset = Subset { service: "db".into(), filter: "Service.Meta.v == 1".into(), only_passing: true };
    let routes = GatewayRoutes {
        exports: [("west".into(), Exports { bundle: bundle(), services: ["db".into()].into(), named: None })].into(),
        servers: addresses("server"),
        egress: [("west.consul".into(), addresses("remote"))].into(),
        federation: Some(FederationRoutes {
            servers: [(7, addresses("federated"))].into(),
            targets: [("v1.db".into(), subset)].into(),
        }),
    };

    let results = vec![
        ExtendedAnswer::Peerings(vec![status]),
        ExtendedAnswer::Imported(Box::new(Answer::Checks(Vec::new()))),
        ExtendedAnswer::PeeredIntentions(vec![intentions()]),
        ExtendedAnswer::PeerCallers([("west".into(), caller)].into()),
        ExtendedAnswer::PeerService(service),
        ExtendedAnswer::GatewayRoutes(routes),
    ];
    check("extended-results-peering", results);
}

#[test]
fn issuer_status_is_stable() {
    let mut status: IssuerStatus = from_value(json!({
        "Provider": "vault", "Name": "company", "NotAfter": "2030", "RenewAt": "2029", "Request": "CSR",
        "Installing": true, "LifetimeSeconds": 60, "Error": "sealed",
    }))
    .unwrap();
    status.vault = "{}".into();
    check("extended-results-issuer", ExtendedAnswer::Issuer(Some(Box::new(status))));
}

#[test]
fn history_is_stable() {
    let actor = json!({
        "AccessorID": "accessor", "Identity": "deployer", "KubernetesUser": "ann", "SourceAddress": "192.0.2.1",
        "Agent": "c1",
    });
    let change = json!({
        "Index": 1, "Time": "2026", "Kind": "service-defaults", "Name": "shop_db", "Namespace": "shop",
        "Action": "update", "Actor": actor, "Differences": [{"Field": "Protocol", "Old": "tcp", "New": "http"}],
    });
    let page = from_value(json!({"Changes": [change], "Next": 2, "More": false, "Recording": true})).unwrap();
    check("extended-results-history", ExtendedAnswer::Changes(page));

    let mut origin = Origin::default();
    origin.address = Some("192.0.2.1".parse().unwrap());
    origin.agent = Some("c1".into());
    origin.user = Some("ann".into());
    check("origin", origin);
}

/// Added by 0.5.0.
#[test]
fn reported_changes_and_claims_are_stable() {
    let reported = json!({
        "RequestedAt": 1, "Name": "HTTPRoute/web", "Namespace": "shop", "Action": "delete",
        "Differences": [{"Field": "spec.hostnames", "Old": "a"}],
    });
    check("extended-commands-report", ExtendedCommand::ReportChange(from_value(reported).unwrap()));

    let mut actor: Actor =
        from_value(json!({"Subject": "u-1", "TokenDescription": "deployer", "ClaimedUser": "ann"})).unwrap();
    actor.separates_claims = Some(true);
    check("actor-claims", actor);
}
