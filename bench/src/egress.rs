//! What egress policies cost a sidecar. Its code runs in this process, and every address leads to a site on loopback.
//!
//! The control is the plain relay, by which a sidecar carries a connection that stays inside the cluster.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use lictor_identity::{Credentials, Tls};
use lictor_proxy::ProxyDeps;
use lictor_proxy::io::socket;
use lictor_proxy::outbound::egress::{EgressCall, EgressGuard, Outside};
use lictor_proxy::outbound::{ConnectError, Dialer, Remote};
use lictor_proxy::telemetry::Metrics;
use lictor_route_table::egress::{Lookup, Selected, Spec};
use lictor_runtime::transport::Boxed;
use lictor_runtime::{Resolver, SeededRng, SystemClock, Tasks};
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore};

use crate::agents::own_memory;
use crate::report::{heading, median, spread, with_limit};

const CONNECTIONS: u32 = 2000;
const NAMES: u32 = 100_000;
const HOST: &str = "api.example.com";
const DIALLED: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 443);
const TIMEOUT: Duration = Duration::from_secs(10);

/// The targets, in microseconds and MiB.
const ADDED_CPU_MAX: f64 = 100.0;
const MEMORY_MAX: f64 = 4.0;

/// Flags of this benchmark.
#[derive(Args)]
pub(crate) struct Flags {
    /// Rounds, in each of which both variants carry 2,000 connections.
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u32).range(1..=50))]
    rounds: u32,
}

/// The site at every address.
struct Site(SocketAddr);

impl Outside for Site {
    fn contains(&self, _: IpAddr) -> bool {
        true
    }

    fn resolve<'a>(&'a self, _: &'a str) -> Boxed<'a, io::Result<Vec<IpAddr>>> {
        Box::pin(async { Err(io::Error::other("every address of the benchmark has been looked up")) })
    }

    fn dial(&self, _: SocketAddr) -> Boxed<'_, io::Result<TcpStream>> {
        Box::pin(socket::dial(self.0, TIMEOUT))
    }
}

/// Measures and prints.
pub(crate) fn run(flags: &Flags) -> anyhow::Result<()> {
    heading(&std::env::current_exe()?);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let guard = Arc::<EgressGuard>::default();
    guard.set_policies(largest_policy()?);

    let before = own_memory()?;
    for name in 0..NAMES {
        let lookup = Lookup::new(&format!("bucket-{name}.storage.example.com edge-{name}.region-1.example.net"));
        guard.record(Ipv4Addr::from_bits((198 << 24) + name).into(), lookup, TIMEOUT);
    }
    let mebibytes = (own_memory()? - before) / f64::from(1 << 20);

    guard.record(DIALLED.ip(), Lookup::new(&format!("{HOST} edge.example.net")), TIMEOUT);
    let mut plain = Vec::new();
    let mut guarded = Vec::new();
    for _ in 0..flags.rounds {
        plain.push(runtime.block_on(measure(None))?);
        guarded.push(runtime.block_on(measure(Some(&guard)))?);
    }
    let added = median(guarded.iter().zip(&plain).map(|(guarded, plain)| guarded - plain).collect());

    println!("| what | value | target |\n|---|---|---|");
    println!("| egress: CPU of a plain connection, µs | {} | – |", spread(&plain, 1));
    println!("| egress: CPU of an allowed connection, µs | {} | – |", spread(&guarded, 1));
    println!("| egress: added CPU, µs | {} |", with_limit(added, ADDED_CPU_MAX, 1));
    println!("| egress: private memory of 100,000 names, MiB | {} |", with_limit(mebibytes, MEMORY_MAX, 1));
    Ok(())
}

/// A namespace's complete budget in the most rules, of which only the last one allows [`HOST`].
fn largest_policy() -> anyhow::Result<Selected> {
    let rule =
        |rule| json!({ "domainNames": Vec::from_iter((0..10).map(|name| format!("*.{name}.{rule}.example.org"))) });
    let mut rules = Vec::from_iter((0..99).map(rule));
    rules.push(json!({ "domainNames": [HOST, "*.storage.example.com"] }));

    let spec = Spec::parse(&json!({ "allow": rules })).map_err(anyhow::Error::msg)?;
    Ok(Selected::new([&[Arc::new(spec.policy("shop", "orders", false))], &[]], "shop", &["orders".into()]))
}

/// The CPU time of this thread for one connection, in microseconds. The clients and the site have another thread.
async fn measure(guard: Option<&Arc<EgressGuard>>) -> anyhow::Result<f64> {
    let deps = ProxyDeps::new(Arc::new(SystemClock), Arc::new(SeededRng::new(1)), Resolver::from_system());
    let tls = Tls::new(Arc::new(SystemClock));
    let dialer = Dialer::new(tls, Credentials::closed().1, &deps, &Metrics::new(1, 100), Tasks::new());

    let redirected = TcpListener::bind("127.0.0.1:0").await?;
    let site = std::net::TcpListener::bind("127.0.0.1:0")?;
    let site_address = site.local_addr()?;
    let proxy_address = redirected.local_addr()?;
    let load = std::thread::spawn(move || converse(proxy_address, &site));

    let began = thread_cpu_time()?;
    for _ in 0..CONNECTIONS {
        let (application, caller) = tokio::time::timeout(TIMEOUT, redirected.accept()).await??;
        let connect = async {
            match guard {
                Some(guard) => {
                    Ok(Remote::Egress(EgressCall::new(Arc::clone(guard), DIALLED, Box::new(Site(site_address)), false)))
                }
                None => Site(site_address).dial(DIALLED).await.map(Remote::Plain).map_err(|_| ConnectError::NoInstance),
            }
        };
        dialer.proxy(application, caller, DIALLED, Box::pin(connect)).await;
    }
    let used = thread_cpu_time()? - began;

    load.join().ok().context("the load has panicked")??;
    Ok(used.as_secs_f64() * 1e6 / f64::from(CONNECTIONS))
}

/// Each connection carries a real ClientHello, and one byte back.
fn converse(proxy: SocketAddr, site: &std::net::TcpListener) -> anyhow::Result<()> {
    let config = ClientConfig::builder().with_root_certificates(RootCertStore::empty()).with_no_client_auth();
    let mut hello = Vec::new();
    ClientConnection::new(Arc::new(config), HOST.try_into()?)?.write_tls(&mut hello)?;

    let mut received = vec![0; hello.len()];
    for _ in 0..CONNECTIONS {
        let mut client = std::net::TcpStream::connect(proxy)?;
        client.write_all(&hello)?;

        let (mut server, _) = site.accept()?;
        server.read_exact(&mut received)?;
        server.write_all(&[1])?;
        drop(server);
        ensure!(client.read_to_end(&mut Vec::new())? == 1, "the response is incomplete");
    }
    Ok(())
}

fn thread_cpu_time() -> anyhow::Result<Duration> {
    let statistics = std::fs::read_to_string("/proc/thread-self/schedstat")?;

    Ok(Duration::from_nanos(statistics.split(' ').next().unwrap_or_default().parse()?))
}
