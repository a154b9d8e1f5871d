//! Writes the container image as an OCI archive. The `Dockerfile` builds the same image; change both together.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::archive::{Archive, gzip, sha256};

/// The first path at which the agent looks for root certificates.
const CA_BUNDLE: &str = "etc/ssl/certs/ca-certificates.crt";
const USER: u64 = 65532;
/// The binary whose image stands in for Consul's.
const AGENT: &str = "lictor";
/// The default command of Consul's image.
const AGENT_COMMAND: [&str; 4] = ["agent", "-dev", "-client", "0.0.0.0"];
/// The ports that Consul's image exposes.
const AGENT_PORTS: [&str; 8] =
    ["8300/tcp", "8301/tcp", "8301/udp", "8302/tcp", "8302/udp", "8500/tcp", "8600/tcp", "8600/udp"];
const CREATED: &str = "1970-01-01T00:00:00Z";
const LAYER_TYPE: &str = "application/vnd.oci.image.layer.v1.tar";
const INDEX_TYPE: &str = "application/vnd.oci.image.index.v1+json";
const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";

/// A validated image name.
pub(super) struct Reference {
    pub(super) repository: String,
    pub(super) tag: String,
}

impl Reference {
    pub(super) fn new(repository: &str, tag: &str) -> Result<Self> {
        let is_component = |part: &str, allowed: fn(char) -> bool| {
            part.starts_with(|first: char| first.is_ascii_alphanumeric())
                && part.chars().all(|letter| allowed(letter) || letter.is_ascii_digit() || "._-".contains(letter))
        };
        let (registry, path) = split_registry(repository);
        ensure!(
            registry.is_none_or(|host| is_component(host, |letter| letter.is_ascii_alphabetic() || letter == ':'))
                && path.split('/').all(|part| is_component(part, |letter| letter.is_ascii_lowercase())),
            "invalid image repository {repository:?}: expected [REGISTRY/]NAME in lower case, without a tag"
        );
        ensure!(
            tag.len() <= 128 && is_component(tag, |letter| letter.is_ascii_alphabetic()),
            "invalid image tag {tag:?}: expected up to 128 letters, digits, '.', '_' and '-'"
        );
        Ok(Self { repository: repository.to_owned(), tag: tag.to_owned() })
    }

    /// Returns the normalised name. The kubelet looks images up by it, and containerd imports names verbatim.
    fn qualified(&self) -> String {
        let (registry, path) = split_registry(&self.repository);
        let registry = registry.unwrap_or("docker.io");
        let namespace = if registry == "docker.io" && !path.contains('/') { "library/" } else { "" };
        format!("{registry}/{namespace}{path}:{}", self.tag)
    }
}

/// Whether the image's layer is compressed.
#[derive(Clone, Copy)]
pub(super) enum Layer {
    Gzip,
    /// For an image that stays on this machine. xtask is unoptimised, and would compress a debug binary for minutes.
    Plain,
}

/// The files of an image.
pub(super) struct Contents<'a> {
    /// The name of the binary, which is the entry point.
    pub(super) name: &'a str,
    pub(super) binary: Vec<u8>,
    pub(super) roots: Option<Vec<u8>>,
}

/// Returns the archive of a single-layer image.
pub(super) fn image(
    reference: &Reference,
    architecture: &str,
    contents: Contents<'_>,
    layer: Layer,
) -> Result<Vec<u8>> {
    let mut archive = Archive::default();
    let Image { manifest, config_path, layer_path } = add_image(&mut archive, architecture, contents, layer)?;
    // Docker's classic image store and `crane push` read this file instead of the index.
    let name = format!("{}:{}", reference.repository, reference.tag);
    let docker = json!([{ "Config": config_path, "RepoTags": [name], "Layers": [layer_path] }]);
    archive.file("manifest.json", encode(&docker));
    finish(archive, reference, manifest)
}

/// Returns the archive of an index with one image per architecture, from which each node pulls its own.
pub(super) fn index(reference: &Reference, images: Vec<(&str, Contents<'_>)>) -> Result<Vec<u8>> {
    let (mut archive, mut manifests) = (Archive::default(), Vec::new());
    for (architecture, contents) in images {
        manifests.push(add_image(&mut archive, architecture, contents, Layer::Gzip)?.manifest);
    }
    // The entries of `index.json` are separate images, so the name must refer to a nested index.
    let (_, index) = add_blob(&mut archive, INDEX_TYPE, encode_index(&manifests));
    finish(archive, reference, index)
}

/// An image within an archive.
struct Image {
    /// The descriptor of its manifest.
    manifest: Value,
    config_path: String,
    layer_path: String,
}

fn add_image(archive: &mut Archive, architecture: &str, contents: Contents<'_>, layer: Layer) -> Result<Image> {
    let Contents { name, binary, roots } = contents;
    let mut files = Archive::default();
    files.executable(name, binary);
    if let Some(roots) = roots {
        files.file(CA_BUNDLE, roots);
    }
    let mut process = json!({ "User": USER.to_string(), "Entrypoint": [format!("/{name}")] });
    if name == AGENT {
        add_consul_layout(&mut files, &mut process);
    }

    let tar = files.to_tar()?;
    let (diff_id, (layer_path, layer)) = match layer {
        Layer::Gzip => {
            let blob = add_blob(archive, &format!("{LAYER_TYPE}+gzip"), gzip(&tar)?);
            (json!(format!("sha256:{}", sha256(&tar))), blob)
        }
        Layer::Plain => {
            let blob = add_blob(archive, LAYER_TYPE, tar);
            (blob.1["digest"].clone(), blob)
        }
    };
    let config = json!({
        "architecture": architecture,
        "os": "linux",
        "created": CREATED,
        "config": process,
        "rootfs": { "type": "layers", "diff_ids": [diff_id] },
        "history": [{ "created": CREATED, "created_by": "cargo xtask package" }],
    });
    let (config_path, config) = add_blob(archive, "application/vnd.oci.image.config.v1+json", encode(&config));
    let manifest = json!({ "schemaVersion": 2, "mediaType": MANIFEST_TYPE, "config": config, "layers": [layer] });
    let (_, mut manifest) = add_blob(archive, MANIFEST_TYPE, encode(&manifest));
    manifest["platform"] = json!({ "architecture": architecture, "os": "linux" });
    Ok(Image { manifest, config_path, layer_path })
}

/// Adds what users of Consul's image rely on. A pod on Kubernetes has its own arguments and a read-only root, so it uses
/// none of that. The image declares no volume, which a container runtime would mount into every pod.
fn add_consul_layout(files: &mut Archive, process: &mut Value) {
    // A new volume takes its owner from the directory that it covers.
    files.directory("consul/config", 0o755, USER);
    files.directory("consul/data", 0o755, USER);
    files.directory("tmp", 0o1777, 0);
    files.symlink("bin/consul", "/lictor");
    files.symlink("bin/lictor", "/lictor");

    process["Cmd"] = json!(AGENT_COMMAND);
    process["ExposedPorts"] = AGENT_PORTS.iter().map(|port| (*port, json!({}))).collect();
}

/// Gives `descriptor` the image's name, and completes the OCI layout.
fn finish(mut archive: Archive, reference: &Reference, mut descriptor: Value) -> Result<Vec<u8>> {
    descriptor["annotations"] = json!({
        "io.containerd.image.name": reference.qualified(),
        "org.opencontainers.image.ref.name": reference.tag,
    });
    archive.file("index.json", encode_index(&[descriptor]));
    archive.file("oci-layout", encode(&json!({ "imageLayoutVersion": "1.0.0" })));
    archive.to_tar()
}

fn encode_index(manifests: &[Value]) -> Vec<u8> {
    encode(&json!({ "schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": manifests }))
}

/// Splits off the first component if it is a host name.
fn split_registry(repository: &str) -> (Option<&str>, &str) {
    match repository.split_once('/') {
        Some((host, path)) if host.contains(['.', ':']) || host == "localhost" => (Some(host), path),
        _ => (None, repository),
    }
}

/// Stores a blob and returns its path and descriptor.
fn add_blob(archive: &mut Archive, media_type: &str, bytes: Vec<u8>) -> (String, Value) {
    let digest = sha256(&bytes);
    let descriptor = json!({ "mediaType": media_type, "digest": format!("sha256:{digest}"), "size": bytes.len() });
    let path = format!("blobs/sha256/{digest}");
    archive.file(&path, bytes);
    (path, descriptor)
}

fn encode(value: &Value) -> Vec<u8> {
    value.to_string().into_bytes()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::package::archive::tests::{entries, gunzip};

    fn sample(layer: Layer) -> Vec<u8> {
        let contents = Contents { name: "lictor", binary: b"ELF".into(), roots: Some(b"PEM".into()) };
        image(&Reference::new("lictor", "1.2.3").unwrap(), "amd64", contents, layer).unwrap()
    }

    #[test]
    fn descriptors_lead_from_the_index_to_the_files() {
        check_descriptors(Layer::Gzip, "application/vnd.oci.image.layer.v1.tar+gzip", gunzip);
    }

    #[test]
    fn plain_layer_is_described_as_a_tar_archive() {
        check_descriptors(Layer::Plain, "application/vnd.oci.image.layer.v1.tar", <[u8]>::to_vec);
    }

    fn check_descriptors(layer: Layer, media_type: &str, decode: fn(&[u8]) -> Vec<u8>) {
        let files: BTreeMap<_, _> = entries(&sample(layer)).into_iter().map(|(path, _, bytes)| (path, bytes)).collect();
        let parse = |bytes: &[u8]| serde_json::from_slice::<Value>(bytes).unwrap();
        let blob = |descriptor: &Value| {
            let digest = descriptor["digest"].as_str().unwrap().strip_prefix("sha256:").unwrap();
            let bytes = &files[&format!("blobs/sha256/{digest}")];
            assert_eq!((sha256(bytes).as_str(), &json!(bytes.len())), (digest, &descriptor["size"]));
            bytes
        };
        let manifest = parse(blob(&parse(&files["index.json"])["manifests"][0]));
        let (config, layer) = (parse(blob(&manifest["config"])), decode(blob(&manifest["layers"][0])));
        assert_eq!(manifest["layers"][0]["mediaType"], media_type);
        let process = ["User", "Entrypoint", "Cmd", "Volumes", "Env"].map(|field| &config["config"][field]);
        assert_eq!(json!(process), json!(["65532", ["/lictor"], ["agent", "-dev", "-client", "0.0.0.0"], null, null]));
        assert!(entries(&layer).contains(&("bin/consul".into(), 0o777, b"/lictor".into())));
        assert_eq!(config["rootfs"]["diff_ids"], json!([format!("sha256:{}", sha256(&layer))]));
        assert!(entries(&layer).contains(&("lictor".into(), 0o755, b"ELF".into())));
        assert!(entries(&layer).contains(&(CA_BUNDLE.into(), 0o644, b"PEM".into())));

        let docker = &parse(&files["manifest.json"])[0];
        assert_eq!(docker["RepoTags"], json!(["lictor:1.2.3"]));
        assert_eq!(parse(&files[docker["Config"].as_str().unwrap()]), config);
        assert_eq!(decode(&files[docker["Layers"][0].as_str().unwrap()]), layer);
    }

    #[test]
    fn one_name_leads_to_the_binary_of_each_architecture() {
        let contents = |name: &'static str| (name, Contents { name: "lictor", binary: name.into(), roots: None });
        let archive = index(&Reference::new("lictor", "1.2.3").unwrap(), ["amd64", "arm64"].map(contents).into());
        let files: BTreeMap<_, _> = entries(&archive.unwrap()).into_iter().map(|(path, _, it)| (path, it)).collect();
        let blob = |it: &Value| &files[&format!("blobs/{}", it["digest"].as_str().unwrap().replace(':', "/"))];
        let parse = |bytes: &[u8]| serde_json::from_slice::<Value>(bytes).unwrap();
        let named = parse(&files["index.json"])["manifests"].take();
        assert_eq!((named.as_array().unwrap().len(), &named[0]["mediaType"]), (1, &json!(INDEX_TYPE)));
        assert_eq!(named[0]["annotations"]["org.opencontainers.image.ref.name"], "1.2.3");
        for (position, architecture) in ["amd64", "arm64"].into_iter().enumerate() {
            let descriptor = &parse(blob(&named[0]))["manifests"][position];
            assert_eq!(descriptor["platform"], json!({ "architecture": architecture, "os": "linux" }));
            let manifest = parse(blob(descriptor));
            assert_eq!(parse(blob(&manifest["config"]))["architecture"], architecture);
            assert!(entries(&gunzip(blob(&manifest["layers"][0]))).contains(&(
                "lictor".into(),
                0o755,
                architecture.into()
            )));
        }
    }

    #[test]
    fn dockerfile_has_the_same_command_and_ports() {
        let dockerfile = include_str!("../../../Dockerfile");

        assert!(dockerfile.contains(&format!("\nCMD {AGENT_COMMAND:?}\n")));
        assert!(dockerfile.contains(&format!("\nEXPOSE {}\n", AGENT_PORTS.join(" ").replace("/tcp", ""))));
    }

    #[test]
    fn image_is_reproducible() {
        assert_eq!(sample(Layer::Gzip), sample(Layer::Gzip));
    }

    #[test]
    fn names_are_normalised_like_the_kubelet_does() {
        let qualified = |repository| Reference::new(repository, "1").unwrap().qualified();
        assert_eq!(qualified("lictor"), "docker.io/library/lictor:1");
        assert_eq!(qualified("team/lictor"), "docker.io/team/lictor:1");
        assert_eq!(qualified("localhost:5000/lictor"), "localhost:5000/lictor:1");
    }

    #[test]
    fn invalid_names_are_rejected() {
        for (repository, tag) in
            [("", "1"), ("Lictor", "1"), ("lictor:1", "1"), ("a//b", "1"), ("a", ""), ("a", "1,b=2")]
        {
            assert!(Reference::new(repository, tag).is_err(), "{repository}:{tag}");
        }
    }
}
