//! Errors of applying and verifying the rules.

use std::io;

/// Why the rules could not be applied or verified.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The configuration is malformed.
    #[error("invalid redirect configuration: {0}")]
    InvalidConfig(String),
    /// The caller may not change the namespace's rules.
    #[error(
        "not permitted to change nftables rules: run as root with CAP_NET_ADMIN, or set spec.inject.redirect of the \
         ConsulDatacenter to CNI"
    )]
    NotPermitted,
    /// The kernel lacks nf_tables, or its NAT support for the `inet` family.
    #[error(
        "the kernel has no NAT in nftables ({0}) and iptables is not installed: use Linux 5.2 or newer with the modules \
         nf_tables, nft_chain_nat and nft_redir, or use the CNI plugin, which falls back to the node's iptables"
    )]
    NftablesUnavailable(io::Error),
    /// The kernel rejected the batch for another reason.
    #[error("failed to apply nftables rules: {0}")]
    Nftables(io::Error),
    /// The named command is not in `PATH`.
    #[error("{0} not found: install iptables")]
    IptablesNotFound(String),
    /// An iptables command failed.
    #[error("{command} failed (requires root or CAP_NET_ADMIN): {message}")]
    Iptables {
        /// The command.
        command: String,
        /// What the command wrote to stderr.
        message: String,
    },
    /// The probe was not redirected.
    #[error(
        "the pod's traffic redirection rules are missing. With spec.inject.redirect: CNI, check that the lictor-cni \
         DaemonSet is ready on this node and delete the pod; otherwise read the log of the init container lictor-net"
    )]
    RulesMissing,
    /// The rules exempt another user, so they would redirect the sidecar's connections back to it.
    #[error(
        "the sidecar runs as UID {actual}, but the redirection rules exempt UID {expected}: do not override runAsUser"
    )]
    WrongUser {
        /// The configured user.
        expected: u32,
        /// The user of the process.
        actual: u32,
    },
    /// The probe itself failed.
    #[error("failed to probe the redirection rules: {0}")]
    Probe(io::Error),
}
