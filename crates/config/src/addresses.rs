//! Listen addresses, ports and advertised addresses.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use serde_json::Value;

use crate::merged::Keys;
use crate::{Addresses, Host, Ports, Sockets, UnixSockets, join};

pub(crate) fn ports(keys: &mut Keys<'_>, server: bool, dev: bool) -> Ports {
    let port = |name: &str, default: Option<u16>| match keys.get(&format!("ports.{name}")).and_then(Value::as_i64) {
        None => default,
        // As in Consul, 0 and negative numbers disable a port.
        Some(port) => u16::try_from(port).ok().filter(|port| *port != 0),
    };
    let (http, https, dns) = (port("http", Some(8500)), port("https", None), port("dns", Some(8600)));
    let (grpc, grpc_tls) = (port("grpc", dev.then_some(8502)), port("grpc_tls", server.then_some(8503)));
    let (serf_lan, serf_wan) = (port("serf_lan", Some(8301)), port("serf_wan", Some(8302)));
    let rpc = port("server", Some(8300));
    let sidecars = port("sidecar_min_port", Some(21000)).zip(port("sidecar_max_port", Some(21255)));
    let exposed = port("expose_min_port", Some(21500)).zip(port("expose_max_port", Some(21755)));
    if rpc.is_none() {
        keys.invalid("ports.server cannot be disabled: agents and servers need it for RPC".into());
    }
    let served = [http, https, dns, grpc, grpc_tls, rpc, serf_lan, serf_wan];
    let mut seen = Vec::new();
    for port in served.into_iter().flatten() {
        if seen.contains(&port) {
            keys.invalid(format!(
                "port {port} is assigned to more than one of http, https, dns, grpc, grpc_tls, server, serf_lan \
                 and serf_wan"
            ));
        }
        seen.push(port);
    }
    for (name, range) in [("sidecar", sidecars), ("expose", exposed)] {
        if range.is_some_and(|(first, last)| last < first) {
            keys.invalid(format!("{name}_min_port must be less than {name}_max_port. To disable, set both to zero."));
        }
    }
    Ports { http, https, dns, grpc, grpc_tls, server: rpc.unwrap_or(8300), serf_lan, serf_wan, sidecars, exposed }
}

pub(crate) fn addresses(keys: &mut Keys<'_>, dev: bool, ports: &Ports, host: &Host) -> Option<Addresses> {
    let bind = match keys.text("bind_addr") {
        None if dev => IpAddr::V4(Ipv4Addr::LOCALHOST),
        None => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        Some(text) => {
            let text = rendered(keys, "bind_addr", text, host);
            one_address(keys, "bind_addr", &text)?
        }
    };
    let client = keys.text("client_addr").unwrap_or_else(|| "127.0.0.1".into());
    let client = rendered(keys, "client_addr", client, host);
    let mut listeners = |name: &str, port: Option<u16>| -> (Vec<SocketAddr>, Vec<PathBuf>) {
        let key = format!("addresses.{name}");
        let own = keys.text(&key);
        // A Unix socket belongs to one listener. A socket in the shared `client_addr` goes to HTTP.
        let takes_sockets = name == "http" || name != "dns" && own.is_some();
        let (key, text) = match own {
            Some(text) => {
                let text = rendered(keys, &key, text, host);
                (key, text)
            }
            None => ("client_addr".into(), client.clone()),
        };
        let Some(port) = port else { return Default::default() };
        // That socket is not an error for other listeners that are merely enabled by default.
        let by_default = name != "dns" && keys.get(&format!("ports.{name}")).is_none();
        let is_socket = |text: &&str| (takes_sockets || by_default) && socket_path(text).is_some();
        let (sockets, addresses): (Vec<&str>, Vec<&str>) = text.split_whitespace().partition(is_socket);
        let addresses = addresses.into_iter().filter_map(|text| one_address(keys, &key, text));
        let addresses = addresses.map(|address| SocketAddr::new(address, port)).collect();
        (addresses, sockets.into_iter().filter(|_| takes_sockets).filter_map(socket_path).collect())
    };
    let (http, http_sockets) = listeners("http", ports.http);
    let (https, https_sockets) = listeners("https", ports.https);
    let (dns, _) = listeners("dns", ports.dns);
    let (grpc, grpc_sockets) = listeners("grpc", ports.grpc);
    let (grpc_tls, grpc_tls_sockets) = listeners("grpc_tls", ports.grpc_tls);
    let sockets = Sockets { http: http_sockets, https: https_sockets, grpc: grpc_sockets, grpc_tls: grpc_tls_sockets };
    let advertise_server = keys.text("advertise_server_address");
    if let Some(address) = &advertise_server
        && let Err(problem) = join::check_server_address("advertise_server_address", address)
    {
        keys.invalid(problem);
    }
    let advertise = advertised(keys, bind, host)?;
    let advertise_wan = advertised_address(keys, "advertise_addr_wan", host).unwrap_or(advertise);
    if advertise_wan.is_unspecified() {
        keys.invalid("Advertise WAN address cannot be 0.0.0.0, :: or [::]".into());
    }
    let tagged = tagged(keys, advertise, advertise_wan, host);
    Some(Addresses {
        bind,
        advertise,
        advertise_wan,
        tagged,
        advertise_server,
        http,
        https,
        dns,
        grpc,
        grpc_tls,
        sockets,
    })
}

/// Builds the node's tagged addresses. A dual-stack node advertises one per address family.
fn tagged(keys: &mut Keys<'_>, lan: IpAddr, wan: IpAddr, host: &Host) -> BTreeMap<String, String> {
    let mut tagged = BTreeMap::new();
    for (purpose, key, plain) in [("lan", "advertise_addr", lan), ("wan", "advertise_addr_wan", wan)] {
        tagged.insert(purpose.to_owned(), plain.to_string());
        for (family, is_of_it) in [("ipv4", IpAddr::is_ipv4 as fn(&IpAddr) -> bool), ("ipv6", IpAddr::is_ipv6)] {
            let key = format!("{key}_{family}");
            let Some(address) = advertised_address(keys, &key, host).or(Some(plain).filter(is_of_it)) else { continue };
            if !is_of_it(&address) {
                keys.invalid(format!("{key} must be an {family} address"));
            }
            tagged.insert(format!("{purpose}_{family}"), address.to_string());
        }
    }
    tagged
}

/// Returns the IP address to bind at `key`, if set.
pub(crate) fn address(keys: &mut Keys<'_>, key: &str, host: &Host) -> Option<IpAddr> {
    let text = keys.text(key)?;
    let text = rendered(keys, key, text, host);
    parsed_address(keys, key, &text)
}

/// Returns the IP address to advertise at `key`, if it is set and matches an address.
fn advertised_address(keys: &mut Keys<'_>, key: &str, host: &Host) -> Option<IpAddr> {
    let text = keys.text(key)?;
    let text = rendered_if_any(keys, key, text, host)?;
    parsed_address(keys, key, &text)
}

fn parsed_address(keys: &mut Keys<'_>, key: &str, text: &str) -> Option<IpAddr> {
    let parsed = text.parse();
    if parsed.is_err() {
        keys.invalid(format!("{key} {text:?} must be an IP address"));
    }
    parsed.ok()
}

/// The path of `unix:///path`.
fn socket_path(text: &str) -> Option<PathBuf> {
    text.strip_prefix("unix://").filter(|path| path.starts_with('/')).map(PathBuf::from)
}

pub(crate) fn unix_sockets(keys: &mut Keys<'_>) -> UnixSockets {
    let mut id = |name: &str, file: &str| {
        let key = format!("unix_sockets.{name}");
        let text = keys.text(&key)?;
        let found = text.parse().ok().or_else(|| id_in(&std::fs::read_to_string(file).ok()?, &text));
        if found.is_none() {
            keys.invalid(format!("{key} {text:?} is neither a number nor a name in {file}"));
        }
        found
    };
    let (user, group) = (id("user", "/etc/passwd"), id("group", "/etc/group"));
    let mode = keys.text("unix_sockets.mode").and_then(|text| {
        let mode = u32::from_str_radix(&text, 8).ok().filter(|mode| *mode <= 0o777);
        if mode.is_none() {
            keys.invalid(format!("unix_sockets.mode {text:?} must be octal, for example \"0660\""));
        }
        mode
    });
    UnixSockets { user, group, mode }
}

/// Looks up the id of `name` in the contents of `/etc/passwd` or `/etc/group`.
fn id_in(text: &str, name: &str) -> Option<u32> {
    text.lines().find_map(|line| {
        let mut fields = line.split(':');
        (fields.next() == Some(name)).then(|| fields.nth(1)?.parse().ok()).flatten()
    })
}

fn advertised(keys: &mut Keys<'_>, bind: IpAddr, host: &Host) -> Option<IpAddr> {
    if let Some(text) = keys.text("advertise_addr")
        && let Some(text) = rendered_if_any(keys, "advertise_addr", text, host)
    {
        let address = one_address(keys, "advertise_addr", &text)?;
        if address.is_unspecified() {
            keys.invalid("Advertise address cannot be 0.0.0.0, :: or [::]".into());
            return None;
        }
        return Some(address);
    }
    if !bind.is_unspecified() {
        return Some(bind);
    }
    let (expected, found): (_, Vec<IpAddr>) = match bind {
        IpAddr::V4(_) => ("private IPv4", host.private_addresses.iter().copied().map(IpAddr::V4).collect()),
        IpAddr::V6(_) => ("public IPv6", host.reachable_sixes()),
    };
    let problem = match found[..] {
        [address] => return Some(address),
        [] => format!("No {expected} address found"),
        _ => format!("Multiple {expected} addresses found"),
    };
    keys.invalid(format!("{problem}. Please configure one with 'bind' and/or 'advertise'."));
    None
}

/// Renders the go-sockaddr templates in `text`. On failure, reports the error and returns `text` unchanged. No match is
/// a failure, so that the agent never binds an unintended address.
fn rendered(keys: &mut Keys<'_>, key: &str, text: String, host: &Host) -> String {
    let problem = match host.render(&text) {
        Ok(rendered) if rendered.is_empty() => format!("{text}: this machine has no such address"),
        Ok(rendered) => return rendered,
        Err(problem) => problem,
    };
    keys.invalid(format!("{key}: {problem}"));
    text
}

/// Like [`rendered`], but a template that matches no address is skipped with a warning.
fn rendered_if_any(keys: &mut Keys<'_>, key: &str, text: String, host: &Host) -> Option<String> {
    if host.render(&text).is_ok_and(|rendered| rendered.is_empty()) {
        keys.warnings.push(format!("{key}: {text} is skipped: this machine has no such address"));
        return None;
    }
    Some(rendered(keys, key, text, host))
}

/// Renders the templates in a list. An entry that yields several addresses becomes several entries.
pub(crate) fn rendered_texts(keys: &mut Keys<'_>, key: &str, host: &Host) -> Vec<String> {
    let mut texts = Vec::new();
    for text in keys.texts(key) {
        if text.contains("{{") {
            // Skip entries that failed to render; their errors are already reported.
            let rendered = rendered_if_any(keys, key, text, host).unwrap_or_default();
            texts.extend(rendered.split_whitespace().filter(|_| !rendered.contains("{{")).map(str::to_owned));
        } else if text.trim().is_empty() {
            // Configuration management writes this for an unset variable.
            keys.warnings.push(format!("{key} has an empty entry; skipping it"));
        } else {
            texts.push(text);
        }
    }
    texts
}

pub(crate) fn one_address(keys: &mut Keys<'_>, key: &str, text: &str) -> Option<IpAddr> {
    let reason = match text.trim_start_matches('[').trim_end_matches(']').parse() {
        Ok(address) => return Some(address),
        Err(_) if text.starts_with("unix:") => {
            "only http, https, grpc and grpc_tls under addresses accept unix:///PATH"
        }
        Err(_) if text == "localhost" => return Some(IpAddr::V4(Ipv4Addr::LOCALHOST)),
        Err(_) => "not an IP address",
    };
    keys.invalid(format!("{key} {text:?}: {reason}; use an IP address, for example \"127.0.0.1\""));
    None
}
