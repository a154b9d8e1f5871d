//! The part of Go's template language that address templates use: pipelines, parentheses, variables, `range` and
//! `with`. [`crate::sockaddr`] supplies the functions.
//!
//! ```text
//! {{ range GetPrivateInterfaces | include "name" "^eth" }}{{ . | attr "address" }} {{ end }}
//! ```

use std::collections::BTreeMap;

use crate::sockaddr::{self, HostAddress, Value};

/// Maximum nesting of blocks, and of parentheses.
const DEPTH_MAX: usize = 4;

enum Piece<'a> {
    Text(&'a str),
    /// What is between `{{` and `}}`.
    Action(&'a str),
}

/// The values of `.` and of the variables.
type Scope<'a> = BTreeMap<&'a str, Value>;

/// Renders `text` for a host with the addresses `all`.
///
/// # Errors
/// The template is unsupported or matches no address.
pub(crate) fn render(text: &str, all: &[HostAddress]) -> Result<String, String> {
    let rendered = block(&pieces(text)?, Scope::new(), all, 0)?;
    if !text.contains("{{") {
        return Ok(rendered);
    }
    match rendered.trim() {
        "" => Err(format!("{text}: this machine has no such address")),
        trimmed => Ok(trimmed.to_owned()),
    }
}

fn pieces(text: &str) -> Result<Vec<Piece<'_>>, String> {
    let (mut pieces, mut rest) = (Vec::new(), text);
    while let Some((before, after)) = rest.split_once("{{") {
        let (action, after) = after.split_once("}}").ok_or_else(|| format!("{text:?}: unterminated template"))?;
        // `{{-` and `-}}` remove the whitespace beside them.
        pieces.push(Piece::Text(if action.starts_with('-') { before.trim_end() } else { before }));
        rest = if action.ends_with('-') { after.trim_start() } else { after };
        let action = action.trim_matches('-').trim();
        if !action.starts_with("/*") {
            pieces.push(Piece::Action(action));
        }
    }
    pieces.push(Piece::Text(rest));
    Ok(pieces)
}

fn block<'a>(
    mut rest: &[Piece<'a>],
    mut scope: Scope<'a>,
    all: &[HostAddress],
    depth: usize,
) -> Result<String, String> {
    let mut rendered = String::new();
    while let Some((piece, after)) = rest.split_first() {
        rest = after;
        let action = match *piece {
            Piece::Text(text) => {
                rendered.push_str(text);
                continue;
            }
            Piece::Action(action) => action,
        };
        let wrong = |problem: &str| format!("{{{{ {action} }}}}: {problem}");
        let (keyword, expression) = opening(action).unwrap_or(("", action));
        let (variable, expression) = match expression.split_once(":=").filter(|_| expression.starts_with('$')) {
            // `range $index, $element` binds the element last.
            Some((names, expression)) => (names.rsplit(',').next().map(str::trim), expression),
            None => (None, expression),
        };
        let value = match pipeline(expression, &scope, all, 0).map_err(|problem| wrong(&problem))? {
            (value, "") => value,
            _ => return Err(wrong("a parenthesis is not opened")),
        };
        if keyword.is_empty() {
            match (variable, value) {
                (Some(variable), value) => drop(scope.insert(variable, value)),
                (None, Value::Text(text)) if text.is_empty() => return Err(wrong("this machine has no such address")),
                (None, Value::Text(text)) => rendered.push_str(&text),
                (None, _) => return Err(wrong("it must end in an attribute, for example `| attr \"address\"`")),
            }
            continue;
        }
        if depth == DEPTH_MAX {
            return Err(wrong("blocks are nested too deeply"));
        }
        let end = end_of_block(rest).ok_or_else(|| wrong("{{ end }} is missing"))?;
        for value in iterations(keyword, value) {
            let mut scope = scope.clone();
            scope.extend(variable.into_iter().chain(["."]).map(|name| (name, value.clone())));
            rendered.push_str(&block(&rest[..end], scope, all, depth + 1)?);
        }
        rest = &rest[end + 1..];
    }
    Ok(rendered)
}

/// Splits an action that opens a block into its keyword and expression.
fn opening(action: &str) -> Option<(&str, &str)> {
    let (keyword, expression) = action.split_once(char::is_whitespace)?;
    matches!(keyword, "range" | "with").then(|| (keyword, expression.trim_start()))
}

fn end_of_block(pieces: &[Piece<'_>]) -> Option<usize> {
    let mut open = 1;
    pieces.iter().position(|piece| {
        match piece {
            Piece::Action("end") => open -= 1,
            Piece::Action(action) if opening(action).is_some() => open += 1,
            _ => {}
        }
        open == 0
    })
}

/// The value of `.` for each run of a block.
fn iterations(keyword: &str, value: Value) -> Vec<Value> {
    match value {
        Value::Addresses(all) if keyword == "range" => all.into_iter().map(|one| Value::Addresses(vec![one])).collect(),
        Value::Addresses(all) if all.is_empty() => Vec::new(),
        Value::Text(text) if text.is_empty() => Vec::new(),
        value => vec![value],
    }
}

/// Evaluates a pipeline up to an unmatched `)` or the end, and returns the rest of `text` too.
fn pipeline<'a>(
    text: &'a str,
    scope: &Scope<'_>,
    all: &[HostAddress],
    depth: usize,
) -> Result<(Value, &'a str), String> {
    // A step has words and at most one value: that of the previous step, a variable or a parenthesis.
    let (mut words, mut value, mut rest) = (Vec::<String>::new(), None, text.trim_start());
    loop {
        let first = rest.chars().next();
        match first {
            None | Some('|' | ')') => {
                let result = match value.take() {
                    Some(value) if words.is_empty() => value,
                    input => sockaddr::call(&std::mem::take(&mut words), input, all)?,
                };
                if first != Some('|') {
                    return Ok((result, rest));
                }
                (value, rest) = (Some(result), &rest[1..]);
            }
            Some('(') if depth == DEPTH_MAX => return Err("parentheses are nested too deeply".into()),
            Some('(') => {
                let (inner, after) = pipeline(&rest[1..], scope, all, depth + 1)?;
                (value, rest) = (Some(inner), after.strip_prefix(')').ok_or("a parenthesis is not closed")?);
            }
            Some(quote @ ('"' | '`')) => {
                let (word, after) = rest[1..].split_once(quote).ok_or("a quote is not closed")?;
                words.push(if quote == '"' { word.replace("\\\\", "\\") } else { word.to_owned() });
                rest = after;
            }
            Some(first) => {
                let end = rest.find(|c: char| c.is_whitespace() || matches!(c, '|' | '(' | ')'));
                let (word, after) = rest.split_at(end.unwrap_or(rest.len()));
                if matches!(first, '.' | '$') {
                    value = Some(scope.get(word).cloned().ok_or_else(|| format!("{word} is not defined"))?);
                } else {
                    words.push(word.to_owned());
                }
                rest = after;
            }
        }
        rest = rest.trim_start();
    }
}
