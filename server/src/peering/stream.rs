//! One open stream to a peer.
//!
//! Invariants
//! - Reading never waits for writing, so two sides with full windows cannot stall each other.
//! - Heartbeats and acknowledgements go out before the next resource.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use lictor_peering::PeeringState;
use lictor_peering::framing::Frame;
use lictor_peering::limits::{MESSAGE_BYTES_MAX, SERVICES_MAX};
use lictor_peering::names::excerpt;
use lictor_peering::wire::{self, Payload, Request, ResourceType, Response, StreamMessage, code};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::Peerings;
use super::exporter::Exporter;
use super::grpc::{Call, LINGER, Receiver, SILENCE_LIMIT, Sender, Status};
use super::importer::{self, ImportError};
use super::links::Link;
use super::rejections::Rejections;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(15);
/// Unsent acknowledgements. It covers every resource of a peer, which may send them all before it reads.
const ACKNOWLEDGEMENTS_MAX: usize = 3 * SERVICES_MAX;
/// The longest nonce or type that is echoed.
const ECHOED_BYTES_MAX: usize = 128;
/// A peer may send 10,000 messages or 8 MiB per second.
const MESSAGE_COST: Duration = Duration::from_micros(100);
const BYTE_COST: Duration = Duration::from_nanos(120);

struct OpenStream<'a> {
    peerings: &'a Peerings,
    link: &'a Link,
    /// What the peer has subscribed to.
    subscriptions: watch::Sender<BTreeSet<ResourceType>>,
    acknowledgements: mpsc::Sender<Request>,
    rejections: Mutex<Rejections>,
}

/// Serves a stream. `Ok` if either side has deleted the peering.
pub(super) async fn run(peerings: &Peerings, link: &Link, mut call: Call) -> Result<(), Status> {
    link.report("");
    if link.peering.dialing.is_some() {
        importer::store_server_key(peerings, link, call.server_key.as_ref()).await?;
    }

    let (acknowledgements, unsent) = mpsc::channel(ACKNOWLEDGEMENTS_MAX);
    let stream = OpenStream {
        peerings,
        link,
        subscriptions: watch::Sender::default(),
        acknowledgements,
        rejections: Mutex::default(),
    };
    let writing = async {
        let error = stream.write(&mut call.sender, unsent).await;
        // The peer's last messages may say why.
        sleep(LINGER).await;
        error
    };
    let result = tokio::select! {
        result = stream.read(&mut call.receiver) => result,
        Err(status) = writing => Err(status),
        () = async { link.deleted(peerings).await; sleep(LINGER).await } => Ok(()),
    };
    call.sender.finish(result.as_ref().err());
    let is_deleted = peerings.by_name(&link.peering.name).is_none_or(|stored| stored.state.is_closed());
    if is_deleted { Ok(()) } else { result }
}

impl OpenStream<'_> {
    async fn read(&self, receiver: &mut Receiver) -> Result<(), Status> {
        let Self { peerings, link, .. } = *self;
        loop {
            link.imports.ready().await;
            let silent = |_| Status::unavailable(format!("no message from the peer for {SILENCE_LIMIT:?}"));
            let frame = timeout(SILENCE_LIMIT, receiver.next(MESSAGE_BYTES_MAX)).await.map_err(silent)??;
            link.observe(PeeringState::Active);
            link.status.lock().last_receive = Some(peerings.now());
            let message = match frame {
                Frame::Complete(message) => message,
                Frame::Oversized(start) => {
                    link.imports.charge(BYTE_COST * MESSAGE_BYTES_MAX as u32);
                    let cause = format!("the message has more than {MESSAGE_BYTES_MAX} bytes");
                    let response =
                        Response::of_truncated(&start).ok_or_else(|| Status::new(code::INVALID_ARGUMENT, &cause))?;
                    self.acknowledge(response, Some(cause))?;
                    continue;
                }
            };
            link.imports.charge(MESSAGE_COST + BYTE_COST * message.len() as u32);
            match StreamMessage::decode(message)?.payload {
                Some(Payload::Response(response)) => match importer::apply(peerings, link, &response).await {
                    Ok(()) => self.acknowledge(response, None)?,
                    Err(ImportError::Rejected(cause)) => self.acknowledge(response, Some(cause.to_string()))?,
                    // The peer sends nothing twice, except on a new stream.
                    Err(ImportError::Write(error)) => return Err(error.into()),
                },
                Some(Payload::Request(Request { nonce, error, .. })) if error.is_some() || !nonce.is_empty() => {
                    let error = error.map(|error| format!("the peer rejected an export: {}", excerpt(&error.message)));
                    self.record(|rejections| rejections.acknowledged(&nonce, error));
                }
                Some(Payload::Request(request)) => {
                    let kind = ResourceType::of_url(&request.type_url);
                    self.subscriptions.send_if_modified(|kinds| kind.is_some_and(|kind| kinds.insert(kind)));
                }
                Some(Payload::Heartbeat(())) => link.status.lock().last_heartbeat = Some(peerings.now()),
                Some(Payload::Terminated(())) => return Ok(()),
                // A message of a later version.
                Some(Payload::Open(_)) | None => {}
            }
        }
    }

    /// Changes the rejections, and shows the newest that remains.
    fn record(&self, change: impl FnOnce(&mut Rejections)) {
        let mut rejections = self.rejections.lock();
        change(&mut rejections);
        self.link.report(rejections.newest());
    }

    fn acknowledge(&self, response: Response, rejection: Option<String>) -> Result<(), Status> {
        if response.nonce.len().max(response.type_url.len()) > ECHOED_BYTES_MAX {
            return Err(Status::new(
                code::INVALID_ARGUMENT,
                format!("a nonce or type has more than {ECHOED_BYTES_MAX} bytes"),
            ));
        }

        let message = rejection.map(|cause| excerpt(&format!("{:.64}: {cause}", response.id)));
        let shown = message.as_ref().map(|message| format!("rejected the peer's {message}"));
        self.record(|rejections| rejections.imported(&response, shown));

        let Response { nonce, type_url, .. } = response;
        let error = message.map(|message| wire::Status { code: code::INVALID_ARGUMENT, message });
        let queued = self.acknowledgements.try_send(Request { nonce, type_url, error, ..Request::default() });
        match queued {
            Err(mpsc::error::TrySendError::Full(_)) => Err(Status::unavailable("the peer does not read the stream")),
            // If the writer has failed, its error is the one to report.
            _ => Ok(()),
        }
    }

    async fn write(
        &self,
        sender: &mut Sender,
        mut acknowledgements: mpsc::Receiver<Request>,
    ) -> Result<Infallible, Status> {
        let Self { peerings, link, .. } = *self;
        let dialing = link.peering.dialing.as_ref();
        for kind in ResourceType::ALL {
            if kind != ResourceType::ServerAddresses || dialing.is_some() {
                let peer_id = dialing.map(|dialing| dialing.peer_id.clone()).unwrap_or_default();
                let subscription = Request { peer_id, type_url: kind.url(), ..Request::default() };
                sender.send(&StreamMessage::from(Payload::Request(subscription))).await?;
            }
        }
        let mut heartbeats = interval(HEARTBEAT_INTERVAL);
        heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut exporter = Exporter::new(peerings, link, self.subscriptions.subscribe());
        let mut deleted = std::pin::pin!(link.deleted(peerings));
        let mut nonce = 0;
        loop {
            let payload = tokio::select! {
                biased;
                () = &mut deleted => break,
                _ = heartbeats.tick() => Payload::Heartbeat(()),
                Some(acknowledgement) = acknowledgements.recv() => Payload::Request(acknowledgement),
                resource = exporter.next() => {
                    nonce += 1;
                    let response = resource.into_response(nonce);
                    self.record(|rejections| rejections.exported(&response));
                    Payload::Response(response)
                }
            };
            sender.send(&StreamMessage::from(payload)).await?;
            link.status.lock().last_send = Some(peerings.now());
        }
        sender.send(&StreamMessage::from(Payload::Terminated(()))).await?;
        std::future::pending().await
    }
}
