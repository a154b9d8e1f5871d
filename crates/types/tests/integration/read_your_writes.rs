//! Golden encodings of read-your-writes and cross-datacenter requests.

use lictor_types::{Coordinate, DatacenterMap, NodeCoordinate};

use super::*;

#[test]
fn minimum_index_read_encoding_is_stable() {
    let freshness = QueryOptions { consistency: Consistency::Stale, block: None };
    let body = RequestBody::Read(ReadRequest { query: Query::CaRoots, freshness, at_least: Some(Index(41)) });
    check("request-read-at-least", Request::new(Credential::new("secret"), body));
}

#[test]
fn cross_datacenter_encoding_is_stable() {
    let body = RequestBody::Operate(Operation::Datacenters);
    let remote = Request { datacenter: Some("dc2".into()), ..Request::new(Credential::anonymous(), body) };
    check("request-elsewhere", remote);
    let coord = Coordinate { vec: vec![0.5], error: 1.0, adjustment: 0.0, height: 0.25 };
    let server = NodeCoordinate { node: "s1.dc2".parse().unwrap(), segment: String::new(), coord };
    let map = DatacenterMap { datacenter: "dc2".into(), area_id: "wan".into(), coordinates: vec![server] };
    check("report-datacenters", Response::Report(Report::Datacenters(vec![map])));
}
