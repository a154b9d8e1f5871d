//! Draws the steps of a seed from the parameters and fields of Consul's API.

use lictor_runtime::{Rng, SeededRng};
use serde_json::{Value, json};

#[derive(Debug)]
pub(super) enum Step {
    /// A request and its body.
    Request(String, String),
    /// Writes a value with so many bytes more than the agent's limit.
    ValueAtLimit(isize),
    Watchers(usize),
    /// With this `Behavior`.
    LockExpires(&'static str),
    CheckExpires,
    Restart,
}

impl Step {
    /// `name` is the seed's folder and service, and the prefix of its nodes.
    pub(super) fn draw(rng: &SeededRng, name: &str) -> Self {
        let key = || format!("{name}/{}/{}", pick(rng, &["a", "b"]), pick(rng, &["", "k", "k1", "k/deep", "z"]));
        let node = format!("{name}-{}", rng.below(2));

        match rng.below(64) {
            0..16 => {
                let parameter = pick(rng, &["", "", "?cas=0", "?flags=18446744073709551615"]);
                Self::Request(format!("PUT /v1/kv/{}{parameter}", key()), pick(rng, &["", "1", "<é>"]).into())
            }
            16..26 => {
                Self::Request(format!("DELETE /v1/kv/{}{}", key(), pick(rng, &["", "", "?recurse"])), String::new())
            }
            26..32 => {
                let verbs =
                    ["set", pick(rng, &["get", "get-tree", "delete", "delete-tree", "cas", "check-not-exists"])];
                let operations = verbs.map(|verb| json!({"KV": {"Verb": verb, "Key": key(), "Value": "dg=="}}));
                Self::Request("PUT /v1/txn".into(), json!(operations).to_string())
            }
            32..47 => Self::Request("PUT /v1/catalog/register".into(), registration(rng, name, &node).to_string()),
            47..52 => {
                let body = with_some(rng, json!({"Node": node}), json!({"ServiceID": name}));
                Self::Request("PUT /v1/catalog/deregister".into(), body.to_string())
            }
            52..57 => Self::ValueAtLimit(pick(rng, &[-1, 0, 1])),
            57..61 => Self::Watchers(pick(rng, &[1, 20, 250])),
            61 => Self::LockExpires(pick(rng, &["release", "delete"])),
            62 => Self::CheckExpires,
            _ => Self::Restart,
        }
    }
}

/// The reads that follow each step.
pub(super) fn views(name: &str) -> [String; 6] {
    [
        format!("GET /v1/kv/{name}/a/?recurse"),
        format!("GET /v1/kv/{name}/b/?recurse"),
        format!("GET /v1/kv/{name}/a/k?keys&separator=/"),
        format!("GET /v1/health/service/{name}"),
        format!("GET /v1/catalog/service/{name}"),
        format!("GET /v1/catalog/node-services/{name}-0"),
    ]
}

/// No map is explicitly empty: Lictor returns such a map as null, which the manual lists as a difference.
fn registration(rng: &SeededRng, name: &str, node: &str) -> Value {
    let service = json!({
        "Tags": pick(rng, &[&["v1", "blue"][..], &[]]),
        "Address": "192.0.2.10",
        "Port": 80,
        "Meta": {"team": "shop"},
        "Weights": {"Passing": 3, "Warning": 1},
        "EnableTagOverride": true,
        "TaggedAddresses": {"wan": {"Address": "198.51.100.1", "Port": 8080}},
    });
    let service = with_some(rng, json!({"Service": name}), service);

    let check = json!({"Status": pick(rng, &["passing", "warning"]), "Notes": "n", "Output": "o"});
    let optional = json!({
        "TaggedAddresses": {"wan": "198.51.100.2"},
        "NodeMeta": {"rack": "r1"},
        "SkipNodeUpdate": true,
        "Check": with_some(rng, json!({"Name": "alive"}), check),
    });
    with_some(rng, json!({"Node": node, "Address": "192.0.2.9", "Service": service}), optional)
}

/// Adds about half of the `optional` fields.
fn with_some(rng: &SeededRng, mut object: Value, mut optional: Value) -> Value {
    for (field, value) in optional.as_object_mut().expect("an object") {
        if rng.below(2) == 0 {
            object[field] = value.take();
        }
    }
    object
}

fn pick<T: Copy>(rng: &SeededRng, choices: &[T]) -> T {
    choices[rng.below(choices.len() as u64) as usize]
}
