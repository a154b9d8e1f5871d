//! Real connections through the rules, between two network namespaces that each test creates. Needs root.

use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Uid;
use serde_json::json;

use super::*;

const ROOT: u32 = 0;
const APPLICATION: u32 = 1000;
const EXCLUDED_USER: u32 = 1001;
const TIMEOUT: Duration = Duration::from_secs(10);
/// For each family: loopback, the pod, its peer, and the peer's address in an excluded block.
const ADDRESSES: [[&str; 4]; 2] =
    [["127.0.0.1", "192.0.2.1", "192.0.2.2", "192.0.2.130"], ["::1", "2001:db8::1", "2001:db8::2", "2001:db8::1:2"]];

/// A network namespace, held by a process that exits when its stdin closes.
struct Namespace(Child);

impl Namespace {
    /// Returns `None` without root. With `CI` set, that fails the test.
    fn new() -> Option<Self> {
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-c", "ip link set lo up && echo ready && read -r _"]);
        let mut namespace = Self(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
        let mut line = String::new();
        BufReader::new(namespace.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
        if line.is_empty() {
            assert!(std::env::var_os("CI").is_none(), "CI is set and no network namespace can be created");
            // `cargo xtask test` reads this line, which libtest would capture from `println!`.
            let line = format!("\nnot run: {}: needs root and iproute2\n", std::thread::current().name().unwrap());
            std::io::Write::write_all(&mut std::io::stdout(), line.as_bytes()).unwrap();
            return None;
        }
        Some(namespace)
    }

    fn path(&self) -> PathBuf {
        format!("/proc/{}/ns/net", self.0.id()).into()
    }

    /// Runs `step` inside the namespace, as a user. Sockets stay in the namespace afterwards.
    fn run<T: Send>(&self, uid: u32, step: impl FnOnce() -> T + Send) -> T {
        let enter_and_run = || {
            enter_network_namespace(&self.path()).unwrap();
            rustix::thread::set_thread_uid(Uid::from_raw(uid)).unwrap();
            step()
        };
        thread::scope(|scope| scope.spawn(enter_and_run).join().unwrap())
    }

    fn shell(&self, script: &str) -> String {
        let output = self.run(ROOT, || Command::new("sh").args(["-ec", script]).output().unwrap());
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        self.0.wait().unwrap();
    }
}

/// A pod and a peer, joined by a veth pair.
fn network() -> Option<(Namespace, Namespace)> {
    let (pod, peer) = (Namespace::new()?, Namespace::new()?);
    pod.shell(&format!("ip link add eth0 type veth peer name eth0 netns {}", peer.0.id()));
    let [[_, pod4, peer4, excluded4], [_, pod6, peer6, excluded6]] = ADDRESSES;
    for (namespace, ipv4, ipv6) in [(&pod, pod4, pod6), (&peer, peer4, peer6), (&peer, excluded4, excluded6)] {
        namespace.shell(&format!(
            "ip address add {ipv4}/24 dev eth0; ip address add {ipv6}/64 dev eth0 nodad; ip link set eth0 up"
        ));
    }
    Some((pod, peer))
}

fn config() -> RedirectConfig {
    RedirectConfig {
        sidecar_ports: vec![20000, 20001],
        exclude_inbound_ports: vec![9090],
        exclude_outbound_ports: vec![5432],
        exclude_outbound_cidrs: vec!["192.0.2.129/25".into(), "2001:db8::1:0/112".into()],
        exclude_uids: vec![EXCLUDED_USER],
        ..RedirectConfig::default()
    }
}

fn address(ip: &str, port: u16) -> SocketAddr {
    SocketAddr::new(ip.parse::<IpAddr>().unwrap(), port)
}

/// Retries while the address is in use: a process that another test has forked holds our closed sockets until it executes.
fn bind<S>(open: fn(SocketAddr) -> io::Result<S>, address: SocketAddr) -> S {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match open(address) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < deadline => thread::yield_now(),
            result => return result.unwrap(),
        }
    }
}

/// Asserts that a connection to `dialled` reaches `expected`, the only listener in either namespace.
#[track_caller]
fn assert_tcp(caller: (&Namespace, u32), dialled: (&str, u16), receiver: &Namespace, expected: (&str, u16)) {
    let _listener = receiver.run(ROOT, || bind(TcpListener::bind, address(expected.0, expected.1)));
    let result = caller.0.run(caller.1, || TcpStream::connect_timeout(&address(dialled.0, dialled.1), TIMEOUT));
    assert!(result.is_ok(), "UID {} dialled {dialled:?} and did not reach {expected:?}: {result:?}", caller.1);
}

/// Asserts that a datagram reaches `expected`, and that the reply appears to come from `dialled`.
#[track_caller]
fn assert_udp(caller: (&Namespace, u32), dialled: (&str, u16), receiver: &Namespace, expected: (&str, u16)) {
    let server = receiver.run(ROOT, || bind(UdpSocket::bind, address(expected.0, expected.1)));
    let any = if dialled.0.contains(':') { "::" } else { "0.0.0.0" };
    // A reused port would follow the connection tracking entry of an earlier datagram.
    static NEXT_PORT: AtomicU16 = AtomicU16::new(30000);
    let source = address(any, NEXT_PORT.fetch_add(1, Ordering::Relaxed));
    let client = caller.0.run(caller.1, || UdpSocket::bind(source).unwrap());
    server.set_read_timeout(Some(TIMEOUT)).unwrap();
    client.set_read_timeout(Some(TIMEOUT)).unwrap();
    client.connect(address(dialled.0, dialled.1)).unwrap();
    client.send(b"query").unwrap();
    let (_, from) = server.recv_from(&mut [0; 8]).expect("the datagram arrives");
    server.send_to(b"reply", from).unwrap();
    client.recv(&mut [0; 8]).expect("the reply arrives");
}

fn assert_redirection(pod: &Namespace, peer: &Namespace) {
    let (application, outside) = ((pod, APPLICATION), (peer, APPLICATION));
    for [loopback, own, other, excluded] in ADDRESSES {
        assert_tcp(application, (other, 80), pod, (loopback, OUTBOUND_PORT));
        assert_tcp((pod, ROOT), (other, 20000), pod, (loopback, OUTBOUND_PORT));
        assert_tcp((pod, PROXY_UID), (other, 80), peer, (other, 80));
        assert_tcp((pod, EXCLUDED_USER), (other, 80), peer, (other, 80));
        assert_tcp(application, (other, 5432), peer, (other, 5432));
        assert_tcp(application, (excluded, 80), peer, (excluded, 80));
        assert_tcp(application, (loopback, 80), pod, (loopback, 80));
        assert_tcp(application, (own, 80), pod, (own, 80));

        assert_tcp(application, (other, 53), pod, (loopback, DNS_PORT));
        assert_udp(application, (other, 53), pod, (loopback, DNS_PORT));
        assert_udp(application, (excluded, 53), pod, (loopback, DNS_PORT));
        assert_udp(application, (loopback, 53), pod, (loopback, 53));
        assert_udp((pod, PROXY_UID), (other, 53), peer, (other, 53));
        assert_udp(application, (other, 123), peer, (other, 123));

        for port in [8080, 19999, 20002] {
            assert_tcp(outside, (own, port), pod, (own, PLAIN_INBOUND_PORT));
        }
        for port in [9090, 20000, 20001] {
            assert_tcp(outside, (own, port), pod, (own, port));
        }
    }
    pod.run(PROXY_UID, || verify(&config())).unwrap();
}

/// Rules that the next `apply` must replace: they would exempt the application.
fn stale_config() -> RedirectConfig {
    RedirectConfig { exclude_uids: vec![APPLICATION], exclude_inbound_ports: vec![8080], ..RedirectConfig::default() }
}

#[test]
fn nftables_rules_redirect_both_families_and_replace_earlier_ones() {
    let Some((pod, peer)) = network() else { return };
    for config in [stale_config(), config()] {
        assert_eq!(pod.run(ROOT, || apply(&config)).unwrap(), Backend::Nftables);
    }
    assert_redirection(&pod, &peer);
}

#[test]
fn iptables_rules_redirect_both_families_and_replace_earlier_ones() {
    let Some((pod, peer)) = network() else { return };
    for config in [stale_config(), config()] {
        pod.run(ROOT, || iptables::apply(&Rules::new(&config).unwrap())).unwrap();
    }
    assert_redirection(&pod, &peer);
    assert_eq!(pod.shell("iptables -t nat -S OUTPUT"), "-P OUTPUT ACCEPT\n-A OUTPUT -j LICTOR_OUTPUT\n");
}

#[test]
fn container_behind_a_bridge_calls_out_and_joins_the_mesh_on_request() {
    for backend in [nftables::apply, iptables::apply] {
        let Some(((pod, peer), inner)) = network().zip(Namespace::new()) else { return };
        pod.shell(&format!("ip link add docker0 type veth peer name eth0 netns {}", inner.0.id()));
        pod.shell("ip address add 198.51.100.1/24 dev docker0; ip link set docker0 up");
        pod.shell("echo 1 > /proc/sys/net/ipv4/ip_forward");
        inner.shell("ip address add 198.51.100.2/24 dev eth0; ip link set eth0 up");
        inner.shell("ip route add default via 198.51.100.1");
        peer.shell("ip route add 198.51.100.0/24 via 192.0.2.1");
        let [_, own, other, excluded] = ADDRESSES[0];
        let (caller, bridge) = ((&inner, APPLICATION), "198.51.100.1");

        pod.run(ROOT, || backend(&Rules::new(&config()).unwrap())).unwrap();
        assert_tcp(caller, (other, 80), &peer, (other, 80));

        let meshed = RedirectConfig { virtual_interfaces: vec!["docker0".into()], ..config() };
        pod.run(ROOT, || backend(&Rules::new(&meshed).unwrap())).unwrap();
        assert_tcp(caller, (other, 81), &pod, (bridge, OUTBOUND_PORT));
        assert_tcp(caller, (excluded, 81), &peer, (excluded, 81));
        assert_tcp(caller, (bridge, 81), &pod, (bridge, 81));
        for address in [own, bridge] {
            assert_tcp((&peer, APPLICATION), (address, OUTBOUND_PORT), &pod, (own, PLAIN_INBOUND_PORT));
        }
    }
}

#[test]
fn callers_wait_for_an_absent_sidecar_and_still_see_resets() {
    const API: u16 = 8500;
    const SHORT: Duration = Duration::from_millis(200);
    let config = RedirectConfig { held_ports: vec![API], ..config() };
    let with_iptables = || {
        iptables::apply(&Rules::new(&config).unwrap()).unwrap();
        iptables::hold(&Holds::new(&config)).unwrap();
    };
    let with_nftables = || assert_eq!(apply(&config).unwrap(), Backend::Nftables);

    for set_rules in [&with_nftables as &(dyn Fn() + Sync), &with_iptables] {
        let Some((pod, peer)) = network() else { return };
        pod.run(ROOT, set_rules);

        for [loopback, own, other, _] in ADDRESSES {
            let dial = |caller: &Namespace, ip, port| {
                caller.run(APPLICATION, || TcpStream::connect_timeout(&address(ip, port), SHORT)).unwrap_err().kind()
            };
            for (ip, port) in [(other, 80), (other, 53), (loopback, API)] {
                assert_eq!(dial(&pod, ip, port), io::ErrorKind::TimedOut, "{ip} {port}");
            }
            for (caller, ip, port) in [(&pod, loopback, 80), (&peer, own, 20000), (&peer, own, 8080)] {
                assert_eq!(dial(caller, ip, port), io::ErrorKind::ConnectionRefused, "{ip} {port}");
            }

            let query = |ip, port| {
                let any = address(if own.contains(':') { "::" } else { "0.0.0.0" }, 0);
                let socket = pod.run(APPLICATION, || UdpSocket::bind(any).unwrap());
                socket.set_read_timeout(Some(SHORT)).unwrap();
                socket.connect(address(ip, port)).unwrap();
                socket.send(b"query").unwrap();
                socket.recv(&mut [0; 8]).unwrap_err().kind()
            };
            assert_eq!(query(other, 53), io::ErrorKind::WouldBlock);
            assert_eq!(query(loopback, 53), io::ErrorKind::ConnectionRefused);

            // The sidecar returns during a connect, and exits again with that connection open.
            let connected = thread::scope(|scope| {
                let dial = || TcpStream::connect_timeout(&address(other, 80), TIMEOUT);
                let pod = &pod;
                let connecting = scope.spawn(move || pod.run(APPLICATION, dial));
                thread::sleep(SHORT);
                let _listener = pod.run(ROOT, || bind(TcpListener::bind, address(loopback, OUTBOUND_PORT)));
                connecting.join().unwrap().unwrap()
            });
            connected.set_read_timeout(Some(TIMEOUT)).unwrap();
            assert_eq!(connected.peek(&mut [0]).unwrap_err().kind(), io::ErrorKind::ConnectionReset);
        }
    }
}

#[test]
fn largest_configuration_fits_one_batch() {
    let Some(pod) = Namespace::new() else { return };
    let exclude_outbound_cidrs = (0..493).map(|block| format!("2001:db8:{block:x}::/48")).collect();
    let name_servers = (1..=4).map(|host| format!("2001:db8::{host}").parse().unwrap()).collect();
    let held_ports = (1..1000).map(|port| port * 2).collect();
    let mut config = RedirectConfig { exclude_outbound_cidrs, name_servers, held_ports, ..RedirectConfig::default() };
    assert_eq!(pod.run(ROOT, || apply(&config)).unwrap(), Backend::Nftables);
    config.exclude_uids.push(1);
    assert!(matches!(config.validate(), Err(Error::InvalidConfig(_))));
}

#[test]
fn missing_rules_wrong_user_and_missing_capability_are_reported() {
    let Some(pod) = Namespace::new() else { return };
    assert!(matches!(pod.run(APPLICATION, || apply(&config())), Err(Error::NotPermitted)));
    assert!(matches!(pod.run(PROXY_UID, || verify(&config())), Err(Error::RulesMissing)));
    pod.run(ROOT, || apply(&config())).unwrap();
    assert!(matches!(pod.run(APPLICATION, || verify(&config())), Err(Error::WrongUser { actual: APPLICATION, .. })));
}

#[test]
fn cni_plugin_applies_and_checks_the_annotated_rules() {
    let Some((pod, peer)) = network() else { return };
    let annotations = json!({CONFIG_ANNOTATION: serde_json::to_string(&config()).unwrap()});
    let runtime_config = json!({"io.kubernetes.cri.pod-annotations": annotations});
    let input = json!({"cniVersion": "1.0.0", "prevResult": {}, "runtimeConfig": runtime_config}).to_string();
    let call = |command| {
        let request = cni::Request { command, network_namespace: Some(&pod.path()), config: input.as_bytes() };
        // From the peer's namespace, so that a plugin that failed to switch would not change the host's rules.
        peer.run(ROOT, || cni::handle(&request))
    };
    assert!(call("CHECK").unwrap_err().contains("rules are missing"));
    assert_eq!(call("ADD").unwrap(), r#"{"cniVersion":"1.0.0"}"#);
    assert_eq!(call("CHECK").unwrap(), "");
    assert_redirection(&pod, &peer);
}

#[test]
fn only_queries_to_the_pods_name_servers_reach_the_moved_dns_port() {
    const MOVED: u16 = 20_127;
    let config = RedirectConfig { dns_port: Some(MOVED), ..RedirectConfig::default() };
    let own_servers = ADDRESSES.map(|[_, _, server, _]| server);
    let with_servers =
        RedirectConfig { name_servers: own_servers.map(|it| it.parse().unwrap()).into(), ..config.clone() };
    let annotations = json!({CONFIG_ANNOTATION: serde_json::to_string(&config).unwrap()});
    let by_plugin = |pod: &Namespace, key: &str| {
        let runtime_config = json!({"io.kubernetes.cri.pod-annotations": annotations, "dns": {key: own_servers}});
        let input = json!({"prevResult": {}, "runtimeConfig": runtime_config}).to_string();
        let request = cni::Request { command: "ADD", network_namespace: Some(&pod.path()), config: input.as_bytes() };
        pod.run(ROOT, || cni::handle(&request)).unwrap();
    };
    let methods: [&dyn Fn(&Namespace); 4] = [
        &|pod| assert_eq!(pod.run(ROOT, || apply(&with_servers)).unwrap(), Backend::Nftables),
        &|pod| pod.run(ROOT, || iptables::apply(&Rules::new(&with_servers).unwrap())).unwrap(),
        &|pod| by_plugin(pod, "servers"),
        &|pod| by_plugin(pod, "Servers"),
    ];
    for set_rules in methods {
        let Some((pod, peer)) = network() else { return };
        set_rules(&pod);
        let application = (&pod, APPLICATION);
        for [loopback, _, own_server, other_server] in ADDRESSES {
            assert_udp(application, (own_server, 53), &pod, (loopback, MOVED));
            assert_tcp(application, (own_server, 53), &pod, (loopback, MOVED));
            assert_udp(application, (other_server, 53), &peer, (other_server, 53));
            assert_tcp(application, (other_server, 53), &pod, (loopback, OUTBOUND_PORT));
        }
    }
}

#[test]
fn only_the_sidecar_marks_an_address_whose_connections_are_then_refused() {
    let Some((pod, peer)) = network() else { return };
    assert!(pod.run(PROXY_UID, Marker::detect).is_none(), "there are no rules yet");
    pod.run(ROOT, || apply(&config())).unwrap();
    let marker = pod.run(PROXY_UID, Marker::detect).unwrap();

    for [loopback, _, service, _] in ADDRESSES {
        let dialled = address(service, 80);
        let mark = |uid, is_set| pod.run(uid, || marker.update(Mark::Unready, dialled.ip(), is_set));
        let assert_redirected = || assert_tcp((&pod, APPLICATION), (service, 80), &pod, (loopback, OUTBOUND_PORT));

        mark(APPLICATION, true);
        assert_redirected();

        let listener = pod.run(ROOT, || bind(TcpListener::bind, address(loopback, OUTBOUND_PORT)));
        mark(PROXY_UID, true);
        let refused = pod.run(APPLICATION, || TcpStream::connect_timeout(&dialled, TIMEOUT)).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        assert_tcp((&pod, PROXY_UID), (service, 80), &peer, (service, 80));
        drop(listener);

        mark(PROXY_UID, false);
        assert_redirected();
    }
}

#[test]
fn queries_for_a_marked_name_server_go_there() {
    let Some((pod, peer)) = network() else { return };
    pod.run(ROOT, || apply(&config())).unwrap();
    let marker = pod.run(PROXY_UID, Marker::detect).unwrap();

    for [loopback, _, server, _] in ADDRESSES {
        let mark = |is_set| pod.run(PROXY_UID, || marker.update(Mark::Bypassed, address(server, 53).ip(), is_set));

        mark(true);
        assert_udp((&pod, APPLICATION), (server, 53), &peer, (server, 53));
        mark(false);
        assert_udp((&pod, APPLICATION), (server, 53), &pod, (loopback, DNS_PORT));
    }
}

#[test]
fn both_backends_restore_a_callers_address_only_for_the_sidecar() {
    let own = ADDRESSES[0][1].parse().unwrap();

    for restore in [nftables::restore_callers, iptables::restore_callers] {
        let Some((pod, _peer)) = network() else { return };
        // The application's reply is routed before its address is translated back.
        pod.shell("ip route add default dev eth0");
        pod.run(ROOT, || apply(&config())).unwrap();
        assert!(!pod.run(PROXY_UID, || restores_callers(own)));

        pod.run(ROOT, || restore(PROXY_UID, &[own])).unwrap();
        assert!(pod.run(PROXY_UID, || restores_callers(own)));
        assert!(!pod.run(APPLICATION, || restores_callers(own)));
    }
}
