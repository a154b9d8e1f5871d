//! Mesh CA rotation over simulated years.

use std::sync::Arc;
use std::time::Duration;

use lictor_identity::{SigningRequest, SpiffeId};
use lictor_rpc::Datacenter;
use lictor_rpc::forward::Forwarder;
use lictor_runtime::{PeerIdentity, SeededRng, Tasks};
use lictor_types::ca::CaSettings;
use lictor_types::rpc::{Operation, Report, SignLeaf};
use lictor_types::{Answer, CaRoots, Command, Credential, LeafCertificate, Query, QueryOptions};
use tokio::time::sleep;

use crate::faults::CALM;
use crate::network::Network;
use crate::run::{Plan, on_simulated_time, writable_at};
use crate::servers::{HOLD, SERVERS, Servers, Shape, address};
use crate::trace::Trace;

const DAY: Duration = Duration::from_secs(24 * 3600);
const HOUR_SECONDS: u64 = 3600;
/// The management token.
const MANAGEMENT: &str = "management";

struct TestCluster {
    network: Network,
    servers: Servers,
    tasks: Tasks,
    days: u64,
    /// Leaf certificate TTL in hours.
    hours: u64,
}

impl TestCluster {
    async fn begin() -> Self {
        let (network, tasks) = (Network::new(1, CALM, Trace::new(false)), Tasks::new());
        let shape = Shape { signs: true, management: Some(MANAGEMENT), ..Plan::of(1).shape };
        let servers = Servers::new(network.clone(), shape, SeededRng::new(1), tasks.clone(), Trace::new(false));
        for server in 0..SERVERS {
            servers.start(server).await.expect("it starts");
        }
        let all: Vec<usize> = (0..SERVERS).collect();
        writable_at(&servers, &all, Duration::from_secs(30)).await.expect("a leader");
        let cluster = Self { network, servers, tasks, days: 0, hours: 72 };
        while cluster.roots().await.is_none() {
            sleep(Duration::from_millis(50)).await;
        }
        cluster
    }

    fn datacenter(&self, server: usize) -> std::sync::Arc<lictor_server::datacenter::ServerDatacenter> {
        self.servers.handle(server).expect("it runs").datacenter
    }

    /// Advances all clocks and triggers the leader's hourly CA check.
    async fn pass(&mut self, days: u64, key_bits: Option<u32>) {
        self.days += days;
        (0..SERVERS).for_each(|it| self.servers.set_clock(it, (DAY * self.days as u32).as_millis() as i64));
        // Alternate between two leaf TTLs so that each write is a change.
        self.hours = 72 + 71 - self.hours;
        let leaf_seconds = self.hours * HOUR_SECONDS;
        let settings = CaSettings { leaf_seconds, key_bits, ..CaSettings::default() };
        let anonymous = Credential::anonymous();
        self.datacenter(0).write(&anonymous, Command::AuthorityConfigure(settings)).await.expect("it is taken");
        sleep(Duration::from_secs(1)).await;
    }

    async fn roots(&self) -> Option<CaRoots> {
        let read = self.datacenter(1).read(&Credential::anonymous(), Query::CaRoots, QueryOptions::default()).await;
        let Answer::CaRoots(roots) = read.expect("a response").answer else { panic!("unexpected response") };
        roots
    }

    /// Checks that every server signs, and that no leaf is shortened by its issuer's expiry.
    async fn sign(&self) -> LeafCertificate {
        let domain = self.roots().await.expect("there are roots").trust_domain.parse().expect("a domain");
        let id = SpiffeId::service(&domain, "dc1", "web").expect("an id");
        let mut last = None;
        for server in 0..SERVERS {
            let request = SigningRequest::create(&id).expect("a request");
            let sign = SignLeaf { service: "web".parse().expect("a name"), csr: request.csr_pem.into_bytes() };
            let report = self.datacenter(server).operate(&Credential::anonymous(), Operation::SignLeaf(sign)).await;
            let Ok(Report::Leaf(leaf)) = report else { panic!("after {} days: {report:?}", self.days) };
            let life = leaf.valid_before.since(leaf.valid_after);
            assert!(life >= Duration::from_secs(self.hours * HOUR_SECONDS), "after {} days: {life:?}", self.days);
            last = Some(leaf);
        }
        last.expect("there are servers")
    }
}

#[test]
fn the_mesh_ca_signs_for_more_than_ten_years() {
    on_simulated_time(1, async {
        let mut cluster = TestCluster::begin().await;
        let (mut signed_by, mut roots) = (Vec::new(), Vec::new());
        while cluster.days < 11 * 365 {
            cluster.sign().await;
            let now = cluster.roots().await.expect("there are roots");
            let active = now.roots.iter().find(|it| it.active).expect("one is active");
            signed_by.push(active.signing_key_id.clone());
            roots.push(active.id.clone());
            cluster.pass(30, None).await;
        }
        signed_by.dedup();
        roots.dedup();
        assert_eq!(roots.len(), 2, "a root lives ten years, and is followed a year before its end");
        assert!((18..=22).contains(&signed_by.len()), "{} intermediates, two a year", signed_by.len());
        cluster.tasks.cancel();
    });
}

#[test]
fn key_change_rotates_root_and_trusts_old_one_until_leaves_expire() {
    on_simulated_time(2, async {
        let mut cluster = TestCluster::begin().await;
        let first = cluster.roots().await.expect("there are roots");
        assert_eq!(cluster.sign().await.chain_pem.matches("BEGIN CERTIFICATE").count(), 2);
        cluster.pass(1, Some(384)).await;
        let both = cluster.roots().await.expect("there are roots");
        let shown: Vec<_> = both.roots.iter().map(|it| (it.active, it.private_key_bits)).collect();
        assert_eq!(shown, [(true, 384), (false, 256)]);
        assert_eq!(both.roots[1].id, first.active_root_id);
        assert_eq!(both.active_root_id, both.roots[0].id);
        assert_eq!(cluster.sign().await.chain_pem.matches("BEGIN CERTIFICATE").count(), 3, "the old root vouches");
        cluster.pass(5, Some(384)).await;
        assert_eq!(
            cluster.roots().await.expect("there are roots").roots.len(),
            2,
            "leaves live three days, twice that"
        );
        cluster.pass(2, Some(384)).await;
        let after = cluster.roots().await.expect("there are roots");
        assert_eq!(after.roots.iter().map(|it| &it.id).collect::<Vec<_>>(), [&both.active_root_id]);
        assert_eq!(cluster.sign().await.chain_pem.matches("BEGIN CERTIFICATE").count(), 2);
        cluster.tasks.cancel();
    });
}

#[test]
fn intermediate_is_signed_only_for_remote_server_with_acl_write() {
    on_simulated_time(3, async {
        let cluster = TestCluster::begin().await;
        // The first leader creates the token last.
        sleep(Duration::from_secs(1)).await;
        let roots = cluster.roots().await.expect("there are roots");
        let ca_id = SpiffeId::Authority { trust_domain: roots.trust_domain.parse().expect("a domain") };
        let csr = SigningRequest::create(&ca_id).expect("a request").csr_pem.into_bytes();
        let sign = async |peer: PeerIdentity, token: Credential| {
            let host = cluster.network.host("caller", peer);
            let rng = Arc::new(SeededRng::new(3));
            let forwarder = Forwarder::new(Arc::clone(&host.transport), vec![address(0)], HOLD, rng, &cluster.tasks);
            forwarder.operate(&token, Operation::SignIntermediate(csr.clone())).await
        };
        let server = || PeerIdentity::ServerElsewhere { datacenter: "dc2".into() };
        let refused = [
            (PeerIdentity::Client { node: "caller".into() }, Credential::new(MANAGEMENT)),
            (PeerIdentity::Server, Credential::new(MANAGEMENT)),
            (server(), Credential::anonymous()),
        ];
        for (peer, token) in refused {
            let rejection = sign(peer.clone(), token).await.expect_err("nothing is signed");
            assert_eq!(rejection.status(), 403, "{peer:?}: {rejection}");
        }
        let signed = sign(server(), Credential::new(MANAGEMENT)).await;
        let Ok(Report::Intermediate(signed)) = signed else { panic!("{signed:?}") };
        assert_eq!(signed.roots, roots);
        cluster.tasks.cancel();
    });
}
