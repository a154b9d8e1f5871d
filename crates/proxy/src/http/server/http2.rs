//! Serves the streams of an HTTP/2 connection, each in its own task.
//!
//! It uses h2 itself: hyper's server cannot send an interim response.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::Fuse;
use h2::server::SendResponse;
use h2::{Ping, PingPong, Reason, RecvStream, SendStream};
use hyper::Request;
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::CONTENT_LENGTH;
use tokio::time::timeout;

use super::abandoned::Sink;
use super::downstream::Downstream;
use super::path_aliases::PathAliases;
use super::protocol_errors::ProtocolErrors;
use super::pseudo_headers::PseudoHeaders;
use super::watchdog::{Alarm, OpenStream, Watchdog};
use super::{
    CONNECTION_WINDOW, Closing, HEAD_TIMEOUT, HTTP2_PREFACE, Incoming, RESET_STREAMS_MAX, Responding, SEND_BUFFER,
    Server,
};
use crate::head::Response;
use crate::http::batch::Batch;
use crate::http::exchange::Client;
use crate::http::failure::Failure;
use crate::http::http1::TOO_LARGE;
use crate::http::http2_body::{Arrivals, Http2Body};
use crate::http::message::Refused;
use crate::http::response::{BodyError, ResponseBody};
use crate::http::send_backlog::SendBacklog;
use crate::http::window::{self, Credit, H2_WINDOW, Reminder, Rewriter, edge_window};
use crate::io::socket;
use crate::telemetry::metrics::count;
use crate::telemetry::span::spawn_stream;

/// The body of a request.
pub(crate) struct Reader {
    body: Http2Body,
    /// An upload may outlive its response, and its connection is not idle meanwhile.
    _open: Option<Arc<OpenStream>>,
    sink: Option<Sink>,
}

/// A response in progress.
struct Reply {
    sender: SendResponse<Bytes>,
    client: Arc<Client>,
    open: Option<Arc<OpenStream>>,
}

impl Server {
    pub(super) async fn http2(&self, mut io: Downstream, closing: &mut Closing<'_>) {
        // HTTP/2 marks the end of each message itself, so a truncated one cannot look complete.
        socket::end_on_drop(io.stream.socket());
        let is_at_edge = self.client.is_at_edge();
        // A relay on this host may stand between a gateway and a distant client.
        let arrivals = Arrivals::new(!is_at_edge && window::is_local(&io.stream));
        let aliases = Arc::new(PathAliases::default());
        let limits = &self.client.limits;
        let header_list_max = self.head_max.max(limits.header_list);
        let pseudo_headers = PseudoHeaders::new(Arc::clone(&aliases), header_list_max);
        io.filter = Some(Box::new((pseudo_headers, ProtocolErrors::default())));
        let watchdog = self.client.idle_timeout.map(Watchdog::new);

        let mut builder = h2::server::Builder::new();
        builder.initial_window_size(H2_WINDOW);
        builder.initial_connection_window_size(if is_at_edge {
            edge_window(limits.streams)
        } else {
            CONNECTION_WINDOW
        });
        builder.max_concurrent_streams(limits.streams).max_send_buffer_size(SEND_BUFFER);
        builder.max_header_list_size(header_list_max as u32);
        builder.max_pending_accept_reset_streams(limits.pending_resets);
        builder.max_local_error_reset_streams(limits.provoked_resets).max_concurrent_reset_streams(RESET_STREAMS_MAX);
        // Small frames do not stay in h2, and its budget would count those that cross a reset for the connection's life.
        builder.data_frame_budget(usize::MAX);

        let (io, batch) = Batch::pair(io, HTTP2_PREFACE.len(), arrivals.clone());
        let io = Rewriter::for_server(io, arrivals.windows());
        let next_alarm = |is_closing| watchdog.as_ref().map_or_else(Fuse::terminated, |it| it.alarm(is_closing).fuse());
        let serving = pin!(async {
            let handshake = Box::pin(timeout(HEAD_TIMEOUT, builder.handshake(io)));
            let mut connection = handshake.await?.map_err(io::Error::other)?;
            let mut alarms = next_alarm(false);
            let mut reminder = Reminder::default();
            let mut pings = None;
            loop {
                let accepting = poll_fn(|cx| {
                    while let Poll::Ready(accepted) = connection.poll_accept(cx)? {
                        let Some(stream) = accepted else { return Poll::Ready(Ok::<_, h2::Error>(())) };
                        let open = watchdog.as_ref().map(Watchdog::open_stream);
                        self.begin_stream(stream, &aliases, &arrivals, open);
                    }
                    aliases.trim();

                    if reminder.poll_due(arrivals.windows(), cx) {
                        // Only now, because h2 then looks for a ping in each of its polls.
                        pings = pings.take().or_else(|| connection.ping_pong());
                        send_ping(pings.as_mut(), cx);
                    }
                    Poll::Pending
                });
                tokio::select! {
                    biased;
                    ended = accepting => break ended.map_err(io::Error::other),
                    () = &mut *closing => {}
                    alarm = &mut alarms => match alarm {
                        Alarm::Idle | Alarm::ManyResets => alarms = next_alarm(true),
                        Alarm::Unresponsive => break Err(io::ErrorKind::TimedOut.into()),
                        Alarm::Flooded => break Err(self.report_flood()),
                    },
                }
                connection.graceful_shutdown();
            }
        });
        if let Err(error) = batch.drive(serving).await.and_then(|ended| ended) {
            tracing::debug!(client = %self.client.remote, %error, "HTTP/2 connection failed");
        }
        if arrivals.windows().is_exceeded() {
            count(&self.counters.http2_protocol_errors);
        }
    }

    fn begin_stream(
        &self,
        (request, sender): (Request<RecvStream>, SendResponse<Bytes>),
        aliases: &PathAliases,
        arrivals: &Arrivals,
        open: Option<Arc<OpenStream>>,
    ) {
        let (mut head, stream) = request.into_parts();
        if let Err(failure) = aliases.restore(&mut head.uri) {
            head.extensions.insert(Refused(failure));
        }

        let headers: usize = head.headers.iter().map(|(name, it)| name.as_str().len() + it.len()).sum();
        if headers + head.uri.path_and_query().map_or(0, |it| it.as_str().len()) > self.head_max {
            head.extensions.insert(Refused(TOO_LARGE));
        }
        let body = if stream.is_end_stream() {
            Incoming::Complete(Bytes::new())
        } else {
            let credit = Credit::open(arrivals.windows(), stream.stream_id().into());
            let body = Http2Body::new(stream, credit, &head.headers, None, arrivals).discarding_on_reset();
            let sink = Sink::for_body(&body, &self.tasks);
            Incoming::Http2(Reader { body, _open: open.clone(), sink })
        };
        let responding = Arc::clone(&self.handler).handle(head.into(), body, Arc::clone(&self.client));
        let mut reply = Reply { sender, client: Arc::clone(&self.client), open };
        spawn_stream(&self.tasks, async move {
            if let Err(error) = reply.send(responding).await {
                // Without effect on a stream that the client has reset.
                reply.sender.send_reset(error.reason().unwrap_or(Reason::INTERNAL_ERROR));
            }
        });
    }

    fn report_flood(&self) -> io::Error {
        const CAUSE: Failure = Failure::BadRequest("too many requests were cancelled as soon as they were sent");
        count(&self.counters.http2_protocol_errors);
        if let Some(suppressed) = CAUSE.take_turn() {
            tracing::warn!(cause = %CAUSE, client = %self.client.remote, suppressed, "proxy ended an HTTP/2 connection");
        }
        io::Error::other(CAUSE)
    }
}

/// Sends a ping, unless the client has yet to acknowledge the last one.
fn send_ping(pings: Option<&mut PingPong>, cx: &mut Context<'_>) {
    let Some(pings) = pings else { return };

    // h2 sends no ping until the last acknowledgement has been taken. Either call also fails once the connection closes.
    let _ = pings.poll_pong(cx);
    let _ = pings.send_ping(Ping::opaque());
}

impl Reply {
    async fn send(&mut self, mut responding: Responding) -> Result<(), h2::Error> {
        let (mut stream, mut body) = poll_fn(|cx| self.poll_head(&mut responding, cx)).await?;
        drop(responding);
        let (mut is_complete, mut backlog) = (body.is_end_stream(), SendBacklog::default());
        while !is_complete {
            let frame = poll_fn(|cx| match stream.poll_reset(cx)? {
                Poll::Ready(reason) => Poll::Ready(Err(h2::Error::from(reason))),
                Poll::Pending => {
                    Pin::new(&mut body).poll_frame(cx).map_err(|error| error.reason().into()).map(Option::transpose)
                }
            });
            let data = match frame.await?.map(Frame::into_data) {
                Some(Ok(data)) => data,
                Some(Err(last)) => {
                    stream.reserve_capacity(0);
                    return stream.send_trailers(last.into_trailers().unwrap_or_default());
                }
                None => return stream.send_data(Bytes::new(), true),
            };
            // h2 reserves the rest when it gets the data. Reserving more would starve other streams.
            stream.reserve_capacity(data.len().min(1));
            if !data.is_empty() && (stream.capacity() == 0 || backlog.may_be_full()) {
                self.wait_for_room(&mut stream, &mut backlog).await?;
            }
            is_complete = body.is_end_stream();
            stream.send_data(backlog.add(data), is_complete)?;
        }
        Ok(())
    }

    /// Sends the handler's interim responses, and then its final head.
    fn poll_head(
        &mut self,
        responding: &mut Responding,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(SendStream<Bytes>, ResponseBody), h2::Error>> {
        let polled = responding.as_mut().poll(cx);
        while let Some(head) = self.client.activity.next_interim() {
            // A closed stream shows below, once its part of the queue is empty.
            let _ = self.sender.send_informational(head.into());
        }
        let Poll::Ready(response) = polled else {
            return self.sender.poll_reset(cx)?.map(|reason| Err(reason.into()));
        };
        self.open.iter().for_each(|open| open.mark_responded());
        let Response { mut head, body } = response?;
        if let Some(length) = body.size_hint().exact().filter(|_| !body.is_end_stream()) {
            head.headers.insert_default(CONTENT_LENGTH, || length.into());
        }
        let stream = self.sender.send_response(head.into(), body.is_end_stream())?;
        Poll::Ready(Ok((stream, body)))
    }

    /// Fails if the stream closes, or if a client that must make progress does not read.
    async fn wait_for_room(&self, stream: &mut SendStream<Bytes>, backlog: &mut SendBacklog) -> Result<(), h2::Error> {
        let opening = poll_fn(|cx| {
            while stream.capacity() == 0 {
                ready!(stream.poll_capacity(cx)).ok_or(Reason::CANCEL)??;
            }

            match backlog.poll_ready(cx) {
                Poll::Ready(()) => Poll::Ready(Ok(())),
                Poll::Pending => stream.poll_reset(cx)?.map(|reason| Err(reason.into())),
            }
        });
        match &self.client.limits.timeouts {
            Some(timeouts) => Box::pin(timeout(timeouts.stall, opening)).await.map_err(|_| Reason::CANCEL)?,
            None => opening.await,
        }
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        if let Some(sink) = self.sink.take() {
            sink.take_over(&self.body);
        }
    }
}

impl Reader {
    pub(super) fn poll_frame(&mut self, cx: &Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        self.body.poll_frame(cx).map_err(|error| match error.reason() {
            // Passed on, this code would let the server take the body for complete.
            Some(Reason::NO_ERROR) => Failure::Reset.into(),
            _ => BodyError::Peer(error),
        })
    }

    pub(super) fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    pub(super) fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
