//! Definitions of services, checks, watches and config entries, and the settings for running checks.

use std::net::SocketAddr;

use lictor_types::{Command, Index};
use serde_json::Value;

use crate::exec::programs;
use crate::merged::Keys;
use crate::{CheckDefinition, CheckSettings, Config, ServiceDefinition, WatchDefinition, config_entry};

/// Upper bound for `check_output_max_size`.
const OUTPUT_BYTES_MAX: usize = 64 * 1024;
/// Maximum watches per agent. Each may have a handler process running.
const WATCHES_MAX: usize = 64;

pub(crate) fn definitions<T>(keys: &mut Keys<'_>, key: &str, parse: impl Fn(&Value) -> Result<T, String>) -> Vec<T> {
    let written = keys.get(key).and_then(Value::as_array).cloned().unwrap_or_default();
    let mut definitions = Vec::new();
    for (position, definition) in written.iter().enumerate() {
        match parse(definition) {
            Ok(definition) => definitions.push(definition),
            Err(problem) => {
                let name = definition.get("name").and_then(Value::as_str).unwrap_or("unnamed");
                let field =
                    field_of(definition, &problem, &parse).map(|field| format!("{field}: ")).unwrap_or_default();
                keys.invalid(format!("{key}[{position}] ({name}): {field}{problem}"));
            }
        }
    }
    definitions
}

/// Finds the field that causes `problem`, by removing each one in sequence. `None` if the message already names it.
fn field_of<T>(definition: &Value, problem: &str, parse: impl Fn(&Value) -> Result<T, String>) -> Option<String> {
    let fields = definition.as_object()?;
    let is_it = |field: &&String| {
        let rest = fields.iter().filter(|(other, _)| other != field);
        let rest = rest.map(|(name, value)| (name.clone(), value.clone())).collect();
        parse(&Value::Object(rest)).is_ok()
    };
    let is_named = |field: &String| problem.to_ascii_lowercase().contains(&field.to_ascii_lowercase());
    fields.keys().find(is_it).filter(|field| !is_named(field)).cloned()
}

/// Parses an entry of `checks`. As in Consul, a file may omit the name that the API requires.
pub(crate) fn standalone_check(written: &Value) -> Result<CheckDefinition, String> {
    let mut check = CheckDefinition::parse(written)?;
    if check.name.is_empty() {
        check.name.clone_from(&check.id);
    }

    check.validate_alone().map_err(|error| error.text)?;
    Ok(check)
}

/// Parses `config_entries.bootstrap`. A new leader creates each entry only if it does not exist.
pub(crate) fn config_entries(keys: &mut Keys<'_>) -> Vec<Command> {
    definitions(keys, "config_entries.bootstrap", |written| {
        let command = config_entry::set(written.clone(), Some(Index(0))).map_err(|error| error.text)?;
        if let Command::ConfigEntrySet(set) = &command {
            set.entry.admit()?;
        }
        Ok(command)
    })
}

pub(crate) fn watches(keys: &mut Keys<'_>) -> Vec<WatchDefinition> {
    let watches = definitions(keys, "watches", WatchDefinition::from_json);
    if watches.len() > WATCHES_MAX {
        keys.invalid(format!("watches: {} are defined, but the limit is {WATCHES_MAX}", watches.len()));
    }
    watches
}

pub(crate) fn check_settings(keys: &mut Keys<'_>) -> CheckSettings {
    let default = CheckSettings::default();
    let scripts_of_api = keys.flag("enable_script_checks").unwrap_or(false);
    let output_max_size = keys.count("check_output_max_size").map_or(default.output_max_size, |size| size as usize);
    if !(1..=OUTPUT_BYTES_MAX).contains(&output_max_size) {
        keys.invalid(format!("check_output_max_size must be from 1 to {OUTPUT_BYTES_MAX} bytes"));
    }
    let reap_interval = keys.duration("check_reap_interval").unwrap_or(default.reap_interval);
    if reap_interval.is_zero() {
        keys.invalid("check_reap_interval must be greater than 0, for example \"30s\"".into());
    }
    CheckSettings {
        update_interval: keys.duration("check_update_interval").unwrap_or(default.update_interval),
        output_max_size,
        discard_output: keys.flag("discard_check_output").unwrap_or(false),
        reap_interval,
        scripts_of_files: keys.flag("enable_local_script_checks").unwrap_or(false) || scripts_of_api,
        scripts_of_api,
        programs: programs(keys),
    }
}

/// Validates that script checks are enabled explicitly and never open to unauthenticated network clients.
pub(crate) fn scripts(keys: &mut Keys<'_>, config: &Config) {
    let settings = config.check_settings;
    let of_services = config.services.iter().flat_map(ServiceDefinition::all_checks);
    let runs_programs = config.checks.iter().cloned().chain(of_services).find(|check| check.runs_programs());
    if let Some(check) = runs_programs.filter(|_| !settings.scripts_of_files) {
        keys.invalid(format!(
            "check {:?} runs a script: Scripts are disabled on this agent; to enable, configure \
             'enable_script_checks' or 'enable_local_script_checks' to true",
            check.id_text()
        ));
    }
    if !settings.scripts_of_api {
        return;
    }
    let beyond = |listener: &&SocketAddr| !listener.ip().is_loopback();
    let listeners = config.addresses.http.iter().chain(&config.addresses.https);
    if !config.acl.enabled && listeners.clone().any(|listener| beyond(&listener)) {
        let risk = "enable_script_checks without ACLs allows remote code execution through the HTTP API: set \
                    acl.enabled = true, or use enable_local_script_checks, which allows scripts only in configuration \
                    files";
        if config.insecure { keys.warnings.push(risk.into()) } else { keys.invalid(risk.into()) }
    } else if !config.acl.enabled {
        keys.warnings.push(
            "enable_script_checks without ACLs lets any local process run commands through the agent; \
             enable_local_script_checks allows scripts only in configuration files"
                .into(),
        );
    }
}

#[cfg(test)]
mod tests {
    use crate::{Config, Flags, Host};

    #[test]
    fn errors_name_the_field() {
        for (fragment, message) in [
            ("service { name = \"a\" port = \"80\" }", "services[0] (a): Port: invalid type: string \"80\""),
            ("service { name = \"a\" prot = 80 }", "services[0] (a): json: unknown field \"prot\""),
            ("service { port = 80 }", "services[0] (unnamed): Missing service name"),
            ("node_meta { a = 1 }", "node_meta.a must be a string, not 1"),
            ("check { name = \"c\" ttl = \"1s\" header { a = \"b\" } }", "checks[0] (c): Header: a: invalid type"),
        ] {
            let base = "bind_addr = \"127.0.0.1\"\ndata_dir = \"/data\"".to_owned();
            let flags = Flags { fragments: vec![base, fragment.to_owned()], ..Flags::default() };
            let text = Config::load(&flags, &Host { name: "n1".into(), ..Host::default() }).unwrap_err().to_string();
            assert!(text.contains(message), "{fragment}: {text}");
        }
    }
}
