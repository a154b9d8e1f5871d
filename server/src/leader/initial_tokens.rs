//! Creates the tokens of `initial_tokens`, with which `lictor init` configures agents before the cluster exists.

use std::time::Duration;

use lictor_state::access::LeaderTask;
use lictor_types::acl::{AclRow, AclSet, NodeIdentity, TemplatedPolicy};
use lictor_types::token::JoinToken;
use lictor_types::{ApiError, Command, Credential, Token};

use crate::acl::{read_row, seal_secret};
use crate::datacenter::ServerDatacenter;

/// Lifetime of the join tokens: the maximum for single-use tokens.
const JOIN_TOKEN_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);

/// Creates the tokens that are missing. A leader that fails halfway leaves the rest to its successor.
pub(super) async fn create(datacenter: &ServerDatacenter) -> Result<(), ApiError> {
    let tokens = &datacenter.options.initial_tokens;
    if let Some(secret) = &tokens.dns {
        let policy = TemplatedPolicy { template_name: "builtin/dns".into(), ..TemplatedPolicy::default() };
        let token =
            Token { description: "Initial DNS Token".into(), templated_policies: vec![policy], ..Token::default() };
        create_acl_token(datacenter, secret, token).await?;
    }
    for (node, secret) in &tokens.agent {
        let identity = NodeIdentity { node_name: node.to_string(), datacenter: datacenter.settings.datacenter.clone() };
        let description = format!("Initial Agent Token of {node}");
        create_acl_token(
            datacenter,
            secret,
            Token { description, node_identities: vec![identity], ..Token::default() },
        )
        .await?;
    }
    for (node, secret) in &tokens.join {
        let token = JoinToken {
            lookup: datacenter.seal.token_lookup(&secret.secret),
            services: Vec::new(),
            reusable: false,
            expiration_time: datacenter.now().after(JOIN_TOKEN_LIFETIME),
            node: Some(node.clone()),
        };
        datacenter.writer.carry_out(LeaderTask::Initialize, Command::JoinTokenSet(token)).await?;
    }
    Ok(())
}

async fn create_acl_token(datacenter: &ServerDatacenter, secret: &Credential, token: Token) -> Result<(), ApiError> {
    let lookup = datacenter.seal.token_lookup(&secret.secret);
    if datacenter.published.load().token(&lookup).is_some() {
        return Ok(());
    }
    let mut row = AclRow::Token(Box::new(Token {
        accessor_id: datacenter.rng.uuid(),
        lookup,
        sealed_secret: seal_secret(&datacenter.seal, &secret.secret)?,
        // Replication would delete a global token that the primary datacenter lacks.
        local: datacenter.settings.primary.is_some(),
        ..token
    }));
    read_row(&datacenter.seal, &mut row)?;
    let set = AclSet { row, create: true, lifetime_nanos: None };
    datacenter.writer.carry_out(LeaderTask::Initialize, Command::AclSet(Box::new(set))).await
}
