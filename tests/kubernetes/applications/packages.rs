//! Real servers: packages of Debian and conda-forge, unpacked into the cache and turned into images.
//!
//! An image holds the listed files at their usual paths, their libraries, and the machine's `sh` and `sleep`. Client
//! binaries run from the cache, in the network namespace of a pod.

use std::{
    fs,
    path::{Path, PathBuf},
};

use lictor_tests::{
    conda,
    debian::{self, Package},
};
use serde_json::{Value, json};

use super::{pod_ip, workload};
use crate::{
    harness::{Harness, Outcome, Process, cache},
    manifests, seconds,
};

/// `initdb` requires its user to have a name.
const PASSWD: &str = "nonroot:x:65532:65532::/data:/bin/sh\n";

pub(crate) const POSTGRESQL: Server = Server {
    source: Source::Debian(Package {
        name: "postgresql-15",
        suite: "bookworm",
        program: "usr/lib/postgresql/15/bin/postgres",
        libraries: &["postgresql-client-15", "libpq5", "libicu72", "libldap-2.5-0", "libxml2"],
    }),
    files: &[
        "usr/lib/postgresql/15/bin/initdb",
        "usr/lib/postgresql/15/lib/dict_snowball.so",
        "usr/lib/postgresql/15/lib/plpgsql.so",
        "usr/share/postgresql/15",
        "usr/share/postgresql/15/timezonesets",
        "usr/share/postgresql/15/tsearch_data",
        "usr/share/postgresql/15/extension/plpgsql.control",
        "usr/share/postgresql/15/extension/plpgsql--1.0.sql",
    ],
};

pub(super) const MARIADB: Server = Server {
    source: Source::Debian(Package {
        name: "mariadb-server-core",
        suite: "bookworm",
        program: "usr/sbin/mariadbd",
        libraries: &["mariadb-client-core", "libaio1", "libncurses6", "libnuma1", "liburing2"],
    }),
    files: &["usr/bin/mariadb", "usr/share/mysql/english"],
};

/// Debian's Redis 7.0 takes only 127.0.0.1 for local; this one takes all of 127.0.0.0/8.
pub(super) const REDIS: Server =
    Server { source: Source::Conda { name: "redis-server", version: "8.8.0" }, files: &[] };

pub(super) const ETCD: Server = Server { source: Source::Debian(debian::ETCD), files: &[] };

pub(super) const NGINX: Server = Server { source: Source::Debian(debian::NGINX), files: &[] };

pub(super) const NETCAT: Server = Server {
    source: Source::Debian(Package {
        name: "netcat-openbsd",
        suite: "bookworm",
        program: "bin/nc.openbsd",
        libraries: &["libbsd0", "libmd0"],
    }),
    files: &[],
};

pub(crate) struct Server {
    source: Source,
    /// What the image needs besides the server's binary. A directory stands for its files, without subdirectories.
    files: &'static [&'static str],
}

enum Source {
    Debian(Package),
    /// The binary has the package's name.
    Conda {
        name: &'static str,
        version: &'static str,
    },
}

impl Server {
    /// Loads the image into the running nodes. Returns a container that runs the shell script `script` in it.
    pub(crate) fn container(&self, harness: &Harness, script: &str) -> Outcome<Value> {
        let (root, binary) = self.source.install()?;
        let image = format!("ci.local/{}:test", binary.rsplit('/').next().unwrap_or_default());
        let mut arguments = Vec::from(["image-once", &image, "--env", &library_path(&root)].map(str::to_owned));
        arguments.extend(["/bin/sh=/bin/sh", "/bin/sleep=/bin/sleep"].map(str::to_owned));
        arguments.push(format!("{}=/etc/passwd", harness.write("passwd", PASSWD)?));
        for path in [binary.as_str()].iter().chain(self.files) {
            for file in files_at(&root, path)? {
                arguments.push(format!("{}=/{}", root.join(&file).display(), file.display()));
            }
        }
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        harness.log(harness.script(seconds(90), &arguments)?.trim());

        let mut container = manifests::container("server", &[script]);
        container["image"] = image.into();
        container["command"] = json!(["/bin/sh", "-ec"]);
        container["env"] = json!([container["env"][0], pod_ip()]);
        container["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
        Ok(container)
    }

    /// Runs a client of the package in a pod's network namespace. `command` starts with its path in the package.
    pub(super) fn client(&self, harness: &Harness, from: &Process, command: &[&str]) -> Outcome<String> {
        let (binary, arguments) = command.split_first().ok_or("the command is empty")?;
        let [libraries, binary] = self.program(binary)?;
        harness.run_in_pod(from, seconds(60), &[&["env", &libraries, &binary], arguments].concat())
    }

    /// The arguments of `env` that run the program at `path` in the package.
    pub(crate) fn program(&self, path: &str) -> Outcome<[String; 2]> {
        let (root, _) = self.source.install()?;
        Ok([library_path(&root), root.join(path).display().to_string()])
    }
}

impl Source {
    /// Returns the package's directory in the cache, and the binary's path in it. The first call downloads the package.
    fn install(&self) -> Outcome<(PathBuf, String)> {
        let (path, binary) = match self {
            Self::Debian(package) => (package.program(&cache())?, package.program.to_owned()),
            Self::Conda { name, version } => (conda::program(&cache(), name, version, name)?, format!("bin/{name}")),
        };
        let root = path.ancestors().nth(binary.split('/').count());
        Ok((root.ok_or_else(|| format!("{} is in no package", path.display()))?.to_owned(), binary))
    }
}

/// A meshed pod that runs `container`.
pub(super) fn pod(name: &str, container: Value) -> Value {
    let mut pod = workload(name, &[]).pod();
    set_container(&mut pod, container);
    pod
}

/// Makes `container` the only one of a pod or a template, and adds the volume for its `/data`.
pub(crate) fn set_container(pod: &mut Value, container: Value) {
    pod["spec"]["containers"] = Value::Array(vec![container]);
    pod["spec"]["volumes"] = json!([{"name": "data", "emptyDir": {}}]);
}

fn library_path(root: &Path) -> String {
    format!("LD_LIBRARY_PATH={0}/lib:{0}/lib/x86_64-linux-gnu:{0}/usr/lib/x86_64-linux-gnu", root.display())
}

/// `path` itself, or the files in that directory, relative to `root`.
fn files_at(root: &Path, path: &str) -> Outcome<Vec<PathBuf>> {
    if !root.join(path).is_dir() {
        return Ok(vec![path.into()]);
    }
    let entries = fs::read_dir(root.join(path)).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let entries = entries.map_err(|error| format!("cannot list {path} in {}: {error}", root.display()))?;
    let files = entries.iter().filter(|entry| entry.path().is_file());
    Ok(files.map(|entry| Path::new(path).join(entry.file_name())).collect())
}
