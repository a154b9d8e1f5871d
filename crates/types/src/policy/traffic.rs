//! The views of `service-router`, `service-splitter` and `service-resolver`.

use std::collections::BTreeMap;

use super::{BalancingPolicy, FailoverMode, HashField, Integer, LocalityMode, SignedDuration, Verbatim};

views! {
    pub struct ServiceRouter {
        pub routes: Vec<Verbatim<ServiceRoute>>,
    }

    pub struct ServiceRoute {
        pub r#match: RouteMatch,
        pub destination: RouteDestination,
    }

    pub struct RouteMatch {
        #[serde(rename = "HTTP")]
        pub http: HttpMatch,
    }

    pub struct HttpMatch {
        pub path_exact: String,
        pub path_prefix: String,
        pub path_regex: String,
        pub case_insensitive: bool,
        pub header: Vec<HeaderMatch>,
        pub query_param: Vec<QueryMatch>,
        pub methods: Vec<String>,
    }

    pub struct HeaderMatch {
        pub name: String,
        pub present: bool,
        pub exact: String,
        pub prefix: String,
        pub suffix: String,
        pub regex: String,
        pub invert: bool,
    }

    pub struct QueryMatch {
        pub name: String,
        pub present: bool,
        pub exact: String,
        pub regex: String,
    }

    pub struct RouteDestination {
        /// Empty for the router's own.
        pub service: String,
        pub service_subset: String,
        pub prefix_rewrite: String,
        pub request_timeout: SignedDuration,
        pub idle_timeout: SignedDuration,
        pub num_retries: Integer,
        pub retry_on_connect_failure: bool,
        pub retry_on: Vec<String>,
        pub retry_on_status_codes: Vec<Integer>,
        pub request_headers: Option<Verbatim<HeaderModifiers>>,
        pub response_headers: Option<Verbatim<HeaderModifiers>>,
    }

    pub struct HeaderModifiers {
        pub add: BTreeMap<String, String>,
        pub set: BTreeMap<String, String>,
        pub remove: Vec<String>,
    }

    pub struct ServiceSplitter {
        pub splits: Vec<Verbatim<ServiceSplit>>,
    }

    pub struct ServiceSplit {
        /// In percent.
        pub weight: f64,
        /// Empty for the splitter's own.
        pub service: String,
        pub service_subset: String,
        pub request_headers: Option<Verbatim<HeaderModifiers>>,
        pub response_headers: Option<Verbatim<HeaderModifiers>>,
    }

    pub struct ServiceResolver {
        pub default_subset: String,
        pub subsets: Option<BTreeMap<String, Verbatim<Subset>>>,
        pub redirect: Option<Verbatim<ResolverTarget>>,
        /// By subset, or `*`.
        pub failover: Option<BTreeMap<String, Verbatim<Failover>>>,
        pub connect_timeout: SignedDuration,
        pub request_timeout: SignedDuration,
        pub load_balancer: Option<Verbatim<LoadBalancer>>,
        pub prioritize_by_locality: Option<Verbatim<PrioritizeByLocality>>,
    }

    pub struct Subset {
        pub filter: String,
        pub only_passing: bool,
    }

    /// Where a redirect or a failover leads. An empty field changes nothing.
    pub struct ResolverTarget {
        pub service: String,
        pub service_subset: String,
        pub datacenter: String,
        pub peer: String,
    }

    pub struct Failover {
        pub service: String,
        pub service_subset: String,
        pub datacenters: Vec<String>,
        pub targets: Vec<Verbatim<ResolverTarget>>,
        pub policy: Option<Verbatim<FailoverPolicy>>,
    }

    pub struct FailoverPolicy {
        pub mode: FailoverMode,
        pub regions: Vec<String>,
    }

    pub struct PrioritizeByLocality {
        pub mode: LocalityMode,
    }

    pub struct LoadBalancer {
        pub policy: BalancingPolicy,
        pub ring_hash_config: RingHashConfig,
        pub least_request_config: LeastRequestConfig,
        pub hash_policies: Vec<HashPolicy>,
    }

    pub struct RingHashConfig {
        pub minimum_ring_size: Integer,
        pub maximum_ring_size: Integer,
    }

    pub struct LeastRequestConfig {
        pub choice_count: Integer,
    }

    pub struct HashPolicy {
        pub field: HashField,
        pub field_value: String,
        pub cookie_config: CookieConfig,
        #[serde(rename = "SourceIP")]
        pub source_ip: bool,
        pub terminal: bool,
    }

    pub struct CookieConfig {
        pub session: bool,
        #[serde(rename = "TTL")]
        pub ttl: SignedDuration,
        pub path: String,
    }
}

impl HttpMatch {
    /// Its regular expressions.
    pub fn patterns(&self) -> impl Iterator<Item = &str> {
        let of_headers = self.header.iter().map(|header| &header.regex);
        let of_parameters = self.query_param.iter().map(|parameter| &parameter.regex);

        let all = of_headers.chain(of_parameters).chain([&self.path_regex]);
        all.map(String::as_str).filter(|pattern| !pattern.is_empty())
    }

    /// Whether every request meets its conditions.
    pub fn matches_all(&self) -> bool {
        let Self { path_exact, path_prefix, path_regex, header, query_param, methods, case_insensitive: _ } = self;
        let has_any_path = path_exact.is_empty() && path_regex.is_empty() && matches!(path_prefix.as_str(), "" | "/");

        has_any_path && header.is_empty() && query_param.is_empty() && methods.is_empty()
    }
}

impl ServiceSplit {
    /// The weight in hundredths of a percent.
    pub fn hundredths(&self) -> u32 {
        (self.weight * 100.0).round() as u32
    }
}

impl ServiceResolver {
    /// Its subsets, by name.
    pub fn each_subset(&self) -> impl Iterator<Item = (&String, &Verbatim<Subset>)> {
        self.subsets.iter().flatten()
    }

    pub fn subset(&self, name: &str) -> Option<&Verbatim<Subset>> {
        self.subsets.as_ref()?.get(name)
    }

    /// The failovers of all subsets.
    pub fn each_failover(&self) -> impl Iterator<Item = &Verbatim<Failover>> {
        self.failover.iter().flat_map(BTreeMap::values)
    }

    /// Its redirect, and the `Targets` of its failovers.
    pub fn each_target(&self) -> impl Iterator<Item = &Verbatim<ResolverTarget>> {
        self.each_failover().flat_map(|failover| &failover.targets).chain(&self.redirect)
    }
}

impl ResolverTarget {
    /// Whether it names neither a peer nor a datacenter.
    pub fn is_local(&self) -> bool {
        self.peer.is_empty() && self.datacenter.is_empty()
    }
}

impl LoadBalancer {
    pub fn is_by_hash(&self) -> bool {
        matches!(self.policy, BalancingPolicy::RingHash | BalancingPolicy::Maglev)
    }
}
