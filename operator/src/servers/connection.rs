//! Requests to one server, and the HTTPS connections that carry them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Method;
use lictor_client::{Client, ClientError, ClientSettings};
use lictor_runtime::transport::Boxed;
use lictor_types::history::{UNSYNCED_POLICY_PARAMETER, USER_PARAMETER};
use serde::Deserialize;
use serde_json::Value;

use super::ServerError;
use super::own_token::{self, WithOwnToken};
use crate::k8s::names::{HTTPS_PORT, Names};

/// Query parameters.
pub(crate) type Query<'a> = &'a [(&'a str, &'a str)];

/// What the servers and the operator authenticate each other with.
#[derive(Clone, Default)]
pub(crate) struct Credentials {
    /// Certificate of the server CA.
    pub ca_pem: String,
    /// The secret of an ACL token.
    pub token: String,
    /// Whether that is the datacenter's management token, from which the operator's own follows.
    pub is_management: bool,
}

/// The Kubernetes user for whom the operator writes, if any. The servers record it in their history.
#[derive(Clone, Debug, Default)]
pub(crate) struct User(pub Option<String>);

/// One request to the HTTP API.
#[derive(Clone)]
pub(crate) struct Request<'a> {
    pub method: Method,
    pub path: &'a str,
    pub query: Query<'a>,
    /// JSON, or empty.
    pub body: Bytes,
    /// How long a blocking query may wait. It extends the timeout.
    pub wait: Duration,
}

/// A successful response.
#[derive(Debug)]
pub(crate) struct Response {
    pub body: Bytes,
    /// `X-Consul-Index` of a read; otherwise 0.
    pub index: u64,
}

/// Creates connections to servers. Tests use a fake.
pub(crate) trait Connector: Send + Sync {
    /// Dials at the first request, and again after a failure.
    fn connect(
        &self,
        names: &Names,
        ordinal: i32,
        credentials: &Credentials,
    ) -> Result<Arc<dyn Connection>, ClientError>;
}

/// The HTTP API of one server.
pub(crate) trait Connection: Send + Sync {
    fn send<'a>(&'a self, request: &'a Request<'a>) -> Boxed<'a, Result<Response, ClientError>>;
}

/// Connects to real servers.
pub(crate) struct Https;

impl User {
    /// `query` with the parameter that names the user.
    pub(crate) fn query<'a>(&'a self, query: Query<'a>) -> Vec<(&'a str, &'a str)> {
        query.iter().copied().chain(self.0.as_deref().map(|user| (USER_PARAMETER, user))).collect()
    }
}

impl<'a> Request<'a> {
    /// A request without a body.
    pub(crate) fn new(method: Method, path: &'a str, query: Query<'a>) -> Self {
        Self { method, path, query, body: Bytes::new(), wait: Duration::ZERO }
    }

    pub(crate) fn get(path: &'a str, query: Query<'a>) -> Self {
        Self::new(Method::GET, path, query)
    }

    pub(crate) fn put(path: &'a str, query: Query<'a>, json: String) -> Self {
        Self { body: json.into(), ..Self::new(Method::PUT, path, query) }
    }
}

/// Decodes the JSON body of a request to `path`. An empty body is `null`.
pub(crate) fn decode<'a, T: Deserialize<'a>>(path: &str, body: &'a [u8]) -> Result<T, ServerError> {
    serde_json::from_slice(if body.is_empty() { b"null" } else { body })
        .map_err(|error| ServerError::Decode { path: path.to_owned(), reason: error.to_string() })
}

impl Connector for Https {
    fn connect(
        &self,
        names: &Names,
        ordinal: i32,
        credentials: &Credentials,
    ) -> Result<Arc<dyn Connection>, ClientError> {
        let client = |token: &str| {
            let settings = ClientSettings {
                address: format!("https://{}:{HTTPS_PORT}", names.pod_host(ordinal)),
                ca_pem: Some(credentials.ca_pem.clone()),
                token: Some(token.to_owned()),
                ..ClientSettings::default()
            };
            // After a restore, the operator must read the policy that the servers withhold, in order to correct it.
            Client::new(settings)
                .map(|client| Arc::new(client.with_parameter(UNSYNCED_POLICY_PARAMETER, "true".into())))
        };
        if !credentials.is_management {
            return Ok(client(&credentials.token)?);
        }

        let secret = own_token::secret(&credentials.token);
        Ok(Arc::new(WithOwnToken { management: client(&credentials.token)?, own: client(&secret)?, secret }))
    }
}

impl Connection for Client {
    fn send<'a>(&'a self, request: &'a Request<'a>) -> Boxed<'a, Result<Response, ClientError>> {
        let Request { method, path, query, body, .. } = request;
        // The client takes the body of a POST or DELETE only as a value.
        let json = move || {
            decode::<Value>(path, body).map_err(|_| ClientError::Settings(format!("the body for {path} is not JSON")))
        };
        Box::pin(async move {
            let body = match *method {
                Method::PUT => self.put_bytes(path, query, body.clone()).await?,
                Method::POST => self.post_json(path, query, &json()?).await?,
                Method::DELETE if body.is_empty() => self.delete(path, query).await?,
                Method::DELETE => self.delete_json(path, query, &json()?).await?,
                _ => return self.get_bytes(path, query).await.map(|(body, meta)| Response { body, index: meta.index }),
            };
            Ok(Response { body, index: 0 })
        })
    }
}
