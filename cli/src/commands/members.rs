//! `lictor members`: lists the cluster's members.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use clap::Args;
use lictor_filter::Filter;
use serde::Deserialize;
use serde_json::Value;

use super::{Format, ViewFlags};
use crate::api::Api;
use crate::output::{Failure, Output};
use crate::table::{LIST_GAP, columns};

const PATH: &str = "/v1/agent/members";
/// Wildcard that selects every segment.
const ALL_SEGMENTS: &str = "_all";
/// Exit code when no member matches, as in Consul.
const NO_MATCH: u8 = 2;

/// Flags of `lictor members`.
#[derive(Args, Default)]
pub(crate) struct MembersFlags {
    /// Show all tags instead of the default columns.
    #[arg(long)]
    detailed: bool,
    /// List the WAN pool: the servers of all datacenters. The agent must be a server.
    #[arg(long)]
    wan: bool,
    /// List only members whose status (alive, leaving, left or failed) matches this regular expression.
    #[arg(long, value_name = "EXPRESSION")]
    status: Option<String>,
    /// List only members of this network segment. Only the default segment, with an empty name, exists.
    #[arg(long, value_name = "NAME")]
    segment: Option<String>,
    /// Filter expression, for example 'Tags.role == consul'.
    #[arg(long, value_name = "EXPRESSION")]
    filter: Option<String>,
    #[command(flatten)]
    view: ViewFlags,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct MemberJson {
    name: String,
    addr: String,
    port: u16,
    #[serde(default)]
    tags: BTreeMap<String, String>,
    status: u8,
}

impl MemberJson {
    fn tag(&self, name: &str) -> &str {
        self.tags.get(name).map_or("", String::as_str)
    }

    fn is_server(&self) -> bool {
        self.tag("role") == "consul"
    }

    fn address(&self) -> String {
        match self.addr.parse::<IpAddr>() {
            // A member that does not gossip has no port.
            _ if self.port == 0 => self.addr.clone(),
            Ok(address) => SocketAddr::new(address, self.port).to_string(),
            Err(_) => format!("{}:{}", self.addr, self.port),
        }
    }

    fn is_in(&self, segment: &str) -> bool {
        segment == ALL_SEGMENTS || self.tag("segment") == segment
    }

    fn status(&self) -> &'static str {
        match self.status {
            1 => "alive",
            2 => "leaving",
            3 => "left",
            4 => "failed",
            _ => "none",
        }
    }

    fn cells(&self) -> [String; 9] {
        let kind = match self.tag("role") {
            "consul" => "server",
            "node" => "client",
            _ => "unknown",
        };
        let segment = match self.tag("segment") {
            _ if self.is_server() => "<all>",
            "" => "<default>",
            segment => segment,
        };
        let partition = match self.tag("ap") {
            "" => "default",
            partition => partition,
        };
        let build = self.tag("build").split(':').next().unwrap_or_default();
        let (address, status) = (self.address(), self.status());
        [&self.name, &address, status, kind, build, self.tag("vsn"), self.tag("dc"), partition, segment]
            .map(str::to_owned)
    }
}

pub(super) async fn run(flags: MembersFlags) -> Result<Output, Failure> {
    list(&Api::connect(&flags.view.api)?, &flags).await
}

async fn list(api: &Api, flags: &MembersFlags) -> Result<Output, Failure> {
    let status_filter = flags.status.as_deref().map(having).transpose()?;
    let segment = flags.segment.as_deref().unwrap_or(ALL_SEGMENTS);
    let mut query = vec![("segment", ALL_SEGMENTS)];
    query.extend(flags.wan.then_some(("wan", "1")));
    query.extend(flags.filter.as_deref().map(|filter| ("filter", filter)));
    let response: Value = api.get(PATH, &query).await.map_err(Failure::because("Error retrieving members"))?;
    let mut members: Vec<(MemberJson, Value)> = Vec::new();
    for member in response.as_array().into_iter().flatten() {
        let row = MemberJson::deserialize(member).map_err(Failure::because("Error retrieving members"))?;
        if row.is_in(segment) && status_filter.as_ref().is_none_or(|status_filter| status_filter.matches(&row)) {
            members.push((row, member.clone()));
        }
    }
    if members.is_empty() {
        // The agent is always a member, so an empty list means that ACLs filtered it.
        let are_hidden = flags.filter.is_none() && response.as_array().is_some_and(Vec::is_empty);
        let output = if are_hidden {
            Output::remark("No members are visible to this ACL token (requires node:read)")
        } else {
            Output::default()
        };
        return Ok(output.with_code(NO_MATCH));
    }
    // Servers first, then by name.
    members.sort_by(|(one, _), (other, _)| (!one.is_server(), &one.name).cmp(&(!other.is_server(), &other.name)));
    if flags.view.format == Format::Json {
        let members: Vec<_> = members.into_iter().map(|(_, member)| member).collect();
        return Output::json(&members, 2);
    }
    if flags.detailed {
        let mut rows = vec![["Node", "Address", "Status", "Tags"].map(str::to_owned)];
        rows.extend(members.iter().map(|(row, _)| {
            let tags: Vec<_> = row.tags.iter().map(|(key, value)| format!("{key}={value}")).collect();
            [row.name.clone(), row.address(), row.status().to_owned(), tags.join(",")]
        }));
        return Ok(Output::lines(columns(&rows, LIST_GAP)));
    }
    let mut rows = vec![
        ["Node", "Address", "Status", "Type", "Build", "Protocol", "DC", "Partition", "Segment"].map(str::to_owned),
    ];
    rows.extend(members.iter().map(|(row, _)| row.cells()));
    Ok(Output::lines(columns(&rows, LIST_GAP)))
}

/// Builds a filter for members whose status matches a regular expression.
fn having(status: &str) -> Result<Filter<MemberJson>, Failure> {
    // JSON string quoting is also valid in a filter expression.
    let filter = Filter::<MemberJson>::compile(&format!("Status matches {}", Value::from(status)), |of| {
        of.text("Status", |row| row.status());
    });
    filter.map_err(|error| Failure::new(format!("Failed to compile status regexp: {}", error.problem())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::fake::Fake;

    const RESPONSE: &str = r#"[
        {"Name":"c1","Addr":"10.0.0.9","Port":8301,"Status":4,"Tags":{"role":"node","dc":"dc1","vsn":"2","build":"1.21.4:abc","segment":""}},
        {"Name":"s1","Addr":"::1","Port":8301,"Status":1,"Tags":{"role":"consul","dc":"dc1","vsn":"2","build":"1.21.4"}}]"#;

    async fn listed(flags: MembersFlags) -> Result<Output, Failure> {
        let fake = Fake::responding(&[("GET /v1/agent/members?segment=%5Fall", 200, RESPONSE)]).await;
        list(&fake.api(), &flags).await
    }

    fn text(output: Output) -> String {
        String::from_utf8(output.bytes).unwrap()
    }

    #[tokio::test]
    async fn members_are_listed_in_consuls_columns_servers_first() {
        assert_eq!(
            text(listed(MembersFlags::default()).await.unwrap()),
            "Node  Address        Status  Type    Build   Protocol  DC   Partition  Segment\n\
             s1    [::1]:8301     alive   server  1.21.4  2         dc1  default    <all>\n\
             c1    10.0.0.9:8301  failed  client  1.21.4  2         dc1  default    <default>\n"
        );
    }

    #[tokio::test]
    async fn status_is_a_regex_and_no_match_exits_2() {
        let status = |status: &str| MembersFlags { status: Some(status.into()), ..MembersFlags::default() };
        assert_eq!(listed(status("left")).await.unwrap(), Output::default().with_code(2));
        for (expression, members) in [("left|failed", 1), ("^(alive|failed)$", 2), ("ed\\b", 1), (".*", 2), ("", 2)] {
            let lines = text(listed(status(expression)).await.unwrap()).lines().count();
            assert_eq!(lines, 1 + members, "{expression}");
        }
        let wrong = listed(status("(")).await.unwrap_err().to_string();
        assert!(wrong.starts_with("Failed to compile status regexp: ") && wrong.contains("unclosed group"), "{wrong}");
    }

    #[tokio::test]
    async fn list_emptied_by_acls_prints_hint() {
        let fake = Fake::responding(&[("GET /v1/agent/members?segment=%5Fall", 200, "[]")]).await;
        let output = list(&fake.api(), &MembersFlags::default()).await.unwrap();
        assert_eq!(
            output,
            Output::remark("No members are visible to this ACL token (requires node:read)").with_code(2)
        );
    }

    #[tokio::test]
    async fn all_members_are_in_default_segment() {
        let segment = |name: &str| MembersFlags { segment: Some(name.into()), ..MembersFlags::default() };
        assert_eq!(text(listed(segment("")).await.unwrap()), text(listed(segment("_all")).await.unwrap()));
        assert_eq!(listed(segment("alpha")).await.unwrap(), Output::default().with_code(2));
    }

    #[tokio::test]
    async fn json_output_preserves_agent_response() {
        let flags = MembersFlags {
            view: ViewFlags { format: Format::Json, ..ViewFlags::default() },
            ..MembersFlags::default()
        };
        let shown: Value = serde_json::from_str(&text(listed(flags).await.unwrap())).unwrap();
        assert_eq!(shown[0]["Name"], "s1");
        assert_eq!(shown[1]["Tags"]["build"], "1.21.4:abc");
    }

    #[test]
    fn member_without_gossip_is_listed_without_port() {
        let row = serde_json::json!({"Name": "a", "Addr": "127.0.0.1", "Port": 0, "Status": 1});
        assert_eq!(MemberJson::deserialize(&row).unwrap().address(), "127.0.0.1");
    }
}
