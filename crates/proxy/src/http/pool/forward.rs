//! Forwards a request to the one server of a pool.

use std::borrow::Cow;
use std::sync::Arc;

use lictor_runtime::transport::Boxed;

use super::{Connection, Pool, RESENDS_MAX, SendErrorKind, UpstreamBody};
use crate::head::{Head, Response};
use crate::http::exchange::Exchange;
use crate::http::failure::Failure;
use crate::http::message::{self, Hop};
use crate::http::request_body::Replay;
use crate::http::response::{self, ResponseBody};
use crate::http::server::Incoming;

/// Establishes a connection for the pool that it is given.
type Connect<'a> = dyn Fn(Arc<Pool>) -> Boxed<'a, Result<Connection, Failure>> + Sync + 'a;

impl Pool {
    /// Sends the request of `exchange`, again if that is safe, and returns the response for the client.
    pub(crate) async fn respond(
        self: &Arc<Self>,
        exchange: Arc<Exchange>,
        edited: Option<&Head>,
        body: Incoming,
        hop: Hop,
        is_https: bool,
        connect: &Connect<'_>,
    ) -> Response<ResponseBody> {
        // A client that logs in per connection, as with NTLM, shares none.
        let private = exchange.client.private_pools.get(self, &exchange.head.headers);
        let pool = private.as_ref().unwrap_or(self);
        let head = edited.unwrap_or(&exchange.head);

        let mut interrupt = exchange.interrupt();
        let sent = tokio::select! {
            biased;
            failure = interrupt.wait() => Err(failure),
            sent = pool.send(&exchange, head, Replay::new(body, &exchange, hop, 0), hop, is_https, connect) => sent,
        };

        match sent {
            Ok(response) => response::proxied(exchange, response, interrupt, None).await,
            Err(failure) => response::local_reply(exchange, failure),
        }
    }

    async fn send(
        self: &Arc<Self>,
        exchange: &Arc<Exchange>,
        head: &Head,
        body: Replay,
        hop: Hop,
        is_https: bool,
        connect: &Connect<'_>,
    ) -> Result<(Response<UpstreamBody>, Connection), Failure> {
        let mut resends = 0;
        let mut was_delivered = false;
        let is_repeatable = exchange.head.method.is_idempotent() && body.is_empty();

        loop {
            let mut head = Cow::Borrowed(head);
            message::for_hop(&mut head, hop, is_https)?;

            // The server may be closing the other idle connections too.
            let pooled = if was_delivered { None } else { self.take(hop, &exchange.client, is_repeatable) };
            let mut connection = match pooled {
                Some(connection) => connection,
                // A request that has crashed the application must not be handed back for the next instance.
                None => connect(Arc::clone(self))
                    .await
                    .map_err(|failure| if was_delivered { Failure::Reset } else { failure })?,
            };

            let sent = match connection.send(head, body.attempt(hop), exchange).await {
                Ok(response) => return Ok((response, connection)),
                Err(sent) => sent,
            };
            tracing::debug!(error = ?sent.error, "request to the application failed");

            if resends == RESENDS_MAX || !sent.kind.allows_resend(&exchange.head.method) || !body.rewind() {
                return Err(sent.kind.failure(was_delivered));
            }
            resends += 1;
            was_delivered |= sent.kind != SendErrorKind::Unprocessed;
        }
    }
}
