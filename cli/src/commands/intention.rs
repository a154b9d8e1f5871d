//! `lictor intention`: manages service-to-service authorization.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use lictor_client::{ClientError, encode_path};
use lictor_plugin::spelling::Spelling;
use lictor_proxy_config::intentions::{ListedIntention, from_listing};
use lictor_types::SourceIntention;
use lictor_types::intention::{IntentionPermission, decide};
use lictor_types::intention_ports::{self, PortSelector};
use lictor_types::intention_rule::{Permission, Rule, is_audit_mode};
use lictor_types::policy::{Listed, SourceList};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::config::owner_warning;
use super::service_names::ServiceNames;
use super::{Format, ViewFlags, key_value};
use crate::api::{Api, ApiFlags};
use crate::input;
use crate::output::{Failure, Output};
use crate::table::{LIST_GAP, columns};

const ALL: &str = "/v1/connect/intentions";
const KIND: &str = "service-intentions";
const MATCH: &str = "/v1/connect/intentions/match";
const EXACT: &str = "/v1/connect/intentions/exact";
/// Exit code when the check itself fails. Code 1 means that the connection is denied.
const NOT_CHECKED: u8 = 2;
/// Exit code for an empty list, as in Consul.
const NONE: u8 = 2;

/// Subcommands of `lictor intention`.
#[derive(Subcommand)]
pub(crate) enum IntentionCommand {
    /// Check whether a connection between two services is allowed
    Check(PairFlags),
    /// Create an intention
    Create(CreateFlags),
    /// Delete an intention
    Delete(ChosenFlags),
    /// Show an intention
    Get(ChosenFlags),
    /// List intentions
    List(ViewFlags),
    /// List the intentions that match a source or destination, in evaluation order
    Match(MatchFlags),
}

/// Flags of `lictor intention check`.
#[derive(Args)]
pub(crate) struct PairFlags {
    /// Source service.
    #[arg(value_name = "SRC")]
    source: String,
    /// Destination service.
    #[arg(value_name = "DST")]
    destination: String,
    #[command(flatten)]
    api: ApiFlags,
}

/// Selects one intention.
#[derive(Args)]
pub(crate) struct ChosenFlags {
    /// Source and destination services, or the intention's ID.
    #[arg(value_name = "SRC DST | ID", required = true)]
    names: Vec<String>,
    #[command(flatten)]
    api: ApiFlags,
}

/// Flags of `lictor intention create`.
#[derive(Args, Default)]
pub(crate) struct CreateFlags {
    /// Source and destination services. With -file, JSON files with intentions, or `-` for stdin.
    #[arg(value_name = "SRC DST", required = true)]
    names: Vec<String>,
    /// Allow the connection. This is the default.
    #[arg(long, conflicts_with = "deny")]
    allow: bool,
    /// Deny the connection.
    #[arg(long)]
    deny: bool,
    /// Allow only these ports of the destination, by number or name, separated by commas.
    #[arg(long, value_name = "PORTS", value_delimiter = ',', conflicts_with_all = ["deny", "file"])]
    ports: Vec<PortSelector>,
    /// Read the intentions from files.
    #[arg(long)]
    file: bool,
    /// Replace an existing intention with the same source and destination.
    #[arg(long)]
    replace: bool,
    /// Metadata to set on the intention. May be specified multiple times.
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_value)]
    meta: Vec<(String, String)>,
    #[command(flatten)]
    api: ApiFlags,
}

/// Flags of `lictor intention match`.
#[derive(Args)]
pub(crate) struct MatchFlags {
    /// Name of the service.
    #[arg(value_name = "SRC|DST")]
    name: String,
    /// Match intentions with this source.
    #[arg(long, conflicts_with = "destination")]
    source: bool,
    /// Match intentions with this destination. This is the default.
    #[arg(long)]
    destination: bool,
    #[command(flatten)]
    view: ViewFlags,
}

/// The intention fields that the CLI reads and writes.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase", default)]
struct IntentionJson {
    #[serde(rename = "ID", skip_serializing)]
    id: String,
    #[serde(rename = "SourceNS", skip_serializing_if = "String::is_empty")]
    source_ns: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    source_peer: String,
    source_name: String,
    #[serde(rename = "DestinationNS", skip_serializing_if = "String::is_empty")]
    destination_ns: String,
    destination_name: String,
    source_type: String,
    action: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    permissions: Vec<Value>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    ports: Vec<PortSelector>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    port_permissions: Vec<Value>,
    #[serde(skip_serializing_if = "String::is_empty")]
    description: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    meta: BTreeMap<String, String>,
    #[serde(skip_serializing)]
    precedence: u32,
    #[serde(skip_serializing)]
    created_at: String,
}

/// The fields that decide whether an intention matches, and in which order.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct MatchKey {
    source_peer: String,
    destination_name: String,
    precedence: u32,
}

impl IntentionJson {
    fn source(&self) -> String {
        let name = in_namespace(&self.source_ns, &self.source_name);
        if self.source_peer.is_empty() { name } else { format!("peer:{}/{name}", self.source_peer) }
    }

    fn destination(&self) -> String {
        in_namespace(&self.destination_ns, &self.destination_name)
    }

    /// The action or the number of L7 permissions, with the ports.
    fn says(&self) -> String {
        let effect = match self.permissions.len() + self.port_permissions.len() {
            0 if !self.ports.is_empty() => "allow".into(),
            0 => self.action.clone(),
            1 => "1 permission".into(),
            count => format!("{count} permissions"),
        };

        if self.ports.is_empty() { effect } else { format!("{effect} at {}", intention_ports::describe(&self.ports)) }
    }

    /// Moves an allow or permissions with ports into the form of a read. An agent that does not know ports skips the
    /// field, and must reject the rest instead of allowing every port.
    fn confine(&mut self) {
        if !self.ports.is_empty() && self.action != "deny" {
            self.port_permissions.append(&mut self.permissions);
            self.action.clear();
        }
    }

    /// The intention as people read it. The result is never sent to an agent.
    fn readable(&self, spelling: &Spelling) -> Self {
        let mut readable = self.clone();
        readable.destination_name = spelling.show(&self.destination_name);

        if is_audit_mode(&self.source_name, &self.action) {
            readable.source_name = "(unmatched)".to_owned();
            readable.action = "audit mode".to_owned();
        } else {
            readable.source_name = spelling.show(&self.source_name);
        }
        readable
    }

    fn shown(&self, spelling: &Spelling) -> String {
        let readable = self.readable(spelling);
        format!("{} => {} ({})", readable.source(), readable.destination(), readable.says())
    }
}

/// How the services of `intentions` are printed. It makes no request unless a name may have a namespace.
async fn read_spelling(api: &Api, intentions: &[IntentionJson]) -> Spelling {
    let may_have_namespace = intentions
        .iter()
        .any(|intention| intention.source_name.contains('_') || intention.destination_name.contains('_'));

    if may_have_namespace { Spelling::read(api.client()).await } else { Spelling::default() }
}

fn in_namespace(namespace: &str, name: &str) -> String {
    if matches!(namespace, "" | "default") { name.to_owned() } else { format!("{namespace}/{name}") }
}

pub(super) async fn run(command: IntentionCommand) -> Result<Output, Failure> {
    match command {
        IntentionCommand::Check(flags) => check(&Api::connect(&flags.api)?, &flags).await,
        IntentionCommand::Create(flags) => create(&Api::connect(&flags.api)?, &flags).await,
        IntentionCommand::Delete(flags) => delete(&Api::connect(&flags.api)?, &flags).await,
        IntentionCommand::Get(flags) => get(&Api::connect(&flags.api)?, &flags).await,
        IntentionCommand::List(flags) => list(&Api::connect(&flags.api)?, flags.format).await,
        IntentionCommand::Match(flags) => matching(&Api::connect(&flags.view.api)?, &flags).await,
    }
}

/// API location of an intention.
struct IntentionUrl<'a> {
    path: String,
    query: Vec<(&'a str, &'a str)>,
    /// Describes the lookup key in errors.
    named: String,
}

impl<'a> IntentionUrl<'a> {
    fn new(names: &'a [String]) -> Result<Self, Failure> {
        match names {
            [id] => {
                Ok(Self { path: format!("{ALL}/{}", encode_path(id)), query: Vec::new(), named: format!("ID {id:?}") })
            }
            [source, destination] => Ok(Self {
                path: EXACT.into(),
                query: vec![("source", source.as_str()), ("destination", destination.as_str())],
                named: format!("source {source:?} and destination {destination:?}"),
            }),
            _ => Err(Failure::new("Must specify one or two arguments: the ID, or source and destination")),
        }
    }
}

impl ChosenFlags {
    /// The names under which the intention is stored. One that was stored with dots must stay within reach.
    async fn stored_names(&self, api: &Api) -> Result<Vec<String>, Failure> {
        let IntentionUrl { path, query, .. } = IntentionUrl::new(&self.names)?;
        let has_dot = self.names.iter().any(|name| name.contains('.'));
        if !has_dot || !matches!(api.find::<Value>(&path, &query).await, Ok(None)) {
            return Ok(self.names.clone());
        }

        let mut names = ServiceNames::read(api).await;
        Ok(self.names.iter().map(|name| names.resolve(name)).collect())
    }
}

async fn check(api: &Api, flags: &PairFlags) -> Result<Output, Failure> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Checked {
        allowed: bool,
        #[serde(default)]
        audited: bool,
    }

    let mut names = ServiceNames::read(api).await.with_spelling(api).await;
    let (source, destination) = (names.resolve(&flags.source), names.resolve(&flags.destination));
    let Checked { allowed, audited } = api
        .get("/v1/connect/intentions/check", &[("source", &source), ("destination", &destination)])
        .await
        .map_err(|error| Failure::because("Error checking the connection")(error).with_code(NOT_CHECKED))?;

    let warning = match (allowed, audited) {
        (_, true) => Some("only audit mode allows the connection".to_owned()),
        (false, _) => deciding_source(api, &source, &destination).await.as_ref().and_then(partial_allow),
        (true, _) => None,
    };
    let output = if allowed { Output::line("Allowed") } else { Output::line("Denied").with_code(1) };
    Ok(names.report(output).with_warnings(warning))
}

/// What a source may do that the check reports as denied, as Consul's does for L7 permissions.
fn partial_allow(source: &SourceIntention) -> Option<String> {
    const WHY: &str = "'kubectl lictor why' evaluates one";

    match source.rule() {
        Rule::Ports { ports, .. } => {
            let ports = intention_ports::describe(&ports);
            Some(format!("the intention has the ports {ports}, so calls there may be allowed; {WHY}"))
        }
        Rule::Permissions(_) => Some(format!("L7 permissions decide on each request, so some may be allowed; {WHY}")),
        _ => None,
    }
}

async fn deciding_source(api: &Api, source: &str, destination: &str) -> Option<SourceIntention> {
    let query = [("by", "destination"), ("name", destination)];
    let matched = api.get::<BTreeMap<String, Vec<ListedIntention>>>(MATCH, &query).await;
    // The check itself needs fewer permissions than this list.
    let intentions = from_listing(matched.unwrap_or_default().into_values().flatten());

    decide(&intentions, source, destination).map(|intention| intention.source.clone())
}

async fn create(api: &Api, flags: &CreateFlags) -> Result<Output, Failure> {
    let mut rows = intentions_of(flags).map_err(Failure::because("Error"))?;
    let mut names = ServiceNames::read(api).await.with_spelling(api).await;
    for row in &mut rows {
        row.confine();
        row.source_name = names.resolve(&row.source_name);
        row.destination_name = names.resolve(&row.destination_name);
        if [&row.source_name, &row.destination_name].iter().any(|name| name.ends_with("_*")) {
            return Err(Failure::new("Only a ServiceIntentions resource can name all services of a namespace"));
        }
    }

    let mut lines = Vec::new();
    let mut warnings = Vec::new();
    for row in &rows {
        let (source, destination) = (row.source(), row.destination());
        let query = [("source", source.as_str()), ("destination", destination.as_str())];
        let before: Option<IntentionJson> = api.find(EXACT, &query).await.map_err(Failure::because(format!(
            "Error looking up intention with source {source:?} and destination {destination:?}"
        )))?;
        if before.is_some() && !flags.replace {
            return Err(Failure::new(format!(
                "Error creating intention {:?}: one with the same source and destination already exists; use -replace \
                 to overwrite it",
                row.shown(names.spelling())
            )));
        }
        let is_allow = row.action == "allow" || !row.ports.is_empty() && row.port_permissions.is_empty();
        if is_allow && requires_jwt(api, &row.destination_name).await {
            let readable = row.readable(names.spelling());
            let (source, destination) = (readable.source(), readable.destination());
            let fix = "to require one, write its service-intentions entry with JWT again, and with this source";
            warnings.push(format!("{source} needs no JWT, although intentions of {destination} require one; {fix}"));
        }
        warnings.extend(owner_warning(api, KIND, &row.destination_name).await);
        set(api, row, before.as_ref(), &query)
            .await
            .map_err(Failure::because(format!("Error creating intention {:?}", row.shown(names.spelling()))))?;
        if before.is_none() {
            lines.push(format!("Created: {}", row.shown(names.spelling())));
        }
    }
    Ok(names.report(Output::lines(lines)).with_warnings(warnings))
}

/// Whether a source of `destination` needs a JWT. The requirement is stored with each source, so a new one has none.
async fn requires_jwt(api: &Api, destination: &str) -> bool {
    let path = format!("/v1/config/service-intentions/{}", encode_path(destination));
    // If the entry cannot be read, the write reports the cause.
    let entry: Listed<SourceList> = api.find(&path, &[]).await.ok().flatten().unwrap_or_default();

    entry.sources.iter().flat_map(|source| source.intention()).any(|source| source.rule().jwts().next().is_some())
}

/// Writes an intention. One with metadata goes through the ID-based API, because the name-based API accepts none.
async fn set(
    api: &Api,
    row: &IntentionJson,
    before: Option<&IntentionJson>,
    pair: &[(&str, &str)],
) -> Result<(), ClientError> {
    let client = api.client();
    match before {
        None if !row.meta.is_empty() => client.post_json(ALL, &[], row).await.map(drop),
        Some(there) if !row.meta.is_empty() && !there.id.is_empty() => {
            let path = format!("{ALL}/{}", encode_path(&there.id));
            client.put_json::<_, Value>(&path, &[], row).await.map(drop)
        }
        _ => client.put_json::<_, bool>(EXACT, pair, row).await.map(drop),
    }
}

/// Splits a service into its optional namespace and its name.
fn in_parts(text: &str) -> (String, String) {
    let (url, name) = text.rsplit_once('/').unwrap_or(("", text));
    (url.rsplit('/').next().unwrap_or_default().to_owned(), name.to_owned())
}

fn intentions_of(flags: &CreateFlags) -> Result<Vec<IntentionJson>, Failure> {
    if flags.file {
        return flags
            .names
            .iter()
            .map(|name| input::record(input::structured(name)?).map_err(Failure::because(name)))
            .collect();
    }
    let [source, destination] = flags.names.as_slice() else {
        return Err(Failure::new("Must specify two arguments: source and destination"));
    };
    let ((source_ns, source_name), (destination_ns, destination_name)) = (in_parts(source), in_parts(destination));
    Ok(vec![IntentionJson {
        source_ns,
        source_name,
        destination_ns,
        destination_name,
        source_type: "consul".into(),
        action: if flags.deny { "deny" } else { "allow" }.into(),
        ports: flags.ports.clone(),
        meta: flags.meta.iter().cloned().collect(),
        ..IntentionJson::default()
    }])
}

async fn delete(api: &Api, flags: &ChosenFlags) -> Result<Output, Failure> {
    let names = flags.stored_names(api).await?;
    let IntentionUrl { path, query, .. } = IntentionUrl::new(&names)?;
    let undone = match &names[..] {
        [_, destination] => owner_warning(api, KIND, destination).await,
        // An intention of the operator has no ID.
        _ => None,
    };

    api.client().delete(&path, &query).await.map_err(Failure::because("Error deleting the intention"))?;
    Ok(Output::line("Intention deleted.").with_warnings(undone))
}

async fn get(api: &Api, flags: &ChosenFlags) -> Result<Output, Failure> {
    let names = flags.stored_names(api).await?;
    let IntentionUrl { path, query, named } = IntentionUrl::new(&names)?;
    let found: Option<IntentionJson> =
        api.find(&path, &query).await.map_err(Failure::because("Error reading the intention"))?;
    let Some(row) = found else {
        return Err(Failure::new(format!("Intention not found with {named}")));
    };
    let row = row.readable(&read_spelling(api, std::slice::from_ref(&row)).await);

    let mut rows = vec![["Source:".to_owned(), row.source()], ["Destination:".to_owned(), row.destination()]];
    let permissions = Vec::from_iter(row.permissions.into_iter().chain(row.port_permissions).map(with_jwt_field));
    let action = if row.ports.is_empty() || !permissions.is_empty() { row.action } else { "allow".to_owned() };
    let ports = intention_ports::describe(&row.ports);
    let optional = [("Action:", action), ("Ports:", ports), ("ID:", row.id), ("Description:", row.description)];
    rows.extend(optional.into_iter().filter(|(_, it)| !it.is_empty()).map(|(name, it)| [name.to_owned(), it]));
    rows.extend(row.meta.into_iter().map(|(key, value)| [format!("Meta[{key}]:"), value]));
    rows.push(["Created At:".to_owned(), row.created_at]);
    let mut lines = columns(&rows, LIST_GAP);
    if !permissions.is_empty() {
        lines.push("Permissions:".into());
        lines.push(serde_json::to_string_pretty(&permissions).map_err(Failure::because("Error"))?);
    }
    Ok(Output::lines(lines))
}

/// A permission as users write it, with the JWTs that it requires in the field `JWT`.
fn with_jwt_field(stored: Value) -> Value {
    let Ok(permission) = IntentionPermission::deserialize(&stored) else { return stored };
    let Permission { action, conditions, jwts, .. } = Permission::from(&permission);

    let jwt = match &jwts[..] {
        [] => return stored,
        [only] => json!(only),
        // The entry's requirement and the permission's own must both hold.
        all => json!(all),
    };
    json!({ "Action": action, "HTTP": conditions, "JWT": jwt })
}

async fn list(api: &Api, format: Format) -> Result<Output, Failure> {
    let response: Value =
        api.get(ALL, &[]).await.map_err(Failure::because("Failed to retrieve the intentions list"))?;
    if format == Format::Json {
        return Output::json(&response, 2);
    }
    let intentions: Vec<IntentionJson> =
        Deserialize::deserialize(response).map_err(Failure::because("Failed to retrieve the intentions list"))?;
    if intentions.is_empty() {
        return Ok(Output::remark("There are no intentions.").with_code(NONE));
    }

    let spelling = read_spelling(api, &intentions).await;
    let mut rows = vec![["ID", "Source", "Action", "Destination", "Precedence"].map(str::to_owned)];
    rows.extend(
        intentions
            .iter()
            .map(|row| row.readable(&spelling))
            .map(|row| [row.id.clone(), row.source(), row.says(), row.destination(), row.precedence.to_string()]),
    );
    Ok(Output::lines(columns(&rows, LIST_GAP)))
}

async fn matching(api: &Api, flags: &MatchFlags) -> Result<Output, Failure> {
    let by = if flags.source { "source" } else { "destination" };
    let name = ServiceNames::lookup(api, &flags.name).await;
    let failed = || Failure::because("Error matching the connection");
    let mut response: Value = api.get(MATCH, &[("by", by), ("name", &name)]).await.map_err(failed())?;

    // That endpoint omits the sources of peers, which a released proxy would take for local ones.
    if !flags.source
        && let Some(matched) = response.get_mut(&*name).and_then(Value::as_array_mut)
    {
        let all: Vec<Value> = api.get(ALL, &[]).await.map_err(failed())?;
        for json in all {
            let MatchKey { source_peer, destination_name, .. } =
                MatchKey::deserialize(&json).map_err(Failure::because("Error matching the connection"))?;
            if [&*name, "*"].contains(&&*destination_name) && !source_peer.is_empty() && !matched.contains(&json) {
                matched.push(json);
            }
        }
        matched
            .sort_by_cached_key(|json| std::cmp::Reverse(MatchKey::deserialize(json).map_or(0, |key| key.precedence)));
    }

    if flags.view.format == Format::Json {
        return Output::json(&response, 2);
    }
    let matched: BTreeMap<String, Vec<IntentionJson>> =
        Deserialize::deserialize(response).map_err(Failure::because("Error matching the connection"))?;
    let matched = Vec::from_iter(matched.into_values().flatten());
    let spelling = read_spelling(api, &matched).await;
    Ok(Output::lines(matched.iter().map(|intention| intention.shown(&spelling))))
}

#[cfg(test)]
mod tests;
