//! The faults, and how each is injected and repaired.

use std::sync::atomic::Ordering;
use std::time::Duration;

use lictor_runtime::{Rng, SeededRng};
use lictor_tests::eventually;
use lictor_tests::process::START_LIMIT;
use tokio::time::Instant;

use super::calls::Calls;
use super::clusters::{Clusters, Site};

/// Long enough for five calls in a row through each of two gateways.
const ERRORS_TIME: Duration = Duration::from_millis(1500);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    FreezeSidecar,
    FreezeGateway,
    RefuseAddress,
    ReplaceGateway,
    KillAllSidecars,
    /// The applications respond with 500 for a while.
    Errors,
    KillGateway,
    KillSidecar,
    FreezeAllSidecars,
    KillLeader,
    FreezeLeader,
    CutLink,
    CutAllLinks,
    Empty,
    Unexport,
}

/// Each with the clusters in which it leaves a healthy path. Seeds take them in this order.
const KINDS: [(Kind, &[Site]); 15] = {
    const ANY: &[Site] = &[Site::West, Site::East, Site::North];
    const EXPORTERS: &[Site] = &[Site::East, Site::North];
    [
        (Kind::FreezeSidecar, &[Site::East]),
        (Kind::FreezeGateway, ANY),
        (Kind::RefuseAddress, &[Site::North]),
        (Kind::ReplaceGateway, ANY),
        (Kind::KillAllSidecars, &[Site::East]),
        (Kind::Errors, EXPORTERS),
        (Kind::KillGateway, ANY),
        (Kind::KillSidecar, &[Site::East]),
        (Kind::FreezeAllSidecars, &[Site::East]),
        (Kind::KillLeader, ANY),
        (Kind::FreezeLeader, ANY),
        (Kind::CutLink, EXPORTERS),
        (Kind::CutAllLinks, &[Site::East]),
        (Kind::Empty, &[Site::East]),
        (Kind::Unexport, &[Site::East]),
    ]
};

#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) kind: Kind,
    site: Site,
    /// Which of two gateways, links or instances.
    number: usize,
    /// The exporter that has no healthy instance to begin with.
    empty: Option<Site>,
}

impl Scenario {
    pub(super) fn draw(seed: u64) -> Self {
        let rng = SeededRng::new(seed);
        let (kind, sites) = KINDS[seed as usize % KINDS.len()];
        let site = sites[rng.below(sites.len() as u64) as usize];

        let needs_north = matches!(
            kind,
            Kind::KillAllSidecars | Kind::FreezeAllSidecars | Kind::CutAllLinks | Kind::Empty | Kind::Unexport
        );
        let empty = match site {
            // Otherwise no call would meet the fault.
            Site::North => Some(Site::East),
            _ if needs_north => None,
            // Otherwise north could hide a failure in east.
            Site::East => Some(Site::North),
            Site::West => [None, Some(Site::East), Some(Site::North)][rng.below(3) as usize],
        };

        Self { kind, site, number: rng.below(2) as usize, empty }
    }

    /// Whether a call may reach `cluster` during the fault.
    pub(super) fn allows(&self, cluster: &str) -> bool {
        let is_withdrawn = matches!(self.kind, Kind::Unexport | Kind::Empty) && cluster == self.site.name();
        !is_withdrawn && self.empty.is_none_or(|site| cluster != site.name())
    }

    /// Waits until the calls go where the fault will be.
    pub(super) async fn prepare(&self, clusters: &Clusters, calls: &Calls) {
        if let Some(site) = self.empty {
            clusters.get(site).set_empty(true).await;
        }

        let serving = if self.empty == Some(Site::East) { Site::North } else { Site::East };
        calls.until_served_by(|cluster| cluster == serving.name()).await;
    }

    /// Returns the time from which a healthy path exists again.
    pub(super) async fn inject(&self, clusters: &mut Clusters) -> Instant {
        let cluster = clusters.get_mut(self.site);
        match self.kind {
            Kind::KillGateway => cluster.gateways[self.number].kill(),
            Kind::ReplaceGateway => cluster.replace_gateway(self.number).await,
            Kind::KillSidecar | Kind::KillAllSidecars => {
                for number in self.numbers() {
                    cluster.instances[number].iter_mut().for_each(|sidecar| sidecar.kill());
                }
            }
            Kind::KillLeader => cluster.server.kill(),
            Kind::RefuseAddress => cluster.links[self.number].close().await,
            Kind::Errors => {
                cluster.is_failing.store(true, Ordering::Relaxed);
                // The fault's duration, not a wait for its effect.
                tokio::time::sleep(ERRORS_TIME).await;
                cluster.is_failing.store(false, Ordering::Relaxed);
            }
            _ => self.switch(clusters, true).await,
        }
        Instant::now()
    }

    pub(super) async fn repair(&self, clusters: &mut Clusters) {
        let cluster = clusters.get_mut(self.site);
        match self.kind {
            Kind::KillGateway => cluster.gateways[self.number].start().await,
            Kind::KillSidecar | Kind::KillAllSidecars => {
                for sidecar in cluster.instances.iter_mut().flatten() {
                    sidecar.start().await;
                }
            }
            Kind::KillLeader => {
                cluster.server.start();
                eventually("a leader", START_LIMIT, || cluster.server.leader()).await;
            }
            Kind::RefuseAddress => cluster.links[self.number].open(cluster.gateways[self.number].address).await,
            _ => self.switch(clusters, false).await,
        }

        if let Some(site) = self.empty {
            clusters.get(site).set_empty(false).await;
        }
        clusters.until_imported().await;
    }

    /// Turns a fault on or off that needs no restart.
    async fn switch(&self, clusters: &Clusters, is_on: bool) {
        let cluster = clusters.get(self.site);
        match self.kind {
            Kind::FreezeGateway => cluster.gateways[self.number].pause(is_on),
            Kind::FreezeLeader => cluster.server.pause(is_on),
            Kind::FreezeSidecar | Kind::FreezeAllSidecars => {
                for sidecar in self.numbers().flat_map(|number| &cluster.instances[number]) {
                    sidecar.pause(is_on);
                }
            }
            Kind::CutLink | Kind::CutAllLinks => {
                for number in self.numbers() {
                    cluster.links[number].cut(is_on);
                }
            }
            Kind::Empty => cluster.set_empty(is_on).await,
            Kind::Unexport => cluster.set_exported(!is_on).await,
            _ => {}
        }
    }

    fn numbers(&self) -> std::ops::Range<usize> {
        match self.kind {
            Kind::KillAllSidecars | Kind::FreezeAllSidecars | Kind::CutAllLinks => 0..2,
            _ => self.number..self.number + 1,
        }
    }
}
