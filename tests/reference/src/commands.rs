//! Renders clap definitions as Markdown.

use clap::{Arg, ArgAction, Command};

use crate::{header, row};

/// How to render the commands of one binary.
#[derive(Clone, Copy, Debug)]
pub struct Commands<'a> {
    /// What the user types before a command.
    pub name: &'a str,
    /// What precedes a long flag.
    pub dashes: &'a str,
    /// Adapts clap's help to that spelling.
    pub rewrite: fn(&str) -> String,
    /// A built command with the flags that are listed once, at the top.
    pub shared: &'a Command,
    /// Stands for those flags in a command that has all of them.
    pub shared_note: Option<&'a str>,
}

impl Commands<'_> {
    /// The table of the shared flags, the table of the commands of the built `root`, and a section for each.
    pub fn render(&self, root: &Command) -> String {
        let shared = visible_arguments(self.shared);
        let mut page =
            format!("{}\n## Commands\n\n{}", self.argument_table(&shared), self.command_table(self.name, root));
        for command in visible_subcommands(root) {
            page.push_str(&self.section(self.name, command, &shared));
        }
        page
    }

    /// Describes a command, followed by its subcommands.
    fn section(&self, parent: &str, command: &Command, shared: &[&Arg]) -> String {
        let path = format!("{parent} {}", command.get_name());
        let level = if parent == self.name { "##" } else { "###" };
        let about = command.get_long_about().or(command.get_about());
        let about = about.unwrap_or_else(|| panic!("{path} has no description"));
        let mut blocks = vec![format!("{level} {path}\n"), format!("{}\n", self.sentence(&about.to_string()))];

        let mut arguments = visible_arguments(command);
        // Otherwise it would repeat the heading and the table.
        if arguments.iter().any(|argument| argument.is_positional()) {
            blocks.push(self.usage(command));
        }
        let has_shared_flags = shared.iter().all(|flag| arguments.iter().any(|own| self.is_same(own, flag)));
        if has_shared_flags {
            arguments.retain(|own| !shared.iter().any(|flag| self.is_same(own, flag)));
        }
        if !arguments.is_empty() {
            blocks.push(self.argument_table(&arguments));
        }
        if has_shared_flags {
            blocks.extend(self.shared_note.map(|note| format!("{note}\n")));
        }
        if let Some(notes) = command.get_after_long_help().or(command.get_after_help()) {
            blocks.push(format!("```text\n{}\n```\n", (self.rewrite)(notes.to_string().trim_end())));
        }

        let mut text = format!("\n{}", blocks.join("\n"));
        for subcommand in visible_subcommands(command) {
            text.push_str(&self.section(&path, subcommand, shared));
        }
        text
    }

    fn usage(&self, command: &Command) -> String {
        let usage = (self.rewrite)(&command.clone().render_usage().to_string());
        let lines: Vec<&str> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
        format!("```text\n{}\n```\n", lines.join("\n"))
    }

    fn command_table(&self, path: &str, parent: &Command) -> String {
        let mut table = header(&["command", "description"]);
        for command in visible_subcommands(parent) {
            let name = command.get_name();
            let link = format!("[`{name}`](#{}-{name})", path.replace(' ', "-"));
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            table.push_str(&row(&[&link, &self.sentence(&about)]));
        }
        table
    }

    fn argument_table(&self, arguments: &[&Arg]) -> String {
        let mut table = header(&["argument", "default", "description"]);
        for argument in arguments {
            table.push_str(&row(&[
                &format!("`{}`", self.spelling(argument)),
                &default_of(argument),
                &self.description(argument),
            ]));
        }
        table
    }

    /// Spells an argument as the user types it, such as `-node=NAME` or `KEY`.
    fn spelling(&self, argument: &Arg) -> String {
        let value = match argument.get_value_names() {
            Some([name, ..]) => name.to_string(),
            _ => argument.get_id().as_str().to_uppercase(),
        };
        let name = match (argument.get_short(), argument.get_long()) {
            (Some(short), Some(long)) if self.dashes == "--" => Some(format!("-{short}, --{long}")),
            (_, Some(long)) => Some(format!("{}{long}", self.dashes)),
            (short, None) => short.map(|short| format!("-{short}")),
        };
        let is_value_optional = argument.get_num_args().is_some_and(|range| range.min_values() == 0);
        match name {
            None => value,
            Some(name) if !argument.get_action().takes_values() => name,
            Some(name) if is_value_optional => format!("{name}[={value}]"),
            Some(name) => format!("{name}={value}"),
        }
    }

    fn description(&self, argument: &Arg) -> String {
        let mut parts = Vec::new();
        parts.extend(argument.get_long_help().or(argument.get_help()).map(|help| self.sentence(&help.to_string())));
        let values = argument.get_possible_values();
        let values: Vec<String> =
            values.iter().filter(|value| !value.is_hide_set()).map(|value| format!("`{}`", value.get_name())).collect();
        if argument.get_action().takes_values() && !values.is_empty() {
            parts.push(format!("Values: {}.", values.join(", ")));
        }
        let says_so = parts.first().is_some_and(|help| help.contains("multiple times"));
        if matches!(argument.get_action(), ArgAction::Append) && !says_so {
            parts.push("Repeatable.".to_owned());
        }
        for alias in argument.get_visible_aliases().unwrap_or_default() {
            parts.push(format!("Alias: `{}{alias}`.", self.dashes));
        }
        // Only the name: the value belongs to the machine that runs the test, and may be a secret.
        parts.extend(argument.get_env().map(|name| format!("Environment: `{}`.", name.to_string_lossy())));
        parts.join(" ")
    }

    /// Converts help text to Markdown, and restores the final period that clap removes.
    fn sentence(&self, help: &str) -> String {
        let help = (self.rewrite)(help.trim());
        // Odd parts are inside backticks.
        let escape = |(index, part): (usize, &str)| match index % 2 {
            0 => part.replace('<', "\\<").replace('*', "\\*"),
            _ => part.to_owned(),
        };
        let text = help.split('`').enumerate().map(escape).collect::<Vec<_>>().join("`");
        if text.is_empty() || text.ends_with('.') { text } else { format!("{text}.") }
    }

    /// Compares the descriptions too, because commands such as `agent` have their own `-datacenter`.
    fn is_same(&self, left: &Arg, right: &Arg) -> bool {
        left.get_long() == right.get_long() && self.description(left) == self.description(right)
    }
}

fn default_of(argument: &Arg) -> String {
    if argument.is_required_set() {
        return "required".to_owned();
    }
    if !argument.get_action().takes_values() {
        return String::new();
    }
    let values = argument.get_default_values().iter().map(|value| value.to_string_lossy());
    values.filter(|value| !value.is_empty()).map(|value| format!("`{value}`")).collect::<Vec<_>>().join(", ")
}

fn visible_subcommands(command: &Command) -> Vec<&Command> {
    let mut subcommands: Vec<&Command> = command.get_subcommands().filter(|it| !it.is_hide_set()).collect();
    subcommands.sort_by(|left, right| left.get_name().cmp(right.get_name()));
    subcommands
}

/// Lists positional arguments in their order, then flags by name. Omits `-help`.
fn visible_arguments(command: &Command) -> Vec<&Arg> {
    let mut arguments: Vec<&Arg> =
        command.get_arguments().filter(|it| !it.is_hide_set() && it.get_long() != Some("help")).collect();
    arguments.sort_by(|left, right| left.get_long().cmp(&right.get_long()));
    arguments
}
