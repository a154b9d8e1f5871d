//! Redirection of a pod's traffic to its sidecar.

mod config;

pub use config::{
    CONFIG_ANNOTATION, CONFIG_VARIABLE, DNS_PORT, OUTBOUND_PORT, PLAIN_INBOUND_PORT, PROXY_UID, RedirectConfig,
};
