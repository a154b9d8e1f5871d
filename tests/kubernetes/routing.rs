//! HTTP routing by `kubectl apply`: a splitter, a router's retries and an L7 intention, from both kinds of client.

use serde_json::json;

use crate::{
    Fixture,
    fleet::{CLIENTS, QUICK_TP_UPSTREAM},
    harness::{Harness, Outcome, Process},
    manifests::{TRANSPARENT, allow, config},
    seconds,
};

const SERVICE: &str = "quick-tp";
const CANARY: &str = "slow-tp";
/// With 400 requests at 10 %, the canary's count leaves this range less than once in a million runs.
const SPLIT_REQUESTS: usize = 400;
const CANARY_REQUESTS: std::ops::RangeInclusive<usize> = 12..=74;

pub(crate) fn resources_split_retry_and_authorize(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let clients = harness.clients()?;
    let callers = [(&clients.explicit, QUICK_TP_UPSTREAM), (&clients.transparent, "http://quick-tp")];
    let http = [SERVICE, CANARY].map(|name| config("ServiceDefaults", TRANSPARENT, name, json!({"protocol": "http"})));
    harness.apply_config(http)?;
    split(harness, &callers)?;
    retry(harness, &callers)?;
    authorize(harness, &callers)?;
    harness.apply_config([allow(TRANSPARENT, SERVICE, CLIENTS)])?;
    harness.kubectl(&["delete", "-n", TRANSPARENT, "servicerouter,servicesplitter", SERVICE])?;
    harness.kubectl(&["delete", "-n", TRANSPARENT, "servicedefaults", SERVICE, CANARY]).map(drop)
}

fn split(harness: &Harness, callers: &[(&Process, &str)]) -> Outcome {
    let splits = json!({"splits": [{"weight": 90}, {"weight": 10, "service": CANARY}]});
    harness.apply_config([config("ServiceSplitter", TRANSPARENT, SERVICE, splits)])?;
    for (caller, url) in callers {
        harness.eventually("a response of the canary", seconds(15), || match harness.burst(caller, url, 30)? {
            tally if tally.count(CANARY) > 0 => Ok(()),
            tally => Err(tally.to_string()),
        })?;
        let tally = harness.burst(caller, url, SPLIT_REQUESTS)?;
        tally.require_no_failure()?;
        let result = format!("{url}: the canary got {} of {SPLIT_REQUESTS} requests", tally.count(CANARY));
        if !CANARY_REQUESTS.contains(&tally.count(CANARY)) {
            return Err(format!("{result}; its weight is 10 %"));
        }
        harness.log(&format!("summary: {result}"));
    }
    Ok(())
}

/// One instance answers 503 but stays Ready.
fn retry(harness: &Harness, callers: &[(&Process, &str)]) -> Outcome {
    let failing = harness.pods(TRANSPARENT, SERVICE)?.pop().ok_or("no pod to fail")?;
    harness.control(&failing, "fail")?;
    for (caller, url) in callers {
        if harness.burst(caller, url, 20)?.failures.is_empty() {
            return Err(format!("the control failed: without retries, no request to {url} reached {}", failing.name));
        }
    }
    let routes = json!({"routes": [{"destination": {"numRetries": 3, "retryOnStatusCodes": [503]}}]});
    harness.apply_config([config("ServiceRouter", TRANSPARENT, SERVICE, routes)])?;
    for (caller, url) in callers {
        harness.eventually("retries to hide the failing instance", seconds(15), || {
            harness.burst(caller, url, 30)?.require_no_failure()
        })?;
    }
    harness.control(&failing, "recover")
}

fn authorize(harness: &Harness, callers: &[(&Process, &str)]) -> Outcome {
    let permissions = json!([{"action": "allow", "http": {"pathExact": "/items", "methods": ["GET"]}}]);
    let sources = ["loader", "caller"].map(|name| json!({"name": name, "permissions": permissions}));
    let spec = json!({"destination": {"name": SERVICE}, "sources": sources});
    harness.apply_config([config("ServiceIntentions", TRANSPARENT, SERVICE, spec)])?;
    for (caller, url) in callers {
        let url = format!("{url}/items");
        // The canary has its own intentions, and still takes one request in ten.
        harness.eventually("DELETE to be denied", seconds(15), || {
            match harness.get(caller, &url, &["--method", "DELETE"]) {
                Err(error) if error.contains("status 403") => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })?;
        harness.burst(caller, &url, 20)?.require_no_failure()?;
    }
    Ok(())
}
