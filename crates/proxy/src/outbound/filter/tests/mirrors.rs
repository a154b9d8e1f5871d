//! Mirrors.

use std::sync::atomic::{AtomicUsize, Ordering};

use lictor_runtime::{Clock, Rng, SeededRng, SystemClock};

use super::super::mirror::{BODY_MAX, COPIES_MAX};
use super::*;
use crate::io::memory::{FORCED, Pressure};
use crate::testing::head;

/// Counts its calls, and never responds.
#[derive(Default)]
struct Silent(AtomicUsize);

impl Backends for Silent {
    fn call(
        self: Arc<Self>,
        _: &str,
        _: Arc<Exchange>,
        _: Incoming,
        _: bool,
    ) -> Boxed<'static, crate::head::Response<ResponseBody>> {
        self.0.fetch_add(1, Ordering::SeqCst);
        Box::pin(std::future::pending())
    }
}

fn mirror(backend: &str, numerator: u32) -> Value {
    filter("Mirror", json!({"backend": backend, "numerator": numerator, "denominator": 100}))
}

#[tokio::test]
async fn every_mirror_gets_the_request_and_none_affects_the_response() {
    let mut gateway = Gateway::start().await;
    let failing = |_: &Request<Bytes>| Response::builder().status(500).body(Bytes::new()).unwrap();
    let mut first = Backend::start(&gateway.table, "first", &gateway.tasks, failing).await;
    let mut second = Backend::start(&gateway.table, "second", &gateway.tasks, failing).await;
    let marked = filter("RequestHeaders", json!({"Set": {"x-marked": "1"}}));
    gateway.route("/", json!([mirror("first", 100), mirror("absent", 100), marked, mirror("second", 100)]));
    let large = "x".repeat(200_000);
    for (turn, expected) in ["", large.as_str(), "abcd"].into_iter().enumerate() {
        let reply = if turn < 2 { gateway.post(expected).await } else { gateway.post_chunks(&["ab", "cd"]).await };
        assert_eq!(reply.status, 200);
        let requests = [gateway.main.next().await, first.next().await, second.next().await];
        assert!(requests.iter().all(|it| it.body() == expected), "request {turn}");
        assert_eq!(requests.map(|it| header(&it, "x-marked")), ["1", "", "1"]);
    }
    let oversized = "x".repeat(BODY_MAX);
    assert_eq!(gateway.post_chunks(&[&oversized, "x"]).await.status, 200);
    assert_eq!(gateway.main.next().await.body().len(), BODY_MAX + 1);
    gateway.post("next").await;
    assert_eq!(first.next().await.body().len(), 4, "the oversized request is not copied");
}

/// How many of `requests` reach a backend that never responds.
async fn copied(numerator: u32, requests: usize) -> usize {
    let (tasks, silent) = (Tasks::new(), Arc::new(Silent::default()));
    let state = FilterState::new(Resolver::from_system(), tasks.clone());
    let mirror = Arc::new(Mirror::compile(&from_value(mirror("silent", numerator)).unwrap(), state).unwrap());
    let (clock, rng): (Arc<dyn Clock>, Arc<dyn Rng>) = (Arc::new(SystemClock), Arc::new(SeededRng::new(1)));
    let client = Client::between(client().remote, client().local, &clock, &rng);
    let backends: Arc<dyn Backends> = Arc::<Silent>::clone(&silent);
    for _ in 0..requests {
        mirror.copy(&head("GET /"), &mut Incoming::Complete(Bytes::new()), &client, &backends);
    }
    // Paused time moves only once every task waits.
    tokio::time::sleep(side_call::TIMEOUT / 2).await;
    tasks.cancel();
    silent.0.load(Ordering::SeqCst)
}

#[tokio::test(start_paused = true)]
async fn copies_are_drawn_by_fraction_bounded_and_shed_under_memory_pressure() {
    assert_eq!(copied(0, 100).await, 0);
    assert!((170..230).contains(&copied(20, 1000).await));
    assert_eq!(copied(100, COPIES_MAX + 10).await, COPIES_MAX);
    FORCED.set(Some(Pressure::High));
    assert_eq!(copied(100, 10).await, 0);
    FORCED.set(None);
}
