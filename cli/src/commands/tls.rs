//! `lictor tls`: creates the server CA and certificates in the working directory, with Consul's file names.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use lictor_identity::peers::expiry_of;
use lictor_identity::{HttpsCertificate, ServerCa, ServerCaRequest, ServerCertificateRequest};
use lictor_runtime::{Clock, SystemClock};

use crate::key_file::{Secrecy, create_all};
use crate::output::{Failure, Output};

/// Maximum number of numbered certificate files per datacenter in one directory.
const CERTIFICATES_MAX: u32 = 10_000;
const DAY: u64 = 24 * 60 * 60;
const WARNING: &str = "==> WARNING: Server Certificates grants authority to become a
    server and access all state in the cluster including root keys
    and all ACL tokens. Do not distribute them to production hosts
    that are not server nodes. Store them as securely as CA keys.";

/// Subcommands of `lictor tls`.
#[derive(Subcommand)]
pub(crate) enum TlsCommand {
    /// Manage the server certificate authority (CA)
    #[command(subcommand)]
    Ca(CaCommand),
    /// Manage certificates for servers, HTTPS listeners and the CLI
    #[command(subcommand)]
    Cert(CertCommand),
}

/// Subcommands of `lictor tls ca`.
#[derive(Subcommand)]
pub(crate) enum CaCommand {
    /// Create a CA, valid for five years by default
    Create(CaFlags),
}

/// Flags of `lictor tls ca create`.
#[derive(Args)]
pub(crate) struct CaFlags {
    /// DNS domain of the cluster.
    #[arg(long, value_name = "NAME", default_value = "consul")]
    domain: String,
    /// Datacenter, used only in the CA's common name.
    #[arg(long, value_name = "NAME", default_value = "dc1")]
    dc: String,
    /// Number of days that the CA is valid.
    #[arg(long, default_value_t = 1825, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    days: u32,
    /// Common name of the CA.
    #[arg(long, value_name = "NAME")]
    common_name: Option<String>,
    /// Cluster ID, a UUID, used only in the CA's common name.
    #[arg(long, value_name = "UUID", conflicts_with = "common_name")]
    cluster_id: Option<String>,
    /// Add X.509 name constraints that permit only localhost, -domain and each -additional-name-constraint.
    #[arg(long)]
    name_constraint: bool,
    /// Additional domain that the CA may sign for. May be specified multiple times.
    #[arg(long, value_name = "NAME", requires = "name_constraint")]
    additional_name_constraint: Vec<String>,
    /// Output directory. Empty means the working directory.
    #[arg(skip)]
    directory: PathBuf,
}

/// Subcommands of `lictor tls cert`.
#[derive(Subcommand)]
pub(crate) enum CertCommand {
    /// Create a private key and certificate
    Create(Box<CertFlags>),
}

/// Flags of `lictor tls cert create`.
#[derive(Args)]
pub(crate) struct CertFlags {
    /// Create a server certificate.
    #[arg(long)]
    server: bool,
    /// Create a certificate for a client agent's HTTPS listener. It grants no access to the server port.
    #[arg(long)]
    client: bool,
    /// Create a client certificate for the CLI, for HTTPS listeners that require mTLS.
    #[arg(long)]
    cli: bool,
    /// CA certificate file. Defaults to DOMAIN-agent-ca.pem.
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// CA key file. Defaults to DOMAIN-agent-ca-key.pem.
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Datacenter of the certificate.
    #[arg(long, value_name = "NAME", default_value = "dc1")]
    dc: String,
    /// Number of days that the certificate is valid, capped by the CA's expiry.
    #[arg(long, default_value_t = 365)]
    days: u32,
    /// DNS domain of the cluster.
    #[arg(long, value_name = "NAME", default_value = "consul")]
    domain: String,
    /// Node name of the server, added as a subject alternative name. Requires -server.
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Additional DNS subject alternative name. May be specified multiple times.
    #[arg(long, value_name = "NAME")]
    additional_dnsname: Vec<String>,
    /// Additional IP subject alternative name. May be specified multiple times.
    #[arg(long, value_name = "ADDRESS")]
    additional_ipaddress: Vec<IpAddr>,
    /// Output directory. Empty means the working directory.
    #[arg(skip)]
    directory: PathBuf,
}

pub(super) fn run(command: TlsCommand) -> Result<Output, Failure> {
    match command {
        TlsCommand::Ca(CaCommand::Create(flags)) => create_ca(&flags),
        TlsCommand::Cert(CertCommand::Create(flags)) => create_certificate(&flags),
    }
}

fn create_ca(flags: &CaFlags) -> Result<Output, Failure> {
    let constrained = flags.name_constraint.then(|| ["localhost".to_owned(), flags.domain.clone()]);
    let request = ServerCaRequest {
        datacenter: flags.dc.clone(),
        domain: flags.domain.clone(),
        common_name: flags.common_name.clone().or(flags.cluster_id.as_ref().map(|id| format!("Lictor Server CA {id}"))),
        valid_for: Duration::from_secs(u64::from(flags.days) * DAY),
        permitted_domains: constrained.into_iter().flatten().chain(flags.additional_name_constraint.clone()).collect(),
    };
    let ca = ServerCa::create_as(&request, SystemClock.now()).map_err(Failure::because("failed to create the CA"))?;
    let certificate = format!("{}-agent-ca.pem", flags.domain);
    let key = format!("{}-agent-ca-key.pem", flags.domain);
    create_all(&[
        (&flags.directory.join(&certificate), ca.certificate_pem(), Secrecy::Public),
        (&flags.directory.join(&key), ca.key_pem(), Secrecy::Secret),
    ])?;
    Ok(Output::lines([format!("==> Saved {certificate}"), format!("==> Saved {key}")]))
}

fn create_certificate(flags: &CertFlags) -> Result<Output, Failure> {
    let whose = match (flags.server, flags.client, flags.cli) {
        (true, false, false) => None,
        (false, true, false) => Some(HttpsCertificate::Client),
        (false, false, true) => Some(HttpsCertificate::Cli),
        _ => return Err(Failure::new("Please provide either -server, -client, or -cli")),
    };
    let ca_file = flags.ca.clone().unwrap_or_else(|| format!("{}-agent-ca.pem", flags.domain).into());
    let key_file = flags.key.clone().unwrap_or_else(|| format!("{}-agent-ca-key.pem", flags.domain).into());
    let read = |path: &Path, what: &str| {
        lictor_runtime::text::read(&flags.directory.join(path))
            .map_err(Failure::because(format!("Error reading {what} {}", path.display())))
            .map(zeroize::Zeroizing::new)
    };
    let (ca, key) = (read(&ca_file, "CA")?, read(&key_file, "CA key")?);
    let server_ca = ServerCa::from_pem(&ca, &key).map_err(Failure::because("failed to load the CA"))?;

    let mut request = ServerCertificateRequest::new(&flags.dc, &flags.domain);
    request.valid_for = Duration::from_secs(u64::from(flags.days) * DAY);
    request.dns_names = flags.additional_dnsname.iter().map(|name| name.trim().to_owned()).collect();
    if let Some(node) = flags.node.as_ref().filter(|_| whose.is_some()) {
        return Err(Failure::new(format!("-node={node} applies only to server certificates: use it with -server")));
    }
    if let Some(node) = &flags.node {
        request.dns_names.push(format!("{node}.server.{}.{}", flags.dc, flags.domain));
    }
    request.ip_addresses = flags.additional_ipaddress.clone();
    if whose != Some(HttpsCertificate::Cli) {
        request.dns_names.push("localhost".into());
        request.ip_addresses.push([127, 0, 0, 1].into());
    }
    let now = SystemClock.now();
    let issued = match whose {
        None => server_ca.sign_server(&request, now),
        Some(whose) => server_ca.sign_https(whose, &request, now),
    };
    let issued = issued.map_err(Failure::because("cannot sign the certificate"))?;

    let prefix = format!("{}-{}-{}", flags.dc, whose.map_or("server", HttpsCertificate::as_str), flags.domain);
    let names =
        (0..CERTIFICATES_MAX).map(|number| (format!("{prefix}-{number}.pem"), format!("{prefix}-{number}-key.pem")));
    let (certificate, key) = names
        .into_iter()
        .find(|(certificate, key)| ![certificate, key].iter().any(|name| flags.directory.join(name).exists()))
        .ok_or_else(|| Failure::new("Could not find a filename that doesn't already exist"))?;
    create_all(&[
        (&flags.directory.join(&certificate), &issued.chain_pem, Secrecy::Public),
        (&flags.directory.join(&key), &issued.key_pem, Secrecy::Secret),
    ])?;

    let days = expiry_of(&issued.chain_pem).and_then(|end| end.duration_since(now).ok());
    // Certificates count in whole seconds, so one that has its full lifetime may lack a fraction of a second.
    let days = days.map(|left| (left.as_secs() + 1) / DAY).filter(|days| *days < u64::from(flags.days));
    let shortened = days.map(|days| {
        format!(
            "the certificate is valid for {days} days instead of {}, because its CA expires then; see \"Replace the \
             server CA\" in the documentation",
            flags.days
        )
    });

    let warning = whose.is_none().then(|| WARNING.to_owned());
    Ok(Output::lines(warning.into_iter().chain([
        format!("==> Using {} and {}", ca_file.display(), key_file.display()),
        format!("==> Saved {certificate}"),
        format!("==> Saved {key}"),
    ]))
    .with_warnings(shortened))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::SystemTime;

    use clap::Parser;
    use lictor_identity::files::{read_keyed_chain, read_roots};
    use rustls::client::WebPkiServerVerifier;
    use rustls::client::danger::ServerCertVerifier;
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, ServerName, UnixTime};

    use super::*;

    fn ca(directory: &Path) -> Result<Output, Failure> {
        create_ca(&CaFlags { directory: directory.to_owned(), ..ca_flags(&[]) })
    }

    fn ca_flags(flags: &[&str]) -> CaFlags {
        #[derive(Parser)]
        struct Line {
            #[command(flatten)]
            flags: CaFlags,
        }
        Line::parse_from(["create"].iter().chain(flags)).flags
    }

    fn certificate(directory: &Path) -> CertFlags {
        CertFlags {
            server: true,
            client: false,
            cli: false,
            ca: None,
            key: None,
            dc: "dc2".into(),
            days: 30,
            domain: "consul".into(),
            node: Some("n1".into()),
            additional_dnsname: vec![" extra.example ".into()],
            additional_ipaddress: vec![[10, 0, 0, 1].into()],
            directory: directory.to_owned(),
        }
    }

    #[test]
    fn files_have_consuls_names_and_are_numbered() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        ca(path).unwrap();
        for number in 0..2 {
            let output = String::from_utf8(create_certificate(&certificate(path)).unwrap().bytes).unwrap();
            assert!(output.contains("==> Using consul-agent-ca.pem and consul-agent-ca-key.pem\n"), "{output}");
            assert!(output.ends_with(&format!("==> Saved dc2-server-consul-{number}-key.pem\n")), "{output}");
            let (chain, key) =
                (format!("dc2-server-consul-{number}.pem"), format!("dc2-server-consul-{number}-key.pem"));
            read_keyed_chain(&path.join(chain), &path.join(key), SystemClock.now()).unwrap();
        }
        read_roots(&path.join("consul-agent-ca.pem")).unwrap();
    }

    #[test]
    fn name_constrained_ca_signs_valid_server_certificates() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let flags = ["--days=30", "--name-constraint", "--additional-name-constraint=example", "--common-name=Ours"];
        create_ca(&CaFlags { directory: path.to_owned(), ..ca_flags(&flags) }).unwrap();
        create_certificate(&certificate(path)).unwrap();
        let read = |name: &str| std::fs::read(path.join(name)).unwrap();
        let [ca, server] = ["consul-agent-ca.pem", "dc2-server-consul-0.pem"].map(read);
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(&ca).unwrap()).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build().unwrap();
        let server = CertificateDer::from_pem_slice(&server).unwrap();
        let verify = |name: &'static str, now: SystemTime| {
            let now = UnixTime::since_unix_epoch(now.duration_since(SystemTime::UNIX_EPOCH).unwrap());
            verifier.verify_server_cert(&server, &[], &ServerName::try_from(name).unwrap(), &[], now)
        };
        let now = SystemClock.now();
        verify("server.dc2.consul", now).unwrap();
        verify("extra.example", now).unwrap();
        assert!(
            verify("server.dc2.consul", now + Duration::from_secs(31 * DAY)).is_err(),
            "the certificate has expired"
        );
        // One name outside the constraints invalidates the certificate.
        let other_domain = CertFlags { additional_dnsname: vec!["www.other".into()], ..certificate(path) };
        create_certificate(&other_domain).unwrap();
        let other = CertificateDer::from_pem_slice(&read("dc2-server-consul-1.pem")).unwrap();
        let name = ServerName::try_from("server.dc2.consul").unwrap();
        assert!(verifier.verify_server_cert(&other, &[], &name, &[], UnixTime::now()).is_err());
    }

    #[test]
    fn existing_ca_is_never_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        ca(directory.path()).unwrap();
        let before = std::fs::read(directory.path().join("consul-agent-ca-key.pem")).unwrap();
        let error = ca(directory.path()).unwrap_err().to_string();
        assert!(error.ends_with("consul-agent-ca.pem already exists."), "{error}");
        assert_eq!(std::fs::read(directory.path().join("consul-agent-ca-key.pem")).unwrap(), before);
    }

    #[test]
    fn https_certificate_is_not_a_server_identity() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        ca(path).unwrap();
        for (client, kind) in [(true, "client"), (false, "cli")] {
            let flags = CertFlags { server: false, client, cli: !client, node: None, ..certificate(path) };
            let output = String::from_utf8(create_certificate(&flags).unwrap().bytes).unwrap();
            assert!(output.ends_with(&format!("==> Saved dc2-{kind}-consul-0-key.pem\n")), "{output}");
            assert!(!output.contains("WARNING"), "{output}");
            let (chain, key) = (format!("dc2-{kind}-consul-0.pem"), format!("dc2-{kind}-consul-0-key.pem"));
            let chain = read_keyed_chain(&path.join(chain), &path.join(key), SystemClock.now()).unwrap();
            let roots = read_roots(&path.join("consul-agent-ca.pem")).unwrap();
            let trust = lictor_identity::RpcTrust::new(roots, "dc2", "consul").unwrap();
            let peer = trust.classify(Some(chain.certificates()), Some(b"h2"), SystemClock.now());
            assert!(matches!(peer, Err(lictor_identity::PeerError::NotAServer(_))), "{peer:?}");
            let forged = CertFlags { additional_dnsname: vec!["Server.dc2.consul".into()], ..flags };
            let error = create_certificate(&forged).unwrap_err().to_string();
            assert!(error.contains("are those of servers"), "{error}");
        }
    }

    #[test]
    fn signing_requires_ca_and_exactly_one_kind() {
        let directory = tempfile::tempdir().unwrap();
        let missing = create_certificate(&certificate(directory.path())).unwrap_err().to_string();
        assert!(missing.starts_with("Error reading CA consul-agent-ca.pem"), "{missing}");
        let both = CertFlags { client: true, ..certificate(directory.path()) };
        assert_eq!(
            create_certificate(&both).unwrap_err().to_string(),
            "Please provide either -server, -client, or -cli"
        );
        let nothing = CertFlags { server: false, ..certificate(directory.path()) };
        assert_eq!(
            create_certificate(&nothing).unwrap_err().to_string(),
            "Please provide either -server, -client, or -cli"
        );
    }
}
