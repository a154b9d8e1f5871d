//! Puts the user's own command line into the configuration errors that show how to start an agent.

use lictor_config::{ConfigErrors, START_COMMAND};

/// An argument that begins with one of these, after its dashes, may hold a secret or precede one.
const SECRET_PREFIXES: [&str; 2] = ["encrypt", "hcl"];

/// Formats `errors` for the command line of this process.
pub(super) fn fill_in_own(errors: &ConfigErrors) -> String {
    let arguments = Vec::from_iter(std::env::args_os().map(|argument| argument.to_string_lossy().into_owned()));
    fill_in(errors, &arguments)
}

/// Formats `errors` for an agent with these arguments, of which the first is the program.
pub(in crate::commands) fn fill_in(errors: &ConfigErrors, arguments: &[String]) -> String {
    let message = errors.to_string();
    let Some(program) = arguments.first().filter(|_| message.contains(START_COMMAND)) else { return message };

    // The binary may have another name, or not be in the PATH.
    let program = quoted(program);
    let (line, note) = if arguments.iter().any(|argument| may_hold_secret(argument)) {
        (
            format!("{program} agent FLAGS"),
            "\n\nFLAGS stands for your flags, which are not shown because they may hold a secret.",
        )
    } else {
        (Vec::from_iter(arguments.iter().map(|argument| quoted(argument))).join(" "), "")
    };

    let rename = |part: &str| {
        part.replace("\n  lictor ", &format!("\n  {program} ")).replace("; lictor ", &format!("; {program} "))
    };
    let parts = message.split(START_COMMAND).map(rename);
    format!("{}{note}", Vec::from_iter(parts).join(&line))
}

fn may_hold_secret(argument: &str) -> bool {
    let name = argument.trim_start_matches('-');
    SECRET_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) || argument.contains("provider=")
}

/// Quotes an argument for a POSIX shell, if it needs that.
fn quoted(argument: &str) -> String {
    let is_plain = |character: char| character.is_ascii_alphanumeric() || "-_=.,:/@+".contains(character);
    if !argument.is_empty() && argument.chars().all(is_plain) {
        return argument.to_owned();
    }

    format!("'{}'", argument.replace('\'', "'\\''"))
}

#[cfg(test)]
mod tests {
    use lictor_config::ConfigProblem;

    use super::*;

    fn filled(arguments: &[&str]) -> String {
        let errors = ConfigErrors(vec![ConfigProblem::Invalid(format!("run:\n  lictor init && {START_COMMAND} -x"))]);
        fill_in(&errors, &Vec::from_iter(arguments.iter().map(|argument| (*argument).to_owned())))
    }

    #[test]
    fn line_is_quoted_and_has_the_programs_name() {
        let message = filled(&["./consul", "agent", "-bind", "{{ GetInterfaceIP \"eth0\" }}", "-node=it's"]);
        let expected = r#"  ./consul init && ./consul agent -bind '{{ GetInterfaceIP "eth0" }}' '-node=it'\''s' -x"#;
        assert!(message.ends_with(expected), "{message}");
    }

    #[test]
    fn line_that_may_hold_a_secret_is_withheld() {
        for flags in [
            &["-encrypt", "hidden"][..],
            &["--encrypt=hidden"],
            &["-hcl=hidden"],
            &["-retry-join=provider=aws key=hidden"],
        ] {
            let message = filled(&[&["lictor", "agent"], flags].concat());
            assert!(!message.contains("hidden") && message.contains("FLAGS stands for"), "{message}");
        }
    }
}
