//! Tests of cache hits and invalidation.

use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, OpCode, Query as DnsQuery, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use lictor_agent_core::Agent;
use lictor_agent_core::testing::agent;
use lictor_agent_core::tokens::TokenKind;
use lictor_rpc::StateVersion;
use lictor_rpc::testing::{FakeDatacenter, at};
use lictor_types::{Answer, ApiError, CheckStatus, Credential};

use crate::encoded::Scratch;
use crate::handler::{DnsHandler, OUTAGE_WAITERS_MAX};
use crate::packet;
use crate::resolve::{Transport, reply};
use crate::tests::row;

struct Setting {
    fake: Arc<FakeDatacenter>,
    agent: Arc<Agent>,
    handler: Arc<DnsHandler>,
}

impl Setting {
    fn new(fragment: &str) -> Self {
        let fake = FakeDatacenter::answering(Err(ApiError::no_leader()));
        let agent = agent(&fake, fragment);
        let handler = DnsHandler::of(&agent, "");
        let setting = Self { fake, agent, handler };
        setting.stands(2, Duration::ZERO);
        setting
    }

    fn stands(&self, version: u64, last_contact: Duration) {
        *self.fake.standing.lock() = Some(StateVersion { version, last_contact });
    }

    /// Replaces the catalog's instances.
    fn has(&self, addresses: &[&str]) {
        let rows = addresses.iter().enumerate();
        let rows: Vec<_> =
            rows.map(|(at, address)| row(&format!("n{at}"), address, "", CheckStatus::Passing)).collect();
        *self.fake.reads.lock() = vec![at(5, Answer::CheckServiceNodes(rows.into()))];
    }

    async fn lookup(&self) -> Vec<String> {
        let bytes = reply(&self.handler, &question("web.service.consul."), Transport::UDP, None).await.unwrap();
        let message = Message::from_vec(&bytes).unwrap();
        assert!(matches!(message.metadata.response_code, ResponseCode::NoError | ResponseCode::NXDomain));
        let mut answers: Vec<String> = message.answers.iter().map(|record| record.data.to_string()).collect();
        answers.sort();
        answers
    }

    fn is_there(&self) -> bool {
        let packet = question("WEB.service.consul.");
        let query = packet::read(&packet).unwrap();
        let Some(validity) = self.handler.validity() else { return false };
        self.handler.write_cached(&query, &validity, Transport::UDP, &mut Scratch::default(), &mut Vec::new())
    }

    fn reads(&self) -> usize {
        self.fake.asked.lock().reads.len()
    }
}

pub(crate) fn question(name: &str) -> Vec<u8> {
    let mut request = Message::new(7, MessageType::Query, OpCode::Query);
    request.add_query(DnsQuery::query(Name::from_ascii(name).unwrap(), RecordType::A));
    request.to_vec().unwrap()
}

#[tokio::test]
async fn response_is_read_once_per_state_version() {
    let setting = Setting::new("");
    setting.has(&["10.0.0.1", "10.0.0.2"]);
    assert!(!setting.is_there());
    for _ in 0..5 {
        assert_eq!(setting.lookup().await, ["10.0.0.1", "10.0.0.2"]);
    }
    assert_eq!(setting.reads(), 1);
    assert!(setting.is_there());
}

#[tokio::test]
async fn outdated_response_is_never_served() {
    let setting = Setting::new("");
    let both: &[&str] = &["10.0.0.1", "10.0.0.2"];
    let mut version = 2;
    for (now, addresses) in [both, &["10.0.0.2"], &[], &["10.0.0.2"], both, &[], both].into_iter().enumerate() {
        setting.has(addresses);
        version += 2;
        setting.stands(version, Duration::ZERO);
        assert!(!setting.is_there());
        assert_eq!(setting.lookup().await, addresses);
        assert_eq!(setting.lookup().await, addresses);
        assert_eq!(setting.reads(), now + 1);
    }
}

#[tokio::test]
async fn unchanged_instances_are_revalidated_at_new_version() {
    let setting = Setting::new("");
    setting.has(&["10.0.0.1"]);
    setting.lookup().await;
    // The fake returns the same shared rows again, as the state store does.
    setting.stands(4, Duration::ZERO);
    assert!(!setting.is_there());
    setting.lookup().await;
    assert!(setting.is_there());
    // The entry is valid for one version only.
    setting.stands(2, Duration::ZERO);
    assert!(!setting.is_there());
}

#[tokio::test]
async fn token_or_config_change_invalidates_cache() {
    let setting = Setting::new("dns_config {\n max_stale = \"5s\"\n}\n");
    setting.has(&["10.0.0.1"]);
    setting.lookup().await;
    assert!(setting.is_there());
    setting.agent.tokens.replace(TokenKind::Dns, Credential::new("another"));
    assert!(!setting.is_there());
    setting.lookup().await;
    assert!(setting.is_there());
    let mut config = lictor_config::Config::clone(&setting.agent.config.load());
    config.dns.only_passing = true;
    setting.agent.config.store(Arc::new(config));
    assert!(!setting.is_there());
    setting.lookup().await;
    assert!(setting.is_there());
    setting.stands(2, Duration::from_secs(6));
    assert!(!setting.is_there(), "the last contact with the leader is older than max_stale");
    // The token may have expired, in which case its entries must not be served.
    *setting.fake.standing.lock() = None;
    assert!(!setting.is_there());
}

#[tokio::test]
async fn nothing_is_cached_without_allow_stale() {
    let setting = Setting::new("dns_config {\n allow_stale = false\n}\n");
    setting.has(&["10.0.0.1"]);
    for round in 1..4 {
        setting.lookup().await;
        assert_eq!(setting.reads(), round);
        assert!(!setting.is_there());
    }
}

#[tokio::test(start_paused = true)]
async fn last_response_is_served_during_outage() {
    let setting = Setting::new("");
    *setting.fake.standing.lock() = None;
    setting.has(&["10.0.0.1"]);
    assert_eq!(setting.lookup().await, ["10.0.0.1"]);
    setting.has(&["10.0.0.2"]);
    assert_eq!(setting.lookup().await, ["10.0.0.2"], "a server that answers has the last word");
    *setting.fake.reads.lock() = vec![Err(ApiError::no_leader())];
    assert_eq!(setting.lookup().await, ["10.0.0.2"]);
    let other = reply(&setting.handler, &question("other.service.consul."), Transport::UDP, None).await.unwrap();
    assert_eq!(Message::from_vec(&other).unwrap().metadata.response_code, ResponseCode::ServFail);
    let fresh = Setting::new("dns_config { allow_stale = false }");
    *fresh.fake.standing.lock() = None;
    fresh.has(&["10.0.0.1"]);
    assert_eq!(fresh.lookup().await, ["10.0.0.1"]);
    *fresh.fake.reads.lock() = vec![Err(ApiError::no_leader())];
    let stale = reply(&fresh.handler, &question("web.service.consul."), Transport::UDP, None).await.unwrap();
    assert_eq!(Message::from_vec(&stale).unwrap().metadata.response_code, ResponseCode::ServFail);
}

/// Resolvers query both address families and wait for both responses.
#[tokio::test(start_paused = true)]
async fn outage_serves_only_latest_response_including_nodata() {
    use ResponseCode::{NoError, ServFail};
    let setting = Setting::new("");
    *setting.fake.standing.lock() = None;
    let code = async || {
        let bytes = reply(&setting.handler, &question("web.service.consul."), Transport::UDP, None).await.unwrap();
        Message::from_vec(&bytes).unwrap().metadata.response_code
    };
    for (last, expected) in [(&["fd00::1"][..], NoError), (&["db.example.com"], ServFail), (&[], ServFail)] {
        for addresses in [&["10.0.0.1"], last] {
            setting.has(addresses);
            code().await;
        }
        *setting.fake.reads.lock() = vec![Err(ApiError::no_leader())];
        assert_eq!(code().await, expected, "after {last:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_queries_are_limited_only_during_outage() {
    const MORE: usize = 100;
    let setting = Setting::new("");
    *setting.fake.standing.lock() = None;
    setting.has(&["10.0.0.1"]);
    let count_cached = async |slowness| {
        *setting.fake.read_time.lock() = slowness;
        let begun = tokio::time::Instant::now();
        let lookup = async || setting.lookup().await == ["10.0.0.1"] && begun.elapsed().is_zero();
        let all = futures_util::future::join_all((0..OUTAGE_WAITERS_MAX + MORE).map(|_| lookup())).await;
        all.into_iter().filter(|cached| *cached).count()
    };
    let (quick, silent) = (Duration::from_millis(1), Duration::from_secs(3600));
    for (slowness, cached) in [(quick, 0), (silent, 0), (silent, MORE), (quick, MORE), (quick, 0)] {
        assert_eq!(count_cached(slowness).await, cached, "{slowness:?}");
    }
}

#[tokio::test]
async fn server_response_is_reused_within_cache_max_age() {
    for (settings, given_again) in [
        ("use_cache = true\n cache_max_age = \"1h\"", true),
        ("use_cache = true", false),
        ("cache_max_age = \"1h\"", false),
    ] {
        let setting = Setting::new(&format!("dns_config {{\n {settings}\n}}\n"));
        *setting.fake.standing.lock() = None;
        setting.has(&["10.0.0.1"]);
        setting.lookup().await;
        setting.has(&["10.0.0.2"]);
        assert_eq!(setting.lookup().await, [if given_again { "10.0.0.1" } else { "10.0.0.2" }], "{settings}");
        assert_eq!(setting.reads(), if given_again { 1 } else { 2 }, "{settings}");
    }
}

#[tokio::test(start_paused = true)]
async fn cache_age_uses_monotonic_clock() {
    let setting = Setting::new("dns_config {\n use_cache = true\n cache_max_age = \"1h\"\n}\n");
    *setting.fake.standing.lock() = None;
    setting.has(&["10.0.0.1"]);
    setting.lookup().await;
    setting.has(&["10.0.0.2"]);
    // The wall clock does not advance, as if it had been set back.
    tokio::time::advance(Duration::from_secs(3601)).await;
    assert_eq!(setting.lookup().await, ["10.0.0.2"]);
}

#[tokio::test]
async fn stale_responses_are_counted() {
    let setting = Setting::new("");
    setting.has(&["10.0.0.1"]);
    let stale = || setting.agent.figures.dns_stale.total();
    setting.lookup().await;
    assert!(setting.is_there());
    assert_eq!(stale(), 0);
    setting.stands(2, Duration::from_secs(6));
    assert!(setting.is_there());
    assert_eq!(stale(), 1);
}

#[tokio::test]
async fn nxdomain_flood_evicts_no_positive_entry() {
    let setting = Setting::new("");
    setting.has(&["10.0.0.1"]);
    setting.lookup().await;
    setting.has(&[]);
    for number in 0..10_000 {
        let packet = question(&format!("nobody-{number}.service.consul."));
        reply(&setting.handler, &packet, Transport::UDP, None).await.unwrap();
    }
    assert!(setting.is_there());
    assert!(setting.handler.cache_bytes() < 3 * 1024 * 1024, "{} bytes", setting.handler.cache_bytes());
}

#[tokio::test]
async fn positive_cache_is_bounded() {
    let setting = Setting::new("");
    let addresses: Vec<String> = (0..200).map(|at| format!("10.0.0.{at}")).collect();
    setting.has(&addresses.iter().map(String::as_str).collect::<Vec<_>>());
    for number in 0..2_000 {
        let packet = question(&format!("many-{number}.service.consul."));
        reply(&setting.handler, &packet, Transport::UDP, None).await.unwrap();
    }
    let bytes = setting.handler.cache_bytes();
    assert!((4 << 20..9 << 20).contains(&bytes), "{bytes} bytes");
}
