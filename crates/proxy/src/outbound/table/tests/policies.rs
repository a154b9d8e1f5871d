//! Weights, timeouts, retries, sessions, metrics, and updates under load.

use futures_util::future::join_all;

use super::*;

#[tokio::test]
async fn requests_of_one_connection_are_split_by_weight_and_count_for_their_route() {
    let gateway = Gateway::start();
    let apps = [gateway.app("stable").await, gateway.app("canary").await, gateway.app("off").await];
    let shares: Value =
        apps.iter().zip([3, 1, 0]).map(|(app, it)| json!({"backend": app.name, "weight": it})).collect();
    gateway.set(apps.iter().map(App::row).chain([route("web", json!([{"backends": shares}]))]));
    let mut caller = gateway.connect().await;
    for _ in 0..200 {
        caller.send("GET /").await;
    }
    let [stable, canary, off] = apps.each_ref().map(App::take_requests);
    assert!((30..70).contains(&canary) && stable + canary == 200 && off == 0, "{stable} {canary} {off}");
    // The last request is recorded before the connection serves the next.
    gateway.set([route("other", json!([rule("/other", "off")]))]);
    caller.send("GET /other").await;
    let sample = format!(r#"peer="canary",route="shop/web",code="200",grpc_status="",failure=""}} {canary}"#);
    assert!(gateway.metrics.render().contains(&sample), "{sample} is not in\n{}", gateway.metrics.render());
}

#[tokio::test]
async fn timeouts_give_504_unless_a_retry_follows() {
    let retry = json!({"conditions": ["reset"], "count": 9, "status_codes": []});
    for (policies, status) in [
        (json!({"request_timeout": millis(20)}), "504"),
        (json!({"attempt_timeout": millis(20), "request_timeout": millis(0)}), "504"),
        (json!({"attempt_timeout": millis(200), "retry": retry}), "200"),
    ] {
        let gateway = Gateway::start();
        let (web, mut slow) = (gateway.app("web").await, rule("/", "web"));
        slow.as_object_mut().unwrap().extend(policies.as_object().unwrap().clone());
        gateway.set([web.row(), route("shop", json!([slow]))]);
        assert_eq!(gateway.status("/slow").await, status, "{policies}");
    }
}

#[tokio::test]
async fn listed_codes_are_retried_after_the_backoff_and_the_last_status_is_returned() {
    let gateway = Gateway::start();
    let (web, mut retried) = (gateway.app("web").await, rule("/", "web"));
    retried["retry"] = json!({"conditions": ["retriable-status-codes"], "count": 2, "status_codes": [500]});
    retried["retry_backoff"] = millis(60);
    gateway.set([web.row(), route("shop", json!([retried]))]);
    for (path, status, attempts) in [("/500/2", "200", 3), ("/500/3", "500", 3), ("/503/1", "503", 1)] {
        let began = tokio::time::Instant::now();
        assert_eq!((gateway.status(path).await.as_str(), web.take_requests()), (status, attempts), "{path}");
        assert!(began.elapsed().as_millis() >= 60 * (attempts as u128 - 1));
    }
}

#[tokio::test]
async fn session_stays_with_its_endpoint_across_weights_until_that_is_gone() {
    for (is_header, issued, returned) in [(false, "set-cookie", "cookie"), (true, "session", "session")] {
        let gateway = Gateway::start();
        let apps = [gateway.app("a").await, gateway.app("b").await, gateway.app("new").await];
        let weighted = |old: u32, new: u32| {
            let backends = json!([{"backend": "old", "weight": old}, {"backend": "new", "weight": new}]);
            route(
                "shop",
                json!([{"backends": backends, "session_persistence": {"name": "session", "is_header": is_header}}]),
            )
        };
        gateway.set([plain_backend("old", &[apps[0].address, apps[1].address]), apps[2].row(), weighted(1, 0)]);
        let mut caller = gateway.connect().await;
        let (first, headers) = caller.send("GET /").await;
        let request = format!("GET /\n{returned}: {}", headers[issued].to_str().unwrap().split(';').next().unwrap());
        gateway.set([weighted(0, 1)]);
        for _ in 0..4 {
            let (response, headers) = caller.send(&request).await;
            assert_eq!((&response, headers.get(issued)), (&first, None));
        }
        gateway.set([plain_backend("old", &[])]);
        for request in [request.as_str(), &format!("GET /\n{returned}: session=malformed")] {
            let (response, headers) = caller.send(request).await;
            assert_eq!((response.as_str(), headers.contains_key(issued)), ("200 new HTTP/1.1 /", true));
        }
    }
}

#[test]
fn session_expires_after_its_absolute_timeout() {
    let settings = serde_json::from_value(json!({"name": "s", "absolute_timeout": millis(500)})).unwrap();
    let request = head(&format!("GET /\ncookie: s=1-2-{:x}", 1000));
    let is_valid = |now| super::super::session::Token::of(&settings, &request, now).is_some();
    assert_eq!([1499, 1500].map(is_valid), [true, false]);
}

#[tokio::test]
async fn connections_survive_changes_of_routes_and_of_other_endpoints() {
    let gateway = Gateway::start();
    let (web, other) = (gateway.app("web").await, gateway.app("other").await);
    let mut caller = gateway.connect().await;
    for (prefix, addresses) in
        [("/", vec![web.address]), ("/a", vec![other.address, web.address]), ("/a/b", vec![web.address])]
    {
        gateway.table.replace(vec![plain_backend("web", &addresses), route("shop", json!([rule(prefix, "web")]))]);
        for _ in 0..2 {
            assert!(caller.send("GET /a/b").await.0.starts_with("200"));
        }
    }
    assert_eq!((web.take_requests(), web.connections()), (5, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn updates_under_load_lose_no_request() {
    let gateway = Gateway::start();
    let apps = [gateway.app("a").await, gateway.app("b").await];
    // Each version moves the route to a new backend and deletes the old one.
    let version = |number: usize| {
        let id = format!("v{number}");
        let rows = [plain_backend(&id, &[apps[number % 2].address]), route("shop", json!([rule("/", &id)]))];
        let deleted = (format!("backend/v{}", number.wrapping_sub(1)), None);
        gateway.table.apply(rows.map(|row| (row.name(), Some(row))).into_iter().chain([deleted]).collect());
    };
    version(0);
    let calling = join_all((0..4).map(|_| async {
        let mut caller = gateway.connect().await;
        for _ in 0..100 {
            let response = caller.send("GET /").await.0;
            assert!(response.starts_with("200"), "{response}");
        }
    }));
    let updating = async {
        for number in 1.. {
            version(number);
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        _ = calling => {}
        () = updating => {}
    }
    assert!(apps.iter().all(|app| app.take_requests() > 0));
}

#[tokio::test]
async fn proxy_defaults_select_round_robin_for_a_backend_outside_the_mesh() {
    let gateway = Gateway::start();
    let apps = [gateway.app("sick").await, gateway.app("sound").await];
    gateway
        .set([plain_backend("web", &apps.each_ref().map(|app| app.address)), route("shop", json!([rule("/", "web")]))]);

    // An app fails this path only if it has had no request yet, by its count.
    let calls_of_the_sick = async |count: usize| {
        let mut failed = 0;
        for _ in 0..count {
            apps[0].take_requests();
            apps[1].requests.store(1, Ordering::SeqCst);
            failed += usize::from(gateway.status("/500/1").await == "500");
        }
        failed
    };
    assert_eq!(calls_of_the_sick(20).await, 3);

    let mut proxy = NodeService::new("api".parse().unwrap());
    proxy.proxy.config = serde_json::from_value(json!({"default_to_round_robin": true})).unwrap();
    gateway.table.context.apply_defaults(&proxy);
    assert_eq!(calls_of_the_sick(4).await, 2);
}
