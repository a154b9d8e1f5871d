//! HTTP API address, credentials and TLS: the flags and environment variables shared by all API commands.

use std::path::{Path, PathBuf};

use clap::Args;
use lictor_client::{Client, ClientCertificate, ClientError, ClientSettings};
use lictor_identity::files::authority_files;
use lictor_types::history::{USER_PARAMETER, USER_VARIABLE};
use serde::de::DeserializeOwned;
use zeroize::Zeroizing;

use crate::input::variable;
use crate::output::Failure;

/// Default address of the agent's HTTP API.
const DEFAULT_ADDRESS: &str = "127.0.0.1:8500";
/// The advice for a command that failed or found nothing because it had no token.
pub(crate) const HOW_TO_SEND_A_TOKEN: &str = "set CONSUL_HTTP_TOKEN_FILE or CONSUL_HTTP_TOKEN. `lictor init` writes the \
                                              first token to management.token; other clusters create it with `lictor \
                                              acl bootstrap`.";
/// Size limit of a CA or token file.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// Flags shared by every command that calls an agent.
#[derive(Args, Default)]
#[command(next_help_heading = "HTTP API options")]
pub(crate) struct ApiFlags {
    /// Address of the agent's HTTP API. Defaults to CONSUL_HTTP_ADDR, or 127.0.0.1:8500.
    #[arg(long, value_name = "ADDRESS")]
    http_addr: Option<String>,
    /// ACL token to use in the request. Visible in the process list, so prefer -token-file or CONSUL_HTTP_TOKEN.
    #[arg(long, value_name = "TOKEN")]
    token: Option<String>,
    /// File containing the ACL token. Can also be set with CONSUL_HTTP_TOKEN_FILE.
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// CA file used to verify the agent's certificate. Can also be set with CONSUL_CACERT.
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Directory of CA files used to verify the agent's certificate. Can also be set with CONSUL_CAPATH.
    #[arg(long, value_name = "DIRECTORY")]
    ca_path: Option<PathBuf>,
    /// Client certificate file for mTLS. Can also be set with CONSUL_CLIENT_CERT.
    #[arg(long, value_name = "FILE")]
    client_cert: Option<PathBuf>,
    /// Client key file for mTLS. Can also be set with CONSUL_CLIENT_KEY.
    #[arg(long, value_name = "FILE")]
    client_key: Option<PathBuf>,
    /// Server name to use for SNI and verification instead of the address's host. Can also be set with
    /// CONSUL_TLS_SERVER_NAME.
    #[arg(long, value_name = "NAME")]
    tls_server_name: Option<String>,
    /// Datacenter to query. Defaults to the agent's datacenter.
    #[arg(long, value_name = "NAME")]
    datacenter: Option<String>,
    /// Consul Enterprise flag. Must be empty or "default".
    #[arg(long, value_name = "NAME", hide = true)]
    namespace: Option<String>,
    /// Consul Enterprise flag. Must be empty or "default".
    #[arg(long, value_name = "NAME", hide = true)]
    partition: Option<String>,
    /// Allow any server to respond, not only the leader. Faster, but the result may be stale.
    #[arg(long)]
    stale: bool,
}

/// An agent's HTTP API.
pub(crate) struct Api {
    client: Client,
    stale: bool,
}

impl Api {
    /// Builds a client from flags and environment variables.
    ///
    /// # Errors
    /// A file cannot be read, or the settings are invalid.
    pub(crate) fn connect(flags: &ApiFlags) -> Result<Self, Failure> {
        let settings = flags.settings(&variable)?;
        if settings.is_unverified && settings.address.starts_with("https://") {
            eprintln!(
                "WARNING: CONSUL_HTTP_SSL_VERIFY is false: anyone on the network path to {} can read and modify all \
                 traffic, including the ACL token",
                settings.address
            );
        }

        let mut client = Client::new(settings).map_err(Failure::because("Error connecting to Consul agent"))?;
        if let Some(user) = variable(USER_VARIABLE) {
            client = client.with_parameter(USER_PARAMETER, user);
        }
        Ok(Self { client, stale: flags.stale })
    }

    /// The API of a second cluster. The variables are for the first, whose token it must not get.
    pub(crate) fn other(address: &str, token_file: Option<PathBuf>, ca_file: Option<PathBuf>) -> Result<Self, Failure> {
        let flags = ApiFlags { http_addr: Some(address.to_owned()), token_file, ca_file, ..ApiFlags::default() };
        Client::new(flags.settings(&|_| None)?)
            .map(Self::of)
            .map_err(Failure::because(format!("Error connecting to {address}")))
    }

    /// Wraps an existing client.
    pub(crate) fn of(client: Client) -> Self {
        Self { client, stale: false }
    }

    /// Sends a GET request and decodes the JSON response.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str, query: &[(&str, &str)]) -> Result<T, ClientError> {
        let (found, _) = self.client.get_json(path, &self.query(query)).await?;
        self.explain_empty_result().await;
        Ok(found)
    }

    /// Like `get`, but returns `None` on 404.
    pub(crate) async fn find<T: DeserializeOwned>(
        &self,
        path: &str,
        query: &[(&str, &str)],
    ) -> Result<Option<T>, ClientError> {
        let (found, _) = self.client.find_json(path, &self.query(query)).await?;
        self.explain_empty_result().await;
        Ok(found)
    }

    /// Prints a note if the last result was empty and the request ran as the anonymous token.
    async fn explain_empty_result(&self) {
        if !self.client.may_have_hidden_results() {
            return;
        }
        // The agent may have used its default token instead.
        let is_anonymous = match self.client.get_json::<serde_json::Value>("/v1/acl/token/self", &[]).await {
            Ok((token, _)) => token["AccessorID"] == lictor_types::token::ANONYMOUS_ACCESSOR,
            Err(error) => matches!(error, ClientError::Status { status: 403, .. }),
        };
        if is_anonymous {
            eprintln!("ACLs hide results from requests without a token: {HOW_TO_SEND_A_TOKEN}");
        }
    }

    /// Returns the query parameters of a read, with `stale` added if requested.
    pub(crate) fn query<'a>(&self, query: &[(&'a str, &'a str)]) -> Vec<(&'a str, &'a str)> {
        query.iter().copied().chain(self.stale.then_some(("stale", ""))).collect()
    }

    /// The underlying client, for writes, which are never stale. Reads through it must use [`Api::query`].
    pub(crate) fn client(&self) -> &Client {
        &self.client
    }
}

impl ApiFlags {
    /// Flags with only the address set.
    #[cfg(test)]
    pub(crate) fn at(address: &str) -> Self {
        Self { http_addr: Some(address.to_owned()), ..Self::default() }
    }

    /// Builds client settings from the flags, falling back to environment variables. As in Consul, a flag overrides a
    /// variable, and a token file overrides a token.
    fn settings(&self, variable: &dyn Fn(&str) -> Option<String>) -> Result<ClientSettings, Failure> {
        let is_unverified =
            variable("CONSUL_HTTP_SSL_VERIFY").is_some_and(|value| crate::arguments::go_bool(&value) == Ok(false));
        self.one_tenant(variable)?;
        let mut address =
            self.http_addr.clone().or_else(|| variable("CONSUL_HTTP_ADDR")).unwrap_or_else(|| DEFAULT_ADDRESS.into());
        let tls = variable("CONSUL_HTTP_SSL").is_some_and(|value| crate::arguments::go_bool(&value) == Ok(true));
        if !address.contains("://") {
            address = format!("{}://{address}", if tls { "https" } else { "http" });
        }
        let is_https = address.starts_with("https://");
        let ca_pem = if is_https { self.authorities(variable)? } else { None };
        let certificate = if is_https { self.certificate(variable)? } else { None };
        let token = if let Some(path) = &self.token_file {
            Some(read_token(path)?)
        } else if let Some(token) = self.token.clone().filter(|token| !token.is_empty()) {
            Some(token)
        } else if let Some(path) = variable("CONSUL_HTTP_TOKEN_FILE") {
            Some(read_token(Path::new(&path))?)
        } else {
            variable("CONSUL_HTTP_TOKEN")
        };
        let server_name = self.tls_server_name.clone().or_else(|| variable("CONSUL_TLS_SERVER_NAME"));
        Ok(ClientSettings {
            address,
            ca_pem,
            is_unverified,
            certificate,
            basic_auth: variable("CONSUL_HTTP_AUTH"),
            server_name,
            token,
            datacenter: self.datacenter.clone(),
        })
    }

    /// Rejects any namespace or partition other than the default.
    fn one_tenant(&self, variable: &dyn Fn(&str) -> Option<String>) -> Result<(), Failure> {
        for (given, flag, name, feature) in [
            (&self.namespace, "-namespace", "CONSUL_NAMESPACE", "Namespaces"),
            (&self.partition, "-partition", "CONSUL_PARTITION", "Partitions"),
        ] {
            let (from, value) = match given {
                Some(value) => (flag, Some(value.clone())),
                None => (name, variable(name)),
            };
            if let Some(value) = value.filter(|value| !matches!(value.as_str(), "" | "default")) {
                return Err(Failure::new(format!(
                    "{from} is {value:?}, but {feature} are a Consul Enterprise feature: omit it or set it to \
                     \"default\""
                )));
            }
        }
        Ok(())
    }

    /// Returns the PEM CA certificates that verify the agent, if a flag or variable sets them.
    ///
    /// # Errors
    /// See [`authorities`].
    pub(crate) fn authorities(&self, variable: &dyn Fn(&str) -> Option<String>) -> Result<Option<String>, Failure> {
        let of = |flag: &Option<PathBuf>, name: &str| flag.clone().or_else(|| variable(name).map(PathBuf::from));
        let named = of(&self.ca_file, "CONSUL_CACERT").or_else(|| of(&self.ca_path, "CONSUL_CAPATH"));
        named.map(|path| authorities(&path)).transpose()
    }

    /// Loads the client certificate for mTLS, if configured.
    fn certificate(&self, variable: &dyn Fn(&str) -> Option<String>) -> Result<Option<ClientCertificate>, Failure> {
        let of = |flag: &Option<PathBuf>, name: &str| flag.clone().or_else(|| variable(name).map(PathBuf::from));
        match (of(&self.client_cert, "CONSUL_CLIENT_CERT"), of(&self.client_key, "CONSUL_CLIENT_KEY")) {
            (None, None) => Ok(None),
            (Some(chain), Some(key)) => {
                Ok(Some(ClientCertificate { chain_pem: read(&chain)?.to_string(), key_pem: read(&key)? }))
            }
            _ => Err(Failure::new("-client-cert and -client-key must be specified together")),
        }
    }
}

/// Reads a CA file, or concatenates all files in a CA directory.
///
/// # Errors
/// A file cannot be read. The error includes its path.
pub(crate) fn authorities(path: &Path) -> Result<String, Failure> {
    let files = authority_files(path).map_err(|error| Failure::of(&error))?;
    let texts: Result<Vec<String>, Failure> = files.iter().map(|path| Ok(read(path)?.to_string())).collect();
    Ok(texts?.join("\n"))
}

fn read_token(path: &Path) -> Result<String, Failure> {
    let text = read(path)?;
    let token = text.trim();
    if token.is_empty() {
        return Err(Failure::new(format!("token file {} is empty", path.display())));
    }
    Ok(token.to_owned())
}

fn read(path: &Path) -> Result<Zeroizing<String>, Failure> {
    let unreadable = |reason: String| Failure::new(format!("cannot read {}: {reason}", path.display()));
    let length = std::fs::metadata(path).map_err(|error| unreadable(error.to_string()))?.len();
    if length > FILE_BYTES_MAX {
        return Err(unreadable(format!("file size {length} exceeds the limit of {FILE_BYTES_MAX} bytes")));
    }
    lictor_runtime::text::read(path).map(Zeroizing::new).map_err(|error| unreadable(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(flags: &ApiFlags, variables: &[(&str, &str)]) -> Result<ClientSettings, Failure> {
        flags.settings(&|name| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned()))
    }

    #[test]
    fn address_precedence_is_flag_then_variable_then_default() {
        let flags = ApiFlags { http_addr: Some("a:1".into()), ..ApiFlags::default() };
        let variables = [("CONSUL_HTTP_ADDR", "https://b:2")];
        assert_eq!(settings(&flags, &variables).unwrap().address, "http://a:1");
        assert_eq!(settings(&ApiFlags::default(), &variables).unwrap().address, "https://b:2");
        assert_eq!(settings(&ApiFlags::default(), &[]).unwrap().address, "http://127.0.0.1:8500");
        let tls = settings(&ApiFlags::default(), &[("CONSUL_HTTP_SSL", "true"), ("CONSUL_HTTP_ADDR", "c:3")]);
        assert_eq!(tls.unwrap().address, "https://c:3");
    }

    #[test]
    fn token_precedence_matches_consul() {
        let directory = tempfile::tempdir().unwrap();
        let (first, third) = (directory.path().join("first"), directory.path().join("third"));
        // As PowerShell saves it.
        std::fs::write(&first, b"\xff\xfef\0i\0r\0s\0t\0\r\0\n\0").unwrap();
        std::fs::write(&third, " third ").unwrap();
        let variables = [("CONSUL_HTTP_TOKEN_FILE", third.to_str().unwrap()), ("CONSUL_HTTP_TOKEN", "fourth")];
        let mut flags = ApiFlags { token: Some("second".into()), token_file: Some(first), ..ApiFlags::default() };
        let mut taken = Vec::new();
        taken.push(settings(&flags, &variables).unwrap().token);
        flags.token_file = None;
        taken.push(settings(&flags, &variables).unwrap().token);
        flags.token = None;
        taken.push(settings(&flags, &variables).unwrap().token);
        taken.push(settings(&flags, &variables[1..]).unwrap().token);
        taken.push(settings(&flags, &[]).unwrap().token);
        let taken: Vec<_> = taken.iter().map(Option::as_deref).collect();
        assert_eq!(taken, [Some("first"), Some("second"), Some("third"), Some("fourth"), None]);
    }

    #[test]
    fn https_client_loads_ca_and_certificate_from_files() {
        let directory = tempfile::tempdir().unwrap();
        let at = |name: &str| directory.path().join(name);
        std::fs::create_dir(at("authorities")).unwrap();
        for (name, text) in [("authorities/b", "B"), ("authorities/a", "A"), ("cert", "C"), ("key", "K")] {
            std::fs::write(at(name), text).unwrap();
        }
        let flags = ApiFlags { ca_path: Some(at("authorities")), ..ApiFlags::default() };
        let (cert, key) = (at("cert"), at("key"));
        let variables = [
            ("CONSUL_HTTP_ADDR", "https://a:1"),
            ("CONSUL_CLIENT_CERT", cert.to_str().unwrap()),
            ("CONSUL_CLIENT_KEY", key.to_str().unwrap()),
            ("CONSUL_HTTP_AUTH", "user:pass"),
            ("CONSUL_HTTP_SSL_VERIFY", "false"),
        ];
        let taken = settings(&flags, &variables).unwrap();
        assert_eq!(taken.ca_pem.as_deref(), Some("A\nB"));
        let certificate = taken.certificate.unwrap();
        assert_eq!((certificate.chain_pem.as_str(), certificate.key_pem.as_str()), ("C", "K"));
        assert_eq!((taken.basic_auth.as_deref(), taken.is_unverified), (Some("user:pass"), true));
        let plain = settings(&flags, &[("CONSUL_CLIENT_CERT", "/nowhere")]).unwrap();
        assert!(plain.certificate.is_none() && plain.ca_pem.is_none(), "plain HTTP reads no file");
    }

    #[tokio::test]
    async fn basic_auth_is_sent_with_token() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        lictor_runtime::Tasks::new().spawn(async move {
            use tokio::io::{AsyncReadExt, AsyncWriteExt};
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut read = [0; 4096];
            let count = stream.read(&mut read).await.unwrap();
            let head = String::from_utf8_lossy(&read[..count]).to_ascii_lowercase();
            let both = head.contains("authorization: basic dxnlcjpwyxnz\r\n") && head.contains("x-consul-token: t\r\n");
            let reply = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{both}", both.to_string().len());
            stream.write_all(reply.as_bytes()).await.unwrap();
        });
        let flags = ApiFlags { token: Some("t".into()), ..ApiFlags::at(&address) };
        let client = Client::new(settings(&flags, &[("CONSUL_HTTP_AUTH", "user:pass")]).unwrap()).unwrap();
        let both: bool = Api::of(client).get("/v1/status/leader", &[]).await.unwrap();
        assert!(both);
    }

    #[test]
    fn host_is_extracted_from_address() {
        let host = |address| Client::new(settings(&ApiFlags::at(address), &[]).unwrap()).unwrap().host().to_owned();
        let found = ["10.0.0.1:8500", "http://agent", "[::1]:8500", "http://[::1]", "unix:///run/agent"].map(host);
        assert_eq!(found, ["10.0.0.1", "agent", "[::1]", "[::1]", "localhost"]);
    }

    #[tokio::test]
    async fn unix_socket_address_is_supported() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("http.sock");
        let listener = tokio::net::UnixListener::bind(&path).unwrap();
        lictor_runtime::Tasks::new().spawn(async move {
            use tokio::io::{AsyncReadExt, AsyncWriteExt};
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut read = [0; 4096];
            let count = stream.read(&mut read).await.unwrap();
            let is_leader_request = read[..count].starts_with(b"GET /v1/status/leader HTTP/1.1\r\n");
            let body = if is_leader_request { "\"10.0.0.1:8300\"" } else { "\"\"" };
            let reply = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
            stream.write_all(reply.as_bytes()).await.unwrap();
        });
        let address = format!("unix://{}", path.display());
        let leader: String =
            Api::connect(&ApiFlags::at(&address)).unwrap().get("/v1/status/leader", &[]).await.unwrap();
        assert_eq!(leader, "10.0.0.1:8300");
        let unreachable = Api::connect(&ApiFlags::at(&format!("{address}.gone"))).unwrap();
        let error = unreachable.get::<String>("/v1/status/leader", &[]).await.unwrap_err().to_string();
        assert!(error.contains("http.sock.gone"), "{error}");
        assert!(Api::connect(&ApiFlags::at("unix://")).is_err());
    }

    #[test]
    fn unsupported_settings_are_rejected() {
        let refused = |variables: &[(&str, &str)]| settings(&ApiFlags::default(), variables).err().unwrap().to_string();
        assert!(refused(&[("CONSUL_NAMESPACE", "a")]).contains("Namespaces are a Consul Enterprise feature"));
        assert!(refused(&[("CONSUL_PARTITION", "a")]).contains("Partitions are a Consul Enterprise feature"));
        assert!(settings(&ApiFlags::default(), &[("CONSUL_NAMESPACE", "default"), ("CONSUL_PARTITION", "")]).is_ok());
        let address = ("CONSUL_HTTP_ADDR", "https://a:1");
        assert!(refused(&[address, ("CONSUL_CLIENT_CERT", "/x")]).contains("must be specified together"));
        assert!(refused(&[address, ("CONSUL_CAPATH", "/nowhere")]).contains("/nowhere"));
        let socket = settings(&ApiFlags::default(), &[("CONSUL_HTTP_ADDR", "unix:///run/consul.sock")]);
        assert_eq!(socket.unwrap().address, "unix:///run/consul.sock");
        let missing = ApiFlags { token_file: Some("/nowhere/token".into()), ..ApiFlags::default() };
        assert!(settings(&missing, &[]).err().unwrap().to_string().contains("/nowhere/token"));
    }
}
