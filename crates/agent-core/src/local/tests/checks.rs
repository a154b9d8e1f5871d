//! Tests check results, TTL expiry, maintenance and aliases.

use super::*;
use crate::local::check_results::cut;

#[tokio::test(start_paused = true)]
async fn unrenewed_ttl_check_expires_with_last_output() {
    let (local, _tasks) = start(None, &[]);
    register(&local).await;
    let id: CheckId = "service:web".parse().unwrap();
    local.set_ttl(&id, CheckStatus::Passing, "all well").await.unwrap();
    tokio::time::sleep(Duration::from_secs(9)).await;
    assert_eq!(local.check(&id).unwrap().status, CheckStatus::Passing);
    local.set_ttl(&id, CheckStatus::Passing, "all well").await.unwrap();
    tokio::time::sleep(Duration::from_secs(9)).await;
    assert_eq!(local.check(&id).unwrap().status, CheckStatus::Passing);
    tokio::time::sleep(Duration::from_secs(2)).await;
    let check = local.check(&id).unwrap();
    assert_eq!(check.status, CheckStatus::Critical);
    assert_eq!(check.output, "TTL expired (last output before timeout follows): all well");
}

#[tokio::test(start_paused = true)]
async fn last_moment_renewal_prevents_expiry() {
    let (local, _tasks) = start(None, &[]);
    register(&local).await;
    let id: CheckId = "service:web".parse().unwrap();
    for round in 0..32 {
        local.set_ttl(&id, CheckStatus::Passing, "").await.unwrap();
        // The check's task sees the renewal and the deadline together.
        tokio::task::yield_now().await;
        assert_eq!(local.check(&id).unwrap().status, CheckStatus::Passing, "round {round}");
        tokio::time::sleep(Duration::from_secs(10)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn maintenance_makes_an_instance_critical_until_it_ends() {
    let (local, _tasks) = start(None, &[json!({"Name": "web"})]);
    let id: ServiceId = "web".parse().unwrap();
    assert_eq!(local.service_health("web").unwrap().status, "passing");
    local.set_service_maintenance(&id, true, "", Credential::anonymous()).await.unwrap();
    assert_eq!(local.service_health("web").unwrap().status, "maintenance");
    let check = local.check(&"_service_maintenance:web".parse().unwrap()).unwrap();
    assert!(check.notes.contains("no reason was provided"), "{}", check.notes);
    local.set_service_maintenance(&id, false, "", Credential::anonymous()).await.unwrap();
    assert_eq!(local.service_health("web").unwrap().status, "passing");
    local.set_node_maintenance(true, "upgrade", Credential::anonymous()).await.unwrap();
    assert_eq!(local.service_health_by_name("WEB")[0].status, "maintenance");
}

#[test]
fn output_is_truncated_at_char_boundary() {
    assert_eq!(cut("short", 10), "short");
    assert_eq!(cut("aäb", 2), "a ... (captured 1 of 4 bytes)");
}

#[tokio::test(start_paused = true)]
async fn alias_mirrors_local_and_remote_targets() {
    let services = [json!({"Name": "web", "Check": {"CheckID": "beat", "TTL": "1h"}})];
    let here = json!({"CheckID": "here", "Name": "here", "AliasService": "web"});
    let there = json!({"CheckID": "there", "Name": "there", "AliasNode": "n2", "AliasService": "db"});
    let absent = json!({"CheckID": "absent", "Name": "absent", "AliasService": "nobody"});
    // A node-level alias is omitted, because it would see the other aliases.
    let (local, _tasks) = start_with(None, &services, &[here, there, absent], CheckSettings::default());
    let (catalog, _reconnections) = in_sync(&local);
    let status = |id: &str| local.check(&id.parse().unwrap()).map(|check| (check.status, check.output)).unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(status("absent").1, "Service nobody could not be found on node n1");
    assert_eq!(status("there"), (CheckStatus::Critical, "Service db could not be found on node n2".into()));
    assert_eq!(status("here").0, CheckStatus::Critical);
    for id in ["absent", "there"] {
        local.deregister_check(&id.parse().unwrap()).await.unwrap();
    }
    local.set_ttl(&"beat".parse().unwrap(), CheckStatus::Passing, "").await.unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(status("here"), (CheckStatus::Passing, "All checks passing.".into()));
    assert_eq!(catalog.held.lock().checks["here"].kind, "alias");
}

#[tokio::test(start_paused = true)]
async fn five_thousand_checks_do_not_start_in_a_burst() {
    const CHECKS: usize = 5000;
    let closed = {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.local_addr().unwrap().to_string()
    };
    let checks: Vec<Value> =
        (0..CHECKS).map(|n| json!({"Name": format!("c{n}"), "TCP": closed, "Interval": "10s"})).collect();
    let (local, _tasks) = start_with(None, &[], &checks, CheckSettings::default());
    let mut counts = Vec::new();
    let mut before = 0;
    for _ in 0..100 {
        tokio::time::sleep(Duration::from_millis(100)).await;
        let ran = local.state.lock().checks.values().filter(|entry| !entry.check.output.is_empty()).count();
        counts.push(ran - before);
        before = ran;
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(local.state.lock().checks.values().all(|entry| entry.check.output.contains("refused")));
    // The mean is 50 per 100 ms.
    assert!(counts.iter().all(|count| *count < 110), "{counts:?}");
    assert!(counts.iter().filter(|count| **count > 10).count() > 90, "{counts:?}");
}

#[tokio::test(start_paused = true)]
async fn long_critical_instance_is_deregistered_locally_and_from_catalog() {
    let (local, _tasks) = start(None, &[]);
    let (catalog, _reconnections) = in_sync(&local);
    let check = json!({"TTL": "10s", "DeregisterCriticalServiceAfter": "1m"});
    let web = ServiceDefinition::from_json(&json!({"Name": "web", "Check": check})).unwrap();
    local.register_service(web, false, Credential::anonymous()).await.unwrap();
    let there = || (local.services().len(), catalog.held.lock().services.len());
    // Its TTL is over after ten seconds.
    tokio::time::sleep(Duration::from_secs(69)).await;
    assert_eq!(there(), (1, 1));
    tokio::time::sleep(local.settings().reap_interval + Duration::from_secs(2)).await;
    assert_eq!(there(), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn mass_expiry_is_deferred_and_renewed_checks_stay_passing() {
    let instances: Vec<Value> = (0..40)
        .map(|n| json!({"ID": format!("web{n}"), "Name": "web", "Check": {"TTL": "20s", "Status": "passing"}}))
        .collect();
    let (local, _tasks) = start(None, &instances);
    let critical = || local.checks().values().filter(|check| check.status == CheckStatus::Critical).count();
    tokio::time::sleep(Duration::from_millis(20_500)).await;
    assert_eq!(critical(), 6, "15 % of 40");
    // Half of the checks are renewed in time.
    for n in 0..20 {
        let id: CheckId = format!("service:web{n}").parse().unwrap();
        local.set_ttl(&id, CheckStatus::Passing, "").await.unwrap();
    }
    tokio::time::sleep(Duration::from_millis(10_500)).await;
    assert_eq!(critical(), 20, "checks that are not renewed eventually become critical");
}

#[tokio::test(start_paused = true)]
async fn single_local_check_is_deferred_once_when_leader_sees_mass_expiry() {
    let instance = |name| json!({"Name": name, "Check": {"TTL": "20s", "Status": "passing"}});
    let (local, _tasks) = start(None, &["alone", "mass", "unjudged"].map(instance));
    local.datacenter.send_replace(Some(Arc::new(Catalog::default())));
    let begun = Instant::now();
    for (millis, expected) in
        [(20_100, "alone"), (20_600, "alone unjudged"), (29_900, "alone unjudged"), (30_100, "alone mass unjudged")]
    {
        tokio::time::sleep_until(begun + Duration::from_millis(millis)).await;
        let critical = local.checks().into_values().filter(|check| check.status == CheckStatus::Critical);
        assert_eq!(critical.map(|check| check.service_name).collect::<Vec<_>>().join(" "), expected, "at {millis} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn expiry_deferred_by_leader_counts_once_locally() {
    // Three of twenty may expire together. Two do, and then a third.
    let ttls = ["4s", "4s", "7s"].into_iter().chain(["1h"; 17]).enumerate();
    let instance =
        |(n, ttl)| json!({"ID": format!("m{n}"), "Name": "mass", "Check": {"TTL": ttl, "Status": "passing"}});
    let (local, _tasks) = start(None, &ttls.map(instance).collect::<Vec<_>>());
    local.datacenter.send_replace(Some(Arc::new(Catalog::default())));
    let critical = || local.checks().values().filter(|check| check.status == CheckStatus::Critical).count();
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(critical(), 0, "the leader holds both back");
    local.datacenter.send_replace(None);
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!((critical(), local.held_back()), (3, 0));
}

#[tokio::test(start_paused = true)]
async fn zero_grace_period_counts_as_deferral() {
    let (local, _tasks) = start(None, &[json!({"Name": "mass", "Check": {"TTL": "1ns", "Status": "passing"}})]);
    local.datacenter.send_replace(Some(Arc::new(Catalog::default())));
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(local.check(&"service:mass".parse().unwrap()).unwrap().status, CheckStatus::Critical);
}

#[tokio::test(start_paused = true)]
async fn discard_check_output_drops_output() {
    let (local, _tasks) =
        start_with(None, &[], &[], CheckSettings { discard_output: true, ..CheckSettings::default() });
    register(&local).await;
    let id: CheckId = "service:web".parse().unwrap();
    local.set_ttl(&id, CheckStatus::Warning, "a secret").await.unwrap();
    let check = local.check(&id).unwrap();
    assert_eq!((check.status, check.output.as_str()), (CheckStatus::Warning, ""));
}

#[tokio::test(start_paused = true)]
async fn an_instance_that_recovers_while_others_are_removed_stays() {
    let check = json!({"TTL": "10s", "DeregisterCriticalServiceAfter": "1m"});
    let (local, _tasks) = start(None, &["a", "b"].map(|name| json!({"Name": name, "Check": check})));
    let (catalog, _reconnections) = in_sync(&local);
    catalog.held.lock().slowness = Duration::from_secs(5);
    while local.services().len() == 2 {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    local.set_ttl(&"service:b".parse().unwrap(), CheckStatus::Passing, "").await.unwrap();
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!(local.services().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn remote_alias_tolerates_one_failed_read() {
    let alias = json!({"CheckID": "there", "Name": "there", "AliasNode": "n2"});
    let (local, _tasks) = start_with(None, &[], &[alias], CheckSettings::default());
    let catalog = Arc::new(Catalog::default());
    local.datacenter.send_replace(Some(Arc::clone(&catalog) as _));
    let after_the_next_read = async || {
        let reads = catalog.held.lock().reads;
        while catalog.held.lock().reads == reads {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        local.check(&"there".parse().unwrap()).unwrap().status
    };
    for status in [CheckStatus::Warning, CheckStatus::Critical, CheckStatus::Passing] {
        catalog.held.lock().checks.insert("disk".into(), HealthCheck::new("disk".parse().unwrap(), "disk", status, ""));
        assert_eq!(after_the_next_read().await, status);
    }
    catalog.held.lock().error = Some(ApiError::no_leader());
    assert_eq!(
        [after_the_next_read().await, after_the_next_read().await],
        [CheckStatus::Passing, CheckStatus::Critical]
    );
}
