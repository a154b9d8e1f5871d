//! Tests registration and anti-entropy.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_registration_is_in_the_catalog_when_it_is_acknowledged() {
    let (local, _tasks) = start(None, &[]);
    let (catalog, _reconnections) = in_sync(&local);
    register(&local).await;
    assert_eq!(catalog.held.lock().services["web"].port, 80);
    assert_eq!(catalog.held.lock().checks["service:web"].status, CheckStatus::Critical);
    assert_eq!(catalog.held.lock().tokens, ["agent", "default"]);
    local.set_ttl(&"service:web".parse().unwrap(), CheckStatus::Passing, "fine").await.unwrap();
    assert_eq!(catalog.held.lock().checks["service:web"].status, CheckStatus::Passing);
    local.deregister_service(&"web".parse().unwrap()).await.unwrap();
    assert!(catalog.held.lock().services.is_empty() && catalog.held.lock().checks.is_empty());
}

#[tokio::test(start_paused = true)]
async fn concurrent_registrations_are_persisted_and_synced_in_batches() {
    let fs = MemoryFs::new();
    let (local, tasks) = start(Some(&fs), &[]);
    let (catalog, _reconnections) = in_sync(&local);
    register(&local).await;
    catalog.held.lock().slowness = Duration::from_millis(10);
    let syncs = || fs.steps().iter().filter(|step| matches!(step, Step::Sync(_))).count();
    let (begun, before) = (Instant::now(), syncs());
    let registrations = (0..100).map(|number| {
        let check = json!({"TTL": "10s", "Status": if number % 2 == 0 { "passing" } else { "critical" }});
        let service = json!({"ID": format!("web-{number}"), "Name": "web", "Check": check});
        let service = ServiceDefinition::from_json(&service).unwrap();
        local.register_service(service, false, Credential::anonymous())
    });
    for done in futures_util::future::join_all(registrations).await {
        done.unwrap();
    }
    assert_eq!(catalog.held.lock().services.len(), 101);
    assert!(begun.elapsed() <= Duration::from_millis(100), "{:?}", begun.elapsed());
    assert!(syncs() - before < 10, "{} syncs", syncs() - before);
    // Two changes to one service are applied in request order.
    let (once, twice) = (json!({"Name": "web", "Port": 1}), json!({"Name": "web", "Port": 2}));
    let again = [once, twice].map(|it| ServiceDefinition::from_json(&it).unwrap());
    let web: ServiceId = "web".parse().unwrap();
    let [one, two] = again.map(|it| local.register_service(it, false, Credential::anonymous()));
    let (one, two, gone) = tokio::join!(one, two, local.deregister_service(&web));
    assert_eq!((one, two, gone), (Ok(()), Ok(()), Ok(())));
    tasks.cancel();
    fs.crash(Crash::DropUnsynced);
    let (again, _tasks) = start(Some(&fs), &[]);
    assert_eq!(again.services().keys().collect::<Vec<_>>(), local.services().keys().collect::<Vec<_>>());
    assert_eq!((again.services().len(), again.checks().len(), again.service(&web)), (100, 100, None));
}

#[tokio::test(start_paused = true)]
async fn unwritable_disk_rejects_a_registration_and_persists_a_removal_later() {
    let fs = MemoryFs::new();
    let (local, _tasks) = start(Some(&fs), &[]);
    register(&local).await;
    fs.fail_from(0, Fault::StorageFull);
    let other = ServiceDefinition { name: "other".into(), ..ServiceDefinition::default() };
    let refused = local.register_service(other.clone(), false, Credential::anonymous()).await.unwrap_err();
    assert!(refused.text.contains("persist the change in the data directory: no space left"), "{}", refused.text);
    let gone = local.deregister_service(&"web".parse().unwrap()).await;
    assert!(gone.unwrap_err().text.contains("a restart can undo it"));
    assert!(local.services().is_empty() && local.checks().is_empty());
    fs.heal();
    local.register_service(other, false, Credential::anonymous()).await.unwrap();
    fs.crash(Crash::DropUnsynced);
    let (again, _tasks) = start(Some(&fs), &[]);
    assert_eq!((again.services().len(), again.checks().len()), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn full_sync_does_not_rewrite_matching_entries() {
    let (local, _tasks) = start(None, &[json!({"Name": "web"})]);
    let (catalog, _reconnections) = in_sync(&local);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let writes = catalog.held.lock().writes;
    let reads = catalog.held.lock().reads;
    tokio::time::sleep(Duration::from_secs(600)).await;
    assert_eq!(catalog.held.lock().writes, writes);
    assert!(catalog.held.lock().reads >= reads + 20, "it was compared every minute");
}

#[tokio::test(start_paused = true)]
async fn node_attributes_sync_immediately_and_only_when_changed() {
    let (local, _tasks) = start(None, &[]);
    let (catalog, _reconnections) = in_sync(&local);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let facts = NodeFacts {
        meta: BTreeMap::from([("rack".to_owned(), "b".to_owned())]),
        locality: Some(Locality { region: "eu".into(), zone: String::new() }),
    };
    local.set_node(facts.clone());
    tokio::time::sleep(Duration::from_secs(1)).await;
    let writes = {
        let held = catalog.held.lock();
        let node = held.node.as_ref().unwrap();
        assert_eq!((node.meta["rack"].as_str(), &node.locality), ("b", &facts.locality));
        held.writes
    };
    local.set_node(facts);
    tokio::time::sleep(Duration::from_secs(600)).await;
    assert_eq!(catalog.held.lock().writes, writes, "unchanged attributes are not synced again");
}

#[tokio::test(start_paused = true)]
async fn a_catalog_that_lost_everything_gets_it_back_and_strays_are_removed() {
    let (local, _tasks) = start(None, &[json!({"Name": "web"})]);
    let (catalog, _reconnections) = in_sync(&local);
    tokio::time::sleep(Duration::from_secs(1)).await;
    {
        let mut held = catalog.held.lock();
        let stray = NodeService { id: Some("old".parse().unwrap()), ..held.services["web"].clone() };
        held.services = BTreeMap::from([("old".to_owned(), stray)]);
    }
    tokio::time::sleep(Local::SYNC_INTERVAL).await;
    assert_eq!(catalog.held.lock().services.keys().collect::<Vec<_>>(), ["web"]);
}

#[tokio::test(start_paused = true)]
async fn reconnect_triggers_full_sync() {
    let (local, _tasks) = start(None, &[json!({"Name": "web"})]);
    let (catalog, reconnections) = in_sync(&local);
    tokio::time::sleep(Duration::from_secs(1)).await;
    catalog.held.lock().services.clear();
    reconnections.send_modify(|count| *count += 1);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(catalog.held.lock().services.contains_key("web"));
}

#[tokio::test(start_paused = true)]
async fn registration_without_leader_is_acknowledged_and_synced_later() {
    let (local, _tasks) = start(None, &[]);
    let (catalog, _reconnections) = in_sync(&local);
    tokio::time::sleep(Duration::from_secs(1)).await;
    catalog.held.lock().error = Some(ApiError::no_leader());
    register(&local).await;
    assert!(catalog.held.lock().services.is_empty());
    catalog.held.lock().error = None;
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert!(catalog.held.lock().services.contains_key("web"));
}

#[tokio::test(start_paused = true)]
async fn only_first_change_waits_long_during_outage() {
    let (local, _tasks) = start(None, &[]);
    let (catalog, _reconnections) = in_sync(&local);
    register(&local).await;
    let id: CheckId = "service:web".parse().unwrap();
    let update = async |status| {
        let begun = Instant::now();
        local.set_ttl(&id, status, "").await.unwrap();
        (catalog.held.lock().checks["service:web"].status == status, begun.elapsed().as_secs())
    };
    catalog.held.lock().silence = Some(Silence::Requests);
    assert_eq!(update(CheckStatus::Passing).await, (false, 8));
    assert_eq!(update(CheckStatus::Warning).await, (false, 0));
    catalog.held.lock().silence = None;
    tokio::time::sleep(Duration::from_secs(40)).await;
    catalog.held.lock().slowness = Duration::from_secs(3);
    assert_eq!(update(CheckStatus::Passing).await, (true, 3));
}

/// While catching up after an outage, the agent once acknowledged changes as if the servers were still down.
#[tokio::test(start_paused = true)]
async fn change_waits_for_recovered_servers_during_catch_up() {
    let (local, _tasks) = start(None, &[]);
    let (catalog, _reconnections) = in_sync(&local);
    register(&local).await;
    let id: CheckId = "service:web".parse().unwrap();
    catalog.held.lock().silence = Some(Silence::Requests);
    local.set_ttl(&id, CheckStatus::Passing, "").await.unwrap();
    let db = ServiceDefinition::from_json(&json!({"Name": "db"})).unwrap();
    local.register_service(db, false, Credential::anonymous()).await.unwrap();
    {
        let mut held = catalog.held.lock();
        (held.silence, held.slowness) = (None, Duration::from_secs(3));
    }
    let first_is_taken = async {
        while !catalog.held.lock().services.contains_key("db") {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), first_is_taken).await.unwrap();
    // The check's status is now being synced.
    local.set_ttl(&id, CheckStatus::Warning, "").await.unwrap();
    assert_eq!(catalog.held.lock().checks["service:web"].status, CheckStatus::Warning);
}

#[tokio::test(start_paused = true)]
async fn denial_does_not_block_other_syncs_and_backs_off() {
    let (local, _tasks) = start(None, &[json!({"Name": "denied"}), json!({"Name": "web", "Check": {"TTL": "10s"}})]);
    let (catalog, _reconnections) = in_sync(&local);
    catalog.held.lock().denied_service = Some("denied".into());
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(catalog.held.lock().services.keys().collect::<Vec<_>>(), ["web"]);
    let writes = catalog.held.lock().writes;
    for second in 0..600 {
        local.set_ttl(&"service:web".parse().unwrap(), CheckStatus::Passing, &second.to_string()).await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let more = catalog.held.lock().writes - writes;
    assert!((5..60).contains(&more), "{more} writes in ten minutes");
}

#[tokio::test(start_paused = true)]
async fn new_token_retries_denied_sync_immediately() {
    let (local, _tasks) = start(None, &[json!({"Name": "denied"})]);
    let (catalog, _reconnections) = in_sync(&local);
    catalog.held.lock().denied_service = Some("denied".into());
    tokio::time::sleep(Duration::from_secs(600)).await;
    catalog.held.lock().denied_service = None;
    local.replace_token(TokenKind::Registration, Credential::new("of files")).await.unwrap();
    tokio::time::sleep(Duration::from_millis(10)).await;
    let held = catalog.held.lock();
    assert_eq!((held.services.len(), held.tokens.last().map(String::as_str)), (1, Some("of files")));
}

#[tokio::test(start_paused = true)]
async fn deregistration_succeeds_after_registration_token_is_deleted() {
    let (local, _tasks) = start(None, &[]);
    let (catalog, _reconnections) = in_sync(&local);
    let (id, own): (ServiceId, _) = ("web".parse().unwrap(), Credential::new("own"));
    let there = || catalog.held.lock().services.contains_key("web");
    local.register_service(web(), false, own.clone()).await.unwrap();
    catalog.held.lock().ended_tokens = vec!["own"];
    local.deregister_service(&id).await.unwrap();
    assert!(!there(), "it was deregistered but is still in the catalog");
    // If the agent token is denied too, the removal succeeds as soon as either token is allowed.
    catalog.held.lock().ended_tokens = vec!["own", "agent"];
    local.register_service(web(), false, own).await.unwrap();
    local.deregister_service(&id).await.unwrap();
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(there());
    catalog.held.lock().ended_tokens = vec!["agent"];
    tokio::time::sleep(Local::SYNC_INTERVAL).await;
    assert!(!there(), "its own token is forgotten");
}

#[tokio::test(start_paused = true)]
async fn reregistration_keeps_status_and_replaces_checks_only_on_request() {
    let (local, _tasks) = start(None, &[]);
    register(&local).await;
    let id: CheckId = "service:web".parse().unwrap();
    local.set_ttl(&id, CheckStatus::Passing, "ok").await.unwrap();
    let extra = json!({"Name": "extra", "ServiceID": "web", "TTL": "1h"});
    local.register_check(CheckDefinition::from_json(&extra).unwrap(), Credential::anonymous()).await.unwrap();
    register(&local).await;
    let current = || local.check(&id).map(|check| (check.status, check.output)).unwrap();
    assert_eq!(current(), (CheckStatus::Passing, "ok".into()));
    assert_eq!(local.checks().len(), 2);
    // Many clients always send `critical` as the initial status.
    let named = json!({"CheckID": id.as_str(), "Name": "beat", "TTL": "10s", "Status": "critical"});
    let complete = ServiceDefinition::from_json(&json!({"Name": "web", "Port": 80, "Check": named})).unwrap();
    local.register_service(complete, false, Credential::anonymous()).await.unwrap();
    assert_eq!(current(), (CheckStatus::Passing, "ok".into()));
    let mut alone = CheckDefinition::from_json(&named).unwrap();
    alone.service_id = "web".into();
    local.register_check(alone, Credential::anonymous()).await.unwrap();
    assert_eq!(current(), (CheckStatus::Passing, "ok".into()));
    local.register_service(web(), true, Credential::anonymous()).await.unwrap();
    assert_eq!(local.checks().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn unknown_ids_are_rejected_with_consul_messages() {
    let (local, _tasks) = start(None, &[json!({"Name": "web"})]);
    let error = local.deregister_service(&"x".parse().unwrap()).await.unwrap_err();
    assert_eq!(
        (error.status(), error.text.as_str()),
        (404, "Unknown service ID \"x\". Ensure that the service ID is passed, not the service name.")
    );
    let error = local.set_ttl(&"x".parse().unwrap(), CheckStatus::Passing, "").await.unwrap_err();
    assert_eq!(
        (error.status(), error.text.as_str()),
        (404, "Unknown check ID \"x\". Ensure that the check ID is passed, not the check name.")
    );
    let check = CheckDefinition::from_json(&json!({"Name": "c", "ServiceID": "x", "TTL": "1s"})).unwrap();
    let error = local.register_check(check, Credential::anonymous()).await.unwrap_err();
    assert_eq!((error.status(), error.text.as_str()), (404, "ServiceID \"x\" does not exist"));
    let check = CheckDefinition::from_json(&json!({"Name": "c", "TCP": "127.0.0.1:1", "Interval": "1h"})).unwrap();
    local.register_check(check, Credential::anonymous()).await.unwrap();
    let error = local.set_ttl(&"c".parse().unwrap(), CheckStatus::Passing, "").await.unwrap_err();
    assert_eq!((error.status(), error.text.as_str()), (500, "CheckID \"c\" does not have associated TTL"));
}

#[tokio::test(start_paused = true)]
async fn a_check_that_changes_its_instance_is_not_lost_with_the_old_one() {
    let fs = MemoryFs::new();
    let (local, tasks) = start(Some(&fs), &[]);
    let (old, new): (ServiceId, ServiceId) = ("old".parse().unwrap(), "new".parse().unwrap());
    let anonymous = Credential::anonymous;
    for name in ["old", "new"] {
        let service = ServiceDefinition::from_json(&json!({"Name": name})).unwrap();
        local.register_service(service, false, anonymous()).await.unwrap();
    }
    let of = |service: &ServiceId| {
        CheckDefinition::from_json(&json!({"ID": "c", "Name": "c", "ServiceID": service.as_str(), "TTL": "60s"}))
            .unwrap()
    };
    // All three are queued before the first is applied.
    let (first, second, third) = tokio::join!(
        local.register_check(of(&old), anonymous()),
        local.register_check(of(&new), anonymous()),
        local.deregister_service(&old),
    );
    first.and(second).and(third).unwrap();
    drop(local);
    tasks.stop(Duration::from_secs(1)).await;
    let (local, _tasks) = start(Some(&fs), &[]);
    assert_eq!(local.check(&"c".parse().unwrap()).map(|check| check.service_id), Some("new".into()));
    assert!(local.service(&old).is_none() && local.service(&new).is_some());
}

#[tokio::test(start_paused = true)]
async fn registrations_that_come_together_stay_within_the_limit() {
    let (local, _tasks) = start(None, &[]);
    let register = |number: usize| {
        let service = ServiceDefinition::from_json(&json!({"Name": "web", "ID": format!("w{number}")})).unwrap();
        local.register_service(service, false, Credential::anonymous())
    };
    local.limit_services(Some(1000));
    let all = futures_util::future::join_all((0..1040).map(register)).await;
    let refused = all.iter().filter(|registered| registered.is_err()).count();
    assert_eq!((local.services().len(), refused), (1000, 40));

    local.limit_services(Some(1));
    register(0).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn deeply_nested_registration_survives_a_restart_or_is_rejected() {
    let fs = MemoryFs::new();
    let (local, tasks) = start(Some(&fs), &[]);
    let mut accepted = Vec::new();
    for depth in 120..=125 {
        let config = (0..depth).fold(json!(1), |inner, _| json!({"a": inner}));
        let proxy = json!({"DestinationServiceName": "web", "Config": config});
        let name = format!("p{depth}");
        let service = json!({"Name": name, "Kind": "connect-proxy", "Port": 80, "Proxy": proxy});
        match local
            .register_service(ServiceDefinition::from_json(&service).unwrap(), false, Credential::anonymous())
            .await
        {
            Ok(()) => accepted.push(name),
            Err(error) => assert!(error.status() == 400 && error.text.contains("less deeply"), "{error}"),
        }
    }
    assert_eq!(accepted, ["p120", "p121", "p122", "p123"]);
    tasks.cancel();
    let (restarted, _tasks) = start(Some(&fs), &[]);
    assert_eq!(restarted.services().values().map(|it| it.name.to_string()).collect::<Vec<_>>(), accepted);
}

#[tokio::test(start_paused = true)]
async fn only_an_instance_from_the_api_with_another_address_belongs_to_another_machine() {
    let (local, _tasks) = start(None, &[json!({"Name": "file", "Address": "192.0.2.1"})]);
    let own = identity().address;

    for (name, address, is_own) in [
        ("web", "", true),
        ("web", &own, true),
        ("web", "::1", true),
        ("web", &format!("{}.example", local.identity.node_name), true),
        ("web", "other.example", false),
        ("file", "192.0.2.1", true),
        ("web", "192.0.2.1", false),
    ] {
        let definition = ServiceDefinition::from_json(&json!({"Name": name, "Address": address})).unwrap();
        assert_eq!(local.is_of_this_machine(&definition.to_node_service().unwrap()), is_own, "{name} at {address}");
    }
}
