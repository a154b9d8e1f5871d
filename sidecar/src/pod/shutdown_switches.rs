//! The keys in the `Config` of `proxy-defaults` that change how a pod shuts down.

use std::sync::atomic::{AtomicBool, Ordering};

use lictor_proxy_config::Settings;
use lictor_types::json::Opaque;

const FULL_SHUTDOWN_WAITS: &str = "full_shutdown_waits";
const DEREGISTER_LAST_INSTANCE: &str = "deregister_last_instance";

/// The current value of each key.
#[derive(Default)]
pub(crate) struct ShutdownSwitches {
    has_full_waits: AtomicBool,
    deregisters_last_instance: AtomicBool,
}

impl ShutdownSwitches {
    pub(crate) fn configure(&self, config: &Opaque) {
        let settings = Settings::of(config);
        let is_on = |key| settings.truth(key) || settings.text(key) == "true";

        self.has_full_waits.store(is_on(FULL_SHUTDOWN_WAITS), Ordering::Relaxed);
        self.deregisters_last_instance.store(is_on(DEREGISTER_LAST_INSTANCE), Ordering::Relaxed);
    }

    /// Whether a shutdown waits for a successor, for callers and for idle connections without a sign of them.
    pub(crate) fn has_full_waits(&self) -> bool {
        self.has_full_waits.load(Ordering::Relaxed)
    }

    /// Whether a service's last instance deregisters before its application stops, like any other.
    pub(crate) fn deregisters_last_instance(&self) -> bool {
        self.deregisters_last_instance.load(Ordering::Relaxed)
    }
}
