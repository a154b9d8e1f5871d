//! Finds the sidecars that wait for a core, by two readings of their metrics.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use tokio::time::{Instant, sleep, timeout};

use crate::checks::{Check, Outcome};
use crate::cluster::Cluster;
use crate::output::{counted, some_of};
use crate::sidecar::Sidecar;

const NAME: &str = "cpu";
const METRIC: &str = "lictor_sidecar_cpu_wait_seconds_total ";
/// Each needs a port-forward. The alert covers all.
const PODS_MAX: usize = 100;
const PODS_AT_ONCE: usize = 50;
const INTERVAL: Duration = Duration::from_secs(2);
const POD_LIMIT: Duration = Duration::from_secs(10);
/// A sidecar that waits for a larger share of the time delays its calls.
const STARVED_SHARE: f64 = 0.5;

pub(super) async fn check(cluster: &Cluster, sidecars: &[Sidecar]) -> Vec<Check> {
    let pods: Vec<_> = sidecars.iter().filter(|pod| pod.has_started() && !pod.is_terminating()).collect();

    let measure = async |pod: &Sidecar| timeout(POD_LIMIT, waiting_share(cluster, pod)).await.ok().flatten();
    let shares: Vec<_> =
        stream::iter(pods.iter().copied().take(PODS_MAX)).map(measure).buffered(PODS_AT_ONCE).collect().await;

    let measured = pods.iter().zip(shares).filter_map(|(pod, share)| Some((pod.to_string(), share?)));
    Vec::from_iter(evaluate(&Vec::from_iter(measured), pods.len()))
}

/// `None` if there is no pod.
fn evaluate(measured: &[(String, f64)], pods: usize) -> Option<Check> {
    let starved = Vec::from_iter(measured.iter().filter(|(_, share)| *share > STARVED_SHARE).map(|(pod, _)| pod));

    if !starved.is_empty() {
        let message = format!("the sidecar waits for a core most of the time in {}", some_of(starved));
        let fix =
            "raise the pod's annotation lictor.dev/sidecar-proxy-cpu-request, to 100m per 1,000 requests a second";
        Some(Check::warning(NAME, message, fix))
    } else if !measured.is_empty() {
        Some(Check::ok(NAME, format!("no sidecar starves, of {} measured among {pods}", measured.len())))
    } else if pods > 0 {
        let message =
            format!("{} not measured: that needs a port-forward, and release 0.5.0", counted(pods, "sidecar"));
        Some(Check::new(NAME, Outcome::Skipped, message))
    } else {
        None
    }
}

async fn waiting_share(cluster: &Cluster, pod: &Sidecar) -> Option<f64> {
    let port = pod.connect_to_health_port(cluster).await.ok()?;
    let read = async || {
        let (body, _) = port.client.get_bytes("/metrics", &[]).await.ok()?;
        let text = String::from_utf8_lossy(&body);
        let seconds: f64 = text.lines().find_map(|line| line.strip_prefix(METRIC))?.parse().ok()?;
        Some((seconds, Instant::now()))
    };

    let (before, began) = read().await?;
    sleep(INTERVAL).await;
    let (after, ended) = read().await?;

    Some((after - before) / (ended - began).as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn starved_sidecar_is_named_and_an_unmeasured_one_is_not_ok() {
        let measured = [("shop/calm".to_owned(), 0.01), ("shop/busy".to_owned(), 0.9)];
        let check = evaluate(&measured, 2).unwrap();
        assert!(check.result == Outcome::Warning && check.message.ends_with("in shop/busy"), "{}", check.message);

        assert!(evaluate(&measured[..1], 2).unwrap().result == Outcome::Ok);
        assert!(evaluate(&[], 2).unwrap().result == Outcome::Skipped);
    }
}
