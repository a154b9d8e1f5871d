//! The chained CNI plugin, which applies a pod's rules when the container runtime creates its sandbox.
//!
//! The runtime passes the pod's annotations in `runtimeConfig`, so the plugin needs no access to the Kubernetes API.
//! Multus passes none; it calls the plugin on its own, with the same document in `args`.
//! The protocol is described in <https://www.cni.dev/docs/spec/>.
//!
//! Invariants
//! - A pod without [`CONFIG_ANNOTATION`] is never changed or failed.
//! - `DEL` always succeeds: the rules disappear with the network namespace.

mod install;

use std::net::IpAddr;
use std::path::Path;
use std::thread;

pub use install::{InstallError, Installer};
use serde_json::{Value, json};

use crate::{CONFIG_ANNOTATION, Error, RedirectConfig, enter_network_namespace};

/// The plugin's `type`, and so the name under which the runtime executes the binary.
pub const PLUGIN_NAME: &str = "lictor-cni";
/// The capability that makes the runtime pass a pod's annotations.
const POD_ANNOTATIONS: &str = "io.kubernetes.cri.pod-annotations";
/// The capability that makes the runtime pass a pod's DNS configuration.
const DNS: &str = "dns";
/// Every version that has plugin chains. The plugin passes results through, so their formats do not matter.
const VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];

/// One call by the container runtime.
pub struct Request<'a> {
    /// `CNI_COMMAND`.
    pub command: &'a str,
    /// `CNI_NETNS`.
    pub network_namespace: Option<&'a Path>,
    /// The network configuration, from stdin.
    pub config: &'a [u8],
}

/// Error codes of the specification; codes from 100 are the plugin's own.
#[derive(Clone, Copy)]
enum Code {
    InvalidEnvironment = 4,
    Undecodable = 6,
    InvalidConfig = 7,
    Rules = 100,
}

/// Handles a call, and returns what to write to stdout.
///
/// # Errors
/// The error document, also for stdout. The process must then exit with a code other than 0.
pub fn handle(request: &Request<'_>) -> Result<String, String> {
    let config = serde_json::from_slice::<Value>(request.config);
    let version = config.as_ref().ok().and_then(|it| it["cniVersion"].as_str()).unwrap_or("1.0.0").to_owned();
    let result = match (request.command, config) {
        ("VERSION", _) => Ok(json!({"cniVersion": version, "supportedVersions": VERSIONS}).to_string()),
        ("DEL" | "GC" | "STATUS", _) => Ok(String::new()),
        ("ADD" | "CHECK", Err(error)) => Err((Code::Undecodable, format!("invalid network configuration: {error}"))),
        ("ADD", Ok(config)) => add(request, &config, &version),
        ("CHECK", Ok(config)) => in_pod(request, &config, check).map(|()| String::new()),
        (other, _) => Err((Code::InvalidEnvironment, format!("unknown CNI_COMMAND {other:?}"))),
    };
    result.map_err(|(code, message)| json!({"cniVersion": version, "code": code as u8, "msg": message}).to_string())
}

fn add(request: &Request<'_>, config: &Value, version: &str) -> Result<String, (Code, String)> {
    // As a network of Multus, the plugin adds no interface.
    let of_multus = || multus_argument(config).map(|_| serde_json::Map::new());
    let Some(mut result) = config["prevResult"].as_object().cloned().or_else(of_multus) else {
        return Err((
            Code::InvalidConfig,
            format!("no prevResult: {PLUGIN_NAME} must follow the pod network's plugin"),
        ));
    };
    in_pod(request, config, |config| crate::apply(config).map(drop))?;
    result.insert("cniVersion".to_owned(), version.into());
    Ok(Value::Object(result).to_string())
}

#[cfg(not(target_os = "linux"))]
fn check(_: &RedirectConfig) -> Result<(), Error> {
    Err(Error::Probe(lictor_runtime::needs_linux("the CNI plugin")))
}

#[cfg(target_os = "linux")]
fn check(config: &RedirectConfig) -> Result<(), Error> {
    let user = rustix::process::Uid::from_raw_unchecked(config.proxy_uid);

    // Linux keeps credentials per thread, and this thread ends after the probe.
    rustix::thread::set_thread_uid(user).map_err(|error| Error::Probe(error.into()))?;
    crate::verify(config)
}

/// Runs `step` on a new thread in the pod's network namespace, if the pod requests redirection.
fn in_pod(
    request: &Request<'_>,
    config: &Value,
    step: fn(&RedirectConfig) -> Result<(), Error>,
) -> Result<(), (Code, String)> {
    let annotation = config["runtimeConfig"][POD_ANNOTATIONS][CONFIG_ANNOTATION].as_str();
    let Some(annotation) = annotation.or_else(|| multus_argument(config)) else { return Ok(()) };
    let name_servers = name_servers(&config["runtimeConfig"][DNS]);
    let mut config = RedirectConfig::from_json(annotation)
        .map_err(|error| (Code::InvalidConfig, format!("pod annotation {CONFIG_ANNOTATION}: {error}")))?;
    config.name_servers = name_servers;
    let path = request.network_namespace.ok_or((Code::InvalidEnvironment, "CNI_NETNS is not set".to_owned()))?;
    let run = || {
        enter_network_namespace(path).map_err(|error| {
            (Code::InvalidEnvironment, format!("failed to enter CNI_NETNS {}: {error}", path.display()))
        })?;
        step(&config).map_err(|error| (Code::Rules, error.to_string()))
    };
    thread::scope(|scope| scope.spawn(run).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// The rules from the `cni-args` of the pod's network selection.
fn multus_argument(config: &Value) -> Option<&str> {
    config["args"]["cni"][CONFIG_ANNOTATION].as_str()
}

/// The CNI conventions spell the key `servers`, and containerd spells it `Servers`.
fn name_servers(dns: &Value) -> Vec<IpAddr> {
    let servers = dns["servers"].as_array().or(dns["Servers"].as_array());
    servers.into_iter().flatten().filter_map(|server| server.as_str()?.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(command: &str, config: &str) -> Result<Value, Value> {
        let parse = |text: String| serde_json::from_str(&text).unwrap_or(Value::Null);
        handle(&Request { command, network_namespace: None, config: config.as_bytes() }).map(parse).map_err(parse)
    }

    #[test]
    fn pod_without_the_annotation_gets_the_previous_result() {
        let config = r#"{"cniVersion":"0.4.0","prevResult":{"ips":[{"address":"10.0.0.2/24"}]}}"#;
        assert_eq!(call("ADD", config), Ok(json!({"cniVersion": "0.4.0", "ips": [{"address": "10.0.0.2/24"}]})));
        assert_eq!(call("CHECK", config), Ok(Value::Null));
        assert_eq!(call("DEL", "not JSON"), Ok(Value::Null));
        assert_eq!(call("VERSION", "").unwrap()["supportedVersions"][4], "1.1.0");
    }

    #[test]
    fn invalid_calls_get_an_error_document() {
        let annotated = |text: &str| {
            json!({"prevResult": {}, "runtimeConfig": {POD_ANNOTATIONS: {CONFIG_ANNOTATION: text}}}).to_string()
        };
        for (command, config, code, message) in [
            ("ADD", "{".to_owned(), 6, "invalid network configuration"),
            ("ADD", "{}".to_owned(), 7, "must follow"),
            ("ADD", annotated("yes"), 7, CONFIG_ANNOTATION),
            ("ADD", annotated("{}"), 4, "CNI_NETNS"),
            ("ADD", json!({"args": {"cni": {CONFIG_ANNOTATION: "yes"}}}).to_string(), 7, CONFIG_ANNOTATION),
            ("ADD", json!({"args": {"cni": {CONFIG_ANNOTATION: "{}"}}}).to_string(), 4, "CNI_NETNS"),
            ("", "{}".to_owned(), 4, "CNI_COMMAND"),
        ] {
            let error = call(command, &config).unwrap_err();
            assert!(error["code"] == code && error["msg"].as_str().unwrap().contains(message), "{error}");
        }
    }
}
