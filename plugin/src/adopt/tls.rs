//! What the clients of Consul's HTTPS verify: its CA, and the names of its servers.

use std::net::IpAddr;

use lictor_client::{Client, ClientSettings};
use lictor_identity::ServerCa;
use x509_parser::extensions::GeneralName;

use super::Adoption;
use super::plan::Findings;
use crate::tunnel::{self, Pods, Remote, Tunnel};
use crate::{Error, Result};

const HTTPS_PORT: u16 = 8501;

pub(super) struct ServerTls {
    /// As PEM, like its key.
    pub ca: String,
    /// `None` if the datacenter has that CA already.
    pub ca_key: Option<String>,
    /// DNS names and addresses, without those that Lictor's servers have anyway.
    pub names: Vec<String>,
}

impl ServerTls {
    /// `None` after an obstacle.
    pub(super) async fn read(adoption: &Adoption<'_>, findings: &mut Findings) -> Result<Option<Self>> {
        let Adoption { cluster, datacenter, release, .. } = adoption;
        let ca = release.mounted_secret(cluster, "consul-ca-cert", "tls.crt").await?;
        let certificate = release.mounted_secret(cluster, "consul-server-cert", "tls.crt").await?;

        let Some((ca, mut names)) = ca.zip(certificate.as_deref().and_then(names_in)) else {
            let fix = "name them in global.tls.caCert and server.serverCert of the release";
            findings
                .obstacles
                .insert(format!("Consul serves HTTPS, but mounts no Secrets with its CA and its certificate: {fix}"));
            return Ok(None);
        };
        let role = format!("server.{}.consul", datacenter.spec.datacenter);
        names.retain(|name| !["localhost", "127.0.0.1", "::1", &role].contains(&name.trim_start_matches("*.")));

        let compact = |pem: &str| String::from_iter(pem.split_whitespace());
        if datacenter.status.server_ca.as_ref().is_some_and(|own| compact(own).contains(&compact(&ca))) {
            return Ok(Some(Self { ca, ca_key: None, names }));
        }

        // With cert-manager, the key beside the CA's certificate is that of a server.
        let mut keys = release.possible_ca_keys(cluster).await?;
        keys.retain(|key| ServerCa::from_pem(&ca, key).is_ok());

        let ca_key = keys.pop().filter(|_| datacenter.spec.tls.issuer_ref.is_none());
        if ca_key.is_none() {
            let fix = "name a Secret with its tls.crt and tls.key in spec.tls.caSecretName, or its issuer in issuerRef";
            findings.obstacles.insert(format!("clients of HTTPS trust Consul's CA, which the datacenter lacks: {fix}"));
            return Ok(None);
        }
        Ok(Some(Self { ca, ca_key, names }))
    }

    /// Fails unless a client that trusts only Consul's CA accepts the server in `pod`, under each name.
    pub(super) async fn handshake(&self, adoption: &Adoption<'_>, pod: String) -> Result<()> {
        let remote =
            Remote { namespace: adoption.release.namespace.clone(), pods: Pods::Named(pod.clone()), port: HTTPS_PORT };
        let tunnel = Tunnel::open(adoption.cluster, remote, tunnel::listen(0).await?).await?;

        for name in self.names.iter().map(String::as_str).filter(|name| !name.starts_with('*')).chain(["localhost"]) {
            let operation = format!("verify pod {pod} as {name} with Consul's CA");
            let settings = ClientSettings {
                address: format!("https://{}", tunnel.address),
                ca_pem: Some(self.ca.clone()),
                server_name: Some(name.to_owned()),
                ..ClientSettings::default()
            };

            let client = Client::new(settings).map_err(Error::during(&operation))?;
            client.get_bytes("/v1/agent/ready", &[]).await.map_err(Error::during(&operation))?;
        }
        Ok(())
    }
}

/// The alternative names of a certificate; `None` if it is unreadable.
fn names_in(pem: &str) -> Option<Vec<String>> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(pem.as_bytes()).ok()?;
    let certificate = pem.parse_x509().ok()?;

    let name = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        GeneralName::IPAddress(bytes) => {
            let address = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            Some(address.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok()?.to_string())
        }
        _ => None,
    };
    let mut names =
        Vec::from_iter(certificate.subject_alternative_name().ok()??.value.general_names.iter().filter_map(name));

    names.sort();
    names.dedup();
    Some(names)
}
