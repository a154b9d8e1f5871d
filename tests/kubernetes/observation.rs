//! Recent traffic of the tutorial's two shops: its counts, who may see it, and the intentions that follow from it.

use std::time::Instant;

use lictor_types::{
    intention::AUDIT_SOURCE,
    traffic::{Row, Table},
};
use serde_json::{Value, json};

use crate::{
    Fixture,
    calls::Tally,
    harness::{CONTROL_PLANE_NODE, Harness, Outcome, Response, parse},
    manifests::{self, DATACENTER, SYSTEM},
    plugin::{self, QUICK},
    seconds, tutorial,
};

const SHOP: &str = "shop";
const STAGING: &str = "staging";
/// The calls within each shop.
pub(crate) const EDGES: [(&str, &str); 4] =
    [("shopper", "frontend"), ("frontend", "orders"), ("orders", "payments"), ("orders", "db")];
/// From the last call until it is counted.
const DELAY_LIMIT_SECONDS: u64 = 10;
const REQUESTS: usize = 200;
const TOLERANCE_PERCENT: usize = 2;
const UI_PORT: u16 = 18_500;

/// Counts the calls from the shopper of `staging` to the frontend of `shop`, because no other client makes them. The
/// tutorial has made one that was allowed.
pub(crate) fn stat_and_ui_count_the_calls(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let generation = || {
        harness.kubectl(&["get", "-n", SYSTEM, "consuldatacenter", DATACENTER, "-o=jsonpath={.metadata.generation}"])
    };
    let (generation_before, header) = (generation()?, format!("X-Consul-Token: {}", fixture.token()?));
    let ui = format!("{}exec kubectl lictor ui --no-browser --port={UI_PORT}", plugin::path_export(harness)?);
    let _ui = harness.start(CONTROL_PLANE_NODE, seconds(45), &["sh", "-c", &ui])?;

    harness.burst(&harness.process_of(STAGING, "shopper")?, "http://frontend.shop", REQUESTS)?.require_no_failure()?;
    let sent = Instant::now();
    let remaining = || seconds(DELAY_LIMIT_SECONDS).saturating_sub(sent.elapsed());
    let api = format!("http://127.0.0.1:{UI_PORT}/v1/internal/traffic?window=15m");
    let on_map = harness.eventually("the UI's API to count the calls", remaining(), || {
        let edges = table(&harness.curl(&["-H", &header, &api])?.body)?;
        for (source, destination) in EDGES {
            find_edge(&edges, &format!("{SHOP}_{source}"), &format!("{SHOP}_{destination}"))?;
        }
        require_count(find_edge(&edges, "staging_shopper", "shop_frontend")?)
    })?;
    let by_stat = harness.eventually("stat to count the calls", remaining(), || {
        let stat = "stat -n shop --from shopper.staging --to frontend --window 15m -o json";
        require_count(table(&plugin::check(harness, stat, 0, "")?)?.rows.first().ok_or("stat has no row")?)
    })?;
    let delay = sent.elapsed().as_secs_f32();
    harness.log(&format!(
        "summary: of {} calls, the UI showed {on_map} and stat {by_stat}, after {delay:.1} s",
        REQUESTS + 1
    ));

    let page = harness.curl(&[&format!("http://127.0.0.1:{UI_PORT}/ui/dc1/map")])?;
    if page.status != 200 || !page.body.contains("ui.js") {
        return Err(format!("the map's page has status {}: {}", page.status, page.body));
    }
    let anonymous = harness.curl(&[&api])?.body;
    if anonymous.contains("shop_") {
        return Err(format!("a request without a token sees the shop: {anonymous}"));
    }
    if generation()? == generation_before { Ok(()) } else { Err("`kubectl lictor ui` changed the datacenter".into()) }
}

/// Returns the allowed calls of a row, if they are close to what was sent.
fn require_count(row: &Row) -> Outcome<usize> {
    let (counted, sent) = (row.metrics.calls.saturating_sub(row.metrics.denied) as usize, REQUESTS + 1);
    let is_close = counted.abs_diff(sent) * 100 <= sent * TOLERANCE_PERCENT;
    if is_close { Ok(counted) } else { Err(format!("{counted} of {sent} calls: {row:?}")) }
}

/// The tenant owns `staging`: it has an ACL token for its services, and may forward ports to its pods.
pub(crate) fn tenant_sees_and_taps_only_its_namespace(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let rules = format!("service_prefix \"{STAGING}_\" {{ policy = \"write\" }}");
    put(fixture, "/v1/acl/policy", &json!({"Name": "tenant", "Rules": rules}))?;
    let token = put(fixture, "/v1/acl/token", &json!({"Policies": [{"Name": "tenant"}]}))?;
    let token_file = harness.write("tenant.token", token["SecretID"].as_str().ok_or("the token has no secret")?)?;
    let as_tenant = |line: &str| {
        let path = plugin::path_export(harness)?;
        let script = format!("{path}CONSUL_HTTP_TOKEN_FILE='{token_file}' kubectl lictor {line} 2>&1");
        harness.run(QUICK, &["sh", "-c", &script])
    };
    for (line, own) in [
        ("stat -o json", "staging_frontend"),
        ("stat namespaces -o json", STAGING),
        ("stat pods -o json", STAGING),
        ("edges --window 24h -o json", "staging_shopper"),
        ("stat -n shop -o json", "Rows"),
        ("stat pods -n shop -o json", "Rows"),
        ("edges -n shop -o json", "Rows"),
    ] {
        let output = as_tenant(line)?;
        if !output.contains(own) || ["shop_", "\"shop\"", ".shop\""].iter().any(|name| output.contains(name)) {
            return Err(format!("`{line}` should show the tenant {own:?} and nothing of {SHOP}:\n{output}"));
        }
    }

    // The tenant may list the other pods, so that only the permission of a tap is missing.
    let list = json!({"apiGroups": [""], "resources": ["pods"], "verbs": ["list"]});
    let forward = json!({"apiGroups": [""], "resources": ["pods/portforward"], "verbs": ["get", "create"]});
    harness.apply(&manifests::list([grant(STAGING, &json!([list, forward])), grant(SHOP, &json!([list]))].concat()))?;
    let tap = |namespace: &str| format!("tap frontend -n {namespace} --as tenant --count 1 --duration 20s -o json");
    harness.eventually("the tenant's own tap", seconds(30), || {
        plugin::check(harness, &tap(STAGING), 0, "staging_frontend")
    })?;
    let calls = plugin::check(harness, &tap(SHOP), 1, "pods/portforward")?;
    if calls.trim().is_empty() { Ok(()) } else { Err(format!("the tenant tapped {SHOP}:\n{calls}")) }
}

/// A Role and its binding to the user `tenant`.
fn grant(namespace: &str, rules: &Value) -> [Value; 2] {
    const GROUP: &str = "rbac.authorization.k8s.io";
    let (version, metadata) = (format!("{GROUP}/v1"), json!({"name": "tenant", "namespace": namespace}));
    let [role, user] = ["Role", "User"].map(|kind| json!({"apiGroup": GROUP, "kind": kind, "name": "tenant"}));
    [
        json!({"apiVersion": version, "kind": "Role", "metadata": metadata, "rules": rules}),
        json!({"apiVersion": version, "kind": "RoleBinding", "metadata": metadata, "roleRef": role, "subjects": [user]}),
    ]
}

/// Starts the shop of `staging` again, with no intentions.
pub(crate) fn suggested_intentions_end_audit_mode_without_a_failed_call(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    start_in_audit_mode(fixture)?;
    let shopper = harness.process_of(STAGING, "shopper")?;
    harness.eventually("a call through the shop", seconds(30), || {
        require_complete(&harness.burst(&shopper, "http://frontend", 1)?)
    })?;
    let load = harness.start_load("audit", &shopper, "http://frontend", 10, 5)?;
    harness.eventually("every call to be audited", seconds(30), || {
        let edges = table(&plugin::check(harness, "edges -n staging -o json", 0, "")?)?;
        EDGES.iter().try_for_each(|(source, destination)| {
            let edge = find_edge(&edges, &format!("{STAGING}_{source}"), &format!("{STAGING}_{destination}"))?;
            if edge.metrics.audited > 0 { Ok(()) } else { Err(format!("{edge:?}")) }
        })
    })?;

    let suggest = "kubectl lictor intentions suggest -n staging | kubectl apply -f -";
    harness.run(QUICK, &["bash", "-o", "pipefail", "-c", &format!("{}{suggest}", plugin::path_export(harness)?)])?;
    harness.kubectl(&[
        "wait",
        "-n",
        STAGING,
        "serviceintentions",
        "--all",
        "--for=condition=Synced",
        "--timeout=25s",
    ])?;
    harness.kubectl(&["annotate", "namespace", STAGING, "lictor.dev/intentions-"])?;
    wait_for_intentions(fixture, "audit mode to end", |source| source != AUDIT_SOURCE)?;
    harness.wait_for_failure(&shopper, "http://payments", "403")?;
    load.wait_for(harness, load.sent()? + 50)?;
    let tally = load.stop_without_loss(harness)?;
    require_complete(&tally)?;
    harness.log(&format!("summary: from audit mode to default deny, {tally}"));
    Ok(())
}

fn start_in_audit_mode(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let delete = ["kubectl", "delete", "-n", STAGING, "--cascade=foreground", "deployments,serviceintentions", "--all"];
    harness.run(seconds(90), &delete)?;
    wait_for_intentions(fixture, "the intentions to be deleted", |_| false)?;
    harness.kubectl(&["annotate", "namespace", STAGING, "lictor.dev/intentions=audit"])?;
    apply_shop_without_intentions(harness, STAGING)?;
    let wait = ["kubectl", "wait", "-n", STAGING, "--for=condition=Available", "--timeout=120s", "deployment", "--all"];
    harness.run(seconds(125), &wait).map(drop)
}

pub(crate) fn apply_shop_without_intentions(harness: &Harness, namespace: &str) -> Outcome {
    let shop = tutorial::read("examples/shop/shop.yaml")?;
    let workloads: Vec<_> =
        shop.split("\n---\n").filter(|object| !object.contains("kind: ServiceIntentions")).collect();

    let file = harness.write("workloads.yaml", &workloads.join("\n---\n"))?;
    harness.kubectl(&["apply", "-n", namespace, "-f", &file]).map(drop)
}

/// Waits until `is_expected` accepts the source of every intention that has its destination in `staging`.
fn wait_for_intentions(fixture: &Fixture, what: &str, is_expected: fn(&str) -> bool) -> Outcome {
    fixture.harness.eventually(what, seconds(30), || {
        let intentions = fixture.get_json("/v1/connect/intentions")?;
        let unexpected = intentions.as_array().into_iter().flatten().find(|it| {
            let [source, destination] =
                ["SourceName", "DestinationName"].map(|key| it[key].as_str().unwrap_or_default());
            destination.starts_with("staging_") && !is_expected(source)
        });
        unexpected.map_or(Ok(()), |intention| Err(intention.to_string()))
    })
}

/// A service of the shop responds with 200 also if one of its own calls has failed.
pub(crate) fn require_complete(tally: &Tally) -> Outcome {
    tally.require_no_failure()?;
    if tally.count("FAILED") == 0 {
        Ok(())
    } else {
        Err(format!("calls within the shop failed: {:?}", tally.responses))
    }
}

pub(crate) fn table(json: &str) -> Outcome<Table> {
    serde_json::from_str(json).map_err(|error| format!("no table of traffic ({error}): {json}"))
}

pub(crate) fn find_edge<'a>(table: &'a Table, source: &str, destination: &str) -> Outcome<&'a Row> {
    let is_edge = |row: &&Row| {
        [&row.source, &row.destination].map(|end| end.as_ref().map(|it| it.service.as_str()))
            == [Some(source), Some(destination)]
            && row.mtls_share > 0.0
    };
    table.rows.iter().find(is_edge).ok_or_else(|| format!("no mTLS edge from {source} to {destination} in {table:?}"))
}

fn put(fixture: &Fixture, path: &str, body: &Value) -> Outcome<Value> {
    match fixture.consul("PUT", path, Some(&body.to_string()))? {
        Response { status: 200, body } => parse(&body),
        Response { status, body } => Err(format!("PUT {path}: status {status}: {body}")),
    }
}
