//! The route model of the built-in proxy, and the rows in which the operator publishes it.
//!
//! ```text
//! ServiceRouter, ServiceSplitter ─> discovery chain ─> lictor_proxy_config::Route ─┐
//! HTTPRoute, GRPCRoute, TLSRoute, TCPRoute ─> lictor_gateway_api ─> rows ──────────┴─> Route ─> lictor_proxy
//! ```
//!
//! A scope, which is one Gateway or one Service, is a set of named [`Row`]s in JSON.
//!
//! Invariants
//! - Pure: no I/O, clock or randomness.
//! - No row holds a private key or a password's hash in plain text.
//! - What [`Route::validate`] accepts, the proxy compiles.
//! - No rule or filter is skipped. A reader that does not know one responds with 500 to the requests of its rule.

mod backend;
#[doc(hidden)]
pub mod egress;
mod filter;
mod listener;
mod login;
mod pattern;
mod route;
mod router;
mod row;
mod validate;

#[doc(hidden)]
pub use backend::Reach;
pub use backend::{AppProtocol, Backend, BackendTarget, BackendTls, EndpointGroup, MeshEndpoint, SubjectAltName};
pub use filter::{
    AddressList, Cors, ExternalAuth, Filter, Jwt, JwtClaim, Mirror, PathChange, RateLimit, RateLimitKey, Redirect,
    Rewrite,
};
pub use listener::{Certificate, ClientValidation, Header, Listener, ListenerProtocol};
#[doc(hidden)]
pub use login::{BasicAuth, ForwardAuth, PasswordHash};
pub use pattern::compile_regex;
#[doc(hidden)]
pub use pattern::{compile_fixed_regex, regex_memory};
pub use route::{Attachment, BackendRef, Route, RouteKind, Rule, SessionPersistence};
pub use row::{Row, RowError};
#[doc(hidden)]
pub use validate::FIXED_HEADERS;
pub use validate::Invalid;
