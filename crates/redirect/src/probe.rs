//! Lets a sidecar prove, without privileges, that its pod's rules exist.
//!
//! One rule redirects the proxy user's connections for [`PROBE_ADDRESS`] to 127.0.0.1 and keeps the port. A listener on
//! 127.0.0.1 is therefore reachable at that address only through the rules. No packet leaves the pod.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::Duration;

use crate::{Error, RedirectConfig};

/// The exit code of a sidecar whose rules are missing: `EX_CONFIG` of `sysexits.h`.
pub const RULES_MISSING_EXIT_CODE: u8 = 78;
/// A loopback address, because an IPv6-only pod has no route to any other IPv4 address.
pub(crate) const PROBE_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 133, 70, 1);
/// The kernel accepts or refuses a loopback connection at once, unless a firewall drops it.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks that the calling thread's network namespace has the rules, and that they exempt the thread's user.
///
/// # Errors
/// The rules are missing, or the thread does not run as `config.proxy_uid`.
pub fn verify(config: &RedirectConfig) -> Result<(), Error> {
    let actual = rustix::process::geteuid().as_raw();
    if actual != config.proxy_uid {
        return Err(Error::WrongUser { expected: config.proxy_uid, actual });
    }
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).map_err(Error::Probe)?;
    let port = listener.local_addr().map_err(Error::Probe)?.port();
    match TcpStream::connect_timeout(&(PROBE_ADDRESS, port).into(), CONNECT_TIMEOUT) {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => Err(Error::RulesMissing),
        Err(error) => Err(Error::Probe(error)),
    }
}
