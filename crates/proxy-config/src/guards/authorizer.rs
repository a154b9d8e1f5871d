//! The `Config` of the extension `builtin/ext-authz`.

use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Settings;

/// Consul's default.
const TIMEOUT: Duration = Duration::from_secs(1);
const BODY_BYTES_MAX: u32 = 1024 * 1024;

/// A service that decides on each inbound request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Authorizer {
    /// Where it runs.
    pub target: AuthorizerTarget,
    /// Whether it speaks Envoy's gRPC protocol, instead of HTTP.
    pub is_grpc: bool,
    /// Of one decision.
    pub timeout: Duration,
    /// Replaces 403 if it fails.
    pub error_status: Option<u16>,
    /// How much of a body it receives. A larger one is rejected.
    pub body_bytes: u32,
    /// Fixed headers of each call to it.
    pub added_headers: Vec<(String, String)>,
    /// Precedes the request's path. This and the following fields are for HTTP.
    pub path_prefix: String,
    /// The request's headers that it receives.
    pub request_headers: HeaderNames,
    /// Its headers that replace the request's.
    pub replacing_headers: HeaderNames,
    /// Its headers that are added to the request's.
    pub appended_headers: HeaderNames,
    /// Its headers that a denied client receives; all if empty.
    pub denial_headers: HeaderNames,
    /// Its headers that an allowed client receives.
    pub success_headers: HeaderNames,
}

/// See [`Authorizer`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AuthorizerTarget {
    /// A mesh service.
    Service(String),
    /// Beside the proxy, in plain text.
    Loopback(SocketAddr),
}

/// Patterns for the names of headers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeaderNames(Vec<[String; 4]>);

impl HeaderNames {
    fn read(settings: &Settings<'_>, list: &str) -> Result<Self, &'static str> {
        let pattern = |row: Settings<'_>| match row.text("SafeRegex") {
            "" => Ok(["Exact", "Prefix", "Suffix", "Contains"].map(|key| row.text(key).to_ascii_lowercase())),
            _ => Err("matches headers by SafeRegex: use Exact, Prefix, Suffix or Contains"),
        };
        settings.rows(list).map(pattern).collect::<Result<_, _>>().map(Self)
    }

    /// Whether there is no pattern.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// `name` is in lower case.
    pub fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|[exact, prefix, suffix, part]| {
            name == exact
                || !prefix.is_empty() && name.starts_with(prefix)
                || !suffix.is_empty() && name.ends_with(suffix)
                || !part.is_empty() && name.contains(part)
        })
    }
}

impl Authorizer {
    /// The error completes "the extension".
    pub(super) fn read(config: &Settings<'_>) -> Result<Self, &'static str> {
        let (service, is_grpc) = match (config.within("GrpcService"), config.within("HttpService")) {
            (Some(service), None) => (service, true),
            (None, Some(service)) => (service, false),
            _ => return Err("needs either Config.GrpcService or Config.HttpService"),
        };
        let [target, request, response] = ["Target", "AuthorizationRequest", "AuthorizationResponse"]
            .map(|key| service.within(key).unwrap_or_default());
        let headers = service.rows("InitialMetadata").chain(request.rows("HeadersToAdd"));
        let authority = Some(("host", service.text("Authority"))).filter(|(_, value)| !value.is_empty());
        let headers = headers.map(|it| (it.text("Key"), it.text("Value"))).chain(authority);
        let body_bytes = config.within("WithRequestBody").and_then(|it| it.number("MaxRequestBytes"));
        let path_prefix = service.text("PathPrefix");
        if path_prefix.contains(['?', '#']) || !path_prefix.is_empty() && !path_prefix.starts_with('/') {
            return Err("needs a path that begins with a slash, without a query");
        }
        Ok(Self {
            target: AuthorizerTarget::read(&target)?,
            is_grpc,
            timeout: target.duration("Timeout").unwrap_or(TIMEOUT),
            error_status: config.port("StatusOnError").filter(|status| (400..600).contains(status)),
            body_bytes: body_bytes.unwrap_or_default().min(BODY_BYTES_MAX),
            added_headers: headers.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            path_prefix: path_prefix.to_owned(),
            request_headers: HeaderNames::read(&request, "AllowedHeaders")?,
            replacing_headers: HeaderNames::read(&response, "AllowedUpstreamHeaders")?,
            appended_headers: HeaderNames::read(&response, "AllowedUpstreamHeadersToAppend")?,
            denial_headers: HeaderNames::read(&response, "AllowedClientHeaders")?,
            success_headers: HeaderNames::read(&response, "AllowedClientHeadersOnSuccess")?,
        })
    }

    pub(super) fn is(&self, service: &str) -> bool {
        matches!(&self.target, AuthorizerTarget::Service(name) if name.eq_ignore_ascii_case(service))
    }
}

impl AuthorizerTarget {
    fn read(target: &Settings<'_>) -> Result<Self, &'static str> {
        let name = target.within("Service").map(|it| it.text("Name")).unwrap_or_default();
        let uri = target.text("URI");
        match uri.replacen("localhost:", "127.0.0.1:", 1).parse::<SocketAddr>() {
            Ok(address) if address.ip().is_loopback() && name.is_empty() => Ok(Self::Loopback(address)),
            _ if uri.is_empty() && !name.is_empty() => Ok(Self::Service(name.to_owned())),
            _ => Err("needs either a service or a port of localhost as its target"),
        }
    }
}
