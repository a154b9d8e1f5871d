//! `lictor acl auth-method`, `lictor acl binding-rule`, `lictor login` and `lictor logout`: login with an external
//! identity.

use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use bytes::Bytes;
use clap::{Args, Subcommand};
use lictor_client::encode_path;
use lictor_types::acl::{AuthMethod, BindingRule};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{ShowFlags, Table, text_of};
use crate::api::{Api, ApiFlags};
use crate::commands::key_value;
use crate::input;
use crate::output::{Failure, Output};

const METHODS: Table = Table {
    noun: "auth method",
    one: "/v1/acl/auth-method",
    all: "/v1/acl/auth-methods",
    width: METHOD_WIDTH,
    lines: method_lines,
};
const METHOD_WIDTH: usize = 15;
const RULES: Table = Table {
    noun: "binding rule",
    one: "/v1/acl/binding-rule",
    all: "/v1/acl/binding-rules",
    width: RULE_WIDTH,
    lines: rule_lines,
};
const RULE_WIDTH: usize = 14;

/// Subcommands of `lictor acl auth-method`.
#[derive(Subcommand)]
pub(crate) enum MethodCommand {
    /// Create an auth method
    Create(CreateMethodFlags),
    /// List auth methods
    List(ShowFlags),
    /// Read an auth method
    Read(ReadMethodFlags),
    /// Update the given fields of an auth method
    Update(UpdateMethodFlags),
    /// Delete an auth method, its binding rules and the tokens it issued
    Delete(DeleteMethodFlags),
}

/// Fields of an auth method.
#[derive(Args, Default)]
pub(crate) struct MethodFlags {
    /// Name of the auth method.
    #[arg(long, value_name = "NAME")]
    name: String,
    /// Name to display in the UI.
    #[arg(long, value_name = "TEXT")]
    display_name: Option<String>,
    /// Description of the auth method.
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Lifetime of tokens created by this auth method. By default they are valid until logout, or 8h with `oidc`.
    #[arg(long, value_name = "DURATION")]
    max_token_ttl: Option<String>,
    /// Kind of token to create: `local` or `global`.
    #[arg(long, value_name = "LOCALITY")]
    token_locality: Option<String>,
    /// Type-specific configuration as JSON. Use `@FILE` to read a file, or `-` for stdin.
    #[arg(long, value_name = "JSON")]
    config: Option<String>,
    /// URL of the Kubernetes API server.
    #[arg(long, value_name = "URL")]
    kubernetes_host: Option<String>,
    /// PEM CA certificate of the Kubernetes API server. Use `@FILE` to read a file, or `-` for stdin.
    #[arg(long, value_name = "PEM")]
    kubernetes_ca_cert: Option<String>,
    /// ServiceAccount JWT with access to the TokenReview API. Use `@FILE` to read a file, or `-` for stdin.
    #[arg(long, value_name = "TOKEN")]
    kubernetes_service_account_jwt: Option<String>,
}

/// Flags of `lictor acl auth-method create`.
#[derive(Args)]
pub(crate) struct CreateMethodFlags {
    /// Type of the auth method: `kubernetes`, `jwt` or `oidc`.
    #[arg(long = "type", value_name = "TYPE")]
    kind: String,
    #[command(flatten)]
    method: MethodFlags,
    #[command(flatten)]
    show: ShowFlags,
}

/// Flags of `lictor acl auth-method update`.
#[derive(Args)]
pub(crate) struct UpdateMethodFlags {
    /// Clear the fields that are not given instead of keeping their current values.
    #[arg(long)]
    no_merge: bool,
    #[command(flatten)]
    method: MethodFlags,
    #[command(flatten)]
    show: ShowFlags,
}

/// Flags of `lictor acl auth-method read`.
#[derive(Args)]
pub(crate) struct ReadMethodFlags {
    /// Name of the auth method.
    #[arg(long, value_name = "NAME")]
    name: String,
    #[command(flatten)]
    show: ShowFlags,
}

/// Flags of `lictor acl auth-method delete`.
#[derive(Args)]
pub(crate) struct DeleteMethodFlags {
    /// Name of the auth method.
    #[arg(long, value_name = "NAME")]
    name: String,
    #[command(flatten)]
    api: ApiFlags,
}

impl MethodFlags {
    fn onto(&self, method: &mut Map<String, Value>) -> Result<(), Failure> {
        let texts = [
            ("Name", Some(&self.name)),
            ("DisplayName", self.display_name.as_ref()),
            ("Description", self.description.as_ref()),
            ("MaxTokenTTL", self.max_token_ttl.as_ref()),
            ("TokenLocality", self.token_locality.as_ref()),
        ];
        method.extend(texts.into_iter().filter_map(|(name, value)| Some((name.to_owned(), json!(value?)))));
        if let Some(config) = &self.config {
            let config: Value =
                serde_json::from_str(&text_of(config)?).map_err(Failure::because("Error parsing JSON for -config"))?;
            method.insert("Config".into(), config);
        }
        let of_kubernetes = [
            ("Host", &self.kubernetes_host),
            ("CACert", &self.kubernetes_ca_cert),
            ("ServiceAccountJWT", &self.kubernetes_service_account_jwt),
        ];
        for (name, value) in of_kubernetes {
            let Some(value) = value else { continue };
            let config = method.entry("Config").or_insert_with(|| json!({}));
            if !config.is_object() {
                *config = json!({});
            }
            config[name] = json!(text_of(value)?.trim());
        }
        Ok(())
    }
}

/// Keys of `Config` that only `-format json` shows.
const SECRET_KEYS: [&str; 2] = ["OIDCClientSecret", "ServiceAccountJWT"];

fn method_lines(method: &Value, is_listed: bool) -> serde_json::Result<Vec<String>> {
    let mut method = AuthMethod::deserialize(method)?;
    for key in method.config.to_map().keys() {
        if SECRET_KEYS.iter().any(|secret| secret.eq_ignore_ascii_case(key)) {
            method.config.set(key, json!("(hidden)"));
        }
    }

    let row = |name: &str, value: &str| format!("{name:METHOD_WIDTH$}{value}");
    let mut lines = Vec::new();
    if !is_listed {
        lines.push(row("Name:", &method.name));
    }
    lines.push(row("Type:", &method.kind));
    for (name, value) in [("Display Name:", &method.display_name), ("MaxTokenTTL:", &method.max_token_ttl)] {
        if !value.is_empty() {
            lines.push(row(name, value));
        }
    }
    lines.push(row("Description:", &method.description));
    if !is_listed {
        lines.push("Config:".into());
        lines.push(serde_json::to_string_pretty(&method.config).unwrap_or_default());
    }
    Ok(lines)
}

pub(super) async fn run_methods(command: MethodCommand) -> Result<Output, Failure> {
    match command {
        MethodCommand::Create(flags) => {
            let mut method = Map::from_iter([("Type".to_owned(), json!(flags.kind))]);
            flags.method.onto(&mut method)?;
            METHODS.create(&Api::connect(&flags.show.api)?, &method, &flags.show).await
        }
        MethodCommand::List(flags) => METHODS.show_all(&METHODS.list(&Api::connect(&flags.api)?).await?, &flags),
        MethodCommand::Read(flags) => {
            let row = read_method(&Api::connect(&flags.show.api)?, &flags.name).await?;
            METHODS.show(&Value::Object(row), &flags.show)
        }
        MethodCommand::Update(flags) => {
            let api = Api::connect(&flags.show.api)?;
            let mut method = read_method(&api, &flags.method.name).await?;
            if flags.no_merge {
                method.retain(|name, _| name == "Name" || name == "Type");
            }
            flags.method.onto(&mut method)?;
            METHODS.update(&api, &flags.method.name, &method, &flags.show).await
        }
        MethodCommand::Delete(flags) => METHODS.delete(&Api::connect(&flags.api)?, &flags.name).await,
    }
}

async fn read_method(api: &Api, name: &str) -> Result<Map<String, Value>, Failure> {
    let found = api.find(&format!("{}/{}", METHODS.one, encode_path(name)), &[]).await;
    let found: Option<Map<String, Value>> = found.map_err(Failure::because("Error reading auth method"))?;
    found.ok_or_else(|| Failure::new(format!("Auth method not found with name {name:?}")))
}

/// Subcommands of `lictor acl binding-rule`.
#[derive(Subcommand)]
pub(crate) enum RuleCommand {
    /// Create a binding rule
    Create(CreateRuleFlags),
    /// List binding rules
    List(ListRuleFlags),
    /// Read a binding rule
    Read(ReadRuleFlags),
    /// Update the given fields of a binding rule
    Update(UpdateRuleFlags),
    /// Delete a binding rule
    Delete(DeleteRuleFlags),
}

/// Fields of a binding rule.
#[derive(Args)]
pub(crate) struct RuleFlags {
    /// Description of the binding rule.
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Filter expression over the verified identity attributes. By default the rule matches every login.
    #[arg(long, value_name = "FILTER")]
    selector: Option<String>,
    /// Type of binding: `service` (the default for a new rule), `node`, `role`, `policy` or `templated-policy`.
    #[arg(long, value_name = "TYPE")]
    bind_type: Option<String>,
    /// Name to bind on a match. May interpolate verified identity attributes with `${...}`.
    #[arg(long, value_name = "NAME")]
    bind_name: Option<String>,
    /// Variable for a templated policy binding, as name=VALUE.
    #[arg(long = "bind-vars", value_name = "VARIABLE", value_parser = key_value)]
    bind_vars: Vec<(String, String)>,
}

/// Flags of `lictor acl binding-rule create`.
#[derive(Args)]
pub(crate) struct CreateRuleFlags {
    /// Auth method that the rule applies to.
    #[arg(long, value_name = "NAME")]
    method: String,
    #[command(flatten)]
    rule: RuleFlags,
    #[command(flatten)]
    show: ShowFlags,
}

/// Flags of `lictor acl binding-rule list`.
#[derive(Args)]
pub(crate) struct ListRuleFlags {
    /// List only the rules of this auth method.
    #[arg(long, value_name = "NAME")]
    method: Option<String>,
    #[command(flatten)]
    show: ShowFlags,
}

/// Flags of `lictor acl binding-rule read`.
#[derive(Args)]
pub(crate) struct ReadRuleFlags {
    /// ID of the binding rule, or a unique prefix of it.
    #[arg(long, value_name = "ID")]
    id: String,
    #[command(flatten)]
    show: ShowFlags,
}

/// Flags of `lictor acl binding-rule update`.
#[derive(Args)]
pub(crate) struct UpdateRuleFlags {
    /// ID of the binding rule, or a unique prefix of it.
    #[arg(long, value_name = "ID")]
    id: String,
    /// Clear the fields that are not given instead of keeping their current values.
    #[arg(long)]
    no_merge: bool,
    #[command(flatten)]
    rule: RuleFlags,
    #[command(flatten)]
    show: ShowFlags,
}

/// Flags of `lictor acl binding-rule delete`.
#[derive(Args)]
pub(crate) struct DeleteRuleFlags {
    /// ID of the binding rule, or a unique prefix of it.
    #[arg(long, value_name = "ID")]
    id: String,
    #[command(flatten)]
    api: ApiFlags,
}

impl RuleFlags {
    fn onto(&self, rule: &mut BindingRule) {
        let Self { description, selector, bind_type, bind_name, bind_vars } = self;
        let texts = [
            (description, &mut rule.description),
            (selector, &mut rule.selector),
            (bind_type, &mut rule.bind_type),
            (bind_name, &mut rule.bind_name),
        ];
        for (given, field) in texts {
            if let Some(given) = given {
                field.clone_from(given);
            }
        }
        rule.bind_vars.extend(bind_vars.iter().cloned());
    }
}

fn rule_lines(rule: &Value, is_listed: bool) -> serde_json::Result<Vec<String>> {
    let rule = BindingRule::deserialize(rule)?;
    let rows = [
        ("ID:", &rule.id),
        ("AuthMethod:", &rule.auth_method),
        ("Description:", &rule.description),
        ("BindType:", &rule.bind_type),
        ("BindName:", &rule.bind_name),
        ("Selector:", &rule.selector),
    ];
    let rows = rows.into_iter().skip(usize::from(is_listed));
    Ok(rows.map(|(name, value)| format!("{name:RULE_WIDTH$}{value}")).collect())
}

pub(super) async fn run_rules(command: RuleCommand) -> Result<Output, Failure> {
    match command {
        RuleCommand::Create(flags) => {
            let rule = new_rule(flags.method, &flags.rule);
            RULES.create(&Api::connect(&flags.show.api)?, &rule, &flags.show).await
        }
        RuleCommand::List(flags) => {
            let rows = RULES.list(&Api::connect(&flags.show.api)?).await?;
            let of_method = |row: &Value| flags.method.as_ref().is_none_or(|name| row["AuthMethod"] == **name);
            let rows: Vec<Value> = rows.into_iter().filter(of_method).collect();
            RULES.show_all(&rows, &flags.show)
        }
        RuleCommand::Read(flags) => {
            RULES.show(&read_rule(&Api::connect(&flags.show.api)?, &flags.id).await?, &flags.show)
        }
        RuleCommand::Update(flags) => {
            let api = Api::connect(&flags.show.api)?;
            let row = read_rule(&api, &flags.id).await?;
            let mut rule: BindingRule =
                Deserialize::deserialize(&row).map_err(Failure::because("Error reading binding rule"))?;
            if flags.no_merge {
                rule = BindingRule { id: rule.id, auth_method: rule.auth_method, ..BindingRule::default() };
            }
            flags.rule.onto(&mut rule);
            RULES.update(&api, &rule.id, &rule, &flags.show).await
        }
        RuleCommand::Delete(flags) => {
            let api = Api::connect(&flags.api)?;
            let id = RULES.resolve_id(&api, &flags.id).await?;
            RULES.delete(&api, &id).await
        }
    }
}

/// Builds a new rule. As in Consul, the bind type defaults to `service`.
fn new_rule(auth_method: String, flags: &RuleFlags) -> BindingRule {
    let mut rule = BindingRule { auth_method, bind_type: "service".into(), ..BindingRule::default() };
    flags.onto(&mut rule);
    rule
}

async fn read_rule(api: &Api, id: &str) -> Result<Value, Failure> {
    let id = RULES.resolve_id(api, id).await?;
    let found = api.find(&format!("{}/{id}", RULES.one), &[]).await;
    let found = found.map_err(Failure::because("Error reading binding rule"))?;
    found.ok_or_else(|| Failure::new(format!("Binding rule not found with ID {id:?}")))
}

/// Flags of `lictor login`.
#[derive(Args)]
pub(crate) struct LoginFlags {
    /// Name of the auth method to log in with.
    #[arg(long, value_name = "NAME")]
    method: String,
    /// Type of the auth method. `oidc` logs in with a browser; the servers know any other.
    #[arg(long = "type", value_name = "TYPE")]
    kind: Option<String>,
    /// File containing the bearer token to present to the auth method.
    #[arg(long, value_name = "FILE")]
    bearer_token_file: Option<PathBuf>,
    /// Address at which the browser returns from the OIDC provider.
    #[arg(long, value_name = "HOST:PORT", default_value = "localhost:8550")]
    oidc_callback_listen_addr: String,
    /// File to write the new token's secret ID to, with mode 0600.
    #[arg(long, value_name = "FILE")]
    token_sink_file: PathBuf,
    /// Metadata to set on the token. May be specified multiple times.
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_value)]
    meta: Vec<(String, String)>,
    #[command(flatten)]
    api: ApiFlags,
}

/// Exchanges a bearer token, or a login in a browser, for an ACL token.
pub(crate) async fn log_in(flags: LoginFlags) -> Result<Output, Failure> {
    let meta: std::collections::BTreeMap<String, String> = flags.meta.into_iter().collect();
    let mut body = json!({ "AuthMethod": flags.method, "Meta": meta });
    let api = Api::connect(&flags.api)?;
    let path = if let Some(file) = &flags.bearer_token_file {
        let bearer_token = input::text("The bearer token", &input::file(file)?)?;
        if bearer_token.trim().is_empty() {
            return Err(Failure::new(format!("No bearer token found in {}", file.display())));
        }
        body["BearerToken"] = bearer_token.trim().into();
        "/v1/acl/login"
    } else if flags.kind.as_deref() == Some("oidc") {
        super::oidc::authorize(&api, &flags.oidc_callback_listen_addr, &mut body).await?;
        "/v1/acl/oidc/callback"
    } else {
        return Err(Failure::new("Missing required '-bearer-token-file' flag, or '-type oidc'"));
    };
    let made = api.client().post_json(path, &[], &body).await;
    let made = made.map_err(Failure::because("Error logging in"))?;
    let made: Value = serde_json::from_slice(&made).map_err(Failure::because("Error logging in"))?;
    let secret = made["SecretID"].as_str().unwrap_or_default();
    let problem = format!("Error writing token to file sink {}", flags.token_sink_file.display());
    // Write a private temporary file and rename it, so that readers see either the old token or the new one.
    let mut beside = flags.token_sink_file.clone().into_os_string();
    beside.push(".new");
    // An existing file would keep its owner and mode.
    let _nothing_there = std::fs::remove_file(&beside);
    let written = std::fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&beside)
        .and_then(|mut file| file.write_all(secret.as_bytes()))
        .and_then(|()| std::fs::rename(&beside, &flags.token_sink_file));
    written.map_err(Failure::because(problem))?;
    Ok(Output::default())
}

/// Destroys the token that authenticates the request.
pub(crate) async fn log_out(api: ApiFlags) -> Result<Output, Failure> {
    let done = Api::connect(&api)?.client().post_json("/v1/acl/logout", &[], &Value::Null).await;
    let _: Bytes = done.map_err(Failure::because("Error destroying token"))?;
    Ok(Output::default())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        flags: RuleFlags,
    }

    #[test]
    fn text_hides_the_secrets_of_a_method() {
        let config = json!({"OIDCClientID": "lictor", "OIDCClientSecret": "hunter1", "serviceaccountjwt": "hunter2"});
        let text = method_lines(&json!({"Name": "sso", "Type": "oidc", "Config": config}), false).unwrap().concat();

        assert!(text.contains("\"lictor\"") && text.contains("(hidden)") && !text.contains("hunter"), "{text}");
    }

    #[test]
    fn bind_type_defaults_to_service() {
        let kind = |arguments: &[&str]| {
            let arguments = ["rule", "--bind-name=web"].iter().chain(arguments);
            new_rule("pods".into(), &Cli::parse_from(arguments).flags).bind_type
        };
        assert_eq!(kind(&[]), "service");
        assert_eq!(kind(&["--bind-type=role"]), "role");
    }
}
