//! What a user with the role `admin` in its own namespaces can make the operator do.

use serde_json::{Value, json};

use crate::{
    Fixture,
    harness::{Harness, Outcome},
    manifests, seconds,
};

/// The user, and the namespace of its resources. It also administers `blog-staging`.
const TEAM: &str = "blog";
const DATACENTER: &str = "ConsulDatacenter";

pub(crate) fn datacenter_has_only_its_authors_rights(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let kubectl = |line: &str| harness.kubectl(&Vec::from_iter(line.split(' ')));
    for namespace in [TEAM, "blog-staging"] {
        harness.apply(&manifests::namespace(namespace))?;
        kubectl(&format!("create rolebinding admin -n {namespace} --clusterrole=admin --user={TEAM}"))?;
    }
    kubectl(&format!("create role lictor -n {TEAM} --verb=* --resource=consuldatacenters,consulacltokens"))?;
    kubectl(&format!("create rolebinding lictor -n {TEAM} --role=lictor --user={TEAM}"))?;

    for namespace in ["shop", TEAM, "blog-staging"] {
        let binding = json!({"namespace": namespace, "serviceAccount": "a", "services": ["a"]});
        for spec in [
            json!({"sync": {"toKubernetes": {"namespace": namespace, "type": "ClusterIP"}}}),
            json!({"inject": {"namespaces": [namespace]}}),
            json!({"inject": {"namespaces": ["blog-staging"], "bindings": [binding]}}),
            json!({"config": {"adminNamespaces": [namespace]}}),
            json!({"federation": {"secondaries": [{"datacenter": "dc2", "namespace": namespace}]}}),
        ] {
            expect(harness, DATACENTER, spec, (namespace == "shop").then_some("in the namespace shop"))?;
        }
    }
    let token = json!({"secretName": "a", "secretNamespace": "shop", "serviceIdentities": ["a"]});
    expect(harness, "ConsulACLToken", token, Some("create secrets in the namespace shop"))?;
    expect(harness, DATACENTER, json!({"inject": {"namespaceSelector": {}}}), Some("can select any namespace"))?;
    expect(harness, DATACENTER, json!({"membership": "Label"}), Some("set it to Listed"))?;
    expect(harness, DATACENTER, json!({"sync": {"toCatalog": {}}}), Some("in all namespaces"))?;
    expect(harness, DATACENTER, json!({"meshIssuerRef": {"name": "a"}}), Some("create certificaterequests"))?;

    // What an administrator has written stays, and the team can change the rest.
    let existing = |namespace: &str| json!({"paused": true, "inject": {"namespaces": ["shop", namespace]}});
    harness.apply(&resource(DATACENTER, existing(TEAM)))?;
    expect(harness, DATACENTER, existing("blog-staging"), None)?;
    expect(harness, DATACENTER, existing("bank"), Some("in the namespace bank"))?;
    kubectl(&format!("delete -n {TEAM} consuldatacenter own"))?;

    // Without the administrator's selector, the label would apply.
    let selector = json!({"namespaceSelector": {"matchLabels": {"team": TEAM}}});
    harness.apply(&resource(DATACENTER, json!({"paused": true, "membership": "Label", "inject": selector})))?;
    expect(harness, DATACENTER, json!({"membership": "Label", "inject": selector}), None)?;
    expect(
        harness,
        DATACENTER,
        json!({"paused": true, "membership": "Label", "inject": {}}),
        Some("set it to Listed"),
    )?;
    kubectl(&format!("delete -n {TEAM} consuldatacenter own")).map(drop)
}

fn resource(kind: &str, spec: Value) -> Value {
    manifests::object("lictor.dev/v1alpha1", kind, TEAM, "own", spec)
}

/// Applies a resource as the team, without storing it. New bindings take a moment to apply.
fn expect(harness: &Harness, kind: &str, spec: Value, error: Option<&str>) -> Outcome {
    let what = format!("{spec} to have the error {error:?}");
    let file = harness.write("team.json", &resource(kind, spec).to_string())?;
    let apply = || harness.kubectl(&["apply", "--as", TEAM, "--dry-run=server", "-f", &file]);
    harness.eventually(&what, seconds(10), || match (apply(), error) {
        (Ok(_), None) => Ok(()),
        (Err(actual), Some(expected)) if actual.contains(expected) => Ok(()),
        (Ok(output) | Err(output), _) => Err(output),
    })
}
