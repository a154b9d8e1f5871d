//! Simulated sidecars: the real login code, with a reusable join token and one loopback address each.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use lictor_identity::{Roots, RpcMaterial, RpcTrust, Tls, TlsTransport};
use lictor_rpc::enrollment::{Proof, Session};
use lictor_runtime::{Resolver, Rng, SystemClock, SystemRng};

use crate::agents::{eventually, get};
use crate::compare::systems::Group;
use crate::connection::once;

/// Timeout for all logins.
pub(super) const LOGIN_LIMIT: Duration = Duration::from_secs(90);

/// The source address of a numbered client. Servers limit and queue each address separately.
pub(super) fn source_address(number: u32) -> IpAddr {
    Ipv4Addr::from_bits(Ipv4Addr::new(127, 191, 0, 1).to_bits() + number).into()
}

/// What the sidecars of one cluster share.
pub(super) struct Sidecars {
    servers: Vec<String>,
    trust: Arc<RpcTrust>,
    resolver: Resolver,
    join_token: String,
}

impl Sidecars {
    pub(super) fn of(group: &Group) -> anyhow::Result<Self> {
        let leader = group.address(group.leader()?);
        eventually("the mesh CA exists", || get(&leader, "/v1/connect/ca/configuration"))?;
        let request = br#"{"Services":["web"],"TTL":"1h","Reusable":true}"#.to_vec();
        let token: serde_json::Value =
            serde_json::from_slice(&once(&leader, "PUT", "/v1/operator/join-token", request)?)?;
        let ca = std::fs::read_to_string(group.directory.join("state/lictor/loopback/ca.crt"))?;
        Ok(Self {
            servers: group.servers.iter().map(|server| format!("{}:8300", server.address)).collect(),
            trust: Arc::new(RpcTrust::new(Roots::from_pem(&ca)?, "dc1", "consul")?),
            resolver: Resolver::from_system(),
            join_token: token["SecretID"].as_str().context("a join token without a secret")?.to_owned(),
        })
    }

    /// A sidecar with a new node name, which has not logged in yet.
    pub(super) fn session(&self, number: u32) -> anyhow::Result<Session> {
        let material = RpcMaterial::new(Tls::new(Arc::new(SystemClock)), Arc::clone(&self.trust), None);
        let servers = self.servers.clone();
        let node_id = SystemRng.uuid();
        Ok(Session {
            transport: Arc::new(self.transport(&material, number)),
            material,
            servers: Box::new(move || servers.clone()),
            proof: Proof::Secret(self.join_token.clone()),
            kept: None,
            node: format!("pod-{node_id}").parse()?,
            node_id,
            watches_token: false,
            services: vec!["web".parse()?],
            clock: Arc::new(SystemClock),
            rng: Arc::new(SystemRng),
        })
    }

    /// Dials from the address of the numbered client.
    pub(super) fn transport(&self, material: &Arc<RpcMaterial>, number: u32) -> TlsTransport {
        TlsTransport::dialling(Arc::clone(material), self.resolver.clone()).with_source(source_address(number))
    }
}
