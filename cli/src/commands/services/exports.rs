//! `lictor services export` and `exported-services`: services exported to cluster peers.

use clap::Args;
use lictor_filter::{Fields, Filter};
use lictor_types::policy::{Consumer, Export, ExportedServices, Listed, Verbatim};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::api::{Api, ApiFlags};
use crate::commands::service_names::ServiceNames;
use crate::commands::{Format, ViewFlags};
use crate::output::{Failure, Output};
use crate::table::{LIST_GAP, columns};

/// API path of the `exported-services` config entry.
const ENTRY: &str = "/v1/config/exported-services/default";

/// Flags of `lictor services export`.
#[derive(Args, Default)]
pub(crate) struct ExportFlags {
    /// Name of the service to export.
    #[arg(long)]
    name: String,
    /// Comma-separated list of peers to export the service to.
    #[arg(long, value_name = "PEERS", value_delimiter = ',')]
    consumer_peers: Vec<String>,
    #[command(flatten)]
    api: ApiFlags,
}

/// Flags of `lictor services exported-services`.
#[derive(Args, Default)]
pub(crate) struct ListFlags {
    /// Filter expression, for example 'east in Consumers.Peers'.
    #[arg(long, value_name = "EXPRESSION", default_value = "")]
    filter: String,
    #[command(flatten)]
    view: ViewFlags,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Exported {
    service: String,
    consumers: Consumers,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Consumers {
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    peers: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Peering {
    name: String,
}

fn fields(of: &mut Fields<'_, Exported>) {
    of.text("Service", |it| &it.service).within(
        "Consumers",
        |it| &it.consumers,
        |of| {
            of.texts("Peers", |it| &it.peers);
        },
    );
}

pub(super) async fn export(flags: &ExportFlags) -> Result<Output, Failure> {
    export_by(&Api::connect(&flags.api)?, flags).await
}

pub(super) async fn list(flags: &ListFlags) -> Result<Output, Failure> {
    list_of(&Api::connect(&flags.view.api)?, flags).await
}

async fn export_by(api: &Api, flags: &ExportFlags) -> Result<Output, Failure> {
    let ExportFlags { name, consumer_peers: peers, .. } = flags;
    if name.is_empty() {
        return Err(Failure::new("Missing the required -name flag"));
    }
    if peers.is_empty() {
        return Err(Failure::new("Missing the required -consumer-peers flag"));
    }
    if let Some(peer) = peers.iter().find(|peer| peer.is_empty()) {
        return Err(Failure::new(format!("Invalid peer {peer:?}")));
    }

    let name = &ServiceNames::lookup(api, name).await;
    let warnings = unknown_peers(api, peers).await;

    let failed = Failure::because("Error reading config entry exported-services/default");
    let stored = api.find::<Listed<ExportedServices>>(ENTRY, &[]).await.map_err(failed)?;
    let Listed { header, view: ExportedServices { mut services, .. }, .. } = stored.unwrap_or_default();
    add(&mut services, name, peers);

    let index = header.modify_index.to_string();
    let entry = json!({"Kind": "exported-services", "Name": "default", "Services": services, "Meta": header.meta});
    let written: bool = api
        .client()
        .put_json("/v1/config", &[("cas", &index)], &entry)
        .await
        .map_err(Failure::because("Error writing config entry"))?;
    if !written {
        return Err(Failure::new("Config entry was changed during update. Please try again"));
    }

    let message = format!("Successfully exported service {name:?} to peers {:?}", peers.join(","));
    Ok(Output::line(message).with_warnings(warnings))
}

/// A warning for each of `peers` that has no peering. There is none if the token cannot list the peerings.
async fn unknown_peers(api: &Api, peers: &[String]) -> Vec<String> {
    let Ok(peerings) = api.get::<Vec<Peering>>("/v1/peerings", &[]).await else { return Vec::new() };

    let unknown = peers.iter().filter(|peer| peerings.iter().all(|peering| peering.name != **peer));
    unknown
        .map(|peer| format!("no peering is named {peer:?}, so the export reaches it only once one is established"))
        .collect()
}

/// Adds the service and its peers, skipping those already present.
fn add(services: &mut Vec<Verbatim<Export>>, name: &str, peers: &[String]) {
    let position = services.iter().position(|export| export.name == name).unwrap_or_else(|| {
        services.push(Verbatim::with(|export: &mut Export| export.name = name.to_owned()));
        services.len() - 1
    });

    services[position].edit(|export| {
        for peer in peers {
            if export.consumers.iter().all(|consumer| consumer.peer != *peer) {
                export.consumers.push(Verbatim::with(|consumer: &mut Consumer| consumer.peer.clone_from(peer)));
            }
        }
    });
}

async fn list_of(api: &Api, flags: &ListFlags) -> Result<Output, Failure> {
    let failed = Failure::because("Error reading exported services");
    let mut services: Vec<Exported> = api.get("/v1/exported-services", &[]).await.map_err(failed)?;
    if !flags.filter.is_empty() {
        let filter = Filter::compile(&flags.filter, fields).map_err(Failure::because("Error while creating filter"))?;
        services.retain(|service| filter.matches(service));
    }
    if services.is_empty() {
        return Ok(Output::line("No exported services found"));
    }
    if flags.view.format == Format::Json {
        return Output::json(&services, 4);
    }
    let mut rows = vec![["Service".to_owned(), "Consumer Peers".to_owned()]];
    rows.extend(services.iter().map(|it| [it.service.clone(), it.consumers.peers.join(", ")]));
    Ok(Output::lines(columns(&rows, LIST_GAP)))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::commands::fake::Fake;

    fn text(output: Output) -> String {
        String::from_utf8(output.bytes).unwrap()
    }

    fn flags(name: &str, peers: &[&str]) -> ExportFlags {
        let consumer_peers = peers.iter().map(|it| (*it).to_owned()).collect();
        ExportFlags { name: name.into(), consumer_peers, ..ExportFlags::default() }
    }

    #[tokio::test]
    async fn export_preserves_existing_exports() {
        let entry = r#"{"Kind":"exported-services","Name":"default","ModifyIndex":7,
            "Services":[{"Name":"web","Consumers":[{"Peer":"east"}]}]}"#;
        let fake = Fake::responding(&[
            ("GET /v1/config/exported-services/default", 200, entry),
            ("PUT /v1/config?cas=7", 200, "true"),
        ])
        .await;
        let output = text(export_by(&fake.api(), &flags("web", &["east", "west"])).await.unwrap());
        assert_eq!(output, "Successfully exported service \"web\" to peers \"east,west\"\n");
        let sent: Value = serde_json::from_str(&fake.last_body()).unwrap();
        assert_eq!(sent["Services"], json!([{"Name": "web", "Consumers": [{"Peer": "east"}, {"Peer": "west"}]}]));
        export_by(&fake.api(), &flags("db", &["east"])).await.unwrap();
        let sent: Value = serde_json::from_str(&fake.last_body()).unwrap();
        assert_eq!(sent["Services"][1], json!({"Name": "db", "Consumers": [{"Peer": "east"}]}));
    }

    #[tokio::test]
    async fn export_warns_of_a_peer_without_a_peering() {
        let peerings = ("GET /v1/peerings", 200, r#"[{"Name":"east"}]"#);
        let fake = Fake::responding(&[peerings, ("PUT /v1/config?cas=0", 200, "true")]).await;

        let warnings = export_by(&fake.api(), &flags("web", &["east", "waest"])).await.unwrap().remark;
        assert!(warnings.contains("no peering is named \"waest\"") && !warnings.contains("east"), "{warnings}");
    }

    #[tokio::test]
    async fn cas_conflict_and_invalid_flags_are_reported() {
        let fake = Fake::responding(&[("PUT /v1/config?cas=0", 200, "false")]).await;
        let late = export_by(&fake.api(), &flags("web", &["east"])).await.unwrap_err().to_string();
        assert_eq!(late, "Config entry was changed during update. Please try again");
        for (wrong, message) in [
            (flags("", &["east"]), "Missing the required -name flag"),
            (flags("web", &[]), "Missing the required -consumer-peers flag"),
            (flags("web", &["east", ""]), "Invalid peer \"\""),
        ] {
            assert_eq!(export_by(&fake.api(), &wrong).await.unwrap_err().to_string(), message);
        }
    }

    #[tokio::test]
    async fn exported_services_are_listed_and_filtered() {
        let response = r#"[{"Service":"db","Consumers":{"Peers":["east"]}},
            {"Service":"web","Consumers":{"Peers":["east","west"]}}]"#;
        let fake = Fake::responding(&[("GET /v1/exported-services", 200, response)]).await;
        let listed = |filter: &str, format| {
            let flags = ListFlags { filter: filter.into(), view: ViewFlags { format, ..ViewFlags::default() } };
            let api = fake.api();
            async move { list_of(&api, &flags).await.map(text) }
        };
        assert_eq!(
            listed("", Format::Pretty).await.unwrap(),
            "Service  Consumer Peers\ndb       east\nweb      east, west\n"
        );
        let chosen = listed("west in Consumers.Peers", Format::Json).await.unwrap();
        let chosen: Value = serde_json::from_str(&chosen).unwrap();
        assert_eq!(chosen, json!([{"Service": "web", "Consumers": {"Peers": ["east", "west"]}}]));
        assert_eq!(listed("Service == none", Format::Pretty).await.unwrap(), "No exported services found\n");
        let wrong = listed("Nope == 1", Format::Pretty).await.unwrap_err().to_string();
        assert!(wrong.starts_with("Error while creating filter: "), "{wrong}");
    }
}
