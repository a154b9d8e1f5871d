//! Real programs that depend on the pod's network: on its NetworkPolicies, on a caller's address, and on a refusal.

use serde_json::{Value, json};

use super::{
    SHOP, SHOPPER, allow_shopper,
    databases::{check_postgresql, postgresql_objects},
    packages::{self, NETCAT, REDIS},
    permissive, require_parts, service, stateful_set, workload,
};
use crate::{
    Fixture,
    calls::Tally,
    fleet::IDLE,
    harness::{CONTROL_PLANE_NODE, DOMAIN, Harness, Outcome, Process},
    images::LictorImage,
    manifests::{self, DATACENTER, SYSTEM, allow},
    plugin, seconds,
    sockets::enforcer,
};

/// The second server stands for a port that the policy does not admit.
const TWO_SERVERS: &str = "redis-server --port 6380 --dir /data --save '' --protected-mode no &
    exec redis-server --dir /data --save '' --protected-mode no";
const ONE_SERVER: &str = "exec redis-server --dir /data --save '' --protected-mode no";
/// A member with its Sentinel. Neither announces an address.
const SENTINEL: &str = r#"[ $POD_NAME = store-0 ] || REPLICA="--replicaof $PRIMARY 6379"
    redis-server --dir /data --save '' --protected-mode no $REPLICA &
    printf 'sentinel %s\n' 'resolve-hostnames yes' "monitor main $PRIMARY 6379 2" \
        'down-after-milliseconds main 5000' 'failover-timeout main 15000' >/data/sentinel.conf
    exec redis-server /data/sentinel.conf --sentinel --protected-mode no"#;
const WAIT_LOOP: &str = "until nc.openbsd -z -w 2 later 6379; do echo waiting; sleep 1; done";
const MIGRATION: &str =
    r#"case $(printf 'SET schema 2\r\nQUIT\r\n' | nc.openbsd later 6379) in +OK*) ;; *) exit 1;; esac"#;
/// A resolver repeats a dropped query after this time.
const RESOLVER_TIMEOUT_SECONDS: u64 = 5;

pub(crate) fn start(fixture: &Fixture) -> Outcome {
    super::start(fixture)?;

    let patch = json!({"spec": {"sourceAddress": "Caller"}}).to_string();
    fixture
        .harness
        .kubectl(&["patch", "consuldatacenter", "-n", SYSTEM, DATACENTER, "--type=merge", "-p", &patch])
        .map(drop)
}

/// The policies have the shape of those of Bitnami's charts, with and without `allowExternal`.
pub(crate) fn databases_serve_behind_their_policies(Fixture { harness, .. }: &Fixture) -> Outcome {
    let only_shopper = json!([{"podSelector": {"matchLabels": {"app": SHOPPER}}}]);
    let mut objects = postgresql_objects(harness)?;
    objects.extend([
        chart_policy("postgres", json!({"ports": [{"port": 5432}]})),
        chart_policy("cache", json!({"ports": [{"port": 6379}], "from": only_shopper})),
        service("cache", &[("tcp-redis", 6379, 6379), ("tcp-admin", 6380, 6380)]),
        allow(SHOP, "cache", &["*"]),
        packages::pod("cache", REDIS.container(harness, TWO_SERVERS)?),
        workload("excluded", IDLE).pod(),
    ]);

    harness.with_objects(objects, || {
        enforcer::wait_until_current(harness, SHOP, "absent")?;
        check_postgresql(harness)?;
        require_only_admitted_calls(harness)?;

        let why = format!("why -n {SHOP} excluded cache:6379");
        plugin::check(harness, &why, 1, "the NetworkPolicy shop/cache admits no connection to port 6379")?;

        harness.apply_config([permissive("cache"), permissive("postgres")])?;
        check_postgresql(harness)?;
        require_only_admitted_calls(harness)?;

        // The control: only the policy keeps those calls out.
        harness.kubectl(&["delete", "-n", SHOP, "networkpolicy/cache"])?;
        wait_for_pong(harness, &harness.process_of(SHOP, "excluded")?, "6379")?;
        wait_for_pong(harness, &harness.shopper()?, "6380")
    })
}

pub(crate) fn sentinel_fails_over(Fixture { harness, .. }: &Fixture) -> Outcome {
    let script = format!("PRIMARY=store-0.store.{SHOP}.svc.{DOMAIN}\n{SENTINEL}");
    let ports = [("tcp-redis", 6379, 6379), ("tcp-sentinel", 26379, 26379)];
    let mut objects = vec![allow(SHOP, "store", &["store", SHOPPER])];
    objects.extend(stateful_set("store", 3, REDIS.container(harness, &script)?, &ports));

    harness.with_objects(objects, || {
        let shopper = harness.shopper()?;
        let members = harness.pods(SHOP, "store")?;
        let [primary, replicas @ ..] = &members[..] else { return Err("there are no members".to_owned()) };
        let sentinel =
            |member: &str, command: &str| redis(harness, &shopper, &format!("-h {member} -p 26379 {command}"));

        let addresses = Vec::from_iter(replicas.iter().map(|replica| replica.address.as_str()));
        for member in &members {
            harness.eventually("Sentinel to know the members", seconds(90), || {
                require_parts("its replicas", &sentinel(&member.address, "sentinel replicas main")?, &addresses)?;
                require_parts("its state", &sentinel(&member.address, "info sentinel")?, &["slaves=2,sentinels=3"])
            })?;
        }

        redis(harness, &shopper, &format!("-h {} set order 1", primary.address))?;
        harness.eventually("the replicas to have the key", seconds(60), || {
            let read = |address| {
                require_parts("the key", &redis(harness, &shopper, &format!("-h {address} get order"))?, &["1"])
            };
            addresses.iter().try_for_each(read)
        })?;

        redis(harness, &shopper, &format!("-h {} client pause 120000 all", primary.address))?;
        let promoted = harness.eventually("a replica to be promoted", seconds(90), || {
            let named = sentinel(addresses[0], "sentinel get-master-addr-by-name main")?;
            addresses.iter().find(|address| named.lines().next() == Some(address)).ok_or(named)
        })?;
        require_parts("a write", &redis(harness, &shopper, &format!("-h {promoted} incr order"))?, &["2"])
    })
}

/// The Job has no second attempt.
pub(crate) fn job_waits_for_its_database(Fixture { harness, .. }: &Fixture) -> Outcome {
    let mut template = workload("migrate", &[]).template();
    packages::set_container(&mut template, NETCAT.container(harness, MIGRATION)?);
    template["spec"]["initContainers"] = json!([NETCAT.container(harness, WAIT_LOOP)?]);
    template["spec"]["initContainers"][0]["name"] = "wait".into();
    template["spec"]["restartPolicy"] = "Never".into();
    let job = manifests::object("batch/v1", "Job", SHOP, "migrate", json!({"backoffLimit": 0, "template": template}));

    let mut database = REDIS.container(harness, ONE_SERVER)?;
    database["readinessProbe"] = json!({"tcpSocket": {"port": 6379}, "periodSeconds": 1, "initialDelaySeconds": 3});

    harness.with_objects(
        vec![service("later", &[("tcp-redis", 6379, 6379)]), allow(SHOP, "later", &["*"]), job],
        || {
            harness.eventually("the Job to wait", seconds(60), || {
                let log = harness.kubectl(&["logs", "-n", SHOP, "job/migrate", "-c", "wait"])?;
                if log.matches("waiting").count() >= 5 { Ok(()) } else { Err(log) }
            })?;

            harness.with_objects(vec![packages::pod("later", database)], || {
                harness.kubectl(&["wait", "-n", SHOP, "--for=condition=Complete", "--timeout=25s", "job/migrate"])?;
                require_parts("the schema", &redis(harness, &harness.shopper()?, "-h later.shop get schema")?, &["2"])
            })
        },
    )
}

/// A pod calls a Service by name while its own sidecar is replaced.
pub(crate) fn names_resolve_during_an_upgrade(Fixture { harness, .. }: &Fixture) -> Outcome {
    let image = "ci.local/lictor:network";
    harness.containerd(CONTROL_PLANE_NODE, &["images", "tag", "--force", &LictorImage::from_env()?.name, image])?;
    harness.apply_config([allow_shopper("api")])?;

    let load = harness.start_load("resolving", &harness.shopper()?, "http://api", 10, 1)?;
    load.wait_for(harness, 10)?;
    let upgrade = format!("upgrade-sidecars -n {SHOP} -l app={SHOPPER} --image {image} --include-single --yes");
    plugin::check_within(harness, seconds(120), &upgrade, 0, "")?;
    load.wait_for(harness, load.sent()? + 10)?;

    let calls = Tally::parse(&load.stop(harness)?)?;
    if calls.failed() > 0 || calls.slowest >= seconds(RESOLVER_TIMEOUT_SECONDS) {
        return Err(format!("a call failed, or waited for a repeated query: {calls}"));
    }
    harness.log(&format!("summary: calls by name during the caller's upgrade: {calls}"));
    Ok(())
}

fn require_only_admitted_calls(harness: &Harness) -> Outcome {
    let shopper = harness.shopper()?;
    wait_for_pong(harness, &shopper, "6379")?;

    for (caller, port) in [(&shopper, 6380), (&harness.process_of(SHOP, "excluded")?, 6379)] {
        if redis(harness, caller, &format!("-h cache.{SHOP} -p {port} ping")).is_ok_and(|reply| reply.contains("PONG"))
        {
            return Err(format!("a call of port {port} passed the policy"));
        }
    }
    Ok(())
}

fn wait_for_pong(harness: &Harness, caller: &Process, port: &str) -> Outcome {
    harness.eventually(&format!("Redis to respond at port {port}"), seconds(40), || {
        require_parts("the reply", &redis(harness, caller, &format!("-h cache.{SHOP} -p {port} ping"))?, &["PONG"])
    })
}

fn redis(harness: &Harness, caller: &Process, line: &str) -> Outcome<String> {
    REDIS.client(harness, caller, &Vec::from_iter(["bin/redis-cli"].into_iter().chain(line.split(' '))))
}

fn chart_policy(app: &str, rule: Value) -> Value {
    let selector = json!({"matchLabels": {"app": app}});
    let spec =
        json!({"podSelector": selector, "policyTypes": ["Ingress", "Egress"], "egress": [{}], "ingress": [rule]});

    manifests::object("networking.k8s.io/v1", "NetworkPolicy", SHOP, app, spec)
}
