//! Runs the commands of the Kubernetes tutorial with bash, and compares their output with the page.
//!
//! [`lictor_tests::manual`] describes how a `console` block shows a command and its output. The test
//! adds Lictor's image name to `helm install` and the plugin to `PATH`, takes the CRDs of Gateway API from its Go module,
//! moves files from `/tmp` to its scratch directory, and skips the commands that build and load the images.

use std::{fs, time::Duration};

use lictor_tests::manual::{Step, code_blocks, output_matches, steps};

use crate::{
    Fixture,
    conformance::upstream,
    harness::{CONTROL_PLANE_NODE, Harness, Outcome, repository},
    images::LictorImage,
    manifests::SYSTEM,
    plugin, seconds,
};

const PAGE: &str = "docs/manual/tutorial.md";
const MANIFEST_DIRECTORY: &str = "examples/shop/";
const MANIFESTS: [&str; 3] = ["shop.yaml", "gateway-values.yaml", "gateway.yaml"];
/// The cluster has no route to this file.
const GATEWAY_API_CRDS: &str =
    "https://github.com/kubernetes-sigs/gateway-api/releases/download/v1.6.1/standard-install.yaml";
/// The harness provides the cluster and the images.
const SKIPPED: [&str; 2] = ["cargo ", "kind "];
/// Commands that contain one of these only read, so they are retried while a change propagates.
const RETRIED: [&str; 4] = [" get ", " lictor stat", " lictor edges", "curl "];
/// Longer than the `--timeout` of the page's `kubectl wait` commands.
const COMMAND_TIMEOUT: Duration = seconds(130);
const RETRY_TIMEOUT: Duration = seconds(20);

pub(crate) fn commands_print_the_documented_output(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let page = read(PAGE)?;
    let tutorial = steps(&page);
    check_quickstart(&tutorial)?;
    check_excerpts(&page)?;
    let image = LictorImage::from_env()?.helm_values()?;
    let (crds, scratch) = (upstream::crds("standard")?, harness.scratch("")?.display().to_string());

    let (mut count, mut background) = (0, Vec::new());
    for Step { command, output } in &tutorial {
        if SKIPPED.iter().any(|binary| command.starts_with(binary)) {
            continue;
        }
        harness.log(&format!("$ {command}"));
        let mut command = command.replace("/tmp/", &scratch).replace(GATEWAY_API_CRDS, &crds);
        if command.starts_with("helm install ") {
            command = format!("{command} --set {image}");
        }
        match command.strip_suffix(" &") {
            Some(job) => background.push(harness.start(CONTROL_PLANE_NODE, COMMAND_TIMEOUT, &["bash", "-c", job])?),
            None => run(harness, &command, output)?,
        }
        count += 1;
    }
    if count == 0 {
        return Err(format!("{PAGE} has no commands"));
    }
    harness.log(&format!("summary: ran {count} commands of {PAGE}"));
    Ok(())
}

/// Helm would otherwise remove the profile from the tutorial's datacenter.
pub(crate) fn upgrade_without_create_is_rejected(Fixture { harness, .. }: &Fixture) -> Outcome {
    let chart = repository().join("charts/lictor").display().to_string();
    let upgrade = |values: &str| {
        let command = ["helm", "upgrade", "lictor", &chart, "-n", SYSTEM, "--dry-run=server", "--set", values];
        harness.run(seconds(30), &command)
    };

    upgrade("datacenter.create=true")?;
    upgrade("datacenter.name=dc1,datacenter.spec.profile=Kubernetes,datacenter.spec.inject.namespaces={shop}")?;

    for values in ["datacenter.name=dc1", "datacenter.name=dc1,datacenter.spec.profile=Kubernetes"] {
        match upgrade(values) {
            Err(error) if error.contains("was made with datacenter.create=true") => {}
            other => return Err(format!("an upgrade with {values} was not rejected: {other:?}")),
        }
    }
    Ok(())
}

/// The README's quickstart may only repeat steps of the tutorial, in order, so that this test covers it too.
fn check_quickstart(tutorial: &[Step]) -> Outcome {
    let readme = read("README.md")?;
    let section = readme.split("\n## ").find(|section| section.starts_with("On Kubernetes"));
    let mut remaining = tutorial.iter();
    for step in steps(section.ok_or("README.md has no section \"On Kubernetes\"")?) {
        let has_same_output = |other: &Step| step.output.is_empty() || step.output == other.output;
        if !remaining.any(|other| other.command == step.command && has_same_output(other)) {
            return Err(format!("the quickstart in README.md differs from {PAGE} at `{}`", step.command));
        }
    }
    Ok(())
}

/// Fails if a YAML block of the page is not an excerpt of the example.
fn check_excerpts(page: &str) -> Outcome {
    let originals: String =
        MANIFESTS.iter().map(|name| read(&format!("{MANIFEST_DIRECTORY}{name}"))).collect::<Outcome<_>>()?;
    match code_blocks(page, "yaml").into_iter().find(|block| !originals.contains(block)) {
        Some(block) => Err(format!("{PAGE} shows YAML that is not in {MANIFEST_DIRECTORY}:\n{block}")),
        None => Ok(()),
    }
}

/// Checks a command's output if the page shows any, and its exit status otherwise.
fn run(harness: &Harness, command: &str, expected: &str) -> Outcome {
    let path = plugin::path_export(harness)?;
    let script = format!("exec 2>&1\nset -e -o pipefail\n{path}cd '{}'\n{command}", repository().display());
    let once = || {
        let result = harness.try_run(COMMAND_TIMEOUT, &["bash", "-c", script.as_str()])?;
        let passed = if expected.is_empty() { result.success } else { output_matches(expected, &result.out) };
        if passed {
            return Ok(());
        }
        Err(format!("`{command}` printed:\n{}{}\n{PAGE} shows:\n{expected}", result.out, result.err))
    };
    let is_retried = RETRIED.iter().any(|words| command.contains(words));
    if is_retried { harness.eventually("the documented output", RETRY_TIMEOUT, once) } else { once() }
}

pub(crate) fn read(path: &str) -> Outcome<String> {
    fs::read_to_string(repository().join(path)).map_err(|error| format!("failed to read {path}: {error}"))
}
