//! Tests of TLS handshakes and the RPC transport with real certificates.

#![allow(clippy::unwrap_used, reason = "a test fails by a panic")]

mod fixture;
mod foreign_ca;
mod golden;
mod mesh_handshakes;
mod old_certificates;
mod rpc_handshakes;
mod transport;
