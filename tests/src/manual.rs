//! Reads the commands of a page of the manual, and compares their output with the page.
//!
//! In a `console` block, a line that starts with `$ ` is a command, and the lines below it are its output. A command
//! continues after a line that ends with `\`, and through a here-document that `EOF` closes. In the output, `...`
//! matches any text.

const WILDCARD: &str = "...";

/// A command and the output that the page shows for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The command, without its prompt.
    pub command: String,
    /// Its output. It is empty if the page shows none.
    pub output: String,
}

/// Returns the commands of all `console` blocks, in order. A block may be indented, as in a list.
pub fn steps(markdown: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();

    for block in code_blocks(markdown, "console") {
        let indentation = &block[..block.len() - block.trim_start_matches(' ').len()];

        for line in block.trim_end().lines() {
            let line = line.strip_prefix(indentation).unwrap_or(line);

            match (steps.last_mut(), line.strip_prefix("$ ")) {
                (Some(step), _) if is_incomplete(&step.command) => {
                    step.command.push('\n');
                    step.command.push_str(line);
                }
                (_, Some(command)) => steps.push(Step { command: command.to_owned(), output: String::new() }),
                (Some(step), None) => {
                    step.output.push_str(line);
                    step.output.push('\n');
                }
                (None, None) => {}
            }
        }
    }

    steps
}

/// Whether a shell would read another line for this command.
fn is_incomplete(command: &str) -> bool {
    let has_document = command.contains("<<EOF") || command.contains("<<'EOF'");
    if has_document { !command.ends_with("\nEOF") } else { command.ends_with('\\') }
}

/// Returns the content of each fenced block in this language.
pub fn code_blocks<'a>(markdown: &'a str, language: &str) -> Vec<&'a str> {
    let blocks = markdown.split("```").skip(1).step_by(2);
    blocks.filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n')).collect()
}

/// Compares the entire output. Runs of whitespace are equal, because column widths vary.
pub fn output_matches(expected: &str, actual: &str) -> bool {
    let normalize = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let expected = normalize(expected);
    let actual = normalize(actual);

    let mut literals = expected.split(WILDCARD);
    let Some(rest) = actual.strip_prefix(literals.next().unwrap_or_default()) else { return false };

    let mut literals: Vec<&str> = literals.collect();
    let Some(last) = literals.pop() else { return rest.is_empty() };

    let rest = literals.into_iter().try_fold(rest, |rest, literal| rest.split_once(literal).map(|(_, after)| after));
    rest.is_some_and(|rest| rest.ends_with(last))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_span_lines_and_may_be_indented() {
        let page = "```sh\nignored\n```\n\
                    ```console\n$ one \\\n  two\nout\n$ cat <<EOF\n$ text\nEOF\n```\n\
                    1. A step.\n\n   ```console\n   $ three\n     out\n   $ four\n   ```\n";

        let steps = steps(page);

        let pairs: Vec<_> = steps.iter().map(|step| (step.command.as_str(), step.output.as_str())).collect();
        assert_eq!(
            pairs,
            [("one \\\n  two", "out\n"), ("cat <<EOF\n$ text\nEOF", ""), ("three", "  out\n"), ("four", "")]
        );
    }

    #[test]
    fn only_the_wildcard_and_whitespace_may_differ() {
        assert!(output_matches("a  b\n", "a b"));
        assert!(output_matches("a...c...e", "ab\ncde"));
        assert!(!output_matches("a", "a b"));
        assert!(!output_matches("a...c", "abcd"));
        assert!(!output_matches("...c...b...", "abcd"));
    }
}
