//! The agent's own ACL tokens, used when a request carries none. They can be replaced without a restart.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use aws_lc_rs::constant_time::verify_slices_are_equal;
use lictor_config::Config;
use lictor_types::Credential;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

/// Minimum interval between warnings that ACLs hide DNS results, which some clusters intend.
const DNS_WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// The agent's own tokens.
#[derive(Debug, Default)]
pub struct AgentTokens {
    /// The active tokens, indexed by [`TokenKind`].
    active: [ArcSwap<Credential>; 6],
    /// Tokens set through the API and persisted. They override any later configuration reload.
    persisted: Mutex<BTreeMap<TokenKind, Credential>>,
    replaced: watch::Sender<()>,
    /// When the agent last warned that ACLs hide DNS results.
    dns_warned_at: Mutex<Option<Instant>>,
}

/// One of the agent's own tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TokenKind {
    /// For requests without a token.
    Default,
    /// For the agent's own node. If anonymous, the current default token is used.
    Agent,
    /// For DNS. If anonymous, the current default token is used.
    Dns,
    /// For services and checks from configuration files that have no token.
    Registration,
    /// Grants access to this agent's own endpoints, even without servers.
    Recovery,
    /// For replication from the primary datacenter.
    Replication,
}

impl TokenKind {
    /// Parses a token's API name, including deprecated names.
    pub fn named(name: &str) -> Option<Self> {
        Some(match name {
            "default" | "acl_token" => Self::Default,
            "agent" | "acl_agent_token" => Self::Agent,
            "dns" => Self::Dns,
            "config_file_service_registration" => Self::Registration,
            "agent_recovery" | "agent_master" | "acl_agent_master_token" => Self::Recovery,
            "replication" | "acl_replication_token" => Self::Replication,
            _ => return None,
        })
    }

    /// Its name in the API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Default => "default",
            Self::Agent => "agent",
            Self::Dns => "dns",
            Self::Registration => "config_file_service_registration",
            Self::Recovery => "agent_recovery",
            Self::Replication => "replication",
        }
    }
}

impl AgentTokens {
    /// Creates the tokens from the configuration.
    pub fn of(config: &Config) -> Self {
        let tokens = <Self as Default>::default();
        tokens.set(config);
        tokens
    }

    /// Applies the configured tokens, except where a persisted token overrides them.
    pub fn set(&self, config: &Config) {
        let acl = &config.acl;
        self.replace(TokenKind::Default, acl.default_token.clone());
        self.replace(TokenKind::Agent, acl.agent_token.clone());
        self.replace(TokenKind::Dns, acl.dns_token.clone());
        self.replace(TokenKind::Registration, acl.registration_token.clone());
        self.replace(TokenKind::Recovery, acl.recovery_token.clone());
        self.replace(TokenKind::Replication, acl.replication_token.clone());
        for (kind, token) in self.persisted.lock().iter() {
            self.replace(*kind, token.clone());
        }
    }

    /// Sets a token that later configuration reloads do not override.
    pub fn keep(&self, kind: TokenKind, token: Credential) {
        self.persisted.lock().insert(kind, token.clone());
        self.replace(kind, token);
    }

    /// Returns the persisted tokens by name.
    pub(crate) fn persisted(&self) -> BTreeMap<String, String> {
        self.persisted.lock().iter().map(|(kind, token)| (kind.name().to_owned(), token.secret.clone())).collect()
    }

    /// Replaces a token until the next reload.
    pub fn replace(&self, kind: TokenKind, token: Credential) {
        let token = Arc::new(token);
        if self.active[kind as usize].swap(Arc::clone(&token)) != token {
            self.replaced.send_replace(());
        }
    }

    /// Notifies when any token changes, because denied requests may then succeed.
    pub(crate) fn replaced(&self) -> watch::Receiver<()> {
        self.replaced.subscribe()
    }

    /// Uses `token` as the default, agent and DNS token.
    pub fn set_all(&self, token: &Credential) {
        for kind in [TokenKind::Default, TokenKind::Agent, TokenKind::Dns] {
            self.replace(kind, token.clone());
        }
    }

    /// For requests without a token.
    pub fn default(&self) -> Credential {
        self.of_kind(TokenKind::Default)
    }

    /// For the agent's own node.
    pub fn agent(&self) -> Credential {
        self.or_default(TokenKind::Agent)
    }

    /// For services and checks from configuration files that have no token. Anonymous if the default token applies.
    pub fn registration(&self) -> Credential {
        self.of_kind(TokenKind::Registration)
    }

    /// Picks the token that registers a service or check: its `own`, else the registration token if it is `of_file`,
    /// else the default token.
    pub(crate) fn to_register(&self, own: &Credential, of_file: bool) -> Credential {
        let given = if own.is_anonymous() && of_file { self.registration() } else { own.clone() };
        if given.is_anonymous() { self.default() } else { given }
    }

    /// Whether this is the agent recovery token.
    pub fn is_recovery(&self, token: &Credential) -> bool {
        let recovery = self.of_kind(TokenKind::Recovery);
        !recovery.is_anonymous() && verify_slices_are_equal(recovery.secret.as_bytes(), token.secret.as_bytes()).is_ok()
    }

    /// For replication from the primary datacenter.
    pub fn replication(&self) -> Credential {
        self.of_kind(TokenKind::Replication)
    }

    /// For DNS.
    pub fn dns(&self) -> Credential {
        self.or_default(TokenKind::Dns)
    }

    /// Logs that ACLs removed results from a DNS response, which the resolver sees only as NXDOMAIN.
    pub fn report_dns_denial(&self) {
        let mut warned_at = self.dns_warned_at.lock();
        if warned_at.is_none_or(|at| at.elapsed() >= DNS_WARNING_INTERVAL) {
            *warned_at = Some(Instant::now());
            tracing::warn!(
                has_token = !self.dns().is_anonymous(),
                "ACLs hide results from DNS queries, which then return NXDOMAIN: set acl.tokens.dns to a token from \
                 `lictor acl token create -templated-policy builtin/dns`"
            );
        }
    }

    fn of_kind(&self, kind: TokenKind) -> Credential {
        Credential::clone(&self.active[kind as usize].load())
    }

    fn or_default(&self, kind: TokenKind) -> Credential {
        let own = self.of_kind(kind);
        if own.is_anonymous() { self.default() } else { own }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn persisted_token_survives_reload_and_others_follow_configuration() {
        let flags = lictor_config::Flags {
            fragments: vec![
                "bind_addr = \"127.0.0.1\"\ndata_dir = \"/data\"\nnode_name = \"n1\"".into(),
                "acl { tokens { default = \"one\" config_file_service_registration = \"files\" } }".into(),
            ],
            ..lictor_config::Flags::default()
        };
        let config = Config::load(&flags, &lictor_config::Host::default()).unwrap();
        let tokens = AgentTokens::of(&config);
        assert_eq!(tokens.registration().secret, "files");
        tokens.keep(TokenKind::Default, Credential::new("kept"));
        tokens.replace(TokenKind::Dns, Credential::new("until the next reload"));
        tokens.set(&config);
        let secrets = [tokens.default(), tokens.agent(), tokens.dns()].map(|token| token.secret);
        assert_eq!(secrets, ["kept"; 3], "unset tokens follow the current default token");
        assert_eq!(tokens.persisted(), BTreeMap::from([("default".to_owned(), "kept".to_owned())]));
        assert_eq!(TokenKind::named("acl_agent_token"), Some(TokenKind::Agent));
        assert_eq!(TokenKind::named("other"), None);
    }
}
