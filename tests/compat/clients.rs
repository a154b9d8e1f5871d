//! Runs unmodified Consul client libraries against Lictor, as child processes.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;

use crate::tools;

/// Build timeout for a suite. The first build downloads dependencies.
const BUILD_LIMIT: Duration = Duration::from_secs(600);
/// Timeout for one run of a suite.
const SUITE_LIMIT: Duration = Duration::from_secs(180);

pub(crate) fn sources(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("compat").join(name)
}

/// The Go suite, built once.
pub(crate) struct GoSuite {
    binary: PathBuf,
}

impl GoSuite {
    /// Builds the suite into the cache, once per test run. `go.sum` pins the module hashes.
    pub(crate) fn build(cache: &Path) -> Result<Self, String> {
        static BUILT: OnceLock<Result<(), String>> = OnceLock::new();
        let binary = cache.join("compat/go-suite");
        let built = BUILT.get_or_init(|| {
            let mut build = Command::new("go");
            build.current_dir(sources("go")).args(["test", "-mod=readonly", "-c", "-o"]).arg(&binary).arg(".");
            tools::run(&mut build, BUILD_LIMIT)
        });
        built.clone()?;
        Ok(Self { binary })
    }

    /// Runs the tests that need only an agent. Returns the number that passed.
    pub(crate) fn run(&self, agent: &str) -> Result<usize, String> {
        let mut suite = self.command();
        suite.args(["-test.skip", "^TestSDK|^TestResolver|^TestGRPC"]).env("CONSUL_HTTP_ADDR", format!("{agent}:8500"));
        passed(&tools::captured(&mut suite, SUITE_LIMIT)?)
    }

    /// Runs the dataplane tests against a server's gRPC port. Returns the number that passed.
    pub(crate) fn run_as_data_plane(&self, agent: &str) -> Result<usize, String> {
        let mut suite = self.command();
        suite.args(["-test.run", "^TestGRPC"]).env("CONSUL_HTTP_ADDR", format!("{agent}:8500"));
        passed(&tools::captured(suite.env("CONSUL_GRPC_ADDR", format!("{agent}:8502")), SUITE_LIMIT)?)
    }

    /// Runs the test in which `sdk/testutil` starts `consul` from PATH, here a symlink to `lictor`.
    pub(crate) fn run_with_own_server(&self, lictor: &Path, directory: &Path) -> Result<usize, String> {
        let mut suite = self.command();
        suite.args(["-test.run", "^TestSDK"]).env("COMPAT_OWN_SERVER", "1");
        Self::run_as_consul(suite, lictor, directory)
    }

    /// Runs the client library's own tests of peering, which start their servers in the same manner.
    pub(crate) fn run_peering_tests(lictor: &Path, directory: &Path) -> Result<usize, String> {
        let binary = directory.join("api-suite");
        let mut build = Command::new("go");
        build.current_dir(sources("go")).args(["test", "-mod=readonly", "-vet=off", "-c", "-o"]).arg(&binary);
        tools::run(build.arg("github.com/hashicorp/consul/api"), BUILD_LIMIT)?;
        let mut suite = Self { binary }.command();
        // The library gives a server two seconds to start, so the tests do not compete for the cores.
        suite.args(["-test.run", "^TestAPI_Peering_", "-test.parallel", "1"]);
        // The tests read certificates from `../test`, which is not part of the library's module.
        Self::write_certificates(lictor, &directory.join("test/client_certs"))?;
        suite.current_dir(directory.join("test"));
        Self::run_as_consul(suite, lictor, directory)
    }

    fn write_certificates(lictor: &Path, directory: &Path) -> Result<(), String> {
        std::fs::create_dir_all(directory).map_err(|error| error.to_string())?;
        for command in ["ca create", "cert create -server -additional-dnsname=consul.test", "cert create -client"] {
            tools::run(Command::new(lictor).current_dir(directory).arg("tls").args(command.split(' ')), SUITE_LIMIT)?;
        }
        for (written, expected) in [
            ("consul-agent-ca.pem", "rootca.crt"),
            ("dc1-server-consul-0.pem", "server.crt"),
            ("dc1-server-consul-0-key.pem", "server.key"),
            ("dc1-client-consul-0.pem", "client.crt"),
            ("dc1-client-consul-0-key.pem", "client.key"),
        ] {
            std::fs::rename(directory.join(written), directory.join(expected)).map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    fn run_as_consul(mut suite: Command, lictor: &Path, directory: &Path) -> Result<usize, String> {
        let binaries = directory.join("programs");
        std::fs::create_dir_all(&binaries).map_err(|error| error.to_string())?;
        std::os::unix::fs::symlink(lictor, binaries.join("consul")).map_err(|error| error.to_string())?;
        let path = std::env::var_os("PATH").unwrap_or_default();
        let paths = std::iter::once(binaries).chain(std::env::split_paths(&path));
        let path = std::env::join_paths(paths).map_err(|error| error.to_string())?;
        suite.env("PATH", path);
        passed(&tools::captured(suite.env("XDG_STATE_HOME", directory.join("sdk-state")), SUITE_LIMIT)?)
    }

    /// Queries the DNS listener at `address` with Go's resolver. Returns the number of tests that passed.
    pub(crate) fn resolve(&self, address: &str) -> Result<usize, String> {
        let mut suite = self.command();
        suite.args(["-test.run", "^TestResolver"]).env("DNS_ADDRESS", address);
        passed(&tools::captured(&mut suite, SUITE_LIMIT)?)
    }

    fn command(&self) -> Command {
        let mut suite = Command::new(&self.binary);
        suite.current_dir(sources("go")).args(["-test.v", "-test.count=1"]);
        for variable in ["CONSUL_HTTP_TOKEN", "CONSUL_HTTP_SSL", "CONSUL_NAMESPACE"] {
            suite.env_remove(variable);
        }
        suite
    }
}

/// Counts the passed tests in Go's output. Zero is an error.
fn passed(output: &str) -> Result<usize, String> {
    match output.lines().filter(|line| line.starts_with("--- PASS")).count() {
        0 => Err(format!("no test ran:\n{output}")),
        count => Ok(count),
    }
}

/// The Python suite, in its own virtualenv.
pub(crate) struct PythonSuite {
    python: PathBuf,
}

impl PythonSuite {
    /// Creates the virtualenv from `requirements.txt` on first use.
    pub(crate) fn prepare(cache: &Path) -> Result<Self, String> {
        let home = cache.join("compat/python");
        let requirements = sources("python/requirements.txt");
        let text =
            std::fs::read_to_string(&requirements).map_err(|error| format!("{}: {error}", requirements.display()))?;
        let stamp = home.join("installed.txt");
        let python = home.join("bin/python");
        if std::fs::read_to_string(&stamp).is_ok_and(|installed| installed == text) {
            return Ok(Self { python });
        }
        tools::run(Command::new("python3").args(["-m", "venv", "--clear"]).arg(&home), BUILD_LIMIT)?;
        let mut install = Command::new(&python);
        install.args(["-m", "pip", "install", "--quiet", "--no-deps", "--requirement"]).arg(&requirements);
        tools::run(&mut install, BUILD_LIMIT)?;
        std::fs::write(&stamp, text).map_err(|error| error.to_string())?;
        Ok(Self { python })
    }

    /// Runs the suite. Returns the number of tests that passed.
    pub(crate) fn run(&self, agent: &str) -> Result<usize, String> {
        let mut suite = Command::new(&self.python);
        suite.current_dir(sources("python")).args(["-B", "suite.py"]).env("CONSUL_HTTP_ADDR", format!("{agent}:8500"));
        ran(&tools::captured(&mut suite, SUITE_LIMIT)?)
    }
}

/// Parses the number of tests run from Python's output. Zero is an error.
pub(crate) fn ran(output: &str) -> Result<usize, String> {
    let count = output.lines().find_map(|line| line.strip_prefix("Ran ")?.split(' ').next()?.parse().ok());
    count.filter(|count| *count > 0).ok_or_else(|| format!("no test ran:\n{output}"))
}

/// The Node suite, with the packages from its lock file.
pub(crate) struct NodeSuite {
    home: PathBuf,
}

impl NodeSuite {
    /// Installs the packages on first use, without running their scripts.
    pub(crate) fn prepare(cache: &Path) -> Result<Self, String> {
        let home = cache.join("compat/node");
        install_packages(&sources("node"), &home)?;
        Ok(Self { home })
    }

    /// Runs the client tests. Returns the number that passed.
    pub(crate) fn run(&self, agent: &str) -> Result<usize, String> {
        self.script("suite.js", "CONSUL_HTTP_ADDR", &format!("{agent}:8500"))
    }

    /// Queries the DNS listener at `address` with Node's resolver. Returns the number of tests that passed.
    pub(crate) fn resolve(&self, address: &str) -> Result<usize, String> {
        self.script("resolver.js", "DNS_ADDRESS", address)
    }

    fn script(&self, name: &str, variable: &str, value: &str) -> Result<usize, String> {
        let mut suite = Command::new("node");
        suite.current_dir(sources("node")).args(["--test-reporter=tap", name]).env(variable, value);
        run_node(suite.env("NODE_PATH", self.home.join("node_modules")), SUITE_LIMIT)
    }
}

/// Installs the packages of the lock file in `sources` into `home` on first use, without running their scripts.
pub(crate) fn install_packages(sources: &Path, home: &Path) -> Result<(), String> {
    // Tests that run in parallel share `home`.
    static INSTALL: Mutex<()> = Mutex::new(());
    let _guard = INSTALL.lock();
    std::fs::create_dir_all(home).map_err(|error| error.to_string())?;
    let lock = std::fs::read_to_string(sources.join("package-lock.json")).map_err(|error| error.to_string())?;
    let stamp = home.join("installed.json");
    if std::fs::read_to_string(&stamp).is_ok_and(|installed| installed == lock) {
        return Ok(());
    }
    for file in ["package.json", "package-lock.json"] {
        std::fs::copy(sources.join(file), home.join(file)).map_err(|error| error.to_string())?;
    }
    let mut install = Command::new("npm");
    install.current_dir(home).args(["ci", "--ignore-scripts", "--no-audit", "--no-fund"]);
    tools::run(&mut install, BUILD_LIMIT)?;
    std::fs::write(&stamp, lock).map_err(|error| error.to_string())
}

/// Runs a Node test suite that reports in TAP format. Returns the number of tests that passed.
pub(crate) fn run_node(suite: &mut Command, limit: Duration) -> Result<usize, String> {
    let output = tools::captured(suite, limit)?;
    let count = output.lines().find_map(|line| line.strip_prefix("# pass ")?.trim().parse().ok());
    count.filter(|count| *count > 0).ok_or_else(|| format!("no test ran:\n{output}"))
}
