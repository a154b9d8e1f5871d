//! Connections that belong to one client, because their server binds a login to the connection.

use std::any::Any;
use std::sync::{Arc, Weak};

use hyper::header::{AUTHORIZATION, PROXY_AUTHORIZATION};
use parking_lot::Mutex;

use super::{MESH_IDLE, Pool};
use crate::head::Headers;

/// The most servers to which one client keeps connections. Beyond that it must log in to the oldest again.
const SERVERS_MAX: usize = 16;

type Server = Weak<dyn Any + Send + Sync>;

/// A client's own pools, each with the server that it connects to. They close with the client's connection.
#[derive(Default)]
pub(crate) struct PrivatePools(Mutex<Vec<(Server, Arc<Pool>)>>);

impl PrivatePools {
    /// The client's pool for `server`, if it has logged in there or does so with `headers`.
    pub(crate) fn get<S: Any + Send + Sync>(&self, server: &Arc<S>, headers: &Headers) -> Option<Arc<Pool>> {
        let mut pools = self.0.lock();
        if let Some((_, pool)) = pools.iter().find(|(it, _)| std::ptr::addr_eq(it.as_ptr(), Arc::as_ptr(server))) {
            return Some(Arc::clone(pool));
        }
        if !authenticates_connection(headers) {
            return None;
        }
        if pools.len() == SERVERS_MAX {
            pools.remove(0);
        }
        // Closing a connection ends its login, so the application's short idle timeout does not apply.
        let (server, pool) = (Arc::downgrade(server), Pool::new(MESH_IDLE));
        pools.push((server, Arc::clone(&pool)));
        Some(pool)
    }

    /// The latest server that `is_usable`, among those to which the client has a connection.
    pub(crate) fn server<S: Any + Send + Sync>(&self, is_usable: impl FnMut(&Arc<S>) -> bool) -> Option<Arc<S>> {
        let pools = self.0.lock();
        let connected = pools.iter().rev().filter(|(_, pool)| pool.counts() != [0, 0]);
        connected.filter_map(|(server, _)| server.upgrade()?.downcast().ok()).find(is_usable)
    }
}

fn authenticates_connection(headers: &Headers) -> bool {
    headers.get_all(&AUTHORIZATION).chain(headers.get_all(&PROXY_AUTHORIZATION)).any(|value| {
        let scheme = value.as_bytes().trim_ascii().split(u8::is_ascii_whitespace).next().unwrap_or_default();
        ["NTLM", "Negotiate", "Kerberos"].iter().any(|it| scheme.eq_ignore_ascii_case(it.as_bytes()))
    })
}
