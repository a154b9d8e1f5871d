//! The Consul-compatible DNS interface for nodes and services.
//!
//! `name` parses a query name, `answer` builds records from rows, `cname` resolves targets, `recurse` forwards other
//! domains, `truncate` fits a message to its size limit and `serve` owns the sockets. Rows come from the `Datacenter`
//! trait, as for HTTP.
//!
//! Most queries take the fast path: `mmsg` receives a batch of packets, `packet` parses each in place, [`handler`]
//! finds the response in `cache`, and `encoded` writes it. A cache miss either shares a read through `singleflight` or
//! goes through [`resolve`] alone. `prefetch` rebuilds responses in use when the catalog changes, and `sample`
//! answers for a large service that has just changed. The gRPC crate serves forwarded queries with the same handler.
//!
//! Invariants
//! - A malformed packet gets at most a header in response, and never causes a panic.
//! - In-flight queries, connections and idle time are bounded. Excess load is dropped, not queued.
//! - A cached response is never served after its state, token or configuration has changed.
//! - Names in other domains are refused unless recursors are configured, and names in our domains are never forwarded.

mod answer;
mod cache;
mod cname;
mod encoded;
#[cfg(test)]
mod fuzz;
pub mod handler;
mod limit;
mod mmsg;
mod name;
mod packet;
mod prefetch;
mod recurse;
pub mod resolve;
mod sample;
mod serve;
mod singleflight;
#[cfg(test)]
mod tests;
mod truncate;

pub use handler::DnsHandler;
pub use serve::{DnsListener, serve};
