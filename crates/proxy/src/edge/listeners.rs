//! The listeners of one port, and the choice among them by SNI or `Host`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lictor_route_table::{self as row, Header, ListenerProtocol};
use lictor_runtime::Cidr;

use super::ListenerFailure;
use super::client_check::ClientCheck;
use super::tls::{Termination, Terminator, Verifiers};
use crate::telemetry::access_log::AccessLog;

/// The default for a connection without a request: longer than the 60 s after which common load balancers close it.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// Why a listener does not serve.
#[derive(Debug, thiserror::Error)]
pub(super) enum ListenerError {
    #[error("its protocol is unknown; upgrade this gateway")]
    UnknownProtocol,
    #[error("its protocol cannot share port {0} with that of an earlier listener; use another port")]
    ProtocolConflict(u16),
    #[error("an earlier listener on port {0} has the same hostname; use another port or hostname")]
    HostnameConflict(u16),
    #[error("none of its certificates {0:?} is loaded; check their Secrets")]
    NoCertificate(Vec<String>),
    #[error("the CA certificates for its clients are invalid: {0}")]
    ClientRoots(String),
    #[error("its TLS settings are invalid: {0}")]
    Tls(#[from] rustls::Error),
    #[error("{0}")]
    Bind(String),
}

/// What applies to every listener.
pub(super) struct Settings {
    pub(super) proxy_protocol: bool,
    pub(super) is_proxy_header_optional: bool,
    pub(super) upgrades: Vec<String>,
    pub(super) idle_timeout: Duration,
    pub(super) trusted_proxies: Vec<Cidr>,
    pub(super) log: Option<Arc<AccessLog>>,
}

/// How the connections of a port begin. Listeners can share a port only if they agree on it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    Http,
    Tls,
    Tcp,
}

/// The listeners of one port.
pub(super) struct Listeners {
    pub(super) transport: Transport,
    pub(super) settings: Arc<Settings>,
    by_hostname: ByHostname<Arc<Listener>>,
}

/// Listeners by their hostname. Unlike among routes, only the most specific one counts.
pub(super) struct ByHostname<T> {
    exact: BTreeMap<String, T>,
    /// By what follows the `*`, which is empty for the listener without a hostname.
    by_suffix: BTreeMap<String, T>,
}

/// One listener.
pub(super) struct Listener {
    pub(super) name: String,
    pub(super) mode: Mode,
}

/// What a listener does with a connection.
pub(super) enum Mode {
    Http,
    Https(Termination),
    Passthrough,
    Terminate(Termination),
    Tcp,
    /// Refuses it, because the listener is closed, or its TLS settings are invalid.
    Broken,
}

impl Settings {
    pub(super) fn of(header: &Header, log: Option<Arc<AccessLog>>) -> Self {
        let parse = |range: &String| {
            range.parse::<Cidr>().inspect_err(|error| tracing::warn!(%error, "ignoring an invalid trusted proxy")).ok()
        };
        let trusted_proxies = header.trusted_proxies.iter().filter_map(parse).collect();
        Self {
            proxy_protocol: header.proxy_protocol,
            is_proxy_header_optional: header.is_proxy_header_optional,
            upgrades: header.upgrades.clone(),
            idle_timeout: header.idle_timeout.unwrap_or(IDLE_TIMEOUT),
            trusted_proxies,
            log,
        }
    }
}

impl Listeners {
    /// The ports of `header` on which a listener serves, and the listeners that do not.
    pub(super) fn by_port(
        header: &Header,
        settings: &Arc<Settings>,
        terminator: &Terminator,
    ) -> (BTreeMap<u16, Self>, Vec<ListenerFailure>) {
        let (mut ports, mut failures, mut verifiers) = (BTreeMap::new(), Vec::new(), Verifiers::default());
        for listener in &header.listeners {
            let terminate = || terminator.termination(listener, header.requires_tls13, &mut verifiers);
            let added = Mode::of(listener.protocol, terminate).and_then(|(transport, mode)| {
                let port = ports.entry(listener.port).or_insert_with(|| Self::new(transport, Arc::clone(settings)));
                port.add(listener, transport, if listener.is_closed { Ok(Mode::Broken) } else { mode })
            });
            failures.extend(added.err().map(|cause| ListenerFailure { listener: listener.name.clone(), cause }));
        }
        ports.retain(|_, port| port.serving().next().is_some());
        (ports, failures)
    }

    /// A port without listeners.
    pub(super) fn new(transport: Transport, settings: Arc<Settings>) -> Self {
        Self { transport, settings, by_hostname: ByHostname::new() }
    }

    /// The most specific listener for `name`, which is in lower case, and empty if the client has sent none.
    pub(super) fn select(&self, name: &str) -> Option<&Arc<Listener>> {
        self.by_hostname.select(name)
    }

    /// The listeners that are not broken.
    pub(super) fn serving(&self) -> impl Iterator<Item = &Arc<Listener>> {
        let ByHostname { exact, by_suffix } = &self.by_hostname;
        exact.values().chain(by_suffix.values()).filter(|it| !matches!(it.mode, Mode::Broken))
    }

    fn add(
        &mut self,
        listener: &row::Listener,
        transport: Transport,
        mode: Result<Mode, ListenerError>,
    ) -> Result<(), ListenerError> {
        if transport != self.transport {
            return Err(ListenerError::ProtocolConflict(listener.port));
        }
        let (mode, result) = mode.map_or_else(|error| (Mode::Broken, Err(error)), |mode| (mode, Ok(())));
        let is_first = self.by_hostname.insert(listener, Arc::new(Listener { name: listener.name.clone(), mode }));
        if is_first { result } else { Err(ListenerError::HostnameConflict(listener.port)) }
    }
}

impl<T> ByHostname<T> {
    pub(super) fn new() -> Self {
        Self { exact: BTreeMap::new(), by_suffix: BTreeMap::new() }
    }

    /// Adds `value` under the hostname of `listener`. Returns false, and changes nothing, if that is taken.
    pub(super) fn insert(&mut self, listener: &row::Listener, value: T) -> bool {
        let hostname = if listener.protocol == ListenerProtocol::Tcp { "" } else { listener.hostname.as_str() };
        let (names, key) = match hostname.strip_prefix('*') {
            None if !hostname.is_empty() => (&mut self.exact, hostname),
            suffix => (&mut self.by_suffix, suffix.unwrap_or_default()),
        };
        !names.contains_key(key) && names.insert(key.to_owned(), value).is_none()
    }

    /// The most specific entry for `name`, which is in lower case.
    pub(super) fn select(&self, name: &str) -> Option<&T> {
        let name = name.strip_suffix('.').unwrap_or(name);
        let suffixes = name.match_indices('.').filter(|(at, _)| *at > 0).map(|(at, _)| &name[at..]);
        self.exact.get(name).or_else(|| suffixes.chain([""]).find_map(|suffix| self.by_suffix.get(suffix)))
    }
}

impl Listener {
    /// Whether a connection that this listener has accepted can stay open under `current`. A new certificate does not
    /// matter to it.
    pub(super) fn continues_as(&self, current: &Self) -> bool {
        self.name == current.name
            && std::mem::discriminant(&self.mode) == std::mem::discriminant(&current.mode)
            && self.client_check() == current.client_check()
    }

    /// How the listener checks client certificates, if it does.
    pub(super) fn client_check(&self) -> Option<&Arc<ClientCheck>> {
        match &self.mode {
            Mode::Https(termination) | Mode::Terminate(termination) => termination.client_check.as_ref(),
            Mode::Http | Mode::Passthrough | Mode::Tcp | Mode::Broken => None,
        }
    }
}

impl Mode {
    /// The outer error leaves the listener's hostname to other listeners; the inner one does not.
    fn of(
        protocol: ListenerProtocol,
        terminate: impl FnOnce() -> Result<Termination, ListenerError>,
    ) -> Result<(Transport, Result<Self, ListenerError>), ListenerError> {
        Ok(match protocol {
            ListenerProtocol::Http => (Transport::Http, Ok(Self::Http)),
            ListenerProtocol::Https => (Transport::Tls, terminate().map(Self::Https)),
            ListenerProtocol::TlsPassthrough => (Transport::Tls, Ok(Self::Passthrough)),
            ListenerProtocol::TlsTerminate => (Transport::Tls, terminate().map(Self::Terminate)),
            ListenerProtocol::Tcp => (Transport::Tcp, Ok(Self::Tcp)),
            _ => return Err(ListenerError::UnknownProtocol),
        })
    }
}
