//! Gossip settings for the LAN and WAN pools.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use lictor_gossip::{Keyring, Timing};
use lictor_peering::federation::{server_id, virtual_ip};
use zeroize::Zeroizing;

use crate::addresses::{address, rendered_texts};
use crate::merged::Keys;
use crate::{Addresses, Cidr, Config, Host, Ports, join};

/// Minimum time before a failed member is reaped, so that a repaired machine can rejoin.
const RECONNECT_TIMEOUT_MIN: Duration = Duration::from_secs(8 * 3600);
/// The value of `encrypt` that disables encryption.
const ENCRYPTION_OFF: &str = "off";

/// Gossip settings.
#[derive(Clone, Debug)]
pub struct GossipConfig {
    /// The LAN pool; `None` if `ports.serf_lan` is disabled.
    pub lan: Option<PoolConfig>,
    /// The WAN pool; `None` on clients or if `ports.serf_wan` is disabled.
    pub wan: Option<PoolConfig>,
    /// Time before a failed member of the datacenter is reaped, whether or not it uses gossip.
    pub reconnect_timeout: Duration,
    /// An override of that timeout for this agent, advertised to the other members.
    pub advertised_reconnect_timeout: Option<Duration>,
    /// Networks allowed in the LAN pool; empty allows all.
    pub allowed_lan: Vec<Cidr>,
    /// Networks allowed in the WAN pool; empty allows all.
    pub allowed_wan: Vec<Cidr>,
    /// The source of the encryption key.
    pub encryption: GossipEncryption,
    /// Whether incoming messages must be encrypted when a key is installed.
    pub verify_incoming: bool,
    /// Whether outgoing messages are encrypted when a key is installed.
    pub verify_outgoing: bool,
    /// Whether keyring changes are persisted in the data directory.
    pub keyring_file: bool,
    /// Whether an agent that left rejoins its last known members at startup.
    pub rejoin_after_leave: bool,
    /// Servers of other datacenters: `host`, or `host:port` of WAN gossip.
    pub retry_join_wan: Vec<String>,
    /// Interval between WAN join attempts.
    pub retry_interval_wan: Duration,
    /// Maximum WAN join attempts; 0 for unlimited.
    pub retry_max_wan: u32,
}

impl GossipConfig {
    /// Whether the LAN pool is encrypted at startup.
    pub fn is_encrypted(&self) -> bool {
        match self.encryption {
            GossipEncryption::Key(_) => true,
            GossipEncryption::ByDefault => self.lan.is_some_and(|pool| !pool.bind.ip().is_loopback()),
            GossipEncryption::Off => false,
        }
    }
}

/// Settings of one gossip pool.
#[derive(Clone, Copy, Debug)]
pub struct PoolConfig {
    /// The UDP and TCP listen address.
    pub bind: SocketAddr,
    /// The address advertised to other members.
    pub advertise: SocketAddr,
    /// Protocol timing.
    pub timing: Timing,
}

/// The source of the gossip encryption key.
#[derive(Clone, Debug)]
pub enum GossipEncryption {
    /// This key, until the keyring is changed.
    Key(GossipKey),
    /// A key that servers derive from the datacenter's seal key and clients fetch from them. No encryption on loopback.
    ByDefault,
    /// Encryption is explicitly disabled.
    Off,
}

/// A base64 gossip key, redacted in debug output.
#[derive(Clone)]
pub struct GossipKey(Zeroizing<String>);

impl GossipKey {
    /// Wraps a base64 key.
    pub fn new(text: String) -> Self {
        Self(Zeroizing::new(text))
    }

    /// Returns the base64 key.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for GossipKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("GossipKey(<hidden>)")
    }
}

/// Reads the gossip settings. `addresses` supplies the default bind and advertise addresses.
pub(crate) fn gossip(
    keys: &mut Keys<'_>,
    server: bool,
    addresses: &Addresses,
    ports: &Ports,
    host: &Host,
) -> GossipConfig {
    let Addresses { bind, advertise, advertise_wan, .. } = *addresses;
    let mut bound = |key: &str| address(keys, key, host).unwrap_or(bind);
    let (lan_bind, wan_bind) = (bound("serf_lan"), bound("serf_wan"));
    let lan_timing = timing(keys, "gossip_lan", "reconnect_timeout", Timing::lan());
    let wan_timing = timing(keys, "gossip_wan", "reconnect_timeout_wan", Timing::wan());
    let pool = |bind: IpAddr, advertise: IpAddr, port: Option<u16>, timing: Timing| {
        let port = port?;
        Some(PoolConfig { bind: SocketAddr::new(bind, port), advertise: SocketAddr::new(advertise, port), timing })
    };
    let retry_join_wan = rendered_texts(keys, "retry_join_wan", host);
    // Clients do not use the list, and may share their file with the servers.
    let retry_join_wan = join::without_unsupported(keys, "retry_join_wan", retry_join_wan, !server);
    for entry in &retry_join_wan {
        if let Err(problem) = join::gossip_address("retry_join_wan", entry, ports.serf_wan.unwrap_or_default()) {
            keys.invalid(problem);
        }
    }
    if !retry_join_wan.is_empty() && (!server || ports.serf_wan.is_none()) {
        let why = "retry_join_wan requires a server with ports.serf_wan enabled: only servers join the WAN pool".into();
        // As with Consul, servers and clients may share one configuration file.
        if server { keys.invalid(why) } else { keys.warnings.push(why) }
    }
    let advertised_reconnect_timeout =
        keys.duration("advertise_reconnect_timeout").filter(|timeout| !timeout.is_zero());
    if server && advertised_reconnect_timeout.is_some() {
        keys.invalid("advertise_reconnect_timeout can only be used on a client".into());
    }
    GossipConfig {
        advertised_reconnect_timeout,
        allowed_lan: keys.blocks("serf_lan_allowed_cidrs"),
        allowed_wan: keys.blocks("serf_wan_allowed_cidrs"),
        lan: pool(lan_bind, advertise, ports.serf_lan, lan_timing),
        wan: pool(wan_bind, advertise_wan, ports.serf_wan.filter(|_| server), wan_timing),
        reconnect_timeout: lan_timing.reconnect_timeout,
        encryption: encryption(keys, bind),
        verify_incoming: keys.flag("encrypt_verify_incoming").unwrap_or(true),
        verify_outgoing: keys.flag("encrypt_verify_outgoing").unwrap_or(true),
        keyring_file: !keys.flag("disable_keyring_file").unwrap_or(false),
        rejoin_after_leave: keys.flag("rejoin_after_leave").unwrap_or(false),
        retry_join_wan,
        retry_interval_wan: keys.duration("retry_interval_wan").unwrap_or(Duration::from_secs(30)),
        retry_max_wan: keys.limit("retry_max_wan").unwrap_or(0),
    }
}

/// Gives a server behind mesh gateways its virtual WAN address.
pub(crate) fn advertise_gateways(keys: &mut Keys<'_>, config: &mut Config) {
    const KEY: &str = "federation.through_mesh_gateways";
    let Some(pool) = config.gossip.wan.as_mut().filter(|_| keys.flag(KEY) == Some(true)) else { return };
    let address = virtual_ip(&config.datacenter, server_id(config.node_name.as_str()));
    pool.advertise.set_ip(address);
    let allowed = &config.gossip.allowed_wan;
    if !allowed.is_empty() && !allowed.iter().any(|block| block.holds(address)) {
        keys.invalid(format!("{KEY} advertises virtual addresses: add fd6c:6963::/32 to serf_wan_allowed_cidrs"));
    }
    if !config.mesh_enabled || config.gossip.lan.is_none() {
        keys.invalid(format!("{KEY} requires connect.enabled and ports.serf_lan"));
    }
}

fn encryption(keys: &mut Keys<'_>, bind: IpAddr) -> GossipEncryption {
    match keys.text("encrypt") {
        None => GossipEncryption::ByDefault,
        Some(text) if text == ENCRYPTION_OFF => {
            if !bind.is_loopback() {
                keys.warnings.push("encrypt = \"off\": anyone on the network can read and forge gossip".into());
            }
            GossipEncryption::Off
        }
        Some(text) => {
            // The value is a secret, so the error omits it.
            if let Err(error) = Keyring::from_base64(&[&text]) {
                keys.invalid(format!(
                    "encrypt is not a valid gossip key ({error}); generate one with `lictor keygen`, or set \
                     \"off\" to disable encryption"
                ));
            }
            GossipEncryption::Key(GossipKey::new(text))
        }
    }
}

fn timing(keys: &mut Keys<'_>, pool: &str, reconnect: &str, default: Timing) -> Timing {
    let duration = |keys: &mut Keys<'_>, name: &str, default: Duration| {
        let key = format!("{pool}.{name}");
        match keys.duration(&key) {
            Some(Duration::ZERO) => {
                keys.invalid(format!("{key} must be greater than 0"));
                default
            }
            found => found.unwrap_or(default),
        }
    };
    let count = |keys: &mut Keys<'_>, name: &str, default: u32| {
        let key = format!("{pool}.{name}");
        match keys.count_unless_negative(&key) {
            Some(number @ (0 | 101..)) => {
                keys.invalid(format!("{key} must be from 1 to 100, not {number}"));
                default
            }
            found => found.unwrap_or(default),
        }
    };
    let reconnect_timeout =
        keys.duration(reconnect).filter(|timeout| !timeout.is_zero()).unwrap_or(default.reconnect_timeout);
    if reconnect_timeout < RECONNECT_TIMEOUT_MIN {
        keys.invalid(format!("{reconnect} must be at least {} hours", RECONNECT_TIMEOUT_MIN.as_secs() / 3600));
    }
    Timing {
        gossip_interval: duration(keys, "gossip_interval", default.gossip_interval),
        gossip_nodes: count(keys, "gossip_nodes", default.gossip_nodes as u32) as usize,
        probe_interval: duration(keys, "probe_interval", default.probe_interval),
        probe_timeout: duration(keys, "probe_timeout", default.probe_timeout),
        retransmit: count(keys, "retransmit_mult", default.retransmit),
        suspicion: count(keys, "suspicion_mult", default.suspicion),
        reconnect_timeout,
        ..default
    }
}
