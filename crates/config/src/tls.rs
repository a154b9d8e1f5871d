//! The `tls` block: certificates, CAs, protocol versions and cipher suites per listener.

use lictor_identity::SpokenTls;
use lictor_identity::tls::cipher_suites;
use rustls::CipherSuite;

use crate::TlsFiles;
use crate::merged::Keys;

/// Reads a listener's TLS settings, falling back to `tls.defaults`.
pub(crate) fn tls(keys: &mut Keys<'_>, listener: &str) -> TlsFiles {
    let file = |name: &str| {
        keys.path(&format!("tls.{listener}.{name}")).or_else(|| keys.path(&format!("tls.defaults.{name}")))
    };
    let (ca_file, ca_path) = (file("ca_file"), file("ca_path"));
    let (cert_file, key_file) = (file("cert_file"), file("key_file"));
    // As in Consul, `ca_file` wins over `ca_path`, even if only one of them comes from the defaults.
    let ca = ca_file.or(ca_path);
    if cert_file.is_some() != key_file.is_some() {
        keys.invalid(format!("tls.{listener}: cert_file and key_file go together; set both or neither"));
    }
    // Internal RPC always uses mTLS and TLS 1.3, whatever the configuration says.
    if listener == "internal_rpc" {
        return TlsFiles { ca, cert_file, key_file, ..TlsFiles::default() };
    }
    let verify_incoming = keys.flag(&format!("tls.{listener}.verify_incoming"));
    let verify_incoming = verify_incoming.or_else(|| keys.flag("tls.defaults.verify_incoming")).unwrap_or(false);
    if verify_incoming && ca.is_none() {
        keys.invalid(format!("tls.{listener}: verify_incoming set, and no CA certificate given in ca_file or ca_path"));
    }
    let newest_only = newest_only(keys, listener);
    let spoken = SpokenTls { newest_only, cipher_suites: suites(keys, listener, newest_only) };
    TlsFiles { ca, cert_file, key_file, verify_incoming, spoken }
}

/// Returns the listener's allowed TLS 1.2 cipher suites, configured by their Go names. Empty allows all.
fn suites(keys: &mut Keys<'_>, listener: &str, newest_only: bool) -> Vec<CipherSuite> {
    let written = keys.text(&format!("tls.{listener}.tls_cipher_suites"));
    let Some(written) = written.or_else(|| keys.text("tls.defaults.tls_cipher_suites")) else { return Vec::new() };
    if newest_only {
        keys.invalid(format!(
            "tls.{listener}: tls_cipher_suites applies only to TLS 1.2, which tls_min_version rules out"
        ));
    }
    let supported = cipher_suites();
    let (mut suites, mut unknown) = (Vec::new(), Vec::new());
    for name in written.split(',').map(str::trim) {
        match supported.iter().find(|suite| suite.as_str() == Some(name)) {
            Some(suite) => suites.push(*suite),
            // Consul still accepts these.
            None if name.ends_with("_CBC_SHA") => {
                keys.warnings.push(format!("tls.{listener}: the cipher suite {name} is weak and is ignored"));
            }
            None => unknown.push(name),
        }
    }
    if suites.is_empty() || !unknown.is_empty() {
        let supported: Vec<&str> = supported.iter().filter_map(CipherSuite::as_str).collect();
        keys.invalid(format!(
            "tls.{listener}: invalid tls_cipher_suites {written:?}; the supported suites are {}",
            supported.join(", ")
        ));
    }
    suites
}

/// Whether a listener accepts only TLS 1.3. Versions before 1.2 are never accepted.
fn newest_only(keys: &mut Keys<'_>, listener: &str) -> bool {
    const OLDER: [&str; 7] = ["TLS_AUTO", "TLSv1_0", "TLSv1_1", "TLSv1_2", "tls10", "tls11", "tls12"];
    let oldest = keys.text(&format!("tls.{listener}.tls_min_version"));
    let Some(oldest) = oldest.or_else(|| keys.text("tls.defaults.tls_min_version")) else { return false };
    let is_newest = matches!(oldest.as_str(), "TLSv1_3" | "tls13");
    if !is_newest && !OLDER.contains(&oldest.as_str()) {
        keys.invalid(format!("tls.{listener}: tls_min_version {oldest:?} must be TLSv1_2 or TLSv1_3"));
    }
    is_newest
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::{Config, ConfigErrors, Flags, Host};

    const LOOPBACK: &str = r#"bind_addr = "127.0.0.1" data_dir = "/data""#;

    fn load(fragments: &[&str]) -> Result<Config, ConfigErrors> {
        let fragments = fragments.iter().map(|&fragment| fragment.to_owned()).collect();
        let host = Host { name: "n1".into(), private_addresses: vec![[10, 0, 0, 7].into()], ..Host::default() };
        Config::load(&Flags { fragments, ..Flags::default() }, &host)
    }

    #[test]
    fn tls_min_version_is_set_per_listener() {
        let newest_only = |text| {
            load(&[LOOPBACK, text]).map(|it| (it.https_tls.spoken.newest_only, it.grpc_tls.spoken.newest_only)).unwrap()
        };
        assert_eq!((newest_only(""), newest_only("tls_min_version = \"tls12\"")), ((false, false), (false, false)));
        assert_eq!(newest_only("tls { defaults { tls_min_version = \"TLSv1_3\" } }"), (true, true));
        assert_eq!(newest_only("tls { grpc { tls_min_version = \"TLSv1_3\" } }"), (false, true));
        let unknown = load(&[LOOPBACK, "tls { https { tls_min_version = \"1.3\" } }"]).unwrap_err().to_string();
        assert!(unknown.contains("TLSv1_2 or TLSv1_3"), "{unknown}");
    }

    #[test]
    fn tls_1_2_cipher_suites_are_selected_by_name() {
        let suites =
            "tls_cipher_suites = \"TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384\"";
        let weak = suites.replace(", ", ",TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA,");
        let config = load(&[LOOPBACK, &weak]).unwrap();
        assert!(config.warnings.iter().any(|it| it.contains("CBC_SHA is weak")), "{:?}", config.warnings);
        let chosen =
            [CipherSuite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, CipherSuite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384];
        assert_eq!((&config.https_tls.spoken.cipher_suites[..], config.ignored.len()), (&chosen[..], 0));
        for (fragment, message) in [
            ("tls { https { tls_cipher_suites = \"TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA\" } }", "suites are TLS_ECDHE_"),
            ("tls { https { tls_cipher_suites = \"TLS_RSA_WITH_RC4_128_SHA\" } }", "suites are TLS_ECDHE_"),
            (&format!("{suites}\ntls_min_version = \"tls13\""), "which tls_min_version rules out"),
        ] {
            let text = load(&[LOOPBACK, fragment]).unwrap_err().to_string();
            assert!(text.contains(message), "{fragment}: {text}");
        }
    }

    #[test]
    fn ca_path_may_be_a_directory() {
        let beyond = "data_dir = \"/data\"\nlogin_token_file = \"/token\"\nca_path = \"/authorities\"";
        let config = load(&[beyond, "tls { https { verify_incoming = true } }"]).unwrap();
        assert_eq!(
            (config.rpc_tls.ca, config.https_tls.ca),
            (Some("/authorities".into()), Some("/authorities".into()))
        );
        let both = load(&[beyond, "tls { defaults { ca_file = \"/file\" } }"]).unwrap();
        assert_eq!(both.rpc_tls.ca, Some(PathBuf::from("/file")), "as in Consul");
    }

    #[test]
    fn grpc_uses_own_files_or_defaults() {
        let defaults =
            "tls { defaults { ca_file = \"/ca\" cert_file = \"/cert\" key_file = \"/key\" verify_incoming = true } }";
        let all = load(&[LOOPBACK, defaults]).unwrap();
        assert_eq!(all.grpc_tls, all.https_tls);
        assert!(all.grpc_tls.verify_incoming && !all.rpc_tls.verify_incoming);
        let own = load(&[LOOPBACK, defaults, "tls { grpc { cert_file = \"/own\" verify_incoming = false } }"]).unwrap();
        assert_eq!((own.grpc_tls.cert_file, own.grpc_tls.verify_incoming), (Some("/own".into()), false));
        assert_eq!((own.https_tls.cert_file, own.https_tls.verify_incoming), (Some("/cert".into()), true));
    }

    #[test]
    fn deprecated_verify_incoming_does_not_apply_to_grpc() {
        let verified = |text: &str| {
            let config = load(&[LOOPBACK, "ca_file = \"/ca\"", text]).unwrap();
            (config.https_tls.verify_incoming, config.grpc_tls.verify_incoming)
        };
        assert_eq!(verified("verify_incoming = true"), (true, false));
        assert_eq!(verified("tls { defaults { verify_incoming = true } }"), (true, true));
        assert_eq!(verified("verify_incoming = true\ntls { grpc { verify_incoming = true } }"), (true, true));
    }
}
