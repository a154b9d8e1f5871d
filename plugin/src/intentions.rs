//! `intentions suggest`: the ServiceIntentions that the observed calls need.

pub(crate) mod manifest;
mod suggestion;

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, Subcommand};
use lictor_types::duration;
use lictor_types::intention_ports::PortSelector;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::cluster::Cluster;
use crate::output::{some_of, yaml};
use crate::servers::Servers;
use crate::traffic::{age, fetch, plain};
use crate::{Report, Result, viewer};
use suggestion::Inputs;

/// Selects the proxies of pods that lack a `FEATURE`.
const OLD_SIDECARS: &str = r#"ServiceKind == "connect-proxy" and "pod-uid" in NodeMeta and ("lictor-proxy-features" not in ServiceMeta or "FEATURE" not in ServiceMeta["lictor-proxy-features"])"#;

#[derive(Subcommand)]
pub(crate) enum Verb {
    /// Print the ServiceIntentions that cover the observed calls, for kubectl apply
    ///
    /// Changes nothing. Existing resources keep their sources, and an explicit deny is never overridden. For a service
    /// that was called at another port than its main one, each new source gets the ports that it called. Standard error
    /// lists the intentions that no call used, the callers without a sidecar, and everything that the observation lacks.
    Suggest(SuggestFlags),
}

#[derive(Args)]
pub(crate) struct SuggestFlags {
    /// How far to look back, up to 24h.
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = duration::parse)]
    window: Duration,
    /// Also allow the callers that the default policy has denied throughout.
    #[arg(long)]
    include_denied: bool,
}

/// An intention as the servers list it.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Intention {
    source_peer: Option<String>,
    pub source_name: String,
    pub destination_name: String,
    pub precedence: u32,
    /// Absent if there are permissions or ports.
    pub action: Option<String>,
    #[serde(default)]
    ports: Vec<PortSelector>,
    #[serde(default)]
    description: String,
    meta: Option<BTreeMap<String, String>>,
}

impl Intention {
    fn meta(&self, key: &str) -> Option<&str> {
        self.meta.as_ref()?.get(key).map(String::as_str)
    }
}

/// The intentions between this mesh's services that the token can read.
pub(crate) async fn list(servers: &Servers) -> Result<Vec<Intention>> {
    let all: Option<Vec<Intention>> = servers.get("/v1/connect/intentions", &[]).await?;
    Ok(all.into_iter().flatten().filter(|intention| intention.source_peer.is_none()).collect())
}

pub(crate) async fn run(cluster: &Cluster, Verb::Suggest(flags): Verb) -> Result<Report> {
    let (datacenter, servers) = viewer::connect(cluster, None).await?;
    let namespace = servers.selected_namespace(cluster);
    let window = format!("{}s", flags.window.as_secs());
    let mut query = vec![("window", window.as_str()), ("ports", "true")];
    query.extend(namespace.map(|namespace| ("namespace", namespace)));
    let traffic = fetch(&servers.client, &query).await?;
    let suggestion = suggestion::suggest(&Inputs {
        datacenter: &datacenter,
        namespace,
        include_denied: flags.include_denied,
        rows: &traffic.rows,
        intentions: &list(&servers).await?,
        resources: &manifest::resources(cluster, &datacenter, namespace).await?,
    });

    let observed = age(traffic.end.since(traffic.observed_since).min(flags.window));
    (cluster.note)(&format!("Based on the last {observed}. A call that is made less often is not covered."));
    let old = old_sidecars(&servers, namespace, "traffic", "neither reports traffic nor knows audit mode").await?;
    let gaps = traffic.gaps.iter().map(|gap| format!("the observation is incomplete: {}", gap.message));
    for warning in gaps.chain(old).chain(suggestion.warnings) {
        (cluster.note)(&format!("Warning: {warning}"));
    }
    for calls in Box::pin(plain::find(cluster, &servers.client, namespace, flags.window)).await? {
        (cluster.note)(&if calls.callers.is_empty() {
            format!("Note: {calls}")
        } else {
            format!("Warning: {calls}: {}", plain::FIX)
        });
    }
    for (title, pairs) in [("Newly allowed", suggestion.added), ("Intentions that no call used", suggestion.unused)] {
        if !pairs.is_empty() {
            (cluster.note)(&format!("{title}:\n  {}", pairs.join("\n  ")));
        }
    }
    if suggestion.manifests.is_empty() {
        (cluster.note)("No observed call needs a ServiceIntentions.");
    }
    Ok(Report::text(suggestion.manifests.iter().map(yaml).collect::<Vec<_>>().join("\n---\n")))
}

/// The warning about pods whose calls cannot have been observed, because their sidecar lacks `feature`.
pub(crate) async fn old_sidecars(
    servers: &Servers,
    namespace: Option<&str>,
    feature: &str,
    effect: &str,
) -> Result<Option<String>> {
    let in_namespace = namespace.map(|namespace| format!(r#" and Node matches "[.]{namespace}$""#));
    let filter = OLD_SIDECARS.replace("FEATURE", feature) + &in_namespace.unwrap_or_default();
    let proxies: BTreeMap<String, IgnoredAny> = servers.get("/v1/catalog/services", &[("filter", &filter)]).await?;
    let services = some_of(proxies.keys().map(|proxy| proxy.trim_end_matches("-sidecar-proxy")));
    Ok((!proxies.is_empty())
        .then(|| format!("the observation is incomplete: {services} have pods whose sidecar {effect}; restart them")))
}
