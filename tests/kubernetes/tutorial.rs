//! Runs the commands of the Kubernetes tutorial with bash, and compares their output with the page.
//!
//! In a `console` block, a line that starts with `$ ` is a command and the lines below it are its output. The test
//! adds Lictor's image name to `helm install` and the plugin to `PATH`, takes the CRDs of Gateway API from its Go module,
//! moves files from `/tmp` to its scratch directory, and skips the commands that build and load the images.

use std::{fs, time::Duration};

use crate::{
    Fixture,
    conformance::upstream,
    harness::{CONTROL_PLANE_NODE, Harness, Outcome, repository},
    images::LictorImage,
    plugin, seconds,
};

const PAGE: &str = "docs/tutorials/kubernetes.md";
const MANIFEST_DIRECTORY: &str = "examples/shop/";
const MANIFESTS: [&str; 4] = ["values.yaml", "shop.yaml", "gateway-values.yaml", "gateway.yaml"];
/// The cluster has no route to this file.
const GATEWAY_API_CRDS: &str =
    "https://github.com/kubernetes-sigs/gateway-api/releases/download/v1.6.1/standard-install.yaml";
/// The harness provides the cluster and the images.
const SKIPPED: [&str; 2] = ["cargo ", "kind "];
/// Commands that contain one of these only read, so they are retried while a change propagates.
const RETRIED: [&str; 4] = [" get ", " lictor stat", " lictor edges", "curl "];
/// Matches any text in the expected output.
const WILDCARD: &str = "...";
/// Longer than the `--timeout` of the page's `kubectl wait` commands.
const COMMAND_TIMEOUT: Duration = seconds(130);
const RETRY_TIMEOUT: Duration = seconds(20);

/// A command and the output that the page shows for it.
struct Step {
    command: String,
    output: String,
}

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

/// The README's quickstart may only repeat steps of the tutorial, in order, so that this test covers it too.
fn check_quickstart(tutorial: &[Step]) -> Outcome {
    let readme = read("README.md")?;
    let section = readme.split("\n## ").find(|section| section.starts_with("Kubernetes quickstart"));
    let mut remaining = tutorial.iter();
    for step in steps(section.ok_or("README.md has no section \"Kubernetes quickstart\"")?) {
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

fn steps(markdown: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    for line in code_blocks(markdown, "console").into_iter().flat_map(str::lines) {
        if let Some(command) = line.strip_prefix("$ ") {
            steps.push(Step { command: command.to_owned(), output: String::new() });
        } else if let Some(step) = steps.last_mut() {
            step.output.push_str(line);
            step.output.push('\n');
        }
    }
    steps
}

/// Returns the content of each fenced block in this language.
pub(crate) fn code_blocks<'a>(markdown: &'a str, language: &str) -> Vec<&'a str> {
    let blocks = markdown.split("```").skip(1).step_by(2);
    blocks.filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n')).collect()
}

/// Compares the entire output. Runs of whitespace are equal, because column widths vary.
fn output_matches(expected: &str, actual: &str) -> bool {
    let normalize = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let (expected, actual) = (normalize(expected), normalize(actual));
    let mut literals = expected.split(WILDCARD);
    let Some(rest) = actual.strip_prefix(literals.next().unwrap_or_default()) else { return false };
    let mut literals: Vec<&str> = literals.collect();
    let Some(last) = literals.pop() else { return rest.is_empty() };
    let rest = literals.into_iter().try_fold(rest, |rest, literal| rest.split_once(literal).map(|(_, after)| after));
    rest.is_some_and(|rest| rest.ends_with(last))
}
