//! The files with which a terminating gateway originates TLS to a linked service.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;

use lictor_identity::KeyedChain;
use lictor_proxy::inbound::Origination;
use lictor_runtime::text;
use lictor_types::ServiceName;
use lictor_types::gateway::GatewayService;

/// The system's CAs in Envoy's image, which Consul's manuals name, and in ours.
const SYSTEM_BUNDLES: (&str, &str) = ("/etc/ssl/cert.pem", "/etc/ssl/certs/ca-certificates.crt");
/// The largest file. The system's CAs have about 200 kB.
const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// The TLS settings of a linked service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TlsFiles {
    ca: String,
    /// The client certificate and its key.
    client: Option<(String, String)>,
    sni: Option<String>,
}

/// Loads one service's files, and retains the last good result while the settings stay the same.
#[derive(Default)]
pub(super) struct TlsLoader {
    /// With the hash of the files' content.
    loaded: Option<(TlsFiles, u64, Origination)>,
    /// The error that has been logged.
    error: Option<String>,
}

impl TlsFiles {
    /// `None` if the service is dialled in plain text.
    pub(super) fn of(linked: &GatewayService) -> Option<Self> {
        let GatewayService { ca_file, cert_file, key_file, sni, .. } = linked;
        (!ca_file.is_empty()).then(|| Self {
            ca: ca_file.clone(),
            client: (!cert_file.is_empty()).then(|| (cert_file.clone(), key_file.clone())),
            sni: (!sni.is_empty()).then(|| sni.clone()),
        })
    }
}

impl TlsLoader {
    /// Reads `files`. `None` if they have never been usable.
    pub(super) fn load(&mut self, service: &ServiceName, files: &TlsFiles) -> Option<Origination> {
        self.loaded.take_if(|(loaded, ..)| *loaded != *files);
        let error = self.reload(files).err();
        if let Some(error) = error.as_ref().filter(|_| error != self.error) {
            let has_previous = self.loaded.is_some();
            tracing::error!(%service, error, has_previous, "failed to load the TLS files of a linked service; retrying");
        }
        self.error = error;
        self.loaded.as_ref().map(|(.., origination)| origination.clone())
    }

    fn reload(&mut self, files: &TlsFiles) -> Result<(), String> {
        let is_envoys = files.ca == SYSTEM_BUNDLES.0 && !Path::new(&files.ca).exists();
        let roots = read("CAFile", if is_envoys { SYSTEM_BUNDLES.1 } else { &files.ca })?;
        let client = match &files.client {
            Some((certificate, key)) => Some((read("CertFile", certificate)?, read("KeyFile", key)?)),
            None => None,
        };
        let mut hasher = DefaultHasher::new();
        (&roots, &client).hash(&mut hasher);
        let hash = hasher.finish();
        if self.loaded.as_ref().is_none_or(|(_, loaded, _)| *loaded != hash) {
            let client = client.map(|(certificate, key)| KeyedChain::from_pem(&certificate, &key)).transpose();
            let client = client.map_err(|error| format!("CertFile and KeyFile: {error}"))?;
            self.loaded = Some((files.clone(), hash, Origination::new(&roots, client.as_ref(), files.sni.as_deref())?));
        }
        Ok(())
    }
}

fn read(field: &str, path: &str) -> Result<String, String> {
    let failed = |error: std::io::Error| format!("{field} {path}: {error}");
    let metadata = std::fs::metadata(path).map_err(failed)?;
    if !metadata.is_file() || metadata.len() > FILE_BYTES_MAX {
        return Err(format!("{field} {path}: not a regular file of at most {FILE_BYTES_MAX} bytes"));
    }
    text::read(Path::new(path)).map_err(failed)
}

#[cfg(test)]
mod tests {
    use lictor_proxy::testing::mesh_ca;

    use super::*;

    #[test]
    fn last_good_files_stay_until_they_or_the_settings_change() {
        let directory = tempfile::tempdir().unwrap();
        let (path, service) = (directory.path().join("ca.pem"), "db".parse().unwrap());
        let files = TlsFiles { ca: path.display().to_string(), client: None, sni: None };
        let mut loader = TlsLoader::default();
        assert!(loader.load(&service, &files).is_none());
        assert!(loader.error.as_ref().unwrap().starts_with("CAFile"));

        std::fs::write(&path, mesh_ca().root_pem()).unwrap();
        let first = loader.load(&service, &files);
        assert!(first.is_some() && loader.load(&service, &files) == first, "unchanged files retain their pools");
        std::fs::write(&path, mesh_ca().root_pem()).unwrap();
        let renewed = loader.load(&service, &files);
        assert!(renewed.is_some() && renewed != first);

        std::fs::write(&path, "truncated").unwrap();
        assert!(loader.load(&service, &files) == renewed);
        assert!(loader.load(&service, &TlsFiles { sni: Some("db.example".into()), ..files }).is_none());
    }
}
