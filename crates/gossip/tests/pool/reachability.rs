//! Indirect and TCP probes, query filters and pool labels.

use lictor_gossip::{Config, Core, Event, QueryOptions, RecordPool, Status, Timing};

use crate::simulation::{Simulation, address, name, number};
use crate::{SECOND, seed, status};

/// Members of each pool.
const COUNT: usize = 10;

#[test]
fn indirect_probes_bridge_severed_link() {
    let suspicions = |indirect_checks| {
        let mut sim = Simulation::formed(seed(), COUNT, Timing { indirect_checks, ..Timing::lan() }, |_| {});
        sim.severed = Some([0, 1]);
        sim.run(60 * SECOND);
        sim.cores.iter().flatten().map(|core| core.figures().suspect).sum::<u64>()
    };
    assert_eq!(suspicions(Timing::lan().indirect_checks), 0);
    assert!(suspicions(0) > 0, "without helpers they suspect each other");
}

#[test]
fn tcp_probes_work_when_udp_is_blocked() {
    let mut sim = Simulation::formed(seed(), COUNT, Timing::lan(), |_| {});
    sim.loss_per_mille = 1000;
    sim.run(120 * SECOND);
    assert_eq!(sim.cores.iter().flatten().map(|core| core.figures().suspect).sum::<u64>(), 0);
    sim.kill(3);
    sim.run(120 * SECOND);
    assert_eq!(status(&sim, 3, 0), Some(Status::Failed));
}

#[test]
fn query_reaches_members_matching_all_filters() {
    let mut sim = Simulation::formed(seed(), COUNT, Timing::lan(), |config| {
        let role = ["web", "db", "webmail"][number(config.address) % 3];
        config.tags.insert("role".into(), role.into());
    });
    let cases: [(&[usize], Option<&str>, &[usize]); 5] = [
        (&[2, 7], None, &[2, 7]),
        (&[], Some("^web$"), &[0, 3, 6, 9]),
        (&[], Some("db|mail"), &[1, 2, 4, 5, 7, 8]),
        (&[2, 7], Some("db"), &[7]),
        (&[], Some("cache"), &[]),
    ];
    for (nodes, role, meant) in cases {
        let nodes = nodes.iter().map(|it| name(*it)).collect();
        let tags = role.map(|role| ("role".to_owned(), role.to_owned())).into_iter().collect();
        let options = QueryOptions { nodes, tags, ..QueryOptions::default() };
        sim.with(0, |core, now| core.query(now, "who", b"", &options)).expect("room for a query");
        sim.run(10 * SECOND);
        let receivers = sim.events.drain(..).filter(|it| matches!(it.event, Event::Query(_)));
        let mut receivers: Vec<usize> = receivers.map(|it| it.by).collect();
        receivers.sort_unstable();
        assert_eq!(receivers, meant, "{options:?}");
    }
}

#[test]
fn labelled_pool_admits_only_same_label() {
    for (label, is_taken) in [("blue", true), ("green", false), ("", false)] {
        let mut sim = Simulation::formed(seed(), COUNT, Timing::lan(), |config| config.label = "blue".into());
        let new = sim.add();
        let config = Config { label: label.into(), ..Config::new(name(new), address(new)) };
        sim.cores[new] = Some(Core::new(config, sim.rng.clone(), RecordPool::new(), sim.now).expect("a member"));
        sim.with(new, |core, now| core.join(now, &[address(0)], false));
        sim.run(60 * SECOND);
        for core in sim.cores[..COUNT].iter().flatten() {
            assert_eq!(core.living_count(), COUNT + usize::from(is_taken), "{label:?} at {core:?}");
        }
    }
}
