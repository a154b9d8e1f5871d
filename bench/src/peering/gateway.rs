//! The mesh gateway beside Envoy, as both pass connections through by their server name.
//!
//! A connection has a real ClientHello, and then one plain request. A complete handshake would measure its two ends.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore};

use super::{Flags, get, send};
use crate::agents::{Process, address, eventually};
use crate::connection::runtime;
use crate::paired::{FAILED, Row, Table, cost, rate};
use crate::proxy::SMALL;
use crate::proxy::traffic::{self, Application, Shape, Target};

const PORT: u16 = 8443;
const ROUND: Duration = Duration::from_secs(2);
const ROWS: [Row; 4] = [
    rate("new connections/s", 0).target(1.5),
    cost("CPU per connection, µs", 0),
    cost("memory, MB", 1).target(3.0),
    FAILED,
];

#[derive(Clone, Copy)]
struct Named<'a> {
    address: SocketAddr,
    hello: &'a [u8],
}

impl Target for Named<'_> {
    type Stream = TcpStream;

    async fn dial(self) -> anyhow::Result<TcpStream> {
        let mut stream = self.address.dial().await?;
        stream.write_all(self.hello).await?;
        // Stands for the ServerHello.
        stream.read_u8().await?;
        Ok(stream)
    }

    fn host(self) -> impl Display {
        "api"
    }
}

async fn serve(mut stream: TcpStream) -> anyhow::Result<()> {
    let mut header = [0; 5];
    stream.read_exact(&mut header).await?;
    stream.read_exact(&mut vec![0; u16::from_be_bytes([header[3], header[4]]).into()]).await?;
    stream.write_u8(0).await?;
    traffic::serve(stream).await
}

pub(super) fn compare(flags: &Flags, lictor: &Path, directory: &Path, server: &Process) -> anyhow::Result<()> {
    let application = Application::start(&address(4), serve)?;
    let service = json!({"Service": "api", "Port": application.address.port(), "Connect": {"Native": true}});
    send(server, "PUT", "/v1/catalog/register", &json!({"Node": "api", "Address": address(4), "Service": service}))?;
    let roots = get(server, "/v1/connect/ca/roots")?;
    let name = format!("api.default.default.west.external.{}", roots["TrustDomain"].as_str().unwrap_or_default());
    let builder = ClientConfig::builder_with_provider(lictor_identity::material::provider())
        .with_safe_default_protocol_versions()?;
    let config = builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth();
    let mut hello = Vec::new();
    ClientConnection::new(Arc::new(config), name.clone().try_into()?)?.write_tls(&mut hello)?;

    let line =
        format!("connect gateway -kind=mesh -register -address={}:{PORT} -http-addr={}", address(10), server.http());
    let gateways = [
        Process::of(Command::new(lictor).args(line.split(' ')), directory, "gateway", &address(10))?,
        envoy(
            &crate::binary(flags.envoy.as_deref(), lictor_tests::envoy::binary)?,
            directory,
            &name,
            application.address,
        )?,
    ];
    let measure = |gateway: &Process| {
        let target = Named { address: SocketAddr::new(gateway.address.parse()?, PORT), hello: &hello };
        eventually("a connection passes", || runtime()?.block_on(traffic::connect(target, SMALL)).map(drop))?;
        let before = gateway.thread_cpu_time()?;
        let measured =
            Shape { connections: 16, response_bytes: SMALL, interval: None, reconnects: true }.run(target, ROUND)?;
        let cpu = gateway.thread_cpu_time()?.saturating_sub(before).as_secs_f64();
        anyhow::Ok([
            measured.rate(),
            cpu / measured.count() * 1e6,
            gateway.memory()?.private / 1e6,
            measured.failed.into(),
        ])
    };
    Table::begin(&["Lictor", "Envoy"]).measure("mesh gateway", &ROWS, flags.rounds, |at| measure(&gateways[at]))
}

fn envoy(binary: &Path, directory: &Path, server_name: &str, application: SocketAddr) -> anyhow::Result<Process> {
    const TYPE: &str = "type.googleapis.com/envoy.extensions.filters";
    let socket = |host: String, port: u16| json!({"socket_address": {"address": host, "port_value": port}});
    let proxy =
        json!({"@type": format!("{TYPE}.network.tcp_proxy.v3.TcpProxy"), "stat_prefix": "api", "cluster": "api"});
    let listener = json!({
        "address": socket(address(11), PORT),
        "listener_filters": [{"name": "tls", "typed_config": {"@type": format!("{TYPE}.listener.tls_inspector.v3.TlsInspector")}}],
        "filter_chains": [{"filter_chain_match": {"server_names": [server_name]}, "filters": [{"name": "tcp", "typed_config": proxy}]}],
    });
    let endpoint = json!({"endpoint": {"address": socket(application.ip().to_string(), application.port())}});
    let cluster =
        json!({"name": "api", "load_assignment": {"cluster_name": "api", "endpoints": [{"lb_endpoints": [endpoint]}]}});
    let config = json!({"static_resources": {"listeners": [listener], "clusters": [cluster]}}).to_string();
    let arguments = ["--config-yaml", &config, "--disable-hot-restart", "--concurrency", "1"];
    Process::of(Command::new(binary).args(arguments), directory, "envoy", &address(11))
}
