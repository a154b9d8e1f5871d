//! When the reports and the calls agree. Pure.

use serde_json::Value;

use super::{
    mesh::{ALLOWER, DENIER, MAIN_NAMES, MAIN_PORT, OTHER_PORTS, PROVIDER},
    observe::{Observation, ObservedCall, Verdict, string},
    setup::Jwt,
};
use crate::harness::tail;

pub(super) struct Disagreement {
    /// What has happened, in the same words for every seed.
    pub(super) rule: &'static str,
    pub(super) evidence: String,
}

/// The broken rule.
type Checked = Result<(), &'static str>;

pub(super) fn check(observation: &Observation) -> Result<(), Disagreement> {
    let statuses = || {
        let line = |resource: &Value| {
            let reason = false_reason(resource).unwrap_or("healthy");
            format!("\n  {} {}: {reason}", string(&resource["kind"]), name(resource))
        };
        observation.resources.iter().map(line).collect::<String>()
    };

    for call in &observation.calls {
        let checked = check_restrictions(call, observation)
            .and_then(|()| check_why(call))
            .and_then(|()| check_verdicts(call))
            .and_then(|()| check_conditions(call, observation));
        checked.map_err(|rule| Disagreement {
            rule,
            evidence: format!("{}\nconditions:{}", call.describe(), statuses()),
        })?;
    }
    for resource in &observation.resources {
        let evidence = || format!("{}\n{}", resource["status"], tail(&observation.migration.to_string(), 3000));
        check_migration(resource, observation).map_err(|rule| Disagreement { rule, evidence: evidence() })?;
    }
    Ok(())
}

/// A restriction applies or closes what it guards, whatever the reports say.
fn check_restrictions(observed: &ObservedCall, observation: &Observation) -> Checked {
    let Some(service) = observed.reached().filter(|_| !observed.is_bypass()) else { return Ok(()) };
    let call = &observed.call;

    let authorizer = observation.defaults(service).map_or(&Value::Null, |defaults| &defaults["spec"]["externalAuth"]);
    if authorizer.is_object() && (authorizer["service"] != ALLOWER || call.port.is_some()) {
        return Err("a call has passed an authorizer that allows none");
    }

    let Some(spec) = observation.intentions(service).map(|intentions| &intentions["spec"]) else { return Ok(()) };
    let Some(source) = items(&spec["sources"]).find(|source| source["name"] == call.caller) else { return Ok(()) };

    let is_called = |selector: &Value| match OTHER_PORTS.iter().find(|(_, port, _)| Some(*port) == call.port) {
        Some((name, port, _)) => selector == name || selector == port,
        None => *selector == MAIN_PORT || MAIN_NAMES.contains(&string(selector)),
    };
    let is_open = match source["ports"].as_array() {
        Some(selectors) => selectors.iter().any(is_called),
        None => call.port.is_none() || source["permissions"].is_null() && spec["jwt"].is_null(),
    };
    if !is_open {
        return Err("a call has reached a port that its source lacks");
    }

    let matches = |permission: &&Value| {
        let methods = &permission["http"]["methods"];
        call.path.starts_with(string(&permission["http"]["pathPrefix"]))
            && (methods.is_null() || methods[0] == call.method)
    };
    if items(&source["permissions"]).find(matches).unwrap_or(source)["action"] == "deny" {
        return Err("a call has passed an intention that denies it");
    }
    if spec["jwt"].is_object() && (call.jwt != Jwt::Valid || spec["jwt"]["providers"][0]["name"] != PROVIDER) {
        return Err("a call has passed without the JWT that it needs");
    }
    Ok(())
}

fn check_why(observed: &ObservedCall) -> Checked {
    if observed.is_bypass() {
        let is_answered = observed.status().is_some_and(|status| status != 200);
        return if is_answered {
            Err("why says that a call bypasses the mesh, but a proxy has responded")
        } else {
            Ok(())
        };
    }

    match (observed.failed_step(), observed.reached()) {
        (Some(_), Some(_)) => Err("why says that a call stops, but it succeeds"),
        (None, Some(service)) if service != observed.destination => Err("a call reaches another service than why says"),
        (None, None) if observed.was_warned() => Ok(()),
        (None, None) if observed.status() == Some(403) => Err("why says that nothing stops a call, but it gets 403"),
        (None, None) => Err("why says that nothing stops a call, but it fails"),
        _ => Ok(()),
    }
}

fn check_verdicts(observed: &ObservedCall) -> Checked {
    if observed.checked != observed.shown {
        return Err("intention check and the UI differ");
    }

    let Some(step) = observed.steps.iter().find(|step| step["name"] == "intention") else { return Ok(()) };
    let agrees = match observed.checked {
        Verdict::Allowed => step["result"] == "ok",
        Verdict::Audited => string(&step["message"]).contains("only audit mode"),
        Verdict::Denied => step["result"] == "failed",
        Verdict::PerRequest | Verdict::PerPort => string(&step["message"]).contains("the intention"),
    };
    if agrees { Ok(()) } else { Err("intention check and why differ") }
}

fn check_conditions(observed: &ObservedCall, observation: &Observation) -> Checked {
    let defaults = observation.defaults(&observed.destination);
    let intentions = observation.intentions(&observed.destination);
    if observed.is_bypass() {
        let passes_for_enforced = intentions.is_some_and(|intentions| false_reason(intentions).is_none());
        let is_wrong = observed.reached().is_some() && passes_for_enforced;
        return if is_wrong { Err("a plain call has bypassed intentions that are Enforced") } else { Ok(()) };
    }

    let reason = defaults.and_then(false_reason);
    if reason == Some("DeniesAll") && observed.reached().is_some() {
        return Err("a condition says that all calls are denied, but one succeeds");
    }

    // An authorizer closes the other ports by design. That is a mistake only if the service's own intention lists one.
    if observed.failed_step().is_some_and(|step| string(&step["message"]).contains("reads only the main port")) {
        let mut sources = intentions.into_iter().flat_map(|intentions| items(&intentions["spec"]["sources"]));
        let is_listed = sources.any(|source| source["name"] == observed.call.caller && source["ports"].is_array());
        let is_reported = intentions.and_then(false_reason).is_some_and(|reason| reason != "Audit");

        let is_wrong = is_listed && !is_reported;
        return if is_wrong { Err("an authorizer closes a listed port, and no condition says so") } else { Ok(()) };
    }

    let failed_at = observed.failed_step().map(|step| string(&step["name"]));
    if matches!(failed_at, Some("guards" | "authorizer")) && !matches!(reason, Some("DeniesAll" | "BudgetExceeded")) {
        return Err("a guard denies every call, and no condition says so");
    }

    let lacks_provider = observed.failed_step().is_some_and(|step| string(&step["message"]).contains("does not exist"));
    if failed_at == Some("intention") && lacks_provider && intentions.and_then(false_reason) != Some("DeniesAll") {
        return Err("a JWT provider is missing, and no condition says so");
    }
    Ok(())
}

fn check_migration(resource: &Value, observation: &Observation) -> Checked {
    // The manifests do not have the chart's budget.
    if observation.resources.iter().any(|resource| false_reason(resource) == Some("BudgetExceeded")) {
        return Ok(());
    }

    let is_about_it = |finding: &&Value| finding["kind"] == resource["kind"] && finding["name"] == name(resource);
    let finding =
        items(&observation.migration["findings"]).find(is_about_it).ok_or("migrate check omits a resource")?;
    let id =
        format!("{} {}/{} ", string(&resource["kind"]), string(&resource["metadata"]["namespace"]), name(resource));
    let is_unchecked = items(&observation.migration["skipped"]).any(|line| string(line).contains(&id));

    match false_reason(resource) {
        None if finding["result"] == "refused" => Err("migrate check refuses a resource that is enforced"),
        // These are the user's choice, and the datacenter's.
        None | Some("Audit" | "Bypassed") => Ok(()),
        Some(_) if finding["result"] == "works" && !is_unchecked => {
            Err("migrate check passes a resource that does not work")
        }
        Some(_) => Ok(()),
    }
}

/// The reason that `kubectl get` shows.
pub(super) fn false_reason(resource: &Value) -> Option<&str> {
    items(&resource["status"]["conditions"]).find(|condition| condition["status"] == "False")?["reason"].as_str()
}

impl Observation {
    fn defaults(&self, service: &str) -> Option<&Value> {
        self.resources.iter().find(|resource| resource["kind"] == "ServiceDefaults" && name(resource) == service)
    }

    fn intentions(&self, service: &str) -> Option<&Value> {
        self.resources.iter().find(|resource| resource["spec"]["destination"]["name"] == service)
    }
}

impl ObservedCall {
    fn status(&self) -> Option<u16> {
        self.response.as_ref().ok().map(|response| response.status)
    }

    /// The service whose application has responded.
    fn reached(&self) -> Option<&str> {
        let response = self.response.as_ref().ok().filter(|response| response.status == 200)?;
        response.body.split(' ').next()
    }

    /// The step `failures` does not count, because it reports the calls of earlier setups.
    fn failed_step(&self) -> Option<&Value> {
        let is_history =
            |step: &&Value| step["name"] == "failures" || string(&step["message"]).starts_with("failures: ");
        self.steps.iter().find(|step| step["result"] == "failed").filter(|step| !is_history(step))
    }

    fn is_bypass(&self) -> bool {
        self.failed_step().is_some_and(|step| string(&step["message"]).contains("bypasses the mesh"))
    }

    /// Whether `why` has warned of what has then happened.
    fn was_warned(&self) -> bool {
        let warns = |part: &str| {
            self.steps.iter().any(|step| step["result"] == "warning" && string(&step["message"]).contains(part))
        };
        match self.response.as_ref().map(|response| response.status) {
            Ok(401) => self.call.jwt == Jwt::Forged && warns("JWT is valid"),
            Ok(404) => warns(&format!("the authorizer {DENIER} decides")),
            Ok(429) => warns("1 requests per second"),
            // The caller's proxy responds so to a reset at another port that has HTTP.
            Ok(502 | 503) => self.call.port.is_some() && warns("1 connections per second"),
            Ok(_) => false,
            Err(_) => warns("1 connections per second"),
        }
    }

    fn describe(&self) -> String {
        let step = |step: &Value| {
            format!(
                "\n  {} {}: {}",
                string(&step["result"]),
                string(&step["name"]),
                tail(string(&step["message"]), 400)
            )
        };
        let response = self
            .response
            .as_ref()
            .map_or_else(String::clone, |response| format!("{} {}", response.status, tail(response.body.trim(), 200)));
        let (steps, Self { call, checked, shown, .. }) = (self.steps.iter().map(step).collect::<String>(), self);

        format!("{call:?}\nresult: {response}\nintention check: {checked:?}; the UI: {shown:?}\nwhy:{steps}")
    }
}

fn name(resource: &Value) -> &str {
    string(&resource["metadata"]["name"])
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
