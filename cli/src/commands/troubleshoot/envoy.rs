//! `lictor troubleshoot proxy` and `upstreams`: diagnostics from Envoy's admin API.
//!
//! ```text
//! upstream ─> listener filter chain ─> routes (HTTP only) ─> clusters ─> failover clusters ─> endpoints
//! ```

use std::collections::BTreeSet;
use std::net::IpAddr;

use clap::{ArgGroup, Args};
use lictor_runtime::{Clock, SystemClock};
use lictor_types::Timestamp;
use serde_json::Value;

use super::plain_client;
use crate::output::{Failure, Output};

/// Name prefix of the transparent proxy's outbound listener.
const REDIRECTED: &str = "outbound_listener:";
/// ID prefix of prepared query upstreams.
const QUERY: &str = "prepared_query:";

/// Flags of `lictor troubleshoot upstreams` and `proxy`.
#[derive(Args)]
pub(crate) struct AdminFlags {
    /// Address of Envoy's admin API, as set by -admin-bind of `connect envoy`.
    #[arg(long, value_name = "HOST:PORT", default_value = "localhost:19000")]
    envoy_admin_endpoint: String,
}

/// Flags of `lictor troubleshoot proxy`.
#[derive(Args)]
#[command(group(ArgGroup::new("upstream").required(true)))]
pub(crate) struct ProxyFlags {
    /// Envoy ID of an explicit upstream, as listed by `troubleshoot upstreams`.
    #[arg(long, value_name = "ID", group = "upstream")]
    upstream_envoy_id: Option<String>,
    /// IP address of a transparent proxy upstream.
    #[arg(long, value_name = "ADDRESS", group = "upstream")]
    upstream_ip: Option<IpAddr>,
    #[command(flatten)]
    admin: AdminFlags,
}

impl AdminFlags {
    async fn get(&self, path: &str, query: &[(&str, &str)]) -> Result<Value, Failure> {
        let response = plain_client(&self.envoy_admin_endpoint)?.get_json(path, query).await;
        Ok(response.map_err(Failure::because("Error querying Envoy's admin API (-envoy-admin-endpoint)"))?.0)
    }

    /// Sums the counters whose names have this suffix.
    async fn count(&self, ending: &str) -> Result<u64, Failure> {
        let response = self.get("/stats", &[("format", "json"), ("filter", ending)]).await?;
        let counters = items(&response["stats"]).filter(|it| text(&it["name"]).ends_with(ending));
        Ok(counters.filter_map(|it| it["value"].as_u64()).sum())
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn takes_redirected(listener: &Value) -> bool {
    text(&listener["name"]).starts_with(REDIRECTED)
}

/// Envoy's active configuration, from `/config_dump`.
struct Dump(Value);

impl Dump {
    /// Iterates over the resources in the named list, selecting `pointer` in each entry.
    fn all(&self, list: &'static str, pointer: &'static str) -> impl Iterator<Item = &Value> {
        items(&self.0["configs"]).flat_map(move |it| items(&it[list])).filter_map(move |it| it.pointer(pointer))
    }

    fn listeners(&self) -> impl Iterator<Item = &Value> {
        self.all("dynamic_listeners", "/active_state/listener")
    }

    /// Explicit upstreams, as ID and listener.
    fn named(&self) -> impl Iterator<Item = (&str, &Value)> {
        let outward = self.listeners().filter(|it| it["traffic_direction"] != "INBOUND" && !takes_redirected(it));
        outward.map(|listener| {
            let name = text(&listener["name"]);
            let begin = if name.starts_with(QUERY) { QUERY.len() } else { 0 };
            (name[begin..].find(':').map_or(name, |end| &name[..begin + end]), listener)
        })
    }

    /// Transparent proxy upstreams, as virtual IPs and filter chain.
    fn redirected(&self) -> impl Iterator<Item = (Vec<&str>, &Value)> {
        let chains = self.listeners().filter(|it| takes_redirected(it)).flat_map(|it| items(&it["filter_chains"]));
        chains.map(|chain| {
            let ranges = items(&chain["filter_chain_match"]["prefix_ranges"]);
            (ranges.map(|it| text(&it["address_prefix"])).collect(), chain)
        })
    }

    /// Returns the clusters that a filter chain routes to, or the name of a missing route configuration as the error.
    fn clusters_of<'a>(&'a self, chain: &'a Value) -> Result<BTreeSet<&'a str>, &'a str> {
        let mut names = BTreeSet::new();
        for filter in items(&chain["filters"]).map(|it| &it["typed_config"]) {
            let mut configs = self.all("dynamic_route_configs", "/route_config");
            let routes = match filter["rds"]["route_config_name"].as_str() {
                Some(name) => configs.find(|it| it["name"] == name).ok_or(name)?,
                None => &filter["route_config"],
            };
            let actions = items(&routes["virtual_hosts"]).flat_map(|it| items(&it["routes"])).map(|it| &it["route"]);
            // A TCP proxy filter names its clusters with the same fields as a route action.
            for action in actions.chain([filter]) {
                names.extend(action["cluster"].as_str());
                names.extend(items(&action["weighted_clusters"]["clusters"]).map(|it| text(&it["name"])));
            }
        }
        Ok(names)
    }
}

pub(super) async fn upstreams(flags: &AdminFlags) -> Result<Output, Failure> {
    let dump = Dump(flags.get("/config_dump", &[]).await?);
    let named: Vec<String> = dump.named().map(|(id, _)| id.to_owned()).collect();
    let describe = |(addresses, chain): (Vec<&str>, &Value)| {
        let clusters = Vec::from_iter(dump.clusters_of(chain).unwrap_or_default());
        format!("[{}] {}", addresses.join(" "), clusters.join(" "))
    };
    let redirected: Vec<String> = dump.redirected().map(describe).collect();
    let mut lines = vec![format!("==> Upstreams (explicit upstreams only) ({})", named.len())];
    lines.extend(named);
    lines.push(format!("==> Upstream IPs (transparent proxy only) ({})", redirected.len()));
    lines.extend(redirected);
    Ok(Output::lines(lines))
}

/// A passed check, or a failed one with advice.
type Finding = Result<String, String>;

/// As in Consul, the exit code shows only whether Envoy could be queried, not whether the checks passed.
pub(super) async fn proxy(flags: &ProxyFlags) -> Result<Output, Failure> {
    let admin = &flags.admin;
    let rejected = admin.count("update_rejected").await?;
    let failed = admin.count("upstream_cx_connect_fail").await?;
    let counted = |count: u64, message: String, advice: &str| match count {
        0 => Ok(message),
        _ => Err(format!("{message}\n  -> {advice}")),
    };
    let mut findings = vec![
        certificates(&admin.get("/certs", &[]).await?, Timestamp(SystemClock.unix_millis())),
        counted(
            rejected,
            format!("Envoy has {rejected} rejected configurations"),
            "Check the logs of Envoy and the agent",
        ),
        counted(
            failed,
            format!("Envoy has detected {failed} connection failure(s)"),
            "The count is cumulative since Envoy started: check whether it increases, and whether firewalls allow \
             traffic to other proxies",
        ),
    ];
    let dump = Dump(admin.get("/config_dump", &[]).await?);
    findings.extend(trace_upstream(flags, &dump, &admin.get("/clusters", &[("format", "json")]).await?));
    let mut output = Output::line("==> Validation");
    for finding in findings {
        output.push_line(finding.map_or_else(|it| format!(" ! {it}"), |it| format!(" ✓ {it}")).as_bytes());
    }
    Ok(output)
}

fn certificates(response: &Value, now: Timestamp) -> Finding {
    const ADVICE: &str = "-> Envoy gets certificates from its agent: check the agent's logs";
    let of = |list: &'static str| items(&response["certificates"]).flat_map(move |it| items(&it[list]));
    if of("cert_chain").next().is_none() {
        return Err(format!("No certificates found\n  {ADVICE}"));
    }
    // Both are RFC 3339 in UTC, so they compare correctly as strings.
    let now = now.to_rfc3339();
    match of("cert_chain").chain(of("ca_cert")).map(|it| text(&it["expiration_time"])).find(|end| **end < *now) {
        Some(end) => Err(format!("A certificate has expired at {end}\n  {ADVICE}")),
        None => Ok("Certificates are valid".into()),
    }
}

/// Traces the upstream from listener to endpoints, stopping where the configuration is missing.
fn trace_upstream(flags: &ProxyFlags, dump: &Dump, hosts: &Value) -> Vec<Finding> {
    let address = flags.upstream_ip.map(|it| it.to_string());
    let name = address.as_deref().or(flags.upstream_envoy_id.as_deref()).unwrap_or_default();
    let chain = match address {
        Some(_) => dump.redirected().find(|(addresses, _)| addresses.contains(&name)).map(|(_, chain)| chain),
        None => dump.named().find(|(id, _)| *id == name).map(|(_, listener)| &listener["filter_chains"][0]),
    };
    let Some(chain) = chain else {
        return vec![Err(format!(
            "No listener for upstream {name:?}\n  -> Run `lictor troubleshoot upstreams` to list upstreams. The \
             upstream must be in the proxy's registration or, with transparent proxy, allowed by an intention"
        ))];
    };
    let mut findings = vec![Ok(format!("Listener for upstream {name:?} found"))];
    let clusters = dump.clusters_of(chain).unwrap_or_else(|routes| {
        findings.push(Err(format!("No route {routes:?} for upstream {name:?}\n  -> Check the agent's logs")));
        BTreeSet::new()
    });
    for cluster in clusters {
        let which = format!("{cluster:?} for upstream {name:?}");
        let Some(found) = dump.all("dynamic_active_clusters", "/cluster").find(|it| it["name"] == cluster) else {
            findings.push(Err(format!("No cluster {which}\n  -> Check the agent's logs")));
            continue;
        };
        findings.push(Ok(format!("Cluster {which} found")));
        // An original-destination cluster has no endpoints until a connection arrives.
        if found["type"] == "ORIGINAL_DST" {
            continue;
        }
        let mut failing_over = items(&found["cluster_type"]["typed_config"]["clusters"]).map(text);
        findings.push(if has_healthy_host(hosts, cluster) || failing_over.any(|it| has_healthy_host(hosts, it)) {
            Ok(format!("Healthy endpoints for cluster {which} found"))
        } else {
            Err(format!(
                "No healthy endpoints for cluster {which}\n  -> Check that the service and its proxy are registered \
                 and healthy, and that this proxy's ACL token can read them and their nodes"
            ))
        });
    }
    findings
}

fn has_healthy_host(hosts: &Value, cluster: &str) -> bool {
    let of_cluster = items(&hosts["cluster_statuses"]).filter(|it| it["name"] == cluster);
    let mut states = of_cluster.flat_map(|it| items(&it["host_statuses"])).map(|it| &it["health_status"]);
    states.any(|it| it["eds_health_status"] == "HEALTHY" && it["failed_outlier_check"] != true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::fake::Fake;

    /// A config dump reduced to the fields that are read.
    const DUMP: &str = r#"{"configs":[
        {"dynamic_active_clusters":[{"cluster":{"name":"api"}},{"cluster":{"name":"v2"}},
            {"cluster":{"name":"db","cluster_type":{"typed_config":{"clusters":["db~0","db~1"]}}}}]},
        {"dynamic_listeners":[
            {"active_state":{"listener":{"name":"public_listener:0.0.0.0:21000","traffic_direction":"INBOUND"}}},
            {"active_state":{"listener":{"name":"api:127.0.0.1:9191",
                "filter_chains":[{"filters":[{"typed_config":{"rds":{"route_config_name":"api"}}}]}]}}},
            {"active_state":{"listener":{"name":"prepared_query:near:127.0.0.1:9192",
                "filter_chains":[{"filters":[{"typed_config":{"cluster":"near"}}]}]}}},
            {"active_state":{"listener":{"name":"outbound_listener:127.0.0.1:15001","filter_chains":[{
                "filter_chain_match":{"prefix_ranges":[{"address_prefix":"240.0.0.3"}]},
                "filters":[{"typed_config":{"cluster":"db"}}]}]}}}]},
        {"dynamic_route_configs":[{"route_config":{"name":"api","virtual_hosts":[{"routes":[
            {"route":{"weighted_clusters":{"clusters":[{"name":"api"},{"name":"v2"}]}}}]}]}}]}]}"#;
    const HOSTS: &str = r#"{"cluster_statuses":[
        {"name":"api","host_statuses":[{"health_status":{"eds_health_status":"HEALTHY"}}]},
        {"name":"v2","host_statuses":[{"health_status":{"eds_health_status":"UNHEALTHY"}}]},
        {"name":"db~1","host_statuses":[{"health_status":{"eds_health_status":"HEALTHY"}}]}]}"#;
    const CERTIFICATES: &str = r#"{"certificates":[{"cert_chain":[{"expiration_time":"2286-01-01T00:00:00Z"}]}]}"#;
    const REJECTED: &str = r#"{"stats":[{"name":"listener_manager.lds.update_rejected","value":2},{"histograms":{}}]}"#;

    async fn envoy() -> (Fake, AdminFlags) {
        let fake = Fake::responding(&[
            ("GET /config_dump", 200, DUMP),
            ("GET /clusters?format=json", 200, HOSTS),
            ("GET /certs", 200, CERTIFICATES),
            ("GET /stats?format=json&filter=update%5Frejected", 200, REJECTED),
            ("GET /stats?format=json&filter=upstream%5Fcx%5Fconnect%5Ffail", 200, r#"{"stats":[]}"#),
        ])
        .await;
        let admin = AdminFlags { envoy_admin_endpoint: fake.address().to_owned() };
        (fake, admin)
    }

    #[tokio::test]
    async fn upstreams_are_listed_by_id_and_ip() {
        let (_fake, admin) = envoy().await;
        let expected = Output::lines([
            "==> Upstreams (explicit upstreams only) (2)",
            "api",
            "prepared_query:near",
            "==> Upstream IPs (transparent proxy only) (1)",
            "[240.0.0.3] db",
        ]);
        assert_eq!(upstreams(&admin).await.unwrap(), expected);
    }

    #[tokio::test]
    async fn upstream_is_traced_from_listener_to_endpoints() {
        for (upstream, expected) in [
            ("api", "✓ Certificates are valid\n ! Envoy has 2 rejected"),
            ("api", "✓ Envoy has detected 0 connection failure(s)"),
            ("api", "✓ Healthy endpoints for cluster \"api\""),
            ("api", "! No healthy endpoints for cluster \"v2\""),
            ("prepared_query:near", "! No cluster \"near\""),
            ("db", "! No listener for upstream \"db\""),
            ("240.0.0.3", "✓ Healthy endpoints for cluster \"db\""),
            ("240.0.0.4", "! No listener"),
        ] {
            let (_fake, admin) = envoy().await;
            let upstream_ip = upstream.parse().ok();
            let upstream_envoy_id = upstream_ip.is_none().then(|| upstream.to_owned());
            let response = proxy(&ProxyFlags { upstream_envoy_id, upstream_ip, admin }).await.unwrap();
            let response = String::from_utf8(response.bytes).unwrap();
            assert!(response.contains(expected), "{upstream}: {response}");
        }
    }

    #[test]
    fn expired_or_missing_certificates_are_reported() {
        let later = Timestamp(10_000_000_000_000);
        assert!(
            certificates(&serde_json::from_str(CERTIFICATES).unwrap(), later).unwrap_err().contains("expired at 2286")
        );
        assert!(certificates(&Value::Null, later).unwrap_err().contains("No certificates"));
    }
}
