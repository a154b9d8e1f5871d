//! Turns the kubeconfig's credentials into a TLS connector, where kube's own falls short of kubectl.

use data_encoding::BASE64;
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use kube::Config;
use kube::client::ConfigExt;
use kube::config::AuthInfo;
use lictor_identity::KeyedChain;
use secrecy::ExposeSecret;

/// Wraps `dialer` in TLS. With `has_token`, any `exec` program has run already and has returned no certificate.
pub(super) fn connector<Dialer>(
    mut config: Config,
    has_token: bool,
    dialer: Dialer,
) -> Result<HttpsConnector<Dialer>, kube::Error> {
    let user = &mut config.auth_info;
    // kube would run it again, which may open a browser or prompt for a second factor again.
    if has_token {
        user.exec = None;
    }

    // kube cannot load an X.509 certificate of version 1, which MicroK8s issues.
    let own = own_certificate(user).filter(|_| user.exec.is_none());
    if own.is_some() {
        *user = AuthInfo::default();
    }

    let mut tls = config.rustls_client_config()?;
    if let Some(own) = own {
        tls.client_auth_cert_resolver = own.as_client_certificate();
    }

    let mut builder = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http();
    if let Some(name) = config.tls_server_name {
        let name = name.try_into().map_err(|error| kube::Error::Service(Box::new(error)))?;
        builder = builder.with_server_name_resolver(FixedServerNameResolver::new(name));
    }
    Ok(builder.enable_http1().wrap_connector(dialer))
}

/// `None` if there is none, or if it is unusable, which kube then reports.
fn own_certificate(user: &AuthInfo) -> Option<KeyedChain> {
    let read = |data: Option<&str>, file: &Option<String>| match data {
        Some(data) => String::from_utf8(BASE64.decode(data.trim().as_bytes()).ok()?).ok(),
        None => std::fs::read_to_string(file.as_ref()?).ok(),
    };

    let chain = read(user.client_certificate_data.as_deref(), &user.client_certificate)?;
    let key = read(user.client_key_data.as_ref().map(ExposeSecret::expose_secret), &user.client_key)?;
    KeyedChain::from_pem(&chain, &key).ok()
}
