//! Golden encodings of the address table.

use lictor_types::address_table::{
    Cursor, EndpointGroup, ExtraPort, Header, MeshPod, Page, PodService, Row, ServicePort,
};
use lictor_types::{Answer, Index, Query};

use super::check;

#[test]
fn address_table_encoding_is_stable() {
    let (address, other) = ("10.1.0.7".parse().unwrap(), "fd00::7".parse().unwrap());
    let service = PodService { name: "web".parse().unwrap(), port: 8080, inbound_port: 20000 };
    let extra_ports = vec![ExtraPort { port: 9090, service: service.name.clone() }];
    let pod = MeshPod { address, services: vec![service.clone()], extra_ports };
    let named = Row::NamedService(service.name.clone());
    let group = EndpointGroup { target_port: 8080, service: Some(service), ready: vec![address], unready: vec![other] };
    let ports = vec![ServicePort { port: 80, groups: vec![group], ignores_health: false }];
    check("address-rows", vec![Row::Service(ports), named, Row::PlainService, Row::Pod(pod.clone()), Row::PlainPod]);
    check(
        "address-header",
        Header { service_ranges: vec!["10.96.0.0/12".into()], pod_ranges: vec!["fd00::/64".into()] },
    );

    let next = Cursor { epoch: Index(1), after: Index(2), as_of: Index(3) };
    let rows = vec![(address, Some(vec![1].into())), (other, None)];
    let page = Page { is_reset: true, header: Some(vec![2].into()), rows, next, has_more: false };
    check("query-address-table", vec![Query::AddressTable(Some(next)), Query::PodAt(address)]);
    check("answer-address-table", vec![Answer::AddressTable(Some(page)), Answer::Pod(Some(pod))]);
}
