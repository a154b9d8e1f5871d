//! Reports on manifests as consul-k8s users write them.

use super::Outcome::{self, Refused, Unsupported, Warning, Works};
use super::{Report, check, parse};

const SHOP: &str = r#"
# A comment, and an empty document.
---
---
apiVersion: v1
kind: Service
metadata: {name: storefront}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  template:
    metadata:
      labels: {app: web}
      annotations: {consul.hashicorp.com/connect-inject: "true"}
    spec:
      volumes: [{name: key, secret: {secretName: key, defaultMode: 0400}}]
      containers: [{name: web, ports: [{containerPort: 8080}], resources: {limits: {cpu: 0.5}}}]
---
apiVersion: consul.hashicorp.com/v1alpha1
kind: ServiceIntentions
metadata: {name: storefront, namespace: blog}
spec: {destination: {name: storefront}, sources: [{name: "*", action: allow}]}
"#;

fn report(string: &str) -> Report {
    check(parse("all.yaml", string.as_bytes()), "shop")
}

fn cron_job(namespace: &str, annotations: &str) -> String {
    let metadata = format!("{{annotations: {{consul.hashicorp.com/connect-inject: 'true', {annotations}}}}}");
    let template = format!("{{metadata: {metadata}, spec: {{containers: [{{name: report}}]}}}}");
    format!(
        "---\n{{apiVersion: batch/v1, kind: CronJob, metadata: {{name: report, namespace: {namespace}}}, \
         spec: {{jobTemplate: {{spec: {{template: {template}}}}}}}}}\n"
    )
}

fn resource(kind: &str, spec: &str) -> String {
    format!("---\n{{apiVersion: consul.hashicorp.com/v1alpha1, kind: {kind}, metadata: {{name: api}}, spec: {spec}}}\n")
}

#[track_caller]
fn assert_worst(string: &str, result: Outcome, message: &str) {
    let worst = &report(string).findings[0];
    assert!(worst.result == result && worst.messages.iter().any(|it| it.contains(message)), "{worst:?}");
}

#[test]
fn manifests_of_consul_k8s_work_under_the_assumed_datacenter() {
    let windows = format!("\u{feff}{}", SHOP.replace('\n', "\r\n"));
    for string in [SHOP, &windows] {
        let Report { assumes_datacenter, findings, unaffected } = report(string);
        let results: Vec<_> = findings.iter().map(|it| (it.result, &*it.namespace, &*it.name)).collect();
        assert_eq!(results, [(Works, "shop", "web"), (Works, "blog", "storefront")], "{findings:?}");
        assert_eq!(findings[0].messages, ["joins the mesh as storefront, with transparent mode"]);
        assert_eq!((assumes_datacenter, unaffected), (true, 1));
    }
}

#[test]
fn datacenter_among_the_manifests_sets_the_rules() {
    let with = |spec: &str| {
        format!(
            "{SHOP}---\n{{apiVersion: lictor.dev/v1alpha1, kind: ConsulDatacenter, metadata: {{name: dc1, namespace: consul}}, spec: {spec}}}"
        )
    };
    assert_worst(&with("{inject: {namespaces: [shop, blog]}}"), Refused, "ServiceAccount 'default'");
    let owner = with("{inject: {namespaces: [shop, blog], naming: Service}}");
    assert_worst(&owner, Refused, "belongs to namespace \"shop\"");
    assert!(!report(&owner).assumes_datacenter);
}

#[test]
fn each_problem_is_reported_with_its_cause() {
    let router = resource("ServiceRouter", "{routes: [{destination: {service: v2}}]}");
    for (string, result, message) in [
        (cron_job("shop", "consul.hashicorp.com/envoy-extra-args: x"), Warning, "envoy-extra-args"),
        (cron_job("shop", "consul.hashicorp.com/gateway-kind: mesh"), Refused, "gateways"),
        (cron_job("shop", "consul.hashicorp.com/transparent-proxy: true"), Refused, "cannot be read"),
        (cron_job("shop", "") + &cron_job("blog", ""), Refused, "\"report\" is used in the namespaces blog, shop"),
        (resource("ServiceDefaults", "{protocol: ftp}"), Refused, "spec.protocol"),
        (resource("ServiceDefaults", "{rateLimits: {instanceLevel: {requestsPerSecond: 1}}}"), Warning, "rateLimits"),
        (resource("ServiceResolver", "{redirect: {samenessGroup: a}}"), Unsupported, "Consul Enterprise"),
        (resource("PeeringDialer", "{}"), Unsupported, "PeeringDialer"),
        (router.clone(), Warning, "an HTTP protocol"),
        ("{{- if .Values.enabled }}\nkind: Service\n{{- end }}\n".to_owned(), Refused, "helm template"),
    ] {
        assert_worst(&string, result, message);
    }
    let findings = report(&(router + &resource("ServiceDefaults", "{protocol: grpc}"))).findings;
    assert_eq!(findings.iter().map(|finding| finding.result).collect::<Vec<_>>(), [Works, Works]);
}

#[test]
fn service_that_requests_catalog_sync_is_checked_against_the_datacenter() {
    let service = |annotation: &str| {
        let annotations = format!("{{consul.hashicorp.com/service-sync: 'true', {annotation}}}");
        format!("---\n{{apiVersion: v1, kind: Service, metadata: {{name: db, annotations: {annotations}}}}}\n")
    };
    let datacenter = "---\n{apiVersion: lictor.dev/v1alpha1, kind: ConsulDatacenter, metadata: {name: dc1}, \
                      spec: {profile: ConsulK8s, inject: {namespaceSelector: {}}, sync: {toCatalog: {}}}}\n";
    assert_worst(&service(""), Warning, "spec.sync.toCatalog");
    assert_worst(&(service("") + datacenter), Works, "is synced to the catalog as db-shop");
    assert_worst(&(service("consul.hashicorp.com/service-weight: x") + datacenter), Warning, "service-weight");
    let taken = service("consul.hashicorp.com/service-name: storefront") + datacenter + SHOP;
    assert_worst(&taken, Refused, "is a mesh service");
}

#[test]
fn malformed_objects_are_findings_and_errors_do_not_quote_files() {
    for odd in ["metadata: 5", "metadata: {name: a}, spec: 5", "spec: {template: {spec: {volumes: [5]}}}", "items: 5"] {
        for kind in ["apps/v1, kind: Deployment", "lictor.dev/v1alpha1, kind: ConsulACLToken", "v1, kind: Pod"] {
            let Report { findings, unaffected, .. } = report(&format!("{{apiVersion: {kind}, {odd}}}"));
            assert!(findings.len() + unaffected == 1 && findings.iter().all(|it| it.result == Refused), "{findings:?}");
        }
    }
    let findings = report("kind: Secret\npassword: hunter2\n  broken: [\n").findings;
    assert!(findings[0].result == Refused && !findings[0].messages[0].contains("hunter2"), "{findings:?}");
}
