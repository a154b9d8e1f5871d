//! Translates Gateway API resources into route table rows, workloads and status.
//!
//! ```text
//! objects ─> Gateway ──────> Route ──────> Backend ──────> Status
//!            │ header,       │ route       │ backend       │ conditions
//!            │ certificates, │ rows        │ rows          │
//!            v workload      v             v               v
//!            ───────────────────── Changes ─────────────────────
//! ```
//!
//! Each stage is a function of what it reads. The [`Model`] records those reads, and runs a stage for one object again
//! only when one of them changes.
//!
//! Invariants
//! - Pure: no I/O, clock or randomness.
//! - The result depends on the current inputs only, with two exceptions: a Secret that stops parsing keeps its last
//!   certificate, and a Gateway whose class or parameters become invalid keeps its last ones.
//! - Nothing invalid is skipped: its requests get 500 or its object is not accepted, and a condition names the field.
//! - A private key leaves only in a [`PlainCertificate`].

mod backend;
mod budget;
mod class;
mod filter;
mod gateway;
mod graph;
mod hostname;
mod input;
mod listener;
mod model;
mod object;
mod output;
mod parent;
mod policy;
mod reach;
mod route;
mod rule;
mod spec;
mod status;
mod store;
#[cfg(test)]
mod tests;
mod tls;

#[doc(hidden)]
pub use budget::Budgets;
pub use class::{FEATURES, MESH_FEATURES};
pub use input::{CONSUL_CONTROLLER, CONTROLLER, Call, Endpoints, Kind, Namespace, ObjectKey, Problem, WorkloadState};
pub use model::Model;
pub use output::{Changes, PlainCertificate, Reference, RowChange, Workload};
