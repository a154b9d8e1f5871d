//! `egress suggest`: the EgressPolicies that the observed calls need.

mod suggestion;

use std::time::Duration;

use clap::{Args, Subcommand};
use lictor_crds::policy::Kind;
use lictor_types::duration;

use crate::cluster::Cluster;
use crate::intentions::old_sidecars;
use crate::output::yaml;
use crate::traffic::{age, fetch};
use crate::{Report, Result, viewer};

#[derive(Subcommand)]
pub(crate) enum Verb {
    /// Print the EgressPolicies that cover the observed calls, for kubectl apply
    ///
    /// Changes nothing. A new policy is in audit mode, and has no wildcard. An existing policy of a service retains its
    /// mode and its rules. Standard error lists the hosts that are added, and everything that the observation lacks.
    Suggest(SuggestFlags),
}

#[derive(Args)]
pub(crate) struct SuggestFlags {
    /// How far to look back, up to 24h.
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = duration::parse)]
    window: Duration,
    /// Also allow the hosts that a policy has denied throughout.
    #[arg(long)]
    include_denied: bool,
}

pub(crate) async fn run(cluster: &Cluster, Verb::Suggest(flags): Verb) -> Result<Report> {
    let (_, servers) = viewer::connect(cluster, None).await?;
    let namespace = servers.selected_namespace(cluster);

    let window = format!("{}s", flags.window.as_secs());
    let mut query = vec![("window", window.as_str()), ("hosts", "true")];
    query.extend(namespace.map(|namespace| ("namespace", namespace)));
    let traffic = fetch(&servers.client, &query).await?;
    let resources = cluster.policies(Kind::EgressPolicy, namespace).await?;
    let suggestion = suggestion::suggest(&traffic.rows, &resources, flags.include_denied);

    let observed = age(traffic.end.since(traffic.observed_since).min(flags.window));
    (cluster.note)(&format!(
        "Based on the last {observed}, and on the TCP connections that sidecars have carried. A call that is made less \
         often is not covered."
    ));
    let gaps = traffic.gaps.iter().map(|gap| format!("the observation is incomplete: {}", gap.message));
    let old = old_sidecars(&servers, namespace, lictor_pod::egress::FEATURE, "reports no hosts").await?;
    for warning in gaps.chain(old).chain(suggestion.warnings) {
        (cluster.note)(&format!("Warning: {warning}"));
    }

    if suggestion.added.is_empty() {
        (cluster.note)("No observed call needs a further rule.");
    } else {
        (cluster.note)(&format!("Newly allowed:\n  {}", suggestion.added.join("\n  ")));
    }
    Ok(Report::text(suggestion.manifests.iter().map(yaml).collect::<Vec<_>>().join("\n---\n")))
}
