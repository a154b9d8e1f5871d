//! The annotation `lictor.dev/mtls: permissive`, which makes that the default mode of a namespace's services. Pure.
//!
//! The mode is stripped from each `service-defaults` entry that is read and added to each that is written, so no other
//! step takes it for a resource's own. A resource that sets `permissive` itself still needs a Mesh that allows it.

use std::collections::{BTreeMap, BTreeSet};

use lictor_crds::policy::{Kind, MTLS_MODE, PERMISSIVE};
use lictor_crds::v1alpha1::{ConsulDatacenter, Trust};
use lictor_types::permissive::ENABLING_META;
use lictor_types::policy::{CommonDefaults, Mesh, MutualTlsMode, Verbatim};
use serde_json::json;

use super::normalized;
use super::plan::{Entry, Inputs, Origin, Plan};
use super::snapshot::{Snapshot, is_admin};
use super::stored::Entries;

/// The owner of an entry that exists only for this mode. No resource has such a name.
pub(crate) const PERMISSIVE_OWNER: &str = "Permissive namespace";
/// The reason of the Event about an annotation that has no effect.
pub(super) const NOT_APPLIED: &str = "PermissiveNotApplied";
/// The field of a Mesh that allows or forbids the mode.
pub(super) const MESH_FIELD: &str = "allowEnablingPermissiveMutualTLS";

const KIND: Kind = Kind::ServiceDefaults;

/// Why the servers accept a permissive entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Basis {
    /// The `mesh` entry allows it.
    Mesh,
    /// It has [`ENABLING_META`].
    Exempt,
}

/// The services that get the mode.
pub(super) struct Permissive {
    pub services: BTreeSet<String>,
    pub basis: Basis,
}

impl Permissive {
    pub(super) fn none() -> Self {
        Self { services: BTreeSet::new(), basis: Basis::Mesh }
    }
}

/// Removes the mode from a stored entry with this `meta`, if it comes from the annotation. Returns its basis.
pub(super) fn remove_mode(entry: &mut Verbatim<CommonDefaults>, meta: &BTreeMap<String, String>) -> Option<Basis> {
    if meta.get(MTLS_MODE).is_none_or(|mode| mode != PERMISSIVE) || entry.mutual_tls_mode != MutualTlsMode::Permissive {
        return None;
    }

    entry.edit(|entry| entry.mutual_tls_mode = MutualTlsMode::Unset);
    Some(if meta.contains_key(ENABLING_META) { Basis::Exempt } else { Basis::Mesh })
}

/// Adds the mode to an entry that is to be written with this `meta`, unless the entry has its own.
pub(super) fn add_mode(entry: &mut Verbatim<CommonDefaults>, meta: &mut BTreeMap<String, String>, basis: Basis) {
    if entry.mutual_tls_mode.is_set() {
        return;
    }

    entry.edit(|entry| entry.mutual_tls_mode = MutualTlsMode::Permissive);
    meta.insert(MTLS_MODE.into(), PERMISSIVE.into());
    if basis == Basis::Exempt {
        meta.insert(ENABLING_META.into(), "true".into());
    }
}

/// Why the annotation can have no effect in `datacenter`, whatever its servers support.
pub(super) fn obstacle(snapshot: &Snapshot, datacenter: &ConsulDatacenter) -> Option<String> {
    if !snapshot.manages(datacenter, KIND) {
        return Some("Lictor does not manage ServiceDefaults here; set spec.config.mode: Manage".to_owned());
    }

    // A Mesh forbids the mode even while it is invalid.
    let may_write = |namespace: &str| {
        is_admin(datacenter, namespace)
            || datacenter.spec.trust() == Trust::Any && snapshot.has_member(datacenter, namespace)
    };
    let mut meshes = snapshot.resources_of(datacenter, &[Kind::Mesh]);
    let forbidding = meshes.find(|mesh| mesh.forbids_permissive && may_write(&mesh.namespace))?;
    Some(format!("the Mesh {} sets {MESH_FIELD}: false; remove that field", forbidding.id()))
}

/// Whether a stored entry shows that all servers accept [`Basis::Exempt`].
pub(super) fn has_exempt_entry(entries: &Entries) -> bool {
    let mut stored = entries.get(&KIND).into_iter().flat_map(BTreeMap::values);
    stored.any(|entry| entry.permissive_basis == Some(Basis::Exempt))
}

/// Whether the stored `mesh` entry allows the mode.
pub(super) fn is_allowed_by_mesh(entries: &Entries) -> bool {
    let mut bodies =
        entries.get(&Kind::Mesh).into_iter().flat_map(BTreeMap::values).filter_map(|mesh| mesh.body.as_ref());
    bodies.any(|body| normalized::view::<Mesh>(body).allow_enabling_permissive_mutual_tls)
}

/// Adds or removes the mode. An entry that was written through the API stays as it is.
pub(super) fn complete<'a>(plan: &mut Plan<'a>, inputs: Inputs<'a>) {
    let Some(entries) = inputs.entries.get(&KIND) else { return };
    let Permissive { services, basis } = inputs.permissive;

    plan.deletes.retain(|delete| !(delete.owner == PERMISSIVE_OWNER && services.contains(delete.target)));
    let deletes = plan.deletes.iter().filter(|delete| delete.kind == KIND);
    let deleted: BTreeSet<&str> = deletes.map(|delete| delete.target).collect();
    let writes = plan.writes.iter().enumerate().filter(|(_, write)| write.kind == KIND);
    let planned: BTreeMap<&str, usize> = writes.map(|(index, write)| (write.target, index)).collect();

    let marked = entries.iter().filter(|(_, stored)| stored.permissive_basis.is_some()).map(|(target, _)| target);
    let targets: BTreeSet<&'a String> = marked.chain(services).collect();
    for target in targets {
        let Some(entry) = change_of_mode(inputs, target, deleted.contains(target.as_str())) else { continue };
        match planned.get(target.as_str()) {
            // A resource that the servers reject must not hold up the change, least of all the return to strict.
            Some(&index) => plan.writes[index].fallback = Some(entry),
            None => plan.writes.push(inputs.write(KIND, target, entry, Origin::Expansion)),
        }
    }

    for write in plan.writes.iter_mut().filter(|write| write.kind == KIND && services.contains(write.target)) {
        write.permissive_basis = Some(*basis);
    }
}

/// The entry to write if only the mode of `target` were to change. `None` if that needs no write.
fn change_of_mode(inputs: Inputs<'_>, target: &str, is_deleted: bool) -> Option<Entry> {
    let is_desired = inputs.permissive.services.contains(target);
    let Some(stored) = inputs.stored(KIND, target).filter(|_| !(is_desired && is_deleted)) else {
        return Some(Entry { body: json!({ "Name": target }).to_string(), owner: PERMISSIVE_OWNER.to_owned() });
    };

    let owner = inputs.owner(KIND, target)?;
    let is_outdated = match stored.permissive_basis {
        // Any other entry is rewritten even if it is to be deleted, because the servers may reject the deletion.
        Some(_) => !is_desired && owner != PERMISSIVE_OWNER,
        None => is_desired && stored.is_permissive.is_none(),
    };
    Some(Entry { body: stored.body.clone().filter(|_| is_outdated)?, owner: owner.to_owned() })
}
