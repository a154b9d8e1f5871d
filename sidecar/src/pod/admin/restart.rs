//! The endpoint by which `kubectl lictor upgrade-sidecars` announces a restart, through a port-forward.

use std::net::IpAddr;

use hyper::StatusCode;

use super::{Health, Reply};

impl Health {
    pub(super) fn serve_restart(&self, method: &str, from: IpAddr) -> Reply {
        if !from.to_canonical().is_loopback() {
            return Reply::of(StatusCode::FORBIDDEN);
        }

        let restart = &self.pod.restart;
        let status = match method {
            "GET" => restart.status(),
            "PUT" => restart.announce(),
            "DELETE" => {
                restart.revoke();
                restart.status()
            }
            "POST" => {
                restart.given_up.notify_one();
                restart.status()
            }
            _ => return Reply::of(StatusCode::METHOD_NOT_ALLOWED),
        };
        Reply { status: StatusCode::OK, body: serde_json::json!(status).to_string() }
    }
}
