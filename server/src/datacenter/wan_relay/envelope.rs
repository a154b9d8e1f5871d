//! End-to-end encryption of relayed messages, under a key that only this datacenter's servers hold.
//!
//! The datacenter in between sees no token and no data, and cannot forge a request or a response. The home server can
//! therefore trust a relayed keepalive or login as it trusts one that a peer forwards.

use std::time::Duration;

use aws_lc_rs::hmac;
use lictor_identity::seal::SealKey;
use lictor_rpc::relay::{Hop, RelayRequest};
use lictor_types::error::ErrorKind;
use lictor_types::rpc::{RequestBody, Response};
use lictor_types::{ApiError, Credential, RequestId, encoding};
use minicbor::{Decode, Encode};

use crate::datacenter::ServerDatacenter;
use crate::wan::Neighbor;

/// Separates the relay's keys from every other use of the seal key.
const PURPOSE: &[u8] = b"lictor wan relay v1";
/// Seal contexts, so that a request cannot be reflected as its response.
const CALL: &[u8] = b"call";
const REPLY: &[u8] = b"reply";

/// A message to a home server.
#[derive(Debug, PartialEq, Eq, Encode, Decode)]
pub(super) enum Call {
    /// Tests whether it reaches a leader that has a quorum.
    #[n(0)]
    Probe,
    /// A request with the caller's token and the time at which it expires.
    #[n(1)]
    Request(#[n(0)] Credential, #[n(1)] Box<RequestBody>, #[n(2)] Time),
}

/// A home server's response.
#[derive(Debug, PartialEq, Eq, Encode, Decode)]
pub(super) enum Reply {
    /// The probe succeeded at this time.
    #[n(0)]
    Time(#[n(0)] Time),
    /// The response to a request.
    #[n(1)]
    Response(#[n(0)] Box<Response>),
}

/// A time on the monotonic clock of one server process. Deadlines use it because wall clocks differ between servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(map)]
pub(super) struct Time {
    #[cbor(n(0), with = "minicbor::bytes")]
    pub(super) clock_id: RequestId,
    #[n(1)]
    pub(super) millis: u64,
}

impl Time {
    pub(super) fn after(self, duration: Duration) -> Self {
        Self { millis: self.millis.saturating_add(millis(duration)), ..self }
    }
}

/// The key of one call and its reply. A key per exchange binds the two, and spares the seal key's supply of nonces.
pub(super) struct ExchangeKey(SealKey);

impl ExchangeKey {
    /// The datacenter's name is part of the key, because datacenters may share a seal key.
    pub(super) fn new(seal: &SealKey, datacenter: &str, salt: &RequestId) -> Result<Self, ApiError> {
        let root = hmac::Key::new(hmac::HMAC_SHA256, seal.to_base64().as_bytes());
        let key = hmac::sign(&root, &[PURPOSE, salt, datacenter.to_ascii_lowercase().as_bytes()].concat());
        SealKey::from_bytes(key.as_ref()).map(Self).map_err(|error| failed("encrypt", &error))
    }

    pub(super) fn seal_call(&self, call: &Call) -> Result<Vec<u8>, ApiError> {
        self.0.seal(&encoding::encode(call), CALL).map_err(|error| failed("encrypt", &error))
    }

    pub(super) fn seal_reply(&self, reply: &Reply) -> Result<Vec<u8>, ApiError> {
        self.0.seal(&encoding::encode(reply), REPLY).map_err(|error| failed("encrypt", &error))
    }

    pub(super) fn open_call(&self, sealed: &[u8]) -> Result<Call, ApiError> {
        let bytes = self.0.unseal(sealed, CALL).map_err(|error| failed("decrypt", &error))?;
        encoding::decode(&bytes).map_err(|error| failed("decode", &error))
    }

    pub(super) fn open_reply(&self, sealed: &[u8]) -> Result<Reply, ApiError> {
        let bytes = self.0.unseal(sealed, REPLY).map_err(|error| failed("decrypt", &error))?;
        encoding::decode(&bytes).map_err(|error| failed("decode", &error))
    }
}

impl ServerDatacenter {
    /// Sends `call` through the server `via` of `neighbor`. Returns the reply and the home server that sent it.
    pub(super) async fn exchange(
        &self,
        neighbor: &Neighbor,
        via: &str,
        home: Option<&str>,
        call: &Call,
        limit: Duration,
    ) -> Result<(Reply, String), ApiError> {
        let salt = self.nonce();
        let key = ExchangeKey::new(&self.seal, &self.settings.datacenter, &salt)?;
        let hop = Hop::Outbound { home: home.map(str::to_owned), timeout_millis: millis(limit) };
        let request = RelayRequest { salt, sealed: key.seal_call(call)?, hop };
        let response = neighbor.pool.relay(via, request, limit).await.map_err(|error| error.into_refusal())?;
        // Only a sealed reply says what the home server did.
        let opened = response.and_then(|delivered| Ok((key.open_reply(&delivered.sealed)?, delivered.home)));
        opened.map_err(|error| ApiError::new(ErrorKind::Uncertain, format!("relay through {via} failed: {error}")))
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn failed(operation: &str, error: &dyn std::fmt::Display) -> ApiError {
    ApiError::failed(format!("failed to {operation} a relayed message: {error}"))
}

#[cfg(test)]
mod tests {
    use lictor_runtime::SeededRng;
    use lictor_types::rpc::Operation;

    use super::*;

    #[test]
    fn message_hides_the_token_and_opens_only_at_home_for_its_exchange() {
        let [ours, theirs] = [1, 2].map(|seed| SealKey::generate(&SeededRng::new(seed)).unwrap());
        let key = |seal, datacenter, salt| ExchangeKey::new(seal, datacenter, &[salt; 16]).unwrap();
        let body = Box::new(RequestBody::Operate(Operation::Members));
        let call = Call::Request(Credential::new("the-token"), body, Time { clock_id: [7; 16], millis: 9 });
        let sealed = key(&ours, "dc1", 1).seal_call(&call).unwrap();
        assert!(!sealed.windows(9).any(|bytes| bytes == b"the-token"));
        assert_eq!(key(&ours, "DC1", 1).open_call(&sealed), Ok(call));
        let others = [key(&theirs, "dc1", 1), key(&ours, "dc2", 1), key(&ours, "dc1", 2)];
        let errors = others.iter().map(|other| other.open_call(&sealed).unwrap_err());
        for error in errors.chain([key(&ours, "dc1", 1).open_reply(&sealed).unwrap_err()]) {
            assert!(error.text.starts_with("failed to decrypt"), "{error}");
        }
    }
}
