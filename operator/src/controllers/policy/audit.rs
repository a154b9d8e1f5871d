//! Audit mode: which destinations get the reserved source that makes their proxies allow and count the calls that only
//! the default policy would deny. Pure.
//!
//! The source is stripped from each entry that is read and added to each that is written, so no other step sees it.

use lictor_crds::policy::{AUDIT, ENFORCE, INTENTIONS_MODE, Kind};
use lictor_types::SourceIntention;
use lictor_types::intention::WILDCARD;
use lictor_types::intention_rule::is_reserved_name;
use lictor_types::namespaced::split;
use lictor_types::policy::SourceList;
use serde_json::Value;

use super::resource::{Problem, Reason, Resource};
use super::stored::Entries;
use super::wildcards::namespace_of;

/// The owner of an entry that exists only for audit mode. No resource has such a name.
pub(super) const AUDIT_OWNER: &str = "Audit mode";

/// Validates the annotation of a resource, and the sources of a ServiceIntentions, which only audit mode may omit.
pub(super) fn validate(kind: Kind, mode: Option<&str>, spec: &Value) -> Result<(), Problem> {
    let invalid =
        |problem: String| Err(Problem::invalid(format!("metadata.annotations[{INTENTIONS_MODE}]: {problem}")));
    let sources = spec["sources"].as_array().map_or(&[][..], Vec::as_slice);
    match mode {
        Some(_) if kind != Kind::ServiceIntentions => {
            invalid(format!("has no meaning for a {}; set it on a ServiceIntentions or a Namespace", kind.name()))
        }
        Some(mode) if ![AUDIT, ENFORCE].contains(&mode) => {
            invalid(format!("must be {AUDIT} or {ENFORCE}, not {mode:?}"))
        }
        _ if kind != Kind::ServiceIntentions => Ok(()),
        None if sources.is_empty() => Err(Problem::invalid("spec.sources: required, and must not be empty")),
        _ => match sources.iter().position(|source| source["name"].as_str().is_some_and(is_reserved_name)) {
            Some(at) => Err(Problem::invalid(format!(
                "spec.sources[{at}].name: {:?} is reserved; set the annotation {INTENTIONS_MODE}: {AUDIT}",
                source().name
            ))),
            None => Ok(()),
        },
    }
}

/// Removes the reserved source from a stored entry, and returns whether it was there.
pub(super) fn remove_source(stored: &mut SourceList) -> bool {
    let position = stored.sources.iter().position(|source| is_reserved_name(&source.name));

    position.map(|position| stored.sources.remove(position)).is_some()
}

/// The reserved source, as the operator writes it.
pub(super) fn source() -> SourceIntention {
    let description = "Audit mode: calls that match no intention are allowed and counted".to_owned();

    SourceIntention { description, ..SourceIntention::audit_mode() }
}

/// The `Enforced` condition of a ServiceIntentions whose destination the servers have in audit mode.
pub(super) fn check(resource: &Resource, entries: &Entries) -> Result<(), Problem> {
    let stored = entries.get(&Kind::ServiceIntentions).filter(|_| resource.kind == Kind::ServiceIntentions);
    let Some(stored) = stored else { return Ok(()) };
    let is_audited = |target: &str| stored.get(target).is_some_and(|entry| entry.is_audited);
    let in_namespace = |namespace| {
        stored.iter().any(|(name, entry)| entry.is_audited && split(name).is_some_and(|(of, _)| of == namespace))
    };
    let annotated = if is_audited(WILDCARD) {
        "the ServiceIntentions for all services"
    } else if is_audited(&resource.target) || namespace_of(&resource.target).is_some_and(in_namespace) {
        "the namespace and its ServiceIntentions"
    } else {
        return Ok(());
    };
    let message = format!(
        "audit mode allows the calls that match no intention: apply the output of 'kubectl lictor intentions suggest', \
         then remove the annotation {INTENTIONS_MODE} from {annotated}"
    );
    Err(Problem::new(Reason::Audit, message))
}
