//! Generates the golden log of the mesh CA's outside issuer.

use lictor_state::{ExtendedChange, ExtendedEnvelope, Store};
use lictor_types::command::Effect;
use lictor_types::issuer::{Issuer, IssuerChange, IssuerRequest};
use lictor_types::{Index, RequestId, Timestamp, encoding};
use minicbor::bytes::ByteVec;

pub(super) fn write() -> (Vec<ByteVec>, Store) {
    let mut request = IssuerRequest::new("CSR".into(), vec![1]);
    request.chain_pem = Some("CHAIN".into());
    let mut issuer = Issuer::default();
    issuer.name = "company".into();
    issuer.sealed_vault = vec![2];
    issuer.request = Some(request);
    issuer.error = "denied".into();
    let change = ExtendedChange::Issuer(IssuerChange::new(Index(0), Some(issuer)).into());
    applied(change)
}

/// The log and state with a CA configuration as its client wrote it.
pub(super) fn write_ca_config() -> (Vec<ByteVec>, Store) {
    applied(ExtendedChange::WrittenCaConfig(Some(r#"{"LeafCertTTL":"72h0m0s"}"#.into())))
}

pub(super) fn write_with_request_id() -> (Vec<ByteVec>, Store) {
    applied_once(ExtendedChange::WrittenCaConfig(Some("{}".into())), Some([7; 16]))
}

fn applied(change: ExtendedChange) -> (Vec<ByteVec>, Store) {
    applied_once(change, None)
}

fn applied_once(change: ExtendedChange, request_id: Option<RequestId>) -> (Vec<ByteVec>, Store) {
    let mut envelope = ExtendedEnvelope::new(change, Timestamp(1), Timestamp(1));
    envelope.request_id = request_id;

    let mut store = Store::new();
    assert_eq!(store.apply_extended(&envelope).outcome.effect, Effect::Applied);
    (vec![encoding::encode(&envelope).into()], store)
}
