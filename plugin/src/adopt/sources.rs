//! Reads the configuration that an agent of Consul was started with: its files, then its flags, then each `-hcl`.
//!
//! Unlike the agent's own report, these have its tokens, and the names that Lictor reads too.

use lictor_client::ClientError;
use lictor_config::flat::{self, Flat};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::agent::Agent;
use super::running::Running;
use crate::{Error, Result};

pub(super) const DEFAULT_TOKEN: &str = "acl.tokens.default";
pub(super) const DNS_TOKEN: &str = "acl.tokens.dns";
pub(super) const ANONYMOUS: &str = "anonymous";
/// The flags whose key is not their name with underscores.
const KEYS: [(&str, &str); 19] = [
    ("advertise", "advertise_addr"),
    ("advertise-wan", "advertise_addr_wan"),
    ("bind", "bind_addr"),
    ("client", "client_addr"),
    ("dns-port", "ports.dns"),
    ("grpc-port", "ports.grpc"),
    ("grpc-tls-port", "ports.grpc_tls"),
    ("http-port", "ports.http"),
    ("https-port", "ports.https"),
    ("join", "retry_join"),
    ("join-wan", "retry_join_wan"),
    ("node", "node_name"),
    ("node-meta", "node_meta"),
    ("recursor", "recursors"),
    ("rejoin", "rejoin_after_leave"),
    ("serf-lan-port", "ports.serf_lan"),
    ("serf-wan-port", "ports.serf_wan"),
    ("server-port", "ports.server"),
    ("syslog", "enable_syslog"),
];

/// The arguments of `consul agent`.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Arguments<'a> {
    /// Of `-config-dir` and `-config-file`.
    pub paths: Vec<&'a str>,
    /// Of `-hcl`.
    pub inline: Vec<&'a str>,
    /// With `-config-format`, Consul reads files of any name.
    reads_all_files: bool,
    /// Every other flag, with its value.
    flags: Vec<(&'a str, &'a str)>,
}

#[derive(Deserialize)]
struct Token {
    #[serde(rename = "SecretID")]
    secret: String,
}

impl<'a> Arguments<'a> {
    pub(super) fn parse(command_line: &'a str) -> Self {
        let mut parsed = Self::default();

        let mut arguments = command_line.split_terminator('\0').skip_while(|word| *word != "agent").peekable();
        while let Some(argument) = arguments.next() {
            let Some(argument) = argument.strip_prefix('-') else { continue };
            let (flag, value) = match argument.split_once('=') {
                Some(pair) => pair,
                None => (argument, arguments.next_if(|next| !next.starts_with('-')).unwrap_or("true")),
            };

            match flag.trim_start_matches('-') {
                "config-dir" | "config-file" => parsed.paths.push(value.trim_end_matches('/')),
                "hcl" => parsed.inline.push(value),
                "config-format" => parsed.reads_all_files = true,
                flag => parsed.flags.push((flag, value)),
            }
        }

        parsed
    }

    /// Whether Consul reads a file of this name in a directory.
    pub(super) fn reads(&self, path: &str) -> bool {
        self.reads_all_files || path.ends_with(".json") || path.ends_with(".hcl")
    }

    /// The error names the source that cannot be parsed.
    fn merge(&self, files: &[(String, String)]) -> Result<Flat, String> {
        let mut sources = Vec::new();

        for (path, content) in files.iter().filter(|(path, _)| self.reads(path)) {
            sources.push(flat::parse(content).ok_or_else(|| path.clone())?);
        }
        sources.extend(self.flags.iter().filter_map(|(flag, value)| flag_source(flag, value)));
        for content in &self.inline {
            sources.push(flat::parse(content).ok_or("an argument -hcl")?);
        }

        Ok(flat::merge(sources))
    }
}

pub(super) async fn read(agent: &Agent, running: &Running) -> Result<Flat> {
    let command_line = agent.command_line().await?;
    let arguments = Arguments::parse(&command_line);

    let persisted = format!("{}/acl-tokens.json", running.data_dir);
    let mut files = agent.files(&[&arguments.paths[..], &[&persisted]].concat()).await?;
    let persisted = files.pop_if(|(path, _)| *path == persisted).and_then(|(_, content)| flat::parse(&content));

    let mut config = arguments
        .merge(&files)
        .map_err(|source| Error::new(format!("{source} of pod {} cannot be parsed: correct it", agent.name())))?;
    if !running.has_acls() {
        config.values.retain(|key, _| !key.starts_with("acl."));
        return Ok(config);
    }

    // A token that was set through the API wins against the files.
    for name in ["default", "dns", "config_file_service_registration"] {
        if let Some(token) = persisted.as_ref().and_then(|tokens| tokens.get(name)).filter(|token| **token != "") {
            config.values.insert(format!("acl.tokens.{name}"), token.clone());
        }
    }
    match default_token(agent).await? {
        Some(secret) if secret == ANONYMOUS => drop(config.values.remove(DEFAULT_TOKEN)),
        Some(secret) => drop(config.values.insert(DEFAULT_TOKEN.to_owned(), secret.into())),
        None => {}
    }

    Ok(config)
}

/// The token that a request without one gets, which the agent may have only in its memory. `None` if none exists.
async fn default_token(agent: &Agent) -> Result<Option<String>> {
    match agent.client_with("")?.find_json::<Token>("/v1/acl/token/self", &[]).await {
        Err(ClientError::Status { status: 403, .. }) => Ok(None),
        read => {
            let (token, _) = read.map_err(Error::during(format!("read the default token of {}", agent.name())))?;
            Ok(token.map(|token| token.secret))
        }
    }
}

fn flag_source(flag: &str, value: &str) -> Option<Map<String, Value>> {
    let key =
        KEYS.iter().find(|(name, _)| *name == flag).map_or_else(|| flag.replace('-', "_"), |(_, key)| (*key).into());
    let value = match serde_json::from_str(value) {
        _ if key == "node_meta" => {
            let (name, value) = value.split_once(':').unwrap_or((value, ""));
            json!({name: value})
        }
        Ok(scalar @ (Value::Bool(_) | Value::Number(_))) => scalar,
        _ => value.into(),
    };

    flat::nest(&[(key, value)].into()).as_object().cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_follow_the_files_and_inline_sources_follow_both() {
        let arguments = r#"sh -e consul agent -hcl=log_json=false -config-dir /a/ -log-json -log-level=warn -ui
            -node-meta=zone:a -recursor=192.0.2.1 -new=1"#;
        let command_line = Vec::from_iter(arguments.split_whitespace()).join("\0");
        let files = [("/a/b.hcl", r#"log_level = "info""#), ("/a/notes.txt", "{")];

        let arguments = Arguments::parse(&command_line);
        let config = arguments.merge(&files.map(|(path, content)| (path.into(), content.into()))).unwrap();

        let expected = json!({
            "log_json": false, "log_level": "warn", "ui_config": {"enabled": true}, "node_meta": {"zone": "a"},
            "recursors": ["192.0.2.1"],
        });
        assert_eq!(arguments.paths, ["/a"]);
        assert_eq!(flat::nest(&config.values), expected);
        assert!(config.unknown.contains("new"));
    }
}
