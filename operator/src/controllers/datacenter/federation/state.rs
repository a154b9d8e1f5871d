//! The content of the Secret `NAME-wan-state`: what federation stores, and the configuration that follows from it. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::credentials::Credentials;
use crate::controllers::datacenter::fetch::SecretData;
use crate::controllers::datacenter::keys::string;
use crate::k8s::digest::digest;
use crate::k8s::names::{Names, SERVERS_MAX};

const STATE: &str = "state.json";

/// The stored state of a datacenter's federation.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::controllers::datacenter) struct State {
    /// The address of each server's load balancer, by ordinal.
    pub(super) addresses: BTreeMap<i32, IpAddr>,
    /// The address of the mesh gateway, if the servers are behind it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) gateway: Option<String>,
    /// In a primary, the key that encrypts gossip now.
    pub(super) gossip_key: Option<String>,
    /// In a primary, the token with which the servers of all datacenters read remote upstreams for their pods.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) upstream_token: Option<String>,
    /// In a primary, what it has issued and not yet revoked, by datacenter.
    pub(super) secondaries: BTreeMap<String, Issued>,
    /// In a secondary, the last valid content of the primary's Secret.
    pub(super) credentials: Option<Credentials>,
    /// In a secondary that has joined, the value of [`State::join_digest`] at that time.
    pub(super) joined_with: Option<String>,
}

/// The credentials of one secondary that only the primary can make.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Issued {
    /// Where its Secret is.
    pub namespace: String,
    pub replication_token: String,
    /// A digest of the CA that signed the intermediate.
    pub issuer: String,
    pub intermediate: String,
    pub intermediate_key: String,
}

impl State {
    /// Parses the Secret. The error is the key that is missing or invalid.
    pub(super) fn read(data: &SecretData) -> Result<Self, &'static str> {
        string(data, STATE).and_then(|state| serde_json::from_str(&state).ok()).ok_or(STATE)
    }

    /// The state, and a configuration file for each server that there can be.
    pub(in crate::controllers::datacenter) fn data(&self, names: &Names) -> SecretData {
        let files = (0..SERVERS_MAX).map(|ordinal| (names.wan_config(ordinal), self.configuration(ordinal)));
        let files = files.chain([(STATE.to_owned(), json!(self))]);
        files.map(|(name, content)| (name, content.to_string().into_bytes())).collect()
    }

    /// The part of the servers' configuration whose change needs a restart, if they have any.
    pub(in crate::controllers::datacenter) fn restart_key(&self) -> Option<Value> {
        let token = self.credentials.as_ref().map(|credentials| &credentials.replication_token);
        // Once joined, the servers get new keys by gossip, and new addresses from the operator.
        let join = self.joined_with.clone().or_else(|| self.join_digest());
        (token.is_some() || !self.addresses.is_empty()).then(|| json!([self.addresses, token, join]))
    }

    /// The namespaces in which the servers of other datacenters may run.
    pub(in crate::controllers::datacenter) fn peer_namespaces(&self) -> BTreeSet<&String> {
        let of_primary = self.credentials.iter().flat_map(|credentials| &credentials.namespaces);
        of_primary.chain(self.secondaries.values().map(|issued| &issued.namespace)).collect()
    }

    /// A digest of the settings with which a secondary's servers first reach the primary.
    pub(super) fn join_digest(&self) -> Option<String> {
        self.credentials.as_ref().map(|credentials| digest(&json!([credentials.join, credentials.gossip_key])))
    }

    fn configuration(&self, ordinal: i32) -> Value {
        let mut settings = self.credentials.as_ref().map_or_else(
            || json!({}),
            |credentials| {
                json!({
                    "encrypt": credentials.gossip_key,
                    "retry_join_wan": credentials.join,
                    "retry_interval_wan": "5s",
                    "acl": { "tokens": { "replication": credentials.replication_token } },
                })
            },
        );
        if let Some(address) = self.addresses.get(&ordinal) {
            settings["advertise_addr_wan"] = json!(address);
        }
        settings
    }
}
