//! What a large mesh needs of its servers: certificates, churn of a large service, and snapshots of a large
//! state. Churn and snapshots each get three fresh servers, with no other system running.

mod churn;
mod sidecars;
mod snapshots;

use clap::Args;

use crate::compare::Comparison;
use crate::compare::systems::System;
use churn::Client;

/// The sizes of these rows.
#[derive(Args, Clone, Copy)]
pub(crate) struct Sizes {
    /// Instances of the service that changes 100 times a second.
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    instances: u64,
    /// Watchers of that service.
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    watchers: u32,
    /// Seconds for which it changes.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=60))]
    churn_seconds: u64,
    /// Keys in the snapshots.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(100_000..=2_000_000))]
    objects: u64,
}

/// Measures the selected rows of this setting. A failure only blanks its own rows.
pub(crate) fn run(comparison: &mut Comparison<'_>) {
    type Measure = fn(&mut Comparison<'_>) -> anyhow::Result<()>;
    let measurements: [(&[&'static str], System, Measure); 4] = [
        (&Client::Http.rows(), System::Ours, |it| churn::run(it, System::Ours, Client::Http)),
        (&Client::Http.rows(), System::Consul, |it| churn::run(it, System::Consul, Client::Http)),
        (&Client::Sidecar.rows(), System::Ours, |it| churn::run(it, System::Ours, Client::Sidecar)),
        (&["put-steady", "put-snapshot"], System::Ours, snapshots::run),
    ];
    let plan = comparison.plan;
    for (rows, system, measure) in measurements {
        if plan.systems.contains(&system)
            && rows.iter().any(|row| plan.has(row))
            && let Err(error) = measure(comparison)
        {
            comparison.say(&format!("{} of {} failed: {error:#}", rows[0], system.name()));
            comparison.results.fail(rows[0], system, &error);
        }
    }
}
