//! Finds the configuration that would override the fence, before any agent is restarted for it.
//!
//! Consul reads `-config-dir` and `-config-file` in the order of its arguments, then each `-hcl`. The last value wins.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde_json::Value;

use super::agent::{Agent, each};
use super::fence;
use super::running::Running;
use super::sources::Arguments;
use crate::Result;
use crate::output::some_of;

/// At each start, the chart copies `extraConfig` from here into the directory that Consul reads last.
const PENDING_DIRECTORY: &str = "/consul/tmp/extra-config";
/// Older charts have this file beside the fence, and copy it to a path that Consul reads later.
const PENDING_FILE: &str = "extra-from-values.json";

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

    let command_line = agent.command_line().await?;
    let Some(sources) = sources(&command_line, directory) else {
        return Ok(vec![format!("process 1 has no argument -config-dir={directory}: start Consul as the chart does")]);
    };

    let files = agent.files(&[&sources.paths[..], &[PENDING_DIRECTORY]].concat()).await?;

    let copies_pending = sources.paths.iter().any(|path| path.starts_with("/consul/extra-config"));
    let is_later = |name: &str| name > fence::FILE || (copies_pending && name == PENDING_FILE);
    let follows_fence = |path: &str| {
        sources.reads(path) && path.rsplit_once('/').is_none_or(|(parent, name)| parent != directory || is_later(name))
    };
    let files =
        files.iter().map(|(path, content)| (path.as_str(), content.as_str())).filter(|(path, _)| follows_fence(path));
    let inline = sources.inline.iter().map(|content| ("an argument -hcl", *content));

    let running = agent.config().await?;
    Ok(files.chain(inline).filter_map(|(name, content)| cause(name, content, &running)).collect())
}

/// The sources from the fence's `directory` on. `None` if the arguments do not name it.
fn sources<'a>(command_line: &'a str, directory: &str) -> Option<Arguments<'a>> {
    let mut sources = Arguments::parse(command_line);

    let fence = sources.paths.iter().rposition(|path| *path == directory)?;
    sources.paths.drain(..fence);
    Some(sources)
}

/// Why the source `name` keeps a listener of the `running` configuration open, if it does.
fn cause(name: &str, content: &str, running: &Running) -> Option<String> {
    if !content.to_ascii_lowercase().contains("addresses") {
        return None;
    }
    // The parser's error could quote a secret.
    let Ok(config) = serde_json::from_str(content).or_else(|_| lictor_config::hcl::parse(content)) else {
        return Some(format!("{name} cannot be parsed, and may set `addresses`: correct it"));
    };

    let is_loopback = |host: &str| host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
    let mut open = Vec::new();
    for (key, _) in running.listeners() {
        let mut values = fields(&config, "addresses").into_iter().flat_map(|block| fields(block, key));
        if values.any(|value| value.as_str().is_some_and(|hosts| !hosts.split(' ').all(is_loopback))) {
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

        let later = sources(&command_line, "/a").unwrap();
        assert_eq!([later.paths, later.inline], [["/a", "/c.json"], ["x=1", "y=2"]]);
        assert_eq!(sources(&command_line, "/other"), None);
    }

    #[test]
    fn only_an_open_address_of_a_running_listener_is_a_cause() {
        let running = serde_json::from_value(json!({"HTTPAddrs": ["tcp://0.0.0.0:8500"], "HTTPSAddrs": []})).unwrap();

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
