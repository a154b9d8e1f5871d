//! What a proxy is started with.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use lictor_runtime::{Clock, Resolver, Rng};
use lictor_types::ServiceName;
use lictor_types::name::NameError;
use lictor_types::service::Upstream;

/// Settings of a standalone proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProxySettings {
    /// The application's service name.
    pub service: ServiceName,
    /// The inbound listen address and the application's address; `None` for an outbound-only proxy.
    pub inbound: Option<(SocketAddr, SocketAddr)>,
    /// The application's upstreams.
    pub upstreams: Vec<UpstreamSpec>,
}

/// The Unix sockets that replace local addresses of [`ProxySettings`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct UnixSockets {
    /// Where the application listens.
    pub application: Option<PathBuf>,
    /// Where the application dials an upstream, and that file's mode, by the upstream's index.
    pub upstreams: BTreeMap<usize, (PathBuf, Option<u32>)>,
}

/// The external dependencies of a proxy.
#[derive(Clone)]
#[non_exhaustive]
pub struct ProxyDeps {
    /// Wall time.
    pub clock: Arc<dyn Clock>,
    /// Randomness.
    pub rng: Arc<dyn Rng>,
    /// The DNS resolver.
    pub resolver: Resolver,
}

/// A service that the application calls.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpstreamSpec {
    /// Its name.
    pub service: ServiceName,
    /// The upstream's datacenter; `None` for the local one.
    pub datacenter: Option<String>,
    /// Where the application dials it.
    pub local: SocketAddr,
}

/// An invalid setting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// The value has no port.
    #[error("{0:?} is not NAME:PORT: there is no colon; expected for example web:8080")]
    NoColon(String),
    /// The port is invalid.
    #[error("{text:?} is not NAME:PORT: {port:?} is not a number from 1 to 65535")]
    Port {
        /// The complete value.
        text: String,
        /// The invalid port.
        port: String,
    },
    /// The service name is invalid.
    #[error("{text:?} is not NAME:PORT: {source}")]
    Name {
        /// The complete value.
        text: String,
        /// What is wrong with the name.
        source: NameError,
    },
    /// The name is not valid in a SPIFFE ID.
    #[error("name {0:?} is not valid in a certificate: use only letters, digits, dots, hyphens and underscores")]
    Identity(String),
    /// There are more services than ports.
    #[error("no inbound port left for {0:?}: use a lower first port or fewer services")]
    NoInboundPort(String),
    /// The check's path is invalid.
    #[error("{0:?} is not NAME:/PATH, for example web:/healthz")]
    CheckPath(String),
    /// A check refers to an undefined service.
    #[error("check refers to unknown service {0:?}: define it with -service")]
    CheckOfNothing(String),
    /// A name or port is duplicated.
    #[error("{what} {value} is given twice")]
    Twice {
        /// The kind of value.
        what: &'static str,
        /// The value.
        value: String,
    },
    /// A required setting is missing.
    #[error("{0}")]
    Missing(&'static str),
    /// A plaintext listener would be reachable from outside the pod.
    #[error(
        "the {what} address {address} is not on loopback: the listener is unencrypted and uses the pod's ACL token"
    )]
    NotLoopback {
        /// The listener: HTTP or DNS.
        what: &'static str,
        /// The address.
        address: SocketAddr,
    },
}

impl ProxyDeps {
    /// Bundles the dependencies.
    pub fn new(clock: Arc<dyn Clock>, rng: Arc<dyn Rng>, resolver: Resolver) -> Self {
        Self { clock, rng, resolver }
    }
}

impl UpstreamSpec {
    /// Parses `api:9090`, or `api:9090:dc2` for a remote datacenter. The application dials that port on 127.0.0.1.
    ///
    /// # Errors
    /// `text` is not `NAME:PORT` or `NAME:PORT:DATACENTER`.
    pub fn parse(text: &str) -> Result<Self, SettingsError> {
        let (here, datacenter) = match text.rsplit_once(':') {
            Some((here, datacenter)) if here.contains(':') => (here, Some(datacenter.to_ascii_lowercase())),
            _ => (text, None),
        };
        let (service, port) = name_and_port(here)?;
        Ok(Self { service, datacenter, local: SocketAddr::from((Ipv4Addr::LOCALHOST, port)) })
    }

    /// The upstream as a proxy registration lists it.
    pub fn to_catalog(&self) -> Upstream {
        Upstream {
            destination_type: "service".into(),
            datacenter: self.datacenter.clone().unwrap_or_default(),
            local_bind_address: self.local.ip().to_string(),
            local_bind_port: self.local.port(),
            ..Upstream::new(self.service.to_string())
        }
    }
}

impl fmt::Display for UpstreamSpec {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.datacenter {
            Some(datacenter) => write!(formatter, "{} of {datacenter}", self.service),
            None => self.service.fmt(formatter),
        }
    }
}

/// Parses `web:8080`.
///
/// # Errors
/// `text` is not `NAME:PORT`.
pub fn name_and_port(text: &str) -> Result<(ServiceName, u16), SettingsError> {
    let (name, port) = text.rsplit_once(':').ok_or_else(|| SettingsError::NoColon(text.into()))?;
    let port = match port.parse() {
        Ok(port) if port > 0 => port,
        _ => return Err(SettingsError::Port { text: text.into(), port: port.into() }),
    };
    let name = name.parse().map_err(|source| SettingsError::Name { text: text.into(), source })?;
    Ok((name, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_service_error_names_value_and_cause() {
        for (text, expected_error) in [
            ("web", "there is no colon"),
            ("web:http", "\"http\" is not a number"),
            ("web:0", "from 1 to 65535"),
            ("web:65536", "from 1 to 65535"),
            (":8080", "must not be empty"),
        ] {
            let error = UpstreamSpec::parse(text).unwrap_err().to_string();
            assert!(error.contains(expected_error) && error.contains(text), "{text}: {error}");
        }
    }
}
