//! `lictor peering`, and `lictor services imported-services`.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use lictor_client::encode_id;
use serde_json::{Value, json};

use super::{Format, ViewFlags, key_value};
use crate::api::{Api, ApiFlags};
use crate::input::{self, text_field};
use crate::output::{Failure, Output};
use crate::table::{LIST_GAP, columns};

/// Subcommands of `lictor peering`.
#[derive(Subcommand)]
pub(crate) enum PeeringCommand {
    /// Generate the token with which another cluster establishes a peering
    GenerateToken {
        #[command(flatten)]
        creation: CreationFlags,
        /// Comma-separated addresses that the peer dials instead of the servers', such as a load balancer's.
        #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
        server_external_addresses: Vec<String>,
        #[command(flatten)]
        view: ViewFlags,
    },
    /// Establish a peering with the token of another cluster
    Establish {
        #[command(flatten)]
        creation: CreationFlags,
        /// The token, `@FILE`, or `-` for stdin.
        #[arg(long, value_name = "TOKEN")]
        peering_token: String,
        #[command(flatten)]
        api: ApiFlags,
    },
    /// List the peerings
    List(ViewFlags),
    /// Show a peering
    Read(NamedFlags),
    /// Delete a peering, with the services imported from it
    Delete {
        /// Name of the peer.
        #[arg(long)]
        name: String,
        #[command(flatten)]
        api: ApiFlags,
    },
    /// List the services that are exported to a peer
    ExportedServices(NamedFlags),
}

#[derive(Args)]
pub(crate) struct CreationFlags {
    /// This cluster's name for the peer.
    #[arg(long)]
    name: String,
    /// Metadata of the peering. May be specified multiple times.
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_value)]
    meta: Vec<(String, String)>,
}

#[derive(Args)]
pub(crate) struct NamedFlags {
    /// Name of the peer.
    #[arg(long)]
    name: String,
    #[command(flatten)]
    view: ViewFlags,
}

impl CreationFlags {
    fn body(&self, field: &str, value: Value) -> Value {
        json!({"PeerName": self.name, "Meta": self.meta.iter().cloned().collect::<BTreeMap<_, _>>(), field: value})
    }
}

pub(super) async fn run(command: PeeringCommand) -> Result<Output, Failure> {
    match command {
        PeeringCommand::GenerateToken { creation, server_external_addresses, view } => {
            let body = creation.body("ServerExternalAddresses", json!(server_external_addresses));
            let failed = format!("Error generating peering token for {}", creation.name);
            let response = Api::connect(&view.api)?.client().post_json("/v1/peering/token", &[], &body).await;
            let token: Value = serde_json::from_slice(&response.map_err(Failure::because(&failed))?)
                .map_err(Failure::because(&failed))?;
            show(&view, &token, vec![text_field(&token, "PeeringToken").to_owned()])
        }
        PeeringCommand::Establish { creation, peering_token, api } => {
            let body = creation.body("PeeringToken", json!(input::text("the token", &input::given(&peering_token)?)?));
            let failed = Failure::because(format!("Error establishing peering for {}", creation.name));
            Api::connect(&api)?.client().post_json("/v1/peering/establish", &[], &body).await.map_err(failed)?;
            Ok(Output::line(format!("Successfully established peering connection with {}", creation.name)))
        }
        PeeringCommand::List(view) => list(&view).await,
        PeeringCommand::Read(flags) => {
            let peering = read(&flags).await?;
            show(&flags.view, &peering, details(&peering))
        }
        PeeringCommand::Delete { name, api } => {
            let failed = Failure::because(format!("Error deleting peering for {name}"));
            Api::connect(&api)?.client().delete(&path(&name), &[]).await.map_err(failed)?;
            Ok(Output::line(format!("Successfully submitted peering connection, {name}, for deletion")))
        }
        PeeringCommand::ExportedServices(flags) => {
            let services = strings(&read(&flags).await?["StreamStatus"]["ExportedServices"]);
            show(&flags.view, &json!(services), services)
        }
    }
}

pub(super) async fn imported(view: &ViewFlags) -> Result<Output, Failure> {
    let failed = Failure::because("Error reading imported services");
    let services: Vec<Value> = Api::connect(&view.api)?.get("/v1/imported-services", &[]).await.map_err(failed)?;
    let mut rows = vec![["Service", "Source Peer"].map(str::to_owned)];
    rows.extend(services.iter().map(|it| ["Service", "SourcePeer"].map(|field| text_field(it, field).to_owned())));
    let lines = if services.is_empty() { vec!["No imported services found".into()] } else { columns(&rows, LIST_GAP) };
    show(view, &json!(services), lines)
}

async fn list(view: &ViewFlags) -> Result<Output, Failure> {
    let failed = Failure::because("Error listing peerings");
    let peerings: Vec<Value> = Api::connect(&view.api)?.get("/v1/peerings", &[]).await.map_err(failed)?;
    let mut rows = vec![["Name", "State", "Imported Svcs", "Exported Svcs", "Meta"].map(str::to_owned)];
    rows.extend(peerings.iter().map(|peering| {
        let [name, state] = ["Name", "State"].map(|field| text_field(peering, field).to_owned());
        [name, state, count(peering, "ImportedServices"), count(peering, "ExportedServices"), meta(peering)]
    }));
    let lines =
        if peerings.is_empty() { vec!["There are no peering connections.".into()] } else { columns(&rows, LIST_GAP) };
    show(view, &json!(peerings), lines)
}

async fn read(NamedFlags { name, view }: &NamedFlags) -> Result<Value, Failure> {
    let peering =
        Api::connect(&view.api)?.find(&path(name), &[]).await.map_err(Failure::because("Error reading peering"))?;
    peering.ok_or_else(|| Failure::new(format!("No peering with name {name} found.")))
}

fn details(peering: &Value) -> Vec<String> {
    let own = |field| text_field(peering, field).to_owned();
    let of_stream = |field| text_field(&peering["StreamStatus"], field).to_owned();
    let fields = [
        ("Name", own("Name")),
        ("ID", own("ID")),
        ("State", own("State")),
        ("Last Error", own("LastError")),
        ("Meta", meta(peering)),
        ("Peer ID", own("PeerID")),
        ("Peer Server Name", own("PeerServerName")),
        ("Peer Server Addresses", strings(&peering["PeerServerAddresses"]).join(", ")),
        ("Imported Services", count(peering, "ImportedServices")),
        ("Exported Services", count(peering, "ExportedServices")),
        ("Last Heartbeat", of_stream("LastHeartbeat")),
        ("Last Send", of_stream("LastSend")),
        ("Last Receive", of_stream("LastReceive")),
    ];
    let set = fields.into_iter().filter(|(_, value)| !value.is_empty());
    columns(&set.map(|(label, value)| [format!("{label}:"), value]).collect::<Vec<_>>(), LIST_GAP)
}

fn show(view: &ViewFlags, value: &Value, lines: Vec<String>) -> Result<Output, Failure> {
    if view.format == Format::Json { Output::json(value, 4) } else { Ok(Output::lines(lines)) }
}

fn path(name: &str) -> String {
    format!("/v1/peering/{}", encode_id(name))
}

fn strings(list: &Value) -> Vec<String> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

fn count(peering: &Value, list: &str) -> String {
    peering["StreamStatus"][list].as_array().map_or(0, Vec::len).to_string()
}

fn meta(peering: &Value) -> String {
    let pairs = peering["Meta"].as_object().into_iter().flatten();
    pairs.map(|(key, value)| format!("{key}={}", value.as_str().unwrap_or_default())).collect::<Vec<_>>().join(",")
}
