//! Golden encodings of ACL rows.

use lictor_types::access::{Level, Rule};
use lictor_types::acl::{
    AclBootstrap, AclDelete, AclKind, AclQuery, AclRow, AclSet, AclWhich, AuthMethod, BindingRule, GLOBAL_MANAGEMENT,
    Link, NodeIdentity, Policy, Role, ServiceIdentity, TemplateVariables, TemplatedPolicy,
};
use lictor_types::rpc::Replication;
use lictor_types::{Answer, Command, Index, Operation, Query, Report, Resource, Timestamp, Token};

use super::check;

fn link(id: &str, name: &str) -> Link {
    Link { id: id.into(), name: name.into() }
}

fn rows() -> Vec<AclRow> {
    let access = vec![Rule::prefix(Resource::Key, "app/", Level::Write), Rule::exact(Resource::Mesh, "", Level::Deny)];
    let templated_policies = vec![TemplatedPolicy {
        template_name: "builtin/service".into(),
        template_variables: Some(TemplateVariables { name: "web".into() }),
        datacenters: vec!["dc1".into()],
        access: access.clone(),
    }];
    let services = vec!["web".into(), ServiceIdentity { service_name: "db".into(), datacenters: vec!["dc2".into()] }];
    let nodes = vec!["n1".into(), NodeIdentity { node_name: "n2".into(), datacenter: "dc1".into() }];
    vec![
        AclRow::Policy(Box::new(Policy {
            id: "p1".into(),
            name: "app".into(),
            description: "d".into(),
            rules: "mesh = \"deny\"".into(),
            datacenters: vec!["dc1".into()],
            create_index: Index(1),
            modify_index: Index(2),
            access,
        })),
        AclRow::Role(Box::new(Role {
            id: "r1".into(),
            name: "team".into(),
            description: "d".into(),
            policies: vec![link("p1", "")],
            service_identities: services.clone(),
            node_identities: nodes.clone(),
            templated_policies: templated_policies.clone(),
            create_index: Index(3),
            modify_index: Index(4),
        })),
        AclRow::Token(Box::new(Token {
            accessor_id: "a1".into(),
            lookup: [3; 32],
            sealed_secret: vec![1],
            policies: vec![link(GLOBAL_MANAGEMENT, ""), link("p1", "app")],
            roles: vec![link("r1", "team")],
            service_identities: services,
            node_identities: nodes,
            templated_policies,
            create_time: Timestamp(5),
            local: true,
            auth_method: "ci".into(),
            secret: "s".into(),
            ..Token::default()
        })),
        AclRow::AuthMethod(Box::new(AuthMethod {
            name: "ci".into(),
            kind: "jwt".into(),
            max_token_ttl: "5m0s".into(),
            sealed_config: vec![2],
            ..AuthMethod::default()
        })),
        AclRow::BindingRule(Box::new(BindingRule {
            id: "b1".into(),
            auth_method: "ci".into(),
            selector: "value.name != root".into(),
            bind_type: "service".into(),
            bind_name: "${value.name}".into(),
            bind_vars: [("name".to_owned(), "x".to_owned())].into(),
            ..BindingRule::default()
        })),
    ]
}

#[test]
fn acl_encoding_is_stable() {
    for (name, row) in ["policy", "role", "token", "auth-method", "binding-rule"].into_iter().zip(rows()) {
        check(
            &format!("command-acl-set-{name}"),
            Command::AclSet(Box::new(AclSet { row, create: true, lifetime_nanos: None })),
        );
    }
    check("command-acl-delete", Command::AclDelete(AclDelete { kind: AclKind::Role, id: "r1".into() }));
    let token = Token { accessor_id: "a1".into(), policies: vec![Link::to(GLOBAL_MANAGEMENT)], ..Token::default() };
    check("command-acl-bootstrap", Command::AclBootstrap(Box::new(AclBootstrap { token, reset: Some(Index(7)) })));
    check("query-acl", Query::Acl(AclQuery { kind: AclKind::Policy, which: AclWhich::Name("app".into()) }));
    check("answer-acl", Answer::Acl(rows()));
    check("operation-replication", Operation::Replication);
    let replication = Replication {
        source: Some("dc1".into()),
        index: Index(7),
        last_success: Some(Timestamp(2)),
        last_error: Some(Timestamp(1)),
        error: "No path to datacenter".into(),
    };
    check("report-replication", Report::Replication(replication));
}
