//! A company's offline root, run with `openssl`.

use std::path::Path;
use std::process::Command;

use crate::process::{START_LIMIT, lictor};
use crate::tools;

/// A directory with `root.crt` and `root.key`.
pub struct Company(tempfile::TempDir);

impl Company {
    /// Creates a root with these arguments of `openssl req`.
    pub fn new(arguments: &str) -> Self {
        let company = Self(tempfile::tempdir().expect("a directory"));
        let root = "openssl req -x509 -newkey rsa:2048 -nodes -subj /DC=test/DC=example/CN=Company -days 900";
        company.shell("", &format!("{root} -keyout root.key -out root.crt {arguments}")).expect("a root");
        company
    }

    /// The directory.
    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Runs a script in the directory. Its `lictor` calls the agent on `host`.
    pub fn shell(&self, host: &str, script: &str) -> Result<String, String> {
        let mut shell = Command::new("sh");
        shell.current_dir(self.0.path()).env("CONSUL_HTTP_ADDR", format!("{host}:8500")).env("LICTOR", lictor());
        tools::captured(shell.args(["-ec", &format!("lictor() {{ \"$LICTOR\" \"$@\"; }}\n{script}")]), START_LIMIT * 2)
    }

    /// Signs and installs the mesh's request, as the manual does. `arguments` go to `openssl x509`.
    pub fn sign(&self, host: &str, arguments: &str) -> Result<String, String> {
        let script = format!(
            "lictor connect ca csr > mesh.csr
            openssl x509 -req -in mesh.csr -CA root.crt -CAkey root.key -days 365 -copy_extensions copy -out mesh.crt {arguments}
            lictor connect ca install root.crt mesh.crt"
        );
        self.shell(host, &script)
    }

    /// Verifies a PEM chain against `root`, or against the company's.
    pub fn verify(&self, chain: &str, root: Option<&str>) -> Result<String, String> {
        let root = root.map_or_else(|| "cat root.crt".to_owned(), |pem| format!("echo '{pem}'"));
        self.shell(
            "",
            &format!("echo '{chain}' > chain; {root} > trusted; openssl verify -CAfile trusted -untrusted chain chain"),
        )
    }
}
