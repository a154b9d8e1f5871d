//! The settings of a `Mesh` that restrict calls, and which of two values restricts more. Pure.

use lictor_types::policy::{
    EscapedSlashesAction, Mesh, MeshHttp, RequestNormalization, TlsLimits, TlsVersion, UnderscoresAction,
};
use serde_json::{Value, json};

use super::translate::is_empty;

const NORMALIZATION: &str = "/http/incoming/requestNormalization";
const DIRECTIONS: [&str; 2] = ["/tls/incoming", "/tls/outgoing"];

/// From the loosest, which is the default, to the strictest.
const SLASH_ACTIONS: &[EscapedSlashesAction] = &[
    EscapedSlashesAction::ProxyDefault,
    EscapedSlashesAction::Keep,
    EscapedSlashesAction::Unescape,
    EscapedSlashesAction::Redirect,
    EscapedSlashesAction::Reject,
];
/// In the same order.
const UNDERSCORE_ACTIONS: &[UnderscoresAction] =
    &[UnderscoresAction::Allow, UnderscoresAction::Drop, UnderscoresAction::Reject];

/// A setting of a spec whose values have an order.
struct Setting {
    /// A JSON pointer.
    in_spec: String,
    /// From the loosest to the strictest.
    values: Vec<Value>,
    /// The index of the value that an absent setting has.
    default: usize,
}

impl Setting {
    fn new(parent: &str, name: &str, values: Vec<Value>, default: usize) -> Self {
        Self { in_spec: format!("{parent}/{name}"), values, default }
    }

    /// How much `value` restricts. An unknown one may have been meant as the strictest.
    fn rank(&self, value: Option<&Value>) -> usize {
        match value.filter(|value| !is_empty(value)) {
            Some(value) => self.values.iter().position(|known| known == value).unwrap_or(self.values.len() - 1),
            None => self.default,
        }
    }
}

fn settings() -> [Setting; 7] {
    let restricts = |parent, name| Setting::new(parent, name, vec![false.into(), true.into()], 0);
    let loosens = |parent, name| Setting::new(parent, name, vec![true.into(), false.into()], 1);
    let action = |name, values| Setting::new(NORMALIZATION, name, values, 0);

    [
        restricts("/transparentProxy", "meshDestinationsOnly"),
        loosens("", "allowEnablingPermissiveMutualTLS"),
        restricts("/http", "sanitizeXForwardedClientCert"),
        loosens(NORMALIZATION, "insecureDisablePathNormalization"),
        restricts(NORMALIZATION, "mergeSlashes"),
        action("pathWithEscapedSlashesAction", SLASH_ACTIONS.iter().map(|action| json!(action)).collect()),
        action("headersWithUnderscoresAction", UNDERSCORE_ACTIONS.iter().map(|action| json!(action)).collect()),
    ]
}

/// A valid spec with only the restrictions of `spec`.
pub(super) fn of_spec(spec: &Value, is_valid: &dyn Fn(&Value) -> bool) -> Value {
    let mut restrictions = json!({});
    for setting in settings() {
        let rank = setting.rank(spec.pointer(&setting.in_spec));
        if rank != setting.default {
            set(&mut restrictions, &setting.in_spec, setting.values[rank].clone());
        }
    }

    for direction in DIRECTIONS {
        let Some(written) = spec.pointer(direction) else { continue };
        set(&mut restrictions, direction, written.clone());
        if !is_valid(&restrictions) {
            set(&mut restrictions, direction, json!({ "tlsMinVersion": TlsVersion::V1_3 }));
        }
    }

    restrictions
}

/// Copies to the entry `stored` each setting that restricts more in the entry `desired`.
pub(super) fn tighten(stored: &mut Mesh, desired: &Mesh) {
    stored.transparent_proxy.mesh_destinations_only |= desired.transparent_proxy.mesh_destinations_only;
    stored.allow_enabling_permissive_mutual_tls &= desired.allow_enabling_permissive_mutual_tls;
    stored.http.edit(|http| tighten_http(http, &desired.http));

    stored.tls.edit(|tls| {
        tighten_tls(&mut tls.incoming, desired.tls.incoming.as_ref());
        tighten_tls(&mut tls.outgoing, desired.tls.outgoing.as_ref());
    });
}

fn tighten_http(stored: &mut MeshHttp, desired: &MeshHttp) {
    /// Even an empty section has an effect, so it is created only for a change.
    fn section(http: &mut MeshHttp) -> &mut RequestNormalization {
        http.incoming.get_or_insert_default().request_normalization.get_or_insert_default()
    }

    stored.sanitize_x_forwarded_client_cert |= desired.sanitize_x_forwarded_client_cert;

    let old = stored.normalization().cloned().unwrap_or_default();
    let new = desired.normalization().cloned().unwrap_or_default();
    if old.insecure_disable_path_normalization && !new.insecure_disable_path_normalization {
        section(stored).insecure_disable_path_normalization = false;
    }
    if new.merge_slashes {
        section(stored).merge_slashes = true;
    }
    if is_stricter(SLASH_ACTIONS, &new.path_with_escaped_slashes_action, &old.path_with_escaped_slashes_action) {
        section(stored).path_with_escaped_slashes_action = new.path_with_escaped_slashes_action;
    }
    if is_stricter(UNDERSCORE_ACTIONS, &new.headers_with_underscores_action, &old.headers_with_underscores_action) {
        section(stored).headers_with_underscores_action = new.headers_with_underscores_action;
    }
}

/// An unset value counts as the first of `order`.
fn is_stricter<T: PartialEq>(order: &[T], new: &T, old: &T) -> bool {
    let rank = |value| order.iter().position(|known| known == value).unwrap_or_default();

    rank(new) > rank(old)
}

fn tighten_tls(stored: &mut Option<TlsLimits>, desired: Option<&TlsLimits>) {
    let Some(new) = desired else { return };
    let old = stored.clone().unwrap_or_default();

    let has_fewer_suites = is_narrower(&new.cipher_suites, &old.cipher_suites);
    if least_version(new) > least_version(&old) || (least_version(new) == least_version(&old) && has_fewer_suites) {
        *stored = Some(new.clone());
    }
}

/// Whether `new` lists only cipher suites that `old` allows. An empty list allows all.
fn is_narrower(new: &[String], old: &[String]) -> bool {
    !new.is_empty() && new != old && new.iter().all(|suite| old.is_empty() || old.contains(suite))
}

/// The minor number of the oldest TLS version that `limits` allow.
fn least_version(limits: &TlsLimits) -> u8 {
    match limits.min_version {
        TlsVersion::V1_0 => 0,
        TlsVersion::V1_1 => 1,
        TlsVersion::V1_3 => 3,
        _ => 2,
    }
}

/// Sets the field at `pointer`, and creates its parents.
fn set(root: &mut Value, pointer: &str, value: Value) {
    let field = pointer.split('/').skip(1).fold(root, |parent, name| &mut parent[name]);
    *field = value;
}

#[cfg(test)]
mod tests {
    use lictor_types::policy::{Verbatim, View};

    use super::*;

    #[test]
    fn cipher_suites_apply_only_if_they_allow_no_further_one() {
        let entry = |suites: &[&str]| json!({ "TLS": { "Incoming": { "CipherSuites": suites } } });

        for (stored, desired, expected) in
            [(&["a", "b"][..], &["a"][..], &["a"][..]), (&["a"], &["a", "b"], &["a"]), (&[], &["b"], &["b"])]
        {
            let mut stored = Verbatim::<Mesh>::from_json(&entry(stored)).unwrap();
            stored.edit(|stored| tighten(stored, &Mesh::from_json(&entry(desired)).unwrap()));
            assert_eq!(stored.to_value(), entry(expected));
        }
    }
}
