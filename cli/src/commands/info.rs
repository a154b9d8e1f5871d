//! `lictor info`: prints an agent's runtime statistics.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

use super::{Format, ViewFlags};
use crate::api::Api;
use crate::output::{Failure, Output};

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AgentSelf {
    stats: BTreeMap<String, BTreeMap<String, Value>>,
}

pub(super) async fn run(flags: ViewFlags) -> Result<Output, Failure> {
    show(&Api::connect(&flags.api)?, flags.format).await
}

async fn show(api: &Api, format: Format) -> Result<Output, Failure> {
    let AgentSelf { stats } = api.get("/v1/agent/self", &[]).await.map_err(Failure::because("Error querying agent"))?;
    if format == Format::Json {
        return Output::json(&stats, 2);
    }
    let mut lines = Vec::new();
    for (group, values) in stats {
        lines.push(format!("{group}:"));
        lines.extend(values.into_iter().map(|(name, value)| match value {
            Value::String(text) => format!("\t{name} = {text}"),
            other => format!("\t{name} = {other}"),
        }));
    }
    Ok(Output::lines(lines))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::fake::Fake;

    #[tokio::test]
    async fn stats_are_printed_by_group() {
        let response = r#"{"Config":{},"Stats":{"raft":{"state":"Leader","term":2},"agent":{"checks":"0"}}}"#;
        let fake = Fake::responding(&[("GET /v1/agent/self", 200, response)]).await;
        let shown = show(&fake.api(), Format::Pretty).await.unwrap().bytes;
        let as_json = show(&fake.api(), Format::Json).await.unwrap().bytes;
        assert!(String::from_utf8(as_json).unwrap().contains("\"state\": \"Leader\""));
        assert_eq!(shown, b"agent:\n\tchecks = 0\nraft:\n\tstate = Leader\n\tterm = 2\n");
    }
}
