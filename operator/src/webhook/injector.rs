//! The sidecar injector: a mutating admission webhook, served by every replica.
//!
//! `decide` determines whether a pod gets a sidecar. `injection` and `network` gather the sidecar's settings, and
//! `patch` and `containers` turn them into the JSON patch. If the pod has a sidecar already, `removal` takes that out
//! first, and `submission` joins both steps in one patch.
//!
//! Invariants
//! - A pod's identity comes from its ServiceAccount, and annotations only select among the services it is bound to.
//!   Under `inject.naming: Service` or `Namespaced`, the names are fixed in its token's audience instead.
//! - A pod that cannot be injected is rejected with a message that names the fix. It never starts without its sidecar.
//! - Deciding and patching are pure, and injecting an injected pod gives what injecting the original gives.

pub(super) mod annotations;
mod budget;
mod caveats;
mod containers;
mod decide;
mod error;
mod handlers;
mod injection;
mod keys;
mod limit_ranges;
mod listeners;
mod membership;
mod multus;
mod network;
mod patch;
mod platform;
mod ports;
mod probes;
mod record;
mod removal;
pub(super) mod resources;
mod restart;
mod scrape;
mod services;
mod submission;
mod transparent;
mod upstreams;

pub use decide::{AdmissionContext, Review, Verdict, review};
pub(crate) use decide::{Decision, review_with};
pub(crate) use submission::Submission;

pub(crate) use crate::controllers::lookup::Observed;
