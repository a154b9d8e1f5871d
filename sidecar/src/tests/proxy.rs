//! Tests of the proxy with plans and certificates from the servers, also during an outage.

use std::sync::Arc;
use std::time::Duration;

use lictor_agent_core::proxy::plans::{PlanWatcher, registration};
use lictor_identity::mesh_ca::LEAF_LIFETIME;
use lictor_identity::{Credentials, renewal_moment};
use lictor_proxy::outbound::Upstream;
use lictor_proxy::testing::loopback::{Application, Caller, Web, counted, from_api, with_tasks};
use lictor_rpc::blocking_query::QueryWatcher;
use lictor_runtime::Rng;
use lictor_types::Action;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::pod::certificate::{Leaf, watch_roots};
use crate::testing::{LIMIT, Servers, certificate, intention, mesh_ca, spiffe_id};

fn plans(servers: &Arc<Servers>) -> Arc<PlanWatcher> {
    Arc::new(PlanWatcher { queries: servers.watcher(), datacenter: "dc1".into(), default_allow: false })
}

fn follow_instances(servers: &Arc<Servers>, upstream: &Arc<Upstream>) -> impl Future<Output = ()> + use<> {
    let declared = lictor_types::service::Upstream::new("web".into());
    Arc::clone(upstream).follow(plans(servers), registration(&"api".parse().unwrap()), declared)
}

#[tokio::test]
async fn denial_closes_only_affected_connection_within_a_second() {
    with_tasks(|tasks| async move {
        let (servers, application) = (Servers::new(), Application::start(&tasks).await);
        let ca = mesh_ca();
        let web = Web::closed(&application, &tasks);
        web.credentials.publish(certificate(&ca, "web"));
        servers.set_intentions(vec![intention("*", "web", Action::Allow)]);
        let (connections, address) = (web.connections.clone(), web.address);
        web.follow(plans(&servers), &tasks);
        let api = Caller::start(&tasks, certificate(&ca, "api"), &[address]);
        let other = Caller::start(&tasks, certificate(&ca, "other"), &[address]);
        while api.call(b"ready?").await.is_err() {}
        timeout(LIMIT, connections.all_closed()).await.unwrap();

        let mut denied = TcpStream::connect(api.local).await.unwrap();
        let mut allowed = TcpStream::connect(other.local).await.unwrap();
        for stream in [&mut denied, &mut allowed] {
            stream.write_all(b"x").await.unwrap();
            assert_eq!(timeout(LIMIT, stream.read_u8()).await.unwrap().unwrap(), b'x');
        }
        servers.set_intentions(vec![intention("api", "web", Action::Deny), intention("*", "web", Action::Allow)]);
        let end = timeout(Duration::from_secs(1), denied.read_u8()).await.expect("it is closed within a second");
        assert!(end.is_err(), "a connection that is cut does not look like one that ended: {end:?}");
        allowed.write_all(b"y").await.unwrap();
        assert_eq!(timeout(LIMIT, allowed.read_u8()).await.unwrap().unwrap(), b'y');
    })
    .await;
}

#[tokio::test]
async fn server_outage_keeps_traffic_flowing_and_recovery_catches_up() {
    with_tasks(|tasks| async move {
        let (servers, application) = (Servers::new(), Application::start(&tasks).await);
        let ca = mesh_ca();
        let web = Web::closed(&application, &tasks);
        web.credentials.publish(certificate(&ca, "web"));
        servers.set_intentions(from_api());
        servers.set_instances("web", &[web.address.to_string()]);
        let denied = Arc::clone(&web.counters);
        web.follow(plans(&servers), &tasks);
        let api = Caller::start(&tasks, certificate(&ca, "api"), &[]);
        tasks.spawn(follow_instances(&servers, &api.upstream));
        while api.call(b"ready?").await.is_err() {}

        servers.set_away(true);
        servers.set_intentions(vec![]);
        for _ in 0..3 {
            assert_eq!(api.call(b"hello").await.unwrap(), b"hello");
        }
        servers.set_away(false);
        let refused = async { while api.call(b"hello").await.is_ok() {} };
        timeout(LIMIT, refused).await.expect("the denial arrives");
        counted(&denied.denied, 1).await;
    })
    .await;
}

/// An RNG that always yields the latest renewal time.
struct Latest;

impl Rng for Latest {
    fn fill(&self, bytes: &mut [u8]) {
        bytes.fill(u8::MAX);
    }
}

/// Datadog, March 2023: the servers were down for hours. Here the outage starts just before both leaf renewals.
#[tokio::test]
async fn datadog_2023_calls_are_carried_for_24_hours_without_servers() {
    with_tasks(|tasks| async move {
        let (servers, application) = (Servers::new(), Application::start(&tasks).await);
        let web = Web::closed_at(servers.clock(), &application, &tasks);
        let (publisher, credentials) = Credentials::closed();
        let api = Caller::with(credentials.clone(), servers.clock(), &tasks);
        servers.set_leaf_lifetime(LEAF_LIFETIME);
        servers.set_intentions(from_api());
        servers.set_instances("web", &[web.address.to_string()]);
        web.follow(plans(&servers), &tasks);
        let (roots_publisher, roots) = watch::channel(None);
        tasks.spawn(watch_roots(servers.watcher(), roots_publisher, || {}));
        for (service, publisher) in [("web", web.credentials), ("api", publisher)] {
            let watcher = QueryWatcher { rng: Arc::new(Latest), ..servers.watcher() };
            let (id, service) = (spiffe_id(service), service.parse().unwrap());
            tasks.spawn(
                Leaf { service, id, watcher, clock: servers.clock(), roots: roots.clone(), publisher, state: None }
                    .run(),
            );
        }
        tasks.spawn(follow_instances(&servers, &api.upstream));
        while api.call(b"ready?").await.is_err() {}

        tokio::time::pause();
        let leaf = credentials.current().unwrap();
        let (begin, end) = (leaf.chain().not_before(), leaf.chain().not_after());
        let renewal = renewal_moment(begin, end, begin, u64::MAX);
        let left = renewal.duration_since(servers.clock().now()).unwrap();
        tokio::time::advance(left - Duration::from_secs(60)).await;
        servers.set_away(true);
        for _ in 0..24 {
            tokio::time::advance(Duration::from_secs(3600)).await;
            // Let pending retries run and fail.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        tokio::time::resume();
        assert!(Arc::ptr_eq(&credentials.current().unwrap(), &leaf), "the leaf was not renewed");
        assert_eq!(api.call(b"hello").await.unwrap(), b"hello");
    })
    .await;
}
