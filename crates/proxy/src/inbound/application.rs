//! Sends authorized requests to the local application, on pooled connections.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use lictor_proxy_config::Protocol;
use lictor_runtime::Tasks;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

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
use crate::io::memory;
use crate::telemetry::Counters;

/// The most callers with connections of their own to one port. Further ones come from the pod's address.
const CALLERS_MAX: usize = 512;
/// How long a new connection waits for its first response before it counts as blocked by an idle one.
const BLOCKED_AFTER: Duration = Duration::from_millis(100);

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
    /// The same port as each caller reaches it, if the application sees its callers' addresses. All of them share this.
    callers: Arc<Mutex<BTreeMap<IpAddr, Weak<Self>>>>,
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
            callers: Arc::default(),
        })
    }

    /// The same port with connections that come from `caller`, or else `self`, whose connections all callers share.
    pub(super) fn for_caller(self: Arc<Self>, caller: IpAddr) -> Arc<Self> {
        let Some(addresses) = self.addresses.for_caller(caller) else { return self };
        let callers = Arc::clone(&self.callers);
        let mut callers = callers.lock();
        if let Some(existing) = callers.get(&caller).and_then(Weak::upgrade) {
            return existing;
        }

        callers.retain(|_, application| application.strong_count() > 0);
        if callers.len() >= CALLERS_MAX || memory::was_short() {
            return self;
        }

        let own = Arc::new(Self {
            addresses,
            external: None,
            port: self.port,
            counters: Arc::clone(&self.counters),
            names: self.names.clone(),
            pool: Pool::per_caller(),
            tasks: self.tasks.clone(),
            callers: Arc::clone(&self.callers),
        });
        callers.insert(caller, Arc::downgrade(&own));
        own
    }

    /// Closes the idle connections of other callers if a new one in `pool` has had no response after [`BLOCKED_AFTER`].
    /// A server with one thread accepts no connection while another is open.
    fn unblock(&self, pool: Arc<Pool>) {
        if self.callers.lock().is_empty() {
            return;
        }

        let callers = Arc::clone(&self.callers);
        self.tasks.spawn(async move {
            sleep(BLOCKED_AFTER).await;
            if !matches!(pool.counts(), [0, (1..)]) {
                return;
            }

            let others = Vec::from_iter(callers.lock().values().filter_map(Weak::upgrade));
            for other in others {
                other.pool.close_idle(BLOCKED_AFTER);
            }
        });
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

        let connected = timeout(limit, pool.connect(hop, client, dial, &self.tasks)).await;
        let error = match connected {
            Ok(Ok(connection)) => {
                if hop == Hop::Http1 {
                    self.unblock(pool);
                }
                return Ok(connection);
            }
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
