//! Third-party binaries for comparison tests, unpacked from Debian packages into the cache. Nothing is installed, and
//! the system's APT sources are not changed.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::tools;

/// Where Debian keeps its packages.
const MIRROR: &str = "http://deb.debian.org/debian";
/// A suite that has only some packages. The others come from `sid`.
const EXPERIMENTAL: &str = "experimental";
/// Download timeout.
const DOWNLOAD_LIMIT: Duration = Duration::from_secs(300);

/// HashiCorp Consul 1.8.7, the last that Debian had.
pub const CONSUL: Package = Package { name: "consul", suite: "bullseye", program: "usr/bin/consul", libraries: &[] };
/// etcd 3.5.
pub const ETCD: Package = Package { name: "etcd-server", suite: "trixie", program: "usr/bin/etcd", libraries: &[] };
/// BIND's `dig`, with the libraries that not every machine has.
pub const DIG: Package = Package {
    name: "bind9-dnsutils",
    suite: "bookworm",
    program: "usr/bin/dig",
    libraries: &[
        "bind9-libs",
        "libedit2",
        "libfstrm0",
        "libgssapi-krb5-2",
        "libidn2-0",
        "libjemalloc2",
        "libjson-c5",
        "libkrb5-3",
        "liblmdb0",
        "libmaxminddb0",
        "libnghttp2-14",
        "libprotobuf-c1",
        "libuv1",
        "libxml2",
    ],
};

/// DNS-OARC's `dnsperf`, with the libraries that not every machine has.
pub const DNSPERF: Package = Package {
    name: "dnsperf",
    suite: "bookworm",
    program: "usr/bin/dnsperf",
    libraries: &["libldns3", "libnghttp2-14"],
};

/// The newest HAProxy that Debian has, with a C library that is new enough for it.
pub const HAPROXY: Package = Package {
    name: "haproxy",
    suite: EXPERIMENTAL,
    program: "usr/sbin/haproxy",
    libraries: &[
        "libc6",
        "libcrypt1",
        "libgcc-s1",
        "libjemalloc2",
        "liblua5.4-0",
        "libopentracing-c-wrapper0t64",
        "libopentracing1",
        "libpcre2-8-0",
        "libssl3t64",
        "libstdc++6",
        "libzstd1",
        "zlib1g",
    ],
};

/// HAProxy 2.6, which is faster than the newest release for some loads.
pub const HAPROXY_2_6: Package = Package {
    name: "haproxy/bookworm",
    suite: "bookworm",
    program: "usr/sbin/haproxy",
    libraries: &[
        "libc6",
        "libcap2",
        "libcrypt1",
        "libgcc-s1",
        "libgcrypt20",
        "libgpg-error0",
        "liblua5.3-0",
        "liblz4-1",
        "liblzma5",
        "libopentracing-c-wrapper0",
        "libopentracing1",
        "libpcre2-8-0",
        "libssl3",
        "libstdc++6",
        "libsystemd0",
        "libzstd1",
    ],
};

/// libfaketime, which shifts the clock of a process that preloads it.
pub const FAKETIME: Package = Package {
    name: "libfaketime",
    suite: "bookworm",
    program: if cfg!(target_arch = "aarch64") {
        "usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1"
    } else {
        "usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1"
    },
    libraries: &[],
};

/// nginx 1.22.
pub const NGINX: Package = Package { name: "nginx", suite: "bookworm", program: "usr/sbin/nginx", libraries: &[] };

/// The proxy of nghttp2 1.52, with the libraries that not every machine has.
pub const NGHTTPX: Package = Package {
    name: "nghttp2-proxy",
    suite: "bookworm",
    program: "usr/sbin/nghttpx",
    libraries: &["libc-ares2", "libev4", "libjemalloc2", "libnghttp2-14"],
};

/// `promtool` of Prometheus 2.42.
pub const PROMTOOL: Package =
    Package { name: "prometheus", suite: "bookworm", program: "usr/bin/promtool", libraries: &[] };

/// HashiCorp Serf 0.9.4.
pub const SERF: Package = Package { name: "serf", suite: "bookworm", program: "usr/bin/serf", libraries: &[] };

/// A package, and the program in it.
pub struct Package {
    /// Its name, followed by `/SUITE` if another version has that name.
    pub name: &'static str,
    /// The release of Debian that has it.
    pub suite: &'static str,
    /// Path of the binary inside the package.
    pub program: &'static str,
    /// Library packages needed beyond the base system.
    pub libraries: &'static [&'static str],
}

impl Package {
    /// The path of the binary in the cache. The first call downloads it.
    pub fn program(&self, cache: &Path) -> Result<PathBuf, String> {
        let home = self.home(cache);
        let program = home.join("root").join(self.program);
        // Parallel tests may need the same package.
        let _alone = tools::lock(&home)?;
        if !program.exists() {
            self.download(&home).map_err(|error| format!("Debian's package {}: {error}", self.name))?;
        }
        Ok(program)
    }

    /// A command that runs the binary with its libraries. Prefers an installed copy, to avoid the download.
    pub fn command(&self, cache: &Path) -> Result<Command, String> {
        let installed = Path::new("/").join(self.program);
        if installed.exists() {
            return Ok(Command::new(installed));
        }
        let mut command = Command::new(self.program(cache)?);
        let directories = std::env::join_paths(self.library_directories(cache)).map_err(|error| error.to_string())?;
        command.env("LD_LIBRARY_PATH", directories);
        Ok(command)
    }

    /// The path of a script that runs the binary with the package's own dynamic loader and libraries.
    pub fn launcher(&self, cache: &Path) -> Result<PathBuf, String> {
        let program = self.program(cache)?;
        let [lib, usr_lib] = self.library_directories(cache);
        // Suites before trixie have the loader outside /usr.
        let loader_in = if lib.exists() { &lib } else { &usr_lib };

        let script = format!(
            "#!/bin/sh\nexec '{}'/ld-linux-*.so.? --library-path '{}:{}' '{}' \"$@\"\n",
            loader_in.display(),
            lib.display(),
            usr_lib.display(),
            program.display()
        );
        let path = self.home(cache).join("launcher");
        let written =
            std::fs::write(&path, script).and_then(|()| std::fs::set_permissions(&path, Permissions::from_mode(0o755)));
        written.map_err(|error| format!("{}: {error}", path.display()))?;
        Ok(path)
    }

    fn home(&self, cache: &Path) -> PathBuf {
        cache.join(self.name.replace('/', "-"))
    }

    fn library_directories(&self, cache: &Path) -> [PathBuf; 2] {
        let root = self.home(cache).join("root");
        ["lib", "usr/lib"].map(|directory| root.join(directory).join(format!("{}-linux-gnu", std::env::consts::ARCH)))
    }

    fn download(&self, home: &Path) -> Result<(), String> {
        let apt = home.join("apt");
        for directory in ["lists/partial", "archives/partial"] {
            std::fs::create_dir_all(apt.join(directory)).map_err(|error| error.to_string())?;
        }
        let sources = apt.join("sources.list");
        let keyring = "/usr/share/keyrings/debian-archive-keyring.gpg";
        let (suites, wanted) = match self.suite {
            EXPERIMENTAL => (vec!["sid", EXPERIMENTAL], format!("{}/{EXPERIMENTAL}", self.name)),
            suite => (vec![suite], self.name.to_owned()),
        };
        let lines = suites.iter().map(|suite| format!("deb [signed-by={keyring}] {MIRROR} {suite} main\n"));
        std::fs::write(&sources, String::from_iter(lines)).map_err(|error| error.to_string())?;
        let options = [
            format!("Dir::Etc::sourcelist={}", sources.display()),
            "Dir::Etc::sourceparts=/dev/null".into(),
            format!("Dir::State::lists={}", apt.join("lists").display()),
            // Otherwise APT chooses an installed version, which the suite may lack.
            "Dir::State::status=/dev/null".into(),
            format!("Dir::Cache={}", apt.display()),
            "APT::Sandbox::User=root".into(),
            "Acquire::Languages=none".into(),
        ];
        let download: Vec<&str> = ["download", "-q", &wanted].iter().chain(self.libraries).copied().collect();
        for verb in [["update", "-q"].as_slice(), &download] {
            let mut command = Command::new("apt-get");
            command.current_dir(home).args(options.iter().flat_map(|option| ["-o", option])).args(verb);
            tools::run(&mut command, DOWNLOAD_LIMIT)?;
        }
        let packages: Vec<PathBuf> = std::fs::read_dir(home)
            .map_err(|error| error.to_string())?
            .filter_map(Result::ok)
            .map(|entry| entry.path())
            .filter(|path| path.extension().is_some_and(|it| it == "deb"))
            .collect();
        if packages.len() <= self.libraries.len() {
            return Err(format!("apt-get downloaded {} packages", packages.len()));
        }
        // Unpack, then rename, so that a partial unpack is never used.
        let (fresh, root) = (home.join("unpacking"), home.join("root"));
        for package in &packages {
            tools::run(Command::new("dpkg-deb").arg("-x").args([package, &fresh]), DOWNLOAD_LIMIT)?;
        }
        std::fs::rename(&fresh, &root).map_err(|error| format!("{}: {error}", root.display()))
    }
}
