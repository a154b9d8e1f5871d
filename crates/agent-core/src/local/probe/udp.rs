//! UDP checks: sends an empty datagram. UDP reports only a closed port, so no response counts as passing.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use lictor_config::registration::target::split_host_port;
use lictor_types::CheckStatus;
use tokio::net::UdpSocket;
use tokio::time::Instant;

use super::Finding;
use super::connect::{Dialler, addresses};

/// The wait for a response stops this long before the timeout, so that silence passes instead of timing out.
const MARGIN: Duration = Duration::from_millis(50);

pub(super) async fn run(address: &str, limit: Duration, dialler: &Dialler) -> Result<Finding, String> {
    let until = Instant::now() + limit.saturating_sub(MARGIN.min(limit / 2));
    let (host, port) = split_host_port("UDP", address)?;
    let resolved = addresses(&host, port, dialler).await?;
    let target = resolved.first().ok_or_else(|| format!("{host} has no addresses"))?;
    let any = if target.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let failed = |error: std::io::Error| format!("dial udp {target}: {error}");
    let socket = UdpSocket::bind((any, 0)).await.map_err(failed)?;
    socket.connect(target).await.map_err(failed)?;
    socket.send(&[]).await.map_err(failed)?;
    let mut response = [0; 1];
    match tokio::time::timeout_at(until, socket.recv(&mut response)).await {
        Ok(Ok(_)) | Err(_) => Ok((CheckStatus::Passing, format!("UDP connect {address}: Success"))),
        Ok(Err(error)) => Err(failed(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn silence_passes_and_a_closed_port_fails() {
        // A dedicated address, so that no other test reuses the port once it is closed.
        let open = UdpSocket::bind("127.87.12.3:0").await.unwrap();
        let address = open.local_addr().unwrap().to_string();
        let dialler = Dialler::loopback_only();
        let run = || run(&address, Duration::from_millis(200), &dialler);
        assert_eq!(run().await, Ok((CheckStatus::Passing, format!("UDP connect {address}: Success"))));
        drop(open);
        let problem = run().await.unwrap_err();
        assert!(problem.contains("refused"), "{problem}");
    }
}
