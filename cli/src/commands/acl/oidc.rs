//! The browser's part of `lictor login -type oidc`.

use std::convert::Infallible;
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hyper::server::conn::http1;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use lictor_runtime::{Rng, SystemRng};
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::time::timeout;

use crate::api::Api;
use crate::output::Failure;

/// The servers' state expires after this time.
const LOGIN_LIMIT: Duration = Duration::from_secs(600);
/// Browsers open connections that they never use.
const CONNECTIONS_MAX: usize = 32;
const CONNECTION_LIMIT: Duration = Duration::from_secs(30);

/// Sends the user to the provider, and adds the fields of the callback to `body`.
pub(super) async fn authorize(api: &Api, address: &str, body: &mut Value) -> Result<(), Failure> {
    let flag = format!("-oidc-callback-listen-addr {address}");
    let socket: SocketAddr =
        address.replace("localhost", &Ipv4Addr::LOCALHOST.to_string()).parse().map_err(Failure::because(&flag))?;
    let listener = TcpListener::bind(socket).await.map_err(Failure::because(&flag))?;
    body["RedirectURI"] = format!("http://{address}/oidc/callback").into();
    body["ClientNonce"] = SystemRng.uuid().into();
    let response = api
        .client()
        .post_json("/v1/acl/oidc/auth-url", &[], body)
        .await
        .map_err(Failure::because("Error logging in"))?;
    let response: Value = serde_json::from_slice(&response).map_err(Failure::because("Error logging in"))?;
    // The program that opens it would also open a file.
    let url = response["AuthURL"].as_str().filter(|it| it.starts_with("https://") || it.starts_with("http://"));
    let (url, state) = url
        .and_then(|url| Some((url, parameter(url, "state")?)))
        .ok_or_else(|| Failure::new("The agent returned no URL"))?;
    // Either is enough for the user.
    let _printed = writeln!(std::io::stderr(), "Complete the login in your browser:\n\n    {url}\n");
    let mut browser = Command::new(std::env::var_os("BROWSER").unwrap_or_else(|| "xdg-open".into()));
    let _started = browser.arg(url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();

    let redirect = timeout(LOGIN_LIMIT, await_redirect(&listener, &state)).await;
    let redirect = redirect.map_err(|_| Failure::new("The browser did not return in time: log in again"))??;
    let Some(code) = parameter(&redirect, "code") else {
        let error = parameter(&redirect, "error_description").or_else(|| parameter(&redirect, "error"));
        return Err(Failure::new(format!("The provider rejected the login: {:?}", error.unwrap_or_default())));
    };
    body["Code"] = code.into();
    body["State"] = state.into();
    Ok(())
}

/// Returns the target of the first request that has `state`.
async fn await_redirect(listener: &TcpListener, state: &str) -> Result<String, Failure> {
    let serve = async |stream| {
        let redirect = OnceLock::new();
        let service = hyper::service::service_fn(|request: Request<_>| {
            let target = request.uri().to_string();
            let mut response = Response::new("Return to the terminal.\n".to_owned());
            if parameter(&target, "state").as_deref() == Some(state) {
                redirect.get_or_init(|| target);
            } else {
                *response.status_mut() = StatusCode::NOT_FOUND;
            }
            std::future::ready(Ok::<_, Infallible>(response))
        });
        let connection = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service);
        let _closed = timeout(CONNECTION_LIMIT, connection).await;
        redirect.get().cloned()
    };
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => {
                connections.push(serve(accepted.map_err(Failure::because("Error awaiting the browser"))?.0));
            }
            Some(served) = connections.next() => {
                if let Some(redirect) = served {
                    return Ok(redirect);
                }
            }
        }
    }
}

fn parameter(url: &str, name: &str) -> Option<String> {
    form_urlencoded::parse(url.split_once('?')?.1.as_bytes())
        .find(|(key, _)| key == name)
        .map(|(_, value)| value.into())
}
