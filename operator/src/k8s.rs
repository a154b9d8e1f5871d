//! What every part of the operator needs from Kubernetes: the client, the watch caches, Events and naming conventions.

pub(crate) mod advice;
pub(crate) mod api_callers;
pub(crate) mod api_client;
pub(crate) mod assignment;
pub(crate) mod authors;
pub(crate) mod cache;
pub(crate) mod change_requests;
pub(crate) mod cluster;
pub(crate) mod container;
pub(crate) mod digest;
pub(crate) mod error;
pub(crate) mod events;
pub(crate) mod exposure;
pub(crate) mod ingresses;
pub(crate) mod injected;
pub(crate) mod json;
pub(crate) mod labels;
pub(crate) mod names;
pub(crate) mod network_policy;
pub(crate) mod object_watch;
pub(crate) mod pod_spec;
pub(crate) mod pod_template;
pub(crate) mod quantity;
pub(crate) mod selection;
pub(crate) mod shared_identity;
pub(crate) mod time;
