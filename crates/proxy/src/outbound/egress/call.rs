//! One connection that leaves the cluster.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use lictor_route_table::egress::{Connection, Greeting, Lookup, Mode, Selected, Verdict};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::{EgressGuard, Outside, greeting};
use crate::http::exchange::{Client, Outcome};
use crate::http::failure::Failure;
use crate::io::socket;
use crate::io::stream::Stream;
use crate::outbound::{ConnectError, Dialer};
use crate::telemetry::{FailureCause, Rejection, count};

/// How long a connection to an address that no rule allows may take to name its host.
const GREETING_TIMEOUT: Duration = Duration::from_secs(1);
/// How often an open connection prolongs the lookups of its address.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(30 * 60);

const MESH_ONLY: &str =
    "the mesh config entry sets meshDestinationsOnly, and no admin namespace enforces an EgressPolicy";

/// A connection of the application that has not been dialled yet.
#[non_exhaustive]
pub struct EgressCall(Box<Call>);

struct Call {
    guard: Arc<EgressGuard>,
    outside: Arc<dyn Outside>,
    /// Whether `meshDestinationsOnly` applies to it.
    needs_admin: bool,
    /// What the application has dialled, until the host's own address replaces it.
    address: SocketAddr,
    lookups: Vec<Lookup>,
    greeting: Greeting,
    /// The bytes that the site has received while the greeting was incomplete.
    forwarded_bytes: u64,
}

/// Why a connection is not carried, or no longer.
enum Stop {
    Denied,
    Unreachable(io::Error),
    /// An end has failed before the greeting, or the proxy stops.
    Broken,
}

impl EgressCall {
    /// With `needs_admin`, only an enforced policy of an admin namespace allows it.
    pub fn new(guard: Arc<EgressGuard>, dialled: SocketAddr, outside: Box<dyn Outside>, needs_admin: bool) -> Self {
        let lookups = guard.lookups_at(dialled.ip());
        let greeting = Greeting::Nameless;
        let outside = outside.into();

        Self(Box::new(Call { guard, outside, needs_admin, address: dialled, lookups, greeting, forwarded_bytes: 0 }))
    }

    /// Proxies a connection that [`Dialer::admit`] has accepted, until it ends or the proxy stops.
    pub(in crate::outbound) async fn proxy(self, dialer: &Dialer, application: TcpStream, caller: SocketAddr) {
        let Self(mut call) = self;
        let mut application = Stream::from(application);
        let dialled = call.address;
        let began = Instant::now();

        let connected = tokio::select! {
            biased;
            () = dialer.tasks.stopping() => return,
            // Boxed, so that an open connection does not hold its memory.
            connected = Box::pin(call.connect(dialer, &mut application)) => connected,
        };
        let (bytes, failure) = match connected {
            Ok(remote) => call.relay(dialer, &mut application, remote, caller).await,
            Err(stop) => ((0, 0), call.report(dialer, caller, stop)),
        };

        if let Some(log) = &*call.guard.access_log.load() {
            let mut client = Client::between(caller, dialled, dialer.tls.clock(), &dialer.rng);
            if let Greeting::Host(host) = &call.greeting {
                client.server_name = Some(host.clone());
            }

            let upstream = (call.destination().into(), call.address.to_string().into());
            let mut outcome = Outcome::of_bytes(call.forwarded_bytes + bytes.0, bytes.1, upstream);
            outcome.failure = failure;
            log.write(&outcome.record(&client, None, began.elapsed()));
        }
    }
}

impl Call {
    fn facts(&self) -> Connection<'_> {
        Connection::new(self.address, &self.lookups, &self.greeting)
    }

    fn destination(&self) -> String {
        self.guard.policies().destination(self.facts())
    }

    fn verdict(&self, policies: &Selected) -> Verdict {
        if self.needs_admin && !policies.is_enforced_by_admin() {
            return Verdict::Denied;
        }

        policies.decide(self.facts(), Mode::Enforce)
    }

    /// Dials the site, and returns once the greeting is known and allowed. The greeting's last bytes are not sent yet.
    async fn connect(&mut self, dialer: &Dialer, application: &mut Stream) -> Result<Stream, Stop> {
        if self.verdict(&self.guard.policies()) != Verdict::Allowed {
            return self.connect_by_greeting(dialer, application).await;
        }

        // At once, because the site may be the first to send.
        let mut remote = Stream::from(self.outside.dial(self.address).await.map_err(Stop::Unreachable)?);
        count(&dialer.counters.plaintext);
        self.mark_used();

        let mut forwarded = Vec::new();
        let greeting = tokio::select! {
            biased;
            greeting = watch_greeting(application, &mut remote, &mut forwarded) => greeting.map_err(|_| Stop::Broken),
            () = self.until_denied() => Err(Stop::Denied),
        };
        self.forwarded_bytes = forwarded.len() as u64;

        let allowed = greeting.and_then(|greeting| {
            self.greeting = greeting;
            // The policies may have changed since the address was dialled, and no longer allow it.
            if self.verdict(&self.guard.policies()) == Verdict::Allowed { Ok(()) } else { Err(Stop::Denied) }
        });
        if allowed.is_err() {
            socket::reset_on_drop(remote.socket());
        }
        allowed.map(|()| remote)
    }

    /// For an address that no rule allows: dials the host that the client names, so a forged name leads only there.
    async fn connect_by_greeting(&mut self, dialer: &Dialer, application: &mut Stream) -> Result<Stream, Stop> {
        self.greeting = timeout(GREETING_TIMEOUT, read_greeting(application)).await.unwrap_or(Greeting::Nameless);
        let policies = self.guard.policies();
        let host = match &self.greeting {
            Greeting::Host(host) if self.verdict(&policies) != Verdict::Denied => host,
            _ => return Err(Stop::Denied),
        };

        let resolved = self.outside.resolve(host).await.map_err(Stop::Unreachable)?;
        let lookups = vec![Lookup::new(host)];
        let is_allowed = |address: &SocketAddr| {
            let connection = Connection::new(*address, &lookups, &self.greeting);
            self.outside.contains(address.ip()) && policies.decide(connection, Mode::Enforce) == Verdict::Allowed
        };
        let addresses = resolved.into_iter().map(|ip| SocketAddr::new(ip, self.address.port()));
        let mut addresses = Vec::from_iter(addresses.filter(is_allowed));
        if addresses.is_empty() {
            let message = "its addresses are local, inside the cluster, or outside the allowed networks";
            return Err(Stop::Unreachable(io::Error::new(io::ErrorKind::PermissionDenied, message)));
        }

        // The application's own choice comes first, and then its address family.
        addresses.sort_by_key(|address| (*address != self.address, address.is_ipv4() != self.address.is_ipv4()));
        let outside = &self.outside;
        let dial = |address| async move { Ok((address, outside.dial(address).await?)) };
        let (address, remote) = socket::first_of(&addresses, dial).await.map_err(Stop::Unreachable)?;

        if address != self.address && self.guard.log.admit(self.address) {
            tracing::info!(dialled = %self.address, %address, host, "connected to the address of the stated host");
        }

        count(&dialer.counters.plaintext);
        self.address = address;
        self.lookups = lookups;
        Ok(remote.into())
    }

    /// Copies bytes until both sides have closed, a policy denies the connection or the proxy stops.
    async fn relay(
        &self,
        dialer: &Dialer,
        application: &mut Stream,
        mut remote: Stream,
        caller: SocketAddr,
    ) -> ((u64, u64), Option<Failure>) {
        let mut connection = dialer.edge_of_host(self.destination()).open_tcp(Some(self.address));
        connection.count_sent(self.forwarded_bytes, &dialer.counters.traffic);

        if self.audit(dialer, caller) {
            connection.mark_audited();
        }

        let mut is_denied = false;
        let (_, bytes) = {
            let cut = pin!(async {
                tokio::select! {
                    () = dialer.tasks.stopping() => {}
                    () = self.until_denied() => is_denied = true,
                }
            });
            dialer.relay_open(application, &mut remote, connection, None, cut).await
        };

        self.mark_used();
        (bytes, if is_denied { self.report(dialer, caller, Stop::Denied) } else { None })
    }

    /// Logs the connection if only audit mode allows it, and returns whether that is so.
    fn audit(&self, dialer: &Dialer, caller: SocketAddr) -> bool {
        let policies = self.guard.policies();
        let verdict = policies.decide(self.facts(), Mode::Audit);

        if verdict != Verdict::Allowed && self.guard.log.admit(self.address) {
            match (verdict, &self.greeting) {
                (Verdict::AllowedAtHost, Greeting::Host(host)) => self.audit_address(dialer, caller, host.clone()),
                _ => log_audited(caller, self.address, &policies.explain(self.facts(), Mode::Audit)),
            }
        }
        verdict == Verdict::Denied
    }

    /// Reports the address if enforcing would replace it with that of `host`. The connection does not wait for this.
    fn audit_address(&self, dialer: &Dialer, caller: SocketAddr, host: String) {
        let address = self.address;
        let outside = Arc::clone(&self.outside);
        let edge = dialer.edge_of_host(address.to_string());

        dialer.tasks.spawn(async move {
            if !outside.resolve(&host).await.is_ok_and(|resolved| resolved.contains(&address.ip())) {
                edge.open_tcp(Some(address)).mark_audited();
                log_audited(caller, address, &format!("enforcing would send it to {host}, which has another address"));
            }
        });
    }

    /// Completes once the policies deny the connection. Until then it prevents the expiry of its lookups.
    async fn until_denied(&self) {
        let mut changes = self.guard.policies.subscribe();
        loop {
            // `AllowedAtHost` passes: the client may have cached the address, and enforcing must not cut its call.
            if self.verdict(&changes.borrow_and_update()) == Verdict::Denied {
                return;
            }

            tokio::select! {
                changed = changes.changed() => if changed.is_err() {
                    return pending().await;
                },
                () = sleep(RENEWAL_INTERVAL), if !self.lookups.is_empty() => self.mark_used(),
            }
        }
    }

    fn mark_used(&self) {
        if !self.lookups.is_empty() {
            self.guard.addresses.lock().mark_used(self.address.ip(), &self.lookups);
        }
    }

    /// Counts and logs why the connection stops. Returns the failure for the access log.
    fn report(&self, dialer: &Dialer, caller: SocketAddr, stop: Stop) -> Option<Failure> {
        let address = self.address;
        let destination = self.destination();
        let edge = dialer.edge_of_host(destination.clone());

        match stop {
            Stop::Denied => {
                let policies = self.guard.policies();
                let reason = match self.needs_admin && !policies.is_enforced_by_admin() {
                    true => MESH_ONLY.to_owned(),
                    false => policies.explain(self.facts(), Mode::Enforce),
                };

                count(&dialer.counters.denied);
                edge.deny(&address);
                dialer.record(None, Some(address), FailureCause::Denied, &reason);
                tracing::warn!(%caller, %address, reason, "denied a connection that leaves the cluster");
                Some(Failure::Denied)
            }
            Stop::Unreachable(source) => {
                let error = ConnectError::Unreachable { tries: 1, address: destination, source };

                edge.reject(Rejection::Unreachable, &address);
                dialer.report_without_edge(caller, None, Some(address), &error);
                Some(Failure::Connect)
            }
            Stop::Broken => {
                edge.open_tcp(Some(address)).count_sent(self.forwarded_bytes, &dialer.counters.traffic);
                None
            }
        }
    }
}

fn log_audited(caller: SocketAddr, address: SocketAddr, reason: &str) {
    tracing::info!(%caller, %address, reason, "audit mode allows a connection that leaves the cluster");
}

/// Waits for the complete greeting, which stays in `application`.
async fn read_greeting(application: &mut Stream) -> Greeting {
    loop {
        if let Some(greeting) = greeting::parse(application.peeked()) {
            return greeting;
        }
        if !application.peek_more().await.unwrap_or(false) {
            return Greeting::Nameless;
        }
    }
}

/// Reads the greeting without delaying any byte. An incomplete one is sent on and added to `forwarded`: no site acts on
/// it, and it may be another protocol's complete message. The bytes that complete it stay in `application`.
async fn watch_greeting(
    application: &mut Stream,
    remote: &mut Stream,
    forwarded: &mut Vec<u8>,
) -> io::Result<Greeting> {
    loop {
        let is_client_sending = tokio::select! {
            biased;
            has_more = application.peek_more() => has_more?,
            // No HTTP/1 or TLS server sends before it has the greeting, except to reject it.
            has_more = remote.peek_more() => has_more.map(|_| false)?,
        };
        if !is_client_sending {
            return Ok(Greeting::Nameless);
        }

        let greeting = match forwarded.is_empty() {
            true => greeting::parse(application.peeked()),
            false => greeting::parse(&[forwarded.as_slice(), application.peeked()].concat()),
        };
        if let Some(greeting) = greeting {
            return Ok(greeting);
        }

        let part = std::mem::take(application.peeked_mut());
        remote.write_all(&part).await?;
        forwarded.extend_from_slice(&part);
    }
}
