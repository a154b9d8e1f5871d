//! The key exchange of Lictor's own mTLS connections. Internal.
//!
//! A client offers X25519MLKEM768 first, and a share for X25519 with it. So a peer without ML-KEM needs no further round
//! trip.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

use rustls::crypto::CryptoProvider;
use rustls::{CipherSuite, CommonState, NamedGroup};

/// The environment variable whose value `false` turns X25519MLKEM768 off.
pub const VARIABLE: &str = "LICTOR_POST_QUANTUM";
/// The values of a metric's label `group`.
pub const GROUP_LABELS: [&str; 3] = ["X25519MLKEM768", "X25519", "other"];

static IS_POST_QUANTUM: AtomicBool = AtomicBool::new(true);

/// The numbers of handshakes, in the order of [`GROUP_LABELS`].
#[derive(Debug, Default)]
pub struct KeyExchanges([AtomicU64; 3]);

/// The providers for one choice of groups.
pub(crate) struct Providers {
    pub(crate) general: Arc<CryptoProvider>,
    /// Prefers AES-128-GCM, as Envoy does. It is the fastest suite.
    pub(crate) mesh_client: Arc<CryptoProvider>,
}

/// Applies to each [`crate::Tls`] that the process creates afterwards.
pub fn set_post_quantum(is_enabled: bool) {
    IS_POST_QUANTUM.store(is_enabled, Ordering::Relaxed);
}

impl Providers {
    pub(crate) fn of_process() -> &'static Self {
        Self::get(IS_POST_QUANTUM.load(Ordering::Relaxed))
    }

    pub(crate) fn get(is_post_quantum: bool) -> &'static Self {
        static POST_QUANTUM: LazyLock<Providers> = LazyLock::new(|| Providers::new(true));
        static CLASSICAL: LazyLock<Providers> = LazyLock::new(|| Providers::new(false));

        if is_post_quantum { &POST_QUANTUM } else { &CLASSICAL }
    }

    fn new(is_post_quantum: bool) -> Self {
        let mut general = CryptoProvider::clone(&crate::material::provider());
        general.kx_groups.retain(|group| is_post_quantum || group.name() != NamedGroup::X25519MLKEM768);
        general.kx_groups.sort_by_key(|group| group.name() != NamedGroup::X25519MLKEM768);

        let mut mesh_client = general.clone();
        mesh_client.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);

        Self { general: Arc::new(general), mesh_client: Arc::new(mesh_client) }
    }
}

impl KeyExchanges {
    /// Counts the completed handshake of `session`.
    pub fn count(&self, session: &CommonState) {
        let index = match session.negotiated_key_exchange_group().map(|group| group.name()) {
            Some(NamedGroup::X25519MLKEM768) => 0,
            Some(NamedGroup::X25519) => 1,
            _ => 2,
        };

        self.0[index].fetch_add(1, Ordering::Relaxed);
    }

    /// The numbers so far.
    pub fn totals(&self) -> [u64; 3] {
        self.0.each_ref().map(|counter| counter.load(Ordering::Relaxed))
    }

    /// The numbers since the last call.
    pub fn take(&self) -> [u64; 3] {
        self.0.each_ref().map(|counter| counter.swap(0, Ordering::Relaxed))
    }
}
