//! The application's ports at which its sidecar also accepts mTLS.
//!
//! A NetworkPolicy names those ports, so a caller that dials them passes where a call without the mesh would.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::NodeService;

/// The meta key of a proxy instance that accepts mTLS at those ports: `all`, or such as `all except 9090,9091`.
pub const META: &str = "lictor-direct-ports";
/// The key in the `Config` of `proxy-defaults` that makes all callers dial only the inbound port.
pub const INBOUND_PORT_ONLY: &str = "inbound_port_only";

const ALL: &str = "all";
const EXCEPT: &str = "all except ";
/// The catalog's limit for a meta value.
const VALUE_BYTES_MAX: usize = 512;

/// The ports of one instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct DirectPorts {
    /// The service's main port; 0 if it has none.
    #[n(0)]
    pub main: u16,
    /// The ports that lead past the sidecar.
    #[n(1)]
    pub excluded: Vec<u16>,
}

impl DirectPorts {
    /// Every port but the `excluded` ones, for a service with the port `main`.
    pub fn new(main: u16, excluded: Vec<u16>) -> Self {
        Self { main, excluded }
    }

    /// What a proxy instance advertises. A value of a later release counts as nothing.
    pub fn from_proxy(proxy: &NodeService) -> Option<Self> {
        let excluded = match proxy.meta.get(META)?.as_str() {
            ALL => Vec::new(),
            value => value.strip_prefix(EXCEPT)?.split(',').map(|port| port.parse().ok()).collect::<Option<_>>()?,
        };

        Some(Self::new(proxy.proxy.local_service_port, excluded))
    }

    /// The entry of a proxy's meta. `None` if the exclusions are too many for one.
    pub fn meta(&self) -> Option<(String, String)> {
        let excluded = Vec::from_iter(self.excluded.iter().map(u16::to_string));
        let value = if excluded.is_empty() { ALL.to_owned() } else { format!("{EXCEPT}{}", excluded.join(",")) };

        (value.len() <= VALUE_BYTES_MAX).then(|| (META.to_owned(), value))
    }

    /// The port to dial for a call to `port`, or else to the main port. `None` if the sidecar does not receive it.
    pub fn for_call(&self, port: Option<u16>) -> Option<u16> {
        Some(port.unwrap_or(self.main)).filter(|port| *port != 0 && !self.excluded.contains(port))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn advertised(meta: Option<(String, String)>) -> Option<DirectPorts> {
        let mut proxy = NodeService::new("web-sidecar-proxy".parse().unwrap());
        proxy.proxy.local_service_port = 80;
        proxy.meta.extend(meta);

        DirectPorts::from_proxy(&proxy)
    }

    #[test]
    fn excluded_port_is_never_dialled() {
        for (excluded, expected) in [(vec![], [Some(80), Some(90)]), (vec![80, 443], [None, Some(90)])] {
            let ports = advertised(DirectPorts::new(80, excluded).meta()).unwrap();
            assert_eq!([ports.for_call(None), ports.for_call(Some(90))], expected);
        }
        assert_eq!(DirectPorts::new(0, Vec::new()).for_call(None), None);
    }

    #[test]
    fn value_that_cannot_be_written_or_read_advertises_nothing() {
        assert_eq!(DirectPorts::new(80, (1000..1200).collect()).meta(), None);

        for value in ["", "some", "all except ", "all except 80-90"] {
            assert_eq!(advertised(Some((META.into(), value.into()))), None, "{value}");
        }
    }
}
