//! The `ConsulDatacenter` resource. Its structs gain fields in later releases: build them by deserializing, or from
//! their defaults.

#![allow(unreachable_pub, reason = "the schema derive generates an unreachable copy of each type")]

mod access;
mod config;
mod inject;
mod servers;
mod spec;
mod status;

pub use access::{Acl, Decision, Dns};
pub use config::{Config, Mode, Trust};
pub use inject::{Binding, Inject, Naming, Redirect};
pub use servers::{DEFAULT_REPLICAS, DEFAULT_STORAGE_SIZE, Servers, Storage};
pub use spec::{
    ConsulDatacenter, ConsulDatacenterSpec, DEFAULT_DATACENTER, DeletionPolicy, ImagePullPolicy, Profile, Resources,
};
pub use status::{ConsulDatacenterStatus, Member, Quorum};
