//! Acquires, renews and releases the leader Lease, as client-go does.
//!
//! Invariants
//! - Only the local monotonic clock decides whether the Lease has expired: it must stay unchanged for its duration.
//! - Every write names the version that was read, so of two replicas only one succeeds.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Client, ResourceExt};
use serde_json::json;
use tokio::time::Instant;

use super::{LEASE_SECONDS, RENEW_DEADLINE};
use crate::k8s::names::LEASE;

/// What a replica has read of the Lease.
pub(super) struct Candidate {
    leases: Api<Lease>,
    identity: String,
    last: Option<Observed>,
}

struct Observed {
    spec: LeaseSpec,
    /// When `spec` was first read.
    since: Instant,
    read_at: Instant,
    version: Option<u64>,
}

/// The Lease as it was just read.
pub(super) struct Reading {
    lease: Option<Lease>,
    /// Why the API server may have changed in a way that no watch reports.
    pub doubt: Option<&'static str>,
}

/// The result of a campaign's attempt.
pub(super) enum Holder {
    /// This replica, from at least this moment on.
    Own(Instant),
    Other,
    /// The Lease was deleted, and its last holder may still write.
    Unknown,
}

impl Candidate {
    pub(super) fn new(client: Client, namespace: &str, identity: &str) -> Self {
        Self { leases: Api::namespaced(client, namespace), identity: identity.to_owned(), last: None }
    }

    pub(super) async fn read(&mut self) -> Result<Reading, kube::Error> {
        let lease = self.leases.get_opt(LEASE).await?;

        // etcd's revisions only grow, unless it is restored. A watch then waits for a revision of the future.
        let version = lease.as_ref().and_then(version_of);
        let doubt = match &self.last {
            Some(last) if version.zip(last.version).is_some_and(|(now, before)| now < before) => {
                Some("the leader Lease is older than before, as after a restore of etcd")
            }
            Some(last) if last.read_at.elapsed() >= RENEW_DEADLINE => Some("the API server was unavailable"),
            _ => None,
        };

        match (&lease, &mut self.last) {
            (Some(lease), _) => self.observe(lease),
            (None, Some(last)) => last.read_at = Instant::now(),
            (None, None) => {}
        }
        Ok(Reading { lease, doubt })
    }

    /// Renews the Lease, or takes it if it is free or has expired.
    pub(super) async fn claim(&mut self, reading: Reading) -> Result<Holder, kube::Error> {
        let began = Instant::now();

        let written = match reading.lease {
            None if !self.may_create() => return Ok(Holder::Unknown),
            None => {
                let metadata = ObjectMeta { name: Some(LEASE.to_owned()), ..ObjectMeta::default() };
                let lease = Lease { metadata, spec: Some(self.own_spec(LeaseSpec::default())) };
                self.leases.create(&PostParams::default(), &lease).await
            }
            Some(_) if self.is_held_by_other() => return Ok(Holder::Other),
            Some(lease) => {
                let version = lease.resource_version();
                self.patch(version, json!(self.own_spec(lease.spec.unwrap_or_default()))).await
            }
        };

        match written {
            Ok(lease) => {
                self.observe(&lease);
                Ok(Holder::Own(began))
            }
            // Another write came first. The next read shows whether it was another replica's.
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(Holder::Unknown),
            Err(error) => Err(error),
        }
    }

    /// Frees the Lease if it names this replica.
    pub(super) async fn release(&mut self) -> Result<(), kube::Error> {
        let Some(lease) = self.leases.get_opt(LEASE).await? else { return Ok(()) };
        if !lease.spec.as_ref().is_some_and(|spec| self.is_own(spec)) {
            return Ok(());
        }

        // Replicas of 0.6.0 and older acquire a free Lease only if all four fields are absent.
        let free =
            json!({ "holderIdentity": null, "acquireTime": null, "renewTime": null, "leaseDurationSeconds": null });
        self.patch(lease.resource_version(), free).await.map(drop)
    }

    /// Whether this replica holds the Lease, or may have begun to acquire it.
    pub(super) fn may_hold(&self) -> bool {
        self.last.as_ref().is_some_and(|last| self.is_own(&last.spec) || !self.is_held_by_other())
    }

    fn observe(&mut self, lease: &Lease) {
        let spec = lease.spec.clone().unwrap_or_default();
        let now = Instant::now();
        let since = self.last.as_ref().filter(|last| last.spec == spec).map_or(now, |last| last.since);

        self.last = Some(Observed { spec, since, read_at: now, version: version_of(lease) });
    }

    fn is_own(&self, spec: &LeaseSpec) -> bool {
        spec.holder_identity.as_ref() == Some(&self.identity)
    }

    fn is_held_by_other(&self) -> bool {
        let Some(Observed { spec, since, .. }) = &self.last else { return false };
        let has_holder = spec.holder_identity.as_ref().is_some_and(|holder| !holder.is_empty());

        has_holder && !self.is_own(spec) && since.elapsed() < Duration::from_secs(LEASE_SECONDS)
    }

    /// An uninstall deletes the Lease shortly before it stops its holder, which must not leave a new one behind.
    fn may_create(&self) -> bool {
        match &self.last {
            Some(last) if self.is_own(&last.spec) => last.since.elapsed() >= RENEW_DEADLINE,
            _ => !self.is_held_by_other(),
        }
    }

    /// `stored`, as this replica holds it from now on.
    fn own_spec(&self, stored: LeaseSpec) -> LeaseSpec {
        let now = MicroTime(Timestamp::now());
        let renewed =
            LeaseSpec { renew_time: Some(now.clone()), lease_duration_seconds: Some(LEASE_SECONDS as i32), ..stored };
        if self.is_own(&renewed) {
            return renewed;
        }

        LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            acquire_time: Some(now),
            lease_transitions: Some(renewed.lease_transitions.unwrap_or_default().saturating_add(1)),
            ..renewed
        }
    }

    /// The Role allows `patch`, but not `update`.
    async fn patch(&self, version: Option<String>, spec: serde_json::Value) -> Result<Lease, kube::Error> {
        let patch = json!({ "metadata": { "resourceVersion": version }, "spec": spec });

        self.leases.patch(LEASE, &PatchParams::default(), &Patch::Merge(patch)).await
    }
}

fn version_of(lease: &Lease) -> Option<u64> {
    lease.metadata.resource_version.as_ref()?.parse().ok()
}
