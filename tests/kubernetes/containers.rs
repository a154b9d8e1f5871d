//! The page on containers, with the packaged image and Debian's Docker on the containerd of the cluster's node.

use std::{env, fs, os::unix::fs::symlink, process::Command};

use lictor_tests::{conda, debian::Package, manual::code_blocks, tools};
use serde_json::json;

use crate::{
    Fixture,
    guide::Guide,
    harness::{Background, CONTROL_PLANE_NODE, Harness, Outcome, cache, repository},
    seconds, tutorial,
};

const PAGE: &str = "docs/consul/containers.md";
const IMAGE: &str = concat!("lictor:", env!("CARGO_PKG_VERSION"));
const ARCHIVE: &str = concat!("dist/lictor-", env!("CARGO_PKG_VERSION"), "-linux-amd64.oci.tar");
const DOCKER: Package = Package {
    name: "docker.io",
    suite: "bookworm",
    program: "usr/sbin/dockerd",
    libraries: &["libdevmapper1.02.1", "tini"],
};
const COMPOSE_VERSION: &str = "5.5.1";

/// How users start HashiCorp's image: the flags of `docker run`, the command, and what a write without a token prints.
const USES: [(&str, &str, &str); 8] = [
    ("-e LICTOR_INSECURE=true", "agent -server -bootstrap", "Success"),
    ("-e LICTOR_INSECURE=true -v new:/consul/data", "agent -server -bootstrap", "Success"),
    ("-e LICTOR_INSECURE=true", "consul agent -server -bootstrap -data-dir=/tmp/consul", "Success"),
    (
        r#"-e LICTOR_INSECURE=true -e CONSUL_LOCAL_CONFIG='{"data_dir": "/opt/consul"}' -v other:/consul/data"#,
        "agent -server -bootstrap",
        "Success",
    ),
    ("--entrypoint consul", "agent -dev", "Success"),
    ("--read-only --user 1000", "", "Success"),
    ("-v $PWD/acl:/consul/config", "agent -dev -config-dir=/consul/config", "Permission denied"),
    (
        "-v $PWD/acl:/consul/config -v $PWD/more.json:/etc/more.json",
        "agent -dev -config-file=/etc/more.json",
        "Permission denied",
    ),
];

pub(crate) fn page_and_usual_commands_work(fixture: &Fixture) -> Outcome {
    let harness = &fixture.harness;
    let archive = env::var("LICTOR_IMAGE_ARCHIVE").map_err(|_| "LICTOR_IMAGE_ARCHIVE names the packaged image")?;
    let (_daemon, variables) = start_docker(harness)?;

    let page = tutorial::read(PAGE)?;
    let save = |language, name| harness.write(name, code_blocks(&page, language).first().ok_or("a block is missing")?);
    let mut guide = Guide::open(harness, PAGE)?;
    guide.replace(ARCHIVE, &archive);
    guide.replace("python3 leader.py", &format!("{} {} 2>/dev/null", python()?, save("python", "leader.py")?));
    guide.export("COMPOSE_FILE", &save("yaml", "compose.yaml")?);
    variables.iter().for_each(|(name, value)| guide.export(name, value));
    for heading in ["Load the image", "Run one agent", "Run three servers", "Use Testcontainers"] {
        guide.run(heading)?;
    }

    let directory = harness.scratch("")?;
    let exports = String::from_iter(variables.iter().map(|(name, value)| format!("export {name}='{value}'\n")));
    let shell = |script: &str| {
        harness.run(seconds(60), &["sh", "-ec", &format!("{exports}cd '{}'\n{script}", directory.display())])
    };
    shell(r#"mkdir -p acl; echo 'acl { enabled = true default_policy = "deny" }' > acl/acl.hcl; echo {} > more.json"#)?;
    for (flags, command, expected) in USES {
        shell(&format!("docker run -d --name usual {flags} {IMAGE} {command}"))?;
        harness.eventually(&format!("a write to `docker run {flags} IMAGE {command}`"), seconds(30), || {
            let output = shell("docker exec usual consul kv put a b 2>&1 || true")?;
            if output.contains(expected) { Ok(()) } else { Err(output + &shell("docker logs usual 2>&1")?) }
        })?;
        shell("docker rm -f usual")?;
    }
    Ok(())
}

/// Starts the daemon in the cluster's namespaces. Returns it, and the variables with which clients reach it.
fn start_docker(harness: &Harness) -> Outcome<(Background, Vec<(&'static str, String)>)> {
    let daemon = DOCKER.program(&cache())?;
    let root = daemon.ancestors().nth(3).ok_or("the package has no root")?.display().to_string();
    let state = |name: &str| harness.state(&format!("nodes/docker/{name}")).display().to_string();
    let failed = |error: std::io::Error| format!("failed to prepare Docker's directory: {error}");

    fs::create_dir_all(state("client/cli-plugins")).map_err(failed)?;
    let compose = conda::program(&cache(), "docker-compose", COMPOSE_VERSION, "docker-compose")?;
    symlink(compose, state("client/cli-plugins/docker-compose")).map_err(failed)?;

    let host = format!("unix://{}", state("socket"));
    let cgroup = harness.state("").file_name().unwrap_or_default().display().to_string();
    let settings = json!({
        "containerd": harness.state(&format!("nodes/{CONTROL_PLANE_NODE}/containerd.sock")),
        "cgroup-parent": format!("/{cgroup}/docker"),
        "hosts": [host],
        "data-root": state("data"),
        "exec-root": state("exec"),
        "pidfile": state("pid"),
        "deprecated-key-path": state("key.json"),
    });
    let variables = vec![
        ("PATH", format!("{root}/usr/bin:{root}/usr/sbin:/usr/sbin:/usr/bin")),
        ("LD_LIBRARY_PATH", format!("{root}/lib/{}-linux-gnu", env::consts::ARCH)),
        ("DOCKER_HOST", host),
        ("DOCKER_CONFIG", state("client")),
        // Its helper container would have to be pulled from a registry.
        ("TESTCONTAINERS_RYUK_DISABLED", "true".to_owned()),
        ("no_proxy", "*".to_owned()),
    ];

    let assignments = Vec::from_iter(variables.iter().map(|(name, value)| format!("{name}={value}")));
    let with_variables = Vec::from_iter(["env"].into_iter().chain(assignments.iter().map(String::as_str)));
    let file = harness.write("daemon.json", &settings.to_string())?;
    let start = [&with_variables[..], &["dockerd", "--config-file", &file]].concat();
    let daemon = harness.start(CONTROL_PLANE_NODE, seconds(600), &start)?;

    let version = [&with_variables[..], &["docker", "version"]].concat();
    harness.eventually("Docker responds", seconds(60), || harness.run(seconds(10), &version))?;
    Ok((daemon, variables))
}

/// The interpreter of a virtual environment with Testcontainers.
fn python() -> Outcome<String> {
    let home = cache().join("tools/testcontainers");
    let python = home.join("bin/python");
    let requirements = repository().join("tests/kubernetes/containers/requirements.txt");

    tools::run(Command::new("python3").args(["-m", "venv"]).arg(&home), seconds(60))?;
    let mut install = Command::new(&python);
    tools::run(
        install.args(["-m", "pip", "install", "--quiet", "--no-deps", "--requirement"]).arg(requirements),
        seconds(300),
    )?;
    Ok(python.display().to_string())
}
