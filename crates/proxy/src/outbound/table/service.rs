//! Routes on a Kubernetes Service, as one caller sees them.
//!
//! Invariants
//! - Routes in the caller's namespace replace all others of their port. Those for other callers are not compiled.
//! - A connection never outlives the routes of its port and gets 404 for that: it keeps the last table that had them,
//!   and closes between two requests.

use std::collections::BTreeMap;
use std::future::ready;
use std::net::SocketAddr;
use std::sync::Arc;

use lictor_route_table::{self as model, Row};
use lictor_runtime::transport::Boxed;
use lictor_types::route_table::Scope;
use tokio::net::TcpStream;
use tokio::sync::watch;

use super::{RouteContext, RouteTable};
use crate::head::Head;
use crate::http::exchange::{Client, RequestPolicy};
use crate::http::response;
use crate::http::server::{Handler, Incoming, Responding};
use crate::io::stream::Stream;
use crate::outbound::http::admit;
use crate::outbound::route::is_stream;

/// The routes of one Service.
pub struct ServiceRoutes {
    context: Arc<RouteContext>,
    /// The caller's.
    namespace: String,
    /// `None` until the first rows.
    state: watch::Sender<Option<State>>,
}

struct State {
    table: Arc<RouteTable>,
    ports: BTreeMap<u16, Port>,
}

#[derive(Clone, PartialEq, Eq)]
struct Port {
    listener: String,
    is_stream: bool,
}

/// A port of a Service that has routes for the caller.
pub struct RoutedPort {
    table: Arc<RouteTable>,
    port: Port,
    state: watch::Receiver<Option<State>>,
}

impl ServiceRoutes {
    /// No routes yet, for a caller in `namespace`.
    pub fn new(context: Arc<RouteContext>, namespace: String) -> Self {
        Self { context, namespace, state: watch::Sender::new(None) }
    }

    /// Follows the rows of `scope` until dropped.
    pub fn follow(&self, scope: Scope) -> Boxed<'_, ()> {
        Box::pin(async move {
            let (watcher, mut failures) = (&self.context.watcher, 0_u32);
            let mut follower = loop {
                match watcher.follow_scope(scope.clone()) {
                    Some(follower) => break follower,
                    None if failures == 0 => {
                        tracing::warn!(%scope, "no update stream for the routes of a Service; retrying")
                    }
                    None => {}
                }
                watcher.pause_before_retry(failures).await;
                failures = failures.saturating_add(1);
            };
            let mut rows = BTreeMap::new();
            loop {
                let changes = follower.next().await;
                let changed = changes.changed.into_iter().filter_map(|(name, value)| {
                    let row = decode(&scope, &name, &value)?;
                    Some((name, Some(row)))
                });
                self.apply(&mut rows, changed.chain(changes.deleted.into_iter().map(|name| (name, None))).collect());
            }
        })
    }

    /// Waits for the first rows.
    pub async fn loaded(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.state.subscribe().wait_for(Option::is_some).await;
    }

    /// Waits until `port` has routes.
    pub async fn until_routed(&self, port: u16) {
        // As above.
        let _ = self.state.subscribe().wait_for(|it| it.as_ref().is_some_and(|it| it.ports.contains_key(&port))).await;
    }

    /// The routes of `port`, if it has any.
    pub fn port(&self, port: u16) -> Option<RoutedPort> {
        let current = self.state.borrow();
        let State { table, ports } = current.as_ref()?;
        Some(RoutedPort { table: Arc::clone(table), port: ports.get(&port)?.clone(), state: self.state.subscribe() })
    }

    /// Applies `changes` to `rows`, which are all rows so far, and to the table.
    pub(super) fn apply(&self, rows: &mut BTreeMap<String, Row>, mut changes: Vec<(String, Option<Row>)>) {
        for (name, row) in &mut changes {
            row.take_if(|row| matches!(row, Row::Route(route) if !self.may_apply(route)));
            match row {
                Some(row) => rows.insert(name.clone(), row.clone()),
                None => rows.remove(name),
            };
        }
        let ports = self.ports(rows);
        let keeps_ports = |state: &&State| state.ports.iter().all(|(number, port)| ports.get(number) == Some(port));
        let current = self.state.borrow().as_ref().filter(keeps_ports).map(|it| Arc::clone(&it.table));
        let table = match current {
            Some(table) => {
                table.apply(changes);
                table
            }
            None => {
                let table = RouteTable::new(Arc::clone(&self.context));
                table.replace(rows.values().cloned().collect());
                table
            }
        };
        self.state.send_replace(Some(State { table, ports }));
    }

    fn may_apply(&self, route: &model::Route) -> bool {
        route.attachments.iter().any(|it| it.listener.split_once('/').is_none_or(|(_, of)| of == self.namespace))
    }

    fn ports(&self, rows: &BTreeMap<String, Row>) -> BTreeMap<u16, Port> {
        let mut ports = BTreeMap::new();
        for route in rows.values().filter_map(|row| if let Row::Route(route) = row { Some(route) } else { None }) {
            for model::Attachment { listener, .. } in &route.attachments {
                let (number, consumer) =
                    listener.split_once('/').map_or((&**listener, None), |(it, of)| (it, Some(of)));
                let Ok(number) = number.parse() else { continue };
                if consumer.map_or(!ports.contains_key(&number), |it| it == self.namespace) {
                    ports.insert(number, Port { listener: listener.clone(), is_stream: is_stream(route.kind) });
                }
            }
        }
        ports
    }
}

/// A backend that this release cannot read becomes an invalid one. Another such row keeps its previous version.
fn decode(scope: &Scope, name: &str, value: &[u8]) -> Option<Row> {
    Row::decode(name, value).map(Some).unwrap_or_else(|error| {
        tracing::error!(%scope, row = name, %error, "failed to read a row of the route table");
        let mut backend = model::Backend::default();
        backend.id = name.strip_prefix(Row::BACKEND_PREFIX)?.into();
        Some(Row::Backend(backend))
    })
}

impl RoutedPort {
    /// Proxies the application's connection to `dialled`. After `withdrawn`, an HTTP connection takes no new request.
    pub fn proxy(
        self,
        application: TcpStream,
        (caller, dialled): (SocketAddr, SocketAddr),
        withdrawn: Boxed<'static, ()>,
    ) -> Boxed<'static, ()> {
        Box::pin(async move {
            let (table, mut state) = (Arc::clone(&self.table), self.state.clone());
            let (dialer, context) = (table.dialer(), &table.context);
            let Some(_permit) = dialer.admit(&application, None) else { return };
            let (application, client) =
                (Stream::from(application), Client::between(caller, dialled, dialer.tls.clock(), &dialer.rng));
            if self.port.is_stream {
                let relaying = table.relay(&self.port.listener, application, client, context.access_log.load_full());
                return tokio::select! {
                    () = dialer.tasks.stopping() => {}
                    () = relaying => {}
                };
            }
            let own = Arc::clone(&table);
            let closing = Box::pin(async move {
                tokio::select! {
                    () = withdrawn => {}
                    _ = state.wait_for(|it| it.as_ref().is_none_or(|it| !Arc::ptr_eq(&it.table, &own))) => {}
                }
            });
            let edge = Arc::clone(context.local_edge());
            dialer.serve_http(Arc::new(self), (application, Arc::new(client)), edge, Some(closing)).await;
        })
    }
}

impl Handler for RoutedPort {
    fn handle(self: Arc<Self>, mut head: Head, body: Incoming, client: Arc<Client>) -> Responding {
        let log = self.table.context.access_log.load_full();
        let Err(failure) = admit(&mut head, &client) else {
            return self.table.respond(&self.port.listener, head, body, client, log);
        };
        let exchange = self.table.dialer().begin(head, client, RequestPolicy { log, ..RequestPolicy::default() });
        Box::pin(ready(response::or_refuse(self.table.refuse(&exchange, failure))))
    }
}
