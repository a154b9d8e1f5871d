//! Finds the configuration that would override the fence, before any agent is restarted for it.
//!
//! Consul reads `-config-dir` and `-config-file` in the order of its arguments, then each `-hcl`. The last value wins.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde_json::Value;

use super::agent::{Agent, each};
use super::fence;
use crate::Result;
use crate::output::some_of;

/// The keys of `addresses` that the fence sets, each with the field of `DebugConfig` that shows whether it listens.
const LISTENERS: [(&str, &str); 4] =
    [("http", "HTTPAddrs"), ("https", "HTTPSAddrs"), ("grpc", "GRPCAddrs"), ("grpc_tls", "GRPCTLSAddrs")];
/// At each start, the chart copies `extraConfig` from here into the directory that Consul reads last.
const PENDING_DIRECTORY: &str = "/consul/tmp/extra-config";
/// Older charts have this file beside the fence, and copy it to a path that Consul reads later.
const PENDING_FILE: &str = "extra-from-values.json";

/// The sources of an agent's configuration, from the fence's directory on.
#[derive(Debug, Default, PartialEq)]
struct Sources<'a> {
    paths: Vec<&'a str>,
    inline: Vec<&'a str>,
    /// With `-config-format`, Consul reads files of any name.
    reads_all_files: bool,
}

/// One obstacle for each cause, with the pods that have it.
pub(super) async fn obstacles(agents: &[Agent]) -> Result<Vec<String>> {
    let mut pods_by_cause = BTreeMap::<String, Vec<String>>::new();
    for (agent, causes) in agents.iter().zip(each(agents, causes).await?) {
        for cause in causes {
            pods_by_cause.entry(cause).or_default().push(agent.name());
        }
    }

    let obstacle = |(cause, pods)| format!("the fence would not hold in {}, because {cause}", some_of(pods));
    Ok(pods_by_cause.into_iter().map(obstacle).collect())
}

async fn causes(agent: &Agent) -> Result<Vec<String>> {
    let directory = fence::directory(agent)?.path;
    let directory = directory.trim_end_matches('/');

    // Where process 1 is the image's init, it has Consul's arguments too.
    let command_line = agent.shell("cat /proc/1/cmdline").await?;
    let Some(sources) = sources(&command_line, directory) else {
        return Ok(vec![format!("process 1 has no argument -config-dir={directory}: start Consul as the chart does")]);
    };

    let paths = sources.paths.iter().chain([&PENDING_DIRECTORY]);
    let patterns = Vec::from_iter(paths.map(|path| format!("'{0}' '{0}'/*", path.replace('\'', r"'\''")))).join(" ");
    let print = r#"printf '%s\000' "$file" && cat "$file" && printf '\000'"#;
    let files =
        agent.shell(&format!(r#"for file in {patterns}; do [ ! -f "$file" ] || {{ {print}; }} || exit; done"#)).await?;

    let copies_pending = sources.paths.iter().any(|path| path.starts_with("/consul/extra-config"));
    let is_later = |name: &str| name > fence::FILE || (copies_pending && name == PENDING_FILE);
    let follows_fence = |path: &str| {
        let is_read = sources.reads_all_files || path.ends_with(".json") || path.ends_with(".hcl");
        is_read && path.rsplit_once('/').is_none_or(|(parent, name)| parent != directory || is_later(name))
    };
    let parts = Vec::from_iter(files.split('\0'));
    let files = parts.chunks_exact(2).map(|file| (file[0], file[1])).filter(|(path, _)| follows_fence(path));
    let inline = sources.inline.iter().map(|content| ("an argument -hcl", *content));

    let running = agent.config().await?;
    Ok(files.chain(inline).filter_map(|(name, content)| cause(name, content, &running)).collect())
}

/// `None` if the arguments do not name `directory`.
fn sources<'a>(command_line: &'a str, directory: &str) -> Option<Sources<'a>> {
    let mut sources = Sources::default();

    let mut arguments = command_line.split('\0').peekable();
    while let Some(argument) = arguments.next() {
        let next = arguments.peek().copied().unwrap_or_default();
        let (flag, value) = argument.split_once('=').unwrap_or((argument, next));

        match flag.trim_start_matches('-') {
            "config-dir" | "config-file" => sources.paths.push(value.trim_end_matches('/')),
            "hcl" if flag.starts_with('-') => sources.inline.push(value),
            "config-format" => sources.reads_all_files = true,
            _ => {}
        }
    }

    let fence = sources.paths.iter().rposition(|path| *path == directory)?;
    sources.paths.drain(..fence);
    Some(sources)
}

/// Why the source `name` keeps a listener of the `running` configuration open, if it does.
fn cause(name: &str, content: &str, running: &Value) -> Option<String> {
    if !content.to_ascii_lowercase().contains("addresses") {
        return None;
    }
    // The parser's error could quote a secret.
    let Ok(config) = serde_json::from_str(content).or_else(|_| lictor_config::hcl::parse(content)) else {
        return Some(format!("{name} cannot be parsed, and may set `addresses`: correct it"));
    };

    let is_loopback = |host: &str| host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
    let mut open = Vec::new();
    for (key, field) in LISTENERS {
        let is_listening = !running[field][0].is_null();
        let mut values = fields(&config, "addresses").into_iter().flat_map(|block| fields(block, key));
        if is_listening && values.any(|value| value.as_str().is_some_and(|hosts| !hosts.split(' ').all(is_loopback))) {
            open.push(format!("addresses.{key}"));
        }
    }

    if open.is_empty() {
        return None;
    }
    Some(format!("{name} sets {}: remove that from the release, and use client_addr instead", open.join(" and ")))
}

/// The values of a key in any case. A block may be repeated, which makes it a list.
fn fields<'a>(block: &'a Value, key: &str) -> Vec<&'a Value> {
    match block {
        Value::Array(blocks) => blocks.iter().flat_map(|block| fields(block, key)).collect(),
        Value::Object(all) => {
            all.iter().filter(|(name, _)| name.eq_ignore_ascii_case(key)).map(|(_, value)| value).collect()
        }
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn later_paths_and_all_inline_sources_follow_the_fence() {
        let arguments =
            "consul agent -config-dir=/a -hcl=x=1 -config-dir=/b -config-dir /a/ --config-file=/c.json -hcl y=2";
        let command_line = arguments.replace(' ', "\0");

        let expected = Sources { paths: vec!["/a", "/c.json"], inline: vec!["x=1", "y=2"], reads_all_files: false };
        assert_eq!(sources(&command_line, "/a"), Some(expected));
        assert_eq!(sources(&command_line, "/other"), None);
    }

    #[test]
    fn only_an_open_address_of_a_running_listener_is_a_cause() {
        let running = json!({"HTTPAddrs": ["tcp://0.0.0.0:8500"], "HTTPSAddrs": []});

        for (content, is_cause) in [
            (r#"{"addresses": {"http": "0.0.0.0"}}"#, true),
            (r#"{"Addresses": [{"HTTP": "127.0.0.1 POD_IP"}]}"#, true),
            (r#"addresses { dns = "0.0.0.0" } addresses { http = "{{ GetPrivateIP }}" }"#, true),
            (r#"addresses { http = "" }"#, true),
            ("addresses {", true),
            (r#"addresses { http = "127.0.0.1" dns = "0.0.0.0" https = "0.0.0.0" }"#, false),
            (r#"{"client_addr": "0.0.0.0", "tagged_addresses": {"http": "192.0.2.1"}}"#, false),
        ] {
            assert_eq!(cause("extra.json", content, &running).is_some(), is_cause, "{content}");
        }
    }
}
