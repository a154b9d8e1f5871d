//! Redirection of a pod's traffic to its sidecar.
//!
//! ```text
//! RedirectConfig ─> rules ─┬─> nftables ─> netlink     `lictor redirect apply`, or the CNI plugin
//!                          └─> iptables                where the kernel lacks nf_tables
//! ```
//!
//! Invariants
//! - Applying is idempotent, and with nftables it changes both IP families in one transaction.
//! - [`verify`] succeeds only after the rules of both families are in place.

mod callers;
pub mod cni;
mod config;
mod error;
mod hold;
pub mod iptables;
mod marks;
mod netlink;
mod nftables;
mod probe;
mod rules;
#[cfg(test)]
mod tests;

use std::fs::File;
use std::path::Path;

#[doc(hidden)]
pub use callers::restores_callers;
pub use config::{
    CONFIG_ANNOTATION, CONFIG_VARIABLE, DNS_PORT, OUTBOUND_PORT, PLAIN_INBOUND_PORT, PROXY_UID, RedirectConfig,
    name_servers,
};
pub use error::Error;
use hold::Holds;
#[doc(hidden)]
pub use marks::{Mark, Marker};
pub use probe::{RULES_MISSING_EXIT_CODE, verify};
use rules::Rules;

/// The kernel interface that holds the rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    /// The table `inet lictor`.
    Nftables,
    /// The chains `LICTOR_OUTPUT`, `LICTOR_INBOUND` and `LICTOR_CALLERS` of the `nat` table, and `LICTOR_HOLD` of the `raw` table.
    Iptables,
}

/// Replaces the redirection rules of the calling thread's network namespace.
///
/// # Errors
/// The configuration is invalid, the caller lacks `CAP_NET_ADMIN`, or neither backend is available.
pub fn apply(config: &RedirectConfig) -> Result<Backend, Error> {
    let rules = Rules::new(config)?;
    // The rule for forwarded packets needs a further kernel module, without which a pod must still start.
    let reduced = Rules::new(config)?.without_forwarding();
    let holds = Holds::new(config);
    let restored = if config.restores_callers { callers::pod_addresses() } else { Vec::new() };

    match nftables::apply(&rules).or_else(|_| nftables::apply(&reduced)) {
        Ok(()) => {
            nftables::hold(&holds)?;

            // These need further modules too. The sidecar probes for each, and logs what is missing.
            let _optional = nftables::marks::add(config.proxy_uid);
            if !restored.is_empty() {
                let _optional = nftables::restore_callers(config.proxy_uid, &restored);
            }
            Ok(Backend::Nftables)
        }
        Err(Error::NftablesUnavailable(cause)) => {
            match iptables::apply(&rules).or_else(|_| iptables::apply(&reduced)) {
                Ok(()) => {
                    // These need the modules of the table `raw` and the match `u32`, without which a pod must still start.
                    let _optional = iptables::hold(&holds);
                    if !restored.is_empty() {
                        let _optional = iptables::restore_callers(config.proxy_uid, &restored);
                    }
                    Ok(Backend::Iptables)
                }
                Err(Error::IptablesNotFound(_)) => Err(Error::NftablesUnavailable(cause)),
                Err(error) => Err(error),
            }
        }
        Err(error) => Err(error),
    }
}

/// Moves the calling thread into a network namespace. Processes that the thread spawns inherit it.
///
/// # Errors
/// `path` is not a network namespace, or the caller lacks `CAP_SYS_ADMIN`.
pub fn enter_network_namespace(path: &Path) -> std::io::Result<()> {
    enter(&File::open(path)?)
}

#[cfg(target_os = "linux")]
fn enter(namespace: &File) -> std::io::Result<()> {
    use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

    Ok(move_into_link_name_space(std::os::fd::AsFd::as_fd(namespace), Some(LinkNameSpaceType::Network))?)
}

#[cfg(not(target_os = "linux"))]
fn enter(_: &File) -> std::io::Result<()> {
    Err(lictor_runtime::needs_linux("a network namespace"))
}
