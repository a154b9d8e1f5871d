//! Tests of which connections egress policies govern, and of how the sidecar gets the policies.

use futures_util::FutureExt;
use lictor_eventually::eventually;
use lictor_route_table::egress::{self, ADMIN_SCOPE, Spec};
use lictor_rpc::stream::{Event, Records, Topic};
use lictor_types::address_table::ExtendedHeader;

use super::*;

fn policy(spec: &Value, is_admin: bool) -> egress::Policy {
    Spec::parse(spec).unwrap().policy(if is_admin { "consul" } else { "apps" }, "p", is_admin)
}

impl Mesh {
    fn set_egress(&self, own: Option<Value>, admin: Option<Value>) {
        for (level, spec) in [own, admin].into_iter().enumerate() {
            self.egress.set_level(level, Vec::from_iter(spec.map(|spec| Arc::new(policy(&spec, level == 1)))));
        }
    }

    fn list_egress_scopes(&self, names: &[&str]) {
        let mut header: ExtendedHeader = encoding::decode(&page(Vec::new()).header.unwrap()).unwrap();
        header.egress_scopes = names.iter().map(|name| (*name).to_owned()).collect();

        let header = Some(encoding::encode(&header).into());
        self.table.send_modify(|table| table.apply(Page { header, ..page(Vec::new()) }));
    }
}

#[tokio::test]
async fn policy_governs_only_what_is_outside_the_cluster() {
    let mesh = Mesh::start().await;
    mesh.publish(CLUSTER_IP, Row::PlainService);

    mesh.set_egress(Some(json!({})), None);

    assert_eq!(mesh.call(EXTERNAL).await, None);
    for address in [CLUSTER_IP, POD] {
        assert_eq!(mesh.call(address).await.as_deref(), Some(address));
    }
    let failure = mesh.counters.failures.list().remove(0);
    assert_eq!(failure.message, format!("no rule of EgressPolicy apps/p allows {EXTERNAL}:{}", mesh.web.port));
}

#[tokio::test]
async fn only_an_enforced_admin_policy_opens_a_closed_mesh() {
    let mesh = Mesh::start().await;
    set_entry(&mesh.policy, ConfigKind::Mesh, "mesh", json!({ "TransparentProxy": { "MeshDestinationsOnly": true } }));
    let open = |mode| Some(json!({ "services": ["*"], "mode": mode, "allow": [{ "networks": ["127.0.0.0/8"] }] }));

    for (own, admin, expected) in
        [(open("Enforce"), None, None), (open("Enforce"), open("Audit"), None), (None, open("Enforce"), Some(EXTERNAL))]
    {
        mesh.set_egress(own, admin);
        assert_eq!(mesh.call(EXTERNAL).await.as_deref(), expected);
    }
    assert_eq!(mesh.call(POD).await, None, "a pod without a sidecar stays closed");
}

#[tokio::test]
async fn start_waits_for_a_listed_scope_and_follows_no_other() {
    let mesh = Mesh::start().await;
    let topic = Topic::Routes(egress::scope("apps"));
    let topics = &mesh.servers.topics;
    topics.set(Topic::Routes(egress::scope(ADMIN_SCOPE)), Event::Unsupported);
    mesh.list_egress_scopes(&["blog", "apps"]);

    mesh.tasks.spawn(Arc::clone(&mesh.egress).run(mesh.servers.watcher()));
    let is_subscribed = |expected: Vec<Topic>| {
        eventually("the subscriptions", LIMIT, move || {
            std::future::ready(if topics.subscribed() == expected { Ok(()) } else { Err("others") })
        })
    };
    is_subscribed(vec![topic.clone()]).await;
    assert!(mesh.egress.loaded().now_or_never().is_none());

    let rows = [(b"header".to_vec(), b"{}".to_vec()), (b"policy/apps/p".to_vec(), policy(&json!({}), false).encode())];
    topics.set(topic, Event::Value(Arc::new(Records::from(rows))));
    timeout(LIMIT, mesh.egress.loaded()).await.unwrap();
    assert!(!mesh.egress.guard.policies().is_empty());

    mesh.list_egress_scopes(&["blog"]);
    is_subscribed(Vec::new()).await;
    assert_eq!(mesh.call(EXTERNAL).await.as_deref(), Some(EXTERNAL));
}
