//! Sidecar login with valid and invalid ServiceAccount tokens, using a sidecar started directly on the node.

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use lictor_tests::size::is_full_run;
use serde_json::json;

use crate::{
    Fixture,
    harness::{CONTROL_PLANE_NODE, DOMAIN, Outcome, parse, tail},
    images,
    manifests::{self, APPS, DATACENTER, OUTSIDE, SYSTEM, Workload},
    seconds,
};

/// The ServiceAccount and pod whose tokens are used.
const VISITOR: &str = "visitor";
const HEALTH: &str = "127.0.0.1:21001";
/// How long to watch a login that must fail.
const WATCHED: Duration = seconds(4);
/// The log field of a sidecar's second failed attempt. The default run stops watching there.
const SECOND_FAILURE: &str = "attempt=2";

/// The parameters of a ServiceAccount token.
struct TokenRequest<'a> {
    namespace: &'a str,
    audience: &'a str,
}

impl Fixture {
    fn account_token(&self, request: &TokenRequest<'_>) -> Outcome<String> {
        let TokenRequest { namespace, audience } = request;
        let bound = ["--bound-object-kind=Pod", &format!("--bound-object-name={VISITOR}"), "--duration=10m"];
        let create = ["create", "token", VISITOR, "-n", namespace, &format!("--audience={audience}")];
        self.harness.kubectl(&[&create[..], &bound].concat())
    }

    /// Starts a sidecar with `token`. Returns whether it finished starting within `limit`, and its log.
    /// Stops early once the log contains `stop_at`.
    fn log_in(
        &self,
        token: &str,
        namespace: &str,
        service: &str,
        limit: Duration,
        stop_at: Option<&str>,
    ) -> Outcome<(bool, String)> {
        let token = self.harness.write("login.token", token.trim())?;
        let path = |name: &str| self.harness.scratch(name).map(|path| path.display().to_string());
        let (binary, ca, output) = (images::binary("LICTOR_BINARY")?, path("server-ca.crt")?, path("login.txt")?);
        let process = path("login.pid")?;
        let server = format!("{DATACENTER}-server.{SYSTEM}.svc.{DOMAIN}:8300");
        let line = format!(
            "echo $$ >{process}; LICTOR_CA_PEM=\"$(cat {ca})\" \
             POD_NAME={VISITOR} POD_NAMESPACE={namespace} POD_IP=127.0.0.1 POD_UID=by-hand \
             NODE_NAME=n1 exec {binary} sidecar -datacenter=dc1 -server-address={server} -login-token-file={token} \
             -service={service}:8080 -inbound-address=127.0.0.1:21000 -health-address={HEALTH} \
             -http-address=127.0.0.1:21500 -dns-address=127.0.0.1:21600 >{output} 2>&1"
        );
        // The previous sidecar's log must not end this wait.
        self.harness.write("login.txt", "")?;
        let has_logged = |text: &str| fs::read_to_string(&output).is_ok_and(|log| log.contains(text));
        let mut running = self.harness.start(CONTROL_PLANE_NODE, limit + seconds(5), &["sh", "-c", &line])?;
        let begun = Instant::now();
        let mut started = false;
        while !started && begun.elapsed() < limit && !stop_at.is_some_and(has_logged) {
            let response = self.harness.curl(&["--max-time", "1", &format!("http://{HEALTH}/started")]);
            started = response.is_ok_and(|response| response.status == 200);
            thread::sleep(Duration::from_millis(200));
        }
        let stop = format!("kill -INT $(cat {process})");
        // Fails harmlessly if the sidecar has already exited.
        self.harness.try_run(seconds(5), &["sh", "-c", &stop])?;
        running.finish(limit + seconds(10)).map_err(|error| format!("failed to stop the sidecar: {error}"))?;
        Ok((started, fs::read_to_string(output).unwrap_or_default()))
    }
}

pub(crate) fn only_valid_tokens_log_in(fixture: &Fixture) -> Outcome {
    // Fetches the server CA's file.
    fixture.token()?;
    let ours = format!("lictor://{SYSTEM}/{DATACENTER}");
    for namespace in [APPS, OUTSIDE] {
        fixture.harness.apply(&manifests::namespace(namespace))?;
        fixture.harness.apply(&manifests::service_account(namespace, VISITOR))?;
        let workload = Workload { namespace, annotations: &[], ..Workload::injected(VISITOR, &["api", "8080"]) };
        fixture.harness.apply(&workload.pod())?;
    }
    for namespace in [APPS, OUTSIDE] {
        let wait = ["wait", "-n", namespace, "--for=condition=Ready", "pod/visitor", "--timeout=20s"];
        fixture.harness.kubectl(&wait)?;
    }
    let right = fixture.account_token(&TokenRequest { namespace: APPS, audience: &ours })?;
    // Not used while its pod exists, because the API server caches successful reviews for ten seconds.
    let unseen = fixture.account_token(&TokenRequest { namespace: APPS, audience: &ours })?;
    let other_namespace = fixture.account_token(&TokenRequest { namespace: OUTSIDE, audience: &ours })?;
    let for_others =
        fixture.account_token(&TokenRequest { namespace: APPS, audience: "https://kubernetes.default.svc" })?;

    let (started, output) = fixture.log_in(&right, APPS, VISITOR, seconds(12), None)?;
    if !started {
        return Err(format!(
            "the control failed: a valid token should log in; the sidecar logged: {}",
            tail(&output, 2500)
        ));
    }
    must_fail(fixture, "a service of another ServiceAccount", &right, APPS, "api")?;
    must_fail(fixture, "the same name in another namespace", &other_namespace, OUTSIDE, VISITOR)?;
    must_fail(fixture, "a token for another audience", &for_others, APPS, VISITOR)?;
    fixture.harness.kubectl(&["delete", "pod", VISITOR, "-n", APPS, "--timeout=20s"])?;
    must_fail(fixture, "the token of a deleted pod", &unseen, APPS, VISITOR)
}

fn must_fail(fixture: &Fixture, what: &str, token: &str, namespace: &str, service: &str) -> Outcome {
    let stop_at = (!is_full_run()).then_some(SECOND_FAILURE);
    let (started, output) = fixture.log_in(token, namespace, service, WATCHED, stop_at)?;
    if started {
        return Err(format!("{what} was let in; the sidecar logged: {}", tail(&output, 2500)));
    }
    if output.trim().is_empty() {
        return Err(format!("{what} was refused, but the sidecar did not say so"));
    }
    fixture.harness.log(&format!("{what}: {}", output.trim().lines().last().unwrap_or_default()));
    Ok(())
}

/// Logs in as consul-k8s init containers do: with a pod's token and a Kubernetes auth method.
pub(crate) fn auth_method_accepts_service_accounts(fixture: &Fixture) -> Outcome {
    const REVIEWER: &str = "reviewer";
    fixture.harness.apply(&manifests::service_account(SYSTEM, REVIEWER))?;
    let account = format!("--serviceaccount={SYSTEM}:{REVIEWER}");
    let bindings = [("reviewer-of-tokens", "system:auth-delegator"), ("reviewer-of-accounts", "view")];
    for (binding, role) in bindings {
        let role = format!("--clusterrole={role}");
        fixture.harness.kubectl(&["create", "clusterrolebinding", binding, &role, &account])?;
    }
    let reviewer = fixture.harness.kubectl(&["create", "token", REVIEWER, "-n", SYSTEM, "--duration=1h"])?;
    let ca = fixture.harness.kubectl_json(&["get", "configmap", "kube-root-ca.crt", "-n", SYSTEM])?;
    let method = json!({"Name": "kubernetes", "Type": "kubernetes", "Config": {
        "Host": "https://kubernetes.default.svc", "CACert": ca["data"]["ca.crt"], "ServiceAccountJWT": reviewer.trim(),
    }});
    let rule = json!({
        "AuthMethod": "kubernetes", "BindType": "service", "BindName": "${serviceaccount.name}",
        "Selector": format!("serviceaccount.namespace == \"{APPS}\" and serviceaccount.name != default"),
    });
    for (path, body) in [("/v1/acl/auth-method", method), ("/v1/acl/binding-rule", rule)] {
        let response = fixture.consul("PUT", path, Some(&body.to_string()))?;
        if response.status != 200 {
            return Err(format!("{path}: {} {}", response.status, response.body));
        }
    }
    let log_in = |namespace: &str, account: &str| {
        let token = fixture.harness.kubectl(&["create", "token", account, "-n", namespace])?;
        let body = json!({"AuthMethod": "kubernetes", "BearerToken": token.trim()}).to_string();
        fixture.consul("POST", "/v1/acl/login", Some(&body))
    };
    // The reviewer's RBAC bindings take a moment to apply.
    fixture.harness.eventually("a ServiceAccount to be the service of its name", seconds(10), || {
        let granted = log_in(APPS, VISITOR)?;
        let is_it = granted.status == 200 && parse(&granted.body)?["ServiceIdentities"][0]["ServiceName"] == VISITOR;
        if is_it { Ok(()) } else { Err(format!("{} {}", granted.status, granted.body)) }
    })?;
    for (namespace, account) in [(APPS, "default"), (OUTSIDE, VISITOR)] {
        let refused = log_in(namespace, account)?;
        if refused.status != 403 {
            return Err(format!("{account} of {namespace} is let in: {} {}", refused.status, refused.body));
        }
    }
    for (binding, _) in bindings {
        fixture.harness.kubectl(&["delete", "clusterrolebinding", binding])?;
    }
    Ok(())
}
