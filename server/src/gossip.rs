//! The server's use of the gossip pools: member status, user events and keyring operations.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lictor_agent_core::serf::{PoolKind, as_member, as_user_event};
use lictor_gossip::{Change, Event, Gossip, GossipError, KeyOperation, KeyReport};
use lictor_types::keyring::{KeyringAnswer, KeyringOperation, KeyringRequest};
use lictor_types::rpc::Report;
use lictor_types::{ApiError, Credential, MemberStatus, Requirement, Resource};
use tokio::sync::broadcast::error::RecvError;
use tokio::time::Instant;

use crate::datacenter::ServerDatacenter;

/// Interval between full member resyncs, which recover missed events.
const LOOK_INTERVAL: Duration = Duration::from_secs(60);
/// Time for a member to refute a force-leave before it counts as gone.
const FORCE_LEAVE_TIMEOUT: Duration = Duration::from_secs(1);
/// Consul's error for listing the keys of an unencrypted pool.
const NO_KEYS_TO_LIST: &str = "Keyring is empty (encryption not enabled)";
/// Consul's error for changing the keys of an unencrypted pool.
const NO_KEYS_TO_CHANGE: &str = "No keyring to modify (encryption not enabled)";

/// Feeds gossip's member changes and user events to the server until dropped.
pub(crate) async fn follow(datacenter: Arc<ServerDatacenter>) {
    let pool = datacenter.pools.lan_opened().await;
    let mut events = pool.events();
    loop {
        datacenter.members.set_gossip_members(datacenter.pools.members().await);
        let deadline = Instant::now() + LOOK_INTERVAL;
        loop {
            match tokio::time::timeout_at(deadline, events.recv()).await {
                Ok(Ok(event)) => handle_event(&datacenter, &event),
                Ok(Err(RecvError::Lagged(_))) | Err(_) => break,
                Ok(Err(RecvError::Closed)) => return,
            }
        }
    }
}

fn handle_event(datacenter: &ServerDatacenter, event: &Event) {
    match event {
        Event::Member { change, member } => {
            if let Some(member) = as_member(member) {
                datacenter.members.record_gossip(member, *change != Change::Reaped);
            }
        }
        Event::User { time, name, payload, .. } => {
            if let Some(event) = as_user_event(*time, name, payload) {
                datacenter.events.push(event);
            }
        }
        _ => {}
    }
}

impl ServerDatacenter {
    /// Returns the gossip keys. The RPC handler has already checked the caller's certificate.
    pub(crate) async fn gossip_keys(&self) -> Result<Report, ApiError> {
        self.cluster.require_leader()?;
        let keys = self.pools.keys_in_force().await;
        Ok(Report::GossipKeys(keys.into_iter().map(Credential::new).collect()))
    }

    /// Returns the keys that a rotation left in one pool. The RPC handler has already checked that a server asks.
    pub(crate) fn rotated_gossip_keys(&self, wan: bool) -> Result<Report, ApiError> {
        self.cluster.require_leader()?;
        let keys = self.pools.rotated_keys(if wan { PoolKind::Wan } else { PoolKind::Lan });
        let keys = keys.map_err(|error| ApiError::failed(error.to_string()))?;
        Ok(Report::GossipKeys(keys.iter().map(|key| Credential::new(key.expose())).collect()))
    }

    /// Lists or changes the keys on every member of both pools, or of the LAN pool only.
    pub(crate) async fn keyring(&self, credential: &Credential, request: &KeyringRequest) -> Result<Report, ApiError> {
        let need = match request.operation {
            KeyringOperation::List => Requirement::read(Resource::Keyring, ""),
            _ => Requirement::write(Resource::Keyring, ""),
        };
        self.permissions.require(credential, &[need])?;
        let mut responses = Vec::new();
        // The WAN pool comes first, as in Consul's response.
        for (wan, pool) in [(true, self.pools.wan().filter(|_| !request.local_only)), (false, self.pools.lan())] {
            match pool {
                Some(pool) => responses.push(self.keyring_of(&pool, wan, request).await),
                None if !wan => {
                    responses.push(self.keyring_response(wan, KeyReport::default(), "gossip is off".into()))
                }
                None => {}
            }
        }
        Ok(Report::Keyring(responses))
    }

    async fn keyring_of(&self, pool: &Gossip, wan: bool, request: &KeyringRequest) -> KeyringAnswer {
        let operation = match request.operation {
            KeyringOperation::List => KeyOperation::List,
            KeyringOperation::Install => KeyOperation::Install,
            KeyringOperation::Use => KeyOperation::Use,
            KeyringOperation::Remove => KeyOperation::Remove,
        };
        let own = pool.with_core(|core, _| core.keys()).await.unwrap_or_default();
        if own.is_empty() {
            let listed = operation == KeyOperation::List;
            let text = if listed { NO_KEYS_TO_LIST } else { NO_KEYS_TO_CHANGE };
            return self.keyring_response(wan, KeyReport::default(), text.into());
        }
        match pool.change_keys(operation, &request.key.secret, request.relay_factor).await {
            Ok(report) => self.keyring_response(wan, report, String::new()),
            Err(GossipError::Keys(report)) => {
                let error = GossipError::Keys(report.clone()).to_string();
                self.keyring_response(wan, *report, error)
            }
            Err(error) => self.keyring_response(wan, KeyReport::default(), error.to_string()),
        }
    }

    fn keyring_response(&self, wan: bool, report: KeyReport, error: String) -> KeyringAnswer {
        let counted = |keys: BTreeMap<String, usize>| {
            keys.into_iter().map(|(key, count)| (key, u32::try_from(count).unwrap_or(u32::MAX))).collect()
        };
        KeyringAnswer {
            wan,
            datacenter: self.settings.datacenter.clone(),
            segment: String::new(),
            messages: report.messages,
            keys: counted(report.keys),
            primary_keys: counted(report.primary_keys),
            num_nodes: u32::try_from(report.members).unwrap_or(u32::MAX),
            error,
        }
    }

    /// Marks a member as left in both pools, so that gossip stops reconnecting to it and keyring operations stop waiting
    /// for it. A live member refutes that.
    pub(crate) async fn remove_from_pool(&self, node: &str, prune: bool) {
        self.remove_from_wan(node).await;
        let Some(pool) = self.pools.lan() else { return };
        let members = pool.members().await.unwrap_or_default();
        let gone = members.iter().filter_map(as_member).find(|it| it.name.as_str().eq_ignore_ascii_case(node));
        let Some(gone) = gone else { return };
        let removed = if gone.status == MemberStatus::Alive {
            // Waiting for the broadcast would outlast the refutation, and the caller would never see it as leaving.
            let removed = pool.with_core(move |core, now| {
                core.remove(now, gone.name.as_str(), prune);
                core.suspect_within(now, gone.name.as_str(), FORCE_LEAVE_TIMEOUT);
            });
            removed.await
        } else {
            pool.remove(gone.name.as_str(), prune).await
        };
        if let Err(error) = removed {
            tracing::warn!(node, %error, "failed to remove the member from the gossip pool");
        }
    }

    /// Never prunes, because `force-leave -wan` may follow and must still find the server.
    async fn remove_from_wan(&self, node: &str) {
        let Some(pool) = self.pools.wan() else { return };
        let name = format!("{node}.{}", self.settings.datacenter);
        let removed = pool.with_core(move |core, now| {
            let found = core.members().find(|member| member.record.name().eq_ignore_ascii_case(&name));
            if let Some(member) = found {
                core.remove(now, member.record.name(), false);
                core.suspect_within(now, member.record.name(), FORCE_LEAVE_TIMEOUT);
            }
        });
        if let Err(error) = removed.await {
            tracing::warn!(node, %error, "failed to remove the server from the WAN gossip pool");
        }
    }
}
