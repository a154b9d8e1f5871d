//! The client of a datacenter's servers: HTTPS with the datacenter's CA and management token.
//!
//! ```text
//! Pool ─credentials─> Servers ─┬─ get, put, delete: pooled connections, with failover
//!                              └─ at(ordinal): one chosen server, on a new connection
//! ```
//!
//! Invariants
//! - Every request has a timeout.
//! - A write that a server has responded to is never sent again, whatever the status.

mod config_entries;
mod connection;
mod error;
mod own_token;
mod pool;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::Method;
use lictor_types::token::ANONYMOUS_SECRET;
use serde::de::DeserializeOwned;
use serde_json::Value;

pub(crate) use self::connection::{Connection, Connector, Credentials, Https, Query, Request, Response, User, decode};
pub(crate) use self::error::ServerError;
pub(crate) use self::pool::{Pool, is_bootstrapped, is_writable};
use crate::k8s::names::Names;

/// How a controller's requests time out and fail over.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestPolicy {
    /// Timeout of one request to one server, including the connect.
    pub timeout: Duration,
    pub failover: Failover,
}

/// What follows when a server does not respond, or fails a read with a 5xx status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failover {
    /// The request is repeated on each other server. Only for writes that are idempotent or check-and-set.
    Repeat,
    /// The request fails, and the next one goes to the next server. For a caller that tracks what the servers store,
    /// and must read it again after a write with an unknown result.
    NextRequest,
}

/// The servers of one datacenter, with the credentials for them.
pub(crate) struct Servers {
    connector: Arc<dyn Connector>,
    names: Names,
    credentials: Credentials,
    replicas: i32,
    policy: RequestPolicy,
    /// Whom all writes are for.
    user: User,
    /// By ordinal.
    connections: Mutex<BTreeMap<i32, Arc<dyn Connection>>>,
    /// The ordinal that the next request goes to first.
    preferred: AtomicI32,
    is_token_rejected: AtomicBool,
}

/// One chosen server. Each request opens a connection, so it shows the server's current address and certificate.
#[derive(Clone, Copy)]
pub(crate) struct Server<'a> {
    servers: &'a Servers,
    ordinal: i32,
}

impl RequestPolicy {
    /// For small requests that are safe to repeat.
    pub(crate) const DEFAULT: Self = Self { timeout: Duration::from_secs(3), failover: Failover::Repeat };
}

impl Servers {
    /// Nothing is dialled yet.
    pub(crate) fn new(
        connector: Arc<dyn Connector>,
        names: Names,
        credentials: Credentials,
        replicas: i32,
        policy: RequestPolicy,
    ) -> Self {
        let (connections, preferred, is_token_rejected) = Default::default();
        Self {
            connector,
            names,
            credentials,
            replicas: replicas.max(1),
            policy,
            user: User::default(),
            connections,
            preferred,
            is_token_rejected,
        }
    }

    /// Names `user` in every write.
    pub(crate) fn for_user(self, user: User) -> Self {
        Self { user, ..self }
    }

    pub(crate) fn names(&self) -> &Names {
        &self.names
    }

    pub(crate) fn token(&self) -> &str {
        &self.credentials.token
    }

    /// The same servers, for requests with another token.
    pub(crate) fn with_token(&self, token: &str) -> Self {
        let is_management = self.credentials.is_management && token == self.credentials.token;
        self.with(Credentials { token: token.to_owned(), is_management, ..self.credentials.clone() })
    }

    /// The same servers, for requests that need no token.
    pub(crate) fn anonymous(&self) -> Self {
        self.with_token(ANONYMOUS_SECRET)
    }

    /// The same servers, for a client that trusts only `ca_pem`.
    pub(crate) fn with_ca(&self, ca_pem: &str) -> Self {
        self.with(Credentials { ca_pem: ca_pem.to_owned(), ..self.credentials.clone() })
    }

    /// The server with this ordinal, for requests that must not fail over.
    pub(crate) fn at(&self, ordinal: i32) -> Server<'_> {
        Server { servers: self, ordinal }
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str, query: Query<'_>) -> Result<T, ServerError> {
        decode(path, &self.send(Request::get(path, query)).await?.body)
    }

    pub(crate) async fn put(&self, path: &str, query: Query<'_>, body: &Value) -> Result<Value, ServerError> {
        decode(path, &self.send(Request::put(path, query, body.to_string())).await?.body)
    }

    /// Returns false if a check-and-set failed.
    pub(crate) async fn delete(&self, path: &str, query: Query<'_>) -> Result<bool, ServerError> {
        Ok(self.send(Request::new(Method::DELETE, path, query)).await?.body.trim_ascii() != b"false")
    }

    /// Sends `request` to the server that responded last, and fails over as the policy says.
    pub(crate) async fn send(&self, request: Request<'_>) -> Result<Response, ServerError> {
        let first = self.preferred.load(Ordering::Relaxed);
        let mut failure = String::new();
        for ordinal in (first..self.replicas).chain(0..first) {
            let error = match self.exchange(self.pooled(ordinal), &request).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            if error.status() == Some(403) {
                self.is_token_rejected.store(true, Ordering::Relaxed);
            }
            if error.status().is_some_and(|status| status < 500) {
                return Err(error);
            }
            // Consul's API reports a refused write as 500. For a read it means that this server has no leader.
            let is_refused_write = error.status().is_some() && request.method != Method::GET;
            if is_refused_write && self.policy.failover == Failover::Repeat {
                return Err(error);
            }
            self.preferred.store((ordinal + 1) % self.replicas, Ordering::Relaxed);
            if self.policy.failover == Failover::NextRequest {
                return Err(error);
            }
            tracing::debug!(%error, server = self.names.pod(ordinal), "request failed; trying the next server");
            failure = error.to_string();
        }
        Err(ServerError::Unavailable(failure))
    }

    fn with(&self, credentials: Credentials) -> Self {
        Self::new(self.connector.clone(), self.names.clone(), credentials, self.replicas, self.policy)
            .for_user(self.user.clone())
    }

    fn pooled(&self, ordinal: i32) -> Result<Arc<dyn Connection>, ServerError> {
        let mut connections = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(connection) = connections.get(&ordinal) {
            return Ok(connection.clone());
        }
        let connection = self.connect(ordinal)?;
        connections.insert(ordinal, connection.clone());
        Ok(connection)
    }

    fn connect(&self, ordinal: i32) -> Result<Arc<dyn Connection>, ServerError> {
        Ok(self.connector.connect(&self.names, ordinal, &self.credentials)?)
    }

    async fn exchange(
        &self,
        connection: Result<Arc<dyn Connection>, ServerError>,
        request: &Request<'_>,
    ) -> Result<Response, ServerError> {
        let (connection, limit) = (connection?, self.policy.timeout + request.wait);
        let query = if request.method == Method::GET { request.query.to_vec() } else { self.user.query(request.query) };
        let request = &Request { query: &query, ..request.clone() };
        Ok(tokio::time::timeout(limit, connection.send(request)).await.map_err(|_| ServerError::TimedOut(limit))??)
    }
}

/// Each method returns the JSON response, which is `null` if the body is empty.
impl Server<'_> {
    pub(crate) async fn get(self, path: &str) -> Result<Value, ServerError> {
        self.query(Method::GET, path, &[]).await
    }

    /// Sends a request without a body.
    pub(crate) async fn query(self, method: Method, path: &str, query: Query<'_>) -> Result<Value, ServerError> {
        self.exchange(Request::new(method, path, query)).await
    }

    /// Sends a request without query parameters.
    pub(crate) async fn send(self, method: Method, path: &str, body: Value) -> Result<Value, ServerError> {
        let body = if body.is_null() { Bytes::new() } else { body.to_string().into() };
        self.exchange(Request { body, ..Request::new(method, path, &[]) }).await
    }

    async fn exchange(self, request: Request<'_>) -> Result<Value, ServerError> {
        decode(request.path, &self.servers.exchange(self.servers.connect(self.ordinal), &request).await?.body)
    }
}
