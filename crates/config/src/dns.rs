//! DNS settings: `dns_config` and `recursors`.

use std::net::SocketAddr;

use hickory_proto::rr::Name;

use crate::addresses::{one_address, rendered_texts};
use crate::merged::Keys;
use crate::{DnsConfig, Host, Soa};

/// How recursors are chosen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Strategy {
    /// Recursors are tried in the configured order.
    #[default]
    Sequential,
    /// Recursors are tried in a random order for each query.
    Random,
}

/// Maximum length of a DNS label.
const LABEL_BYTES_MAX: usize = 63;

/// Returns why `label` is not a valid DNS label, or `None` if it is.
pub fn not_in_dns(label: &str) -> Option<&'static str> {
    if !label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-') || label.is_empty() {
        return Some("invalid characters. Valid characters include all alpha-numerics and dashes.");
    }
    (label.len() > LABEL_BYTES_MAX).then_some("it being too long. Valid lengths are between 1 and 63 bytes.")
}

pub(crate) fn dns(keys: &mut Keys<'_>, host: &Host) -> DnsConfig {
    let (domain, alt_domain) = (domain(keys, "domain").unwrap_or_else(|| "consul.".into()), domain(keys, "alt_domain"));
    let recursors = rendered_texts(keys, "recursors", host);
    let recursors = recursors.iter().filter_map(|text| recursor(keys, text)).collect();
    let recursor_strategy = match keys.text("dns_config.recursor_strategy").as_deref() {
        None | Some("sequential") => Strategy::Sequential,
        Some("random") => Strategy::Random,
        Some(other) => {
            keys.invalid(format!("dns_config.recursor_strategy {other:?} must be \"sequential\" or \"random\""));
            Strategy::Sequential
        }
    };
    let service_ttl = keys.text_map("dns_config.service_ttl");
    let default = DnsConfig::default();
    let use_cache = keys.flag("dns_config.use_cache").unwrap_or(false);
    let soa = |name: &str, default| keys.count(&format!("dns_config.soa.{name}")).unwrap_or(default);
    DnsConfig {
        domain,
        alt_domain,
        recursors,
        recursor_strategy,
        recursor_timeout: keys.duration("dns_config.recursor_timeout").unwrap_or(default.recursor_timeout),
        node_ttl: keys.duration("dns_config.node_ttl").unwrap_or_default(),
        service_ttl: service_ttl
            .into_iter()
            .filter_map(|(name, text)| Some((name, lictor_types::duration::parse(&text).ok()?)))
            .collect(),
        only_passing: keys.flag("dns_config.only_passing").unwrap_or(false),
        allow_stale: use_cache || keys.flag("dns_config.allow_stale").unwrap_or(true),
        max_stale: keys.duration("dns_config.max_stale").unwrap_or(default.max_stale),
        cache_max_age: keys.duration("dns_config.cache_max_age").filter(|_| use_cache).unwrap_or_default(),
        disable_compression: keys.flag("dns_config.disable_compression").unwrap_or(false),
        node_meta_txt: keys.flag("dns_config.enable_additional_node_meta_txt").unwrap_or(true),
        max_queries_per_client: keys
            .count("limits.dns_max_queries_per_client")
            .unwrap_or(default.max_queries_per_client),
        max_amplification: keys.count("limits.dns_max_amplification").unwrap_or(default.max_amplification),
        enable_truncate: keys.flag("dns_config.enable_truncate").unwrap_or(false),
        udp_answer_limit: keys.count("dns_config.udp_answer_limit").unwrap_or(3) as usize,
        a_record_limit: keys.count("dns_config.a_record_limit").unwrap_or(0) as usize,
        soa: Soa {
            refresh: soa("refresh", default.soa.refresh),
            retry: soa("retry", default.soa.retry),
            expire: soa("expire", default.soa.expire),
            min_ttl: soa("min_ttl", default.soa.min_ttl),
        },
    }
}

/// Returns the domain at `key`, lowercased and with a trailing dot; `None` if empty.
fn domain(keys: &mut Keys<'_>, key: &str) -> Option<String> {
    let text = keys.text(key).filter(|text| !text.is_empty())?;
    let domain = format!("{}.", text.trim_matches('.').to_ascii_lowercase());
    if !Name::from_ascii(&domain).is_ok_and(|name| !name.is_root()) {
        keys.invalid(format!("{key} {text:?} must be a DNS name, for example \"consul\" or \"mesh.example.com\""));
    }
    Some(domain)
}

fn recursor(keys: &mut Keys<'_>, text: &str) -> Option<SocketAddr> {
    if let Ok(address) = text.parse::<SocketAddr>() {
        return Some(address);
    }
    one_address(keys, "recursors", text).map(|address| SocketAddr::new(address, 53))
}
