//! `kubectl lictor upgrade-sidecars`, with good and bad images.

use std::time::{Duration, Instant};

use serde_json::json;

use super::{
    Calls, DENIED, NEXT_IMAGE, PROBED, SELECTOR, SHOP, all_pods, applications, container::SidecarContainer,
    require_same_applications,
};
use crate::{
    Fixture,
    harness::{Harness, Outcome, Pod, Process, cache, parse},
    images::{self, LictorImage},
    manifests::{self, SAMPLE_IMAGE},
    plugin, seconds,
};

const AGENT: &str = "http://127.0.0.1:8500/v1";
/// It has only the rights that the manual lists.
const USER: &str = "upgrader";

/// What the application of one pod has at its sidecar.
struct Holder {
    process: Process,
    name: String,
    session: String,
}

pub(crate) fn twenty_pods_lose_nothing(Fixture { harness, .. }: &Fixture) -> Outcome {
    grant_documented_rights(harness)?;
    let before = applications(harness)?;
    let old_image = SidecarContainer::of(&all_pods(harness)?[0])?.image_id().to_owned();
    let holders: Vec<_> =
        all_pods(harness)?.iter().map(|pod| Holder::begin(harness, &Pod::read(pod)?)).collect::<Outcome<_>>()?;

    let plan = command(harness, seconds(60), &["--image", NEXT_IMAGE], 2, "only ready replica")?;
    harness.log(&plan);
    let calls = Calls::start(harness)?;

    // The first run is killed while a sidecar drains.
    let line = format!("kubectl lictor upgrade-sidecars -n {SHOP} -l '{SELECTOR}' --image {NEXT_IMAGE} --yes");
    crate::adopt::kill_at(harness, &line, "the sidecar is draining")?;
    let began = Instant::now();
    let arguments = ["-l", SELECTOR, "--image", NEXT_IMAGE, "--yes"];
    harness.log(&command(harness, seconds(900), &arguments, 0, "Upgraded 20 pods")?);
    harness.log(&format!("summary: 20 pods took {} s", began.elapsed().as_secs()));

    calls.stop_without_loss(harness)?;
    require_same_applications(harness, &before)?;
    for pod in all_pods(harness)? {
        let sidecar = SidecarContainer::of(&pod)?;
        if sidecar.image != NEXT_IMAGE || sidecar.image_id() == old_image {
            return Err(format!("{} runs {}", sidecar.pod.name, sidecar.image_id()));
        }
    }
    for holder in &holders {
        holder.require_everything(harness)?;
    }

    command(harness, seconds(60), &arguments, 0, "Up to date: 20 pods")?;
    let (_, doctor) = plugin::run(harness, seconds(90), &["doctor"])?;
    if doctor.out.contains("in 20 pods") && doctor.out.contains("kubectl lictor upgrade-sidecars") {
        return Ok(());
    }
    Err(format!("doctor does not count the pods with another image than the injector's: {}", doctor.out))
}

pub(crate) fn bad_image_stops_at_the_first_pod(Fixture { harness, .. }: &Fixture) -> Outcome {
    // It passes the check, and exits as a sidecar.
    const EXITS: &str = "ci.local/lictor:exits";
    const ABSENT: &str = "ci.local/lictor:absent";
    const STUCK: &str = "ci.local/lictor:stuck";
    images::load_once(harness, EXITS, "/bin/true")?;
    images::load_once(harness, STUCK, &cache().join("kube/bin/pause").display().to_string())?;

    let before = applications(harness)?;
    let first = harness.pods(SHOP, PROBED)?.remove(0);
    let holder = Holder::begin(harness, &first)?;
    let sidecars = || -> Outcome<Vec<_>> { all_pods(harness)?.iter().map(SidecarContainer::of).collect() };

    for (arguments, expected, restarts) in [
        (&["--image", ABSENT][..], "the check of ci.local/lictor:absent on node", 0),
        (&["--image", SAMPLE_IMAGE], "it must be Lictor 0.6.0 or later", 0),
        (&["--image", EXITS], "it serves again with", 1),
        (&["--image", ABSENT, "--skip-image-check", "-l", "app=web"], "it serves again with", 1),
        (&["--image", STUCK, "--skip-image-check", "-l", "app=rpc"], "it serves again with", 1),
    ] {
        let earlier = sidecars()?;
        let calls = Calls::start(harness)?;
        harness.log(&command(harness, seconds(300), &[arguments, &["--yes"]].concat(), 1, expected)?);
        calls.stop_without_loss(harness)?;

        let later = sidecars()?;
        let restarted = earlier.iter().zip(&later).filter(|(one, other)| one.id() != other.id()).count();
        if restarted != restarts || earlier.iter().zip(&later).any(|(one, other)| one.image != other.image) {
            return Err(format!("{arguments:?} has restarted {restarted} sidecars, or left another image"));
        }
    }

    holder.require_everything(harness)?;
    require_same_applications(harness, &before)
}

pub(crate) fn only_replica_needs_consent(Fixture { harness, .. }: &Fixture) -> Outcome {
    let sidecar = SidecarContainer::read(harness, SHOP, &harness.pod(SHOP, DENIED)?.name)?;
    let selected = ["-l", "app=intruder", "--yes"];
    let forced = [&selected[..], &["--include-single"]].concat();

    command(harness, seconds(60), &[&selected[..], &["--image", NEXT_IMAGE]].concat(), 2, "--include-single")?;
    command(harness, seconds(120), &[&forced[..], &["--image", NEXT_IMAGE]].concat(), 0, "Upgraded 1 pod")?;
    // The default image is the injector's.
    command(harness, seconds(120), &forced, 0, "Upgraded 1 pod")?;

    match sidecar.wait_for_successor(harness)?.image {
        image if image == LictorImage::from_env()?.name => Ok(()),
        image => Err(format!("the default image is {image}")),
    }
}

/// Runs the command as [`USER`]. It must exit with `code` and print `expected`. Returns all of its output.
fn command(harness: &Harness, limit: Duration, arguments: &[&str], code: u8, expected: &str) -> Outcome<String> {
    let (actual, output) =
        plugin::run(harness, limit, &[&["upgrade-sidecars", "-n", SHOP, "--as", USER], arguments].concat())?;
    let text = output.err + &output.out;
    if actual == code && text.contains(expected) {
        return Ok(text);
    }
    Err(format!("{arguments:?} should exit with {code} and print {expected:?}, but exited with {actual}:\n{text}"))
}

fn grant_documented_rights(harness: &Harness) -> Outcome {
    const RBAC: &str = "rbac.authorization.k8s.io";
    let rule = |group: &str, resource: &str, verbs: &[&str]| json!({"apiGroups": [group], "resources": [resource], "verbs": verbs});
    let of_workloads = vec![
        rule("", "pods", &["get", "list", "patch", "create", "delete"]),
        rule("", "pods/portforward", &["get", "create"]),
        rule("policy", "poddisruptionbudgets", &["list"]),
    ];
    let of_datacenter = vec![rule("lictor.dev", "consuldatacenters", &["get"]), rule("apps", "statefulsets", &["get"])];

    let mut objects = Vec::new();
    for (namespace, rules) in [(SHOP, of_workloads), (manifests::SYSTEM, of_datacenter)] {
        let (version, metadata) = (format!("{RBAC}/v1"), json!({"name": USER, "namespace": namespace}));
        objects.push(json!({"apiVersion": version, "kind": "Role", "metadata": metadata, "rules": rules}));
        objects.push(json!({
            "apiVersion": version, "kind": "RoleBinding", "metadata": metadata,
            "roleRef": {"apiGroup": RBAC, "kind": "Role", "name": USER},
            "subjects": [{"apiGroup": RBAC, "kind": "User", "name": USER}],
        }));
    }
    harness.apply(&manifests::list(objects))
}

impl Holder {
    /// Registers a TTL check, and takes a lock whose session depends on that check and on the node.
    fn begin(harness: &Harness, pod: &Pod) -> Outcome<Self> {
        let mut holder = Self { process: harness.process(pod)?, name: pod.name.clone(), session: String::new() };
        let check = json!({"Name": "heartbeat", "TTL": "1h", "Status": "passing"});
        holder.put(harness, "agent/check/register", &check.to_string())?;

        let session = json!({"NodeChecks": ["serfHealth", "heartbeat"]});
        let created = parse(&holder.put(harness, "session/create", &session.to_string())?)?;
        holder.session = created["ID"].as_str().ok_or("the session has no ID")?.to_owned();

        match holder.put(harness, &format!("kv/locks/{0}/{1}?acquire={1}", holder.name, holder.session), "")?.trim() {
            "true" => Ok(holder),
            other => Err(format!("{} did not get its lock: {other}", holder.name)),
        }
    }

    fn require_everything(&self, harness: &Harness) -> Outcome {
        self.put(harness, "agent/check/pass/heartbeat", "")?;

        let url = format!("{AGENT}/kv/locks/{}/{}", self.name, self.session);
        let lock = harness.curl_in_pod(&self.process, &["-H", &management_header(harness)?, &url])?;
        if parse(&lock.body)?[0]["Session"] == self.session.as_str() {
            return Ok(());
        }
        Err(format!("{} has lost its lock: {}", self.name, lock.body))
    }

    fn put(&self, harness: &Harness, path: &str, body: &str) -> Outcome<String> {
        let arguments =
            ["-H", &management_header(harness)?, "-X", "PUT", "--data-binary", body, &format!("{AGENT}/{path}")];
        match harness.curl_in_pod(&self.process, &arguments)? {
            response if response.status == 200 => Ok(response.body),
            response => Err(format!("PUT {path} in {}: {} {}", self.name, response.status, response.body)),
        }
    }
}

fn management_header(harness: &Harness) -> Outcome<String> {
    static HEADER: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    if let Some(header) = HEADER.get() {
        return Ok(header.clone());
    }

    let template = "go-template={{.data.token | base64decode}}";
    let token = harness.kubectl(&["get", "secret", "-n", manifests::SYSTEM, "dc1-bootstrap-token", "-o", template])?;
    Ok(HEADER.get_or_init(|| format!("X-Consul-Token: {}", token.trim())).clone())
}
