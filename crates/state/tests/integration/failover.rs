//! Which config entries and prepared queries give the callers of a service a failover.

use lictor_state::Store;
use lictor_types::command::Effect;
use lictor_types::config_entry::ConfigEntrySet;
use lictor_types::prepared_query::{PreparedQuery, PreparedQuerySet};
use lictor_types::{Command, ConfigEntry, ConfigKind, Envelope, Timestamp};
use serde_json::{Value, json};

fn entry(kind: ConfigKind, body: &Value) -> Command {
    Command::ConfigEntrySet(ConfigEntrySet { entry: ConfigEntry::parse(kind, body).unwrap(), cas: None }.into())
}

fn failover(name: &str, failover: &Value) -> Command {
    entry(ConfigKind::ServiceResolver, &json!({ "Name": name, "Failover": { "*": failover } }))
}

fn targets(names: &[&str]) -> Value {
    json!({ "Targets": Vec::from_iter(names.iter().map(|name| json!({ "Service": name }))) })
}

fn redirect(name: &str, target: &str) -> Command {
    entry(ConfigKind::ServiceResolver, &json!({ "Name": name, "Redirect": { "Service": target } }))
}

fn export(name: &str) -> Command {
    let services = json!([{ "Name": name, "Consumers": [{ "Peer": "west" }] }]);

    entry(ConfigKind::ExportedServices, &json!({ "Name": "default", "Services": services }))
}

fn query(service: &str, nearest_n: i64) -> Command {
    let mut query = PreparedQuery { id: "8f246b77-f3e1-ff88-5b48-8ec93abf3e05".into(), ..PreparedQuery::default() };
    query.name = "nearby".into();
    query.service.service = service.into();
    query.service.failover.nearest_n = nearest_n;
    if service.contains("${") {
        query.template.kind = "name_prefix_match".into();
    }

    Command::PreparedQuerySet(Box::new(PreparedQuerySet { query, create: true, authorized: None }))
}

#[test]
fn only_what_leads_away_from_a_service_is_its_failover() {
    let in_datacenters = |names: &[&str]| failover("api", &json!({ "Service": "web", "Datacenters": names }));
    let of_peer = json!({ "Targets": [{ "Service": "web", "Peer": "west" }, { "Service": "standby" }] });

    for (case, commands, expected) in [
        ("nothing", vec![], false),
        ("its own", vec![failover("web", &targets(&["standby"]))], true),
        ("another service's", vec![failover("api", &targets(&["standby", "other"]))], false),
        ("the last target", vec![failover("api", &targets(&["standby", "web"]))], false),
        ("an earlier target", vec![failover("api", &targets(&["web", "standby"]))], true),
        ("behind a redirect", vec![redirect("old", "web"), failover("api", &targets(&["old", "standby"]))], true),
        ("a peer's namesake", vec![failover("api", &of_peer)], false),
        ("in one datacenter", vec![in_datacenters(&["dc1"])], false),
        ("in two datacenters", vec![in_datacenters(&["dc1", "dc2"])], true),
        ("exported", vec![export("web")], true),
        ("exported by a wildcard", vec![export("*")], true),
        ("exported behind a redirect", vec![redirect("old", "web"), export("old")], true),
        ("another export", vec![export("api")], false),
        ("its query", vec![query("Web", 2)], true),
        ("a template", vec![query("${name.suffix}", 2)], true),
        ("a template with another prefix", vec![query("db-${name.suffix}", 2)], false),
        ("a template with another suffix", vec![query("${name.suffix}-db", 2)], false),
        ("a query without a failover", vec![query("web", 0)], false),
        ("another query", vec![query("api", 2)], false),
    ] {
        let mut store = Store::default();
        for command in commands {
            let request_id = u128::from(store.index().0).to_be_bytes();
            let applied = store.apply(&Envelope { request_id, leader_time: Timestamp(0), command, ahead: None });
            assert!(!matches!(applied.outcome.effect, Effect::Refused(_)), "{case}: {:?}", applied.outcome.effect);
        }

        assert_eq!(store.has_failover("web"), expected, "{case}");
    }
}
