//! Tests of a table that is read on demand.

use lictor_rpc::stream::{Event, Records, Topic};
use lictor_types::address_table::{AddressEntry, ExtendedHeader};

use super::*;
use crate::transparent::usage::IDLE_LIMIT;

/// The calling pod.
const OWN: &str = "127.0.1.1";
const OTHER_CLUSTER_IP: &str = "127.0.96.11";

fn single(value: Vec<u8>) -> Event {
    Event::Value(Arc::new(Records::from([(Vec::new(), value)])))
}

/// The header of [`page`], but without pod ranges, as with a network plugin that allocates addresses by itself.
fn header(is_on_demand: bool) -> Event {
    let mut header = ExtendedHeader::default();
    header.service_ranges = vec!["127.0.96.0/24".into()];
    header.on_demand_ranges = is_on_demand.then(|| vec!["127.0.1.0/24".into()]);
    single(encoding::encode(&header))
}

fn set_address(servers: &Servers, address: &str, row: Option<&Row>, change: impl FnOnce(&mut AddressEntry)) {
    let mut entry = AddressEntry::default();
    entry.row = row.map(encoding::encode);
    change(&mut entry);
    servers.topics.set(Topic::Address(ip(address)), Event::Value(Arc::new(entry.to_records())));
}

/// A follower without a proxy.
struct Following {
    servers: Arc<Servers>,
    table: watch::Sender<Table>,
    usage: Arc<Usage>,
}

impl Following {
    fn start(self, tasks: &Tasks) -> Self {
        self.servers.topics.set(Topic::AddressHeader, header(true));
        let (watcher, table, usage) = (self.servers.watcher(), self.table.clone(), Arc::clone(&self.usage));
        let caller = "api".parse().ok();
        tasks.spawn(
            Follower { watcher, table, usage, counters: Arc::default(), pod: ip(OWN), caller, state: None }.run(),
        );
        self
    }

    fn new() -> Self {
        Self { servers: Servers::new(), table: watch::Sender::default(), usage: Arc::default() }.start(&Tasks::new())
    }

    fn enter(&self, address: &str) -> usage::InUse {
        self.usage.enter(ip(address), &self.table.borrow())
    }

    /// The subscribed addresses and the number of rows, after `duration` of the paused clock.
    async fn after(&self, duration: Duration) -> (Vec<String>, usize) {
        tokio::time::sleep(duration).await;
        let address = |topic| if let Topic::Address(address) = topic { Some(address.to_string()) } else { None };
        let mut addresses: Vec<_> = self.servers.topics.subscribed().into_iter().filter_map(address).collect();
        addresses.sort();
        (addresses, self.table.borrow().row_count())
    }
}

const SECOND: Duration = Duration::from_secs(1);

fn holding(addresses: &[&str], rows: usize) -> (Vec<String>, usize) {
    (addresses.iter().map(ToString::to_string).collect(), rows)
}

impl Mesh {
    async fn on_demand() -> Self {
        let mesh = Self::start().await;
        let (servers, table, usage) = (Arc::clone(&mesh.servers), mesh.table.clone(), Arc::clone(&mesh.usage));
        Following { servers, table, usage }.start(&mesh.tasks);
        mesh.until(Table::is_on_demand).await;
        mesh
    }

    async fn until(&self, condition: impl FnMut(&Table) -> bool) {
        drop(timeout(LIMIT, self.table.subscribe().wait_for(condition)).await.expect("the table changes"));
    }
}

#[tokio::test(start_paused = true)]
async fn sidecar_follows_its_own_row_the_prefetched_ones_and_what_it_uses() {
    let sidecar = Following::new();
    for address in [OWN, POD, CLUSTER_IP, OTHER_CLUSTER_IP] {
        set_address(&sidecar.servers, address, Some(&Row::PlainService), |_| ());
    }
    assert_eq!(sidecar.after(SECOND).await, holding(&[OWN], 1));
    let prefetch = Topic::AddressPrefetch("api".parse().unwrap());
    sidecar.servers.topics.set(prefetch, single(encoding::encode(&vec![ip(OTHER_CLUSTER_IP)])));
    let (open, _) = (sidecar.enter(POD), drop(sidecar.enter(CLUSTER_IP)));
    drop(sidecar.enter(EXTERNAL));
    assert_eq!(sidecar.after(IDLE_LIMIT - 2 * SECOND).await, holding(&[OWN, POD, CLUSTER_IP, OTHER_CLUSTER_IP], 4));
    assert_eq!(sidecar.after(IDLE_LIMIT).await, holding(&[OWN, POD, OTHER_CLUSTER_IP], 3), "one connection is open");
    assert!(sidecar.table.borrow().is_pending(ip(CLUSTER_IP)));
    drop(open);
    assert_eq!(sidecar.after(2 * IDLE_LIMIT).await, holding(&[OWN, OTHER_CLUSTER_IP], 2));
}

#[tokio::test(start_paused = true)]
async fn many_hosts_are_followed_up_to_a_limit_and_displace_no_service() {
    let sidecar = Following::new();
    sidecar.after(SECOND).await;
    drop(sidecar.enter(CLUSTER_IP));
    for host in (0..1500).flat_map(|host| [host; 2]) {
        drop(sidecar.enter(&format!("127.3.{}.{}", host / 256, host % 256)));
    }
    let (addresses, _) = sidecar.after(SECOND).await;
    assert_eq!((addresses.len(), addresses.contains(&CLUSTER_IP.to_owned())), (1025, true));
}

#[tokio::test(start_paused = true)]
async fn rows_in_use_survive_a_lost_table_and_each_change_between_complete_and_on_demand() {
    let sidecar = Following::new();
    set_address(&sidecar.servers, CLUSTER_IP, Some(&Row::PlainService), |_| ());
    let _open = sidecar.enter(CLUSTER_IP);
    assert_eq!(sidecar.after(SECOND).await, holding(&[OWN, CLUSTER_IP], 1));
    set_address(&sidecar.servers, CLUSTER_IP, None, |entry| entry.is_table_missing = true);
    sidecar.servers.topics.set(Topic::AddressHeader, Event::Value(Arc::default()));
    assert_eq!(sidecar.after(SECOND).await, holding(&[OWN, CLUSTER_IP], 1));

    let rows = [POD, CLUSTER_IP, OTHER_CLUSTER_IP].map(|address| (address, Some(Row::PlainService)));
    let complete = Page { is_reset: true, ..page(rows.into()) };
    sidecar.servers.set_response(Query::AddressTable(Some(complete.next)), Answer::AddressTable(None));
    sidecar.servers.set_response(Query::AddressTable(None), Answer::AddressTable(Some(complete)));
    // A server of an older release, and a table that has become small.
    for event in [Event::Unsupported, header(false)] {
        sidecar.servers.set_away(true);
        sidecar.servers.topics.set(Topic::AddressHeader, event);
        assert_eq!(sidecar.after(SECOND).await, holding(&[OWN, CLUSTER_IP], 1));
        sidecar.servers.set_away(false);
        assert_eq!(sidecar.after(60 * SECOND).await, holding(&[], 3));
        sidecar.servers.topics.set(Topic::AddressHeader, header(true));
        assert_eq!(sidecar.after(SECOND).await, holding(&[OWN, CLUSTER_IP], 1));
    }
}

#[tokio::test]
async fn first_call_subscribes_and_the_destination_then_works_without_servers() {
    let mesh = Mesh::on_demand().await;
    set_address(&mesh.servers, CLUSTER_IP, Some(&mesh.service(vec![mesh.group(mesh.web.port)])), |_| ());
    set_address(&mesh.servers, POD, Some(&Row::Pod(mesh.pod(&[]))), |_| ());
    set_address(&mesh.servers, "240.0.0.3", None, |entry| entry.virtual_owner = "web".parse().ok());
    for is_away in [false, true] {
        mesh.servers.set_away(is_away);
        for address in [CLUSTER_IP, POD, "240.0.0.3"] {
            assert_eq!(mesh.call(address).await.as_deref(), Some(BY_MTLS), "{address}");
        }
    }
}

#[tokio::test]
async fn address_without_a_response_is_refused_unless_it_cannot_lead_into_the_mesh() {
    let mesh = Mesh::on_demand().await;
    mesh.servers.set_away(true);
    let calls = tokio::join!(mesh.call(CLUSTER_IP), mesh.call(POD), mesh.call(EXTERNAL));
    assert_eq!(calls, (None, None, Some(EXTERNAL.to_owned())));
    assert!(mesh.counters.failures.list().iter().all(|it| it.message.starts_with("no server has responded")));
}

#[tokio::test]
async fn endpoint_of_a_service_in_use_needs_its_own_row_only_if_it_is_in_the_mesh() {
    let mesh = Mesh::on_demand().await;
    mesh.servers.set_away(true);
    let row = mesh.service(vec![EndpointGroup { service: None, ..mesh.group(mesh.web.port) }]);
    set_address(&mesh.servers, CLUSTER_IP, Some(&row), |_| ());
    assert_eq!(mesh.call(CLUSTER_IP).await.as_deref(), Some(POD));

    let mut options = RowOptions::default();
    options.mesh_endpoints = vec![ip(POD)];
    set_address(&mesh.servers, CLUSTER_IP, None, |entry| entry.row = Some(row.encode_with(&options)));
    mesh.until(|table| table.options(ip(CLUSTER_IP)) == options).await;
    assert_eq!(mesh.call(CLUSTER_IP).await, None);
    set_address(&mesh.servers, POD, Some(&Row::Pod(mesh.pod(&[]))), |_| ());
    assert_eq!(mesh.call(CLUSTER_IP).await.as_deref(), Some(BY_MTLS));
}

#[tokio::test]
async fn no_row_replaces_lookups_only_for_an_address_that_accepts_connections() {
    let mesh = Mesh::on_demand().await;
    let set_pod = |pod| mesh.servers.set_response(Query::PodAt(ip(POD)), Answer::Pod(pod));
    // The subscription lags behind the catalog.
    set_address(&mesh.servers, POD, None, |_| ());
    set_pod(Some(mesh.pod(&[])));
    assert_eq!(mesh.call(POD).await.as_deref(), Some(BY_MTLS));
    set_pod(None);
    assert_eq!(mesh.call(POD).await.as_deref(), Some(POD));

    let skip_seconds = async |seconds| {
        tokio::time::pause();
        tokio::time::advance(seconds * SECOND).await;
        tokio::time::resume();
    };
    // A lookup would now lead to mTLS.
    set_pod(Some(mesh.pod(&[])));
    skip_seconds(3).await;
    assert_eq!(mesh.call(POD).await.as_deref(), Some(POD));
    set_address(&mesh.servers, POD, None, |entry| entry.has_pod = true);
    mesh.until(|table| !table.is_vacant(ip(POD))).await;
    assert_eq!(mesh.call(POD).await.as_deref(), Some(BY_MTLS));
}
