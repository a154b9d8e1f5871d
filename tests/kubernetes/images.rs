//! The container images under test: built from local binaries, or imported from the archive of `cargo xtask package`.

use std::{env, fs, process::Command};

use lictor_tests::{released::Release, tools};

use crate::{
    Fixture,
    harness::{Harness, Outcome, parse},
    manifests::SAMPLE_IMAGE,
    seconds,
};

/// The name of the image that the test builds from `LICTOR_BINARY`.
const DEV_IMAGE: &str = "ci.local/lictor:dev";
/// The annotation that containerd names an imported image after.
const NAME_ANNOTATION: &str = "io.containerd.image.name";

/// The image that the operator, the servers and the sidecars run.
pub(crate) struct LictorImage {
    /// `repository:tag`.
    pub(crate) name: String,
    /// The OCI archive that holds it; `None` if the test builds the image.
    archive: Option<String>,
}

impl LictorImage {
    /// The image in `LICTOR_IMAGE_ARCHIVE` if that is set, otherwise the one that [`build`] makes.
    pub(crate) fn from_env() -> Outcome<Self> {
        let Ok(archive) = env::var("LICTOR_IMAGE_ARCHIVE") else {
            return Ok(Self { name: DEV_IMAGE.to_owned(), archive: None });
        };
        let mut extract = Command::new("tar");
        extract.args(["-xOf", archive.as_str(), "--no-anchored", "index.json"]);
        let index = parse(&tools::captured(&mut extract, seconds(30))?)?;
        let name = index["manifests"][0]["annotations"][NAME_ANNOTATION].as_str();
        let name = name.ok_or_else(|| format!("index.json of {archive} has no annotation {NAME_ANNOTATION}"))?;
        Ok(Self { name: name.to_owned(), archive: Some(archive) })
    }

    /// Whether `cargo xtask package` has built it, and so optimised it.
    pub(crate) fn is_packaged(&self) -> bool {
        self.archive.is_some()
    }

    /// The argument of `helm --set` that selects this image.
    pub(crate) fn helm_values(&self) -> Outcome<String> {
        let (repository, tag) = self.name.rsplit_once(':').ok_or_else(|| format!("image {} has no tag", self.name))?;
        Ok(format!("image.repository={repository},image.tag={tag}"))
    }
}

/// Builds the images; the cluster's running nodes load them at once, and the others when they start.
pub(crate) fn build(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    if LictorImage::from_env()?.archive.is_none() {
        build_image(harness, "image", DEV_IMAGE, &binary("LICTOR_BINARY")?, "/lictor")?;
    }
    build_image(harness, "image", SAMPLE_IMAGE, &binary("SAMPLE_BINARY")?, "/sample")
}

/// Loads an image of the sample whose `USER` is `user` into the running nodes.
pub(crate) fn load_sample_with_user(harness: &Harness, user: &str) -> Outcome<String> {
    let (name, file) = (format!("ci.local/sample:user-{user}"), format!("{}=/sample", binary("SAMPLE_BINARY")?));
    harness.script(seconds(60), &["image-once", &name, "--user", user, "--entrypoint", "/sample", &file])?;
    Ok(name)
}

/// Loads an image of another `lictor` binary into the running nodes only.
pub(crate) fn load_once(harness: &Harness, image: &str, binary: &str) -> Outcome {
    build_image(harness, "image-once", image, binary, "/lictor")
}

/// Loads an image of an earlier release into the running nodes.
pub(crate) fn load_release(harness: &Harness, release: Release) -> Outcome<LictorImage> {
    let name = format!("ci.local/lictor:release-{}", release.version);
    load_once(harness, &name, &binary(release.variable)?)?;
    Ok(LictorImage { name, archive: None })
}

/// Imports the archive, if there is one, into the running cluster and checks that every node has both images.
pub(crate) fn load(harness: &Harness) -> Outcome {
    let LictorImage { name, archive } = LictorImage::from_env()?;
    if let Some(archive) = archive {
        harness.script(seconds(60), &["load", &archive])?;
        harness.log(&format!("summary: testing the packaged image {name}"));
    }
    for node in harness.node_names() {
        let loaded = harness.containerd(&node, &["images", "list", "--quiet"])?;
        for image in [name.as_str(), SAMPLE_IMAGE] {
            if !loaded.lines().any(|line| line == image) {
                return Err(format!("node {node} has not loaded {image}; it has:\n{loaded}"));
            }
        }
    }
    Ok(())
}

/// The path of a binary under test.
pub(crate) fn binary(variable: &str) -> Outcome<String> {
    env::var(variable).map_err(|_| format!("{variable} is not set: it names a binary under test"))
}

/// `kube image` adds the loader and the shared libraries of a dynamically linked binary.
fn build_image(harness: &Harness, command: &str, image: &str, binary: &str, entrypoint: &str) -> Outcome {
    let stripped = harness.scratch(entrypoint.trim_start_matches('/'))?.display().to_string();
    // Without debug information the image is a fifth of the size, and backtraces still have names.
    tools::captured(Command::new("strip").args(["--strip-debug", "-o", stripped.as_str(), binary]), seconds(30))?;
    let file = format!("{stripped}={entrypoint}");
    let arguments = [command, image, "--user", "65532", "--entrypoint", entrypoint, &file];
    harness.log(harness.script(seconds(60), &arguments)?.trim());
    fs::remove_file(&stripped).map_err(|error| format!("cannot remove {stripped}: {error}"))
}
