//! Passes what the LAN pool learns about this datacenter's servers on to the WAN pool.
//!
//! With its own timing, the WAN pool takes 45 s to notice that a server has stopped. Until then it rejects that
//! server's new address, and every keyring operation fails for want of its response. The LAN pool takes about 6 s.
//!
//! Invariant: of a live WAN member, the LAN pool only raises a suspicion, once per event. A server that is cut off from
//! its own datacenter but still reaches another one refutes it and stays in the WAN pool.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use lictor_gossip::{Change, Core, Event, Member, Status};
use tokio::sync::broadcast::error::RecvError;

use super::Pools;
use super::router::is_server;

/// Time for a server to refute the suspicion, if necessary through the servers of another datacenter.
const REFUTE_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs until a pool closes.
pub(super) async fn follow(pools: Arc<Pools>, datacenter: String) {
    let (wan, lan) = (pools.wan_opened().await, pools.lan_opened().await);
    let mut events = lan.events();
    let lan_members = lan.members().await.unwrap_or_default();
    let servers = lan_members.iter().filter(|member| is_server(&member.record));
    let mut addresses: HashMap<String, IpAddr> =
        servers.map(|server| (server.record.name().to_owned(), server.record.address().ip())).collect();
    loop {
        let (change, server) = match events.recv().await {
            Ok(Event::Member { change, member }) if is_server(&member.record) => (change, member),
            // The WAN pool's own failure detector covers missed events.
            Ok(_) | Err(RecvError::Lagged(_)) => continue,
            Err(RecvError::Closed) => return,
        };
        if change == Change::Reaped {
            addresses.remove(server.record.name());
            continue;
        }
        let previous = addresses.insert(server.record.name().to_owned(), server.record.address().ip());
        let name = format!("{}.{datacenter}", server.record.name());
        if wan.with_core(move |core, now| apply(core, now, &name, &server, previous)).await.is_err() {
            return;
        }
    }
}

/// Applies the LAN pool's view of `server`, which was at `previous`, to its WAN member `name`.
fn apply(wan: &mut Core, now: Duration, name: &str, server: &Member, previous: Option<IpAddr>) {
    let Some((listed, status)) = wan.member(name).map(|member| (member.record.address(), member.status)) else {
        return;
    };

    // Without a leader, a force-leave reaches only the LAN pool. A live member could miss the intent and not refute it.
    if server.status == Status::Left && status == Status::Failed {
        wan.remove(now, name, false);
    }

    let address = server.record.address().ip();
    // A separate WAN address, such as a load balancer's, does not change with the LAN address.
    let has_moved = previous == Some(listed.ip()) && address != listed.ip();
    if has_moved || matches!(server.status, Status::Failed | Status::Left) {
        wan.suspect_within(now, name, REFUTE_TIMEOUT);
    }
    if has_moved {
        wan.join(now, &[SocketAddr::new(address, listed.port())], true);
    }
}
