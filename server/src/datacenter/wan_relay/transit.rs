//! What a server does for the servers of other datacenters: forwards their relayed messages, serves the ones that come
//! home, and serves their `?dc=` requests.
//!
//! Invariants
//! - A message is forwarded only to the datacenter in its sender's certificate, to an address from the WAN pool.
//! - A server without a direct path to its leader rejects these requests at once, so that the sender tries another.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use lictor_rpc::connection::RpcError;
use lictor_rpc::datacenter::no_path;
use lictor_rpc::relay::{Delivered, Hop, RelayRequest, RelayResponse};
use lictor_runtime::PeerIdentity;
use lictor_types::error::ErrorKind;
use lictor_types::rpc::{Operation, Request, RequestBody, Response};
use lictor_types::{ApiError, Credential};
use tokio::time::timeout;

use super::envelope::{Call, ExchangeKey, Reply, Time};
use super::{Path, is_relayed, is_stale, unknown_outcome};
use crate::datacenter::ServerDatacenter;

/// Home servers to which one probe is offered: all of the largest recommended cluster.
const HOMES_MAX: usize = 7;

impl ServerDatacenter {
    /// Handles a message of the relay.
    pub(crate) async fn serve_relay(&self, peer: PeerIdentity, request: RelayRequest) -> RelayResponse {
        let PeerIdentity::ServerElsewhere { datacenter: sender } = peer else {
            return Err(ApiError::permission_denied("only the servers of another datacenter may relay requests"));
        };
        if !self.wan_relay.is_enabled {
            return Err(ApiError::failed("this server does not relay requests (enable_wan_relay = false)"));
        }
        let RelayRequest { salt, sealed, hop } = request;
        match hop {
            Hop::Outbound { home, timeout_millis } => {
                let request = RelayRequest { salt, sealed, hop: Hop::Home };
                self.forward_home(&sender, home.as_deref(), request, Duration::from_millis(timeout_millis)).await
            }
            Hop::Home => {
                let key = ExchangeKey::new(&self.seal, &self.settings.datacenter, &salt)?;
                let reply = self.serve_at_home(key.open_call(&sealed)?).await?;
                Ok(Delivered { home: String::new(), sealed: key.seal_reply(&reply)? })
            }
        }
    }

    /// Forwards a message to the server `home` of `datacenter`, or to several, and returns the first success.
    async fn forward_home(
        &self,
        datacenter: &str,
        home: Option<&str>,
        request: RelayRequest,
        limit: Duration,
    ) -> RelayResponse {
        let neighbors = self.remote_datacenters.neighbors();
        let neighbor = neighbors.iter().find(|it| it.name.eq_ignore_ascii_case(datacenter)).ok_or_else(no_path)?;
        let _permit = neighbor.forwarding.try_acquire().map_err(|_| {
            ApiError::new(ErrorKind::Unavailable, format!("too many concurrent relayed requests of {datacenter}"))
        })?;
        self.wan_relay.forwarded.increment();
        let mut homes: Vec<_> =
            neighbor.servers.iter().filter(|it| home.is_none_or(|home| home == it.address)).collect();
        homes.sort_by_key(|server| !server.answers);
        let mut calls = FuturesUnordered::new();
        for server in homes.into_iter().take(HOMES_MAX) {
            let call = neighbor.pool.relay(&server.address, request.clone(), limit);
            calls.push(async move {
                let delivered = call.await.map_err(RpcError::into_refusal)??;
                Ok(Delivered { home: server.address.clone(), ..delivered })
            });
        }
        let mut last = Err(ApiError::failed(format!("the WAN pool has no such server of {datacenter}")));
        while last.is_err()
            && let Some(response) = calls.next().await
        {
            last = response;
        }
        last
    }

    async fn serve_at_home(&self, call: Call) -> Result<Reply, ApiError> {
        if !matches!(*self.wan_relay.path.borrow(), Path::Direct) {
            return Err(ApiError::no_leader());
        }
        let Call::Request(credential, body, expires) = call else {
            self.operate_direct(&Credential::anonymous(), Operation::ReadIndex).await?;
            return Ok(Reply::Time(self.relay_time()));
        };
        // The leader remembers a request id for a limited time, and the datacenter in between may have stalled for longer.
        let now = self.relay_time();
        if expires.clock_id != now.clock_id || expires.millis <= now.millis {
            return Err(ApiError::new(ErrorKind::Unavailable, "the relayed request has expired"));
        }
        let limit = Duration::from_millis(expires.millis - now.millis);
        let served = timeout(limit, self.serve_remote(Request::new(credential, *body))).await;
        Ok(Reply::Response(Box::new(served.unwrap_or_else(|_| Response::Refused(unknown_outcome())))))
    }

    fn relay_time(&self) -> Time {
        let clock_id = *self.wan_relay.clock_id.get_or_init(|| self.nonce());
        Time { clock_id, millis: 0 }.after(self.wan_relay.started.elapsed())
    }

    /// Serves a request that came over the WAN, without the relay.
    pub(crate) async fn serve_remote(&self, request: Request) -> Response {
        self.server_metrics.requests.increment();
        self.serve_unless_cut_off(&request.credential, request.body).await.unwrap_or_else(|error| {
            self.server_metrics.request_errors.increment();
            Response::Refused(error)
        })
    }

    /// Holding the request here would use up the sender's hold time, while another server may have a leader.
    async fn serve_unless_cut_off(&self, credential: &Credential, body: RequestBody) -> Result<Response, ApiError> {
        let (is_blocking, is_stale) = (!body.wait().is_zero(), is_stale(&body));
        let needs_current_state = match &body {
            // Without a leader, gossip delivers it.
            RequestBody::Operate(Operation::FireEvent(_)) => false,
            RequestBody::Operate(operation) => is_relayed(operation),
            _ => is_blocking || !is_stale,
        };
        if !needs_current_state {
            return self.serve_here(credential, body, false).await;
        }
        // A query that can wait moves only when a route proves that the state changes without this server.
        let is_over = |path: &Path, can_wait: bool| match path {
            Path::Direct => false,
            Path::Lost(_) => !can_wait,
            Path::Relayed(_) => true,
        };
        if is_over(&self.wan_relay.path.borrow(), is_stale) {
            return Err(ApiError::no_leader());
        }
        let is_read = matches!(body, RequestBody::Read(_));
        tokio::select! {
            biased;
            served = self.serve_here(credential, body, false) => served,
            () = self.wan_relay.until(|path| is_over(path, is_blocking)) => {
                Err(if is_read { ApiError::no_leader() } else { unknown_outcome() })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use lictor_types::command::KvCommand;
    use lictor_types::rpc::WriteRequest;
    use lictor_types::{Command, KvVerb};

    use super::*;

    fn remote() -> PeerIdentity {
        PeerIdentity::ServerElsewhere { datacenter: "dc9".into() }
    }

    /// Delivers a call as the second hop does.
    async fn deliver(home: &ServerDatacenter, peer: PeerIdentity, call: &Call) -> Result<Reply, ApiError> {
        let key = ExchangeKey::new(&home.seal, &home.settings.datacenter, &[1; 16]).unwrap();
        let request = RelayRequest { salt: [1; 16], sealed: key.seal_call(call).unwrap(), hop: Hop::Home };
        key.open_reply(&home.serve_relay(peer, request).await?.sealed)
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_write_applies_once_and_is_rejected_after_its_deadline() {
        let server = crate::testing::server().await;
        let home = &server.datacenter;
        let Ok(Reply::Time(time)) = deliver(home, remote(), &Call::Probe).await else { panic!("the probe failed") };
        let write = |expires| {
            let command = Command::Kv(KvCommand { verb: KvVerb::Set, key: "a".into(), value: vec![1], flags: 0 });
            let body = RequestBody::Write(Box::new(WriteRequest { request_id: [2; 16], command }));
            Call::Request(Credential::anonymous(), Box::new(body), expires)
        };
        let (hold, expired) = (home.settings.hold, "the relayed request has expired");
        let first = deliver(home, remote(), &write(time.after(hold))).await.unwrap();
        assert!(matches!(&first, Reply::Response(it) if matches!(**it, Response::Written(_))), "{first:?}");
        assert_eq!(deliver(home, remote(), &write(time.after(hold))).await, Ok(first));
        let of_another_process = Time { clock_id: [0; 16], ..time.after(hold) };
        assert_eq!(deliver(home, remote(), &write(of_another_process)).await.unwrap_err().text, expired);
        tokio::time::advance(hold).await;
        assert_eq!(deliver(home, remote(), &write(time.after(hold))).await.unwrap_err().text, expired);
    }

    #[tokio::test(start_paused = true)]
    async fn only_servers_of_known_datacenters_may_relay() {
        let server = crate::testing::server().await;
        for peer in [PeerIdentity::Server, PeerIdentity::Client { node: "a".into() }, PeerIdentity::Anonymous] {
            assert_eq!(deliver(&server.datacenter, peer, &Call::Probe).await.unwrap_err().status(), 403);
        }
        let hop = Hop::Outbound { home: Some("server-0:8300".into()), timeout_millis: 1_000 };
        let outbound = RelayRequest { salt: [1; 16], sealed: Vec::new(), hop };
        assert_eq!(server.datacenter.serve_relay(remote(), outbound).await, Err(no_path()));
    }
}
