//! The addresses at which the proxy looks for the application, and the source address that the application sees.
//!
//! Invariants
//! - With a source other than 127.0.0.1, no connection comes from 127.0.0.1 or ::1, which applications trust.
//! - An application that listens on all IPv4 addresses takes the first attempt.

mod source_ports;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

#[cfg(target_os = "linux")]
use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::{TcpSocket, TcpStream};

use crate::io::{socket, unix};

/// A loopback address that the usual rules for local clients do not list.
pub const MESH_SOURCE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 6);

/// Where the application may listen, in the order of the attempts. Never empty. A Unix socket may replace one port.
#[derive(Clone, Debug)]
pub struct ApplicationAddresses {
    targets: Arc<[Target]>,
    socket: Option<Arc<(u16, Box<Path>)>>,
    /// The pod's address, if its rules turn the source 127.B.C.D into A.B.C.D, where A is the first byte of that address.
    restoring: Option<Ipv4Addr>,
}

/// A source address that the proxy cannot use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("an IPv4 source address cannot reach an application at ::1: use 127.0.0.1 as the application's address")]
#[non_exhaustive]
pub struct SourceError;

/// Which of the addresses a connection may reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// All of them.
    All,
    /// Those that other hosts could dial.
    External,
}

#[derive(Clone, Copy, Debug)]
struct Target {
    /// With port 0. A link-local address carries its interface.
    address: SocketAddr,
    /// `None` leaves it to the kernel, which picks 127.0.0.1 for IPv4 loopback and otherwise `address`.
    source: Option<IpAddr>,
    is_external: bool,
}

impl From<IpAddr> for ApplicationAddresses {
    fn from(address: IpAddr) -> Self {
        Self::new([Target::internal(address, None)].into())
    }
}

impl ApplicationAddresses {
    fn new(targets: Arc<[Target]>) -> Self {
        Self { targets, socket: None, restoring: None }
    }

    /// One address. If it is on loopback, connections come from `source`.
    ///
    /// # Errors
    /// `address` is ::1, and `source` is not 127.0.0.1.
    pub fn single(address: IpAddr, source: Ipv4Addr) -> Result<Self, SourceError> {
        let address = address.to_canonical();
        // The kernel takes an unspecified destination for loopback.
        let is_local = address.is_loopback() || address.is_unspecified();
        match address {
            _ if source == Ipv4Addr::LOCALHOST || !is_local => Ok(address.into()),
            IpAddr::V4(_) => Ok(Self::new([Target::internal(address, Some(source.into()))].into())),
            IpAddr::V6(_) => Err(SourceError),
        }
    }

    /// Loopback and `external`, for a proxy that shares a network namespace with nothing but its application. The
    /// ports of `external` are ignored. An unspecified `source` stands for the first IPv4 address of `external`.
    pub fn of_namespace(external: &[SocketAddr], source: Ipv4Addr) -> Self {
        let [loopback_v4, loopback_v6] = [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()];
        let external = external.iter().filter(|it| ![loopback_v4, loopback_v6].contains(&it.ip()));
        let (v4, v6): (Vec<SocketAddr>, Vec<SocketAddr>) = external.partition(|it| it.is_ipv4());
        let from = |source| move |address: &SocketAddr| Target { address: *address, source, is_external: true };
        if source == Ipv4Addr::LOCALHOST {
            let loopback = [loopback_v4, loopback_v6].map(|address| Target::internal(address, None));
            return Self::new(loopback.into_iter().chain(v4.iter().chain(&v6).map(from(None))).collect());
        }
        let own = v4.first().map_or(MESH_SOURCE.into(), SocketAddr::ip);
        let source = Some(if source.is_unspecified() { own } else { source.into() });
        // An external address comes first, as without a mesh: a server may learn its own address from a connection.
        let mut targets: Vec<Target> = v4.iter().map(from(source)).collect();
        targets.push(Target::internal(loopback_v4, source));
        targets.extend(v6.iter().map(from(None)));
        // IPv6 has no second loopback address, and a link-local source cannot reach ::1.
        let global = v6.iter().find(|it| matches!(it, SocketAddr::V6(it) if !it.ip().is_unicast_link_local()));
        targets.extend(global.map(|global| Target::internal(loopback_v6, Some(global.ip()))));
        Self::new(targets.into())
    }

    /// Declares that the rules of the pod at `pod` restore the addresses of its callers. Without those rules, the
    /// application would see loopback addresses.
    #[doc(hidden)]
    #[must_use]
    pub fn restoring_callers(self, pod: Ipv4Addr) -> Self {
        Self { restoring: Some(pod), ..self }
    }

    /// The addresses for the connections of `caller`, if the application can see that as their source.
    pub(super) fn for_caller(&self, caller: IpAddr) -> Option<Self> {
        let (pod, stand_in) = self.stand_in(caller)?;

        // The rules apply only to the pod's own address.
        let with_source = |target: &Target| {
            if target.address.ip() == pod { Target { source: Some(stand_in), ..*target } } else { *target }
        };
        Some(Self { targets: self.targets.iter().map(with_source).collect(), ..self.clone() })
    }

    /// Connects to exactly `address` of the pod within `limit`, from the address of `caller` if that is possible.
    ///
    /// # Errors
    /// The application does not accept.
    #[doc(hidden)]
    pub async fn dial_as(&self, caller: IpAddr, address: SocketAddr, limit: Duration) -> io::Result<TcpStream> {
        let Some((_, stand_in)) = self.stand_in(caller).filter(|(pod, _)| *pod == address.ip()) else {
            return socket::dial(address, limit).await;
        };

        let target = Target { address, source: Some(stand_in), is_external: true };
        Self::new([target].into()).dial(address.port(), Reach::All, limit).await
    }

    /// The pod's address, and the source that the rules turn into `caller` on connections to it.
    fn stand_in(&self, caller: IpAddr) -> Option<(IpAddr, IpAddr)> {
        let (pod, IpAddr::V4(caller)) = (self.restoring?, caller.to_canonical()) else { return None };
        let [first, second, third, fourth] = caller.octets();
        let stand_in = Ipv4Addr::new(127, second, third, fourth);

        // The rules leave 127.0.0.1 alone, and the network's own address and its broadcast address cannot be a source.
        let is_usable = stand_in > Ipv4Addr::LOCALHOST && stand_in < Ipv4Addr::new(127, 255, 255, 255);
        (first == pod.octets()[0] && caller != pod && is_usable).then_some((pod.into(), stand_in.into()))
    }

    /// Whether a connection can reach a socket that is bound to `address`.
    pub fn includes(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        address.is_unspecified() || self.targets.iter().any(|target| target.address.ip() == address)
    }

    /// Sends the connections for `port` to the Unix socket at `path`, if there is one.
    pub(crate) fn with_socket(self, port: u16, path: Option<&Path>) -> Self {
        Self { socket: path.map(|path| Arc::new((port, path.into()))), ..self }
    }

    pub(super) fn socket(&self, port: u16) -> Option<&Path> {
        self.socket.as_deref().filter(|(replaced, _)| *replaced == port).map(|(_, path)| &**path)
    }

    /// The socket's path, or the first address with `port`, for logs.
    pub(crate) fn first(&self, port: u16) -> String {
        let address = || SocketAddr::new(self.targets[0].address.ip(), port).to_string();
        self.socket(port).map_or_else(address, |path| path.display().to_string())
    }

    /// Connects to `port` at the first address that accepts, within `limit`.
    ///
    /// # Errors
    /// The first address's error, if none accepts.
    pub async fn dial(&self, port: u16, reach: Reach, limit: Duration) -> io::Result<TcpStream> {
        if let Some(path) = self.socket(port) {
            return Box::pin(unix::dial(path, limit)).await;
        }
        let attempts = async {
            let mut first_error = None;
            for target in self.targets.iter().filter(|target| reach == Reach::All || target.is_external) {
                match target.connect(port).await {
                    Ok(stream) => return Ok(stream),
                    Err(error) => first_error = first_error.or(Some(error)),
                }
            }
            Err(first_error.unwrap_or_else(|| io::ErrorKind::ConnectionRefused.into()))
        };
        let stream = tokio::time::timeout(limit, attempts).await.map_err(|_| {
            let message = format!("connection to port {port} timed out after {}ms", limit.as_millis());
            io::Error::new(io::ErrorKind::TimedOut, message)
        })??;
        socket::prepare(&stream)?;
        Ok(stream)
    }
}

impl Target {
    fn internal(address: IpAddr, source: Option<IpAddr>) -> Self {
        Self { address: SocketAddr::new(address, 0), source, is_external: false }
    }

    async fn connect(mut self, port: u16) -> io::Result<TcpStream> {
        self.address.set_port(port);

        // The kernel reuses source ports by itself if either address is on loopback.
        let is_from_itself = self.is_external && self.source.is_none_or(|source| source == self.address.ip());
        if is_from_itself && !self.address.ip().is_loopback() {
            return Box::pin(source_ports::connect(|source_port| self.connect_to_itself(source_port))).await;
        }

        let socket = self.socket()?;
        if let Some(source) = self.source {
            bind(&socket, SocketAddr::new(source, 0))?;
        }
        socket.connect(self.address).await
    }

    async fn connect_to_itself(self, source_port: u16) -> io::Result<TcpStream> {
        // If the application does not listen, such a socket would be its own peer.
        if source_port == self.address.port() {
            return Err(io::ErrorKind::AddrInUse.into());
        }

        // A copy, because a link-local address carries its interface.
        let mut source = self.address;
        source.set_port(source_port);

        let socket = self.socket()?;
        socket.set_reuseaddr(true)?;
        bind(&socket, source)?;
        socket.connect(self.address).await
    }

    fn socket(self) -> io::Result<TcpSocket> {
        if self.address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }
    }
}

fn bind(socket: &TcpSocket, source: SocketAddr) -> io::Result<()> {
    // Best-effort. Without it `bind` picks a port for port 0, and cannot reuse one in TIME_WAIT as `connect` can.
    #[cfg(target_os = "linux")]
    let _ = setsockopt(socket, sockopt::IpBindAddressNoPort, &true);
    socket.bind(source)
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::process::Command;

    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;
    use crate::testing::LIMIT;

    const POD: &str = "127.0.1.2";

    fn of_namespace(external: &[&str], source: &str) -> ApplicationAddresses {
        let external: Vec<_> = external.iter().map(|it| SocketAddr::new(it.parse().unwrap(), 0)).collect();
        ApplicationAddresses::of_namespace(&external, source.parse().unwrap())
    }

    /// The peer that an application on `bound` sees, or `-` if it is not reached.
    async fn peer(addresses: &ApplicationAddresses, bound: &str, reach: Reach) -> String {
        let listener = TcpListener::bind((bound.parse::<IpAddr>().unwrap(), 0)).await.unwrap();
        match addresses.dial(listener.local_addr().unwrap().port(), reach, LIMIT).await {
            Ok(_open) => listener.accept().await.unwrap().1.ip().to_canonical().to_string(),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => "-".into(),
            Err(error) => panic!("{bound}: {error}"),
        }
    }

    #[tokio::test]
    async fn application_is_found_at_each_address_and_sees_the_source() {
        for (source, reach, expected) in [
            ("127.0.0.6", Reach::All, ["127.0.0.6", "127.0.0.6", "127.0.0.6", "127.0.0.6", "-"]),
            ("127.0.0.6", Reach::External, ["127.0.0.6", "127.0.0.6", "127.0.0.6", "-", "-"]),
            ("0.0.0.0", Reach::All, [POD, POD, POD, POD, "-"]),
            ("127.0.0.1", Reach::All, ["127.0.0.1", "127.0.0.1", "127.0.0.1", "127.0.0.1", "::1"]),
            ("127.0.0.1", Reach::External, ["127.0.0.1", "127.0.0.1", "127.0.0.1", "-", "-"]),
        ] {
            let addresses = of_namespace(&[POD], source);
            for (bound, expected) in ["0.0.0.0", "::", POD, "127.0.0.1", "::1"].into_iter().zip(expected) {
                assert_eq!(peer(&addresses, bound, reach).await, expected, "{source} {reach:?} {bound}");
            }
        }
    }

    /// Runs `test` again in a network namespace that has the addresses of a pod and 50 source ports. Returns true there.
    fn enter_pod(test: &str) -> bool {
        const INSIDE: &str = "LICTOR_TEST_IN_POD";
        const PREPARE: &str =
            "ip link set lo up; ip address add 192.0.2.7 dev lo; ip address add 2001:db8::7 dev lo nodad
            echo 40000 40049 > /proc/sys/net/ipv4/ip_local_port_range; exec \"$@\"";
        if std::env::var_os(INSIDE).is_some() {
            return true;
        }

        let in_pod = || {
            let mut command = Command::new("unshare");
            command.args(["--net", "sh", "-ec", PREPARE, "sh"]).env(INSIDE, "1");
            command
        };
        if !in_pod().arg("true").output().is_ok_and(|output| output.status.success()) {
            assert!(std::env::var_os("CI").is_none(), "CI is set and no network namespace can be created");
            // `cargo xtask test` reads this line, which libtest would capture from `println!`.
            writeln!(io::stdout(), "\nnot run: {test}: needs root and iproute2").unwrap();
            return false;
        }

        let output = in_pod().arg(std::env::current_exe().unwrap()).args(["--exact", test]).output().unwrap();
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(report.contains("test result: ok. 1 passed"), "{report}");
        false
    }

    #[tokio::test]
    async fn source_ports_are_reused_at_the_address_of_the_pod() {
        if !enter_pod(std::thread::current().name().unwrap()) {
            return;
        }

        for (bound, source) in [("192.0.2.7", "0.0.0.0"), ("192.0.2.7", "127.0.0.1"), ("2001:db8::7", "0.0.0.0")] {
            let addresses = of_namespace(&["192.0.2.7", "2001:db8::7"], source);
            let bound: IpAddr = bound.parse().unwrap();
            let port = if source == "0.0.0.0" { 80 } else { 81 };
            let listener = TcpListener::bind((bound, port)).await.unwrap();

            let mut open = Vec::new();
            for number in 0..500 {
                let dialled = addresses.dial(port, Reach::All, LIMIT).await;
                let dialled = dialled.unwrap_or_else(|error| panic!("connection {number} to {bound}: {error}"));
                let (mut accepted, peer) = listener.accept().await.unwrap();
                assert_eq!(peer.ip(), bound, "an application may trust loopback");

                // Some ports stay in use. The others wait in TIME_WAIT, because the proxy closes first.
                if number % 25 == 0 {
                    open.push((dialled, accepted));
                } else {
                    drop(dialled);
                    assert_eq!(accepted.read(&mut [0]).await.unwrap(), 0);
                }
            }
        }
    }

    #[test]
    fn ipv6_loopback_is_dialled_only_from_a_global_address() {
        let attempts = |external: &[&str]| {
            let describe = |it: &Target| format!("{}<{}", it.address.ip(), it.source.unwrap_or(it.address.ip()));
            of_namespace(external, "127.0.0.6").targets.iter().map(describe).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(attempts(&["fd00::7"]), "127.0.0.1<127.0.0.6 fd00::7<fd00::7 ::1<fd00::7");
        assert_eq!(attempts(&["10.1.1.7", "fe80::7"]), "10.1.1.7<127.0.0.6 127.0.0.1<127.0.0.6 fe80::7<fe80::7");
        assert_eq!(attempts(&["::1"]), "127.0.0.1<127.0.0.6");
    }

    #[test]
    fn stand_in_is_used_only_where_the_rules_restore_the_caller() {
        let plain = of_namespace(&["10.1.1.7", "fd00::7"], "0.0.0.0");
        let restoring = plain.clone().restoring_callers([10, 1, 1, 7].into());
        let sources = |addresses: &ApplicationAddresses, caller: &str| {
            let targets = addresses.for_caller(caller.parse().unwrap())?.targets;
            Some(Vec::from_iter(targets.iter().filter_map(|target| Some(target.source?.to_string()))).join(" "))
        };

        assert_eq!(sources(&restoring, "10.7.3.9").unwrap(), "127.7.3.9 10.1.1.7 fd00::7");
        assert_eq!(sources(&plain, "10.7.3.9"), None);
        for caller in ["10.0.0.1", "10.0.0.0", "10.255.255.255", "10.1.1.7", "192.0.2.9", "127.7.3.9", "fd00::9"] {
            assert_eq!(sources(&restoring, caller), None, "{caller}");
        }
    }

    #[tokio::test]
    async fn single_address_uses_the_source_or_rejects_it() {
        let single = |address: &str, source| ApplicationAddresses::single(address.parse().unwrap(), source);
        let hidden = single("127.0.0.1", MESH_SOURCE).unwrap();
        assert_eq!(peer(&hidden, "127.0.0.1", Reach::All).await, "127.0.0.6");
        assert_eq!(peer(&hidden, POD, Reach::All).await, "-");
        assert_eq!(peer(&single("::1", Ipv4Addr::LOCALHOST).unwrap(), "::1", Reach::All).await, "::1");
        assert_eq!(single("::1", MESH_SOURCE).unwrap_err(), SourceError);
    }
}
