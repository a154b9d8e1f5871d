//! Passes a request's [`Origin`] from its HTTP handler to the leader. Internal.
//!
//! Within a process it is a task-local value. In a message it is a field that released servers skip.

use lictor_types::encoding;
use lictor_types::history::Origin;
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
