//! The real Argo CD: its application controller and repository server, with Redis, on the cluster's first node.
//!
//! They start for each action. So Argo CD also forgets which StatefulSet a claim came from, as after any restart.

use lictor_tests::conda;
use serde_json::{Value, json};

use crate::{
    Fixture,
    go_program::GoProgram,
    harness::{Harness, Outcome, cache},
    manifests::{self, SYSTEM},
    seconds,
};

/// The module of 3.2.12 does not compile.
pub(crate) const ARGO_CD: GoProgram =
    GoProgram { name: "argocd", module: "github.com/argoproj/argo-cd/v3", version: "v3.2.11", package: "./cmd" };
const REDIS_VERSION: &str = "8.8.0";
const NAMESPACE: &str = "argocd";
const API_VERSION: &str = "argoproj.io/v1alpha1";

/// An Application, and its Git repository in the scratch directory.
pub(super) struct Application<'a> {
    pub(super) harness: &'a Harness,
    pub(super) name: &'a str,
    /// `label` or `annotation`.
    pub(super) tracking: &'a str,
}

/// Builds Argo CD, and installs its CRDs and settings.
pub(crate) fn install(Fixture { harness, .. }: &Fixture) -> Outcome {
    let source = ARGO_CD.build()?;

    for kind in ["application", "appproject"] {
        harness.kubectl(&["apply", "--server-side", "-f", &format!("{source}/manifests/crds/{kind}-crd.yaml")])?;
        harness.wait_for_definition(&format!("{kind}s.argoproj.io"))?;
    }

    let project = json!({
        "sourceRepos": ["*"],
        "destinations": [{"server": "*", "namespace": "*"}],
        "clusterResourceWhitelist": [{"group": "*", "kind": "*"}],
    });
    harness.apply(&manifests::list([
        manifests::namespace(NAMESPACE),
        settings("Secret", "argocd-secret", json!({"server.secretkey": "dGVzdA=="})),
        manifests::object(API_VERSION, "AppProject", NAMESPACE, "default", project),
    ]))
}

fn settings(kind: &str, name: &str, data: Value) -> Value {
    let metadata = json!({"name": name, "namespace": NAMESPACE, "labels": {"app.kubernetes.io/part-of": "argocd"}});
    json!({"apiVersion": "v1", "kind": kind, "metadata": metadata, "data": data})
}

impl Application<'_> {
    /// Commits `manifests` as the repository's only content, and syncs with pruning. Returns the status afterwards.
    pub(super) fn sync(&self, manifests: &str) -> Outcome<Value> {
        let Self { harness, name, tracking } = *self;
        let repository = harness.scratch(&format!("repository-{name}"))?.display().to_string();
        let file = harness.write("all.yaml", manifests)?;
        let commit = format!(
            "git init -q {repository} && cd {repository} && cp {file} . && git add . &&
             git -c user.name=test -c user.email=test@example.test commit -qm sync --allow-empty"
        );
        harness.run(seconds(20), &["sh", "-c", &commit])?;

        let spec = json!({
            "project": "default",
            "source": {"repoURL": format!("file://{repository}"), "path": "."},
            "destination": {"server": "https://kubernetes.default.svc", "namespace": SYSTEM},
        });
        let mut application = manifests::object(API_VERSION, "Application", NAMESPACE, name, spec);
        application["metadata"]["finalizers"] = json!(["resources-finalizer.argocd.argoproj.io"]);
        let method = settings("ConfigMap", "argocd-cm", json!({"application.resourceTrackingMethod": tracking}));
        harness.apply(&manifests::list([method, application]))?;

        let operation = json!({"operation": {"sync": {"prune": true}}, "status": null});
        let target = format!("-n {NAMESPACE} application/{name}");
        self.while_running(&format!(
            "kubectl patch {target} --type=merge -p '{operation}'
             kubectl wait {target} --for=jsonpath={{.status.operationState.finishedAt}} --timeout=120s
             kubectl annotate {target} --overwrite argocd.argoproj.io/refresh=normal
             while kubectl get {target} -o yaml | grep -q argoproj.io/refresh; do sleep 0.5; done"
        ))?;

        let status = harness.kubectl_json(&["get", "-n", NAMESPACE, "application", name])?["status"].take();
        if status["operationState"]["phase"] != "Succeeded" {
            return Err(format!("the sync has failed: {status:#}"));
        }
        Ok(status)
    }

    /// Deletes the Application with all that Argo CD takes for its resources.
    pub(super) fn delete(&self) -> Outcome {
        self.while_running(&format!("kubectl delete -n {NAMESPACE} application/{} --timeout=120s", self.name))
    }

    fn while_running(&self, commands: &str) -> Outcome {
        let redis = conda::program(&cache(), "redis-server", REDIS_VERSION, "redis-server")?;
        let script = format!(
            "cd {scratch}
             export ARGOCD_FAKE_IN_CLUSTER=true ARGOCD_GPG_ENABLED=false REDIS_SERVER=127.0.0.1:6379 TMPDIR=$PWD
             trap 'kill -9 $(jobs -p); wait' EXIT
             {redis} --bind 127.0.0.1 --save '' >>argo.log 2>&1 &
             ARGOCD_BINARY_NAME=argocd-repo-server {argocd} --address 127.0.0.1 --disable-tls >>argo.log 2>&1 &
             until curl -s -o /dev/null 127.0.0.1:8084/healthz; do sleep 0.2; done
             ARGOCD_BINARY_NAME=argocd-application-controller {argocd} -n {NAMESPACE} \\
               --repo-server 127.0.0.1:8081 --repo-server-plaintext >>argo.log 2>&1 &
             {commands}",
            scratch = self.harness.scratch("")?.display(),
            redis = redis.display(),
            argocd = ARGO_CD.binary(),
        );

        self.harness.run(seconds(180), &["bash", "-ec", &script]).map(drop)
    }
}
