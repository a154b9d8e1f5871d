//! TCP checks.

use lictor_config::registration::target::split_host_port;
use lictor_types::CheckStatus;

use super::Finding;
use super::connect::{Dialler, Tls, reach};

pub(super) async fn run(address: &str, tls: Option<&Tls>, dialler: &Dialler) -> Result<Finding, String> {
    let (host, port) = split_host_port("TCP", address)?;
    reach(&host, port, tls, false, dialler).await?;
    Ok((CheckStatus::Passing, format!("TCP connect {address}: Success")))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use lictor_config::{CheckDefinition, Programs};
    use tokio::net::TcpListener;

    use super::*;
    use crate::local::probe::Probe;

    #[tokio::test]
    async fn refused_connection_names_address() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let definition = CheckDefinition { tcp: address.clone(), ..CheckDefinition::default() };
        let (probe, dialler) = (Probe::of(&definition).unwrap(), Dialler::loopback_only());
        let run = || probe.run(&dialler, Duration::from_secs(10), Programs::default(), 4096);
        assert_eq!(run().await, (CheckStatus::Passing, format!("TCP connect {address}: Success")));
        drop(listener);
        let (status, output) = run().await;
        assert_eq!(status, CheckStatus::Critical);
        assert!(output.contains(&address) && output.contains("refused"), "{output}");
    }
}
