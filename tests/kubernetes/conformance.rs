//! Runs the unmodified conformance suite of Gateway API against the class `lictor` and the sidecars.
//!
//! The suite labels all of its namespaces alike. The chart's `injector.excludedNamespaces` keeps the gateways' backends
//! outside the mesh, so that one run, and one report, covers the gateway and the mesh profiles.

mod output;
pub(crate) mod upstream;

use std::{env, fs};

use lictor_gateway_api::MESH_FEATURES;
use serde_json::{Value, json};

use crate::{
    Fixture, applications,
    harness::{Harness, Outcome, repository},
    images::LictorImage,
    install::{self, RELEASE},
    manifests::{self, DATACENTER, SYSTEM},
    seconds,
};
use output::Results;

const REPORT: &str = "docs/reference/gateway-api-report.yaml";
/// The name of the chart's GatewayClass, and of its GatewayParameters.
const CLASS: &str = "lictor";
/// Names the tests to run, with commas between them.
const TESTS_VARIABLE: &str = "LICTOR_CONFORMANCE_TESTS";
/// Further flags of the suite, with spaces between them.
const FLAGS_VARIABLE: &str = "LICTOR_CONFORMANCE_FLAGS";

const GATEWAY_PROFILES: &str = "GATEWAY-HTTP,GATEWAY-GRPC,GATEWAY-TLS,GATEWAY-TCP";
const MESH_PROFILES: &str = "MESH-HTTP,MESH-GRPC";
/// The namespaces of the suite's Gateways and their backends.
const NAMESPACES: [&str; 3] =
    ["gateway-conformance-infra", "gateway-conformance-app-backend", "gateway-conformance-web-backend"];
/// The tests that run on the tutorial's cluster. They use the base Gateways, so none waits for a new pod.
const SELECTION: [&str; 12] = [
    "GRPCExactMethodMatching",
    "HTTPRouteCrossNamespace",
    "HTTPRouteHTTPSListener",
    "HTTPRouteHeaderMatching",
    "HTTPRouteInvalidCrossNamespaceBackendRef",
    "HTTPRouteMatching",
    "HTTPRouteObservedGenerationBump",
    "HTTPRoutePathMatchOrder",
    "HTTPRouteRedirectHostAndStatus",
    "HTTPRouteReferenceGrant",
    "HTTPRouteRequestHeaderModifier",
    "HTTPRouteRewritePath",
];
/// A free address of the nodes' network, for the test of static addresses.
const USABLE_ADDRESS: &str = "10.240.0.200";
/// A multicast address, which no Service can have. Nothing dials it.
const UNUSABLE_ADDRESS: &str = "224.0.0.1";

/// One run of the suite.
struct Run<'a> {
    /// Names its log.
    name: &'a str,
    /// Empty runs all.
    tests: Vec<String>,
    has_mesh: bool,
    /// Whether the suite's namespaces request sidecars.
    is_labelled: bool,
    flags: Vec<String>,
}

/// Installs the standard's CRDs, the chart, and a datacenter that allows every call: the suite writes no intentions.
pub(crate) fn start(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    harness.kubectl(&["apply", "--server-side", "-k", &upstream::crds("experimental")?])?;
    let values = json!({
        "replicas": 1,
        "injector": {"excludedNamespaces": NAMESPACES},
        "gateways": {
            "enabled": true,
            // The cluster has no load balancers, so a static address becomes an external IP of the Service.
            "allowExternalIPs": true,
            "class": {"parameters": {"replicas": 1, "service": {"type": "ClusterIP"}}},
        },
    });
    install::chart_with(fixture, &["-f", &harness.write("values.json", &values.to_string())?])?;
    let spec = json!({
        "profile": "Kubernetes",
        "acl": {"defaultIntention": "allow"},
        "inject": {"namespaceSelector": {}, "redirect": "CNI"},
    });
    applications::create_datacenter(harness, SYSTEM, DATACENTER, spec).map(drop)
}

/// Builds the suite and loads its images.
pub(crate) fn build(fixture: &Fixture) -> Outcome {
    upstream::suite()?;
    upstream::load_backend_images(&fixture.harness)?;
    upstream::load_mesh_image(&fixture.harness)
}

/// Writes the report, unless a variable has changed the run.
pub(crate) fn all_profiles_pass(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let mut run = Run::from_env("profiles", true);
    if !run.tests.is_empty() || !run.flags.is_empty() {
        return run.check(harness);
    }
    let report = harness.scratch("report.yaml")?;
    // The suite accepts no empty value. The project has no organization, URL or contact.
    run.flags.extend(["-project=lictor", "-organization=none", "-url=none", "-contact=none"].map(String::from));
    run.flags.push(format!("-version={}", env!("CARGO_PKG_VERSION")));
    run.flags.push(format!("-report-output={}", report.display()));
    // The report counts a parallel test as passed before it has run, so only that of a passed run is true.
    run.check(harness)?;
    let copied = fs::read(&report).and_then(|content| fs::write(repository().join(REPORT), content));
    copied.map_err(|error| format!("cannot copy {} to {REPORT}: {error}", report.display()))
}

/// Replaces the backends by pods with sidecars, so that the gateways reach them by mTLS.
pub(crate) fn gateway_profiles_pass_with_injected_backends(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let chart = repository().join("charts/lictor").display().to_string();
    let upgrade = ["helm", "upgrade", RELEASE, &chart, "-n", SYSTEM, "--reuse-values", "--wait"];
    harness.run(seconds(120), &[&upgrade[..], &["--set-json", "injector.excludedNamespaces=[]"]].concat())?;
    for namespace in NAMESPACES {
        let delete = ["kubectl", "delete", "deployments", "-n", namespace, "-l", "app", "--cascade=foreground"];
        harness.run(seconds(120), &delete)?;
    }
    Run::from_env("injected", false).check(harness)?;
    let pods = harness.kubectl_json(&["get", "pods", "-n", NAMESPACES[0], "-l", "app=infra-backend-v1"])?;
    if pods.to_string().contains("lictor-sidecar") { Ok(()) } else { Err("the backends got no sidecar".into()) }
}

/// Runs a few tests on the tutorial's cluster with its standard channel of CRDs.
pub(crate) fn selection_passes(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    upstream::load_backend_images(harness)?;
    let patch = |object: &str, spec: Value| {
        harness.kubectl(&["patch", object, "-n", SYSTEM, "--type=merge", "-p", &json!({"spec": spec}).to_string()])
    };
    patch(&format!("consuldatacenter/{DATACENTER}"), json!({"inject": {"namespaces": NAMESPACES}}))?;
    patch(&format!("gatewayparameters/{CLASS}"), json!({"replicas": 1}))?;
    // This datacenter denies by default, so the backends stay outside the mesh.
    let tests = SELECTION.map(String::from).into();
    Run { name: "selection", tests, has_mesh: false, is_labelled: false, flags: Vec::new() }.check(harness)
}

/// Replaces every pod that runs Lictor, so that a kept cluster runs the binary of the last `images` phase.
pub(crate) fn reload(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let image = format!("\"{}\"", LictorImage::from_env()?.name);
    let pods = harness.kubectl_json(&["get", "pods", "-A"])?;
    let pods = pods["items"].as_array().into_iter().flatten().filter(|pod| pod["spec"].to_string().contains(&image));
    let file = harness.write("pods.json", &manifests::list(pods.cloned()).to_string())?;
    harness.run(seconds(60), &["kubectl", "delete", "--ignore-not-found", "--grace-period=1", "-f", &file])?;
    harness.wait_for_rollouts(SYSTEM, &["deployment/lictor-operator"])?;
    harness.eventually("the server to be ready", seconds(120), || fixture.get_json("/v1/catalog/services").map(drop))
}

impl<'a> Run<'a> {
    fn from_env(name: &'a str, has_mesh: bool) -> Self {
        let list = |variable: &str, separator: char| -> Vec<String> {
            let value = env::var(variable).unwrap_or_default();
            value.split(separator).filter(|item| !item.is_empty()).map(String::from).collect()
        };
        let tests = list(TESTS_VARIABLE, ',');
        let has_mesh = has_mesh && (tests.is_empty() || tests.iter().any(|test| test.starts_with("Mesh")));
        Self { name, tests, has_mesh, is_labelled: true, flags: list(FLAGS_VARIABLE, ' ') }
    }

    /// Fails unless every chosen test has run and passed.
    fn check(&self, harness: &Harness) -> Outcome {
        let (log, suite) = (harness.write(&format!("conformance-{}.log", self.name), "")?, upstream::suite()?);
        let arguments = self.arguments(harness)?;
        let mut command = vec!["sh", "-c", r#"exec "$@" >"$0" 2>&1"#, &log, &suite];
        command.extend(arguments.iter().map(String::as_str));
        let has_passed = harness.try_run(seconds(3600), &command)?.success;
        let output = fs::read_to_string(&log).map_err(|error| format!("cannot read {log}: {error}"))?;
        let results = Results::parse(&output);
        if !has_passed {
            return Err(format!("{results}\n{}\n(all of it: {log})", results.explain(&output)));
        }
        results.require_complete(&self.tests, self.has_mesh)?;
        harness.log(&format!("summary: Gateway API conformance, {}: {results}", self.name));
        Ok(())
    }

    fn arguments(&self, harness: &Harness) -> Outcome<Vec<String>> {
        let (mut features, mut profiles) = (claimed_features(harness)?, GATEWAY_PROFILES.to_owned());
        if self.has_mesh {
            // A GatewayClass may not list these.
            features.extend(MESH_FEATURES.iter().copied().map(String::from));
            profiles = format!("{profiles},{MESH_PROFILES}");
        }
        let mut arguments = vec![
            "-test.v".to_owned(),
            "-test.parallel=4".to_owned(),
            "-cleanup-base-resources=false".to_owned(),
            format!("-gateway-class={CLASS}"),
            format!("-conformance-profiles={profiles}"),
            format!("-supported-features={}", features.join(",")),
            format!("-usable-address={USABLE_ADDRESS}"),
            format!("-unusable-address={UNUSABLE_ADDRESS}"),
        ];
        if self.is_labelled {
            arguments.push("-namespace-labels=lictor.dev/inject=enabled".to_owned());
        }
        // The executable also has the unit tests of the suite's own options.
        let chosen = if self.tests.is_empty() { String::new() } else { format!("/^({})$", self.tests.join("|")) };
        arguments.push(format!("-test.run=^TestConformance${chosen}"));
        Ok([arguments, self.flags.clone()].concat())
    }
}

/// The features in the status of the class.
fn claimed_features(harness: &Harness) -> Outcome<Vec<String>> {
    harness.eventually("the GatewayClass to list its features", seconds(60), || {
        let status = harness.kubectl_json(&["get", "gatewayclass", CLASS])?["status"].take();
        let features = status["supportedFeatures"].as_array().ok_or_else(|| format!("its status is {status}"))?;
        Ok(features.iter().filter_map(|feature| feature["name"].as_str().map(String::from)).collect())
    })
}
