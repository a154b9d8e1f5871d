use bytes::Bytes;
use lictor_fuzz::{Target, outcome};
use lictor_types::{CheckStatus, encoding};
use serde_json::json;

use super::*;
use crate::export::{self, Resource};
use crate::framing::{Deframer, Frame, frame};
use crate::limits::IMPORTED_BYTES_MAX;
use crate::wire::{Payload, StreamMessage};

fn entry(node: &str, status: &str) -> CheckServiceNode {
    serde_json::from_value(json!({
        "Node": {"ID": "", "Node": node, "Address": "192.0.2.1", "Datacenter": "east"},
        "Service": {
            "ID": "web-1", "Service": "web", "Port": 80, "Tags": ["v1"], "Proxy": {"Config": {"key": "private"}},
            "TaggedAddresses": {"wan": {"Address": "lb.example", "Port": 443}, "consul-virtual": {"Address": "private"}},
        },
        "Checks": [{"CheckID": "a", "Status": "passing"}, {"CheckID": "b", "Status": status, "Output": "private"}],
    }))
    .unwrap()
}

fn access() -> MeshAccess {
    MeshAccess { sni: "web.example".into(), identities: vec!["spiffe://a".into()], protocol: "http".into() }
}

fn edits(resource: &Resource, stored: &[Instance]) -> Result<Vec<Edit>, Rejection> {
    let usage = Usage { imports: 1, instances: stored.len(), bytes: stored.iter().map(Instance::weight).sum() };
    service(&service_name(&resource.id)?, &resource.value, stored.iter(), usage, IMPORTED_BYTES_MAX)
}

fn instances(edits: Vec<Edit>) -> Vec<Instance> {
    edits.into_iter().flat_map(|edit| if let Edit::Import { stored, .. } = edit { stored } else { vec![] }).collect()
}

/// A length-delimited field, encoded without prost.
fn field(number: u8, parts: &[&[u8]]) -> Vec<u8> {
    let value = parts.concat();
    assert!(number < 16 && value.len() < 128);
    [vec![number << 3 | 2, value.len() as u8], value].concat()
}

#[test]
fn instance_is_read_by_consuls_field_numbers_and_unknown_fields_are_skipped() {
    let node = field(1, &[&field(2, &[b"n1"]), &field(3, &[b"192.0.2.1"]), &field(9, &[b"?"])]);
    let peer_meta = field(4, &[&field(1, &[b"sni"]), &field(2, &[b"id"]), &field(3, &[b"grpc"])]);
    let names = [field(1, &[b"connect-proxy"]), field(2, &[b"p0"]), field(3, &[b"db-sidecar-proxy"])].concat();
    let proxy = field(2, &[&names, &[7 << 3, 80], &field(11, &[&field(1, &[b"other"])]), &field(12, &[&peer_meta])]);
    let value = [vec![2 << 3, 1], field(1, &[&node, &proxy, &field(3, &[&field(4, &[b"maintenance"])])])].concat();
    let resource = Resource { kind: ResourceType::Service, id: "db-sidecar-proxy".into(), value: value.into() };
    let [Instance { entry, mesh }] = &instances(edits(&resource, &[]).unwrap())[..] else { panic!() };
    assert_eq!((entry.node.address.as_str(), entry.service.port), ("192.0.2.1", 80));
    assert_eq!(entry.service.connect_destination(), Some("db"));
    assert_eq!(entry.checks[0].status, CheckStatus::Critical);
    assert_eq!(*mesh, Some(MeshAccess { sni: "sni".into(), identities: vec!["id".into()], protocol: "grpc".into() }));
}

#[test]
fn export_has_one_check_and_nothing_private() {
    let entries = [entry("n1", "warning")];
    for resource in [export::service("web", &entries), export::proxies("web", Some(&access()), &entries)] {
        assert!(!String::from_utf8_lossy(&resource.value).contains("private"));
        let [Instance { entry, mesh }] = &instances(edits(&resource, &[]).unwrap())[..] else { panic!() };
        assert_eq!(entry.checks.iter().map(|it| it.status).collect::<Vec<_>>(), [CheckStatus::Warning]);
        assert_eq!(entry.service.tagged_addresses["wan"].port, 443);
        assert_eq!(*mesh, (resource.id != "web").then(access));
    }
    assert!(export::proxies("web", None, &entries).value.is_empty());
}

#[test]
fn only_the_difference_is_written_and_each_edit_fits_a_log_entry() {
    let mut entries: Vec<_> = (0..5000).map(|number| entry(&format!("n{number}"), "passing")).collect();
    let first = edits(&export::service("web", &entries), &[]).unwrap();
    assert!(first.iter().all(|edit| encoding::encode(edit).len() < EDIT_BYTES));
    let before = instances(first);
    assert_eq!(edits(&export::service("web", &entries), &before).unwrap(), []);
    entries[7] = entry("n7", "critical");
    entries.pop();
    let [Edit::Import { stored, removed, .. }] = &edits(&export::service("web", &entries), &before).unwrap()[..] else {
        panic!()
    };
    assert_eq!((stored.len(), &removed[..]), (1, &[("n4999".to_owned(), "web-1".to_owned())][..]));
}

#[test]
fn service_over_a_limit_or_with_a_foreign_instance_is_rejected() {
    let one = export::service("web", &[entry("n1", "passing")]).value;
    let mut tagged = entry("n1", "passing");
    tagged.service.tags = vec![String::new(); 40_000];
    let none = Usage::default();
    for (name, value, usage, cause) in [
        ("web", one.clone(), Usage { imports: 2 * SERVICES_MAX, ..none }, "10000 services"),
        ("web", one.clone(), Usage { instances: INSTANCES_MAX, ..none }, "100000 instances"),
        ("web", one.clone(), Usage { bytes: IMPORTED_BYTES_MAX, ..none }, "256 MiB"),
        ("web", export::service("web", &[tagged]).value, none, "65536 bytes"),
        ("web", one.repeat(2).into(), none, "twice"),
        ("web", one.slice(..20), none, "protobuf"),
        ("db", one.clone(), none, "of the service \"web\""),
    ] {
        let error = service(&name.parse().unwrap(), &value, [].iter(), usage, IMPORTED_BYTES_MAX).unwrap_err();
        assert!(error.to_string().contains(cause), "{cause}: {error}");
    }
}

#[test]
fn list_prunes_other_imports_and_spares_the_proxies_of_its_services() {
    let stored = ["db", "db-sidecar-proxy", "web", "web-sidecar-proxy"];
    let prune = |names| service_list(&export::service_list(names).value, stored.into_iter());
    assert_eq!(prune(vec!["Web".into()]).unwrap(), [Edit::Prune(vec!["db".into(), "db-sidecar-proxy".into()])]);
    assert!(prune(vec!["web".into(); SERVICES_MAX + 1]).is_err());
    assert!(prune(vec!["a\nb".into()]).is_err());
}

#[test]
fn bundle_cannot_take_our_trust_domain_or_change_its_own() {
    let read = |domain: &str, roots, expected| {
        let bundle = TrustBundle { trust_domain: domain.into(), roots: vec!["root".into(); roots], tls12_suites: None };
        trust_bundle(&export::trust_bundle(bundle).value, "own.consul", expected).is_ok()
    };
    assert!(read("a.consul", 16, None) && read("a.consul", 1, Some("a.consul")));
    assert!(!read("OWN.consul", 1, None) && !read("b.consul", 1, Some("a.consul")) && !read("a/b", 1, None));
    assert!(!read("a.consul", 17, None) && !read("a.consul", 0, None));
}

fn receive(message: Bytes) -> Result<(), Rejection> {
    let Some(Payload::Response(response)) = StreamMessage::decode(message)?.payload else { return Ok(()) };
    match value(&response)? {
        (ResourceType::TrustBundle, value) => trust_bundle(value, "own.consul", None).map(drop),
        (ResourceType::ServerAddresses, value) => server_addresses(value).map(drop),
        (ResourceType::ServiceList, value) => service_list(value, ["web"].into_iter()).map(drop),
        (kind, value) => {
            let resource = Resource { kind, id: response.id.clone(), value: value.to_vec().into() };
            let logged = encoding::encode(&edits(&resource, &[])?);
            assert_eq!(edits(&resource, &instances(encoding::decode(&logged).unwrap())).unwrap(), []);
            Ok(())
        }
    }
}

#[test]
fn fuzz_accepted_resource_can_be_logged_and_its_repetition_writes_nothing() {
    let entries = [entry("n1", "passing"), entry("n2", "critical")];
    let resources = [
        export::service("web", &entries),
        export::proxies("web", Some(&access()), &entries),
        export::service_list(vec!["web".into()]),
        export::server_addresses(vec!["192.0.2.1:8503".into()]),
        export::trust_bundle(TrustBundle {
            trust_domain: "a.consul".into(),
            roots: vec!["root".into()],
            tls12_suites: None,
        }),
    ];
    let seeds = resources.map(|it| frame(&StreamMessage::from(Payload::Response(it.into_response(1)))).to_vec()).into();
    let words: &[&[u8]] = &[b"\x0a\x00", b"\xff\xff\xff\xff\x0f", b"*"];
    Target { name: "peering-streams", seeds, words, cases: 10_000 }.run(|bytes| {
        match Deframer::default().next(&mut Bytes::copy_from_slice(bytes), 2048) {
            Ok(Some(Frame::Complete(message))) => outcome(receive(message).map_err(|error| error.to_string().len())),
            Ok(Some(Frame::Oversized(start))) => outcome(wire::Response::of_truncated(&start).is_some()),
            Ok(None) | Err(_) => 0,
        }
    });
}
