//! Admission rules. Existing logs may hold entries that violate them, so they apply only to new writes.

use serde_json::{Map, Value};

use super::super::ConfigEntry;
use super::mesh::CIPHER_SUITES;
use super::{Valid, rows, text};

/// Applies the admission rules. They ignore the kind, because these fields mean the same in every kind that has them.
pub(crate) fn admission_rules(entry: &ConfigEntry) -> Valid {
    let tls = entry.field("TLS");
    for (name, label) in [("Incoming", "incoming"), ("Outgoing", "outgoing")] {
        cipher_suites(&tls[name]).map_err(|problem| format!("error in {label} TLS configuration: {problem}"))?;
    }
    cipher_suites(tls)?;
    entry.rows("Listeners").iter().try_for_each(|listener| cipher_suites(&listener["TLS"]))?;
    let routes = entry.rows("Routes").iter().map(|route| &route["Destination"]);
    let services = entry.rows("Listeners").iter().flat_map(|listener| rows(listener, "Services"));
    routes.clone().try_for_each(retries)?;
    rows(entry.field("LoadBalancer"), "HashPolicies").iter().try_for_each(cookie)?;
    routes.chain(entry.rows("Splits")).chain(services).try_for_each(headers)?;
    json_format(text(entry.field("AccessLogs"), "JSONFormat"))
}

/// Envoy rejects all routes of a service or port if one modifies a reserved header.
fn headers(changed: &Value) -> Valid {
    for modifiers in [&changed["RequestHeaders"], &changed["ResponseHeaders"]] {
        let named = ["Add", "Set"].into_iter().filter_map(|name| modifiers[name].as_object()).flat_map(Map::keys);
        let mut names = named.map(String::as_str).chain(rows(modifiers, "Remove").iter().filter_map(Value::as_str));
        if let Some(name) = names.find(|name| name.starts_with(':') || name.eq_ignore_ascii_case("host")) {
            return Err(format!(
                "the header {name:?} cannot be changed: Envoy changes any but Host and those that begin with a colon"
            ));
        }
    }
    Ok(())
}

/// No proxy can apply a number that Consul's `uint32` does not hold.
fn retries(destination: &Value) -> Valid {
    let codes = rows(destination, "RetryOnStatusCodes").iter().map(|code| ("RetryOnStatusCodes", code));

    for (field, number) in codes.chain(destination.get("NumRetries").map(|count| ("NumRetries", count))) {
        if number.as_u64().is_none_or(|number| number > u32::MAX.into()) {
            return Err(format!("{field} must be between 0 and {}, not {number}", u32::MAX));
        }
    }
    Ok(())
}

fn cookie(hash_policy: &Value) -> Valid {
    if hash_policy["CookieConfig"]["TTL"].as_i64().is_some_and(i64::is_negative) {
        return Err("CookieConfig.TTL must not be negative: set Session for a cookie without an expiry".into());
    }
    Ok(())
}

/// Envoy rejects any listener or cluster with an unknown cipher suite.
fn cipher_suites(tls: &Value) -> Valid {
    let is_known = |suite: &str| CIPHER_SUITES.iter().any(|(name, _)| *name == suite);
    match rows(tls, "CipherSuites").iter().filter_map(Value::as_str).find(|suite| !is_known(suite)) {
        Some(suite) => Err(format!("no matching Envoy TLS cipher suite found for {suite}")),
        None => Ok(()),
    }
}

fn json_format(format: &str) -> Valid {
    if format.is_empty() {
        return Ok(());
    }
    let parsed: Result<Map<String, Value>, _> = serde_json::from_str(format);
    parsed.map(drop).map_err(|error| format!("invalid access log json for JSON format: {error}"))
}
