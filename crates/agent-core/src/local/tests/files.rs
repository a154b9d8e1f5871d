//! Tests configuration files and the data directory across restarts.

use super::*;

#[tokio::test(start_paused = true)]
async fn api_registration_survives_crash_with_status() {
    let fs = MemoryFs::new();
    let (local, tasks) = start(Some(&fs), &[]);
    register(&local).await;
    local.set_ttl(&"service:web".parse().unwrap(), CheckStatus::Warning, "slow").await.unwrap();
    local
        .register_service(
            ServiceDefinition { name: "gone".into(), ..ServiceDefinition::default() },
            false,
            Credential::anonymous(),
        )
        .await
        .unwrap();
    local.deregister_service(&"gone".parse().unwrap()).await.unwrap();
    tasks.cancel();
    fs.crash(Crash::KeepUnsynced);
    let (again, _tasks) = start(Some(&fs), &[]);
    assert_eq!(again.services().keys().map(ServiceId::as_str).collect::<Vec<_>>(), ["web"]);
    let check = again.check(&"service:web".parse().unwrap()).unwrap();
    assert_eq!((check.status, check.output.as_str()), (CheckStatus::Warning, "slow"));
}

#[tokio::test(start_paused = true)]
async fn reload_replaces_only_file_definitions() {
    let fs = MemoryFs::new();
    let service = |name: &str, port: u16, interval: &str| {
        let check = json!({"CheckID": format!("{name}-up"), "TTL": interval});
        ServiceDefinition::from_json(&json!({"Name": name, "Port": port, "Check": check})).unwrap()
    };
    let (local, _tasks) = start(
        Some(&fs),
        &[
            json!({"Name": "stays", "Port": 1, "Check": {"CheckID": "stays-up", "TTL": "90s"}}),
            json!({"Name": "goes", "Port": 2, "Check": {"CheckID": "goes-up", "TTL": "90s"}}),
        ],
    );
    let (catalog, _reconnections) = in_sync(&local);
    register(&local).await;
    let passing = |id: &str| local.checks()[&id.parse::<CheckId>().unwrap()].status == CheckStatus::Passing;
    for id in ["stays-up", "goes-up"] {
        local.set_ttl(&id.parse().unwrap(), CheckStatus::Passing, "fine").await.unwrap();
    }
    local.take_files(&[service("stays", 3, "80s"), service("comes", 4, "80s")], &[]).await.unwrap();
    let ports: BTreeMap<String, u16> =
        catalog.held.lock().services.iter().map(|(id, service)| (id.clone(), service.port)).collect();
    assert_eq!(ports, [("comes", 4), ("stays", 3), ("web", 80)].map(|(id, port)| (id.to_owned(), port)).into());
    assert!(passing("stays-up") && !passing("comes-up"), "a check that changed keeps its status");
    assert!(!local.checks().contains_key(&"goes-up".parse::<CheckId>().unwrap()));
    // Once the API replaces it, a reload no longer removes it.
    local.register_service(service("stays", 5, "80s"), false, Credential::anonymous()).await.unwrap();
    local.take_files(&[], &[]).await.unwrap();
    let ids: Vec<String> = local.services().into_keys().map(|id| id.to_string()).collect();
    assert_eq!(ids, ["stays", "web"]);
    assert!(passing("stays-up"));
}

#[tokio::test(start_paused = true)]
async fn file_definition_keeps_status_and_api_checks_across_restart() {
    let fs = MemoryFs::new();
    let services = [json!({"Name": "web", "Check": {"CheckID": "beat", "TTL": "10s"}})];
    let (local, tasks) = start(Some(&fs), &services);
    local.set_ttl(&"beat".parse().unwrap(), CheckStatus::Passing, "fine").await.unwrap();
    let extra = json!({"Name": "extra", "ServiceID": "web", "TTL": "1h"});
    local.register_check(CheckDefinition::from_json(&extra).unwrap(), Credential::anonymous()).await.unwrap();
    local.set_service_maintenance(&"web".parse().unwrap(), true, "", Credential::anonymous()).await.unwrap();
    tasks.cancel();
    fs.crash(Crash::KeepUnsynced);
    let (again, tasks) = start(Some(&fs), &services);
    let ids: Vec<String> = again.checks().into_keys().map(|id| id.to_string()).collect();
    assert_eq!(ids, ["_service_maintenance:web", "beat", "extra"]);
    let check = again.check(&"beat".parse().unwrap()).unwrap();
    assert_eq!((check.status, check.output.as_str()), (CheckStatus::Passing, "fine"));
    tasks.cancel();
    // A check that no file defines any more leaves nothing behind.
    let (last, _tasks) = start(Some(&fs), &[json!({"Name": "web"})]);
    assert!(last.check(&"beat".parse().unwrap()).is_none());
}

#[tokio::test(start_paused = true)]
async fn check_removed_by_reload_does_not_regain_old_status() {
    let (fs, checks, id) = (MemoryFs::new(), [json!({"Name": "beat", "TTL": "1h"})], "beat".parse().unwrap());
    let (local, tasks) = start_with(Some(&fs), &[], &checks, CheckSettings::default());
    local.set_ttl(&id, CheckStatus::Passing, "fine").await.unwrap();
    local.take_files(&[], &[]).await.unwrap();
    tasks.cancel();
    let (again, _tasks) = start_with(Some(&fs), &[], &checks, CheckSettings::default());
    assert_eq!(again.check(&id).unwrap().status, CheckStatus::Critical);
}

#[tokio::test(start_paused = true)]
async fn api_registration_replaced_by_file_is_removed_with_file() {
    let fs = MemoryFs::new();
    let (services, checks) = ([json!({"Name": "web"})], [json!({"Name": "beat", "TTL": "1h"})]);
    let service = ServiceDefinition::from_json(&services[0]).unwrap();
    let check = CheckDefinition::from_json(&checks[0]).unwrap();
    let id = "beat".parse().unwrap();
    for (reload, restart) in [(true, false), (false, true), (true, true)] {
        let (mut local, mut tasks) = start(Some(&fs), &[]);
        local.register_service(service.clone(), false, Credential::anonymous()).await.unwrap();
        local.register_check(check.clone(), Credential::anonymous()).await.unwrap();
        local.set_ttl(&id, CheckStatus::Passing, "fine").await.unwrap();
        if reload {
            local.take_files(std::slice::from_ref(&service), std::slice::from_ref(&check)).await.unwrap();
        }
        if restart {
            tasks.cancel();
            (local, tasks) = start_with(Some(&fs), &services, &checks, CheckSettings::default());
        }
        assert_eq!(local.check(&id).unwrap().status, CheckStatus::Passing, "the status stays");
        local.take_files(&[], &[]).await.unwrap();
        tasks.cancel();
        let (again, tasks) = start(Some(&fs), &[]);
        let left = (again.services().len(), again.checks().len());
        assert_eq!(left, (0, 0), "taken over by a reload: {reload}, by a restart: {restart}");
        tasks.cancel();
    }
}

#[tokio::test(start_paused = true)]
async fn restored_status_expires_with_check_ttl_or_interval() {
    let (fs, clock) = (MemoryFs::new(), clock());
    let file = [json!({"Name": "file", "Check": {"CheckID": "of-file", "TTL": "10m"}})];
    let start = || start_at(Arc::clone(&clock), Some(&fs), &file, &[], CheckSettings::default());
    let (mut local, mut tasks) = start();
    let api = [
        json!({"CheckID": "beat", "Name": "beat", "TTL": "10m", "Status": "passing"}),
        json!({"CheckID": "short", "Name": "short", "TTL": "1m"}),
        json!({"CheckID": "tcp", "Name": "tcp", "TCP": "127.0.0.1:1", "Interval": "1h", "Status": "passing"}),
    ];
    for check in api {
        local.register_check(CheckDefinition::from_json(&check).unwrap(), Credential::anonymous()).await.unwrap();
    }
    local.set_node_maintenance(true, "", Credential::anonymous()).await.unwrap();
    for id in ["of-file", "beat", "short"] {
        local.set_ttl(&id.parse().unwrap(), CheckStatus::Passing, "fine").await.unwrap();
    }
    let passing = |local: &Arc<Local>| {
        let passing = local.checks().into_iter().filter(|(_, check)| check.status == CheckStatus::Passing);
        passing.map(|(id, _)| id.to_string()).collect::<Vec<_>>()
    };
    // The last restart follows the previous one immediately. An expired status must not return.
    for (away, expected) in [
        (5, vec!["beat", "of-file", "short", "tcp"]),
        (80, vec!["beat", "of-file", "tcp"]),
        (620, vec!["tcp"]),
        (0, vec!["tcp"]),
        (3620, vec![]),
    ] {
        assert!(tasks.stop(Duration::from_secs(1)).await);
        tokio::time::sleep(Duration::from_secs(away)).await;
        (local, tasks) = start();
        assert_eq!(passing(&local), expected, "away for {away} s");
    }
    assert_eq!(local.checks().len(), 5);
    let output = local.check(&"short".parse().unwrap()).unwrap().output;
    assert_eq!(output, "TTL expired (last output before timeout follows): fine");
}

#[tokio::test(start_paused = true)]
async fn restart_resets_critical_timer() {
    let fs = MemoryFs::new();
    let (local, tasks) = start(Some(&fs), &[]);
    let check = json!({"TTL": "10m", "DeregisterCriticalServiceAfter": "1m"});
    let web = ServiceDefinition::from_json(&json!({"Name": "web", "Check": check})).unwrap();
    local.register_service(web, false, Credential::anonymous()).await.unwrap();
    let id: CheckId = "service:web".parse().unwrap();
    local.set_ttl(&id, CheckStatus::Passing, "fine").await.unwrap();
    tokio::time::sleep(Duration::from_secs(601)).await;
    let expired = local.check(&id).unwrap().output;
    tasks.cancel();
    let (local, _tasks) = start(Some(&fs), &[]);
    tokio::time::sleep(Duration::from_secs(590)).await;
    assert_eq!(local.services().len(), 1, "it was deregistered before it had time to renew");
    tokio::time::sleep(Duration::from_secs(20)).await;
    let check = local.check(&id).unwrap();
    assert_eq!((check.status, check.output), (CheckStatus::Critical, expired), "the expiry is reported once");
    tokio::time::sleep(Duration::from_secs(100)).await;
    assert_eq!(local.services().len(), 0);
}

#[tokio::test(start_paused = true)]
async fn idle_agent_writes_nothing_and_host_crash_invalidates_statuses() {
    let (fs, clock) = (MemoryFs::new(), clock());
    let start = |fs: &MemoryFs| start_at(Arc::clone(&clock), Some(fs), &[], &[], CheckSettings::default()).0;
    let (local, beat) = (start(&fs), "beat".parse().unwrap());
    let check = CheckDefinition::from_json(&json!({"Name": "beat", "TTL": "10m"})).unwrap();
    local.register_check(check, Credential::anonymous()).await.unwrap();
    local.set_ttl(&beat, CheckStatus::Passing, "fine").await.unwrap();
    let written = fs.steps();
    for _ in 0..60 {
        tokio::time::sleep(Duration::from_secs(60)).await;
        local.set_ttl(&beat, CheckStatus::Passing, "fine").await.unwrap();
    }
    assert_eq!(fs.steps(), written, "nothing changed for an hour");

    // The state after an agent crash, and after a host crash.
    let (of_agent, of_machine) = (fs.copy(), fs.copy());
    of_machine.crash(Crash::DropUnsynced);
    tokio::time::sleep(Duration::from_secs(300)).await;
    let status = |fs: &MemoryFs| start(fs).check(&beat).unwrap().status;
    assert_eq!(status(&of_agent.copy()), CheckStatus::Passing);
    assert_eq!(status(&of_machine), CheckStatus::Critical);
    tokio::time::sleep(Duration::from_secs(330)).await;
    assert_eq!(status(&of_agent), CheckStatus::Critical);
}

#[tokio::test(start_paused = true)]
async fn api_script_checks_are_rejected_when_only_local_ones_are_enabled() {
    let script = json!({"Name": "s", "Args": ["/bin/true"], "Interval": "10s"});
    let definition = CheckDefinition::from_json(&script).unwrap();
    let refused = async |settings| {
        let (local, _tasks) = start_with(None, &[], &[], settings);
        let error = local.register_check(definition.clone(), Credential::anonymous()).await.unwrap_err();
        (error.status(), error.text)
    };
    let none = CheckSettings::default();
    let expected = "Scripts are disabled on this agent; to enable, configure 'enable_script_checks' or \
                 'enable_local_script_checks' to true";
    assert_eq!(refused(none).await, (500, expected.into()));
    let of_files = CheckSettings { scripts_of_files: true, ..none };
    assert!(refused(of_files).await.1.contains("from remote calls"));
    let (local, _tasks) = start_with(None, &[], &[script], of_files);
    assert_eq!(local.checks().len(), 1);
    let both = CheckSettings { scripts_of_api: true, ..of_files };
    let (local, _tasks) = start_with(None, &[], &[], both);
    local.register_check(definition.clone(), Credential::anonymous()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn persisted_script_check_is_dropped_when_scripts_are_disabled() {
    let fs = MemoryFs::new();
    let allowed = CheckSettings { scripts_of_files: true, scripts_of_api: true, ..CheckSettings::default() };
    let forbidden = CheckSettings { scripts_of_api: false, ..allowed };
    let (local, tasks) = start_with(Some(&fs), &[], &[], allowed);
    let script = json!({"Name": "s", "Args": ["/bin/true"], "Interval": "1h"});
    local.register_check(CheckDefinition::from_json(&script).unwrap(), Credential::anonymous()).await.unwrap();
    tasks.cancel();
    // As in Consul, it does not return when scripts are enabled again.
    for (settings, there) in [(allowed, 1), (forbidden, 0), (allowed, 0)] {
        let (again, tasks) = start_with(Some(&fs), &[], &[], settings);
        assert_eq!((again.checks().len(), again.running.lock().len()), (there, there));
        tasks.cancel();
    }
}

#[tokio::test(start_paused = true)]
async fn a_token_that_was_set_through_the_api_survives_a_crash() {
    let fs = MemoryFs::new();
    let (local, tasks) = start(Some(&fs), &[]);
    local.replace_token(TokenKind::Agent, Credential::new("new")).await.unwrap();
    local.replace_token(TokenKind::Dns, Credential::new("dns")).await.unwrap();
    assert_eq!(local.tokens().agent().secret, "new");
    tasks.cancel();
    fs.crash(Crash::DropUnsynced);
    let (again, _tasks) = start(Some(&fs), &[]);
    let tokens = again.tokens();
    assert_eq!([tokens.agent(), tokens.dns(), tokens.default()].map(|it| it.secret), ["new", "dns", "default"]);
}

#[tokio::test(start_paused = true)]
async fn agent_that_was_away_reports_when_the_catalog_has_lost_its_old_results() {
    let fs = MemoryFs::new();
    let services = [json!({"Name": "web", "Check": {"CheckID": "beat", "TTL": "10s"}})];
    let clock = clock();
    let start = || start_at(Arc::clone(&clock), Some(&fs), &services, &[], CheckSettings::default());

    let (local, tasks) = start();
    assert!(local.outdated_checks_synced().is_none(), "a new agent has no old results");
    let (catalog, _reconnections) = in_sync(&local);
    local.set_ttl(&"beat".parse().unwrap(), CheckStatus::Passing, "fine").await.unwrap();
    tasks.cancel();

    tokio::time::sleep(Duration::from_secs(60)).await;
    catalog.held.lock().slowness = Duration::from_secs(3);
    let (local, _tasks) = start();
    let synced = local.outdated_checks_synced().expect("it was away");
    let _reconnections = sync_with(&local, &catalog);
    assert_eq!(catalog.held.lock().checks["beat"].status, CheckStatus::Passing);

    synced.await;
    assert_eq!(catalog.held.lock().checks["beat"].status, CheckStatus::Critical);
}
