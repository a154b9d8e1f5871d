//! A real S3 server, SeaweedFS, on the control plane's node. It checks signatures and serves TLS with its own CA.

use std::fs;

use lictor_tests::conda;
use serde_json::{Value, json};

use crate::{
    harness::{Background, CONTROL_PLANE_NODE, Harness, Outcome, Response, cache, parse},
    seconds,
};

const VERSION: &str = "4.18";
const ADDRESS: &str = "10.240.0.1";
/// The files of the bucket, through the server's own API, which needs no signature.
const FILES: &str = "http://10.240.0.1:8888/buckets/backups";
/// The server gets a `/tmp` of its own, because its Unix sockets there have fixed names.
const SCRIPT: &str = r#"cd "$1"; echo $$ >pid; exec 3<"$0"; mount -t tmpfs tmpfs /tmp; shift
    exec /proc/self/fd/3 "$@" >log 2>&1"#;

pub(crate) struct S3<'a> {
    harness: &'a Harness,
    directory: String,
    process: Background,
}

impl<'a> S3<'a> {
    /// Starts the server with an empty bucket `backups`.
    pub(crate) fn start(harness: &'a Harness) -> Outcome<Self> {
        let weed = conda::program(&cache(), "seaweedfs", VERSION, "weed")?.display().to_string();
        let directory = harness.scratch("s3")?.display().to_string();
        let openssl = format!(
            r#"rm -rf "$0"; mkdir "$0"; openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 \
               -subj /CN=s3 -addext subjectAltName=IP:{ADDRESS} -keyout "$0/tls.key" -out "$0/tls.crt""#
        );
        harness.run(seconds(30), &["sh", "-ec", &openssl, &directory])?;
        let credentials = [json!({"accessKey": "lictor", "secretKey": "test/secret+1"})];
        let identity = json!({"name": "lictor", "credentials": credentials, "actions": ["Read", "Write"]});
        harness.write("s3/s3.json", &json!({"identities": [identity]}).to_string())?;
        let flags = format!(
            "server -dir=. -ip={ADDRESS} -master.telemetry=false -master.volumeSizeLimitMB=64 -volume.max=32 \
             -volume.minFreeSpace=0 -s3 -s3.config=s3.json -s3.port.https=8334 -s3.cert.file=tls.crt \
             -s3.key.file=tls.key -s3.port.iceberg=0"
        );
        let mut command = vec!["unshare", "-m", "sh", "-ec", SCRIPT, &weed, &directory];
        command.extend(flags.split(' '));
        let process = harness.start(CONTROL_PLANE_NODE, seconds(1800), &command)?;
        let server = Self { harness, directory, process };
        let (ca, url) = (format!("{}/tls.crt", server.directory), format!("https://{ADDRESS}:8334/backups/first"));
        harness.eventually("the S3 server to deny an unsigned request", seconds(120), || {
            server.write("first", "x")?;
            let Response { status, body } = harness.curl(&["--cacert", &ca, &url])?;
            if status == 403 { Ok(()) } else { Err(format!("status {status}: {body}")) }
        })?;
        Ok(server)
    }

    /// Creates the Secret `s3`, with the credentials and the CA.
    pub(crate) fn create_secret(&self, namespace: &str) -> Outcome {
        let ca = fs::read_to_string(format!("{}/tls.crt", self.directory)).map_err(|error| error.to_string())?;
        let data = json!({"AWS_ACCESS_KEY_ID": "lictor", "AWS_SECRET_ACCESS_KEY": "test/secret+1\n", "ca.crt": ca});
        super::create_secret(self.harness, namespace, "s3", data)
    }

    /// The `store` of a resource.
    pub(crate) fn store(&self, prefix: &str) -> Value {
        json!({"s3": {
            "bucket": "backups", "prefix": prefix, "endpoint": format!("https://{ADDRESS}:8334"), "forcePathStyle": true,
            "caSecretName": "s3", "credentialsSecretName": "s3",
        }})
    }

    /// The names of the files below `prefix`.
    pub(super) fn list(&self, prefix: &str) -> Outcome<Vec<String>> {
        let listing = self.harness.curl(&["-H", "Accept: application/json", &format!("{FILES}/{prefix}/")])?;
        if listing.status == 404 {
            return Ok(Vec::new());
        }
        let listing = parse(&listing.body)?;
        let paths = listing["Entries"].as_array().into_iter().flatten().filter_map(|entry| entry["FullPath"].as_str());
        Ok(paths.filter_map(|path| path.rsplit('/').next()).map(str::to_owned).collect())
    }

    /// Downloads a file, and returns its local path.
    pub(super) fn download(&self, path: &str) -> Outcome<String> {
        let file = format!("{}/download", self.directory);
        self.harness.run(seconds(30), &["curl", "-fsS", "-o", &file, &format!("{FILES}/{path}")]).map(|_| file)
    }

    /// Stores `data`, or with `@FILE` the content of that file.
    pub(super) fn write(&self, path: &str, data: &str) -> Outcome {
        let url = format!("{FILES}/{path}");
        self.harness.run(seconds(30), &["curl", "-fsS", "-X", "PUT", "--data-binary", data, &url]).map(drop)
    }

    pub(super) fn stop(&mut self) -> Outcome {
        self.harness.run(seconds(10), &["sh", "-ec", r#"kill -9 "$(cat "$0/pid")"; rm "$0/pid""#, &self.directory])?;
        self.process.finish(seconds(10))
    }
}

impl Drop for S3<'_> {
    fn drop(&mut self) {
        // Fails only if the server has already stopped, or the phase's deadline has passed, which also stops it.
        let _ = self.stop();
    }
}
