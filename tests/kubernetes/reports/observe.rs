//! Applies a setup, collects what each report says, and then makes the calls.

use std::{collections::BTreeMap, fmt, time::Duration};

use serde_json::Value;

use super::{
    mesh::{RunningMesh, UPSTREAMS},
    rules::{self, Disagreement},
    setup::{Call, Jwt, Setup},
};
use crate::{
    harness::{CommandOutput, Outcome, Response, parse},
    images, manifests, seconds,
};

/// Each kind that a setup has, with its plural and its config entry.
const KINDS: [(&str, &str, &str); 5] = [
    ("ServiceRouter", "servicerouters", "service-router"),
    ("ServiceSplitter", "servicesplitters", "service-splitter"),
    ("ServiceResolver", "serviceresolvers", "service-resolver"),
    ("ServiceIntentions", "serviceintentions", "service-intentions"),
    ("ServiceDefaults", "servicedefaults", "service-defaults"),
];
const SETTLING_LIMIT: Duration = seconds(30);

pub(super) struct Observation {
    /// The resources that admission has accepted, with their status.
    pub(super) resources: Vec<Value>,
    /// The report of `migrate check` on the manifests.
    pub(super) migration: Value,
    pub(super) calls: Vec<ObservedCall>,
}

pub(super) struct ObservedCall {
    pub(super) call: Call,
    /// The steps of `why`.
    pub(super) steps: Vec<Value>,
    /// The service at the end of the call's route, according to `why`.
    pub(super) destination: String,
    /// What `lictor intention check` says about that service.
    pub(super) checked: Verdict,
    /// What the UI shows for it.
    pub(super) shown: Verdict,
    /// The error is that of the connection.
    pub(super) response: Outcome<Response>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Verdict {
    Allowed,
    Audited,
    Denied,
    PerRequest,
    PerPort,
}

/// How often each outcome has occurred, which shows what the seeds cover.
#[derive(Default)]
pub(super) struct Tally(BTreeMap<String, usize>);

/// The inner error is the disagreement that remains after `limit`. Sidecars learn of a change a moment after the reports.
pub(super) fn until_agreement(
    mesh: &RunningMesh<'_>,
    setup: &Setup,
    limit: Duration,
) -> Outcome<Result<Observation, Disagreement>> {
    clear(mesh)?;
    let migration = check_migration(mesh, setup)?;
    let admitted = create(mesh, setup)?;

    let settle = || mesh.harness.eventually("the conditions", SETTLING_LIMIT, || read_statuses(mesh, &admitted));
    let observe = || -> Outcome<Observation> {
        let resources = settle()?;
        let calls = setup.calls.iter().map(|call| observe_call(mesh, call)).collect::<Outcome<_>>()?;
        Ok(Observation { resources, migration: migration.clone(), calls })
    };
    settle()?;

    let mut last = None;
    let agreed = mesh.harness.eventually("the reports and the calls to agree", limit, || {
        // A failure to observe is no disagreement, and is not retried.
        let observation = observe();
        match observation.as_ref().map(rules::check) {
            Ok(Err(disagreement)) => Err(last.insert(disagreement).rule.to_owned()),
            _ => Ok(observation),
        }
    });

    match agreed {
        Ok(observation) => observation.map(Ok),
        Err(timeout) => last.map(Err).ok_or(timeout),
    }
}

fn collection(mesh: &RunningMesh<'_>, plural: &str) -> String {
    format!("/apis/consul.hashicorp.com/v1alpha1/namespaces/{}/{plural}", mesh.spec.namespace)
}

/// Deletes the previous setup, and waits until the servers have none of it.
fn clear(mesh: &RunningMesh<'_>) -> Outcome {
    for (_, plural, _) in KINDS {
        mesh.api.send("DELETE", &collection(mesh, plural), "", "")?;
    }

    for (.., kind) in KINDS {
        mesh.harness.eventually(&format!("the deletion of each {kind}"), SETTLING_LIMIT, || {
            match mesh.get(&format!("config/{kind}"))? {
                Value::Array(entries) if entries.is_empty() => Ok(()),
                entries => Err(entries.to_string()),
            }
        })?;
    }
    Ok(())
}

/// Returns the paths of the resources that admission accepts. It tells the user about the others.
fn create(mesh: &RunningMesh<'_>, setup: &Setup) -> Outcome<Vec<String>> {
    let mut paths = Vec::new();
    for resource in setup.resources() {
        let (_, plural, _) = KINDS.into_iter().find(|(kind, ..)| resource["kind"] == *kind).ok_or("an unknown kind")?;
        let path = collection(mesh, plural);
        match mesh.api.send("POST", &path, "", &resource.to_string())? {
            Response { status: 201, .. } => paths.push(format!("{path}/{}", string(&resource["metadata"]["name"]))),
            Response { body, .. } if body.contains("denied the request") => {}
            Response { status, body } => return Err(format!("POST {path}: status {status}: {body}")),
        }
    }
    Ok(paths)
}

/// Fails until each resource is either not synced, or has the condition `Enforced`.
fn read_statuses(mesh: &RunningMesh<'_>, paths: &[String]) -> Outcome<Vec<Value>> {
    let read = |path: &String| {
        let resource = mesh.api.get(path, "")?;
        let mut conditions = resource["status"]["conditions"].as_array().into_iter().flatten();
        if conditions.any(|condition| condition["type"] == "Enforced" || condition["status"] == "False") {
            return Ok(resource);
        }
        Err(format!("{path} has the status {}", resource["status"]))
    };

    paths.iter().map(read).collect()
}

fn check_migration(mesh: &RunningMesh<'_>, setup: &Setup) -> Outcome<Value> {
    let objects = manifests::list(mesh.fixed_objects.iter().chain(setup.resources()).cloned());
    let file = mesh.harness.write(&format!("{}.json", mesh.spec.namespace), &objects.to_string())?;
    run_plugin(mesh, &["migrate", "check", "-f", &file])
}

/// Returns the JSON that the plugin prints, whatever its exit code.
fn run_plugin(mesh: &RunningMesh<'_>, arguments: &[&str]) -> Outcome<Value> {
    let plugin = mesh.harness.scratch("kubectl-lictor")?.display().to_string();
    let CommandOutput { out, err, .. } =
        mesh.harness.try_run(seconds(60), &[&[plugin.as_str()], arguments, &["-ojson"]].concat())?;
    parse(&out).map_err(|error| format!("kubectl lictor {arguments:?}: {error}: {err}"))
}

fn observe_call(mesh: &RunningMesh<'_>, call: &Call) -> Outcome<ObservedCall> {
    let url = url(mesh, call);
    let header = match call.jwt {
        Jwt::Absent => "Accept: */*".to_owned(),
        Jwt::Forged => format!("Authorization: Bearer {}A", &mesh.valid_jwt[..mesh.valid_jwt.len() - 9]),
        Jwt::Valid => format!("Authorization: Bearer {}", mesh.valid_jwt),
    };
    let request = ["-X", call.method, "-H", &header, &url];

    let caller = format!("deployment/{}", call.caller);
    let mut report = run_plugin(mesh, &[&["why", "-n", mesh.spec.namespace, &caller], &request[..]].concat())?;
    let steps: Vec<Value> = serde_json::from_value(report["checks"].take()).map_err(|error| error.to_string())?;
    let endpoints = steps.iter().find(|step| step["name"] == "endpoints" && step["result"] == "ok");
    let destination =
        endpoints.and_then(|step| string(&step["message"]).split(' ').next()).unwrap_or(call.service).to_owned();

    Ok(ObservedCall {
        checked: check_intention(mesh, call.caller, &destination)?,
        shown: verdict_of_ui(mesh, call.caller, &destination)?,
        response: mesh.harness.curl_in_pod(&mesh.callers[call.caller], &request),
        call: call.clone(),
        steps,
        destination,
    })
}

fn url(mesh: &RunningMesh<'_>, Call { service, by_name, port: other_port, path, .. }: &Call) -> String {
    let port = UPSTREAMS.split(',').find_map(|upstream| upstream.strip_prefix(service)?.strip_prefix(':'));
    match port {
        Some(port) if !by_name => format!("http://127.0.0.1:{port}{path}"),
        _ => {
            let port = other_port.unwrap_or(80);
            format!("http://{service}.{}.svc.{}:{port}{path}", mesh.spec.namespace, mesh.harness.domain)
        }
    }
}

/// Spells the source as `edges` prints it, and the destination as the catalog has it.
fn check_intention(mesh: &RunningMesh<'_>, source: &str, destination: &str) -> Outcome<Verdict> {
    let source = if mesh.spec.has_profile { format!("{source}.{}", mesh.spec.namespace) } else { source.to_owned() };
    let token = format!("-token={}", mesh.management_token);
    let (binary, destination) = (images::binary("LICTOR_BINARY")?, mesh.spec.mesh_name(destination));
    let command =
        ["nsenter", "-t", &mesh.server.pid, "-n", &binary, "intention", "check", &token, &source, &destination];

    let CommandOutput { out, err, .. } = mesh.harness.try_run(seconds(30), &command)?;
    match out.trim() {
        "Allowed" if err.contains("audit mode") => Ok(Verdict::Audited),
        "Allowed" => Ok(Verdict::Allowed),
        "Denied" if err.contains("L7 permissions") => Ok(Verdict::PerRequest),
        "Denied" if err.contains("has the ports") => Ok(Verdict::PerPort),
        "Denied" => Ok(Verdict::Denied),
        _ => Err(format!("lictor intention check printed: {out}{err}")),
    }
}

/// The requests and the decision of the topology tab.
fn verdict_of_ui(mesh: &RunningMesh<'_>, source: &str, destination: &str) -> Outcome<Verdict> {
    let [source, destination, of_namespace] = [source, destination, "*"].map(|name| mesh.spec.mesh_name(name));
    let mut intentions = mesh.get("connect/intentions")?;
    let is_listed = intentions.as_array().into_iter().flatten().any(|listed| listed["DestinationName"] == destination);
    if !is_listed && destination.contains('_') {
        intentions =
            mesh.get(&format!("connect/intentions/match?by=destination&name={destination}"))?[&destination].take();
    }

    let find = |from: &str, to: &str| {
        intentions
            .as_array()?
            .iter()
            .find(|intention| intention["SourceName"] == from && intention["DestinationName"] == to)
    };
    let find_to = |to: &str| [&source, &of_namespace, "*"].into_iter().find_map(|from| find(from, to));
    let deciding = find_to(&destination).or_else(|| find_to("*"));
    if deciding.is_some_and(|intention| intention["Ports"].is_array()) {
        return Ok(Verdict::PerPort);
    }
    if deciding.is_some_and(|intention| intention["Permissions"][0].is_object()) {
        return Ok(Verdict::PerRequest);
    }

    let checked = mesh.get(&format!("connect/intentions/check?source={source}&destination={destination}"))?;
    Ok(match (&checked["Allowed"], &checked["Audited"]) {
        (_, Value::Bool(true)) => Verdict::Audited,
        (Value::Bool(true), _) => Verdict::Allowed,
        _ => Verdict::Denied,
    })
}

pub(super) fn string(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

impl Tally {
    pub(super) fn add(&mut self, observation: &Observation) {
        let calls = observation.calls.iter().map(|call| match &call.response {
            Ok(response) => format!("status {}", response.status),
            Err(_) => "no response".to_owned(),
        });
        let at_ports = observation.calls.iter().filter(|call| call.checked == Verdict::PerPort).map(|call| {
            let is_served = call.response.as_ref().is_ok_and(|response| response.status == 200);
            format!("{} with ports", if is_served { "served" } else { "not served" })
        });
        let reasons = observation.resources.iter().filter_map(rules::false_reason).map(str::to_owned);

        for outcome in calls.chain(at_ports).chain(reasons) {
            *self.0.entry(outcome).or_default() += 1;
        }
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = Vec::from_iter(self.0.iter().map(|(outcome, count)| format!("{outcome} ({count})")));
        out.write_str(&counts.join(", "))
    }
}
