//! Allows or denies by the client's address.

use std::net::IpAddr;

use lictor_route_table as table;
use lictor_runtime::Cidr;

pub(super) struct AddressList {
    allowed: Box<[Cidr]>,
    denied: Box<[Cidr]>,
}

impl AddressList {
    pub(super) fn compile(list: &table::AddressList) -> Result<Self, String> {
        let parse = |ranges: &[String]| ranges.iter().map(|it| it.parse()).collect::<Result<Box<[Cidr]>, String>>();
        Ok(Self { allowed: parse(&list.allowed)?, denied: parse(&list.denied)? })
    }

    pub(super) fn allows(&self, client: IpAddr) -> bool {
        let holds = |ranges: &[Cidr]| ranges.iter().any(|range| range.holds(client));
        (self.allowed.is_empty() || holds(&self.allowed)) && !holds(&self.denied)
    }
}
