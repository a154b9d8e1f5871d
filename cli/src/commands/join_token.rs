//! `lictor join-token`: login credentials that clients and sidecars exchange for their first certificate.

use clap::{Args, Subcommand};
use lictor_client::encode_path;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{Format, ViewFlags};
use crate::api::{Api, ApiFlags};
use crate::output::{Failure, Output};
use crate::table::{LIST_GAP, columns};

/// Subcommands of `lictor join-token`.
#[derive(Subcommand)]
pub(crate) enum JoinTokenCommand {
    /// Create a token that lets one client or sidecar join, or any number with -reusable
    Create(CreateFlags),
    /// List valid join tokens, without their secrets
    List(ViewFlags),
    /// Revoke a join token; nodes that already joined are unaffected
    Delete(DeleteFlags),
}

/// Flags of `lictor join-token create`.
#[derive(Args, Default)]
pub(crate) struct CreateFlags {
    /// Service identity that the joining sidecar may use. If omitted, the token is for a client agent. May be specified
    /// multiple times.
    #[arg(long, value_name = "NAME")]
    service: Vec<String>,
    /// Restrict the token to this node name. By default any unused name is allowed.
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Allow any number of joins until the token expires, for example by machines built from one image.
    #[arg(long)]
    reusable: bool,
    /// Lifetime of the token, for example 10m. Defaults to 1h, or 2160h with -reusable.
    #[arg(long, value_name = "DURATION")]
    ttl: Option<String>,
    /// Output format: only the secret (pretty), or the full response (json).
    #[arg(long, value_enum, default_value_t)]
    format: Format,
    #[command(flatten)]
    api: ApiFlags,
}

/// Flags of `lictor join-token delete`.
#[derive(Args)]
pub(crate) struct DeleteFlags {
    /// ID of the token as shown by `list`, not its secret.
    #[arg(value_name = "ID")]
    id: String,
    #[command(flatten)]
    api: ApiFlags,
}

/// The join token fields that are printed.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct JoinTokenJson {
    #[serde(rename = "ID")]
    id: String,
    services: Vec<String>,
    node: String,
    reusable: bool,
    expiration_time: Option<String>,
}

#[derive(Deserialize)]
struct CreatedToken {
    #[serde(rename = "SecretID")]
    secret_id: String,
}

pub(super) async fn run(command: JoinTokenCommand) -> Result<Output, Failure> {
    match command {
        JoinTokenCommand::Create(flags) => create(&Api::connect(&flags.api)?, &flags).await,
        JoinTokenCommand::List(flags) => list(&Api::connect(&flags.api)?, flags.format).await,
        JoinTokenCommand::Delete(flags) => delete(&Api::connect(&flags.api)?, &flags.id).await,
    }
}

async fn create(api: &Api, flags: &CreateFlags) -> Result<Output, Failure> {
    let mut request = Map::from_iter([("Services".to_owned(), json!(flags.service))]);
    if let Some(node) = &flags.node {
        request.insert("Node".into(), json!(node));
    }
    if let Some(ttl) = &flags.ttl {
        request.insert("TTL".into(), json!(ttl));
    }
    if flags.reusable {
        request.insert("Reusable".into(), json!(true));
    }
    let made: Value = api
        .client()
        .put_json("/v1/operator/join-token", &[], &request)
        .await
        .map_err(Failure::because("Error creating the join token"))?;
    if flags.format == Format::Json {
        return Output::json(&made, 2);
    }
    let CreatedToken { secret_id } =
        CreatedToken::deserialize(made).map_err(Failure::because("Error creating the join token"))?;
    Ok(Output::line(secret_id))
}

async fn list(api: &Api, format: Format) -> Result<Output, Failure> {
    let failed = Failure::because("Error listing the join tokens");
    let response: Value = api.get("/v1/operator/join-token", &[]).await.map_err(failed)?;
    if format == Format::Json {
        return Output::json(&response, 2);
    }
    let tokens =
        Vec::<JoinTokenJson>::deserialize(response).map_err(Failure::because("Error listing the join tokens"))?;
    if tokens.is_empty() {
        return Ok(Output::remark("There are no join tokens."));
    }
    let mut cells = vec![["ID", "Services", "Node", "Reusable", "Ends"].map(str::to_owned)];
    cells.extend(tokens.into_iter().map(|token| {
        let end = token.expiration_time.unwrap_or_else(|| "never".into());
        [token.id, token.services.join(","), token.node, token.reusable.to_string(), end]
    }));
    Ok(Output::lines(columns(&cells, LIST_GAP)))
}

async fn delete(api: &Api, id: &str) -> Result<Output, Failure> {
    let path = format!("/v1/operator/join-token/{}", encode_path(id));
    api.client().delete(&path, &[]).await.map_err(Failure::because("Error deleting the join token"))?;
    Ok(Output::line(format!("Join token {id} deleted")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::fake::Fake;

    #[tokio::test]
    async fn create_prints_only_the_secret() {
        let fake =
            Fake::responding(&[("PUT /v1/operator/join-token", 200, r#"{"SecretID":"s3cret","TTL":"10m"}"#)]).await;
        let flags = CreateFlags {
            service: vec!["web".into()],
            node: Some("web-1".into()),
            ttl: Some("10m".into()),
            ..CreateFlags::default()
        };
        assert_eq!(create(&fake.api(), &flags).await.unwrap().bytes, b"s3cret\n");
        assert_eq!(fake.last_body(), r#"{"Node":"web-1","Services":["web"],"TTL":"10m"}"#);
        let flags = CreateFlags { reusable: true, ..CreateFlags::default() };
        create(&fake.api(), &flags).await.unwrap();
        assert_eq!(fake.last_body(), r#"{"Reusable":true,"Services":[]}"#);
    }

    #[tokio::test]
    async fn tokens_are_listed_and_deleted_by_id() {
        const LIST: &str = r#"[{"ID":"04","Services":["web","db"],"Reusable":true,"ExpirationTime":"2030-01-01T00:00:00Z"},
            {"ID":"05","Services":[],"Node":"n1","Reusable":false}]"#;
        let fake = Fake::responding(&[
            ("GET /v1/operator/join-token", 200, LIST),
            ("DELETE /v1/operator/join-token/04", 200, ""),
        ])
        .await;
        let listed = String::from_utf8(list(&fake.api(), Format::Pretty).await.unwrap().bytes).unwrap();
        let lines: Vec<Vec<&str>> = listed.lines().map(|line| line.split_whitespace().collect()).collect();
        assert_eq!(lines[1], ["04", "web,db", "true", "2030-01-01T00:00:00Z"]);
        assert_eq!(lines[2], ["05", "n1", "false", "never"]);
        assert_eq!(delete(&fake.api(), "04").await.unwrap().bytes, b"Join token 04 deleted\n");
        assert!(delete(&fake.api(), "06").await.is_err());
    }
}
