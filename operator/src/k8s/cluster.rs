//! What differs between Kubernetes clusters: the DNS domain, the primary IP family, and who assigns UIDs.
//!
//! These are properties of the process's environment, so they are detected once at startup and then read anywhere.

use std::net::IpAddr;
use std::sync::OnceLock;

use lictor_gateway_api::Budgets;
use lictor_types::address_table::COMPLETE_ROWS_MAX;

/// The domain of a cluster that does not say otherwise.
const DEFAULT_DOMAIN: &str = "cluster.local";

static CURRENT: OnceLock<Cluster> = OnceLock::new();

#[cfg(test)]
thread_local! {
    /// Overrides [`current`] for the test on this thread.
    pub(crate) static OF_TEST: std::cell::Cell<Option<&'static Cluster>> = const { std::cell::Cell::new(None) };
}

/// The cluster that the operator runs in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cluster {
    /// The DNS domain of Services, without a trailing dot.
    pub domain: String,
    /// Whether a pod's first address, `status.podIP`, is IPv6.
    pub is_ipv6: bool,
    /// Whether admission assigns UIDs and rejects fixed ones, as OpenShift does.
    pub assigns_uids: bool,
    /// The URL at which the servers reach the API server.
    pub api_server: String,
    /// The name servers of the operator's pod, which resolve the names of Services.
    pub name_servers: Vec<IpAddr>,
    /// The namespaces that may hold a datacenter. If empty, all may.
    pub datacenter_namespaces: Vec<String>,
    /// The most rows of an address table that sidecars load completely.
    pub complete_rows_max: usize,
    /// The chart's `namespaceBudgets`.
    pub budgets: Budgets,
    /// Set if the chart has `gateways.enabled`.
    pub gateways: Option<GatewaySettings>,
}

/// The chart's `gateways`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GatewaySettings {
    /// The namespaces in which the operator may read routes and run gateways. If empty, it may in all.
    pub namespaces: Vec<String>,
    /// Whether a Gateway's addresses may become the `externalIPs` of its Service.
    pub allows_external_ips: bool,
}

/// An environment variable that describes the cluster is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid {name} {value:?}: expected {expected}")]
pub struct ClusterError {
    name: &'static str,
    value: String,
    expected: &'static str,
}

/// Detects the cluster's DNS domain and IP family from this pod, and reads the chart's overrides from the environment.
///
/// # Errors
/// An environment variable is invalid.
pub fn detect_cluster() -> Result<(), ClusterError> {
    // Outside a pod there may be no such file, and the default domain applies.
    let resolv_conf = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let cluster = Cluster::detect(|name| std::env::var(name).ok(), &resolv_conf)?;
    CURRENT.get_or_init(|| cluster);
    Ok(())
}

/// Sets the DNS domain for a process outside the cluster. It has no effect once the domain has been read.
pub fn assume_domain(domain: &str) {
    CURRENT.get_or_init(|| Cluster { domain: domain.to_owned(), ..Cluster::default() });
}

/// The detected cluster, or the default one if none was detected.
pub(crate) fn current() -> &'static Cluster {
    #[cfg(test)]
    if let Some(cluster) = OF_TEST.get() {
        return cluster;
    }
    CURRENT.get_or_init(Cluster::default)
}

impl Default for Cluster {
    fn default() -> Self {
        Self {
            domain: DEFAULT_DOMAIN.to_owned(),
            is_ipv6: false,
            assigns_uids: false,
            api_server: api_server(DEFAULT_DOMAIN, None),
            name_servers: Vec::new(),
            datacenter_namespaces: Vec::new(),
            complete_rows_max: COMPLETE_ROWS_MAX,
            budgets: Budgets::default(),
            gateways: None,
        }
    }
}

impl Cluster {
    /// Reads `LICTOR_CLUSTER_DOMAIN`, `LICTOR_ASSIGNED_UIDS`, `LICTOR_DATACENTER_NAMESPACES`,
    /// `LICTOR_COMPLETE_TABLE_ROWS`, `LICTOR_GATEWAYS`, `LICTOR_GATEWAY_NAMESPACES`, `LICTOR_GATEWAY_EXTERNAL_IPS`,
    /// `LICTOR_NAMESPACE_BUDGETS` and `POD_IP`. Without the first, the domain comes from the search list that
    /// the kubelet wrote to `resolv_conf`.
    fn detect(read: impl Fn(&str) -> Option<String>, resolv_conf: &str) -> Result<Self, ClusterError> {
        let read = |name: &str| read(name).filter(|value| !value.is_empty());
        let domain = match read("LICTOR_CLUSTER_DOMAIN") {
            Some(value) => normalized(&value).ok_or(ClusterError {
                name: "LICTOR_CLUSTER_DOMAIN",
                value,
                expected: "a DNS name such as cluster.local",
            })?,
            None => searched_domain(resolv_conf).unwrap_or_else(|| DEFAULT_DOMAIN.to_owned()),
        };
        let switch = |name: &'static str| match read(name) {
            Some(value) => value.parse::<bool>().map_err(|_| ClusterError { name, value, expected: "true or false" }),
            None => Ok(false),
        };
        let list = |name: &str| -> Vec<String> {
            let listed = read(name).unwrap_or_default();
            listed.split(',').map(str::trim).filter(|name| !name.is_empty()).map(str::to_owned).collect()
        };
        let is_ipv6 = match read("POD_IP") {
            Some(value) => value
                .parse::<IpAddr>()
                .map_err(|_| ClusterError { name: "POD_IP", value, expected: "an IP address, from status.podIP" })?
                .is_ipv6(),
            None => false,
        };
        let complete_rows_max = match read("LICTOR_COMPLETE_TABLE_ROWS") {
            Some(value) => value.parse().map_err(|_| ClusterError {
                name: "LICTOR_COMPLETE_TABLE_ROWS",
                value,
                expected: "a number of addresses, such as 2000",
            })?,
            None => COMPLETE_ROWS_MAX,
        };
        let budgets = match read("LICTOR_NAMESPACE_BUDGETS") {
            Some(value) => serde_json::from_str(&value).map_err(|_| ClusterError {
                name: "LICTOR_NAMESPACE_BUDGETS",
                value,
                expected: "the chart value namespaceBudgets in JSON",
            })?,
            None => Budgets::default(),
        };
        let api_server = api_server(&domain, read("KUBERNETES_SERVICE_HOST").zip(read("KUBERNETES_SERVICE_PORT")));
        let gateways = GatewaySettings {
            namespaces: list("LICTOR_GATEWAY_NAMESPACES"),
            allows_external_ips: switch("LICTOR_GATEWAY_EXTERNAL_IPS")?,
        };
        Ok(Self {
            domain,
            is_ipv6,
            assigns_uids: switch("LICTOR_ASSIGNED_UIDS")?,
            api_server,
            name_servers: name_servers(resolv_conf),
            datacenter_namespaces: list("LICTOR_DATACENTER_NAMESPACES"),
            complete_rows_max,
            budgets,
            gateways: switch("LICTOR_GATEWAYS")?.then_some(gateways),
        })
    }

    /// The address that listens on all interfaces of a pod.
    pub(crate) fn any_address(&self) -> &'static str {
        if self.is_ipv6 { "::" } else { "0.0.0.0" }
    }
}

impl GatewaySettings {
    /// Whether the operator has the permissions for gateways in `namespace`.
    pub(crate) fn covers(&self, namespace: &str) -> bool {
        self.namespaces.is_empty() || self.namespaces.iter().any(|it| it == namespace)
    }
}

/// The API server's certificate always has the address of its `service`, but often lacks a name in a custom domain.
fn api_server(domain: &str, service: Option<(String, String)>) -> String {
    match service.filter(|_| domain != DEFAULT_DOMAIN) {
        Some((host, port)) if host.contains(':') => format!("https://[{host}]:{port}"),
        Some((host, port)) => format!("https://{host}:{port}"),
        None => format!("https://kubernetes.default.svc.{domain}"),
    }
}

/// The kubelet writes `NAMESPACE.svc.DOMAIN svc.DOMAIN DOMAIN`, followed by the node's own search domains.
fn searched_domain(resolv_conf: &str) -> Option<String> {
    let line = resolv_conf.lines().rev().find_map(|line| line.trim().strip_prefix("search"))?;
    let entries: Vec<String> = line.split_whitespace().filter_map(normalized).collect();
    // The last match, because a namespace may itself be called `svc`.
    let pair = entries.windows(2).take(2).rfind(|pair| pair[0].strip_prefix("svc.") == Some(pair[1].as_str()))?;
    Some(pair[1].clone())
}

/// A loopback address would mean something else in another pod.
fn name_servers(resolv_conf: &str) -> Vec<IpAddr> {
    let addresses = resolv_conf.lines().filter_map(|line| line.trim().strip_prefix("nameserver")?.trim().parse().ok());
    addresses.filter(|address: &IpAddr| !address.is_loopback()).collect()
}

fn normalized(domain: &str) -> Option<String> {
    let domain = domain.strip_suffix('.').unwrap_or(domain).to_ascii_lowercase();
    let is_label = |label: &str| {
        (1..=63).contains(&label.len()) && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    domain.split('.').all(is_label).then_some(domain)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn detect(variables: &[(&str, &str)], resolv_conf: &str) -> Result<Cluster, ClusterError> {
        let read = |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned());
        Cluster::detect(read, resolv_conf)
    }

    #[test]
    fn domain_comes_from_search_list() {
        for (search, domain) in [
            ("search lictor.svc.corp.example svc.corp.example corp.example ec2.internal", "corp.example"),
            ("search svc.svc.k8s. svc.k8s. k8s.", "k8s"),
            ("search home.arpa", "cluster.local"),
            ("", "cluster.local"),
        ] {
            let cluster = detect(&[], &format!("nameserver 10.96.0.10\n{search}\noptions ndots:5\n")).expect("valid");
            assert_eq!(cluster.domain, domain, "{search}");
        }
    }

    #[test]
    fn variables_override_detection() {
        let variables = [
            ("LICTOR_CLUSTER_DOMAIN", "K8s.Example."),
            ("LICTOR_ASSIGNED_UIDS", "true"),
            ("POD_IP", "fd::7"),
            ("LICTOR_COMPLETE_TABLE_ROWS", "0"),
            ("LICTOR_DATACENTER_NAMESPACES", "east, west"),
            ("LICTOR_GATEWAYS", "true"),
            ("LICTOR_GATEWAY_NAMESPACES", "shop"),
            ("KUBERNETES_SERVICE_HOST", "fd::1"),
            ("KUBERNETES_SERVICE_PORT", "443"),
        ];
        let cluster = detect(&variables, "nameserver ::1\nnameserver fd::a\nsearch a.svc.b svc.b b").expect("valid");
        let (domain, api_server) = ("k8s.example".to_owned(), "https://[fd::1]:443".to_owned());
        let name_servers = vec!["fd::a".parse().expect("an address")];
        let datacenter_namespaces = vec!["east".to_owned(), "west".to_owned()];
        assert_eq!(
            cluster,
            Cluster {
                budgets: Budgets::default(),
                domain,
                is_ipv6: true,
                assigns_uids: true,
                api_server,
                name_servers,
                datacenter_namespaces,
                complete_rows_max: 0,
                gateways: Some(GatewaySettings { namespaces: vec!["shop".to_owned()], allows_external_ips: false }),
            }
        );
    }

    #[test]
    fn invalid_variable_is_named() {
        for name in ["LICTOR_CLUSTER_DOMAIN", "LICTOR_ASSIGNED_UIDS", "LICTOR_COMPLETE_TABLE_ROWS", "POD_IP"] {
            let error = detect(&[(name, "not valid")], "").expect_err("invalid");
            assert!(error.to_string().starts_with(&format!("invalid {name}")), "{error}");
        }
    }
}
