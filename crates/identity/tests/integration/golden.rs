//! Sealed values that a release has stored.

use lictor_identity::SealKey;
use lictor_reference::golden;

#[test]
fn gateway_key_of_0_3_0_unseals() {
    let key = SealKey::from_bytes(b"AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=").unwrap();
    let seal = || key.seal_private_key(b"a PEM key", "uid", "shop/tls").unwrap();
    let sealed = golden::read("crates/identity/golden/gateway-key-0.3.0.txt", seal);
    assert_eq!(&key.unseal_private_key(&sealed, "uid", "shop/tls").unwrap()[..], b"a PEM key");
}
