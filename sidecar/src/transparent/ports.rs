//! The mesh ports that Services add to a pod after its admission.

use std::net::IpAddr;
use std::time::Duration;

use lictor_proxy::inbound::PublishedPorts;
use lictor_runtime::transport::Boxed;
use lictor_types::ServiceName;
use lictor_types::address_table::Row;
use tokio::sync::watch;
use tokio::time::timeout;

use super::Table;

/// How long a handshake waits for a port that the caller's address table has and ours does not have yet.
const TABLE_LAG: Duration = Duration::from_secs(1);

/// Where the address table lists a service's ports.
pub(super) struct TablePorts {
    pub(super) table: watch::Receiver<Table>,
    pub(super) pod: IpAddr,
    pub(super) service: ServiceName,
}

impl PublishedPorts for TablePorts {
    fn contains(&self, port: u16) -> Boxed<'_, bool> {
        let lists_it = move |table: &Table| {
            matches!(table.row(self.pod), Some(Ok(Row::Pod(own)))
                if own.extra_ports.iter().any(|extra| extra.port == port && extra.service == self.service))
        };
        let mut table = self.table.clone();
        Box::pin(async move { matches!(timeout(TABLE_LAG, table.wait_for(lists_it)).await, Ok(Ok(_))) })
    }
}
