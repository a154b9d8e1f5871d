//! `cargo xtask package`: the image, the chart, the install manifest and the binary tarball.
//!
//! Invariants
//! - The same binary, root certificates and chart produce byte-identical archives.
//! - No container engine is required.

mod archive;
mod binary;
mod chart;
mod oci;
pub(crate) mod quickstart;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use clap::Args;

use self::archive::Archive;
use self::oci::{Contents, Layer, Reference};
use crate::process;
use crate::workspace::Workspace;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const PROFILE: &str = "release";
const REPOSITORY: &str = "lictor";
/// Mozilla's roots on Debian and Alpine. Unlike the system bundle, they exclude the build machine's private CAs.
const MOZILLA_ROOTS: &str = "/usr/share/ca-certificates/mozilla";
/// Each shell, and where it looks for completions below an installation prefix.
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "share/bash-completion/completions/lictor"),
    ("fish", "share/fish/vendor_completions.d/lictor.fish"),
    ("zsh", "share/zsh/site-functions/_lictor"),
];

/// The options of `cargo xtask package`.
#[derive(Args)]
pub(crate) struct PackageOptions {
    /// The Cargo profile to build with.
    #[arg(long, default_value = PROFILE)]
    profile: String,
    /// Packages this statically linked binary instead of building one.
    #[arg(long, value_name = "PATH", conflicts_with = "profile")]
    binary: Option<PathBuf>,
    /// The repository of the image, with its registry; the install manifest uses it too.
    #[arg(long, default_value = REPOSITORY)]
    image_repository: String,
    /// The tag of the image.
    #[arg(long, default_value = VERSION)]
    image_tag: String,
    /// A PEM file with the image's root certificates [default: Mozilla's, from the ca-certificates package].
    #[arg(long, value_name = "PATH")]
    ca_bundle: Option<PathBuf>,
}

/// The paths of the artifacts that tests use.
pub(crate) struct Artifacts {
    pub(crate) image: PathBuf,
    pub(crate) tarball: PathBuf,
}

impl Default for PackageOptions {
    fn default() -> Self {
        Self {
            profile: PROFILE.into(),
            binary: None,
            image_repository: REPOSITORY.into(),
            image_tag: VERSION.into(),
            ca_bundle: None,
        }
    }
}

/// Writes all artifacts and their `SHA256SUMS` to `directory`.
pub(crate) fn write(workspace: &Workspace, options: &PackageOptions, directory: &Path) -> Result<Artifacts> {
    // Everything that can fail quickly comes before the build, which takes minutes.
    let reference = Reference::new(&options.image_repository, &options.image_tag)?;
    let roots = root_certificates(options.ca_bundle.as_deref())?;
    let manifest = chart::install_manifest(workspace, &reference)?;
    let path = match &options.binary {
        Some(path) => std::path::absolute(path)?,
        None => binary::build(workspace, &options.profile)?,
    };
    let executable = read(&path)?;
    let architecture =
        binary::static_architecture(&executable).with_context(|| format!("failed to package {}", path.display()))?;

    let stem = format!("lictor-{VERSION}-linux-{architecture}");
    let (image_name, tarball_name) = (format!("{stem}.oci.tar"), format!("{stem}.tar.gz"));
    let contents = Contents { name: "lictor", binary: executable.clone(), roots: Some(roots) };
    let files = [
        (image_name.clone(), oci::image(&reference, architecture, contents, Layer::Gzip)?),
        (tarball_name.clone(), tarball(workspace, &path, executable)?.below(&stem).to_tar_gz()?),
        (format!("lictor-{VERSION}.tgz"), chart::archive(workspace)?),
        (format!("lictor-{VERSION}.yaml"), manifest.into_bytes()),
    ];
    let sums: String = files.iter().map(|(name, bytes)| format!("{}  {name}\n", archive::sha256(bytes))).collect();
    fs::create_dir_all(directory).with_context(|| format!("failed to create {}", directory.display()))?;
    for (name, bytes) in files.into_iter().chain([("SHA256SUMS".into(), sums.into_bytes())]) {
        let path = directory.join(name);
        fs::write(&path, &bytes).with_context(|| format!("failed to write {}", path.display()))?;
        println!("    {:>10} bytes  {}", bytes.len(), path.display());
    }
    Ok(Artifacts { image: directory.join(image_name), tarball: directory.join(tarball_name) })
}

fn root_certificates(bundle: Option<&Path>) -> Result<Vec<u8>> {
    let files = match bundle {
        Some(path) => vec![path.to_owned()],
        None => list(Path::new(MOZILLA_ROOTS))
            .context("found no root certificates; install ca-certificates or pass --ca-bundle")?,
    };
    let pem = files.iter().map(|path| read(path)).collect::<Result<Vec<_>>>()?.concat();
    let has_certificate = String::from_utf8_lossy(&pem).contains("-----BEGIN CERTIFICATE-----");
    ensure!(has_certificate, "{} holds no PEM certificate", bundle.unwrap_or(Path::new(MOZILLA_ROOTS)).display());
    Ok(pem)
}

/// Lays out the tarball like an installation prefix. The binary generates its own man pages and completions.
fn tarball(workspace: &Workspace, binary: &Path, executable: Vec<u8>) -> Result<Archive> {
    let mut archive = Archive::default();
    archive.executable("bin/lictor", executable);
    archive.symlink("bin/kubectl-lictor", "lictor");
    archive.file("share/doc/lictor/LICENSE", read(&workspace.root.join("LICENSE"))?);
    for (shell, path) in COMPLETIONS {
        archive.file(path, process::stdout(Command::new(binary).args(["completion", shell]))?.into_bytes());
    }
    let pages = workspace.cache.join(format!("man-{}", std::process::id()));
    process::stdout(Command::new(binary).arg("man").arg(&pages))?;
    archive.tree("share/man/man1", &pages)?;
    fs::remove_dir_all(pages)?;
    Ok(archive)
}

fn read(path: &Path) -> Result<Vec<u8>> {
    fs::read(path).with_context(|| format!("failed to read {}", path.display()))
}

/// Returns the entries of a directory, sorted.
fn list(directory: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(directory).with_context(|| format!("failed to list {}", directory.display()))?;
    let mut paths = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}
