//! Repository rules as tests. Most assert that something is absent, which no other test would notice.

mod architecture;
mod docs;
mod features;
mod imports;
mod manifests;
mod manual;
mod metrics;
mod policy_fields;
mod policy_reads;
mod public_api;
mod source;
mod vocabulary;
