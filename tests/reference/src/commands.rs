//! Renders clap definitions as Markdown.

use std::collections::BTreeMap;

use clap::{Arg, ArgAction, Command};

use crate::{header, row};

/// A flag that this many commands have, with the same description, is described once.
const COMMON_FROM: usize = 7;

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
}

impl Commands<'_> {
    /// The tables of the shared flags, the common flags and the commands of the built `root`, and a section for each command.
    pub fn render(&self, root: &Command) -> String {
        let shared = visible_arguments(self.shared);
        let common = self.common_flags(root, &shared);
        let mut page = format!(
            "{}{}\n## Common flags\n\nEach command names those that it accepts.\n\n{}\n## Commands\n\n{}",
            self.argument_table(&shared),
            self.exceptions(root, &shared),
            self.argument_table(&common),
            self.command_table(self.name, root)
        );

        for command in visible_subcommands(root) {
            page.push_str(&self.section(self.name, command, &shared, &common));
        }
        page
    }

    /// The paragraph that names the commands without the `shared` flags, if there are any.
    fn exceptions(&self, root: &Command, shared: &[&Arg]) -> String {
        let lacking = visible_subcommands(root).into_iter().flat_map(|command| self.lacking(command, shared));
        let names = Vec::from_iter(lacking.map(|path| format!("`{path}`")));

        if names.is_empty() {
            String::new()
        } else {
            format!("\nThese commands do not have that set of flags: {}.\n", names.join(", "))
        }
    }

    /// The paths, from `command` down, of the commands without the `shared` flags.
    fn lacking(&self, command: &Command, shared: &[&Arg]) -> Vec<String> {
        let (name, subcommands) = (command.get_name(), visible_subcommands(command));
        if subcommands.is_empty() {
            return if self.has_all(command, shared) { Vec::new() } else { vec![name.to_owned()] };
        }

        let below = subcommands.into_iter().flat_map(|subcommand| self.lacking(subcommand, shared));
        below.map(|path| format!("{name} {path}")).collect()
    }

    fn has_all(&self, command: &Command, flags: &[&Arg]) -> bool {
        let arguments = visible_arguments(command);
        flags.iter().all(|flag| arguments.iter().any(|own| self.is_same(own, flag)))
    }

    /// The flags that many commands below `root` have, other than the `shared` ones.
    fn common_flags<'c>(&self, root: &'c Command, shared: &[&Arg]) -> Vec<&'c Arg> {
        let mut by_row: BTreeMap<String, Vec<&Arg>> = BTreeMap::new();
        let mut commands = visible_subcommands(root);
        while let Some(command) = commands.pop() {
            commands.extend(visible_subcommands(command));
            for flag in visible_arguments(command).into_iter().filter(|argument| argument.get_long().is_some()) {
                by_row.entry(self.argument_row(flag)).or_default().push(flag);
            }
        }

        let frequent = by_row.into_values().filter(|flags| flags.len() >= COMMON_FROM).map(|flags| flags[0]);
        frequent.filter(|own| !shared.iter().any(|flag| self.is_same(own, flag))).collect()
    }

    /// Describes a command, followed by its subcommands.
    fn section(&self, parent: &str, command: &Command, shared: &[&Arg], common: &[&Arg]) -> String {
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
        if self.has_all(command, shared) {
            arguments.retain(|own| !shared.iter().any(|flag| self.is_same(own, flag)));
        }

        let is_common = |own: &&Arg| common.iter().any(|flag| self.argument_row(flag) == self.argument_row(own));
        let (named, own): (Vec<&Arg>, Vec<&Arg>) = arguments.into_iter().partition(is_common);
        if !own.is_empty() {
            blocks.push(self.argument_table(&own));
        }
        blocks.extend(self.also_accepted(&named));

        if let Some(notes) = command.get_after_long_help().or(command.get_after_help()) {
            blocks.push(format!("```text\n{}\n```\n", (self.rewrite)(notes.to_string().trim_end())));
        }

        let mut text = format!("\n{}", blocks.join("\n"));
        for subcommand in visible_subcommands(command) {
            text.push_str(&self.section(&path, subcommand, shared, common));
        }
        text
    }

    /// The sentence that names a command's common flags.
    fn also_accepted(&self, common: &[&Arg]) -> Option<String> {
        let link = |flag: &&Arg| format!("[`{}{}`](#common-flags)", self.dashes, flag.get_long().unwrap_or_default());
        let names = Vec::from_iter(common.iter().map(link));

        match names.split_last()? {
            (only, []) => Some(format!("Accepts {only}.\n")),
            (last, others) => Some(format!("Accepts {} and {last}.\n", others.join(", "))),
        }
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
            table.push_str(&self.argument_row(argument));
        }
        table
    }

    fn argument_row(&self, argument: &Arg) -> String {
        row(&[&format!("`{}`", self.spelling(argument)), &default_of(argument), &self.description(argument)])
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
