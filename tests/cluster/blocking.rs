//! Index semantics of blocking queries.

use std::time::{Duration, Instant};

use bytes::Bytes;
use lictor_tests::TestCluster;

/// Wait time of a query that is expected to time out.
const WAIT: Duration = Duration::from_millis(400);
/// Wait time of a query that is expected to return immediately. Exceeds response time on a loaded machine.
const LONG: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocking_query_waits_for_higher_index() {
    let cluster = TestCluster::start(1).await;
    let client = cluster.servers[0].client();
    let put = async |key: &str| {
        client.put_bytes(&format!("/v1/kv/{key}"), &[], Bytes::from_static(b"x")).await.expect("a write");
    };
    let read = async |index: u64, mode: &str, wait: Duration| {
        let (begun, index) = (Instant::now(), index.to_string());
        let millis = format!("{}ms", wait.as_millis());
        let query = [("index", index.as_str()), ("wait", millis.as_str()), (mode, "")];
        let (_, meta) = client.get_bytes("/v1/kv/watched", &query).await.expect("a response");
        (begun.elapsed() >= wait, meta.index)
    };
    put("watched").await;
    let (_, last_index) = read(0, "consistent", LONG).await;
    for _ in 0..8 {
        put("other").await;
    }
    for mode in ["default", "consistent", "stale"] {
        assert_eq!(read(last_index - 1, mode, LONG).await, (false, last_index), "{mode}: it has changed since");
        assert_eq!(read(last_index, mode, WAIT).await, (true, last_index), "{mode}: it has not changed since");
        // The store has reached this index, so the client may have received it from a more up-to-date server.
        assert_eq!(
            read(last_index + 4, mode, WAIT).await,
            (true, last_index),
            "{mode}: it has not changed since, either"
        );
    }
    assert_eq!(
        read(last_index + 1_000_000, "default", WAIT).await,
        (true, last_index),
        "an index above the current one waits, as in Consul"
    );
    assert_eq!(read(last_index + 1_000_000, "stale", WAIT).await, (true, last_index), "a server may be behind");
}
