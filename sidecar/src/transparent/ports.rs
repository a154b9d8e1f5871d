//! The mesh ports that Services add to a pod after its admission, with their names and protocols.

use std::net::IpAddr;
use std::time::Duration;

use lictor_proxy::inbound::{Inbound, PublishedPorts};
use lictor_runtime::transport::Boxed;
use lictor_types::ServiceName;
use lictor_types::address_table::{ExtraPort, MeshPod, Row};
use lictor_types::intention_ports::DeclaredPorts;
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

impl TablePorts {
    /// Declares the ports of `inbound` now, and returns the task that does so after each change of the table.
    pub(super) fn declare(mut self, inbound: Inbound) -> impl Future<Output = ()> {
        inbound.declare_ports(self.declared());

        async move {
            while self.table.changed().await.is_ok() {
                inbound.declare_ports(self.declared());
            }
        }
    }

    fn declared(&self) -> DeclaredPorts {
        let table = self.table.borrow();
        let pod = self.own_row(&table);

        pod.map(|pod| pod.declared_ports(self.service.as_str(), table.options(self.pod))).unwrap_or_default()
    }

    /// The pod's row, unless the table still lists the address's previous owner.
    fn own_row(&self, table: &Table) -> Option<MeshPod> {
        let Some(Ok(Row::Pod(pod))) = table.row(self.pod) else { return None };
        // A pod without a port has its service only in the options.
        let is_own = pod.services.iter().any(|it| it.name == self.service)
            || table.options(self.pod).default_service.is_some_and(|it| it.name == self.service);
        is_own.then_some(pod)
    }

    fn extra_ports(&self, table: &Table) -> Vec<ExtraPort> {
        self.own_row(table).map(|pod| pod.extra_ports).unwrap_or_default()
    }

    fn own_ports(&self, table: &Table) -> Vec<u16> {
        self.extra_ports(table).iter().filter(|extra| extra.service == self.service).map(|extra| extra.port).collect()
    }
}

impl PublishedPorts for TablePorts {
    fn current(&self) -> Vec<u16> {
        self.own_ports(&self.table.borrow())
    }

    fn is_foreign(&self, port: u16) -> bool {
        self.extra_ports(&self.table.borrow()).iter().any(|extra| extra.port == port && extra.service != self.service)
    }

    fn contains(&self, port: u16) -> Boxed<'_, bool> {
        let (mut table, lists_it) = (self.table.clone(), move |table: &Table| self.own_ports(table).contains(&port));
        Box::pin(async move { matches!(timeout(TABLE_LAG, table.wait_for(lists_it)).await, Ok(Ok(_))) })
    }
}
