//! `/v1/operator/usage`: how many services and instances there are.

use std::collections::BTreeMap;

use lictor_types::ApiError;
use lictor_types::archive::Usage;
use lictor_types::rpc::{Operation, Report};
use serde::Serialize;

use crate::error::{HandlerResult, unexpected};
use crate::extract::{WriteContext, mark_index};
use crate::query_meta::QueryMeta;

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct DatacenterUsage {
    nodes: u64,
    services: u64,
    service_instances: u64,
    connect_service_instances: BTreeMap<String, u64>,
    billable_service_instances: u64,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct UsageJson {
    usage: BTreeMap<String, DatacenterUsage>,
    #[serde(flatten)]
    record: QueryMeta,
}

impl From<Usage> for DatacenterUsage {
    fn from(usage: Usage) -> Self {
        Self {
            nodes: usage.nodes,
            services: usage.services,
            service_instances: usage.service_instances,
            connect_service_instances: usage.connect_instances,
            billable_service_instances: usage.billable_instances,
        }
    }
}

/// `GET /v1/operator/usage`. With `?global`, covers every datacenter.
pub(crate) async fn usage(ctx: WriteContext) -> HandlerResult {
    let Report::Usage(usage) = ctx.operate(Operation::Usage).await? else { return unexpected() };
    let index = usage.index;
    let mut by_datacenter = BTreeMap::from([(ctx.datacenter_name().to_owned(), usage.into())]);
    if ctx.params.has("global") {
        for (datacenter, result) in ctx.operate_in_others(Operation::Usage).await? {
            match result {
                Ok(Report::Usage(usage)) => by_datacenter.insert(datacenter, usage.into()),
                Ok(_) => return unexpected(),
                Err(error) => {
                    return Err(ApiError { text: format!("{datacenter}: {}", error.text), ..error }.into());
                }
            };
        }
    }
    let mut response = ctx.json(&UsageJson { usage: by_datacenter, record: QueryMeta::of_leader(index) })?;
    mark_index(&mut response, index);
    Ok(response)
}
