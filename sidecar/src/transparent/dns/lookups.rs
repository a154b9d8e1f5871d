//! The names under which a DNS response returns its addresses.

use std::net::IpAddr;
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::{Name, RData, RecordType};
use lictor_route_table::egress::Lookup;
use lictor_types::traffic::is_host_name;

/// The most CNAME records that are followed. Resolvers give up at about as many.
const ALIASES_MAX: usize = 16;

/// The addresses of one question.
pub(in crate::transparent) struct Answers {
    pub(in crate::transparent) lookup: Lookup,
    /// Each with its TTL.
    pub(in crate::transparent) addresses: Vec<(IpAddr, Duration)>,
}

/// The addresses at the end of the question's CNAME chain. Records of other names count for nothing.
///
/// `service_domain` follows the name and the namespace of each Service.
pub(super) fn parse(response: &[u8], service_domain: Option<&str>) -> Option<Answers> {
    let message = Message::from_vec(response).ok()?;
    let mut chain = vec![message.queries.first()?.name()];

    let target_of = |alias: &Name| {
        message.answers.iter().find_map(|record| match &record.data {
            RData::CNAME(target) if record.name == *alias => Some(&target.0),
            _ => None,
        })
    };
    while let Some(target) = target_of(chain.last()?).filter(|_| chain.len() <= ALIASES_MAX) {
        chain.push(target);
    }

    let last = *chain.last()?;
    let records = message.answers.iter().filter(|record| record.name == *last);
    let addresses = records.filter_map(|record| Some((record.data.ip_addr()?, Duration::from_secs(record.ttl.into()))));
    let addresses = Vec::from_iter(addresses);

    let names = Vec::from_iter(chain.into_iter().filter_map(host_name));
    let domain = names.first()?.splitn(3, '.').nth(2);

    let mut lookup = Lookup::new(&names.join(" "));
    lookup.is_of_service = domain.is_some() && domain == service_domain;
    Some(Answers { lookup, addresses }).filter(|answers| !answers.addresses.is_empty())
}

/// The domain of the cluster's Services, such as `svc.cluster.local`, if it ends one of the search domains.
pub(in crate::transparent) fn service_domain(resolv_conf: &str) -> Option<String> {
    let search = resolv_conf.lines().filter_map(|line| line.strip_prefix("search")).next_back()?;
    let domain = search.split_whitespace().find_map(|domain| {
        [Some(domain), domain.split_once('.').map(|(_, parent)| parent)]
            .into_iter()
            .flatten()
            .find(|domain| domain.starts_with("svc."))
    });

    Some(domain?.trim_end_matches('.').to_ascii_lowercase())
}

/// A query for the absolute name `name`.
pub(super) fn query(name: &str, kind: RecordType) -> Option<Vec<u8>> {
    let mut message = Message::new(1, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).ok()?, kind));

    message.to_vec().ok()
}

/// A label may hold any byte. One with a dot must not pass for two.
fn host_name(name: &Name) -> Option<String> {
    let labels = name.iter().map(|label| str::from_utf8(label).ok().filter(|label| !label.contains('.')));
    let name = labels.collect::<Option<Vec<_>>>()?.join(".").to_ascii_lowercase();

    is_host_name(&name).then_some(name)
}

#[cfg(test)]
mod tests {
    use hickory_proto::rr::Record;
    use hickory_proto::rr::rdata::{A, CNAME};

    use super::*;

    /// `/` stands for a dot inside a label.
    fn name(written: &str) -> Name {
        Name::from_labels(written.split('.').map(|label| label.replace('/', ".").into_bytes())).unwrap()
    }

    /// The names and the addresses.
    fn parsed(question: &str, records: &[(&str, &str)]) -> Option<(String, Vec<String>)> {
        let mut message = Message::new(1, MessageType::Response, OpCode::Query);
        message.add_query(Query::query(name(question), RecordType::A));
        for (owner, data) in records {
            let data = data.parse().map_or_else(|_| RData::CNAME(CNAME(name(data))), |address| RData::A(A(address)));
            message.add_answer(Record::from_rdata(name(owner), 1, data));
        }

        let answers =
            parse(&message.to_vec().unwrap(), service_domain("search shop.svc.k8s.test k8s.test").as_deref())?;
        assert_eq!(answers.lookup.is_of_service, question.ends_with(".svc.k8s.test"));
        Some((answers.lookup.as_str().into(), answers.addresses.iter().map(|(ip, _)| ip.to_string()).collect()))
    }

    #[test]
    fn chain_is_followed_in_any_order_and_other_records_are_ignored() {
        let records = [
            ("c.example", "192.0.2.1"),
            ("other.example", "192.0.2.9"),
            ("B.example", "c.example"),
            ("a.example", "b.example"),
        ];

        let expected = ("a.example b.example c.example".to_owned(), vec!["192.0.2.1".to_owned()]);
        assert_eq!(parsed("A.Example", &records), Some(expected));
        assert_eq!(parsed("unrelated.example", &records), None);
        assert_eq!(parsed("a.example", &[("a.example", "b.example"), ("b.example", "a.example")]), None);
    }

    #[test]
    fn name_that_is_no_host_name_is_not_retained() {
        for target in ["x.api/example.com", "api.example.com x.example", "<b>.example"] {
            let (names, _) = parsed("a.example", &[("a.example", target), (target, "192.0.2.1")]).unwrap();
            assert_eq!(names, "a.example");
        }
    }

    #[test]
    fn only_the_clusters_own_domain_has_services() {
        for question in ["db.shop.svc.k8s.test", "db.shop.svc.example.org"] {
            assert!(parsed(question, &[(question, "192.0.2.1")]).is_some());
        }
    }
}
