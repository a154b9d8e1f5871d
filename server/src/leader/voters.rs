//! Chooses the voters: every eligible server, or one per redundancy zone if zones are configured.
//!
//! Invariants
//! - No voter is demoted without a replacement, unless its zone has several voters or it is a read replica.
//! - The voters change only if a majority of the new set is eligible. A change to a set without a quorum would never
//!   complete.
//! - An eligible voter is preferred over an eligible learner, so a returning server does not change the voters.

use std::collections::BTreeSet;

use lictor_runtime::Bug;

use crate::raft::ServerId;

/// Fewer voters tolerate no failure, so zones never reduce the voter count below this.
const VOTERS_MIN: usize = 3;

/// The attributes of a Raft server that affect voter selection.
#[derive(Clone, Debug)]
pub(super) struct Server {
    pub(super) id: ServerId,
    /// Its redundancy zone, if any.
    pub(super) zone: Option<String>,
    /// A read replica never votes.
    pub(super) read_replica: bool,
    pub(super) votes: bool,
    pub(super) leads: bool,
    /// Eligible: a voter that has not failed, or a healthy learner that has caught up.
    pub(super) fit: bool,
}

/// The desired voter set, which is the current one if there is no better choice.
pub(super) fn desired(servers: &[Server]) -> BTreeSet<ServerId> {
    let mut able: Vec<&Server> = servers.iter().filter(|it| !it.read_replica).collect();
    able.sort_by_key(|it| (!it.leads, !it.votes, it.id));
    let zones = able.iter().filter_map(|it| it.zone.as_deref()).collect::<BTreeSet<_>>().len();
    let alone = able.iter().filter(|it| it.zone.is_none()).count();
    let enough = VOTERS_MIN.max(zones + alone);
    let mut served = BTreeSet::new();
    let (first, others): (Vec<&Server>, Vec<&Server>) =
        able.iter().filter(|it| it.fit).partition(|it| it.zone.as_deref().is_none_or(|zone| served.insert(zone)));
    // A failed voter stays until a replacement exists.
    let failed = able.iter().filter(|it| it.votes && !it.fit).copied();
    let rest = others.into_iter().chain(failed).take(enough.saturating_sub(first.len()));
    let desired: Vec<&Server> = first.iter().copied().chain(rest).collect();
    let fit = desired.iter().filter(|it| it.fit).count();
    if fit * 2 > desired.len() || Bug::VotersCannotAgree.is_injected() {
        desired.iter().map(|it| it.id).collect()
    } else {
        servers.iter().filter(|it| it.votes).map(|it| it.id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `number:zone:flags`, with `-` for no zone and the flags `v` voter, `l` leader, `f` fit, `r` read replica.
    fn servers(text: &str) -> Vec<Server> {
        let server = |token: &str| {
            let mut parts = token.split(':');
            let number: u8 = parts.next().unwrap().parse().unwrap();
            let (zone, marks) = (parts.next().unwrap(), parts.next().unwrap_or_default());
            let is = |mark| marks.contains(mark);
            Server {
                id: ServerId([number; 16]),
                zone: (zone != "-").then(|| zone.to_owned()),
                read_replica: is('r'),
                votes: is('v'),
                leads: is('l'),
                fit: is('f'),
            }
        };
        text.split(' ').map(server).collect()
    }

    #[test]
    fn voters_are_spread_across_zones() {
        for (what, text, voters) in [
            ("without zones all that are fit vote", "1:-:vlf 2:-:vf 3:-:f 4:-:", &[1, 2, 3][..]),
            ("without zones a failed voter stays", "1:-:vlf 2:-:vf 3:-:v", &[1, 2, 3]),
            ("a read replica never votes", "1:-:vlf 2:-:vf 3:-:fr 4:-:vfr", &[1, 2]),
            ("a replica keeps its vote while it is needed", "1:-:vlf 2:-:v 3:-:vfr", &[1, 2, 3]),
            ("only replicas are left", "1:-:vlfr 2:-:vfr", &[1, 2]),
            ("one of each zone, the leader first", "1:a:vf 2:a:vlf 3:b:vf 4:b:vf 5:c:vf 6:c:vf", &[2, 3, 5]),
            ("a voter is preferred to a server that came back", "1:a:f 2:a:vf 3:b:vlf 4:c:vf", &[2, 3, 4]),
            ("the other server of its zone takes the vote", "1:a:vlf 2:a:f 3:b:v 4:b:f 5:c:vf", &[1, 4, 5]),
            ("a lost zone's vote goes to another zone", "1:a:vlf 2:a:f 3:b:vf 4:b:f 5:c:v 6:c:", &[1, 2, 3]),
            ("and comes back with the zone", "1:a:vlf 2:a:vf 3:b:vf 4:c:f", &[1, 3, 4]),
            ("no server can take a lost zone's vote", "1:a:vlf 3:b:vf 5:c:v", &[1, 3, 5]),
            ("of five zones one is lost", "1:a:vlf 2:b:vf 3:c:vf 4:d:vf 5:e:v 6:a:f", &[1, 2, 3, 4, 6]),
            ("two zones have three voters", "1:a:vlf 2:a:f 3:b:vf 4:b:f", &[1, 2, 3]),
            ("one zone has three voters", "1:a:vlf 2:a:vf 3:a:f 4:a:f", &[1, 2, 3]),
            ("who names no zone votes beside them", "1:a:vlf 2:a:f 3:b:vf 4:-:f 5:-:f", &[1, 3, 4, 5]),
        ] {
            let expected: BTreeSet<ServerId> = voters.iter().map(|number| ServerId([*number; 16])).collect();
            assert_eq!(desired(&servers(text)), expected, "{what}: {text}");
        }
    }

    #[test]
    fn injected_fault_is_detected() {
        let test = voters_are_spread_across_zones;
        assert!(Bug::VotersCannotAgree.is_noticed_by(test));
    }

    #[test]
    fn voter_set_converges_in_one_step_and_keeps_a_quorum() {
        let zones = ["-", "a", "b", "c"];
        for case in 0..20_000_u32 {
            let rng = lictor_runtime::SeededRng::new(u64::from(case));
            let below = |most| lictor_runtime::Rng::below(&rng, most) as usize;
            let count = 1 + below(7);
            let mut all: Vec<Server> = (0..count)
                .map(|number| {
                    let marks = ["vf", "v", "f", "", "fr", "vfr"][below(6)];
                    servers(&format!("{}:{}:{marks}", number + 1, zones[below(4)])).remove(0)
                })
                .collect();
            all[0] = servers("1:a:vlf").remove(0);
            let voters = desired(&all);
            let fit = |ids: &BTreeSet<ServerId>| all.iter().filter(|it| it.fit && ids.contains(&it.id)).count();
            let is_same = all.iter().all(|it| it.votes == voters.contains(&it.id));
            assert!(is_same || fit(&voters) * 2 > voters.len(), "they could not agree: {all:?}: {voters:?}");
            let before: BTreeSet<ServerId> = all.iter().filter(|it| it.votes).map(|it| it.id).collect();
            let could = all.iter().filter(|it| it.fit && !it.read_replica).count();
            let agree = fit(&before) * 2 > before.len();
            assert!(!agree || fit(&voters) >= could.min(VOTERS_MIN), "{all:?}: {voters:?}");
            assert!(voters.contains(&all[0].id), "the leader stays: {all:?}");
            all.iter_mut().for_each(|it| it.votes = voters.contains(&it.id));
            assert_eq!(desired(&all), voters, "it is not changed again: {all:?}");
        }
    }
}
