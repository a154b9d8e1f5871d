//! Sends authorized requests to the local application, on pooled connections.

use std::sync::Arc;
use std::time::Duration;

use lictor_proxy_config::Protocol;
use lictor_runtime::Tasks;
use tokio::time::timeout;

use super::addresses::{ApplicationAddresses, Reach};
use super::failures::InboundCall;
use super::listener::Inbound;
use super::terminating::External;
use crate::head::{Head, Response};
use crate::http::exchange::{Client, Exchange};
use crate::http::failure::Failure;
use crate::http::message::Hop;
use crate::http::pool::{Connection, Pool};
use crate::http::response::ResponseBody;
use crate::http::server::Incoming;
use crate::telemetry::Counters;

/// One port of the local application, with its pooled connections.
pub(crate) struct Application {
    addresses: ApplicationAddresses,
    /// Replaces `addresses` in a terminating gateway.
    pub(super) external: Option<Arc<External>>,
    port: u16,
    pub(super) counters: Arc<Counters>,
    names: (Arc<str>, Arc<str>),
    pool: Arc<Pool>,
    pub(super) tasks: Tasks,
}

impl Application {
    /// The `port` of the application behind `inbound`. `tasks` owns the pool's HTTP/2 connections.
    pub(crate) fn at(inbound: &Inbound, port: u16, tasks: &Tasks) -> Arc<Self> {
        Arc::new(Self {
            addresses: inbound.application.clone(),
            external: inbound.external.clone(),
            port,
            counters: Arc::clone(&inbound.counters),
            names: Self::names(inbound.application_name(port)),
            pool: Pool::per_caller(),
            tasks: tasks.clone(),
        })
    }

    /// Envoy's cluster name and the address, for access logs.
    pub(crate) fn names(address: String) -> (Arc<str>, Arc<str>) {
        ("local_app".into(), address.into())
    }

    /// Sends an admitted request to the application, with the head `edited` if there is one.
    pub(super) async fn respond(
        &self,
        exchange: Arc<Exchange>,
        edited: Option<&Head>,
        body: Incoming,
        protocol: Protocol,
        connect_timeout: Duration,
    ) -> Response<ResponseBody> {
        // A terminating gateway's service may change its address, and then has another name and pool.
        let external_pool = self.external.as_ref().map(|external| external.pool());
        let pool = external_pool.as_ref().unwrap_or(&self.pool);
        exchange.outcome().upstream = Some(match &self.external {
            Some(external) => Self::names(external.name()),
            None => self.names.clone(),
        });

        let hop = Hop::of(protocol, &exchange.head);
        let is_https = self.external.as_ref().is_some_and(|external| external.has_tls());
        let client = Arc::clone(&exchange.client);
        let connect = |pool| Box::pin(self.connect(pool, &client, hop, connect_timeout)) as _;

        pool.respond(exchange, edited, body, hop, is_https, &connect).await
    }

    async fn connect(
        &self,
        pool: Arc<Pool>,
        client: &Arc<Client>,
        hop: Hop,
        limit: Duration,
    ) -> Result<Connection, Failure> {
        let dial = Box::pin(async {
            match &self.external {
                Some(external) => external.dial(Some(hop), limit).await,
                None => self.addresses.dial(self.port, Reach::All, limit).await.map(Into::into),
            }
        });

        let error = match timeout(limit, pool.connect(hop, client, dial, &self.tasks)).await {
            Ok(Ok(connection)) => return Ok(connection),
            Ok(Err(error)) => error,
            Err(_elapsed) => std::io::ErrorKind::TimedOut.into(),
        };

        self.call(client).report_unreachable(&error);
        Err(Failure::Connect)
    }

    pub(super) fn call<'a>(&'a self, client: &'a Client) -> InboundCall<'a> {
        let identity = client.identity.as_ref();

        InboundCall { counters: &self.counters, caller: client.remote, identity, port: self.port }
    }
}
