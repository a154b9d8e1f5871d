//! Parses join addresses.

use lictor_runtime::resolver::is_query;

use crate::PodQuery;
use crate::merged::Keys;

/// Removes the entries for unsupported cloud providers. Each is a warning if another entry remains or `has_others` is
/// set, and otherwise an error. Messages name only the provider, because such entries often hold credentials.
pub(crate) fn without_unsupported(
    keys: &mut Keys<'_>,
    key: &str,
    entries: Vec<String>,
    has_others: bool,
) -> Vec<String> {
    let (unsupported, usable): (Vec<_>, Vec<_>) =
        entries.into_iter().partition(|entry| provider(entry).is_some_and(|name| name != "k8s"));
    for name in unsupported.iter().filter_map(|entry| provider(entry)) {
        let problem = format!("{key}: cloud auto-join is not supported for the provider {name:?}");
        if has_others || !usable.is_empty() {
            keys.warnings.push(format!("{problem}; skipping that entry"));
        } else {
            keys.invalid(format!(
                "{problem}: list the servers' names or addresses, or use one DNS name that resolves to all of them"
            ));
        }
    }
    usable
}

/// The value of `provider=`, wherever it is in the entry.
fn provider(entry: &str) -> Option<&str> {
    entry.split_whitespace().find_map(|pair| pair.strip_prefix("provider=")).map(|name| name.trim_matches('"'))
}

/// Returns the RPC address for a `retry_join` entry. In Consul an entry's port is the LAN gossip port, so only the host
/// is used, with `server_port`.
pub(crate) fn server_address(entry: &str, server_port: u16) -> Result<String, String> {
    let (host, _) = host_and_port("retry_join", entry)?;
    Ok(format!("{host}:{server_port}"))
}

/// Returns the gossip `host:port` for an entry of the list `key`, using `port` if the entry has none.
pub fn gossip_address(key: &str, entry: &str, port: u16) -> Result<String, String> {
    if entry.contains('@') && !is_query(entry) {
        return match lictor_peering::federation::split_join_address(entry.trim()) {
            Some(_) => Ok(entry.trim().to_owned()),
            None => Err(format!("{key} {entry:?}: write a mesh gateway as DATACENTER@HOST:PORT")),
        };
    }
    let (host, own) = host_and_port(key, entry)?;
    Ok(format!("{host}:{}", own.unwrap_or(port)))
}

/// Splits an entry into its host, bracketed if IPv6, and its optional port.
fn host_and_port(key: &str, entry: &str) -> Result<(String, Option<u16>), String> {
    let entry = entry.trim();
    if entry.is_empty() {
        return Err(format!("an entry of {key} is empty: use host or host:port"));
    }
    if is_query(entry) {
        // The query is resolved at dial time.
        return match PodQuery::parse(entry) {
            Ok(_) => Ok((entry.to_owned(), None)),
            Err(problem) => Err(format!("{key} {entry:?}: {problem}")),
        };
    }
    if entry.contains(' ') {
        return Err(format!("{key} {entry:?}: not a valid host; list each host as a separate entry"));
    }
    let port_of = |port: &str| port.parse().map_err(|_| format!("{key} {entry:?}: {port:?} is not a port"));
    match entry.strip_prefix('[') {
        Some(rest) => {
            let (host, after) =
                rest.split_once(']').ok_or_else(|| format!("{key} {entry:?}: the bracket is not closed"))?;
            let port = (!after.is_empty()).then(|| port_of(after.trim_start_matches(':'))).transpose()?;
            Ok((format!("[{host}]"), port))
        }
        None if entry.matches(':').count() > 1 => Ok((format!("[{entry}]"), None)),
        None => match entry.split_once(':') {
            Some((host, port)) => Ok((host.to_owned(), Some(port_of(port)?))),
            None => Ok((entry.to_owned(), None)),
        },
    }
}

/// Checks that `address` is `host:port`.
pub(crate) fn check_server_address(key: &str, address: &str) -> Result<(), String> {
    check_address(key, address, "server-0.example:8300")
}

/// Checks that `address` is `host:port`. The error message shows `example`.
pub(crate) fn check_address(key: &str, address: &str, example: &str) -> Result<(), String> {
    let wrong = || format!("{key} {address:?} must be host:port, for example {example:?}");
    let (host, port) = address.rsplit_once(':').ok_or_else(wrong)?;
    if host.is_empty() || port.parse::<u16>().is_err() || (host.contains(':') && !host.starts_with('[')) {
        return Err(wrong());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_entry_uses_server_port_for_rpc() {
        for (entry, address) in [
            ("server-0", "server-0:8300"),
            ("10.0.0.1:8301", "10.0.0.1:8300"),
            ("[fd00::1]:8301", "[fd00::1]:8300"),
            ("fd00::1", "[fd00::1]:8300"),
        ] {
            assert_eq!(server_address(entry, 8300).as_deref(), Ok(address), "{entry}");
        }
    }

    #[test]
    fn gossip_uses_entry_port_or_default() {
        for (entry, address) in [
            ("server-0", "server-0:8301"),
            ("10.0.0.1:7000", "10.0.0.1:7000"),
            ("[fd00::1]:7000", "[fd00::1]:7000"),
            ("fd00::1", "[fd00::1]:8301"),
        ] {
            assert_eq!(gossip_address("retry_join", entry, 8301).as_deref(), Ok(address), "{entry}");
        }
    }

    #[test]
    fn pod_query_is_left_for_dial_time() {
        let entry = "provider=k8s label_selector=\"app=consul,component=server\" namespace=consul";
        assert_eq!(server_address(entry, 8300), Ok(format!("{entry}:8300")));
        assert_eq!(gossip_address("retry_join", entry, 8301), Ok(format!("{entry}:8301")));
    }

    #[test]
    fn unsupported_or_malformed_entry_is_rejected() {
        for entry in ["", "provider=aws tag_key=a", "provider=k8s label=x", "a b", "a:b", "[::1"] {
            assert!(server_address(entry, 8300).is_err(), "{entry}");
        }
    }
}
