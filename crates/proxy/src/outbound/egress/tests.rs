//! Tests over real sockets. Every address outside the cluster leads to one site on loopback.

mod twin;

use std::collections::BTreeMap;

use lictor_identity::Credentials;
use lictor_route_table::egress::Spec;
use lictor_runtime::Tasks;
use lictor_types::traffic::{Counts, HOSTS_MAX, OTHER_PEERS};
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::*;
use crate::outbound::table::testing::dialer;
use crate::outbound::{Dialer, Remote};
use crate::telemetry::Metrics;
use crate::testing::{LIMIT, certificate, mesh_ca};

const API: &str = "api.example.com";
/// What every name but these two resolves to when the sidecar looks it up.
const RESOLVED: &str = "192.0.2.99";
const LOCAL_NAME: &str = "local.example.com";
const CLUSTER_NAME: &str = "cluster.example.com";

/// The policies of a pod that `spec` selects.
pub(super) fn policies(spec: &Value) -> Selected {
    let policy = Arc::new(Spec::parse(spec).unwrap().policy("shop", "orders", false));

    Selected::new([&[policy], &[]], "shop", &["orders".into()])
}

/// The first bytes of a real TLS client.
pub(super) fn client_hello(name: &str) -> Vec<u8> {
    let config = ClientConfig::builder().with_root_certificates(RootCertStore::empty()).with_no_client_auth();
    let mut client = ClientConnection::new(Arc::new(config), name.to_owned().try_into().unwrap()).unwrap();

    let mut hello = Vec::new();
    client.write_tls(&mut hello).unwrap();
    hello
}

fn request(host: &str) -> Vec<u8> {
    format!("GET / HTTP/1.1\r\nHost: {host}\r\n\r\n").into_bytes()
}

fn allow(name: &str) -> Value {
    json!({ "allow": [{ "domainNames": [name] }] })
}

/// Leads every connection to the test's listener, and records the address that was meant.
struct Loopback {
    site: SocketAddr,
    dialled: Arc<Mutex<Option<SocketAddr>>>,
}

impl Outside for Loopback {
    fn contains(&self, address: IpAddr) -> bool {
        address != IpAddr::from([10, 0, 0, 1])
    }

    fn resolve<'a>(&'a self, host: &'a str) -> Boxed<'a, io::Result<Vec<IpAddr>>> {
        let address = match host {
            LOCAL_NAME => "169.254.1.1",
            CLUSTER_NAME => "10.0.0.1",
            _ => RESOLVED,
        };

        Box::pin(async move { Ok(vec![address.parse().unwrap()]) })
    }

    fn dial(&self, address: SocketAddr) -> Boxed<'_, io::Result<TcpStream>> {
        *self.dialled.lock() = Some(address);

        Box::pin(TcpStream::connect(self.site))
    }
}

struct Sidecar {
    guard: Arc<EgressGuard>,
    dialer: Dialer,
    metrics: Metrics,
}

/// One connection of the application.
struct Call {
    client: TcpStream,
    site: TcpListener,
    dialled: Arc<Mutex<Option<SocketAddr>>>,
}

impl Sidecar {
    fn new(spec: Option<&Value>) -> Self {
        let metrics = Metrics::new(10, 1000);
        let guard = Arc::<EgressGuard>::default();
        guard.set_policies(spec.map(policies).unwrap_or_default());

        // Calls are reported under the name in the certificate.
        let (publisher, credentials) = Credentials::closed();
        publisher.publish(certificate(&mesh_ca(), "orders"));

        Self { guard, dialer: dialer(credentials, &metrics, &Tasks::new()), metrics }
    }

    fn look_up(&self, names: &str, address: &str) {
        self.guard.record(address.parse().unwrap(), Lookup::new(names), Duration::from_secs(1));
    }

    async fn connect(&self, address: &str) -> Call {
        let redirected = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let site = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(redirected.local_addr().unwrap()).await.unwrap();
        client.set_nodelay(true).unwrap();
        let (accepted, caller) = redirected.accept().await.unwrap();

        let dialled = Arc::default();
        let address = address.parse().unwrap();
        let outside = Box::new(Loopback { site: site.local_addr().unwrap(), dialled: Arc::clone(&dialled) });
        let remote = Remote::Egress(EgressCall::new(Arc::clone(&self.guard), address, outside, false));
        let dialer = self.dialer.clone();
        self.dialer
            .tasks
            .spawn(async move { dialer.proxy(accepted, caller, address, Box::pin(async { Ok(remote) })).await });

        Call { client, site, dialled }
    }

    /// The address at which `greeting` arrives completely. `None` if the client is reset.
    async fn call(&self, address: &str, greeting: &[u8]) -> Option<String> {
        self.connect(address).await.send(greeting).await.map(|(address, _)| address)
    }

    fn counts(&self) -> BTreeMap<String, Counts> {
        self.metrics.take_counts().into_iter().filter_map(|(edge, counts)| Some((edge.host?, counts))).collect()
    }
}

impl Call {
    /// Returns the address that `bytes` have reached, and the site's end.
    async fn send(&mut self, bytes: &[u8]) -> Option<(String, TcpStream)> {
        self.client.write_all(bytes).await.ok()?;
        let arrival = async {
            let (mut site, _) = self.site.accept().await.unwrap();
            let mut received = vec![0; bytes.len()];
            match site.read_exact(&mut received).await {
                Ok(_) => assert_eq!(received, bytes),
                Err(_) => std::future::pending().await,
            }
            site
        };

        let mut byte = [0];
        tokio::select! {
            biased;
            site = arrival => Some((self.dialled.lock().unwrap().to_string(), site)),
            read = timeout(LIMIT, self.client.read(&mut byte)) => {
                assert_eq!(read.expect("the call ends").unwrap_err().kind(), io::ErrorKind::ConnectionReset);
                None
            }
        }
    }

    async fn assert_reset(&mut self) {
        let read = timeout(LIMIT, self.client.read(&mut [0])).await.expect("the call ends");

        assert_eq!(read.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    }
}

#[tokio::test]
async fn stated_host_never_leads_to_an_address_that_a_name_cannot_allow() {
    let sidecar = Sidecar::new(Some(&allow("*.example.com")));

    assert_eq!(sidecar.call("203.0.113.1:443", &client_hello(API)).await.as_deref(), Some("192.0.2.99:443"));
    for name in [LOCAL_NAME, CLUSTER_NAME] {
        assert_eq!(sidecar.call("203.0.113.1:80", &request(name)).await, None, "{name}");
    }
}

#[tokio::test]
async fn request_for_a_proxy_is_never_sent_to_the_host_that_it_names() {
    let sidecar = Sidecar::new(Some(&allow(API)));

    for line in [format!("GET http://{API}/"), format!("CONNECT {API}:443")] {
        let request = format!("{line} HTTP/1.1\r\nHost: {API}\r\n\r\n");
        assert_eq!(sidecar.call("203.0.113.1:3128", request.as_bytes()).await, None);
    }
    assert_eq!(Vec::from_iter(sidecar.counts().into_keys()), ["203.0.113.1:3128"]);
}

#[tokio::test]
async fn site_never_gets_a_complete_greeting_of_another_host() {
    let sidecar = Sidecar::new(Some(&allow(API)));
    sidecar.look_up(API, "192.0.2.1");

    for (greeting, split) in [(request("other.example.com"), 38), (client_hello("other.example.com"), 300)] {
        let (start, end) = greeting.split_at(split.min(greeting.len() - 1));
        let mut call = sidecar.connect("192.0.2.1:443").await;
        let (_, mut site) = call.send(start).await.expect("an incomplete greeting is not delayed");

        call.client.write_all(end).await.unwrap();
        call.assert_reset().await;
        assert!(site.read(&mut [0]).await.is_err());
    }
}

#[tokio::test]
async fn only_the_removal_of_its_rule_closes_a_connection() {
    let sidecar = Sidecar::new(None);
    sidecar.look_up(API, "192.0.2.1");
    let mut idle = sidecar.connect("192.0.2.1:5432").await;
    let mut used = sidecar.connect("192.0.2.1:5432").await;
    let (_, mut site) = used.send(b"\0").await.unwrap();

    *sidecar.guard.addresses.lock() = Addresses::default();
    sidecar.guard.set_policies(policies(&allow("*.example.com")));
    site.write_all(b"a").await.unwrap();
    assert_eq!(used.client.read_u8().await.unwrap(), b'a');

    sidecar.guard.set_policies(policies(&allow("other.example.com")));
    used.assert_reset().await;
    idle.assert_reset().await;
}

#[tokio::test]
async fn hosts_are_bounded_in_a_summary_and_are_no_label() {
    let sidecar = Sidecar::new(None);

    for round in 0..2 {
        for number in 0..HOSTS_MAX + 3 {
            sidecar.dialer.edge_of_host(format!("{number}.{round}.example.com:443")).deny(&"192.0.2.1:443");
        }

        let counts = sidecar.counts();
        assert_eq!((counts.len(), counts[OTHER_PEERS].denied), (HOSTS_MAX + 1, 3));
    }
    assert!(!sidecar.metrics.render().contains("example.com"));
}

#[tokio::test]
async fn next_process_knows_the_addresses_of_listed_names() {
    #[derive(Default)]
    struct Store(Mutex<BTreeMap<u8, Vec<(IpAddr, Lookup)>>>);

    impl AddressStore for Store {
        fn save(&self, shard: u8, addresses: Vec<(IpAddr, Lookup)>) {
            self.0.lock().insert(shard, addresses);
        }

        fn load(&self, shard: u8) -> Vec<(IpAddr, Lookup)> {
            self.0.lock().get(&shard).cloned().unwrap_or_default()
        }
    }

    let store = Arc::new(Store::default());
    let start = |spec: Option<&Value>| {
        let sidecar = Sidecar::new(None);
        sidecar.guard.restore(Arc::clone(&store) as _);
        sidecar.guard.set_policies(spec.map(policies).unwrap_or_default());
        sidecar
    };

    let first = start(None);
    first.look_up(API, "192.0.2.1");
    assert!(store.0.lock().values().all(Vec::is_empty), "without a policy nothing is saved");
    first.guard.set_policies(policies(&allow(API)));
    first.look_up(API, "2001:db8::1");

    start(Some(&allow(API)));
    let third = start(Some(&allow(API)));
    for address in ["192.0.2.1:5432", "[2001:db8::1]:5432"] {
        assert_eq!(third.call(address, b"\0").await.as_deref(), Some(address));
    }
}
