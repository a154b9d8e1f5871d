//! What an application dials.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use crate::naming::Scope;

/// The argument that names a call.
#[derive(Clone, Debug)]
pub(super) struct Url {
    /// In lower case; empty if there is none.
    pub scheme: String,
    /// Host and port as written.
    pub authority: String,
    pub target: Target,
    /// With the query; empty if there is neither.
    pub path: String,
}

/// A service's name under `.consul`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ConsulName<'a> {
    name: &'a str,
    namespace: Option<&'a str>,
    pub datacenter: Option<&'a str>,
    /// Whether it is the name of the virtual address.
    pub is_virtual: bool,
}

/// A host, and the port if one was given.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    /// In lower case, without brackets or a trailing dot.
    pub host: String,
    pub port: Option<u16>,
}

impl Url {
    pub(super) fn has_path(&self) -> bool {
        !self.path.is_empty()
    }
}

impl ConsulName<'_> {
    pub(super) fn mesh_name(self, scope: Scope<'_>) -> String {
        self.namespace.map_or_else(|| self.name.to_owned(), |namespace| scope.mesh_name(self.name, namespace))
    }
}

impl Target {
    /// The address, if the host is one.
    pub(super) fn address(&self) -> Option<IpAddr> {
        if self.host == "localhost" { Some(IpAddr::from([127, 0, 0, 1])) } else { self.host.parse().ok() }
    }

    /// The service, if the host is `NAME.KIND[.DATACENTER].consul` or `NAME.KIND.NAMESPACE.ns[.DATACENTER.dc].consul`.
    pub(super) fn consul_service(&self) -> Option<ConsulName<'_>> {
        let labels: Vec<&str> = self.host.strip_suffix(".consul")?.split('.').collect();
        let kind = labels.iter().rposition(|label| ["service", "virtual", "connect"].contains(label))?;
        let rest = &labels[kind + 1..];
        let labelled = |suffix: &str| rest.chunks_exact(2).find(|pair| pair[1] == suffix).map(|pair| pair[0]);
        Some(ConsulName {
            name: labels[kind.checked_sub(1)?],
            namespace: labelled("ns"),
            datacenter: if let [only] = rest { Some(*only) } else { labelled("dc") },
            is_virtual: labels[kind] == "virtual",
        })
    }

    /// The peer in such a name.
    pub(super) fn peer(&self) -> Option<&str> {
        match Vec::from_iter(self.host.split('.'))[..] {
            [.., peer, "peer", "consul"] | [_, "virtual", peer, "consul"] => Some(peer),
            _ => None,
        }
    }

    /// Whether only the cluster's DNS can resolve the host.
    pub(super) fn is_in_cluster(&self) -> bool {
        let labels: Vec<&str> = self.host.split('.').collect();
        self.address().is_none() && matches!(labels[..], [_] | [_, _, "svc", ..] | [_, _, _, "svc", ..])
    }

    /// The address in a name such as `10-0-0-1.shop.pod.cluster.local`.
    pub(super) fn pod_address(&self) -> Option<IpAddr> {
        let [dashed, _, "pod", ..] = self.host.split('.').collect::<Vec<_>>()[..] else { return None };
        [".", ":"].into_iter().find_map(|separator| dashed.replace('-', separator).parse().ok())
    }

    /// Name and namespace, if the host can be a Kubernetes Service as seen from `namespace`.
    pub(super) fn kubernetes_service<'a>(&'a self, namespace: &'a str) -> Option<(&'a str, &'a str)> {
        match self.host.split('.').collect::<Vec<_>>()[..] {
            _ if self.address().is_some() => None,
            [name] => Some((name, namespace)),
            [name, namespace] | [name, namespace, "svc", ..] => Some((name, namespace)),
            _ => None,
        }
    }

    /// Host name, Service and namespace, if the host can be `POD.SERVICE[.NAMESPACE[.svc]]`, as for a StatefulSet.
    pub(super) fn kubernetes_member<'a>(&'a self, namespace: &'a str) -> Option<(&'a str, &'a str, &'a str)> {
        match self.host.split('.').collect::<Vec<_>>()[..] {
            _ if self.address().is_some() => None,
            [_, _, "svc"] => None,
            [pod, service] => Some((pod, service, namespace)),
            [pod, service, namespace] | [pod, service, namespace, "svc", ..] => Some((pod, service, namespace)),
            _ => None,
        }
    }
}

impl FromStr for Url {
    type Err = String;

    fn from_str(string: &str) -> Result<Self, String> {
        let (scheme, rest) = string.split_once("://").unwrap_or(("", string));
        let (scheme, rest) = (scheme.to_ascii_lowercase(), rest.split('#').next().unwrap_or_default());
        let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let authority = authority.rsplit('@').next().unwrap_or_default();
        let (host, port) = match authority.rsplit_once(':') {
            Some((host, port)) if authority.parse::<IpAddr>().is_err() && !authority.ends_with(']') => {
                let number = port.parse().ok().filter(|number| *number != 0);
                (host, Some(number.ok_or_else(|| format!("{port:?} is not a port number"))?))
            }
            _ => (authority, [("http", 80), ("https", 443)].into_iter().find(|it| it.0 == scheme).map(|it| it.1)),
        };
        let host = host.trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase();
        let is_label =
            |it: &str| !it.is_empty() && it.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it));
        if host.parse::<IpAddr>().is_err() && !host.split('.').all(is_label) {
            return Err("expected a service, HOST:PORT or a URL".to_owned());
        }
        Ok(Self { scheme, authority: authority.to_owned(), target: Target { host, port }, path: path.to_owned() })
    }
}

impl fmt::Display for Target {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            Some(port) if self.host.contains(':') => write!(formatter, "[{}]:{port}", self.host),
            Some(port) => write!(formatter, "{}:{port}", self.host),
            None => formatter.write_str(&self.host),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_is_a_name_an_address_or_a_url() {
        for (text, expected) in [
            ("API", Some("api")),
            ("api.shop.svc.cluster.local.:81", Some("api.shop.svc.cluster.local:81")),
            ("http://user:secret@api/a:b?c", Some("api:80")),
            ("https://[fd00::1]", Some("[fd00::1]:443")),
            ("[fd00::1]:8", Some("[fd00::1]:8")),
            ("fd00::1", Some("fd00::1")),
            ("api:0", None),
            ("api:70000", None),
            ("a..b", None),
            ("", None),
        ] {
            assert_eq!(text.parse::<Url>().ok().map(|it| it.target.to_string()).as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn names_are_classified() {
        let target = |string: &str| string.parse::<Url>().unwrap().target;
        for (host, namespace, datacenter, is_virtual) in [
            ("api.virtual.consul", None, None, true),
            ("v2.api.service.dc2.consul", None, Some("dc2"), false),
            ("api.service.shop.ns.consul", Some("shop"), None, false),
            ("api.virtual.shop.ns.dc2.dc.consul", Some("shop"), Some("dc2"), true),
        ] {
            let expected = ConsulName { name: "api", namespace, datacenter, is_virtual };
            assert_eq!(target(host).consul_service(), Some(expected));
        }
        assert_eq!(target("service.consul").consul_service(), None);
        assert_eq!(target("api").kubernetes_service("demo"), Some(("api", "demo")));
        assert_eq!(target("api.shop.svc.k8s.test").kubernetes_service("demo"), Some(("api", "shop")));
        assert_eq!(target("www.example.com").kubernetes_service("demo"), None);
        assert_eq!(target("db-0.db.shop.svc").kubernetes_member("demo"), Some(("db-0", "db", "shop")));
    }
}
