//! Differential test. Every query runs against the store, with its secondary indexes and cache, and against a slow but
//! obviously correct reference that scans lists of rows and filters on JSON.
//!
//! ```text
//!  seed ─> commands ─┬─> Store::apply ──> Published::answer ───┬─ equal?
//!                    └─> Rows::apply ─> ReferenceQuery::answer ┘
//! ```
//!
//! The reference shares only the types with the store, and trusts it on whether a command was rejected.
//! `LICTOR_REFERENCE_SEEDS` sets the number of seeds and `LICTOR_REFERENCE_SEED` runs a single one.

mod answers;
mod expression;
mod make;
mod prepared;
mod rows;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use lictor_state::Store;
use lictor_state::access::Authorizer;
use lictor_state::published::Published;
use lictor_types::command::Effect;
use lictor_types::gateway::VIRTUAL_TAG;
use lictor_types::{Answer, Command, Envelope, NodeService, Query, Timestamp};

use self::answers::{Caller, ReferenceQuery};
use self::make::QueryCase;
use self::rows::Rows;
use crate::rng::Rng;

/// The default number of seeds.
const SEEDS: u64 = 300;
/// The default without `LICTOR_FULL=1`.
const SEEDS_SMALL: u64 = 40;
/// Query rounds per seed, and commands before each round.
const ROUNDS: u64 = 4;
const COMMANDS: u64 = 50;
/// Queries per round.
const QUERIES: u64 = 40;

static AUTHORIZER: LazyLock<Authorizer> = LazyLock::new(|| Authorizer { acl_enabled: true, ..Authorizer::default() });

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{variable} must be a number")))
}

/// Coverage counters, which detect a generator whose queries find nothing.
#[derive(Default)]
struct Tally {
    queries: BTreeMap<&'static str, u64>,
    /// Queries with a non-empty result.
    found: BTreeMap<&'static str, u64>,
    refused: u64,
    filtered: u64,
}

struct Pair {
    published: Published,
    rows: Rows,
    commands: u64,
}

impl Pair {
    fn new() -> Self {
        Self { published: Published::default(), rows: Rows::default(), commands: 0 }
    }

    fn apply(&mut self, command: Command) {
        self.commands += 1;
        let request_id = u128::from(self.commands).to_be_bytes();
        let envelope = Envelope { request_id, leader_time: Timestamp(self.commands), command, ahead: None };
        let outcome = self.published.change(|store| {
            let applied = store.apply(&envelope);
            (applied.outcome, applied.changes)
        });
        if matches!(outcome.effect, Effect::Refused(_)) {
            return;
        }
        let took_effect = self.rows.apply(&envelope.command, outcome.index);
        assert_eq!(outcome.effect == Effect::Applied, took_effect, "{:?}: {:?}", envelope.command, outcome.effect);
    }

    /// Continues from a snapshot, which must return the same results.
    fn restore(&mut self) {
        self.published.replace(Store::restore(&self.published.load().snapshot()).unwrap());
    }

    /// The store's result, or `None` if it rejects the query.
    fn actual(&self, caller: Caller, query: &Query) -> Option<(Answer, bool)> {
        let store = self.published.load();
        let rules = AUTHORIZER.resolve(&store, caller.lookup(), Timestamp(0)).unwrap();
        let rules = AUTHORIZER.rules_of_question(&store, rules, query, Timestamp(0)).ok()?;
        let authorized = AUTHORIZER.authorize_query(&rules, query.clone()).ok()?;
        let mut actual = self.published.answer(&store, &authorized);
        assert!(actual.index.0 >= 1 && actual.index <= store.index(), "{query:?} is answered with {:?}", actual.index);
        without_virtual_addresses(&mut actual.answer);
        Some((actual.answer, actual.filtered))
    }
}

/// The reference does not model virtual IPs.
fn without_virtual_addresses(answer: &mut Answer) {
    let strip = |service: &mut NodeService| drop(service.tagged_addresses.remove(VIRTUAL_TAG));
    match answer {
        Answer::ServiceNodes(rows) => rows.iter_mut().for_each(|row| strip(&mut row.service)),
        Answer::CheckServiceNodes(rows) => rows.to_mut().iter_mut().for_each(|row| strip(&mut row.service)),
        Answer::NodeServices(Some(found)) => found.services.values_mut().for_each(strip),
        Answer::Overview(found) => found.nodes.iter_mut().flat_map(|it| &mut it.services).for_each(strip),
        Answer::PreparedQueryFound(found) => found.rows.iter_mut().for_each(|row| strip(&mut row.service)),
        _ => {}
    }
}

fn is_something(answer: &Answer) -> bool {
    match answer {
        Answer::KvEntry(it) => it.is_some(),
        Answer::KvEntries(it) => !it.is_empty(),
        Answer::Keys(it) => !it.is_empty(),
        Answer::Nodes(it) => !it.is_empty(),
        Answer::Node(it) => it.is_some(),
        Answer::Services(it) => !it.is_empty(),
        Answer::ServiceNodes(it) => !it.is_empty(),
        Answer::NodeServices(it) => it.is_some(),
        Answer::Overview(it) => !it.nodes.is_empty(),
        Answer::CheckServiceNodes(it) => !it.is_empty(),
        Answer::Checks(it) => !it.is_empty(),
        Answer::Coordinates(it) => !it.is_empty(),
        Answer::AddressNames(it) => !it.nodes.is_empty() || !it.services.is_empty(),
        Answer::PreparedQueries(it) => !it.is_empty(),
        Answer::PreparedQueryFound(it) => !it.rows.is_empty(),
        other => panic!("unexpected result {other:?}"),
    }
}

fn try_seed(seed: u64, tally: &mut Tally) {
    let mut rng = Rng::of(seed);
    let mut pair = Pair::new();
    make::tokens().into_iter().for_each(|token| pair.apply(token));
    for round in 0..ROUNDS {
        for _ in 0..COMMANDS {
            pair.apply(make::command(&mut rng));
        }
        if round == 2 {
            pair.restore();
        }
        for _ in 0..QUERIES {
            let caller = make::caller(&mut rng);
            let QueryCase { name, query, expression } = make::query_case(&mut rng);
            let actual = pair.actual(caller, &query);
            let mut reference = ReferenceQuery::new(&pair.rows, caller, expression.as_ref());
            let expected = reference.answer(&query).map(|answer| (answer, reference.is_filtered()));
            assert_eq!(actual, expected, "seed {seed}, round {round}: {caller:?} queries {query:?}");
            *tally.queries.entry(name).or_default() += 1;
            *tally.found.entry(name).or_default() += u64::from(actual.as_ref().is_some_and(|(it, _)| is_something(it)));
            tally.refused += u64::from(actual.is_none());
            tally.filtered += u64::from(actual.is_some_and(|(_, filtered)| filtered));
        }
    }
}

#[test]
fn store_matches_reference_model() {
    let mut tally = Tally::default();
    if let Some(seed) = number("LICTOR_REFERENCE_SEED") {
        return try_seed(seed, &mut tally);
    }
    let is_full = std::env::var_os("LICTOR_FULL").is_some_and(|value| value == "1");
    let seeds = number("LICTOR_REFERENCE_SEEDS").unwrap_or(if is_full { SEEDS } else { SEEDS_SMALL });
    for seed in 0..seeds {
        try_seed(seed, &mut tally);
    }
    let Tally { queries, found, refused, filtered } = tally;
    eprintln!("{} queries, {refused} refused, {filtered} filtered", queries.values().sum::<u64>());
    for (name, queries) in queries {
        eprintln!("{name}: {queries} queries, {} with a non-empty result", found[name]);
        // A query kind that finds nothing tests nothing.
        assert!(seeds < SEEDS || found[name] * 20 >= queries, "too few non-empty results for {name}: {}", found[name]);
    }
    assert!(seeds < SEEDS || (refused > 0 && filtered > 0), "no query was denied or filtered");
}
