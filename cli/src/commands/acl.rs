//! `lictor acl`: manages access control.

mod auth_method;
mod oidc;
mod policy;
mod role;
mod token;

use std::path::{Path, PathBuf};

use bytes::Bytes;
use clap::{Args, Subcommand};
use lictor_client::encode_path;
use lictor_types::acl::{GLOBAL_MANAGEMENT, Link, NodeIdentity, ServiceIdentity, TemplateVariables, TemplatedPolicy};
use lictor_types::json::null_is_default;
use lictor_types::token::ANONYMOUS_ACCESSOR;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Format, ViewFlags};
use crate::api::{Api, ApiFlags};
use crate::input;
use crate::output::{Failure, Output};

pub(crate) use auth_method::{LoginFlags, log_in, log_out};

/// Error prefix for a response that does not decode as the expected object.
const UNREADABLE: &str = "Failed to decode the agent's response";

/// Subcommands of `lictor acl`.
#[derive(Subcommand)]
pub(crate) enum AclCommand {
    /// Bootstrap the ACL system and create the initial management token (works only once)
    Bootstrap(BootstrapFlags),
    /// Set one of the agent's ACL tokens
    SetAgentToken(AgentTokenFlags),
    /// Manage ACL policies
    #[command(subcommand)]
    Policy(policy::PolicyCommand),
    /// Manage ACL roles
    #[command(subcommand)]
    Role(role::RoleCommand),
    /// Manage ACL tokens
    #[command(subcommand)]
    Token(Box<token::TokenCommand>),
    /// Manage auth methods, which verify login credentials
    #[command(subcommand)]
    AuthMethod(Box<auth_method::MethodCommand>),
    /// Manage binding rules, which grant permissions at login
    #[command(subcommand)]
    BindingRule(auth_method::RuleCommand),
    /// List, read and preview templated policies
    #[command(subcommand)]
    TemplatedPolicy(policy::TemplateCommand),
}

/// Flags of `lictor acl bootstrap`.
#[derive(Args)]
pub(crate) struct BootstrapFlags {
    /// File containing the token's secret ID, a UUID, or `-` for stdin. Generated if omitted.
    #[arg(value_name = "FILE")]
    secret: Option<PathBuf>,
    #[command(flatten)]
    view: ViewFlags,
}

/// Flags of `lictor acl set-agent-token`.
#[derive(Args)]
pub(crate) struct AgentTokenFlags {
    /// `default`, `agent`, `recovery`, `replication`, `config_file_registration` or `dns`.
    #[arg(value_name = "TYPE")]
    kind: String,
    /// The token's secret ID, `@FILE` to read a file, or `-` for stdin. A literal secret is visible in the process
    /// list.
    #[arg(value_name = "TOKEN")]
    secret: String,
    #[command(flatten)]
    api: ApiFlags,
}

/// Output flags for ACL objects.
#[derive(Args, Default)]
pub(crate) struct ShowFlags {
    /// Output format.
    #[arg(long, value_enum, default_value_t)]
    format: Format,
    /// Also show the hash and Raft indexes.
    #[arg(long)]
    meta: bool,
    #[command(flatten)]
    api: ApiFlags,
}

/// Selects an ACL object by ID or name.
#[derive(Args, Default)]
struct WhichFlags {
    /// ID to look up, or a unique prefix of it.
    #[arg(long, value_name = "ID")]
    id: Option<String>,
    /// Name to look up.
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
}

/// Flags for reading a policy or role.
#[derive(Args)]
pub(crate) struct ReadFlags {
    #[command(flatten)]
    which: WhichFlags,
    #[command(flatten)]
    show: ShowFlags,
}

/// Flags for deleting a policy or role.
#[derive(Args)]
pub(crate) struct DeleteFlags {
    #[command(flatten)]
    which: WhichFlags,
    #[command(flatten)]
    api: ApiFlags,
}

/// Policies and identities to attach to a token or role.
#[derive(Args, Default)]
struct GrantFlags {
    /// ID or unique ID prefix of a policy to attach. May be specified multiple times.
    #[arg(long = "policy-id", value_name = "ID")]
    policy_ids: Vec<String>,
    /// Name of a policy to attach. May be specified multiple times.
    #[arg(long = "policy-name", value_name = "NAME")]
    policy_names: Vec<String>,
    /// Service identity to attach, as NAME or NAME:DATACENTER,DATACENTER. May be specified multiple times.
    #[arg(long = "service-identity", value_name = "SERVICE")]
    service_identities: Vec<String>,
    /// Node identity to attach, as NAME:DATACENTER. May be specified multiple times.
    #[arg(long = "node-identity", value_name = "NODE")]
    node_identities: Vec<String>,
    /// Name of a templated policy to attach.
    #[arg(long, value_name = "NAME", group = "template")]
    templated_policy: Option<String>,
    /// File with one or more templated policies, each written as TemplatedPolicy "NAME" { Name = "VALUE" }.
    #[arg(long, value_name = "FILE", group = "template")]
    templated_policy_file: Option<PathBuf>,
    /// Variable for the templated policy, as name:VALUE.
    #[arg(long = "var", value_name = "VARIABLE", requires = "template")]
    variable: Option<String>,
}

/// Changes to the templated policies of a token or role.
#[derive(Args, Default)]
struct TemplateChangeFlags {
    /// Add this templated policy.
    #[arg(long, value_name = "NAME", group = "template")]
    append_templated_policy: Option<String>,
    /// Add the templated policies in this file.
    #[arg(long, value_name = "FILE", group = "template")]
    append_templated_policy_file: Option<PathBuf>,
    /// Replace all templated policies with this one.
    #[arg(long, value_name = "NAME", group = "template")]
    replace_templated_policy: Option<String>,
    /// Replace all templated policies with those in this file.
    #[arg(long, value_name = "FILE", group = "template")]
    replace_templated_policy_file: Option<PathBuf>,
}

impl TemplateChangeFlags {
    fn onto(&self, policies: &mut Vec<TemplatedPolicy>, variable: Option<&String>) -> Result<(), Failure> {
        let added = (&self.append_templated_policy, &self.append_templated_policy_file);
        let left = (&self.replace_templated_policy, &self.replace_templated_policy_file);
        if left.0.is_some() || left.1.is_some() {
            policies.clear();
        }
        for (name, file) in [added, left] {
            policies.extend(templated(name.as_ref(), file.as_ref(), variable)?);
        }
        Ok(())
    }
}

impl GrantFlags {
    fn is_empty(&self) -> bool {
        let lists = [&self.policy_ids, &self.policy_names, &self.service_identities, &self.node_identities];
        lists.into_iter().all(Vec::is_empty) && self.templated_policy.is_none() && self.templated_policy_file.is_none()
    }

    async fn policies(&self, api: &Api) -> Result<Vec<Link>, Failure> {
        policy::TABLE.links(api, &self.policy_ids, &self.policy_names).await
    }

    fn services(&self) -> Vec<ServiceIdentity> {
        let read = |text: &String| match text.split_once(':') {
            Some((name, datacenters)) => ServiceIdentity {
                service_name: name.to_owned(),
                datacenters: datacenters.split(',').map(str::to_owned).collect(),
            },
            None => text.as_str().into(),
        };
        self.service_identities.iter().map(read).collect()
    }

    fn nodes(&self) -> Result<Vec<NodeIdentity>, Failure> {
        let read = |text: &String| match text.split_once(':') {
            Some((name, datacenter)) if !datacenter.is_empty() => {
                Ok(NodeIdentity { node_name: name.to_owned(), datacenter: datacenter.to_owned() })
            }
            _ => Err(Failure::new(format!("Malformed -node-identity argument: {text:?}; expected NAME:DATACENTER"))),
        };
        self.node_identities.iter().map(read).collect()
    }

    fn templated(&self) -> Result<Vec<TemplatedPolicy>, Failure> {
        templated(self.templated_policy.as_ref(), self.templated_policy_file.as_ref(), self.variable.as_ref())
    }
}

/// Returns the named templated policy with its variable, or the policies defined in `file`.
fn templated(
    name: Option<&String>,
    file: Option<&PathBuf>,
    variable: Option<&String>,
) -> Result<Vec<TemplatedPolicy>, Failure> {
    if let Some(file) = file {
        return templated_in(file);
    }
    let Some(template) = name else { return Ok(Vec::new()) };
    let variable = variable.map(|text| match text.split_once(':') {
        Some((key, value)) if key.eq_ignore_ascii_case("name") => Ok(value),
        _ => Err(Failure::new(format!("Malformed -var argument: {text:?}; expected name:VALUE"))),
    });
    Ok(vec![template_for(template, variable.transpose()?)])
}

/// Parses every `TemplatedPolicy "builtin/service" { Name = "web" }` block of a file.
fn templated_in(file: &Path) -> Result<Vec<TemplatedPolicy>, Failure> {
    // Repeated blocks decode as an array.
    let each = |value: &Value| match value {
        Value::Array(several) => several.clone(),
        one => vec![one.clone()],
    };
    let source = file.display().to_string();
    let read = input::structured(&source)?;
    let mut policies = Vec::new();
    for block in input::field(&read, "TemplatedPolicy").map(each).unwrap_or_default() {
        for (template, variables) in block.as_object().into_iter().flatten() {
            for variables in each(variables) {
                policies.push(template_for(template, input::field(&variables, "Name").and_then(Value::as_str)));
            }
        }
    }
    if policies.is_empty() {
        let right = r#"TemplatedPolicy "builtin/service" { Name = "web" }"#;
        return Err(Failure::new(format!("{source} defines no templated policy: expected {right}")));
    }
    Ok(policies)
}

fn template_for(template: &str, name: Option<&str>) -> TemplatedPolicy {
    TemplatedPolicy {
        template_name: template.to_owned(),
        template_variables: name.map(|name| TemplateVariables { name: name.to_owned() }),
        ..TemplatedPolicy::default()
    }
}

/// Fields common to all ACL objects.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Head {
    #[serde(rename = "ID")]
    id: String,
    #[serde(rename = "AccessorID")]
    accessor_id: String,
    name: String,
    hash: String,
    create_index: u64,
    modify_index: u64,
}

impl Head {
    /// Lines printed for `-meta`, with labels padded to `width`.
    fn meta(&self, width: usize) -> Vec<String> {
        let rows = [
            ("Hash:", self.hash.clone()),
            ("Create Index:", self.create_index.to_string()),
            ("Modify Index:", self.modify_index.to_string()),
        ];
        rows.into_iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(name, value)| format!("{name:width$}{value}"))
            .collect()
    }
}

/// Describes one kind of ACL object: its display name, API paths and formatter.
#[derive(Clone, Copy)]
struct Table {
    noun: &'static str,
    one: &'static str,
    all: &'static str,
    /// Width of the label column.
    width: usize,
    /// Formats one object. In a list, the name is printed as a heading instead.
    lines: fn(row: &Value, is_listed: bool) -> serde_json::Result<Vec<String>>,
}

impl Table {
    /// Expands an ID prefix. As in Consul, two built-in objects also have an alias for their ID.
    async fn resolve_id(self, api: &Api, start: &str) -> Result<String, Failure> {
        let noun = self.noun;
        match (noun, start) {
            ("token", "anonymous") => return Ok(ANONYMOUS_ACCESSOR.to_owned()),
            ("policy", "global-management") => return Ok(GLOBAL_MANAGEMENT.to_owned()),
            _ => {}
        }
        if start.len() == 36 {
            return Ok(start.to_owned());
        }
        let problem = |text: String| Failure::new(format!("Error determining {noun} ID: {text}"));
        let rows: Vec<Head> = api.get(self.all, &[]).await.map_err(|error| problem(error.to_string()))?;
        let ids = rows.into_iter().map(|row| if row.accessor_id.is_empty() { row.id } else { row.accessor_id });
        let mut found: Vec<String> = ids.filter(|id| id.starts_with(start)).collect();
        match (found.pop(), found.is_empty()) {
            (Some(id), true) if !start.is_empty() => Ok(id),
            (Some(_), _) => Err(problem(format!("prefix {start:?} matches multiple IDs"))),
            (None, _) => Err(problem(format!("No such {noun} ID with prefix: {start}"))),
        }
    }

    /// Builds links from names and IDs, expanding ID prefixes.
    async fn links(self, api: &Api, ids: &[String], names: &[String]) -> Result<Vec<Link>, Failure> {
        let mut links: Vec<Link> = names.iter().map(|name| Link { id: String::new(), name: name.clone() }).collect();
        for id in ids {
            links.push(Link::to(self.resolve_id(api, id).await?));
        }
        Ok(links)
    }

    /// Fetches the object selected by `-id` or `-name`.
    async fn find(self, api: &Api, which: &WhichFlags) -> Result<Value, Failure> {
        let path = match (&which.id, &which.name) {
            (Some(id), None) => format!("{}/{}", self.one, self.resolve_id(api, id).await?),
            (None, Some(name)) => format!("{}/name/{}", self.one, encode_path(name)),
            _ => return Err(Failure::new(format!("Must specify either the -id or -name of the {}", self.noun))),
        };
        match api.find(&path, &[]).await {
            Ok(Some(row)) => Ok(row),
            Ok(None) => {
                let by = which.name.as_ref().or(which.id.as_ref()).map_or("", String::as_str);
                Err(Failure::new(format!("Error determining {0} ID: No such {0} with name {by}", self.noun)))
            }
            Err(error) => Err(Failure::because(format!("Error reading {}", self.noun))(error)),
        }
    }

    /// Fetches and prints the selected object.
    async fn read(self, flags: &ReadFlags) -> Result<Output, Failure> {
        self.show(&self.find(&Api::connect(&flags.show.api)?, &flags.which).await?, &flags.show)
    }

    /// Deletes the selected object.
    async fn remove(self, flags: &DeleteFlags) -> Result<Output, Failure> {
        let api = Api::connect(&flags.api)?;
        let object = self.find(&api, &flags.which).await?;
        self.delete(&api, object["ID"].as_str().unwrap_or_default()).await
    }

    async fn list(self, api: &Api) -> Result<Vec<Value>, Failure> {
        api.get(self.all, &[]).await.map_err(Failure::because(format!("Failed to retrieve the {} list", self.noun)))
    }

    /// Creates an object and prints the result.
    async fn create(self, api: &Api, row: &impl serde::Serialize, flags: &ShowFlags) -> Result<Output, Failure> {
        let failed = Failure::because(format!("Failed to create new {}", self.noun));
        self.show(&api.client().put_json(self.one, &[], row).await.map_err(failed)?, flags)
    }

    /// Updates an object and prints the result.
    async fn update(
        self,
        api: &Api,
        id: &str,
        row: &impl serde::Serialize,
        flags: &ShowFlags,
    ) -> Result<Output, Failure> {
        let failed = Failure::because(format!("Error updating {} {id}", self.noun));
        let path = format!("{}/{}", self.one, encode_path(id));
        self.show(&api.client().put_json(&path, &[], row).await.map_err(failed)?, flags)
    }

    async fn delete(self, api: &Api, id: &str) -> Result<Output, Failure> {
        let failed = Failure::because(format!("Error deleting {} {id:?}", self.noun));
        api.client().delete(&format!("{}/{}", self.one, encode_path(id)), &[]).await.map_err(failed)?;
        let mut noun = self.noun.to_owned();
        noun[..1].make_ascii_uppercase();
        Ok(Output::line(format!("{noun} {id:?} deleted successfully")))
    }

    /// Prints one object.
    fn show(self, row: &Value, flags: &ShowFlags) -> Result<Output, Failure> {
        if flags.format == Format::Json { Output::json(row, 4) } else { self.text(row, flags, false) }
    }

    /// Prints a list of objects, each indented under its name.
    fn show_all(self, rows: &[Value], flags: &ShowFlags) -> Result<Output, Failure> {
        if flags.format == Format::Json {
            return Output::json(&rows, 4);
        }
        let mut output = Output::default();
        for row in rows {
            let head: Head = Deserialize::deserialize(row).map_err(Failure::because(UNREADABLE))?;
            let title = if head.name.is_empty() { head.id } else { head.name };
            output.push_line(format!("{title}:").as_bytes());
            for line in String::from_utf8_lossy(&self.text(row, flags, true)?.bytes).lines() {
                output.push_line(format!("   {line}").as_bytes());
            }
        }
        Ok(output)
    }

    fn text(self, row: &Value, flags: &ShowFlags, is_listed: bool) -> Result<Output, Failure> {
        let lines = (self.lines)(row, is_listed).map_err(Failure::because(UNREADABLE))?;
        let head: Head = Deserialize::deserialize(row).map_err(Failure::because(UNREADABLE))?;
        let meta = if flags.meta { head.meta(self.width) } else { Vec::new() };
        // Rules and configurations may span lines, but a description must not forge further fields.
        let shown = |line: String| if line.starts_with("Description:") { crate::terminal::field(&line) } else { line };
        Ok(Output::lines(lines.into_iter().chain(meta).map(shown)))
    }
}

/// The policies, roles and identities of a token or role, printed as one block each.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Grants {
    #[serde(deserialize_with = "null_is_default")]
    policies: Vec<Link>,
    #[serde(deserialize_with = "null_is_default")]
    roles: Vec<Link>,
    #[serde(deserialize_with = "null_is_default")]
    service_identities: Vec<ServiceIdentity>,
    #[serde(deserialize_with = "null_is_default")]
    node_identities: Vec<NodeIdentity>,
    #[serde(deserialize_with = "null_is_default")]
    templated_policies: Vec<TemplatedPolicy>,
}

impl Grants {
    fn lines(&self) -> Vec<String> {
        let link = |it: &Link| format!("{} - {}", it.id, it.name);
        let datacenters = |it: &[String]| if it.is_empty() { "all".to_owned() } else { it.join(", ") };
        let service =
            |it: &ServiceIdentity| format!("{} (Datacenters: {})", it.service_name, datacenters(&it.datacenters));
        let templated = |it: &TemplatedPolicy| {
            let name = it.template_variables.as_ref().map_or(String::new(), |it| format!(" Name: {}", it.name));
            format!("{}{name} (Datacenters: {})", it.template_name, datacenters(&it.datacenters))
        };
        let blocks: [(&str, Vec<String>); 5] = [
            ("Policies", self.policies.iter().map(link).collect()),
            ("Roles", self.roles.iter().map(link).collect()),
            ("Service Identities", self.service_identities.iter().map(service).collect()),
            (
                "Node Identities",
                self.node_identities
                    .iter()
                    .map(|it| format!("{} (Datacenter: {})", it.node_name, it.datacenter))
                    .collect(),
            ),
            ("Templated Policies", self.templated_policies.iter().map(templated).collect()),
        ];
        let shown = blocks.into_iter().filter(|(_, items)| !items.is_empty());
        shown
            .flat_map(|(title, items)| {
                std::iter::once(format!("{title}:")).chain(items.into_iter().map(|it| format!("   {it}")))
            })
            .collect()
    }
}

/// Reads a string argument: a literal, `@FILE`, or `-` for stdin.
fn text_of(source: &str) -> Result<String, Failure> {
    input::text(source, &input::given(source)?)
}

pub(super) async fn run(command: AclCommand) -> Result<Output, Failure> {
    match command {
        AclCommand::Bootstrap(flags) => {
            let BootstrapFlags { secret, view: flags } = flags;
            let body = match secret {
                Some(file) => {
                    let secret =
                        text_of(&if file.as_os_str() == "-" { "-".into() } else { format!("@{}", file.display()) })?;
                    Bytes::from(json!({ "BootstrapSecret": secret.trim() }).to_string())
                }
                None => Bytes::new(),
            };
            let made = Api::connect(&flags.api)?.client().put_bytes("/v1/acl/bootstrap", &[], body).await;
            let made = made.map_err(Failure::because("Failed ACL bootstrapping"))?;
            let made = serde_json::from_slice(&made).map_err(Failure::because("Failed ACL bootstrapping"))?;
            token::TABLE.show(&made, &ShowFlags { format: flags.format, ..ShowFlags::default() })
        }
        AclCommand::SetAgentToken(flags) => set_agent_token(&Api::connect(&flags.api)?, &flags).await,
        AclCommand::Policy(command) => policy::run(command).await,
        AclCommand::Role(command) => role::run(command).await,
        AclCommand::Token(command) => token::run(*command).await,
        AclCommand::AuthMethod(command) => auth_method::run_methods(*command).await,
        AclCommand::BindingRule(command) => auth_method::run_rules(command).await,
        AclCommand::TemplatedPolicy(command) => policy::run_templates(command).await,
    }
}

async fn set_agent_token(api: &Api, flags: &AgentTokenFlags) -> Result<Output, Failure> {
    let kind = match flags.kind.as_str() {
        "recovery" => "agent_recovery",
        "config_file_registration" => "config_file_service_registration",
        kind => kind,
    };
    let secret = text_of(&flags.secret)?;
    let path = format!("/v1/agent/token/{}", encode_path(kind));
    let set: Result<Value, _> = api.client().put_json(&path, &[], &json!({ "Token": secret.trim() })).await;
    set.map_err(Failure::because(format!("Failed to set ACL token {:?}", flags.kind)))?;
    Ok(Output::line(format!("ACL token {:?} set successfully", flags.kind)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::fake::Fake;

    #[tokio::test]
    async fn agent_token_is_read_from_file_and_set_under_consul_type_name() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("token");
        std::fs::write(&file, "secret\n").unwrap();
        let fake = Fake::responding(&[("PUT /v1/agent/token/config_file_service_registration", 200, "")]).await;
        let kind = "config_file_registration".to_owned();
        let flags = AgentTokenFlags { kind, secret: format!("@{}", file.display()), api: ApiFlags::default() };
        let set = set_agent_token(&fake.api(), &flags).await.unwrap();
        assert_eq!(set, Output::line("ACL token \"config_file_registration\" set successfully"));
        assert_eq!(fake.last_body(), r#"{"Token":"secret"}"#);
    }
}
