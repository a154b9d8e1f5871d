//! Passes a request's [`Origin`] from its HTTP handler to the leader. Internal.
//!
//! Within a process it is a task-local value. In a message it is a field that released servers skip.

use lictor_types::history::Origin;
use lictor_types::{RequestId, encoding};
use minicbor::{Decode, Decoder, Encode};

tokio::task_local! {
    static ORIGIN: Origin;
}

/// Runs `request` as one from `origin`.
pub fn scope<F: Future>(origin: Origin, request: F) -> impl Future<Output = F::Output> {
    ORIGIN.scope(origin, request)
}

/// The origin of the current request. That of a background task is empty.
pub fn current() -> Origin {
    ORIGIN.try_with(Origin::clone).unwrap_or_default()
}

/// Runs `request` with the current origin as `edit` changes it.
#[doc(hidden)]
pub fn edited<F: Future>(edit: impl FnOnce(&mut Origin), request: F) -> impl Future<Output = F::Output> {
    let mut origin = current();
    edit(&mut origin);
    scope(origin, request)
}

/// Runs the attempts of `command` under one request ID if it is a write: that of its sender, or else `new_id`.
#[doc(hidden)]
pub fn with_request_id<F: Future>(
    is_write: bool,
    new_id: impl FnOnce() -> RequestId,
    command: F,
) -> impl Future<Output = F::Output> {
    let identify = move |origin: &mut Origin| {
        if is_write && origin.request_id.is_none() {
            origin.request_id = Some(Box::new(new_id()));
        }
    };
    edited(identify, command)
}

/// Encodes the map `message` with the current origin.
pub(crate) fn encode(message: &impl Encode<()>) -> Vec<u8> {
    let with = |origin: &Origin| encoding::encode_with(message, Some(origin).filter(|it| **it != Origin::default()));
    ORIGIN.try_with(with).unwrap_or_else(|_| encoding::encode(message))
}

/// A received message, with the origin that its sender states.
#[non_exhaustive]
pub struct Received<T> {
    pub message: T,
    pub origin: Origin,
}

impl<'b, T: Decode<'b, ()>> Decode<'b, ()> for Received<T> {
    fn decode(from: &mut Decoder<'b>, _: &mut ()) -> Result<Self, minicbor::decode::Error> {
        let origin = encoding::decode_extra(&from.input()[from.position()..]).unwrap_or_default();
        Ok(Self { message: from.decode()?, origin })
    }
}
