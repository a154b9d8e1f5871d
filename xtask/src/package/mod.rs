//! `cargo xtask package`: the image, the chart, the install manifest and the binary tarball.
//!
//! Invariants
//! - The same binary, root certificates and chart produce byte-identical archives.
//! - No container engine is required.

mod archive;
mod binary;
mod chart;
mod oci;
mod pgo;
pub(crate) mod quickstart;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use clap::Args;

use self::archive::Archive;
pub(crate) use self::archive::sha256;
use self::binary::Cross;
use self::oci::{Contents, Layer, Reference};
use self::pgo::Profile;
use crate::workspace::Workspace;
use crate::{install, process};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const PROFILE: &str = pgo::PROFILE;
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
    /// The Cargo profile to build with. `image` compiles twice, with a training between; `release` compiles once.
    #[arg(long, default_value = PROFILE)]
    profile: String,
    /// Packages this statically linked binary instead of building one. Repeat it for another architecture; the first
    /// must run on this machine.
    #[arg(long, value_name = "PATH", conflicts_with = "profile")]
    binary: Vec<PathBuf>,
    /// Builds only this machine's architecture, even if a cross toolchain is installed.
    #[arg(long, conflicts_with = "binary")]
    native_only: bool,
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
            binary: Vec::new(),
            native_only: true,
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
    let paths = binaries(workspace, options)?;
    let executables = executables(&paths)?;
    let native = stem(executables[0].0);

    let mut files = images(&reference, &executables, &roots)?;
    for (architecture, executable) in executables {
        let stem = stem(architecture);
        files.push((format!("{stem}.tar.gz"), tarball(workspace, &paths[0], executable)?.below(&stem).to_tar_gz()?));
    }
    files.push((format!("lictor-{VERSION}.tgz"), chart::archive(workspace)?));
    files.push((format!("lictor-{VERSION}.yaml"), manifest.into_bytes()));
    let sums: String = files.iter().map(|(name, bytes)| format!("{}  {name}\n", archive::sha256(bytes))).collect();
    fs::create_dir_all(directory).with_context(|| format!("failed to create {}", directory.display()))?;
    for (name, bytes) in files.into_iter().chain([("SHA256SUMS".into(), sums.into_bytes())]) {
        let path = directory.join(name);
        fs::write(&path, &bytes).with_context(|| format!("failed to write {}", path.display()))?;
        println!("    {:>10} bytes  {}", bytes.len(), path.display());
    }
    let path = |extension: &str| directory.join(format!("{native}.{extension}"));
    Ok(Artifacts { image: path("oci.tar"), tarball: path("tar.gz") })
}

/// Builds the binary that [`write()`] packages by default, and `lictor-bench`. Returns their paths.
pub(crate) fn native_binary_and_bench(workspace: &Workspace) -> Result<(PathBuf, PathBuf)> {
    let counts = prepare(workspace, PROFILE)?;
    let lictor = binary::build(workspace, PROFILE, counts.as_ref(), None)?;
    Ok((lictor, binary::build_bench(workspace, PROFILE, counts.as_ref())?))
}

/// Installs the compilers, and trains if `profile` is the one that needs counts.
fn prepare(workspace: &Workspace, profile: &str) -> Result<Option<Profile>> {
    install::c_toolchain()?;
    if profile == pgo::PROFILE { Profile::of(workspace).map(Some) } else { Ok(None) }
}

/// Returns the binaries to package, the one for this machine first.
fn binaries(workspace: &Workspace, options: &PackageOptions) -> Result<Vec<PathBuf>> {
    if !options.binary.is_empty() {
        return options.binary.iter().map(|path| Ok(std::path::absolute(path)?)).collect();
    }

    let cross = if options.native_only { None } else { Cross::detect(workspace)? };
    let counts = prepare(workspace, &options.profile)?;

    let mut paths = vec![binary::build(workspace, &options.profile, counts.as_ref(), None)?];
    if let Some(cross) = &cross {
        // The counts match no symbol of another architecture.
        paths.push(binary::build(workspace, &options.profile, None, Some(cross))?);
    }
    Ok(paths)
}

/// Reads the binaries, and returns each with its architecture.
fn executables(paths: &[PathBuf]) -> Result<Vec<(&'static str, Vec<u8>)>> {
    let mut executables: Vec<(&str, Vec<u8>)> = Vec::new();
    for path in paths {
        let bytes = read(path)?;
        let architecture =
            binary::static_architecture(&bytes).with_context(|| format!("failed to package {}", path.display()))?;
        let is_first = executables.iter().all(|(other, _)| *other != architecture);
        ensure!(is_first, "{} is a second binary for {architecture}; pass one per architecture", path.display());
        executables.push((architecture, bytes));
    }
    Ok(executables)
}

/// Returns the image of each architecture and, if there are several, their index, by file name.
fn images(reference: &Reference, executables: &[(&str, Vec<u8>)], roots: &[u8]) -> Result<Vec<(String, Vec<u8>)>> {
    let contents = |binary: &[u8]| Contents { name: "lictor", binary: binary.to_vec(), roots: Some(roots.to_vec()) };
    let mut files = Vec::new();
    for (architecture, binary) in executables {
        let image = oci::image(reference, architecture, contents(binary), Layer::Gzip)?;
        files.push((format!("{}.oci.tar", stem(architecture)), image));
    }
    if executables.len() > 1 {
        let all = executables.iter().map(|(architecture, binary)| (*architecture, contents(binary))).collect();
        files.push((format!("lictor-{VERSION}.oci.tar"), oci::index(reference, all)?));
    }
    Ok(files)
}

fn stem(architecture: &str) -> String {
    format!("lictor-{VERSION}-linux-{architecture}")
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

/// Lays out the tarball like an installation prefix. `binary` generates the man pages and completions.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_architectures_add_an_index_and_one_twice_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let [amd64, arm64] = [62, 183].map(|machine: u8| {
            let (mut bytes, path) = (binary::tests::elf(1), directory.path().join(machine.to_string()));
            bytes[18] = machine;
            fs::write(&path, bytes).unwrap();
            path
        });
        let names = |paths: &[PathBuf]| {
            let files = images(&Reference::new(REPOSITORY, VERSION)?, &executables(paths)?, b"PEM")?;
            anyhow::Ok(files.iter().map(|(name, _)| name.replace(VERSION, "V")).collect::<Vec<_>>())
        };
        assert_eq!(names(std::slice::from_ref(&arm64)).unwrap(), ["lictor-V-linux-arm64.oci.tar"]);
        let expected = ["lictor-V-linux-amd64.oci.tar", "lictor-V-linux-arm64.oci.tar", "lictor-V.oci.tar"];
        assert_eq!(names(&[amd64.clone(), arm64]).unwrap(), expected);
        assert!(names(&[amd64.clone(), amd64]).unwrap_err().to_string().contains("second binary for amd64"));
    }
}
