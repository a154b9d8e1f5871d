//! `lictor operator usage`: counts services and instances.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use serde::Deserialize;
use serde_json::Value;

use super::Format;
use crate::api::{Api, ApiFlags};
use crate::output::{Failure, Output};
use crate::table::{DETAIL_GAP, columns};

/// Subcommands of `lictor operator usage`.
#[derive(Subcommand)]
pub(crate) enum UsageCommand {
    /// Show the number of services and service instances
    Instances(InstancesFlags),
}

/// Flags of `lictor operator usage instances`.
#[derive(Args, Default)]
pub(crate) struct InstancesFlags {
    /// Output format.
    #[arg(long, value_enum, default_value_t)]
    format: Format,
    /// Show only billable service instances.
    #[arg(long, conflicts_with = "connect")]
    billable: bool,
    /// Show only service mesh instances.
    #[arg(long)]
    connect: bool,
    /// Include all datacenters.
    #[arg(long)]
    all_datacenters: bool,
    #[command(flatten)]
    api: ApiFlags,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Counted {
    services: u64,
    billable_service_instances: u64,
    connect_service_instances: BTreeMap<String, u64>,
}

pub(crate) async fn run(UsageCommand::Instances(flags): UsageCommand) -> Result<Output, Failure> {
    instances(&Api::connect(&flags.api)?, &flags).await
}

async fn instances(api: &Api, flags: &InstancesFlags) -> Result<Output, Failure> {
    let query: &[(&str, &str)] = if flags.all_datacenters { &[("global", "")] } else { &[] };
    let response: Value =
        api.get("/v1/operator/usage", query).await.map_err(Failure::because("Error fetching usage information"))?;
    if flags.format == Format::Json {
        return Output::json(&response, 2);
    }
    let usage: BTreeMap<String, Counted> =
        Deserialize::deserialize(&response["Usage"]).map_err(Failure::because("Error decoding usage information"))?;
    let (mut services, mut billable, mut connect) = (0, 0, 0);
    let mut totals = Vec::new();
    let (mut billable_rows, mut connect_rows) = (Vec::new(), Vec::new());
    for (datacenter, counted) in &usage {
        let instances = counted.billable_service_instances;
        services += counted.services;
        billable += instances;
        totals.push(format!("{datacenter} Billable Service Instances: {instances}"));
        billable_rows.push([datacenter.clone(), counted.services.to_string(), instances.to_string()]);
        for (kind, count) in &counted.connect_service_instances {
            connect += *count;
            connect_rows.push([datacenter.clone(), kind.clone(), count.to_string()]);
        }
    }
    let mut lines = Vec::new();
    if !flags.connect {
        lines.push(format!("Billable Service Instances Total: {billable}"));
        lines.extend(totals);
        lines.extend([String::new(), "Billable Services".to_owned()]);
        let total = [services.to_string(), billable.to_string()];
        lines.extend(table("Services", billable_rows, total, flags.all_datacenters));
        lines.push(String::new());
    }
    if !flags.billable {
        lines.push("Connect Services".to_owned());
        lines.extend(table("Type", connect_rows, [String::new(), connect.to_string()], flags.all_datacenters));
    }
    Ok(Output::lines(lines))
}

/// Formats rows of datacenter, item and count. The datacenter column and the total appear only with `by_datacenter`.
fn table(counted: &str, rows: Vec<[String; 3]>, total: [String; 2], by_datacenter: bool) -> Vec<String> {
    let head = ["Datacenter", counted, "Service instances"].map(str::to_owned);
    let rows = std::iter::once(head).chain(rows);
    if !by_datacenter {
        return columns(&rows.map(|[_, counted, instances]| [counted, instances]).collect::<Vec<_>>(), DETAIL_GAP);
    }
    let [counted, instances] = total;
    let end = [Default::default(), ["Total".to_owned(), counted, instances]];
    columns(&rows.chain(end).collect::<Vec<_>>(), DETAIL_GAP)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::fake::Fake;

    const RESPONSE: &str = r#"{"Usage":{"dc1":{"Nodes":3,"Services":2,"ServiceInstances":4,"BillableServiceInstances":2,
        "ConnectServiceInstances":{"connect-native":0,"connect-proxy":1}}},"Index":9}"#;
    const BILLABLE: &str = "Billable Service Instances Total: 2\ndc1 Billable Service Instances: 2\n\nBillable Services\n\
                            Services      Service instances\n2             2\n\n";
    const CONNECT: &str = "Connect Services\nType                Service instances\nconnect-native      0\n\
                           connect-proxy       1\n";

    async fn shown(path: &'static str, flags: InstancesFlags) -> String {
        let fake = Fake::responding(&[(path, 200, RESPONSE)]).await;
        String::from_utf8(instances(&fake.api(), &flags).await.unwrap().bytes).unwrap()
    }

    #[tokio::test]
    async fn usage_output_matches_consul() {
        let here = "GET /v1/operator/usage";
        assert_eq!(shown(here, InstancesFlags::default()).await, format!("{BILLABLE}{CONNECT}"));
        assert_eq!(shown(here, InstancesFlags { billable: true, ..InstancesFlags::default() }).await, BILLABLE);
        assert_eq!(shown(here, InstancesFlags { connect: true, ..InstancesFlags::default() }).await, CONNECT);
        let flags = InstancesFlags { all_datacenters: true, connect: true, ..InstancesFlags::default() };
        assert_eq!(
            shown("GET /v1/operator/usage?global", flags).await,
            "Connect Services\nDatacenter      Type                Service instances\n\
             dc1             connect-native      0\ndc1             connect-proxy       1\n\n\
             Total                               1\n"
        );
    }
}
