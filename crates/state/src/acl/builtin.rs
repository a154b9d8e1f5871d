//! The built-in policies. They are not stored, so they cannot be modified.

use std::sync::{Arc, LazyLock};

use lictor_types::access::{Level, Rule};
use lictor_types::acl::{GLOBAL_MANAGEMENT, GLOBAL_READ_ONLY, Policy};
use lictor_types::{Index, Resource};

/// Resources that have names.
const NAMED: [(Resource, &str); 7] = [
    (Resource::Agent, "agent"),
    (Resource::Event, "event"),
    (Resource::Key, "key"),
    (Resource::Node, "node"),
    (Resource::Query, "query"),
    (Resource::Service, "service"),
    (Resource::Session, "session"),
];
/// Resources without names.
const SINGLE: [(Resource, &str); 4] = [
    (Resource::Acl, "acl"),
    (Resource::Keyring, "keyring"),
    (Resource::Mesh, "mesh"),
    (Resource::Operator, "operator"),
];

static POLICIES: LazyLock<[Arc<Policy>; 2]> = LazyLock::new(|| {
    [
        (GLOBAL_MANAGEMENT, "global-management", "grants unlimited access", Level::Write, "write"),
        (GLOBAL_READ_ONLY, "builtin/global-read-only", "grants unlimited read access", Level::Read, "read"),
    ]
    .map(|(id, name, grants, level, verb)| {
        let single = SINGLE.map(|(resource, _)| Rule::exact(resource, "", level));
        let named = NAMED.map(|(resource, _)| Rule::prefix(resource, "", level));
        let intentions = Rule::prefix(Resource::Intention, "", level);
        let single_text: String = SINGLE.iter().map(|(_, name)| format!("{name} = \"{verb}\"\n")).collect();
        let named_text = |name: &str| {
            let more = if name == "service" { format!("\n\tintentions = \"{verb}\"") } else { String::new() };
            format!("{name}_prefix \"\" {{\n\tpolicy = \"{verb}\"{more}\n}}\n")
        };
        let named_text: String = NAMED.iter().map(|(_, name)| named_text(name)).collect();
        Arc::new(Policy {
            id: id.into(),
            name: name.into(),
            description: format!("Builtin Policy that {grants}"),
            rules: single_text + &named_text,
            datacenters: Vec::new(),
            create_index: Index(1),
            modify_index: Index(1),
            access: single.into_iter().chain(named).chain([intentions]).collect(),
        })
    })
});

/// Both built-in policies.
pub(crate) fn policies() -> impl Iterator<Item = &'static Arc<Policy>> {
    POLICIES.iter()
}

/// The built-in policy with this ID.
pub(crate) fn policy(id: &str) -> Option<&'static Arc<Policy>> {
    policies().find(|policy| policy.id == id)
}
