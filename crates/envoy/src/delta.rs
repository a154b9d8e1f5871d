//! The delta xDS protocol state of one stream. Takes Envoy's requests and new resources, and yields responses.
//!
//! Invariants
//! - Envoy never receives a reference to a resource that it has not accepted. Updates go in the order of [`Kind::ALL`],
//!   and removals of resources that may still be in use go last.
//! - At most one response per kind is unacknowledged.
//! - A rejected resource is not resent until it changes or the caller retries it, and does not block other resources.
//! - Envoy retains a listener whose update it rejects. That listener is removed if the update has other guards.
//!
//! The protocol: <https://www.envoyproxy.io/docs/envoy/latest/api-docs/xds_protocol>.

use std::collections::{BTreeMap, BTreeSet};

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;
use envoy_types::pb::envoy::service::discovery::v3::{DeltaDiscoveryRequest, DeltaDiscoveryResponse, Resource};
use envoy_types::pb::google::protobuf::Any;

use crate::{Kind, Resources, guards};

/// Maximum subscribed names per kind: more than any proxy needs, and few enough to bound memory.
const NAMES_MAX: usize = 65_536;
/// The wildcard subscription.
const EVERYTHING: &str = "*";
/// The version of a missing resource.
const ABSENT: &str = "";
/// Precedes the hash of the guards in a listener's version.
const GUARDS: char = '-';

/// The update order, as (kind, sends updates, sends removals). A stage starts once Envoy has ACKed the previous one.
/// Within a stage nothing waits, because Envoy ACKs clusters only once it has their endpoints and certificates.
///
/// Listeners are added and removed in one response, because a new one may reuse an old one's port.
const STAGES: [&[(Kind, bool, bool)]; 3] = [
    &[(Kind::Secret, true, false), (Kind::Cluster, true, false), (Kind::Endpoint, true, false)],
    &[(Kind::Listener, true, true), (Kind::Route, true, true)],
    &[(Kind::Cluster, false, true), (Kind::Endpoint, false, true), (Kind::Secret, false, true)],
];

/// A NACK: resources that Envoy rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused {
    /// The kind of the resources.
    pub kind: Kind,
    /// Their names. If there are several, each is retried separately.
    pub names: Vec<String>,
    /// Envoy's error message, redacted if it quotes a private key.
    pub error: String,
}

/// The state of one delta xDS stream.
#[derive(Default)]
pub struct DeltaStream {
    /// `None` until the first snapshot; nothing is sent before that.
    resources: Option<BTreeMap<Kind, BTreeMap<String, Versioned>>>,
    subscriptions: BTreeMap<Kind, Subscription>,
    responses: u64,
}

struct Versioned {
    version: String,
    resource: Any,
}

/// Envoy's subscription to one kind, and the versions that it has.
#[derive(Default)]
struct Subscription {
    /// Whether this is a wildcard subscription.
    everything: bool,
    /// The explicitly subscribed names.
    names: BTreeSet<String>,
    /// Whether Envoy awaits an initial response, even an empty one.
    unanswered: bool,
    /// The versions that Envoy has; [`ABSENT`] for names that it is waiting for.
    has: BTreeMap<String, String>,
    unacknowledged: Option<Sent>,
    /// The versions that Envoy rejected.
    refused: BTreeMap<String, String>,
    /// Names rejected in a batch. They are retried one at a time to find the invalid one.
    alone: BTreeSet<String>,
    /// The versions that Envoy last accepted, of listeners only. Unlike `has`, they outlast a rejected batch.
    accepted: BTreeMap<String, String>,
    /// The listeners to remove, because Envoy has rejected their current guards.
    closing: BTreeSet<String>,
}

struct Sent {
    nonce: String,
    /// Versions by name; [`ABSENT`] for removals.
    versions: BTreeMap<String, String>,
}

impl DeltaStream {
    /// Processes a request from Envoy. Returns its NACK, if any, for the caller to log.
    ///
    /// # Errors
    /// Envoy subscribed to too many names. The stream must be closed.
    pub fn hear(&mut self, request: DeltaDiscoveryRequest) -> Result<Option<Refused>, String> {
        // Ignore unknown types; Envoy times out and continues without them.
        let Some(kind) = Kind::ALL.into_iter().find(|kind| kind.type_url() == request.type_url) else {
            return Ok(None);
        };
        let is_first = !self.subscriptions.contains_key(&kind);
        let subscription = self.subscriptions.entry(kind).or_default();
        // Handle the ACK or NACK first: a subscription change in the same message is more recent.
        let refused = match request.error_detail {
            None => {
                subscription.takes(kind, &request.response_nonce);
                None
            }
            Some(error) => {
                let names = subscription.refuses(&request.response_nonce);
                names.map(|names| Refused { kind, names, error: without_keys(error.message) })
            }
        };
        // An empty first request means wildcard only for these two kinds.
        if is_first && request.resource_names_subscribe.is_empty() && matches!(kind, Kind::Cluster | Kind::Listener) {
            subscription.subscribe(EVERYTHING.into());
        }
        request.resource_names_subscribe.into_iter().for_each(|name| subscription.subscribe(name));
        request.resource_names_unsubscribe.iter().for_each(|name| subscription.unsubscribe(name));
        if is_first && kind != Kind::Endpoint {
            // Envoy is reconnecting, to this or another agent. Endpoints are always resent: a recently changed cluster
            // is waiting for them even though Envoy reports having them.
            let versions = request.initial_resource_versions.into_iter();
            let subscribed: Vec<_> = versions.filter(|(name, _)| subscription.wants(name)).collect();
            if kind == Kind::Listener {
                subscription.accepted.extend(subscribed.iter().cloned());
            }
            subscription.has.extend(subscribed);
        }
        // `has` also holds unsubscribed names whose removal is still to be sent.
        let names = subscription.names.len().max(subscription.has.len());
        if names > NAMES_MAX {
            return Err(format!("subscribed to {names} names of {}; the limit is {NAMES_MAX}", request.type_url));
        }
        Ok(refused)
    }

    /// Whether the resource `name` is about to be removed, because Envoy has rejected a change of its guards.
    #[doc(hidden)]
    pub fn is_closing(&self, kind: Kind, name: &str) -> bool {
        self.subscriptions.get(&kind).is_some_and(|subscription| subscription.closing.contains(name))
    }

    /// Sends the rejected listeners again of which Envoy has no other version. The cause may have been on its machine.
    #[doc(hidden)]
    pub fn retry_closed_listeners(&mut self) {
        if let Some(Subscription { refused, accepted, .. }) = self.subscriptions.get_mut(&Kind::Listener) {
            refused.retain(|name, _| accepted.contains_key(name));
        }
    }

    /// Replaces the desired resources.
    pub fn tell(&mut self, resources: Resources) {
        let versioned = |(kind, of_kind): (Kind, BTreeMap<String, Any>)| {
            let with_version = |(name, resource)| (name, Versioned { version: version(kind, &resource), resource });
            (kind, of_kind.into_iter().map(with_version).collect())
        };
        let resources: BTreeMap<_, BTreeMap<_, _>> = resources.into_iter().map(versioned).collect();

        for (kind, subscription) in &mut self.subscriptions {
            let is_now = |name: &String| resources.get(kind).and_then(|of_it| of_it.get(name));
            let Subscription { refused, alone, has, .. } = subscription;
            refused.retain(|name, version| is_now(name).map_or(ABSENT, |it| it.version.as_str()) == version.as_str());
            alone.retain(|name| has.contains_key(name));
        }
        self.resources = Some(resources);
    }

    /// The next response to send, or `None` until Envoy sends a request or the resources change.
    pub fn next_response(&mut self) -> Option<DeltaDiscoveryResponse> {
        for stage in STAGES {
            for (kind, sets, removes) in stage {
                if let Some(response) = self.response(*kind, *sets, *removes) {
                    return Some(response);
                }
            }
            let is_awaited = |(kind, ..): &(Kind, bool, bool)| {
                self.subscriptions.get(kind).is_some_and(|subscription| subscription.unacknowledged.is_some())
            };
            if stage.iter().any(is_awaited) {
                return None;
            }
        }
        None
    }

    fn response(&mut self, kind: Kind, sets: bool, removes: bool) -> Option<DeltaDiscoveryResponse> {
        let nothing = BTreeMap::new();
        let of_kind = self.resources.as_ref()?.get(&kind).unwrap_or(&nothing);
        let subscription = self.subscriptions.get_mut(&kind).filter(|it| it.unacknowledged.is_none())?;
        // Alone, so that Envoy cannot reject the removal for another listener.
        let versions = match subscription.closing.pop_first() {
            Some(name) => BTreeMap::from([(name, ABSENT.to_owned())]),
            None => subscription.due(of_kind, sets, removes),
        };
        if versions.is_empty() && !(sets && subscription.unanswered) {
            return None;
        }
        self.responses += 1;
        let mut response = DeltaDiscoveryResponse {
            type_url: kind.type_url().into(),
            nonce: self.responses.to_string(),
            ..DeltaDiscoveryResponse::default()
        };
        for (name, version) in versions.clone() {
            match of_kind.get(&name).filter(|_| version != ABSENT) {
                Some(Versioned { version, resource }) => response.resources.push(Resource {
                    name,
                    version: version.clone(),
                    resource: Some(resource.clone()),
                    ..Resource::default()
                }),
                None => response.removed_resources.push(name),
            }
        }
        subscription.unanswered = false;
        subscription.unacknowledged = Some(Sent { nonce: response.nonce.clone(), versions });
        if kind == Kind::Cluster
            && let Some(endpoints) = self.subscriptions.get_mut(&Kind::Endpoint)
        {
            // A changed cluster waits for its endpoints again, and Envoy does not re-request them
            // (<https://github.com/envoyproxy/envoy/issues/13009>).
            response.resources.iter().for_each(|cluster| endpoints.forget(&cluster.name));
        }
        Some(response)
    }
}

impl Subscription {
    fn wants(&self, name: &str) -> bool {
        self.everything || self.names.contains(name)
    }

    /// Always resends a newly subscribed name: Envoy may have dropped it.
    fn subscribe(&mut self, name: String) {
        if name == EVERYTHING {
            (self.everything, self.unanswered) = (true, true);
            return;
        }
        self.refused.remove(&name);
        self.has.insert(name.clone(), ABSENT.into());
        self.forget(&name);
        self.names.insert(name);
    }

    fn unsubscribe(&mut self, name: &str) {
        if name == EVERYTHING {
            (self.everything, self.unanswered) = (false, false);
            self.has.retain(|name, _| self.names.contains(name));
        } else if self.names.remove(name) {
            // A wildcard subscriber must learn whether the wildcard still covers this name.
            if self.everything { self.forget(name) } else { drop(self.has.remove(name)) }
        }
    }

    /// Assumes that Envoy lacks `name`, including any version in flight.
    fn forget(&mut self, name: &str) {
        let on_its_way = self.unacknowledged.as_mut().and_then(|sent| sent.versions.get_mut(name));
        for version in self.has.get_mut(name).into_iter().chain(on_its_way) {
            ABSENT.clone_into(version);
        }
    }

    fn take_unacknowledged(&mut self, nonce: &str) -> Option<BTreeMap<String, String>> {
        self.unacknowledged.take_if(|sent| sent.nonce == nonce).map(|sent| sent.versions)
    }

    /// Handles the ACK of `nonce`.
    fn takes(&mut self, kind: Kind, nonce: &str) {
        for (name, version) in self.take_unacknowledged(nonce).unwrap_or_default() {
            self.alone.remove(&name);
            self.accepted.remove(&name);

            if version == ABSENT {
                self.has.remove(&name);
            } else if self.wants(&name) {
                if kind == Kind::Listener {
                    self.accepted.insert(name.clone(), version.clone());
                }
                self.has.insert(name, version);
            }
        }
    }

    /// Handles the NACK of `nonce` and returns the names that it covered.
    fn refuses(&mut self, nonce: &str) -> Option<Vec<String>> {
        let versions = self.take_unacknowledged(nonce)?;
        let names = versions.keys().cloned().collect();
        let is_one = versions.len() == 1;
        for (name, version) in versions {
            if is_one {
                self.alone.remove(&name);
                let accepted = self.accepted.get(&name).filter(|_| guards_of(&version).is_some());
                if accepted.is_some_and(|accepted| guards_of(accepted) != guards_of(&version)) {
                    // Only once, so that a rejected removal does not loop.
                    self.accepted.remove(&name);
                    self.closing.insert(name.clone());
                }
                self.refused.insert(name, version);
            } else {
                // Envoy may have applied part of the batch.
                self.has.insert(name.clone(), ABSENT.into());
                self.alone.insert(name);
            }
        }
        Some(names)
    }

    /// The versions to send, by name; [`ABSENT`] for removals.
    fn due(&self, resources: &BTreeMap<String, Versioned>, sets: bool, removes: bool) -> BTreeMap<String, String> {
        let is_new = |name: &String, version: &String| self.wants(name) && self.has.get(name) != Some(version);
        let set = resources.iter().filter(|(name, it)| sets && is_new(name, &it.version));
        let set = set.map(|(name, it)| (name.clone(), it.version.clone()));
        // Report a missing name immediately: Envoy does not ACK a cluster until it has a response for its endpoints.
        let is_awaited = |name: &String, version: &String| version == ABSENT && self.names.contains(name);
        let gone = self.has.iter().filter(|(name, version)| removes || is_awaited(name, version));
        let gone =
            gone.filter(|(name, _)| !resources.contains_key(*name)).map(|(name, _)| (name.clone(), ABSENT.to_owned()));
        let due = set.chain(gone).filter(|(name, version)| self.refused.get(name) != Some(version));
        let (alone, together): (BTreeMap<_, _>, BTreeMap<_, _>) = due.partition(|(name, _)| self.alone.contains(name));
        if together.is_empty() { alone.into_iter().take(1).collect() } else { together }
    }
}

/// Redacts errors that quote a private key: Envoy echoes whatever it cannot parse.
fn without_keys(error: String) -> String {
    if error.contains("PRIVATE KEY") { "redacted; see Envoy's log".into() } else { error }
}

/// A content hash, stable across restarts and agents, so that a reconnecting Envoy is not sent what it has.
///
/// That of a listener with guards also has a hash of those, which a reconnecting Envoy thereby reports.
fn version(kind: Kind, resource: &Any) -> String {
    let hash = |bytes: &[u8]| HEXLOWER.encode(&digest(&SHA256, bytes).as_ref()[..8]);
    let guards = if kind == Kind::Listener { guards::encode(&resource.value) } else { Vec::new() };

    if guards.is_empty() {
        hash(&resource.value)
    } else {
        format!("{}{GUARDS}{}", hash(&resource.value), hash(&guards))
    }
}

/// The hash of the guards in a listener's version. Those of earlier releases have none.
fn guards_of(version: &str) -> Option<&str> {
    Some(version.split_once(GUARDS)?.1)
}

#[cfg(test)]
mod tests {
    use envoy_types::pb::google::rpc::Status;

    use super::*;

    /// Resources by kind: each a name and its content.
    fn resources(all: &[(Kind, &[(&str, &str)])]) -> Resources {
        let any = |content: &str| Any { type_url: String::new(), value: content.into() };
        let of_kind = |of_it: &[(&str, &str)]| of_it.iter().map(|(name, it)| ((*name).into(), any(it))).collect();
        all.iter().map(|(kind, of_it)| (*kind, of_kind(of_it))).collect()
    }

    fn request(kind: Kind) -> DeltaDiscoveryRequest {
        DeltaDiscoveryRequest { type_url: kind.type_url().into(), ..DeltaDiscoveryRequest::default() }
    }

    fn names(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    impl DeltaStream {
        /// With these resources, and Envoy asking for all clusters and listeners.
        fn begun(all: &[(Kind, &[(&str, &str)])]) -> Self {
            let mut stream = Self::default();
            stream.tell(resources(all));
            stream.subscribe_to(Kind::Cluster, &[]);
            stream.subscribe_to(Kind::Listener, &[]);
            stream
        }

        fn subscribe_to(&mut self, kind: Kind, subscribe: &[&str]) {
            let wishes = DeltaDiscoveryRequest { resource_names_subscribe: names(subscribe), ..request(kind) };
            assert_eq!(self.hear(wishes), Ok(None));
        }

        fn takes(&mut self, kind: Kind, nonce: &str) {
            let taken = DeltaDiscoveryRequest { response_nonce: nonce.into(), ..request(kind) };
            assert_eq!(self.hear(taken), Ok(None));
        }

        fn refuses(&mut self, kind: Kind, nonce: &str) -> Vec<String> {
            let error = Status { message: "no".into(), ..Status::default() };
            let refused =
                DeltaDiscoveryRequest { response_nonce: nonce.into(), error_detail: Some(error), ..request(kind) };
            let refused = self.hear(refused).unwrap().unwrap();
            assert_eq!((refused.kind, refused.error.as_str()), (kind, "no"));
            refused.names
        }

        /// The next response as `NONCE KIND NAME=CONTENT.. -REMOVED..`, or empty if there is none.
        fn says(&mut self) -> String {
            let Some(response) = self.next_response() else { return String::new() };
            let kind = Kind::ALL.into_iter().find(|kind| kind.type_url() == response.type_url).unwrap();
            let mut summary = format!("{} {kind:?}", response.nonce);
            for Resource { name, resource, .. } in response.resources {
                summary += &format!(" {name}={}", String::from_utf8(resource.unwrap().value).unwrap());
            }
            response.removed_resources.iter().for_each(|name| summary += &format!(" -{name}"));
            summary
        }

        /// All responses, ACKing each.
        fn says_all(&mut self) -> Vec<String> {
            let mut all = Vec::new();
            while let Some(response) = self.next_response() {
                let kind = Kind::ALL.into_iter().find(|kind| kind.type_url() == response.type_url).unwrap();
                let set = response.resources.iter().map(|it| it.name.clone());
                let gone = response.removed_resources.iter().map(|name| format!("-{name}"));
                all.push(format!("{kind:?} {}", set.chain(gone).collect::<Vec<_>>().join(" ")));
                self.takes(kind, &response.nonce);
            }
            all
        }
    }

    const WEB: [(Kind, &[(&str, &str)]); 5] = [
        (Kind::Secret, &[("leaf", "1")]),
        (Kind::Cluster, &[("api", "1"), ("db", "1")]),
        (Kind::Endpoint, &[("api", "1"), ("db", "1")]),
        (Kind::Listener, &[("in", "1"), ("out", "1")]),
        (Kind::Route, &[("out", "1")]),
    ];

    #[test]
    fn no_response_before_first_snapshot_then_empty_response() {
        let mut stream = DeltaStream::default();
        stream.subscribe_to(Kind::Cluster, &[]);
        stream.subscribe_to(Kind::Endpoint, &["api"]);
        assert_eq!(stream.says(), "");
        stream.tell(resources(&[]));
        assert_eq!(stream.says(), "1 Cluster");
        assert_eq!(stream.says(), "2 Endpoint -api", "Envoy waits for it before it takes the clusters");
        stream.takes(Kind::Endpoint, "2");
        stream.takes(Kind::Cluster, "1");
        assert_eq!(stream.says(), "");
    }

    #[test]
    fn unknown_type_is_ignored() {
        let mut stream = DeltaStream::begun(&WEB);
        let unknown = DeltaDiscoveryRequest { type_url: "other".into(), ..DeltaDiscoveryRequest::default() };
        assert_eq!(stream.hear(unknown), Ok(None));
        assert_eq!(stream.says(), "1 Cluster api=1 db=1");
    }

    #[test]
    fn dependencies_are_acked_first_with_one_response_per_kind() {
        let mut stream = DeltaStream::begun(&WEB);
        assert_eq!(stream.says(), "1 Cluster api=1 db=1");
        assert_eq!(stream.says(), "", "listeners wait for the clusters");
        stream.subscribe_to(Kind::Secret, &["leaf"]);
        stream.subscribe_to(Kind::Endpoint, &["api"]);
        // Envoy takes the clusters when it has these.
        assert_eq!(stream.says(), "2 Secret leaf=1");
        assert_eq!(stream.says(), "3 Endpoint api=1");
        stream.subscribe_to(Kind::Endpoint, &["db"]);
        assert_eq!(stream.says(), "", "Envoy has not answered");
        stream.takes(Kind::Endpoint, "2");
        assert_eq!(stream.says(), "", "that is another nonce");
        stream.takes(Kind::Endpoint, "3");
        assert_eq!(stream.says(), "4 Endpoint db=1");
        for (kind, nonce) in [(Kind::Secret, "2"), (Kind::Endpoint, "4")] {
            stream.takes(kind, nonce);
            assert_eq!(stream.says(), "");
        }
        stream.takes(Kind::Cluster, "1");
        assert_eq!(stream.says(), "5 Listener in=1 out=1");
        stream.subscribe_to(Kind::Route, &["out"]);
        assert_eq!(stream.says(), "6 Route out=1");
    }

    #[test]
    fn updates_precede_removals() {
        let mut stream = DeltaStream::begun(&WEB);
        for (kind, name) in [(Kind::Secret, "leaf"), (Kind::Endpoint, "db"), (Kind::Route, "out")] {
            stream.subscribe_to(kind, &[name]);
        }
        assert_eq!(stream.says_all().len(), 5);
        stream.tell(resources(&WEB));
        assert_eq!(stream.says(), "");
        stream.tell(resources(&[
            (Kind::Cluster, &[("api", "1"), ("new", "1")]),
            (Kind::Listener, &[("in", "2"), ("new", "1")]),
        ]));
        assert_eq!(
            stream.says_all(),
            ["Cluster new", "Listener in new -out", "Route -out", "Cluster -db", "Endpoint -db", "Secret -leaf"]
        );
        assert_eq!(stream.says(), "");
    }

    #[test]
    fn reconnect_gets_diff_and_all_endpoints() {
        let mut before = DeltaStream::begun(&WEB);
        let initial = before.next_response().unwrap().resources;
        let mut versions: std::collections::HashMap<_, _> =
            initial.into_iter().map(|it| (it.name, it.version)).collect();
        versions.insert("leaf".into(), versions["api"].clone());
        versions.insert("gone".into(), "old".into());
        versions.insert("db".into(), "old".into());
        for (subscribed, kind, expected) in [
            (vec![], Kind::Cluster, &["Cluster db", "Cluster -gone -leaf"][..]),
            (names(&["leaf", "gone"]), Kind::Secret, &["Secret -gone"]),
            // Clusters may wait for them although Envoy has them.
            (names(&["api", "db", "gone"]), Kind::Endpoint, &["Endpoint api db -gone"]),
        ] {
            let mut stream = DeltaStream::default();
            let again = DeltaDiscoveryRequest {
                resource_names_subscribe: subscribed,
                initial_resource_versions: versions.clone(),
                ..request(kind)
            };
            assert_eq!(stream.hear(again), Ok(None));
            stream.tell(resources(&WEB));
            assert_eq!(stream.says_all(), expected);
        }
    }

    #[test]
    fn resubscribe_resends_and_unsubscribe_stops_updates() {
        let mut stream = DeltaStream::default();
        stream.tell(resources(&WEB));
        stream.subscribe_to(Kind::Endpoint, &["api", "db"]);
        assert_eq!(stream.says_all(), ["Endpoint api db"]);
        stream.subscribe_to(Kind::Endpoint, &["db"]);
        assert_eq!(stream.says_all(), ["Endpoint db"]);
        let without = DeltaDiscoveryRequest { resource_names_unsubscribe: names(&["db"]), ..request(Kind::Endpoint) };
        assert_eq!(stream.hear(without), Ok(None));
        stream.tell(resources(&[(Kind::Endpoint, &[("api", "2"), ("db", "2")])]));
        assert_eq!(stream.says_all(), ["Endpoint api"]);
    }

    #[test]
    fn wildcard_can_be_subscribed_and_unsubscribed() {
        let mut stream = DeltaStream::default();
        stream.tell(resources(&WEB));
        stream.subscribe_to(Kind::Cluster, &["*", "db"]);
        assert_eq!(stream.says_all(), ["Cluster api db"]);
        let unsubscribe =
            |name| DeltaDiscoveryRequest { resource_names_unsubscribe: names(&[name]), ..request(Kind::Cluster) };
        assert_eq!(stream.hear(unsubscribe("db")), Ok(None));
        assert_eq!(stream.says_all(), ["Cluster db"], "it is part of everything");
        assert_eq!(stream.hear(unsubscribe("*")), Ok(None));
        stream.tell(resources(&[]));
        assert_eq!(stream.says(), "");
    }

    #[test]
    fn changed_cluster_gets_endpoints_again() {
        let mut stream = DeltaStream::begun(&WEB);
        stream.subscribe_to(Kind::Endpoint, &["api", "db"]);
        assert_eq!(stream.says_all(), ["Cluster api db", "Endpoint api db", "Listener in out"]);
        let changed = |cluster| {
            let endpoints: &[_] = &[("api", "2"), ("db", "1")];
            resources(&[(Kind::Cluster, &[("api", cluster), ("db", "1")]), (Kind::Endpoint, endpoints), WEB[3]])
        };
        stream.tell(changed("1"));
        assert_eq!(stream.says(), "4 Endpoint api=2");
        stream.tell(changed("2"));
        assert_eq!(stream.says(), "5 Cluster api=2");
        // These went to the cluster as it was before.
        stream.takes(Kind::Endpoint, "4");
        assert_eq!(stream.says(), "6 Endpoint api=2");
        stream.takes(Kind::Endpoint, "6");
        stream.takes(Kind::Cluster, "5");
        assert_eq!(stream.says(), "");
    }

    #[test]
    fn rejected_resource_waits_for_change_without_blocking_others() {
        let mut stream = DeltaStream::begun(&WEB);
        assert_eq!(stream.says(), "1 Cluster api=1 db=1");
        assert_eq!(stream.refuses(Kind::Cluster, "1"), ["api", "db"]);
        assert_eq!(stream.says(), "2 Cluster api=1", "each by itself");
        stream.takes(Kind::Cluster, "2");
        assert_eq!(stream.says(), "3 Cluster db=1");
        assert_eq!(stream.refuses(Kind::Cluster, "3"), ["db"]);
        assert_eq!(stream.says_all(), ["Listener in out"]);
        stream.tell(resources(&WEB));
        assert_eq!(stream.says(), "");
        stream.tell(resources(&[(Kind::Cluster, &[("api", "1"), ("db", "2")]), WEB[3]]));
        assert_eq!(stream.says_all(), ["Cluster db"]);
    }

    /// Two listeners that allow `caller`, and log to `log`.
    fn listeners(caller: &str, log: &str) -> Resources {
        use envoy_types::pb::envoy::config::accesslog::v3::AccessLog;
        use envoy_types::pb::envoy::config::listener::v3::{Filter, FilterChain, Listener};
        use prost::Message;

        let filters = vec![Filter { name: caller.into(), ..Filter::default() }];
        let listener = Listener {
            access_log: vec![AccessLog { name: log.into(), ..AccessLog::default() }],
            filter_chains: vec![FilterChain { filters, ..FilterChain::default() }],
            ..Listener::default()
        };

        let any = Any { type_url: String::new(), value: listener.encode_to_vec() };
        Resources::from([(Kind::Listener, ["a", "b"].map(|name| (name.to_owned(), any.clone())).into())])
    }

    /// Rejects every listener, and returns the names of those that are removed.
    fn reject_listeners(stream: &mut DeltaStream) -> Vec<String> {
        let mut removed = Vec::new();
        while let Some(response) = stream.next_response() {
            if response.resources.is_empty() {
                stream.takes(Kind::Listener, &response.nonce);
                removed.extend(response.removed_resources);
            } else {
                stream.refuses(Kind::Listener, &response.nonce);
            }
        }
        removed
    }

    #[test]
    fn rejected_listener_stays_until_its_guards_change() {
        let mut stream = DeltaStream::default();
        stream.subscribe_to(Kind::Listener, &[]);
        stream.tell(listeners("web", "good"));
        assert_eq!(stream.says_all(), ["Listener a b"]);

        stream.tell(listeners("web", "bad"));
        assert_eq!(reject_listeners(&mut stream), [""; 0]);
        stream.retry_closed_listeners();
        assert_eq!(stream.says(), "");

        stream.tell(listeners("job", "bad"));
        assert_eq!(reject_listeners(&mut stream), ["a", "b"]);

        stream.retry_closed_listeners();
        assert_eq!(stream.says_all(), ["Listener a b"]);
    }

    #[test]
    fn reconnecting_envoy_loses_only_the_rejected_listeners_whose_guards_are_outdated_or_unknown() {
        let version_with = |caller| version(Kind::Listener, &listeners(caller, "good")[&Kind::Listener]["a"]);

        for outdated in [version_with("job"), "0123456789abcdef".to_owned()] {
            let versions = [("a".to_owned(), version_with("web")), ("b".to_owned(), outdated)];
            let first = DeltaDiscoveryRequest { initial_resource_versions: versions.into(), ..request(Kind::Listener) };
            let mut stream = DeltaStream::default();
            assert_eq!(stream.hear(first), Ok(None));

            stream.tell(listeners("web", "bad"));

            assert_eq!(reject_listeners(&mut stream), ["b"]);
        }
    }

    #[test]
    fn rejected_listener_without_guards_stays() {
        let versions = [("a".to_owned(), "0123456789abcdef".to_owned())];
        let first = DeltaDiscoveryRequest { initial_resource_versions: versions.into(), ..request(Kind::Listener) };
        let mut stream = DeltaStream::default();
        assert_eq!(stream.hear(first), Ok(None));

        stream.tell(resources(&[(Kind::Listener, &[("a", "")])]));

        assert_eq!(reject_listeners(&mut stream), [""; 0]);
    }

    #[test]
    fn private_keys_are_redacted_from_errors() {
        let quoted = "private_key { inline_string: \"-----BEGIN PRIVATE KEY-----\\nMIG\" }";
        assert_eq!(without_keys(quoted.into()), "redacted; see Envoy's log");
        assert_eq!(without_keys("no such file".into()), "no such file");
    }

    #[test]
    fn too_many_names_is_an_error() {
        let many: Vec<String> = (0..=NAMES_MAX).map(|number| number.to_string()).collect();
        let wishes = DeltaDiscoveryRequest { resource_names_subscribe: many, ..request(Kind::Endpoint) };
        assert!(DeltaStream::default().hear(wishes).unwrap_err().contains("65537 names"));
        let mut stream = DeltaStream::begun(&WEB);
        let given_up = |from: usize| {
            let many: Vec<String> = (from..from + NAMES_MAX / 2 + 1).map(|number| number.to_string()).collect();
            let (resource_names_subscribe, resource_names_unsubscribe) = (many.clone(), many);
            DeltaDiscoveryRequest { resource_names_subscribe, resource_names_unsubscribe, ..request(Kind::Cluster) }
        };
        assert_eq!(stream.hear(given_up(0)), Ok(None));
        assert!(stream.hear(given_up(NAMES_MAX)).unwrap_err().contains("65538 names"));
    }
}
