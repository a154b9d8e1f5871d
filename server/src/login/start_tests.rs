//! What the start and the stop of a pod write to the log, with a sidecar's real anti-entropy.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lictor_agent_core::AgentIdentity;
use lictor_agent_core::local::{Local, LocalSettings};
use lictor_config::{Config, Flags, Host, ServiceDefinition};
use lictor_runtime::Tasks;
use lictor_runtime::fs::MemoryFs;
use lictor_state::access::Authorizer;
use lictor_types::{Answer, CheckStatus, Query};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::sleep;

use super::*;
use crate::testing;

const NODE: &str = "web-1.shop";
const ID: &str = "40e4a748-2192-461a-8510-9bf59fe950b5";
/// Long enough for several reviews of the members, and too short for one to fail.
const SETTLED: Duration = Duration::from_secs(3);

fn start_agent(datacenter: &Arc<ServerDatacenter>, token: &Credential, tasks: &Tasks) -> Arc<Local> {
    let flags = Flags {
        server: Some(false),
        datacenter: Some(datacenter.settings.datacenter.clone()),
        node: Some(NODE.into()),
        node_meta: vec![format!("pod-uid:{ID}")],
        bind: Some("127.0.0.1".into()),
        data_dir: Some("/data".into()),
        ..Flags::default()
    };
    let config = Config { data_dir: None, ..Config::load(&flags, &Host::default()).unwrap() };
    let identity = AgentIdentity::new(&config, ID.into());
    datacenter.members.record_keepalive(identity.member()).unwrap();
    let (clock, rng, fs) = (Arc::clone(&datacenter.clock), Arc::clone(&datacenter.rng), Arc::new(MemoryFs::new()));
    let settings = LocalSettings::new(identity, &config, fs, Resolver::from_system(), clock, rng, tasks.clone());
    let local = Local::start(settings).unwrap();
    local.tokens().set_all(token);
    local.combine_writes();
    local.keep_in_sync(Arc::clone(datacenter) as _, watch::channel(0).1, watch::channel(0).1);
    local
}

#[tokio::test(start_paused = true)]
async fn pod_with_a_restricted_token_starts_in_three_writes_and_stops_in_two() {
    let (server, tasks) =
        (testing::guarded(Authorizer { acl_enabled: true, ..Default::default() }).await, Tasks::new());
    let datacenter = &server.datacenter;
    let writes = || datacenter.published.load().index().0;
    sleep(SETTLED).await;

    let (before, node) = (writes(), NODE.parse::<NodeName>().unwrap());
    let services = vec!["web".parse().unwrap()];
    let login = Login { proof: String::new(), node: node.clone(), services, csr: Vec::new(), node_id: Some(ID.into()) };
    let grant =
        Grant { right: NameRight::Proven, join_token: None, role: None, is_restricted: true, token: TokenGrant::New };
    let token = create_token(datacenter, &login, grant, datacenter.now().after(SETTLED * 100)).await.unwrap();
    let local = start_agent(datacenter, &token, &tasks);
    sleep(SETTLED).await;
    let (check, proxy) = (json!({"TTL": "1h"}), json!({"DestinationServiceName": "web"}));
    let definitions = [
        json!({"Name": "web", "Port": 80, "Check": check}),
        json!({"Name": "web-sidecar-proxy", "Kind": "connect-proxy", "Port": 20000, "Proxy": proxy, "Check": check}),
    ];
    let register =
        |it| local.register_service(ServiceDefinition::from_json(it).unwrap(), true, Credential::anonymous());
    assert_eq!(join_all(definitions.iter().map(register)).await, [Ok(()), Ok(())]);
    let checks = local.checks();
    join_all(checks.keys().map(|id| local.set_ttl(id, CheckStatus::Passing, "up"))).await;
    sleep(SETTLED).await;
    let health = datacenter.answer(&token, Query::HealthNode(node.clone())).unwrap().answer;
    let Answer::Checks(checks) = health else { panic!("{health:?}") };
    assert_eq!(checks.iter().map(|it| it.status).collect::<Vec<_>>(), [CheckStatus::Passing; 3]);
    assert_eq!(writes() - before, 3);

    let services = local.services();
    join_all(services.keys().map(|id| local.deregister_service(id))).await;
    assert_eq!(server.state().instance_count("web"), 0);
    datacenter.members.left(&node);
    sleep(SETTLED).await;
    assert_eq!((writes() - before, server.state().login_node_id(&node)), (5, None));
}
