//! The process-wide DNS resolver.
//!
//! A static binary has no `getaddrinfo`, so names go through `/etc/hosts` and `resolv.conf` (search list and ndots) here.
//!
//! Invariants
//! - Every lookup completes within [`RESOLVE_LIMIT`].
//! - Results are cached for at most [`MAX_CACHED`], whatever their TTL, because a replaced pod has a new address.
//! - Changes to the files apply within `LOOK_INTERVAL`, because the network may come up after the agent starts.

use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hickory_resolver::config::{LookupIpStrategy, ResolveHosts};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::op::Query;
use hickory_resolver::proto::rr::{Name, RecordType};
use hickory_resolver::system_conf;
use hickory_resolver::{Hosts, TokioResolver};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::transport::Boxed;

/// Lookup timeout, including retries and the search list.
pub const RESOLVE_LIMIT: Duration = Duration::from_secs(5);
/// Maximum cache time of positive and negative results.
pub const MAX_CACHED: Duration = Duration::from_secs(1);
/// Minimum interval between checks for changed files. They are checked only during a lookup.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);
/// Cache capacity.
const CACHED_NAMES: u64 = 256;
/// Timeout per name server.
const SERVER_LIMIT: Duration = Duration::from_secs(2);

/// Resolves auto-join queries of the form `provider=NAME KEY=VALUE ...`, as in Consul's `retry_join`.
pub trait Provider: Send + Sync {
    /// The addresses behind `query` now.
    ///
    /// # Errors
    /// The provider is unreachable or returns no addresses.
    fn find<'a>(&'a self, query: &'a str) -> Boxed<'a, io::Result<Vec<IpAddr>>>;
}

/// Whether `text` is an auto-join query and not a host.
pub fn is_query(text: &str) -> bool {
    text.contains("provider=")
}

/// Resolves `host:port` strings. Clones share the cache.
#[derive(Clone)]
pub struct Resolver {
    names: Arc<Names>,
    /// Queried before the name servers of `resolv.conf`.
    preferred: Option<Arc<Lookup>>,
    provider: Option<Arc<dyn Provider>>,
}

/// Resolver state loaded from `resolv.conf` and `hosts`.
struct Names {
    resolv_conf: PathBuf,
    hosts: PathBuf,
    read: Mutex<Read>,
}

/// A file's ctime, in seconds and nanoseconds, and its length.
type Stamp = (i64, i64, u64);

/// The result of the last read of the files.
struct Read {
    /// The configured resolver; `None` until there is a usable `resolv.conf`.
    lookup: Option<Lookup>,
    /// One stamp per file; `None` if the file is missing.
    stamps: [Option<Stamp>; 2],
    /// When the files were last checked.
    at: Instant,
}

impl Names {
    fn of(resolv_conf: &Path, hosts: &Path) -> Self {
        let read = Read { lookup: None, stamps: [None; 2], at: Instant::now() };
        let names = Self { resolv_conf: resolv_conf.into(), hosts: hosts.into(), read: Mutex::new(read) };
        names.read_into(&mut names.read.lock(), names.stamps());
        names
    }

    fn stamps(&self) -> [Option<Stamp>; 2] {
        [&self.resolv_conf, &self.hosts].map(|path| {
            let file = fs::metadata(path).ok()?;
            Some((file.ctime(), file.ctime_nsec(), file.len()))
        })
    }

    /// The current resolver, reloaded if the files have changed.
    fn lookup(&self) -> Option<Lookup> {
        let mut read = self.read.lock();
        if read.at.elapsed() >= LOOK_INTERVAL {
            read.at = Instant::now();
            let stamps = self.stamps();
            if stamps != read.stamps {
                tracing::info!("resolv.conf or hosts changed; reloading resolver configuration");
                self.read_into(&mut read, stamps);
            }
        }
        read.lookup.clone()
    }

    /// Reads the files. An unusable `resolv.conf`, such as a partially written one, is ignored.
    fn read_into(&self, read: &mut Read, stamps: [Option<Stamp>; 2]) {
        read.stamps = stamps;
        match self.build() {
            Ok(lookup) => read.lookup = Some(lookup),
            Err(error) if read.lookup.is_none() => {
                tracing::warn!(%error, "no usable /etc/resolv.conf: only addresses and localhost resolve");
            }
            Err(error) => tracing::warn!(%error, "no usable /etc/resolv.conf; keeping the previous configuration"),
        }
    }

    fn build(&self) -> Result<Lookup, NetError> {
        self.build_from(&fs::read(&self.resolv_conf)?)
    }

    fn build_from(&self, resolv_conf: &[u8]) -> Result<Lookup, NetError> {
        #[cfg(not(target_vendor = "apple"))]
        let (config, mut options) = system_conf::parse_resolv_conf(resolv_conf)?;
        // There the file only mirrors the system's settings, and the library has no parser for it.
        #[cfg(target_vendor = "apple")]
        let ((config, mut options), _) = (system_conf::read_system_conf()?, resolv_conf);

        // They are read here.
        options.use_hosts_file = ResolveHosts::Never;
        options.ip_strategy = LookupIpStrategy::Ipv4AndIpv6;
        options.cache_size = CACHED_NAMES;
        options.positive_max_ttl = Some(MAX_CACHED);
        options.negative_max_ttl = Some(MAX_CACHED);
        options.timeout = options.timeout.min(SERVER_LIMIT);
        let builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        let dns = builder.with_options(options).build()?;

        let mut hosts = Hosts::default();
        if let Err(error) = File::open(&self.hosts).and_then(|file| hosts.read_hosts_conf(file)) {
            tracing::debug!(%error, "failed to read /etc/hosts completely");
        }

        Ok(Lookup { hosts: Arc::new(hosts), dns })
    }
}

/// The hosts file, and then name servers.
#[derive(Clone)]
struct Lookup {
    hosts: Arc<Hosts>,
    dns: TokioResolver,
}

impl Lookup {
    /// A name in the hosts file needs no name server, also if it has addresses of only one family there.
    async fn addresses(&self, host: &str) -> Result<Vec<IpAddr>, NetError> {
        let mut listed = Vec::new();
        if let Ok(name) = Name::from_ascii(host) {
            for family in [RecordType::A, RecordType::AAAA] {
                if let Some(entry) = self.hosts.lookup_static_host(&Query::query(name.to_lowercase(), family)) {
                    listed.extend(entry.answers().iter().filter_map(|record| record.data.ip_addr()));
                }
            }
        }
        if !listed.is_empty() {
            return Ok(listed);
        }

        Ok(self.dns.lookup_ip(host).await?.iter().collect())
    }
}

impl std::fmt::Debug for Resolver {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Resolver").finish_non_exhaustive()
    }
}

impl Resolver {
    /// The resolver of this machine, from `/etc/resolv.conf` and `/etc/hosts`.
    ///
    /// Until there is a usable `resolv.conf` it still resolves addresses and `localhost`, and says so once.
    pub fn from_system() -> Self {
        Self::of(Path::new("/etc/resolv.conf"), Path::new("/etc/hosts"))
    }

    fn of(resolv_conf: &Path, hosts: &Path) -> Self {
        Self { names: Arc::new(Names::of(resolv_conf, hosts)), preferred: None, provider: None }
    }

    /// Queries `name_servers` first, and those of `resolv.conf` if they fail or do not know a name.
    #[must_use]
    pub fn preferring(self, name_servers: &[IpAddr]) -> Self {
        if name_servers.is_empty() {
            return self;
        }
        let resolv_conf: String = name_servers.iter().map(|address| format!("nameserver {address}\n")).collect();
        let preferred = self.names.build_from(resolv_conf.as_bytes());
        let preferred = preferred.inspect_err(|error| tracing::warn!(%error, "ignoring the preferred name servers"));
        Self { preferred: preferred.ok().map(Arc::new), ..self }
    }

    /// Adds a provider for auto-join queries.
    pub fn with_provider(self, provider: Arc<dyn Provider>) -> Self {
        Self { provider: Some(provider), ..self }
    }

    /// The addresses behind `host:port`: an address literal (IPv6 in brackets) as it is, a name by lookup, never empty.
    ///
    /// # Errors
    /// The text is not `host:port`, the name is unknown, or no name server answered in time.
    pub async fn resolve(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(literal) = address.parse::<SocketAddr>() {
            return Ok(vec![literal]);
        }
        if is_query(address) {
            return self.find(address).await;
        }
        let (host, port) = split(address)?;
        let addresses = self.resolve_host(host).await?;
        Ok(addresses.into_iter().map(|ip| SocketAddr::new(ip, port)).collect())
    }

    async fn find(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        let wrong = |reason: &str| io::Error::new(io::ErrorKind::InvalidInput, format!("{address:?}: {reason}"));
        let (query, port) = address.rsplit_once(':').ok_or_else(|| wrong("there is no port"))?;
        let port = port.parse().map_err(|_| wrong("the port must be a number from 0 to 65535"))?;
        let provider = self.provider.as_ref().ok_or_else(|| wrong("auto-join queries are not supported here"))?;
        let resolved = tokio::time::timeout(RESOLVE_LIMIT, provider.find(query)).await;
        let resolved =
            resolved.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, format!("{query}: lookup timed out")))??;
        Ok(resolved.into_iter().map(|ip| SocketAddr::new(ip, port)).collect())
    }

    /// The addresses of a host name or an address literal, never empty.
    ///
    /// # Errors
    /// The name is unknown, or no name server answered in time.
    pub async fn resolve_host(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        if let Ok(literal) = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>() {
            return Ok(vec![literal]);
        }
        if host.eq_ignore_ascii_case("localhost") {
            return Ok(vec![IpAddr::from([127, 0, 0, 1])]);
        }
        let deadline = Instant::now() + RESOLVE_LIMIT;
        if let Some(preferred) = &self.preferred
            && let Ok(Ok(resolved)) = tokio::time::timeout(SERVER_LIMIT, Box::pin(preferred.addresses(host))).await
            && !resolved.is_empty()
        {
            return Ok(resolved);
        }
        let Some(names) = self.names.lookup() else {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!("cannot resolve {host:?}: this machine has no usable /etc/resolv.conf; give an IP address"),
            ));
        };
        let lookup = tokio::time::timeout_at(deadline, names.addresses(host)).await.map_err(|_| {
            io::Error::new(
                io::ErrorKind::TimedOut,
                format!("resolving {host:?} took longer than {} s", RESOLVE_LIMIT.as_secs()),
            )
        })?;
        let addresses = lookup.map_err(|error| io::Error::new(io::ErrorKind::NotFound, unknown(host, &error)))?;
        if addresses.is_empty() {
            return Err(io::Error::new(io::ErrorKind::NotFound, format!("{host:?} has no addresses")));
        }
        Ok(addresses)
    }
}

/// A short message for a failed lookup. The library's own would dump the whole DNS query.
fn unknown(host: &str, error: &NetError) -> String {
    let why = if error.is_no_records_found() { "no such host".to_owned() } else { error.to_string() };
    format!("cannot resolve {host:?}: {why}")
}

/// Splits `host:port`.
fn split(address: &str) -> io::Result<(&str, u16)> {
    let invalid =
        |reason: &str| io::Error::new(io::ErrorKind::InvalidInput, format!("{address:?} is not `host:port`: {reason}"));
    let (host, port) = address.rsplit_once(':').ok_or_else(|| invalid("there is no port"))?;
    let port = port.parse().map_err(|_| invalid("the port must be a number from 0 to 65535"))?;
    if host.is_empty() {
        return Err(invalid("there is no host"));
    }
    if host.contains(':') && !(host.starts_with('[') && host.ends_with(']')) {
        return Err(invalid("an IPv6 address goes in brackets, as in [::1]:8300"));
    }
    Ok((host, port))
}

#[cfg(test)]
mod tests {
    use hickory_resolver::net::{DnsError, NoRecords};
    use hickory_resolver::proto::op::ResponseCode;

    use super::*;

    #[test]
    fn lookup_error_is_concise() {
        let nothing = NoRecords::new(Query::default(), ResponseCode::NXDomain);
        let error = NetError::Dns(DnsError::NoRecordsFound(nothing));
        assert_eq!(unknown("db.example", &error), "cannot resolve \"db.example\": no such host");
        assert_eq!(unknown("db", &NetError::Timeout), "cannot resolve \"db\": request timed out");
    }

    /// The resolver of a machine without such files.
    fn without_files() -> Resolver {
        Resolver::of(Path::new("/nowhere/resolv.conf"), Path::new("/nowhere/hosts"))
    }

    #[tokio::test]
    async fn literals_and_localhost_need_no_name_server() {
        let resolver = without_files();
        assert_eq!(resolver.resolve("127.0.0.1:8300").await.unwrap(), ["127.0.0.1:8300".parse().unwrap()]);
        assert_eq!(resolver.resolve("[::1]:8300").await.unwrap(), ["[::1]:8300".parse().unwrap()]);
        assert_eq!(resolver.resolve("localhost:1").await.unwrap(), ["127.0.0.1:1".parse().unwrap()]);
    }

    #[tokio::test]
    async fn invalid_host_port_error_names_cause() {
        let resolver = without_files();
        for (address, expected) in [
            ("server-0", "there is no port"),
            ("server-0:http", "must be a number"),
            (":8300", "there is no host"),
            ("::1:8300:x", "must be a number"),
            ("fe80::1:2:99999", "must be a number"),
            ("fe80::g:1", "in brackets"),
        ] {
            let error = resolver.resolve(address).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidInput, "{address}");
            assert!(error.to_string().contains(expected), "{address}: {error}");
        }
    }

    #[tokio::test]
    async fn missing_resolv_conf_is_named_in_error() {
        let error = without_files().resolve("server-0:8300").await.unwrap_err();
        assert!(error.to_string().contains("resolv.conf"), "{error}");
    }

    /// Regression: an agent that started before the network was up resolved nothing until it was restarted.
    #[tokio::test(start_paused = true)]
    async fn changed_files_are_reloaded() {
        let directory = tempfile::tempdir().unwrap();
        let [resolv_conf, hosts] = ["resolv.conf", "hosts"].map(|name| directory.path().join(name));
        let resolver = Resolver::of(&resolv_conf, &hosts);
        // With the dot and in both families, so that no name server is queried.
        let lookup = async || resolver.resolve_host("db.").await.map(|resolved| resolved[0].to_string());
        assert!(lookup().await.is_err(), "there is no network yet");
        fs::write(&resolv_conf, "nameserver 127.0.0.1\n").unwrap();
        fs::write(&hosts, "10.0.0.1 db\nfd00::1 db\n").unwrap();
        assert!(lookup().await.is_err(), "files are not looked at for each name");
        tokio::time::advance(LOOK_INTERVAL).await;
        assert_eq!(lookup().await.unwrap(), "10.0.0.1");
        fs::write(&hosts, "10.0.0.22 db\nfd00::1 db\n").unwrap();
        tokio::time::advance(LOOK_INTERVAL).await;
        assert_eq!(lookup().await.unwrap(), "10.0.0.22");
        fs::write(&resolv_conf, "").unwrap();
        tokio::time::advance(LOOK_INTERVAL).await;
        assert_eq!(lookup().await.unwrap(), "10.0.0.22", "it is just being written");
    }

    /// The library resolves `.invalid` from the hosts file or not at all, so no name server is queried.
    #[tokio::test(start_paused = true)]
    async fn preferred_name_servers_come_first_and_fall_back_to_the_files() {
        let directory = tempfile::tempdir().unwrap();
        let [resolv_conf, hosts] = ["resolv.conf", "hosts"].map(|name| directory.path().join(name));
        fs::write(&hosts, "10.0.0.1 db.invalid\nfd00::1 db.invalid\n").unwrap();
        let resolver = Resolver::of(&resolv_conf, &hosts).preferring(&[IpAddr::from([127, 0, 0, 1])]);
        fs::write(&resolv_conf, "nameserver 127.0.0.1\n").unwrap();
        fs::write(&hosts, "10.0.0.2 db.invalid web.invalid\nfd00::2 db.invalid web.invalid\n").unwrap();
        tokio::time::advance(LOOK_INTERVAL).await;
        for (host, expected) in [("db.invalid.", [10, 0, 0, 1]), ("web.invalid.", [10, 0, 0, 2])] {
            assert!(resolver.resolve_host(host).await.unwrap().contains(&expected.into()), "{host}");
        }
    }

    /// With a paused clock, any wait for a name server shows as elapsed time.
    #[tokio::test(start_paused = true)]
    async fn name_of_one_family_in_the_hosts_file_needs_no_name_server() {
        let directory = tempfile::tempdir().unwrap();
        let [resolv_conf, hosts] = ["resolv.conf", "hosts"].map(|name| directory.path().join(name));
        fs::write(&resolv_conf, "nameserver 127.0.0.1\nsearch a.test b.test\noptions ndots:5\n").unwrap();
        fs::write(&hosts, "10.0.0.1 vault.corp.test\nfd00::1 sso.corp.test\n").unwrap();
        let resolver = Resolver::of(&resolv_conf, &hosts);
        let started = Instant::now();

        for (host, expected) in [("Vault.corp.test", "10.0.0.1"), ("sso.corp.test", "fd00::1")] {
            assert_eq!(resolver.resolve_host(host).await.unwrap(), [expected.parse::<IpAddr>().unwrap()]);
        }

        assert_eq!(started.elapsed(), Duration::ZERO);
    }

    /// Tools that replace a file often preserve its mtime.
    #[tokio::test(start_paused = true)]
    async fn replaced_file_with_same_mtime_and_length_is_reloaded() {
        let directory = tempfile::tempdir().unwrap();
        let [resolv_conf, hosts, next] = ["resolv.conf", "hosts", "next"].map(|name| directory.path().join(name));
        fs::write(&resolv_conf, "nameserver 127.0.0.1\n").unwrap();
        fs::write(&hosts, "10.0.0.1 db\nfd00::1 db\n").unwrap();
        let before = fs::metadata(&hosts).unwrap();
        let resolver = Resolver::of(&resolv_conf, &hosts);
        let lookup = async || resolver.resolve_host("db.").await.map(|resolved| resolved[0].to_string());
        assert_eq!(lookup().await.unwrap(), "10.0.0.1");
        let changed = |file: &fs::Metadata| (file.ctime(), file.ctime_nsec());
        // A file system's clock moves every few milliseconds.
        while changed(&fs::metadata(&hosts).unwrap()) == changed(&before) {
            fs::write(&next, "10.0.0.2 db\nfd00::1 db\n").unwrap();
            File::options().append(true).open(&next).unwrap().set_modified(before.modified().unwrap()).unwrap();
            fs::rename(&next, &hosts).unwrap();
        }
        tokio::time::advance(LOOK_INTERVAL).await;
        assert_eq!(lookup().await.unwrap(), "10.0.0.2");
    }

    #[tokio::test]
    async fn names_of_the_hosts_file_resolve() {
        let hosts = std::fs::read_to_string("/etc/hosts").unwrap_or_default();
        let entry = hosts.lines().filter(|line| !line.trim_start().starts_with('#')).find_map(|line| {
            let mut fields = line.split_whitespace();
            let ip: std::net::Ipv4Addr = fields.next()?.parse().ok()?;
            let name = fields.next()?;
            (name != "localhost").then(|| (IpAddr::from(ip), name.to_owned()))
        });
        let resolver = Resolver::from_system();
        if let (Some((ip, name)), Some(_)) = (entry, resolver.names.lookup()) {
            assert!(resolver.resolve_host(&name).await.unwrap().contains(&ip), "{name}");
        }
    }
}
