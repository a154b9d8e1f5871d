//! The settings of a `Mesh` that restrict calls, and which of two values restricts more. Pure.

use serde_json::{Value, json};

use super::translate::is_empty;

const NORMALIZATION: [&str; 2] = ["/http/incoming/requestNormalization", "/HTTP/Incoming/RequestNormalization"];
/// The TLS settings of each direction, in a spec and in an entry.
const DIRECTIONS: [(&str, &str); 2] = [("/tls/incoming", "/TLS/Incoming"), ("/tls/outgoing", "/TLS/Outgoing")];
const STRICTEST_VERSION: &str = "TLSv1_3";

/// A setting whose values have an order.
struct Setting {
    /// JSON pointers.
    in_spec: String,
    in_entry: String,
    /// From the loosest to the strictest.
    values: Vec<Value>,
    /// The index of the value that an absent setting has.
    default: usize,
}

impl Setting {
    fn new([spec_parent, entry_parent]: [&str; 2], name: &str, values: Vec<Value>, default: usize) -> Self {
        let (first, rest) = name.split_at(1);
        let in_entry = format!("{entry_parent}/{}{rest}", first.to_ascii_uppercase());
        Self { in_spec: format!("{spec_parent}/{name}"), in_entry, values, default }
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
    let restricts = |parents, name| Setting::new(parents, name, vec![false.into(), true.into()], 0);
    let loosens = |parents, name| Setting::new(parents, name, vec![true.into(), false.into()], 1);
    let action =
        |name, values: &[&str]| Setting::new(NORMALIZATION, name, values.iter().map(|value| json!(value)).collect(), 0);

    [
        restricts(["/transparentProxy", "/TransparentProxy"], "meshDestinationsOnly"),
        loosens(["", ""], "allowEnablingPermissiveMutualTLS"),
        restricts(["/http", "/HTTP"], "sanitizeXForwardedClientCert"),
        loosens(NORMALIZATION, "insecureDisablePathNormalization"),
        restricts(NORMALIZATION, "mergeSlashes"),
        action(
            "pathWithEscapedSlashesAction",
            &[
                "IMPLEMENTATION_SPECIFIC_DEFAULT",
                "KEEP_UNCHANGED",
                "UNESCAPE_AND_FORWARD",
                "UNESCAPE_AND_REDIRECT",
                "REJECT_REQUEST",
            ],
        ),
        action("headersWithUnderscoresAction", &["ALLOW", "DROP_HEADER", "REJECT_REQUEST"]),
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

    for (direction, _) in DIRECTIONS {
        let Some(written) = spec.pointer(direction) else { continue };
        set(&mut restrictions, direction, written.clone());
        if !is_valid(&restrictions) {
            set(&mut restrictions, direction, json!({ "tlsMinVersion": STRICTEST_VERSION }));
        }
    }

    restrictions
}

/// Copies to the entry `stored` each setting that restricts more in the entry `desired`.
pub(super) fn tighten(stored: &mut Value, desired: &Value) {
    for setting in settings() {
        let rank = setting.rank(desired.pointer(&setting.in_entry));
        if rank > setting.rank(stored.pointer(&setting.in_entry)) {
            set(stored, &setting.in_entry, setting.values[rank].clone());
        }
    }

    for (_, direction) in DIRECTIONS {
        let Some(new) = desired.pointer(direction) else { continue };
        let old = stored.pointer(direction).unwrap_or(&Value::Null);
        let has_fewer_suites = is_narrower(&new["CipherSuites"], &old["CipherSuites"]);
        if least_version(new) > least_version(old) || (least_version(new) == least_version(old) && has_fewer_suites) {
            set(stored, direction, new.clone());
        }
    }
}

/// Whether `new` lists only cipher suites that `old` allows. An empty list allows all.
fn is_narrower(new: &Value, old: &Value) -> bool {
    let is_allowed = |suite: &Value| is_empty(old) || old.as_array().is_some_and(|suites| suites.contains(suite));

    !is_empty(new) && new != old && new.as_array().is_some_and(|suites| suites.iter().all(is_allowed))
}

/// The names of TLS versions sort as the versions do.
fn least_version(tls: &Value) -> &str {
    tls["TLSMinVersion"].as_str().filter(|version| version.starts_with("TLSv")).unwrap_or("TLSv1_2")
}

/// Sets the field at `pointer`, and creates its parents.
fn set(root: &mut Value, pointer: &str, value: Value) {
    let field = pointer.split('/').skip(1).fold(root, |parent, name| &mut parent[name]);
    *field = value;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cipher_suites_apply_only_if_they_allow_no_further_one() {
        let entry = |suites: &[&str]| json!({ "TLS": { "Incoming": { "CipherSuites": suites } } });

        for (stored, desired, expected) in
            [(&["a", "b"][..], &["a"][..], &["a"][..]), (&["a"], &["a", "b"], &["a"]), (&[], &["b"], &["b"])]
        {
            let mut stored = entry(stored);
            tighten(&mut stored, &entry(desired));
            assert_eq!(stored, entry(expected));
        }
    }
}
