//! Expiry monitoring of certificates and reusable join tokens: warnings 30, 14, 7 and 1 days before expiry, and gauges.
//!
//! Motivated by the Fly.io outage of 22 October 2024, when a root that had gone unmonitored for years expired.
//!
//! Invariants
//! - A threshold applies only in the last third of a certificate's lifetime, so certificates that are renewed routinely
//!   cause no warnings.

mod join_tokens;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use lictor_identity::{KeyedChain, RpcMaterial, RpcTrust, certificate_facts};
use lictor_runtime::Tasks;
use lictor_runtime::metrics::Gauge;
use parking_lot::Mutex;

use crate::datacenter::ServerDatacenter;

/// Interval between checks. It is short because a machine that resumes or corrects its clock skips days at once.
const LOOK_INTERVAL: Duration = Duration::from_secs(10);
const DAY: Duration = Duration::from_secs(24 * 3600);
/// Warning thresholds, in days before expiry.
const MARKS_DAYS: [u32; 4] = [30, 14, 7, 1];

/// The validity of one certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Life {
    begin: SystemTime,
    end: SystemTime,
}

impl Life {
    /// The number of thresholds crossed, plus one if the certificate has expired.
    fn marks_passed(&self, now: SystemTime) -> usize {
        let Ok(left) = self.end.duration_since(now) else { return MARKS_DAYS.len() + 1 };
        let lifetime = self.end.duration_since(self.begin).unwrap_or_default();
        MARKS_DAYS.iter().filter(|days| left <= DAY * **days && DAY * **days <= lifetime / 3).count()
    }
}

/// The advice for an expiring certificate. Only the operator can replace a custom root.
fn remedy(what: &str, is_root_given: bool) -> &'static str {
    match what {
        MESH_ROOT | MESH_INTERMEDIATE if is_root_given => {
            "replace the custom root before it expires (`lictor connect ca set-config`)"
        }
        // The leader rotates them long before the first threshold.
        MESH_ROOT | MESH_INTERMEDIATE => {
            "the leader should have rotated it already; check `lictor connect ca status` and the leader's log"
        }
        SERVER_CA => {
            "replace that CA, because no certificate that it signs outlasts it; see \"Replace the server CA\" in the \
             documentation for machines, or \"Rotate keys\" on Kubernetes"
        }
        _ => "renew it before it expires",
    }
}

/// Finds the CA of this server's current certificate.
pub(crate) struct ServerCaLife {
    trust: Arc<RpcTrust>,
    material: Arc<RpcMaterial>,
}

impl ServerCaLife {
    pub(crate) fn new(trust: Arc<RpcTrust>, material: Arc<RpcMaterial>) -> Self {
        Self { trust, material }
    }

    fn current(&self) -> Option<Life> {
        let (begin, end) = self.trust.validity_of_server_ca(&*self.material.own()?)?;
        Some(Life { begin, end })
    }
}

/// This server's certificates, by purpose.
#[derive(Clone, Default)]
pub(crate) struct Expiries(Arc<Mutex<BTreeMap<&'static str, (Life, usize)>>>);

/// The certificate on the server port.
pub(crate) const RPC: &str = "internal RPC";
/// The CA that has signed [`RPC`].
const SERVER_CA: &str = "the server CA";
/// The mesh's root.
const MESH_ROOT: &str = "the mesh's root";
/// The CA certificate that signs the mesh's leaf certificates.
const MESH_INTERMEDIATE: &str = "the mesh's intermediate";

impl Expiries {
    /// Records the active certificate chain.
    pub(crate) fn track(&self, what: &'static str, chain: &KeyedChain) {
        self.set(what, Life { begin: chain.not_before(), end: chain.not_after() });
    }

    fn set(&self, what: &'static str, life: Life) {
        let mut tracked = self.0.lock();
        if tracked.get(what).is_none_or(|(its, _)| *its != life) {
            tracked.insert(what, (life, 0));
        }
    }

    fn set_from_pem(&self, what: &'static str, pem: &str) {
        // An unparsable root is logged where the roots are installed.
        if let Ok(facts) = certificate_facts(pem) {
            self.set(what, Life { begin: facts.not_before, end: facts.not_after });
        }
    }

    /// Returns the certificates that crossed a threshold since the last check, with their remaining time.
    fn due_warnings(&self, now: SystemTime) -> Vec<(&'static str, Option<Duration>)> {
        let mut tracked = self.0.lock();
        let mut due = Vec::new();
        for (what, (life, passed)) in tracked.iter_mut() {
            let passes = life.marks_passed(now);
            if passes > *passed {
                due.push((*what, life.end.duration_since(now).ok()));
            }
            *passed = passes;
        }

        // Renewing a certificate that ends with its CA would gain nothing, so only the CA's warning applies.
        let end_of = |what| tracked.get(what).map(|(life, _)| life.end);
        if end_of(SERVER_CA).is_some_and(|end| end_of(RPC) >= Some(end)) {
            due.retain(|(what, left)| *what != RPC || left.is_none());
        }

        due
    }

    /// Seconds until a certificate expires. The mesh CA's gauges are read from the state store at scrape time.
    fn gauge(&self, name: &'static str, what: &str, now: SystemTime) -> Option<Gauge> {
        let value = match self.0.lock().get(what)?.0.end.duration_since(now) {
            Ok(left) => left.as_secs_f64(),
            Err(over) => -over.duration().as_secs_f64(),
        };
        Some(Gauge { name, value })
    }
}

/// Registers the expiry gauges, and checks the certificates and the join tokens until `tasks` stop.
pub(crate) fn watch(datacenter: &Arc<ServerDatacenter>, expiries: Expiries, server_ca: ServerCaLife, tasks: &Tasks) {
    let shown = expiries.clone();
    let clock = Arc::clone(&datacenter.clock);
    let published = Arc::clone(&datacenter.published);
    datacenter.metrics().collect(move |gauges| {
        let now = clock.now();
        gauges.extend(shown.gauge("agent.tls.cert.expiry", RPC, now));
        gauges.extend(shown.gauge("agent.tls.ca.expiry", SERVER_CA, now));
        gauges.extend(published.look(|store| join_tokens::gauge(store, now.into())));
    });

    tasks.spawn(look(Arc::clone(datacenter), expiries, server_ca));
}

async fn look(datacenter: Arc<ServerDatacenter>, expiries: Expiries, server_ca: ServerCaLife) {
    let mut token_warnings = join_tokens::Warnings::default();

    loop {
        token_warnings.log(&datacenter.published.load(), datacenter.clock.now().into());

        if let Some(life) = server_ca.current() {
            expiries.set(SERVER_CA, life);
        }
        let mut is_root_given = false;
        if let Some(ca) = datacenter.published.load().authority() {
            is_root_given = ca.settings.as_ref().is_some_and(|it| it.root.is_some());
            expiries.set_from_pem(MESH_ROOT, &ca.root.root_cert);
            expiries.set_from_pem(MESH_INTERMEDIATE, &ca.intermediate_pem);
        }
        for (what, left) in expiries.due_warnings(datacenter.clock.now()) {
            match left {
                Some(left) => tracing::warn!(
                    what,
                    "the certificate of {what} expires in {} days and {} hours: {}",
                    left.as_secs() / DAY.as_secs(),
                    left.as_secs() % DAY.as_secs() / 3600,
                    remedy(what, is_root_given)
                ),
                None => {
                    tracing::error!(
                        what,
                        "the certificate of {what} has expired: peers that verify it will fail to connect"
                    )
                }
            }
        }
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(days: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + DAY * days as u32
    }

    #[test]
    fn custom_root_advice_does_not_rely_on_the_leader() {
        for what in [MESH_ROOT, MESH_INTERMEDIATE] {
            assert!(
                remedy(what, true).contains("replace the custom root")
                    && remedy(what, false).contains("the leader should")
            );
        }
    }

    #[test]
    fn warns_once_per_threshold_and_resets_on_renewal() {
        let expiries = Expiries::default();
        expiries.set(RPC, Life { begin: at(0), end: at(365) });
        let warnings = |now| expiries.due_warnings(now).len();
        assert_eq!([warnings(at(1)), warnings(at(334))], [0, 0]);
        assert_eq!([warnings(at(335)), warnings(at(336)), warnings(at(350))], [1, 0, 0], "30 days");
        assert_eq!([warnings(at(351)), warnings(at(358)), warnings(at(364)), warnings(at(364))], [1, 1, 1, 0]);
        assert_eq!(expiries.due_warnings(at(366)), [(RPC, None)], "it is over");
        expiries.set(RPC, Life { begin: at(366), end: at(366 + 20) });
        assert_eq!(warnings(at(367)), 0, "it is renewed");
        assert_eq!(warnings(at(373)), 0, "14 days are no mark in a life of 20");
        assert_eq!(warnings(at(380)), 0, "nor are 7, which are more than a third");
        assert_eq!(warnings(at(385)), 1);
        let gauge = expiries.gauge("agent.tls.cert.expiry", RPC, at(387)).map(|gauge| (gauge.name, gauge.value));
        assert_eq!(gauge, Some(("agent.tls.cert.expiry", -86_400.0)));
    }

    #[test]
    fn certificate_that_ends_with_its_ca_is_reported_as_the_ca() {
        let expiries = Expiries::default();
        expiries.set(SERVER_CA, Life { begin: at(0), end: at(1825) });
        expiries.set(RPC, Life { begin: at(1460), end: at(1825) });
        assert_eq!(expiries.due_warnings(at(1796)), [(SERVER_CA, Some(DAY * 29))]);

        // The renewed certificate's short life does not silence the CA.
        expiries.set(RPC, Life { begin: at(1796), end: at(1825) });
        assert_eq!(expiries.due_warnings(at(1811)), [(SERVER_CA, Some(DAY * 14))]);
    }
}
