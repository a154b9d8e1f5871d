//! The kinds of config entries that are stored for compatibility, and that no proxy reads.

/// The warning for the author of such an entry, with the alternative.
#[doc(hidden)]
pub fn unread_kind_warning(kind: &str) -> Option<String> {
    let alternative = match kind {
        "api-gateway"
        | "bound-api-gateway"
        | "http-route"
        | "tcp-route"
        | "inline-certificate"
        | "file-system-certificate" => "use Gateway API on Kubernetes, and an ingress-gateway entry on machines",
        "exported-services" => {
            return Some(format!("{kind} entries have no effect while peering.enabled is false"));
        }
        _ => return None,
    };
    Some(format!("{kind} entries are stored but have no effect; {alternative}"))
}
