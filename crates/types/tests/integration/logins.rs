//! Golden encodings of logins and the mesh CA.

use lictor_types::ca::{CaRecord, CaReplacement, CaSettings, GivenRoot, RetiredRoot, SignedIntermediate};
use lictor_types::command::{LoginRenewal, NameRight, NodeLogin};
use lictor_types::rpc::{CreateJoinToken, Login, Request, RequestBody};
use lictor_types::token::JoinToken;
use lictor_types::{Answer, CaRoot, CaRoots, Command, Credential, Index, Operation, Query, Report, Timestamp, Token};

use super::{check, root};

const ID: &str = "0e3c2b8e-4f0c-4a83-9a34-2f1f6f0d7c11";

fn token() -> Token {
    Token {
        accessor_id: "11111111-2222-3333-4444-555555555555".into(),
        lookup: [3; 32],
        sealed_secret: vec![1, 2, 3],
        description: "for web".into(),
        policies: Vec::new(),
        service_identities: vec!["web".into()],
        node_identities: vec!["web-1".into()],
        create_time: Timestamp(5),
        expiration_time: Some(Timestamp(6)),
        create_index: Index(1),
        modify_index: Index(2),
        login_node: Some("web-1".into()),
        login_node_id: Some(ID.into()),
        ..Token::default()
    }
}

#[test]
fn login_encoding_is_stable() {
    for (name, right) in
        [("first-come", NameRight::FirstCome), ("named", NameRight::Named), ("proven", NameRight::Proven)]
    {
        let login = NodeLogin { token: token(), join_token: Some([4; 32].into()), right };
        check(&format!("command-node-login-{name}"), Command::NodeLogin(Box::new(login)));
    }
    let renewal = LoginRenewal { node: "web-1".parse().unwrap(), expiration_time: Timestamp(9) };
    check("command-login-renew", Command::LoginRenew(renewal));
    let join_token = JoinToken {
        lookup: [4; 32],
        services: vec!["web".into()],
        reusable: false,
        expiration_time: Timestamp(9),
        node: Some("web-1".parse().unwrap()),
    };
    check("command-join-token-set-named", Command::JoinTokenSet(join_token.clone()));
    check("report-join-tokens", Report::JoinTokens(vec![join_token]));
    check("report-join-token-with-id", Report::JoinToken(Credential::new("s"), Some("0404".into())));
    let claim = lictor_types::command::ServiceClaim { service: "web".into(), namespace: "apps".into() };
    check("command-service-release", Command::ServiceRelease(claim.clone()));
    check("report-service-claims", Report::ServiceClaims(vec![claim]));
    check("operation-service-claims", Operation::ServiceClaims);
    check("operation-release-service", Operation::ReleaseService("web".into(), Some("apps".into())));
    check("operation-join-tokens", Operation::JoinTokens);
    check("operation-delete-join-token", Operation::DeleteJoinToken("0404".into()));
    let create = CreateJoinToken { services: vec!["web".into()], valid_seconds: 60, node: None, reusable: false };
    let request = RequestBody::Operate(Operation::CreateJoinToken(create.clone()));
    check("operation-create-join-token", Request::between_servers(Credential::new("secret"), request));
    let reusable = CreateJoinToken { reusable: true, ..create.clone() };
    check("operation-create-join-token-reusable", Operation::CreateJoinToken(reusable));
    let named = CreateJoinToken { node: Some("web-1".parse().unwrap()), ..create };
    check("operation-create-join-token-named", Operation::CreateJoinToken(named));
    check("operation-renew-login", Operation::RenewLogin("web-1".parse().unwrap()));
    let login = Login {
        proof: "p".into(),
        node: "web-1".parse().unwrap(),
        services: vec!["web".parse().unwrap()],
        csr: b"csr".to_vec(),
        node_id: Some(ID.into()),
    };
    check("login-request-with-id", login);
}

#[test]
fn ca_settings_encoding_is_stable() {
    let settings =
        CaSettings { leaf_seconds: 7200, signatures_per_second: 7, modify_index: Index(4), ..CaSettings::default() };
    check("command-authority-configure", Command::AuthorityConfigure(settings.clone()));
    check("query-authority-settings", Query::AuthoritySettings);
    check("answer-authority-settings", Answer::AuthoritySettings(Some(settings.clone())));
    let other_keys = CaSettings { key_bits: Some(384), ..settings };
    check("command-authority-configure-keys", Command::AuthorityConfigure(other_keys.clone()));
    let other_lives = CaSettings {
        root_seconds: Some(7_200_000),
        intermediate_seconds: Some(777_600),
        signatures_at_once: Some(2),
        ..other_keys
    };
    check("command-authority-configure-lives", Command::AuthorityConfigure(other_lives.clone()));
    let given = GivenRoot { certificate: "c".into(), key: "k".into(), sealed_key: vec![1] };
    let given = CaSettings { root: Some(given), ..other_lives };
    check("command-authority-configure-root", Command::AuthorityConfigure(given));
}

#[test]
fn ca_rotation_encoding_is_stable() {
    let retired = RetiredRoot { root: CaRoot { active: false, ..root() }, trusted_until: Timestamp(9) };
    let record = CaRecord {
        trust_domain: "abc.consul".into(),
        root: root(),
        intermediate_pem: "-----BEGIN CERTIFICATE-----".into(),
        sealed_root_key: vec![1],
        sealed_intermediate_key: vec![2],
        settings: None,
        retired: Some(vec![retired]),
    };
    let replacement = CaReplacement { follows: "22:33".into(), record };
    check("command-authority-replace", Command::AuthorityReplace(Box::new(replacement)));
}

#[test]
fn signed_intermediate_encoding_is_stable() {
    check("operation-sign-intermediate", Operation::SignIntermediate(b"csr".to_vec()));
    let roots = CaRoots { active_root_id: "aa:bb".into(), trust_domain: "abc.consul".into(), roots: vec![root()] };
    let signed = SignedIntermediate { chain_pem: "-----BEGIN CERTIFICATE-----".into(), roots };
    check("report-intermediate", Report::Intermediate(Box::new(signed)));
}
