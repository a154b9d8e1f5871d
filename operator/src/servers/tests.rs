//! Failover, timeouts and credentials, against fake servers.

use serde_json::json;
use tokio::time::Instant;

use super::testing::{Call, FakeServers, Fault, TOKEN_SECRET, datacenter};
use super::*;
use crate::testing::FakeApi;

const NO_LEADER: Fault = Fault::Status(500, "No cluster leader");

/// A pool of three servers that fail as `faults` says, and the ordinals that got a request. A server responds with
/// the token.
fn pool(api: &FakeApi, failover: Failover, faults: [Option<Fault>; 3]) -> (Pool, impl Fn() -> Vec<i32> + use<>) {
    let tried = Arc::new(Mutex::new(Vec::new()));
    let record = tried.clone();
    let backend = move |call: Call<'_>| {
        record.lock().unwrap().push(call.ordinal);
        let rejected = (call.path == "/forbidden").then_some(Fault::Status(403, "ACL not found"));
        rejected.or(faults[call.ordinal as usize]).map_or(Ok(json!(call.credentials.token)), Err)
    };
    let policy = RequestPolicy { failover, ..RequestPolicy::DEFAULT };
    let pool = Pool::new(api.client(), FakeServers::connector(Arc::new(backend)), policy);
    (pool, move || std::mem::take(&mut *tried.lock().unwrap()))
}

#[tokio::test(start_paused = true)]
async fn read_fails_over_and_later_requests_prefer_the_server_that_responded() {
    let api = FakeApi::default();
    let (mut pool, tried) = pool(&api, Failover::Repeat, [Some(Fault::Hang), Some(NO_LEADER), None]);
    let started = Instant::now();
    for expected in [vec![0, 1, 2], vec![2]] {
        pool.servers(&datacenter(&api, "dc1")).await.unwrap().get::<Value>("/", &[]).await.unwrap();
        assert_eq!(tried(), expected);
    }
    assert_eq!(started.elapsed(), RequestPolicy::DEFAULT.timeout);
}

#[tokio::test]
async fn write_that_got_a_response_is_not_repeated() {
    let api = FakeApi::default();
    let (mut pool, tried) = pool(&api, Failover::Repeat, [Some(Fault::Unreachable), Some(NO_LEADER), None]);
    let error = pool.servers(&datacenter(&api, "dc1")).await.unwrap().put("/", &[], &json!({})).await.unwrap_err();
    assert_eq!((error.status(), tried()), (Some(500), vec![0, 1]));
}

#[tokio::test]
async fn each_server_is_tried_once() {
    let api = FakeApi::default();
    let (mut pool, tried) = pool(&api, Failover::Repeat, [Some(Fault::Unreachable); 3]);
    let error = pool.servers(&datacenter(&api, "dc1")).await.unwrap().delete("/", &[]).await.unwrap_err();
    assert_eq!(error.to_string(), "no server completed the request: cannot reach server 2: down");
    assert_eq!(tried(), [0, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn without_repeats_a_failure_only_moves_the_next_request() {
    let api = FakeApi::default();
    let (mut pool, tried) = pool(&api, Failover::NextRequest, [Some(Fault::Hang), Some(NO_LEADER), None]);
    let servers = pool.servers(&datacenter(&api, "dc1")).await.unwrap();
    let blocking = Request { wait: Duration::from_secs(30), ..Request::get("/", &[]) };
    assert_eq!(servers.send(blocking).await.unwrap_err().to_string(), "request timed out after 33s");
    assert_eq!(servers.put("/", &[], &json!({})).await.unwrap_err().status(), Some(500));
    servers.put("/", &[], &json!({})).await.unwrap();
    assert_eq!(tried(), [0, 1, 2]);
}

#[tokio::test]
async fn chosen_server_has_no_failover() {
    let api = FakeApi::default();
    let (mut pool, tried) = pool(&api, Failover::Repeat, [None, Some(Fault::Unreachable), None]);
    let error = pool.servers(&datacenter(&api, "dc1")).await.unwrap().at(1).get("/").await.unwrap_err();
    assert_eq!((error.to_string().as_str(), tried()), ("cannot reach server 1: down", vec![1]));
}

#[tokio::test]
async fn token_is_read_again_after_a_rejection_or_a_new_ca() {
    let api = FakeApi::default();
    let (mut datacenter, (mut pool, _)) = (datacenter(&api, "dc1"), pool(&api, Failover::Repeat, [None; 3]));
    let store = |token: &str| api.hold(TOKEN_SECRET, json!({ "metadata": {}, "data": { "token": token } }));
    assert_eq!(pool.servers(&datacenter).await.unwrap().token(), "old");
    store("bmV3");
    let servers = pool.servers(&datacenter).await.unwrap();
    assert_eq!(servers.get::<String>("/", &[]).await.unwrap(), "old");
    servers.get::<Value>("/forbidden", &[]).await.unwrap_err();
    assert_eq!(pool.servers(&datacenter).await.unwrap().token(), "new");
    store("b2xk");
    datacenter.status.as_mut().unwrap().server_ca = Some("rotated".to_owned());
    assert_eq!(pool.servers(&datacenter).await.unwrap().token(), "old");
}
