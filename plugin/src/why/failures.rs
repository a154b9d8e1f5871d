//! The step `failures`: what the sidecars at both ends have recorded about such calls.
//!
//! A record outlives its cause. So one counts only if the earlier steps cannot know that cause: a denial is history once
//! the intention allows the call.

use std::net::IpAddr;

use lictor_pod::failures::{Cause, Failure};

use super::caller;
use super::observed::Observed;
use crate::checks::{Check, Outcome};
use crate::output::counted;
use crate::pods;

const STEP: &str = "failures";
/// A failure of at most this age fails the trace.
const CURRENT_SECONDS: u64 = 60;
/// A failure of at most this age is a warning.
const RECENT_SECONDS: u64 = 600;
/// The ages of one failure at both ends differ by at most this, because the sidecars are read one after the other.
const SKEW_SECONDS: u64 = 5;

/// How the caller's sidecar would have recorded a call.
pub(super) struct Outbound<'a> {
    /// The mesh names of the service that is called, and of the one that it routes to.
    pub services: &'a [&'a str],
    /// What the application dials, as far as that is known.
    pub address: Option<IpAddr>,
    pub port: Option<u16>,
}

impl Outbound<'_> {
    fn matches(&self, failure: &Failure) -> bool {
        let is_same_peer = match (self.address, failure.peer_address.parse::<IpAddr>()) {
            (Some(dialled), Ok(recorded)) => dialled == recorded,
            _ => self.services.contains(&failure.peer_service.as_str()),
        };
        !failure.is_inbound && is_same_peer && (failure.port == 0 || self.port.is_none_or(|it| it == failure.port))
    }
}

/// Examines a call by mTLS to `receivers`, each with its port.
pub(super) fn check(caller: &Observed, outbound: &Outbound<'_>, receivers: &[(Observed, u16)]) -> Check {
    let inbound: Vec<(&Observed, &Failure)> = receivers
        .iter()
        .flat_map(|(receiver, port)| {
            let is_ours = move |it: &&Failure| it.is_inbound && [0, *port].contains(&it.port) && is_from(caller, it);
            receiver.failures.iter().flatten().filter(is_ours).map(move |failure| (receiver, failure))
        })
        .collect();
    let is_reset = |it: &Failure| it.cause == Cause::PlainText && it.seconds_ago <= RECENT_SECONDS;
    if let Some((receiver, failure)) = inbound.iter().find(|(_, it)| is_reset(it) && !it.peer_address.is_empty())
        && let Some(check) = caller::bypassed(STEP, &caller.sidecar, &describe(receiver, failure))
    {
        return check;
    }
    let is_superseded = |receiver: &Observed, failure: &Failure| match failure.cause {
        Cause::Denied | Cause::PlainText => true,
        Cause::ClosedPort => receiver.listeners.is_ok(),
        _ => false,
    };
    let (superseded, open): (Vec<_>, Vec<_>) = inbound.into_iter().partition(|(at, it)| is_superseded(at, it));
    // The caller sees only a reset where the destination knows the cause.
    let is_echo =
        |failure: &Failure| superseded.iter().any(|(_, it)| it.seconds_ago <= failure.seconds_ago + SKEW_SECONDS);
    let is_open = |it: &&Failure| it.cause != Cause::Denied && !is_echo(it);
    let own = caller.failures.iter().flatten().filter(|it| outbound.matches(it)).filter(is_open);
    let newest = open
        .into_iter()
        .chain(own.map(|failure| (caller, failure)))
        .min_by_key(|(_, it)| (it.cause == Cause::NoEndpoint, it.seconds_ago));
    let mut reports = [caller].into_iter().chain(receivers.iter().map(|(receiver, _)| receiver));
    newest.and_then(|(at, failure)| finding(at, failure)).unwrap_or_else(|| {
        match reports.find_map(|it| it.failures.as_ref().err()) {
            Some(error) => Check::new(STEP, Outcome::Skipped, error.to_string()),
            None => Check::ok(STEP, "the sidecars have recorded no failure whose cause remains"),
        }
    })
}

/// Examines a call that the caller's sidecar forwards in plain text. Without an address, only the port identifies it.
pub(super) fn check_plain(caller: &Observed, address: Option<IpAddr>, port: Option<u16>) -> Option<Check> {
    let services: &[&str] = if address.is_some() { &[] } else { &[""] };
    let outbound = Outbound { services, address, port };
    let failure = caller.failures.iter().flatten().find(|it| it.cause != Cause::Denied && outbound.matches(it))?;
    let check = finding(caller, failure)?;
    Some(if address.is_some() { check } else { Check { result: Outcome::Warning, ..check } })
}

/// A record without a peer is of a port that is closed for every caller.
fn is_from(caller: &Observed, failure: &Failure) -> bool {
    match failure.peer_address.parse::<IpAddr>() {
        Ok(address) => pods::addresses(&caller.sidecar.pod).any(|own| own == address.to_canonical()),
        Err(_) => failure.peer_service.is_empty() || failure.peer_service == caller.sidecar.service(),
    }
}

fn finding(at: &Observed, failure: &Failure) -> Option<Check> {
    let cause = match failure.cause {
        Cause::ClosedPort => "make the application listen on that port",
        Cause::Unreachable => "check that the destination is up, and that no NetworkPolicy blocks it",
        _ => "read the sidecar's log",
    };
    let fix = format!("{cause}; after a fix, the record stops failing this step in {CURRENT_SECONDS} s");
    let check = Check::failed(STEP, describe(at, failure), fix).with_command(at.sidecar.logs_command());
    match failure.seconds_ago {
        // The servers have an endpoint now, which the sidecar has most likely received.
        ..=CURRENT_SECONDS if failure.cause != Cause::NoEndpoint => Some(check),
        age if age <= RECENT_SECONDS => Some(Check { result: Outcome::Warning, ..check }),
        _ => None,
    }
}

fn describe(at: &Observed, failure: &Failure) -> String {
    let Failure { is_inbound, peer_address, message, count, seconds_ago, .. } = failure;
    let calls = counted(usize::try_from(*count).unwrap_or(usize::MAX), "failed call");
    let direction = if *is_inbound { "from" } else { "to" };
    let peer = if peer_address.is_empty() { String::new() } else { format!(" {direction} {peer_address}") };
    format!("the sidecar of {} recorded {calls}{peer}, the last {seconds_ago} s ago: {message}", at.sidecar)
}
