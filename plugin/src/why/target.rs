//! What an application dials.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

/// A host, and the port if one was given.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Target {
    /// In lower case, without brackets or a trailing dot.
    pub host: String,
    pub port: Option<u16>,
}

impl Target {
    /// The address, if the host is one.
    pub(super) fn address(&self) -> Option<IpAddr> {
        if self.host == "localhost" { Some(IpAddr::from([127, 0, 0, 1])) } else { self.host.parse().ok() }
    }

    /// The service that a name under `.consul` is of, and whether it is its virtual address.
    pub(super) fn consul_service(&self) -> Option<(&str, bool)> {
        let labels: Vec<&str> = self.host.strip_suffix(".consul")?.split('.').collect();
        let kind = labels.iter().rposition(|label| ["service", "virtual", "connect"].contains(label))?;
        Some((labels[kind.checked_sub(1)?], labels[kind] == "virtual"))
    }

    /// The datacenter in a name such as `api.service.dc2.consul`.
    pub(super) fn consul_datacenter(&self) -> Option<&str> {
        self.host.strip_suffix(".consul")?.rsplit_once(".service.")?.1.split('.').next()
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

    /// Name and namespace of the pod, if the host is `POD.SERVICE.NAMESPACE.svc`, as for a StatefulSet.
    pub(super) fn kubernetes_pod(&self) -> Option<(&str, &str)> {
        match self.host.split('.').collect::<Vec<_>>()[..] {
            [pod, _, namespace, "svc", ..] => Some((pod, namespace)),
            _ => None,
        }
    }
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (scheme, rest) = text.split_once("://").unwrap_or(("", text));
        let authority = rest.split(['/', '?', '#']).next().and_then(|it| it.rsplit('@').next()).unwrap_or_default();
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
        Ok(Self { host, port })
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
            assert_eq!(text.parse::<Target>().ok().map(|it| it.to_string()).as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn names_are_classified() {
        let target = |text: &str| text.parse::<Target>().unwrap();
        assert_eq!(target("api.virtual.consul").consul_service(), Some(("api", true)));
        assert_eq!(target("v2.api.service.consul").consul_service(), Some(("api", false)));
        assert_eq!(target("service.consul").consul_service(), None);
        assert_eq!(target("api").kubernetes_service("demo"), Some(("api", "demo")));
        assert_eq!(target("api.shop.svc.k8s.test").kubernetes_service("demo"), Some(("api", "shop")));
        assert_eq!(target("www.example.com").kubernetes_service("demo"), None);
        assert_eq!(target("db-0.db.shop.svc").kubernetes_pod(), Some(("db-0", "shop")));
    }
}
