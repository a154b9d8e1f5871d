//! `lictor rtt`: the round-trip time between two nodes, estimated from their coordinates.

use clap::Args;
use lictor_client::encode_path;
use lictor_types::{Coordinate, NodeCoordinate};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Format, ViewFlags};
use crate::api::Api;
use crate::output::{Failure, Output};

/// Flags of `lictor rtt`.
#[derive(Args, Default)]
pub(crate) struct RttFlags {
    /// First node. With -wan, a server as NODE.DATACENTER.
    #[arg(value_name = "NODE1")]
    one: String,
    /// Second node. Defaults to the agent's node.
    #[arg(value_name = "NODE2")]
    other: Option<String>,
    /// Use WAN coordinates of servers instead of LAN coordinates.
    #[arg(long)]
    wan: bool,
    #[command(flatten)]
    view: ViewFlags,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Datacenter {
    #[serde(default)]
    datacenter: String,
    coordinates: Vec<WanCoordinate>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct WanCoordinate {
    node: String,
    coord: Coordinate,
}

pub(super) async fn run(flags: RttFlags) -> Result<Output, Failure> {
    estimate(&Api::connect(&flags.view.api)?, &flags).await
}

async fn estimate(api: &Api, flags: &RttFlags) -> Result<Output, Failure> {
    let other = match &flags.other {
        Some(other) => other.clone(),
        None => this_agent(api, flags.wan).await?,
    };
    let (one_coordinate, other_coordinate, pool) = if flags.wan {
        let failed = Failure::because("Error getting coordinates");
        let datacenters: Vec<Datacenter> = api.get("/v1/coordinate/datacenters", &[]).await.map_err(failed)?;
        let coordinate = |name: &str| {
            let mut all = datacenters.iter().flat_map(|map| map.coordinates.iter().map(move |entry| (map, entry)));
            // Agents of release 0.1.0 report the name with its datacenter.
            let require_unused = all.find(|(map, entry)| {
                [&format!("{}.{}", entry.node, map.datacenter), &entry.node]
                    .iter()
                    .any(|it| it.eq_ignore_ascii_case(name))
            });
            require_unused.map(|(_, entry)| entry.coord.clone())
        };
        (coordinate(&flags.one), coordinate(&other), "WAN")
    } else {
        (of_node(api, &flags.one).await?, of_node(api, &other).await?, "LAN")
    };
    let require_unused = |coordinate: Option<Coordinate>, name: &str| {
        coordinate.ok_or_else(|| Failure::new(format!("Could not find a coordinate for node {name:?}")))
    };
    let (one_coordinate, other_coordinate) =
        (require_unused(one_coordinate, &flags.one)?, require_unused(other_coordinate, &other)?);
    let millis = one_coordinate.round_trip(&other_coordinate).as_nanos() as f64 / 1e6;
    if flags.view.format == Format::Json {
        let estimate = json!({ "Node1": flags.one, "Node2": other, "Milliseconds": millis, "Pool": pool });
        return Output::json(&estimate, 2);
    }
    Ok(Output::line(format!("Estimated {} <-> {other} rtt: {millis:.3} ms (using {pool} coordinates)", flags.one)))
}

async fn this_agent(api: &Api, wan: bool) -> Result<String, Failure> {
    let failed = Failure::because("Unable to look up agent info");
    let agent: Value = api.get("/v1/agent/self", &[]).await.map_err(failed)?;
    let text = |name: &str| agent["Config"][name].as_str().unwrap_or_default();
    Ok(if wan { format!("{}.{}", text("NodeName"), text("Datacenter")) } else { text("NodeName").to_owned() })
}

async fn of_node(api: &Api, node: &str) -> Result<Option<Coordinate>, Failure> {
    let path = format!("/v1/coordinate/node/{}", encode_path(node));
    let found: Option<Vec<NodeCoordinate>> =
        api.find(&path, &[]).await.map_err(Failure::because("Error getting coordinates"))?;
    Ok(found.into_iter().flatten().next().map(|entry| entry.coord))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::fake::Fake;

    const HERE: &str = r#"[{"Node":"a","Coord":{"Vec":[0,0,0,0,0,0,0,0],"Error":1,"Adjustment":0,"Height":0.00001}}]"#;
    const THERE: &str =
        r#"[{"Node":"b","Coord":{"Vec":[0.0015,0,0,0,0,0,0,0],"Error":1,"Adjustment":0,"Height":0.00001}}]"#;

    #[tokio::test]
    async fn rtt_output_matches_consul() {
        let fake = Fake::responding(&[
            ("GET /v1/coordinate/node/a", 200, HERE),
            ("GET /v1/coordinate/node/b", 200, THERE),
            ("GET /v1/coordinate/node/c", 404, ""),
        ])
        .await;
        let flags = |other: &str| RttFlags { one: "a".into(), other: Some(other.into()), ..RttFlags::default() };
        let output = estimate(&fake.api(), &flags("b")).await.unwrap();
        assert_eq!(
            String::from_utf8(output.bytes).unwrap(),
            "Estimated a <-> b rtt: 1.520 ms (using LAN coordinates)\n"
        );
        let absent = estimate(&fake.api(), &flags("c")).await.unwrap_err().to_string();
        assert_eq!(absent, "Could not find a coordinate for node \"c\"");
    }
}
