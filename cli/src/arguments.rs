//! Adapts Go-style command lines to clap.
//!
//! Go programs write long flags with one dash and take a flag's value after `=` or from the next argument, whatever it
//! looks like. clap expects two dashes, so flags are rewritten before parsing, and clap's help and errors are rewritten
//! back.
//!
//! Invariants
//! - Values, single-letter flags, negative numbers and everything after `--` are unchanged.
//! - An unknown flag or command is an error that suggests the closest match, if any.

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{ArgAction, Command, CommandFactory, FromArgMatches};

use crate::{commands, help};

/// First line of the top-level help.
const SYNOPSIS: &str =
    "Consul-compatible service discovery and service mesh: agent, sidecar, Kubernetes operator and CLI.";

#[derive(clap::Parser)]
#[command(name = "lictor", about = SYNOPSIS, disable_version_flag = true, disable_help_subcommand = true)]
#[command(subcommand_required = true, arg_required_else_help = true, args_override_self = true)]
struct Arguments {
    #[command(subcommand)]
    command: commands::Command,
}

/// Result of parsing the command line.
pub(crate) enum Parsed {
    /// A command to run.
    Command {
        /// The parsed command.
        command: Box<commands::Command>,
        /// The binary was invoked as `consul`.
        called_consul: bool,
    },
    /// Help text to print.
    Help(String),
    /// A usage error to print.
    Wrong(String),
}

/// Parses the arguments, starting with the binary's name.
pub(crate) fn parse(mut arguments: Vec<OsString>) -> Parsed {
    // The entrypoint of Consul's image also takes a command that begins with the program's name.
    if arguments.get(1).is_some_and(|first| first == "consul") {
        arguments.remove(0);
    }
    // `consul -help kv` prints the help of `consul kv`. The entrypoint of Consul's image uses this to detect commands.
    if matches!(arguments.get(1).and_then(|first| first.to_str()), Some("-h" | "-help" | "--help")) {
        arguments[1..].rotate_left(1);
    }
    let root = Arguments::command();
    let template = help::template(&root);
    let mut root = root.help_template(template);
    root.build();

    let called_consul =
        arguments.first().and_then(|name| std::path::Path::new(name).file_name()).is_some_and(|name| name == "consul");
    let normal = normalise(&root, arguments);
    match root.try_get_matches_from(normal).and_then(|matches| Arguments::from_arg_matches(&matches)) {
        Ok(Arguments { command }) => Parsed::Command { command: Box::new(command), called_consul },
        Err(error) => {
            let text = single_dashed(&error.render().to_string());
            match error.kind() {
                ErrorKind::DisplayHelp => Parsed::Help(text),
                _ => Parsed::Wrong(text),
            }
        }
    }
}

/// Returns the clap definition of every command and flag.
pub(crate) fn definitions() -> Command {
    Arguments::command()
}

/// Rewrites every flag as `--name` or `--name=value`.
fn normalise(root: &Command, arguments: Vec<OsString>) -> Vec<OsString> {
    let mut command = root;
    let mut normal = Vec::with_capacity(arguments.len());
    let mut arguments = arguments.into_iter();
    normal.extend(arguments.next());
    // Positional arguments seen after the command.
    let mut positionals = 0;
    while let Some(argument) = arguments.next() {
        let Some(text) = argument.to_str().filter(|text| text.len() > 1 && text.starts_with('-')) else {
            match argument.to_str().and_then(|text| command.find_subcommand(text)).filter(|_| positionals == 0) {
                Some(found) => command = found,
                // A child command has its own flags: stop parsing at its first word.
                None if command.get_positionals().any(clap::Arg::is_trailing_var_arg_set) => {
                    normal.push("--".into());
                    normal.push(argument);
                    break;
                }
                None => positionals += 1,
            }
            normal.push(argument);
            continue;
        };
        if text == "--" {
            normal.push(argument);
            break;
        }
        let bare = text.strip_prefix("--").or_else(|| text.strip_prefix('-')).unwrap_or(text);
        let (name, value) = bare.split_once('=').map_or((bare, None), |(name, value)| (name, Some(value)));
        // As in Go, where the first positional argument ends the flags: an argument in a data position is data, even if
        // it looks like a flag.
        let is_data = command.get_positionals().nth(positionals).is_some_and(clap::Arg::is_allow_hyphen_values_set);
        if normal.len() == 1 && matches!(name, "v" | "version") {
            normal.push("version".into());
        } else if is_data && !matches!(name, "h" | "help") {
            normal.push("--".into());
            normal.push(argument);
            break;
        } else if let Some(flag) = command.get_arguments().find(|flag| is_called(flag, name)) {
            push_flag(&mut normal, flag, name, value, &mut arguments);
        } else if name.chars().count() == 1 || bare.parse::<f64>().is_ok() {
            normal.push(argument);
        } else {
            normal.push(format!("--{bare}").into());
        }
    }
    normal.extend(arguments);
    normal
}

fn is_called(flag: &clap::Arg, name: &str) -> bool {
    flag.get_long() == Some(name) || flag.get_all_aliases().is_some_and(|aliases| aliases.contains(&name))
}

fn push_flag(
    normal: &mut Vec<OsString>,
    flag: &clap::Arg,
    name: &str,
    value: Option<&str>,
    rest: &mut impl Iterator<Item = OsString>,
) {
    let takes_value = matches!(flag.get_action(), ArgAction::Set | ArgAction::Append);
    let value_may_be_absent = flag.get_num_args().is_some_and(|range| range.min_values() == 0);
    match value {
        Some(value) if takes_value => normal.push(format!("--{name}={value}").into()),
        // A boolean flag is either present or absent.
        Some(value) => match go_bool(value) {
            Ok(true) => normal.push(format!("--{name}").into()),
            Ok(false) => {}
            Err(_) => normal.push(format!("--{name}={value}").into()),
        },
        None => {
            let mut joined = OsString::from(format!("--{name}"));
            if takes_value
                && !value_may_be_absent
                && let Some(value) = rest.next()
            {
                joined.push("=");
                joined.push(value);
            }
            normal.push(joined);
        }
    }
}

/// Parses a boolean as Go's `strconv.ParseBool` does.
///
/// # Errors
/// The value is not a boolean. The error lists the expected values.
pub(crate) fn go_bool(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err("expected true or false".into()),
    }
}

/// Rewrites flags to one dash, as Consul prints them. A lone `--` is unchanged.
pub(crate) fn single_dashed(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    let mut before = ' ';
    let mut rest = text;
    while let Some(next) = rest.chars().next() {
        let begins_flag = !before.is_alphanumeric()
            && before != '-'
            && rest.strip_prefix("--").is_some_and(|name| name.starts_with(|c: char| c.is_ascii_alphabetic()));
        if begins_flag {
            rest = &rest[1..];
        }
        shown.push(next);
        before = next;
        rest = &rest[next.len_utf8()..];
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normal(line: &[&str]) -> Vec<String> {
        let mut root = Arguments::command();
        root.build();
        normalise(&root, line.iter().map(OsString::from).collect())
            .into_iter()
            .map(|argument| argument.into_string().unwrap())
            .collect()
    }

    fn usage_error(line: &[&str]) -> String {
        match parse(line.iter().map(OsString::from).collect()) {
            Parsed::Wrong(text) => text,
            Parsed::Help(text) => panic!("{line:?} was parsed as a help request: {text}"),
            Parsed::Command { .. } => panic!("{line:?} was accepted"),
        }
    }

    #[test]
    fn clap_definition_is_valid() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn flags_are_normalised_to_double_dash_and_equals() {
        for (line, expected) in [
            (&["lictor", "agent", "-dev"][..], &["lictor", "agent", "--dev"][..]),
            (&["lictor", "agent", "--dev"], &["lictor", "agent", "--dev"]),
            (&["lictor", "agent", "-node=a"], &["lictor", "agent", "--node=a"]),
            (&["lictor", "agent", "-node", "-a"], &["lictor", "agent", "--node=-a"]),
            (&["lictor", "agent", "--node", "--", "-dev"], &["lictor", "agent", "--node=--", "--dev"]),
            (&["lictor", "agent", "-node="], &["lictor", "agent", "--node="]),
            (&["lictor", "agent", "-server", "-ui=false"], &["lictor", "agent", "--server", "--ui=false"]),
            (&["lictor", "agent", "-dev=false"], &["lictor", "agent"]),
            (&["lictor", "agent", "-hcl", "a=\"b=c\""], &["lictor", "agent", "--hcl=a=\"b=c\""]),
            (&["lictor", "kv", "get", "-recurse", "agent"], &["lictor", "kv", "get", "--recurse", "agent"]),
            (&["lictor", "kv", "get", "agent", "-recurse"], &["lictor", "kv", "get", "agent", "--recurse"]),
            (&["lictor", "kv", "get", "--", "-recurse"], &["lictor", "kv", "get", "--", "-recurse"]),
            (&["lictor", "kv", "put", "k", "-"], &["lictor", "kv", "put", "k", "-"]),
            (&["lictor", "kv", "put", "k", "-5"], &["lictor", "kv", "put", "k", "--", "-5"]),
            (&["lictor", "kv", "put", "k", "-any"], &["lictor", "kv", "put", "k", "--", "-any"]),
            (&["lictor", "kv", "put", "k", "-token=a"], &["lictor", "kv", "put", "k", "--", "-token=a"]),
            (&["lictor", "kv", "put", "k", "v", "-token=a"], &["lictor", "kv", "put", "k", "v", "--token=a"]),
            (&["lictor", "kv", "get", "-5"], &["lictor", "kv", "get", "-5"]),
            (
                &["lictor", "lock", "-n=2", "-verbose", "p", "echo", "-n", "-verbose"],
                &["lictor", "lock", "--n=2", "--verbose", "--", "p", "echo", "-n", "-verbose"],
            ),
            (
                &["lictor", "watch", "-type=key", "-key=k", "sh", "-c", "echo hi", "-key=x"],
                &["lictor", "watch", "--type=key", "--key=k", "--", "sh", "-c", "echo hi", "-key=x"],
            ),
            (&["lictor", "-version"], &["lictor", "version"]),
            (&["lictor", "kv", "-h"], &["lictor", "kv", "-h"]),
            (&["lictor", "kv", "-help"], &["lictor", "kv", "--help"]),
            (&["lictor", "agent", "-bogus=1"], &["lictor", "agent", "--bogus=1"]),
        ] {
            assert_eq!(normal(line), expected, "{line:?}");
        }
    }

    #[test]
    fn unknown_flag_or_command_suggests_closest_match() {
        for (line, wrong, near) in [
            (&["lictor", "agent", "-bootstrap-expct=3"][..], "'-bootstrap-expct'", "'-bootstrap-expect'"),
            (&["lictor", "kv", "get", "-recurs", "a"], "'-recurs'", "'-recurse'"),
            (&["lictor", "kv", "get", "a", "-recurs"], "'-recurs'", "'-recurse'"),
            (&["lictor", "event", "-name=e", "-nodde=web"], "'-nodde'", "'-node'"),
            (&["lictor", "membrs"], "'membrs'", "'members'"),
            (&["lictor", "kv", "gett"], "'gett'", "'get'"),
        ] {
            let text = usage_error(line);
            assert!(text.contains(wrong) && text.contains(near), "{line:?}: {text}");
            assert!(!text.contains(" --") && !text.contains("'--"), "{line:?}: {text}");
        }
    }

    #[test]
    fn misspelt_flag_is_not_passed_to_child_command() {
        for (line, wrong, near) in [
            (&["lictor", "lock", "-verbos", "p", "true"][..], "'-verbos'", "'-verbose'"),
            (&["lictor", "watch", "-type=keyprefix", "-prefx=k", "true"], "'-prefx'", "'-prefix'"),
        ] {
            let text = usage_error(line);
            assert!(text.contains(wrong) && text.contains(near), "{line:?}: {text}");
        }
    }

    #[test]
    fn missing_or_invalid_flag_value_is_rejected() {
        assert!(usage_error(&["lictor", "agent", "-node"]).contains("-node"));
        assert!(usage_error(&["lictor", "agent", "-server=maybe"]).contains("expected true or false"));
        assert!(usage_error(&["lictor", "agent", "-http-port=many"]).contains("-http-port"));
    }

    #[test]
    fn repeated_flag_is_accepted_as_in_go() {
        let Parsed::Command { command, .. } = parse(
            ["lictor", "validate", "-config-format=json", "-config-format=hcl", "/x"].map(OsString::from).to_vec(),
        ) else {
            panic!("not accepted");
        };
        assert!(matches!(*command, commands::Command::Validate(_)));
    }

    #[test]
    fn pod_command_lines_are_accepted() {
        for line in [
            "/lictor agent -config-dir=/lictor/config -config-dir=/lictor/secret-config -data-dir=/lictor/data -node=a-0 \
             -advertise=10.0.0.1 -advertise-server-address=a-0.a-server.ns.svc.cluster.local:8300",
            "/lictor sidecar -datacenter=dc1 -server-address=a-server.ns.svc.cluster.local:8300 \
             -login-token-file=/lictor/identity/token -service=web:8080 -service=admin:9000 -upstream=api:9090",
            "/lictor operator",
            "consul agent -dev -client 0.0.0.0 -disable-host-node-id -hcl limits={}",
            "consul kv put -http-addr=127.0.0.1:8500 -cas -modify-index=3 key value",
        ] {
            if let Parsed::Wrong(text) = parse(line.split_whitespace().map(OsString::from).collect()) {
                panic!("{line}: {text}");
            }
        }
    }

    #[test]
    fn help_shows_flags_with_one_dash() {
        let Parsed::Help(text) = parse(["lictor", "kv", "put", "-help"].map(OsString::from).to_vec()) else {
            panic!("no help");
        };
        assert!(text.contains("-modify-index") && !text.contains("--"), "{text}");
    }

    #[test]
    fn help_before_command_prints_command_help() {
        let message = |line: &[&str]| match parse(line.iter().map(OsString::from).collect()) {
            Parsed::Help(text) | Parsed::Wrong(text) => text,
            Parsed::Command { .. } => panic!("{line:?} was accepted"),
        };
        assert!(message(&["consul", "--help", "kv"]).contains("consul kv"));
        assert!(!message(&["consul", "--help", "sh"]).contains("consul sh"));
        assert!(message(&["consul", "--help"]).contains("consul <COMMAND>"));
    }

    #[test]
    fn only_flags_lose_a_dash() {
        for (text, shown) in
            [("'--a-b' --c=--d [--e]", "'-a-b' -c=-d [-e]"), ("a--b -- --", "a--b -- --"), ("---", "---")]
        {
            assert_eq!(single_dashed(text), shown);
        }
    }
}
