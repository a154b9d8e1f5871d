//! The records of the saved state. They are a stored format: names and field numbers are permanent.

use std::net::IpAddr;

use lictor_proxy::outbound::egress::AddressStore;
use lictor_route_table::egress::Lookup;
use lictor_rpc::enrollment::LoginStore;
use lictor_rpc::stream::TopicStore;
use lictor_types::rpc::LoginGrant;
use lictor_types::{ServiceName, encoding};
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};
use sha2::{Digest, Sha256};

use super::SavedState;

const LOGIN: &str = "login";
const TABLE: &str = "table";
const HOSTS_PREFIX: &str = "hosts-";
const LEAF_PREFIX: &str = "leaf-";
const TOPIC_PREFIX: &str = "topic-";

/// The last login, with the newest certificate and default intention.
#[derive(Encode, Decode)]
#[cbor(map)]
pub(crate) struct SavedLogin {
    #[n(0)]
    pub(crate) grant: LoginGrant,
    #[n(1)]
    pub(crate) key_pem: String,
    #[n(2)]
    pub(crate) cluster_id: Option<String>,
}

/// A service's leaf certificate.
#[derive(Encode, Decode)]
#[cbor(map)]
pub(crate) struct SavedLeaf {
    #[n(0)]
    pub(crate) chain_pem: String,
    #[n(1)]
    pub(crate) key_pem: String,
    /// The root under which it was issued.
    #[n(2)]
    pub(crate) root_id: String,
}

/// The complete address table, in the servers' encoding.
#[derive(Encode, Decode)]
#[cbor(map)]
pub(crate) struct SavedTable {
    #[n(0)]
    pub(crate) header: ByteVec,
    #[n(1)]
    pub(crate) rows: Vec<(IpAddr, ByteVec)>,
}

impl SavedState {
    pub(crate) fn login(&self) -> Option<SavedLogin> {
        encoding::decode(&self.read(LOGIN)?).ok()
    }

    pub(crate) fn save_default_intention(&self, allow: bool) {
        self.edit_login(|login| login.grant.default_intention_allow = allow);
    }

    pub(crate) fn leaf(&self, service: &ServiceName) -> Option<SavedLeaf> {
        encoding::decode(&self.read(&hashed(LEAF_PREFIX, service.as_str().as_bytes()))?).ok()
    }

    pub(crate) fn save_leaf(&self, service: &ServiceName, leaf: &SavedLeaf) {
        self.write(&hashed(LEAF_PREFIX, service.as_str().as_bytes()), &encoding::encode(leaf));
    }

    pub(crate) fn table(&self) -> Option<SavedTable> {
        encoding::decode(&self.read(TABLE)?).ok()
    }

    pub(crate) fn save_table(&self, table: &SavedTable) {
        self.write(TABLE, &encoding::encode(table));
    }

    pub(crate) fn forget_table(&self) {
        self.remove(TABLE);
    }

    /// Only the agent's thread writes the login, so no edit is lost.
    fn edit_login(&self, edit: impl FnOnce(&mut SavedLogin)) {
        if let Some(mut login) = self.login() {
            edit(&mut login);
            self.write(LOGIN, &encoding::encode(&login));
        }
    }
}

impl LoginStore for SavedState {
    fn save_login(&self, grant: &LoginGrant, key_pem: &str, cluster_id: Option<&str>) {
        let login =
            SavedLogin { grant: grant.clone(), key_pem: key_pem.into(), cluster_id: cluster_id.map(Into::into) };
        self.write(LOGIN, &encoding::encode(&login));
    }

    fn save_certificate(&self, chain_pem: &str, key_pem: &str) {
        self.edit_login(|login| {
            login.grant.chain_pem = chain_pem.into();
            login.key_pem = key_pem.into();
        });
    }
}

impl TopicStore for SavedState {
    fn save(&self, topic: &[u8], saved: &[u8]) {
        self.write(&hashed(TOPIC_PREFIX, topic), saved);
    }

    fn forget(&self, topic: &[u8]) {
        self.remove(&hashed(TOPIC_PREFIX, topic));
    }

    fn load(&self) -> Vec<Vec<u8>> {
        self.names(TOPIC_PREFIX).iter().filter_map(|name| self.read(name)).collect()
    }
}

/// A record is a list of addresses, each with the names of one lookup and whether that was a Service's.
impl AddressStore for SavedState {
    fn save(&self, shard: u8, addresses: Vec<(IpAddr, Lookup)>) {
        let name = format!("{HOSTS_PREFIX}{shard}");
        let record =
            Vec::from_iter(addresses.iter().map(|(address, lookup)| (*address, lookup.as_str(), lookup.is_of_service)));

        if record.is_empty() { self.remove(&name) } else { self.write(&name, &encoding::encode(&record)) }
    }

    fn load(&self, shard: u8) -> Vec<(IpAddr, Lookup)> {
        let record = self.read(&format!("{HOSTS_PREFIX}{shard}")).unwrap_or_default();
        let addresses: Vec<(IpAddr, String, bool)> = encoding::decode(&record).unwrap_or_default();

        let restore = |(address, names, is_of_service): (IpAddr, String, bool)| {
            let mut lookup = Lookup::new(&names);
            lookup.is_of_service = is_of_service;
            (address, lookup)
        };
        addresses.into_iter().map(restore).collect()
    }
}

/// A file name for a subject of any length and alphabet.
fn hashed(prefix: &str, subject: &[u8]) -> String {
    let digits: String = Sha256::digest(subject).iter().take(16).map(|byte| format!("{byte:02x}")).collect();
    format!("{prefix}{digits}")
}
