//! One-shot HTTP client for external services, such as the Kubernetes API server and JWKS endpoints. A request that
//! carries a secret must use HTTPS, unless it is sent with `exchange`.
//!
//! `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY` apply to `get` and `exchange`. The Kubernetes API is always dialed directly.

use std::path::Path;

use http::{Method, Request, Response, Uri};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Bytes;
use lictor_client::one_shot;
use lictor_client::outside::Route;
#[doc(hidden)]
pub use lictor_client::outside::Tls;
use lictor_identity::files::authority_files;
use lictor_identity::trust;
use lictor_runtime::Resolver;
use lictor_runtime::transport::Stream;
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

/// Maximum response size, enough for several hundred pods.
const REPLY_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The most redirects that [`get`] follows.
const REDIRECTS_MAX: usize = 10;
const INVALID_REQUEST: &str = "the URL or a header has an invalid character";
/// What an error advises if the caller has not named the source of its CAs.
const ANY_CA_SETTING: &str = "the CA setting for this address";

/// An outgoing request.
pub struct HttpsRequest<'a> {
    /// `https://HOST[:PORT]/PATH`. `http://` is allowed without a token or body, because Nomad publishes its keys that
    /// way.
    pub url: String,
    /// The HTTP method.
    pub method: Method,
    /// The bearer token; empty for none.
    pub bearer: &'a str,
    /// The JSON body; empty for none.
    pub body: String,
}

/// Parses CA certificates from PEM.
///
/// # Errors
/// A certificate is malformed, or there is none.
pub fn roots_of(pem: &str) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        let added = certificate.map_err(|error| error.to_string()).map(|it| roots.add(it));
        added?.map_err(|error| error.to_string())?;
    }
    if roots.is_empty() { Err("no certificate found".into()) } else { Ok(roots) }
}

/// Loads the system's trusted CAs.
///
/// # Errors
/// There are none.
pub fn machine_roots() -> Result<RootCertStore, String> {
    trust::system_roots()
}

/// Loads CA certificates from a file or a directory of files.
pub(crate) fn roots_in(path: &Path) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for file in authority_files(path).map_err(|error| error.to_string())? {
        trust::add_file(&mut roots, &file).map_err(|error| format!("{}: {error}", file.display()))?;
    }
    Ok(roots)
}

/// Sends one request on a new connection and returns the status and body. The caller must apply a timeout.
///
/// # Errors
/// No response was received. The message names the step that failed.
pub async fn ask(resolver: &Resolver, roots: RootCertStore, request: HttpsRequest<'_>) -> Result<(u16, Bytes), String> {
    ask_for(resolver, roots, ANY_CA_SETTING, request).await
}

/// Like [`ask`], with `roots` from the setting `ca_setting`.
#[doc(hidden)]
pub async fn ask_for(
    resolver: &Resolver,
    roots: RootCertStore,
    ca_setting: &str,
    request: HttpsRequest<'_>,
) -> Result<(u16, Bytes), String> {
    let response = send(resolver, roots, ca_setting, request, Route::default()).await?;
    Ok((response.status().as_u16(), response.into_body()))
}

/// Fetches a public document. It follows redirects, but never from HTTPS to HTTP or to a link-local address. `roots` is
/// called for HTTPS only. The caller must apply a timeout.
///
/// # Errors
/// A request failed, a redirect was refused, or the final status is not 200.
pub async fn get(
    resolver: &Resolver,
    roots: &(dyn Fn() -> Result<RootCertStore, String> + Sync),
    url: &str,
) -> Result<Bytes, String> {
    get_for(resolver, roots, ANY_CA_SETTING, url).await
}

/// Like [`get`], with `roots` from the setting `ca_setting`.
#[doc(hidden)]
pub async fn get_for(
    resolver: &Resolver,
    roots: &(dyn Fn() -> Result<RootCertStore, String> + Sync),
    ca_setting: &str,
    url: &str,
) -> Result<Bytes, String> {
    let mut url = url.to_owned();
    for redirects in 0..=REDIRECTS_MAX {
        let roots = if url.starts_with("http://") { RootCertStore::empty() } else { roots()? };
        let request = HttpsRequest { url: url.clone(), method: Method::GET, bearer: "", body: String::new() };
        let uri = url.parse().map_err(|error| format!("{url}: invalid URL: {error}"))?;
        let route = Route::from_environment(&uri, redirects > 0)?;
        let response = send(resolver, roots, ca_setting, request, route).await?;
        let location = response.headers().get(http::header::LOCATION).and_then(|it| it.to_str().ok());
        match (response.status().as_u16(), location) {
            (200, _) => return Ok(response.into_body()),
            (301..=303 | 307 | 308, Some(location)) => url = redirected(&url, location)?,
            (status, _) => return Err(format!("{url} returned status {status}")),
        }
    }
    Err(format!("{url}: more than {REDIRECTS_MAX} redirects"))
}

/// Resolves a `Location` header against the URL that returned it. It fails for a redirect from HTTPS to HTTP.
#[doc(hidden)]
pub fn redirected(url: &str, location: &str) -> Result<String, String> {
    let base: Uri = url.parse().map_err(|error| format!("{url}: {error}"))?;
    let (scheme, authority) = (base.scheme_str().unwrap_or_default(), base.authority().map_or("", |it| it.as_str()));
    let is_absolute = location.split(['/', '?']).next().is_some_and(|first| first.ends_with(':'));
    let next = match location.as_bytes() {
        _ if is_absolute => location.to_owned(),
        [b'/', b'/', ..] => format!("{scheme}:{location}"),
        [b'/', ..] => format!("{scheme}://{authority}{location}"),
        _ => format!("{scheme}://{authority}{}/{location}", base.path().rsplit_once('/').unwrap_or_default().0),
    };
    if scheme == "https" && !next.starts_with("https://") {
        return Err(format!("{url}: refusing a redirect from HTTPS to {next}"));
    }
    Ok(next)
}

/// Opens a TLS connection to the host of an `https://` URL.
pub(crate) async fn connect_tls(resolver: &Resolver, roots: RootCertStore, url: &str) -> Result<Stream, String> {
    let uri = url.parse().map_err(|error| format!("{url}: invalid URL: {error}"))?;
    let tls = Tls::trusting(roots, ANY_CA_SETTING)?;

    Route::default().connect(resolver, Some(tls), &uri).await.map_err(|error| format!("{url}: {error}"))
}

async fn send(
    resolver: &Resolver,
    roots: RootCertStore,
    ca_setting: &str,
    HttpsRequest { url, method, bearer, body }: HttpsRequest<'_>,
    route: Route,
) -> Result<Response<Bytes>, String> {
    let uri: Uri = url.parse().map_err(|error| format!("{url}: invalid URL: {error}"))?;
    let tls = match uri.scheme_str() {
        Some("http") if bearer.is_empty() && body.is_empty() => None,
        Some("https") => Some(Tls::trusting(roots, ca_setting).map_err(|error| format!("{url}: TLS: {error}"))?),
        _ => return Err(format!("{url}: invalid URL: must begin with https:// and a host")),
    };
    let mut request = Request::builder().method(method).uri(uri).header("content-type", "application/json");
    if !bearer.is_empty() {
        request = request.header("authorization", format!("Bearer {bearer}"));
    }
    exchange_over(resolver, tls, request, body, route).await
}

/// Sends a request with an absolute URI on a new connection. The caller must apply a timeout.
#[doc(hidden)]
pub async fn exchange(
    resolver: &Resolver,
    tls: Option<Tls<'_>>,
    request: http::request::Builder,
    body: String,
    is_redirected: bool,
) -> Result<Response<Bytes>, String> {
    let route = Route::from_environment(request.uri_ref().ok_or(INVALID_REQUEST)?, is_redirected)?;
    exchange_over(resolver, tls, request, body, route).await
}

async fn exchange_over(
    resolver: &Resolver,
    tls: Option<Tls<'_>>,
    mut request: http::request::Builder,
    body: String,
    route: Route,
) -> Result<Response<Bytes>, String> {
    let uri = request.uri_ref().ok_or(INVALID_REQUEST)?.clone();
    let failed = |what: &str, error: &dyn std::fmt::Display| format!("{uri}: {what}: {error}");
    let stream = route.connect(resolver, tls, &uri).await.map_err(|error| format!("{uri}: {error}"))?;
    let (mut sender, connection) = one_shot::handshake(stream).await.map_err(|error| failed("HTTP", &error))?;

    match route.forwarding_proxy(&uri) {
        // The proxy needs the absolute URI.
        Some(proxy) => {
            if let Some(authorization) = proxy.authorization() {
                request = request.header(http::header::PROXY_AUTHORIZATION, authorization);
            }
        }
        None => request = request.uri(uri.path_and_query().map_or("/", |target| target.as_str())),
    }
    let request = request
        .header("host", uri.authority().map_or("", |it| it.as_str()))
        .header("user-agent", concat!("lictor/", env!("CARGO_PKG_VERSION")));
    let request = request.body(Full::new(Bytes::from(body))).map_err(|error| failed("HTTP", &error))?;

    let exchange = async {
        let response = sender.send_request(request).await.map_err(|error| failed("HTTP", &error))?;
        let (head, body) = response.into_parts();
        let body = Limited::new(body, REPLY_BYTES_MAX).collect().await;
        Ok(Response::from_parts(head, body.map_err(|error| failed("reading the response", &error))?.to_bytes()))
    };
    let result = connection.drive(exchange).await;
    result.map_err(|failure| failure.connection.map_or(failure.error, |error| failed("connection", &error)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn token_is_never_sent_without_tls() {
        let (url, body) = ("http://127.0.0.1:9/".to_owned(), String::new());
        let request = HttpsRequest { url, method: Method::GET, bearer: "secret", body };
        let refused = ask(&Resolver::from_system(), RootCertStore::empty(), request).await.unwrap_err();
        assert!(refused.contains("must begin with https://"), "{refused}");
    }

    #[test]
    fn redirects_resolve_against_their_url_and_never_leave_https() {
        let from = |location| redirected("https://id.example:8443/realm/keys?v=1", location);
        assert_eq!(from("https://other.example/k").unwrap(), "https://other.example/k");
        assert_eq!(from("//other.example/k").unwrap(), "https://other.example/k");
        assert_eq!(from("/k?next=http://a").unwrap(), "https://id.example:8443/k?next=http://a");
        assert_eq!(from("k2").unwrap(), "https://id.example:8443/realm/k2");
        for refused in ["http://id.example/k", "file:///etc/passwd"] {
            assert!(from(refused).unwrap_err().contains("refusing a redirect"), "{refused}");
        }
    }
}
