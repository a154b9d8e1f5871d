//! Golden encodings of gossip keyring messages.

use std::collections::BTreeMap;

use lictor_types::keyring::{KeyringAnswer, KeyringOperation, KeyringRequest};
use lictor_types::{Credential, Operation, Report};

use super::check;

#[test]
fn keyring_encoding_is_stable() {
    check("operation-gossip-keys", Operation::GossipKeys("web-1".parse().unwrap()));
    check("operation-rotated-gossip-keys", Operation::RotatedGossipKeys { wan: true });
    check("report-gossip-keys", Report::GossipKeys(vec![Credential::new("k")]));
    for (name, operation) in [
        ("list", KeyringOperation::List),
        ("install", KeyringOperation::Install),
        ("use", KeyringOperation::Use),
        ("remove", KeyringOperation::Remove),
    ] {
        let request = KeyringRequest { operation, key: Credential::new("k"), relay_factor: 2, local_only: true };
        check(&format!("operation-keyring-{name}"), Operation::Keyring(request));
    }
    let response = KeyringAnswer {
        wan: true,
        datacenter: "dc1".into(),
        segment: String::new(),
        messages: BTreeMap::from([("s1".to_owned(), "no".to_owned())]),
        keys: BTreeMap::from([("k".to_owned(), 3)]),
        primary_keys: BTreeMap::from([("k".to_owned(), 2)]),
        num_nodes: 3,
        error: "2/3 nodes reported success".into(),
    };
    check("report-keyring", Report::Keyring(vec![response]));
}
