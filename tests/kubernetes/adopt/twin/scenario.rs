//! Draws a release and what befalls its adoption from a seed. The choices follow the chart's values and Consul's keys.

use lictor_config::flat;
use lictor_runtime::{Rng, SeededRng};
use serde_json::{Value, json};

use super::chart::Chart;
use super::population::{AGENT, MANAGEMENT, READER, WRITER};

/// What the command prints as each step begins. The last one is its end.
const STEPS: [&str; 7] = [
    "giving the datacenter",
    "rehearsing",
    "fencing Consul",
    "importing the snapshot",
    "switching the Services",
    "registering the agents",
    DONE,
];
pub(super) const DONE: &str = "] done";
pub(super) const ALIAS: &str = "registry";

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum Tls {
    #[default]
    Off,
    BesideHttp,
    Only,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum Acls {
    #[default]
    Off,
    Managed,
    InExtraConfig,
}

/// A value that is on or off, or a part of `extraConfig`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Feature {
    NodeAgents,
    HostPorts,
    Injector,
    Sync,
    Dns,
    Ingress,
    Alias,
    KeyListPolicy,
    DefaultToken,
    LargeValues,
    HttpConfig,
    DnsConfig,
    Definitions,
    /// A service is registered with a token that is then deleted.
    Lease,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Event {
    /// All of Consul's server pods, at once.
    ReplacedServers,
    /// A pipeline applies the unchanged release.
    Upgrade,
    Undo,
}

#[derive(Debug, Default)]
pub(super) struct Scenario {
    /// Whether the other fields only describe the chart's defaults.
    has_no_values: bool,
    pub(super) servers: usize,
    pub(super) tls: Tls,
    pub(super) acls: Acls,
    features: Vec<Feature>,
    pub(super) keys: usize,
    /// The command is killed when it prints this. Then come the events.
    pub(super) step: Option<&'static str>,
    pub(super) events: Vec<Event>,
}

impl Scenario {
    /// Seed 0 has no values, and seed 1 has TLS, ACLs and node agents.
    pub(super) fn generate(seed: u64, chart: &Chart) -> Self {
        use Feature::*;

        match seed {
            0 if chart.is_before_1_0 => Self { has_no_values: true, servers: 3, ..Self::plain(64) },
            0 => Self { has_no_values: true, features: vec![Injector, Dns], ..Self::plain(64) },
            1 => Self { tls: Tls::Only, acls: Acls::Managed, ..Self::plain(64) },
            _ => {
                let mut scenario = Self::draw(&SeededRng::new(seed));
                // That chart has no Ingress, and the API of its webhook is gone from Kubernetes.
                scenario.features.retain(|feature| !chart.is_before_1_0 || ![Ingress, Injector].contains(feature));
                scenario
            }
        }
    }

    /// One server with node agents and DNS, and no event.
    pub(super) fn plain(keys: usize) -> Self {
        Self { servers: 1, features: vec![Feature::NodeAgents, Feature::Dns], keys, ..Self::default() }
    }

    fn draw(rng: &SeededRng) -> Self {
        use Event::*;
        use Feature::*;

        let acls = pick(rng, &[Acls::Off, Acls::Managed, Acls::InExtraConfig]);
        let mut features = Vec::new();
        for (candidates, percent) in [
            (&[NodeAgents, Dns][..], 75),
            (&[HostPorts, Ingress, LargeValues, HttpConfig, DnsConfig, Definitions], 50),
            (&[Injector, Sync, Alias], 25),
            (&[KeyListPolicy, DefaultToken, Lease], if acls == Acls::Off { 0 } else { 50 }),
        ] {
            features.extend(candidates.iter().filter(|_| rng.below(100) < percent));
        }

        let events = pick(rng, &[&[][..], &[], &[Upgrade], &[Undo], &[ReplacedServers], &[ReplacedServers, Undo]]);
        let is_at_the_end = events == [Upgrade] || (!events.is_empty() && rng.below(3) == 0);

        Self {
            has_no_values: false,
            // A single server has no other to find.
            servers: if events.contains(&ReplacedServers) {
                pick(rng, &[1, 3, 3])
            } else {
                pick(rng, &[1, 1, 1, 1, 1, 3])
            },
            tls: pick(rng, &[Tls::Off, Tls::Off, Tls::BesideHttp, Tls::Only]),
            acls,
            features,
            keys: pick(rng, &[0, 64, 64, 3200]),
            step: Some(if is_at_the_end { DONE } else { pick(rng, &STEPS) }),
            events: events.to_vec(),
        }
    }

    pub(super) fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// How the names of the release's objects begin.
    pub(super) fn prefix(&self) -> String {
        match (self.has_no_values, self.has(Feature::Alias)) {
            (true, _) => "consul-consul".to_owned(),
            (_, true) => format!("consul-{ALIAS}"),
            _ => "consul".to_owned(),
        }
    }

    pub(super) fn values(&self, chart: &Chart) -> Value {
        let mut values = flat::Values::new();
        let mut set = |key: &str, value: Value| drop(values.insert(key.to_owned(), value));

        if chart.is_before_1_0 || !self.has_no_values {
            // Kubernetes lacks that API of the old chart, and the cluster has fewer nodes than servers.
            set("server.disruptionBudget.enabled", false.into());
            set("server.affinity", "".into());
        }
        if self.has_no_values {
            return flat::nest(&values);
        }

        set("server.replicas", self.servers.into());
        set("server.bootstrapExpect", self.servers.into());
        set(
            "server.exposeGossipAndRPCPorts",
            (self.has(Feature::HostPorts) && !self.has(Feature::NodeAgents) && self.servers == 1).into(),
        );
        set("global.tls", json!({"enabled": self.tls != Tls::Off, "httpsOnly": self.tls == Tls::Only}));
        set("global.acls.manageSystemACLs", (self.acls == Acls::Managed).into());
        set("ui.ingress.hosts", json!([{"host": "consul.test"}]));

        for (key, feature) in [
            ("client.enabled", Feature::NodeAgents),
            ("client.exposeGossipPorts", Feature::HostPorts),
            ("connectInject.enabled", Feature::Injector),
            ("syncCatalog.enabled", Feature::Sync),
            ("dns.enabled", Feature::Dns),
            ("ui.ingress.enabled", Feature::Ingress),
        ] {
            set(key, self.has(feature).into());
        }
        for section in ["server", "client"] {
            // The default of a tenth of a core makes every step slow.
            set(
                &format!("{section}.resources"),
                json!({"requests": {"cpu": "50m"}, "limits": {"cpu": "2", "memory": "1Gi"}}),
            );
            set(&format!("{section}.extraConfig"), format!("{:#}", self.extra_config(section == "server")).into());
        }

        if self.has(Feature::Alias) {
            return json!({"global": {"team": "platform"}, ALIAS: flat::nest(&values)});
        }
        set("global.name", "consul".into());
        flat::nest(&values)
    }

    fn extra_config(&self, is_server: bool) -> Value {
        let mut config = flat::Values::new();
        let mut set = |key: &str, value: Value| drop(config.insert(key.to_owned(), value));
        set("retry_interval", "1s".into());
        set("performance.raft_multiplier", 1.into());

        if self.acls == Acls::InExtraConfig {
            set(
                "acl",
                json!({"enabled": true, "default_policy": "deny", "tokens": {"master": MANAGEMENT, "agent": AGENT}}),
            );
        }

        // The node agents, or else the servers.
        let is_nearest = is_server != self.has(Feature::NodeAgents);
        for feature in &self.features {
            match feature {
                Feature::KeyListPolicy => set("acl.enable_key_list_policy", true.into()),
                Feature::DefaultToken => set("acl.tokens.default", if is_nearest { WRITER } else { READER }.into()),
                Feature::LargeValues if is_nearest => set("limits.kv_max_value_size", (2 << 20).into()),
                Feature::HttpConfig => {
                    let headers = json!({"X-Is-Server": is_server.to_string()});
                    set("http_config", json!({"block_endpoints": ["/v1/event"], "response_headers": headers}));
                }
                Feature::DnsConfig => set("dns_config.service_ttl", json!({"*": "7s"})),
                Feature::Definitions if !is_server => {
                    let check = json!({"tcp": "10.240.0.1:53", "interval": "1s"});
                    set("services", json!([{"name": "logs", "address": "192.0.2.8", "token": WRITER, "check": check}]));
                    set("node_meta.rack", "HOST_IP".into());
                }
                _ => {}
            }
        }

        flat::nest(&config)
    }
}

fn pick<T: Copy>(rng: &SeededRng, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u64) as usize]
}
