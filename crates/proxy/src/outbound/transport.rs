//! The choice between mTLS and plain text for one address and port. Pure.
//!
//! Transparent sidecars, route tables and `kubectl lictor why` all decide here. Lookups, waiting and dialling are theirs.

use std::net::IpAddr;

use lictor_types::address_table::{MeshPod, PodService, RowOptions};

use super::catalog::{Evidence, Registered};

const NOT_LISTED: &str = "the pod is in the mesh but not in the address table yet; check that the operator runs";
const NO_RESPONSE: &str = "the pod is not in the address table, and no server responded whether it is in the mesh";

/// What the caller knows about an address.
#[derive(Default)]
#[non_exhaustive]
pub struct AddressFacts<'a> {
    /// Its row in the address table, if that lists a pod of the mesh.
    pub listed: Option<(&'a MeshPod, &'a RowOptions)>,
    /// Whether it is in a pod range and has no row.
    pub may_be_new_pod: bool,
    /// Whether the listed pod's sidecar accepts mTLS for every port. `None` before the lookup.
    pub accepts_any_port: Option<bool>,
    /// The catalog's response. `None` before the lookup.
    pub registered: Option<Registered>,
}

/// How to reach a port, or what is missing to decide that.
#[doc(hidden)]
#[non_exhaustive]
pub enum Transport {
    /// By mTLS to this service at its pod's primary address: the inbound port may not listen on the other family.
    Mesh(IpAddr, PodService),
    /// In plain text, with evidence if the catalog has just listed no pod there.
    Plain(Option<Evidence>),
    /// Not at all until the table changes, for this reason.
    Wait(&'static str),
    /// [`AddressFacts::accepts_any_port`] of this pod and service decides.
    NeedsAnyPort(IpAddr, PodService),
    /// [`AddressFacts::registered`] decides.
    NeedsCatalog,
}

impl AddressFacts<'_> {
    /// Decides for `port`. It requests each missing fact at most once, and only if the result depends on it.
    pub fn transport(&self, port: u16) -> Transport {
        let mesh = |pod: &MeshPod, service: &PodService| Transport::Mesh(pod.address, service.clone());
        let redirected = self.listed.filter(|(_, options)| !options.unredirected_ports.contains(&port));
        let default_service = redirected.and_then(|(_, options)| options.default_service.as_ref());
        if let Some((pod, _)) = self.listed {
            match (pod.service_at(port), default_service, self.accepts_any_port) {
                (Some(service), ..) | (None, Some(service), Some(true)) => return mesh(pod, service),
                (None, Some(service), None) => return Transport::NeedsAnyPort(pod.address, service.clone()),
                _ => {}
            }
        }
        match &self.registered {
            None => Transport::NeedsCatalog,
            // The sidecar may have registered since the row was written.
            Some(Registered::Pod(pod)) => {
                match pod.service_at(port).or(default_service.filter(|_| pod.accepts_any_port())) {
                    Some(service) => mesh(pod, service),
                    None if self.listed.is_some() => Transport::Plain(None),
                    // Only a row has a pod's further mesh ports and its excluded ones.
                    None => Transport::Wait(NOT_LISTED),
                }
            }
            Some(Registered::Nothing) => Transport::Plain(Some(Evidence::Lookup)),
            Some(Registered::Unknown) if self.may_be_new_pod => Transport::Wait(NO_RESPONSE),
            Some(Registered::Unknown | Registered::Remembered) => Transport::Plain(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use lictor_types::address_table::ExtraPort;

    use super::*;

    /// The row's `web` has the main port 80 and the further port 81. If transparent, it excludes 81 and 90.
    /// The catalog's `new` has the main port 70. `?` is a fact that was not looked up, and `*` is each value.
    const CASES: &str = "
        row          port  any  catalog     result
        explicit     80    *    *           mTLS web
        explicit     81    *    *           mTLS web
        transparent  80    *    *           mTLS web
        transparent  81    *    *           mTLS web
        transparent  99    ?    *           needs any port
        transparent  99    yes  *           mTLS web
        transparent  99    no   ?           needs catalog
        transparent  99    no   any-port    mTLS web
        transparent  99    no   pod         plain
        transparent  99    no   unknown     plain
        transparent  70    no   pod         mTLS new
        transparent  90    *    ?           needs catalog
        transparent  90    *    any-port    plain
        transparent  90    *    unknown     plain
        explicit     99    *    ?           needs catalog
        explicit     99    *    any-port    plain
        explicit     99    *    nothing     plain, confirmed
        explicit     70    *    pod         mTLS new
        outside      70    *    ?           needs catalog
        outside      70    *    pod         mTLS new
        outside      99    *    pod         wait
        outside      90    *    any-port    wait
        outside      70    *    nothing     plain, confirmed
        outside      70    *    remembered  plain
        outside      70    *    unknown     plain
        missing      70    *    pod         mTLS new
        missing      99    *    any-port    wait
        missing      70    *    nothing     plain, confirmed
        missing      70    *    remembered  plain
        missing      70    *    unknown     wait";

    fn pod(name: &str, port: u16, extra_ports: Vec<ExtraPort>) -> MeshPod {
        let services = vec![PodService { name: name.parse().unwrap(), port, inbound_port: 20_000 }];
        MeshPod { address: [10, 1, 0, 1].into(), services, extra_ports }
    }

    fn decide(row: &str, port: u16, any: &str, catalog: &str) -> String {
        let web = pod("web", 80, vec![ExtraPort { port: 81, service: "web".parse().unwrap() }]);
        let mut options = RowOptions::default();
        if row == "transparent" {
            options.default_service = web.services.first().cloned();
            options.unredirected_ports = vec![81, 90];
        }
        let facts = AddressFacts {
            listed: matches!(row, "explicit" | "transparent").then_some((&web, &options)),
            may_be_new_pod: row == "missing",
            accepts_any_port: (any != "?").then_some(any == "yes"),
            registered: match catalog {
                "pod" => Some(Registered::Pod(pod("new", 70, Vec::new()))),
                "any-port" => Some(Registered::Pod(pod("new", 70, vec![ExtraPort::any()]))),
                "nothing" => Some(Registered::Nothing),
                "remembered" => Some(Registered::Remembered),
                "unknown" => Some(Registered::Unknown),
                _ => None,
            },
        };
        match facts.transport(port) {
            Transport::Mesh(_, service) => format!("mTLS {}", service.name),
            Transport::Plain(None) => "plain".into(),
            Transport::Plain(Some(_)) => "plain, confirmed".into(),
            Transport::Wait(_) => "wait".into(),
            Transport::NeedsAnyPort(..) => "needs any port".into(),
            Transport::NeedsCatalog => "needs catalog".into(),
        }
    }

    #[test]
    fn row_catalog_and_port_decide_the_transport() {
        let expand = |cell: &'static str, all: &'static str| if cell == "*" { all } else { cell }.split(' ');
        for case in CASES.lines().skip(2) {
            let cells: Vec<&str> = case.split_whitespace().collect();
            for any in expand(cells[2], "? yes no") {
                for catalog in expand(cells[3], "? pod any-port nothing remembered unknown") {
                    let result = decide(cells[0], cells[1].parse().unwrap(), any, catalog);
                    assert_eq!(result, cells[4..].join(" "), "{case} with {any}, {catalog}");
                }
            }
        }
    }
}
