//! Builds the suite and its images, and finds the standard's CRDs, at the versions that `go/` pins.

use std::{fs, path::PathBuf, process::Command};

use lictor_tests::tools;

use crate::{
    harness::{Harness, Outcome, cache, parse, repository},
    seconds,
};

const MODULE: &str = "sigs.k8s.io/gateway-api";
/// The tags of `echo-basic` in the suite's manifests. The one in the module serves them all.
const BACKEND_TAGS: [&str; 3] = ["v1.5.1", "v1.6.0-dev.2", "v1.6.0-dev.3"];
const BACKEND_IMAGE: &str = "registry.k8s.io/gateway-api/echo-basic";
const MESH_IMAGE: &str = "registry.k8s.io/gateway-api/echo-advanced:v1.5.1";
/// The set-up waits for its pod, but only the tests of UDPRoute call it.
const COREDNS_IMAGE: &str = "registry.k8s.io/coredns/coredns:v1.12.2";
/// Unoptimised code compiles faster. The standard library keeps the flags of `kube build`, to share its cache.
const FLAGS: [&str; 6] = [
    "-mod=readonly",
    "-trimpath",
    "-buildvcs=false",
    "-gcflags=all=-N -l -dwarf=false",
    "-gcflags=std=",
    "-ldflags=-s -w",
];

/// Returns the directory with the CRDs of a channel: `standard` or `experimental`.
pub(crate) fn crds(channel: &str) -> Outcome<String> {
    let output = tools::captured(go("suite").args(["mod", "download", "-json", MODULE]), seconds(300))?;
    let module = parse(&output[output.find('{').unwrap_or_default()..])?;
    let directory = module["Dir"].as_str().ok_or_else(|| format!("`go mod download` printed {output}"))?;
    Ok(format!("{directory}/config/crd/{channel}"))
}

/// Returns the path of the suite's executable.
pub(super) fn suite() -> Outcome<String> {
    build("suite", &["test", "-c", "-vet=off"], &format!("{MODULE}/conformance"))
}

/// Loads what the gateway profiles run into the running nodes.
pub(super) fn load_backend_images(harness: &Harness) -> Outcome {
    let echo = build("suite", &["build"], &format!("{MODULE}/conformance/echo-basic"))?;
    let image = |tag: &str| format!("{BACKEND_IMAGE}:{tag}");
    let [first, others @ ..] = BACKEND_TAGS.map(image);
    load(harness, &first, "/echo-basic", &[format!("{echo}=/echo-basic")])?;
    for node in harness.node_names() {
        harness.containerd(&node, &["images", "tag", "--force", &first, &others[0], &others[1]])?;
    }
    let pause = harness.run(seconds(10), &["sh", "-c", "command -v pause"])?;
    load(harness, COREDNS_IMAGE, "/pause", &[format!("{}=/pause", pause.trim())])
}

/// Loads what the mesh profiles run: Istio's echo server, and the client that the tests execute in its pods.
pub(super) fn load_mesh_image(harness: &Harness) -> Outcome {
    let mut files = Vec::new();
    for name in ["server", "client"] {
        let binary = build("echo", &["build"], &format!("istio.io/istio/pkg/test/echo/cmd/{name}"))?;
        files.push(format!("{binary}=/usr/local/bin/{name}"));
    }
    let (certificate, key) = harness.self_signed_certificate("echo", "echo")?;
    files.extend([format!("{certificate}=/cert.crt"), format!("{key}=/cert.key")]);
    load(harness, MESH_IMAGE, "/usr/local/bin/server", &files)
}

fn load(harness: &Harness, image: &str, entrypoint: &str, files: &[String]) -> Outcome {
    let mut arguments = vec!["image-once", image, "--user", "65532", "--entrypoint", entrypoint];
    arguments.extend(files.iter().map(String::as_str));
    harness.script(seconds(90), &arguments).map(drop)
}

/// Builds `package` in `go/MODULE`, unless the cache has it from the same pins. Go's own cache may be gone by then.
fn build(module: &str, command: &[&str], package: &str) -> Outcome<String> {
    let binary = cache().join("conformance").join(package.rsplit('/').next().unwrap_or(package));
    let (stamp, pins) = (binary.with_extension("stamp"), directory(module).join("go.mod"));
    let pins = fs::read(&pins).map_err(|error| format!("cannot read {}: {error}", pins.display()))?;
    if !binary.exists() || !fs::read(&stamp).is_ok_and(|built| built == pins) {
        tools::captured(go(module).args(command).args(FLAGS).arg("-o").arg(&binary).arg(package), seconds(900))?;
        fs::write(&stamp, pins).map_err(|error| format!("cannot write {}: {error}", stamp.display()))?;
    }
    Ok(binary.display().to_string())
}

fn go(module: &str) -> Command {
    let mut go = Command::new("go");
    go.current_dir(directory(module)).envs([("CGO_ENABLED", "0"), ("GOWORK", "off")]);
    go
}

fn directory(module: &str) -> PathBuf {
    repository().join("tests/kubernetes/conformance/go").join(module)
}
