//! Tests of bursts, slow and lost instances, and connections that begin without their routes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use lictor_proxy_config::{Balancing, HashInput, HashPolicy, Protocol, UpstreamPlan};
use lictor_types::{CheckStatus, HealthCheck};
use parking_lot::Mutex;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, timeout};

use super::http::{GET, Mesh, OK, listen, read, respond, rest, write};
use crate::outbound::{OutboundConnection, Provisional, Selected, Selection, Upstream};
use crate::testing::loopback::{Application, Caller, Web, from_api, with_tasks};
use crate::testing::{LIMIT, certificate, instance, mesh_ca, spiffe_id};

/// Three times the delay after which an attempt is hedged.
const PAUSE: Duration = Duration::from_millis(600);

/// A plan with one target for each list of addresses, in failover order.
fn plan(protocol: Protocol, targets: &[&[SocketAddr]]) -> UpstreamPlan {
    let direct = |addresses: &[SocketAddr]| {
        let instances: Vec<_> = addresses.iter().map(|it| instance("web", &it.to_string())).collect();
        UpstreamPlan { protocol, ..UpstreamPlan::direct("web", "dc1", &instances) }
    };
    let mut plan = direct(targets[0]);
    for (number, addresses) in targets.iter().enumerate().skip(1) {
        let mut target = direct(addresses).backends.pop_first().unwrap().1.targets.remove(0);
        target.subset = format!("standby-{number}");
        plan.backends.values_mut().for_each(|backend| backend.targets.push(target.clone()));
    }
    plan
}

/// Keeps the handshakes of instance `at` waiting, until the result is dropped.
fn pause(mesh: &Mesh, at: usize) -> impl Sized + use<> {
    std::iter::from_fn(|| mesh.webs[at].inbound.handshakes.enter()).collect::<Vec<_>>()
}

async fn accept(application: &TcpListener) -> TcpStream {
    timeout(LIMIT, application.accept()).await.expect("the application gets a connection").unwrap().0
}

async fn stays_idle(application: &TcpListener) -> bool {
    timeout(PAUSE, application.accept()).await.is_err()
}

/// A connection that has only the first instance as selected, and the upstream whose plan it waits for.
async fn provisional(mesh: &Mesh) -> (TcpStream, Arc<Upstream>) {
    let upstream = || Upstream::new("web".parse().unwrap(), spiffe_id("web"));
    let (routed, (listener, address)) = (Arc::new(upstream()), listen().await);
    let selected = Selected { ready: vec![mesh.webs[0].address], ..Selected::default() };
    let connection = OutboundConnection {
        selection: Some(Mutex::new(Selection::new(selected, Box::new(|| None)))),
        ..OutboundConnection::explicit(Arc::clone(&routed), mesh.dialer.clone())
    };
    let client = TcpStream::connect(address).await.unwrap();
    let (accepted, caller) = listener.accept().await.unwrap();
    mesh.tasks.spawn(Provisional::new(connection, upstream()).proxy(accepted, caller));
    (client, routed)
}

#[tokio::test]
async fn burst_beyond_the_handshake_limit_waits_and_loses_no_call() {
    let mut mesh = Mesh::start(Protocol::Http, 1).await;
    mesh.serve(0, 200);
    let mut slots: Vec<_> = std::iter::from_fn(|| mesh.webs[0].inbound.handshakes.enter()).collect();
    slots.truncate(slots.len() - 2);
    let call = async || read(&mut mesh.send(GET).await, "\r\n").await;
    assert_eq!(join_all((0..60).map(|_| call())).await, ["HTTP/1.1 200 OK\r\n"; 60]);
    assert_eq!(mesh.webs[0].inbound.counters.full.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn peers_that_stall_their_handshakes_do_not_keep_others_out() {
    let mut mesh = Mesh::start(Protocol::Http, 1).await;
    mesh.serve(0, 200);
    let mut slots: Vec<_> = std::iter::from_fn(|| mesh.webs[0].inbound.handshakes.enter()).collect();
    slots.pop();
    let mut stalled = Vec::new();
    for bytes in ["", "", "\x16"] {
        stalled.push(TcpStream::connect(mesh.webs[0].address).await.unwrap());
        write(stalled.last_mut().unwrap(), bytes).await;
    }
    assert_eq!(read(&mut mesh.send(GET).await, "\r\n").await, "HTTP/1.1 200 OK\r\n");
    assert_eq!(mesh.webs[0].inbound.counters.handshake_failed.load(Ordering::Relaxed), 0, "none has timed out yet");
}

#[tokio::test]
async fn slow_handshake_does_not_fail_over() {
    for protocol in [Protocol::Tcp, Protocol::Http] {
        let mesh = Mesh::start(protocol, 2).await;
        mesh.upstream.apply(plan(protocol, &[&[mesh.webs[0].address], &[mesh.webs[1].address]]));
        let paused = pause(&mesh, 0);
        let mut client = mesh.send(GET).await;
        assert!(stays_idle(&mesh.webs[1].application).await);
        drop(paused);
        respond(&mut mesh.accept().await, &mut client).await;
    }
}

#[tokio::test]
async fn slow_handshake_does_not_move_a_key() {
    let mesh = Mesh::start(Protocol::Http, 2).await;
    mesh.plan(|plan| {
        plan.routes[0].hash_policies = vec![HashPolicy { input: HashInput::SourceIp, is_terminal: false }];
        plan.backends.values_mut().for_each(|backend| backend.balancing = Balancing::Maglev);
    });
    let _first = mesh.send(GET).await;
    let (owner, _busy) = tokio::select! {
        stream = accept(&mesh.webs[0].application) => (0, stream),
        stream = accept(&mesh.webs[1].application) => (1, stream),
    };
    let paused = pause(&mesh, owner);
    let mut client = mesh.send(GET).await;
    assert!(stays_idle(&mesh.webs[1 - owner].application).await);
    drop(paused);
    respond(&mut accept(&mesh.webs[owner].application).await, &mut client).await;
}

#[tokio::test]
async fn silent_instance_is_left_at_once_and_gets_calls_again_when_it_responds() {
    with_tasks(|tasks| async move {
        let (ca, (silent, address)) = (mesh_ca(), listen().await);
        let [application, recovered] = [Application::start(&tasks).await, Application::start(&tasks).await];
        let [web, behind] =
            [&application, &recovered].map(|it| Web::open(it, &tasks, certificate(&ca, "web"), from_api()));
        let api = Caller::start(&tasks, certificate(&ca, "api"), &[address, web.address]);
        for _ in 0..6 {
            assert_eq!(api.call(b"hello").await.unwrap(), b"hello");
        }
        let mut waiting = Vec::new();
        while let Ok(accepted) = timeout(PAUSE, silent.accept()).await {
            waiting.push(accepted.unwrap().0);
        }
        assert_eq!(waiting.len(), 2, "one call has tried it, and the probe");
        let owner = tasks.clone();
        tasks.spawn(async move {
            loop {
                let mut near = if let Some(stream) = waiting.pop() { stream } else { silent.accept().await.unwrap().0 };
                let mut far = TcpStream::connect(behind.address).await.unwrap();
                owner.spawn(async move { drop(tokio::io::copy_bidirectional(&mut near, &mut far).await) });
            }
        });
        let began = Instant::now();
        while recovered.taken() == 0 {
            api.call(b"hello").await.unwrap();
            assert!(began.elapsed() < Duration::from_secs(4), "it was never suspended");
        }
    })
    .await;
}

#[tokio::test]
async fn target_whose_instances_all_time_out_fails_over() {
    let mesh = Mesh::start(Protocol::Tcp, 1).await;
    let silent = join_all([(); 3].map(|()| listen())).await;
    let addresses: Vec<_> = silent.iter().map(|(_, address)| *address).collect();
    let mut plan = plan(Protocol::Tcp, &[&addresses, &[mesh.webs[0].address]]);
    plan.backends.values_mut().for_each(|backend| backend.connect_timeout = Duration::from_secs(1));
    mesh.upstream.apply(plan);
    let mut client = mesh.send(GET).await;
    respond(&mut mesh.accept().await, &mut client).await;
}

/// Like [`plan`], where the instances of the first target have the critical checks `failing`.
fn plan_with_checks(targets: &[&[SocketAddr]], failing: &[&str]) -> UpstreamPlan {
    let checks = || failing.iter().map(|id| HealthCheck::new(id.parse().unwrap(), "", CheckStatus::Critical, ""));
    let mut instances: Vec<_> = targets[0].iter().map(|it| instance("web", &it.to_string())).collect();
    instances.iter_mut().for_each(|instance| instance.checks.extend(checks()));
    let mut plan = plan(Protocol::Tcp, targets);
    let first = UpstreamPlan::direct("web", "dc1", &instances).backends.pop_first().unwrap().1.targets.remove(0);
    for backend in plan.backends.values_mut() {
        backend.targets[0] = first.clone();
        backend.connect_timeout = Duration::from_secs(2);
    }
    plan
}

#[tokio::test]
async fn unheard_instance_gets_calls_while_it_responds_and_then_the_resolver_fails_over() {
    let mesh = Mesh::start(Protocol::Tcp, 2).await;
    let (_silent, lost) = listen().await;
    let targets: [&[SocketAddr]; 2] = [&[lost, mesh.webs[0].address], &[mesh.webs[1].address]];
    let call_reaches = async |web: usize| {
        let mut client = mesh.send(GET).await;
        respond(&mut accept(&mesh.webs[web].application).await, &mut client).await;
    };
    mesh.upstream.apply(plan_with_checks(&targets, &["serfHealth", "ready"]));
    call_reaches(1).await;
    mesh.upstream.apply(plan_with_checks(&targets, &["serfHealth"]));
    for _ in 0..4 {
        call_reaches(0).await;
    }
    let (_also_silent, also_lost) = listen().await;
    mesh.upstream.apply(plan_with_checks(&[&[lost, also_lost], targets[1]], &["serfHealth"]));
    call_reaches(1).await;
}

#[tokio::test]
async fn dead_unheard_instances_use_up_no_attempt_of_a_call() {
    let mesh = Mesh::start(Protocol::Tcp, 1).await;
    let closed: Vec<_> =
        (2..22).map(|host| SocketAddr::from(([127, 0, 0, host], mesh.webs[0].address.port()))).collect();
    let mut plan = plan_with_checks(&[&closed, &[mesh.webs[0].address]], &["serfHealth"]);
    for backend in plan.backends.values_mut() {
        let healthy = backend.targets.remove(1).endpoints.unwrap();
        backend.targets[0].endpoints.as_mut().unwrap().extend(healthy);
    }
    mesh.upstream.apply(plan);
    for _ in 0..4 {
        let mut client = mesh.send(GET).await;
        respond(&mut mesh.accept().await, &mut client).await;
    }
}

#[tokio::test]
async fn requests_follow_routes_that_arrive_late_and_the_one_in_flight_completes() {
    let mesh = Mesh::start(Protocol::Http, 2).await;
    let (mut client, upstream) = provisional(&mesh).await;
    write(&mut client, GET).await;
    let mut first = mesh.accept().await;
    upstream.apply(UpstreamPlan { needs_http: true, ..plan(Protocol::Http, &[&[mesh.webs[1].address]]) });
    respond(&mut first, &mut client).await;
    write(&mut client, GET).await;
    respond(&mut accept(&mesh.webs[1].application).await, &mut client).await;
}

#[tokio::test]
async fn http_client_of_a_tcp_service_reconnects_once_the_plan_has_arrived() {
    let mesh = Mesh::start(Protocol::Tcp, 1).await;
    let (mut client, upstream) = provisional(&mesh).await;
    upstream.apply(plan(Protocol::Tcp, &[&[mesh.webs[0].address]]));
    write(&mut client, GET).await;
    let mut application = loop {
        // A client that is silent at first leaves an unused connection.
        let mut application = mesh.accept().await;
        if application.read_u8().await.is_ok() {
            break application;
        }
    };
    write(&mut application, OK).await;
    let (response, is_clean) = rest(&mut client).await;
    assert!(
        is_clean && response.to_lowercase().contains("connection: close") && response.ends_with("ok"),
        "{response}"
    );
}

#[tokio::test]
async fn bytes_to_an_instance_outside_the_late_plan_end_after_the_call() {
    for (planned, is_closed) in [(1, true), (0, false)] {
        let mesh = Mesh::start(Protocol::Tcp, 2).await;
        let (mut client, upstream) = provisional(&mesh).await;
        let mut application = mesh.accept().await;
        write(&mut application, "ready").await;
        read(&mut client, "ready").await;
        write(&mut client, "query").await;
        read(&mut application, "query").await;
        upstream.apply(plan(Protocol::Tcp, &[&[], &[mesh.webs[planned].address]]));
        assert!(timeout(PAUSE * 2, client.read_u8()).await.is_err(), "the call is in flight");
        write(&mut application, "rows").await;
        read(&mut client, "rows").await;
        let limit = if is_closed { LIMIT } else { PAUSE * 2 };
        assert_eq!(timeout(limit, client.read_u8()).await.is_ok(), is_closed);
    }
}
