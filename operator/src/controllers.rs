//! The controllers, which run on the leader only.

pub(crate) mod address_table;
pub(crate) mod backup;
pub(crate) mod catalog_sync;
pub(crate) mod datacenter;
pub(crate) mod node_gc;
pub(crate) mod pod_events;
pub(crate) mod policy;
pub(crate) mod readiness;
pub(crate) mod token_review;
pub(crate) mod uninstall;
