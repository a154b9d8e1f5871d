//! Topics, and how the result of a query becomes records and back.
//!
//! The record with the empty key is the result without its list, and each entry of the list is a record of its own. So
//! one changed entry is a small delta.

use std::fmt;
use std::net::IpAddr;

use lictor_types::encoding::{self, DecodeError};
use lictor_types::query::ServiceQuery;
use lictor_types::route_table::Scope;
use lictor_types::{Answer, ApiError, CheckServiceNode, Index, NodeService, Query, Read, ServiceName};
use minicbor::{Decode, Encode};

use super::Records;
use super::endpoints::Endpoint;

/// Ends the node name in the key of an endpoint. Names have no control characters.
const SEPARATOR: char = '\0';

/// What a subscription follows.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[non_exhaustive]
pub enum Topic {
    /// The result of a query.
    #[n(0)]
    Query(#[n(0)] Query),
    /// The instances that a health query returns, reduced to node name, address, health, weight and locality.
    #[n(1)]
    Endpoints(#[n(0)] Query),
    /// The header of the address table.
    #[n(2)]
    AddressHeader,
    /// What one address leads to.
    #[n(3)]
    Address(#[n(0)] IpAddr),
    /// The addresses that a service is likely to call.
    #[n(4)]
    AddressPrefetch(#[n(0)] ServiceName),
    /// The rows of one scope of the route table. [`super::ScopeFollower`] reads them.
    #[n(5)]
    Routes(#[n(0)] Scope),
    /// The result of a match of intentions by destination, whose sources may be `NAMESPACE_*`.
    #[doc(hidden)]
    #[n(6)]
    Intentions(#[n(0)] Query),
}

impl Topic {
    /// The query that yields the topic's value, if one does. It serves the topic where the stream cannot.
    pub fn query(&self) -> Option<&Query> {
        match self {
            Self::Query(query) | Self::Endpoints(query) | Self::Intentions(query) => Some(query),
            Self::AddressHeader | Self::Address(_) | Self::AddressPrefetch(_) | Self::Routes(_) => None,
        }
    }

    /// The value for a result of [`Self::query`].
    ///
    /// It leaves out the index, which unrelated writes can advance. Only the CA roots retain theirs: a restore always
    /// advances it, and so a sidecar learns of the restore.
    pub fn records(&self, index: Index, mut answer: Answer, filtered_by_acls: bool) -> Records {
        let mut records = Records::new();
        match (self, &mut answer) {
            (Self::Endpoints(_), Answer::CheckServiceNodes(instances)) => {
                let instances = std::mem::take(instances);
                // The instances of one node are adjacent.
                for of_node in instances.chunk_by(|one, other| one.node.name == other.node.name) {
                    records.extend(of_node.iter().enumerate().map(|(ordinal, instance)| {
                        let key = format!("{}{SEPARATOR}{ordinal}", instance.node.name);
                        (key.into_bytes(), compact(&Endpoint::of(instance)))
                    }));
                }
            }
            (_, Answer::VirtualAddresses(services)) => {
                records.extend(services.drain(..).map(|it| (it.service.to_ascii_lowercase().into(), compact(&it))));
            }
            _ => {}
        }
        let index = if matches!(answer, Answer::CaRoots(_)) { index } else { Index(1) };
        let read = Read { index, answer, filtered_by_acls, last_contact_millis: 0, known_leader: true };
        records.insert(Vec::new(), compact(&read));
        records
    }

    /// The inverse of [`Self::records`].
    ///
    /// # Errors
    /// The records are invalid, or of a newer release.
    pub fn read(&self, records: &Records) -> Result<Read, ApiError> {
        let invalid = |error: DecodeError| ApiError::failed(format!("invalid update on the stream: {error}"));
        let head = records.get(&Vec::new()).map_or(&[][..], Vec::as_slice);
        let mut read: Read = encoding::decode(head).map_err(invalid)?;
        let entries = records.iter().skip(1);
        match (self.service(), &mut read.answer) {
            (Some(query), Answer::CheckServiceNodes(instances)) => {
                let template = NodeService::new(query.service.clone());
                let mut all: Vec<CheckServiceNode> = Vec::with_capacity(records.len() - 1);
                for (key, record) in entries {
                    let endpoint: Endpoint = encoding::decode(record).map_err(invalid)?;
                    let key = String::from_utf8_lossy(key);
                    all.extend(endpoint.into_instance(key.split(SEPARATOR).next().unwrap_or_default(), &template));
                }
                *instances = all.into();
            }
            (_, Answer::VirtualAddresses(services)) => {
                *services = entries.map(|(_, it)| encoding::decode(it)).collect::<Result<_, _>>().map_err(invalid)?;
            }
            _ => {}
        }
        Ok(read)
    }

    /// The service of an endpoints topic. `None` for other topics, and if the query is no health query.
    pub fn service(&self) -> Option<&ServiceQuery> {
        let Self::Endpoints(query) = self else { return None };
        let query = if let Query::Selected(selection) = query { &selection.query } else { query };
        if let Query::HealthService(query) = query { Some(query) } else { None }
    }
}

/// A short name for logs. A query can hold a proxy's configuration, which must not be logged.
impl fmt::Display for Topic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self, self.service()) {
            (_, Some(query)) => write!(f, "instances of {}", query.service),
            (Self::Query(Query::CaRoots), _) => f.write_str("mesh roots"),
            (Self::Query(Query::IntentionMatch(it)) | Self::Intentions(Query::IntentionMatch(it)), _) => {
                write!(f, "intentions of {}", it.name)
            }
            (Self::Query(Query::DiscoveryChain(it)), _) => write!(f, "chain of {}", it.service),
            (Self::Query(Query::Completed(it)), _) => write!(f, "registration of {}", it.name),
            (Self::Query(Query::ConfigEntry(it)), _) => write!(f, "config entry {}/{}", it.kind.as_str(), it.name),
            (Self::Query(_) | Self::Endpoints(_) | Self::Intentions(_), _) => f.write_str("catalog query"),
            (Self::AddressHeader | Self::Address(_) | Self::AddressPrefetch(_), _) => f.write_str("address table"),
            (Self::Routes(scope), _) => write!(f, "routes of {scope}"),
        }
    }
}

/// Encodes without spare capacity, since records are retained.
pub(super) fn compact<T: Encode<()>>(value: &T) -> Vec<u8> {
    encoding::encode(value).as_slice().to_vec()
}

#[cfg(test)]
mod tests {
    use lictor_types::gateway::VirtualAddress;
    use lictor_types::{CheckStatus, Locality};

    use super::*;
    use crate::testing::row;

    fn endpoints(instances: &[CheckServiceNode]) -> Records {
        let topic = Topic::Endpoints(Query::HealthService(ServiceQuery::all("web".parse().unwrap())));
        topic.records(Index(7), Answer::CheckServiceNodes(instances.to_vec().into()), false)
    }

    #[test]
    fn endpoint_is_small_and_ignores_check_output_and_meta() {
        let mut instance = row("web-0", "10.244.123.123", "", CheckStatus::Passing);
        instance.service.locality = Some(Locality { region: "us-east-1".into(), zone: "us-east-1a".into() });
        instance.service.create_index = Index(1 << 30);
        let before = endpoints(&[instance.clone()]);
        let record = before.values().last().unwrap();
        assert!(record.len() <= 64, "{} bytes", record.len());
        instance.checks[0].output = "200 OK".into();
        instance.service.meta.insert("build".into(), "2".into());
        instance.service.modify_index = Index(9);
        assert_eq!(endpoints(&[instance.clone()]), before);
        assert_eq!(endpoints(&[instance.clone(), instance.clone()]).len(), 3, "instances of one node stay apart");
        instance.checks[0].status = CheckStatus::Warning;
        assert_ne!(endpoints(&[instance]), before);
    }

    #[test]
    fn only_the_roots_change_with_the_index() {
        let at = |index, answer: &Answer| Topic::Query(Query::CaRoots).records(Index(index), answer.clone(), false);
        let (roots, entry) = (Answer::CaRoots(None), Answer::ConfigEntry(None));
        assert_ne!(at(7, &roots), at(8, &roots));
        assert_eq!(at(7, &entry), at(8, &entry));
    }

    #[test]
    fn virtual_addresses_are_one_record_each() {
        let address = |service: &str| VirtualAddress {
            service: service.into(),
            place: 1,
            manual: Vec::new(),
            create_index: Index(1),
            modify_index: Index(1),
        };
        let answer = Answer::VirtualAddresses(vec![address("api"), address("Web")]);
        let topic = Topic::Query(Query::VirtualAddresses);
        let records = topic.records(Index(7), answer.clone(), true);
        let read = topic.read(&records).unwrap();
        assert_eq!((records.len(), read.answer, read.filtered_by_acls), (3, answer, true));
        assert!(topic.read(&Records::new()).is_err());
    }
}
