//! Parses a Go template into a tree.

use std::iter::Peekable;
use std::vec::IntoIter;

use super::Value;

/// Maximum nesting of blocks, each `else if` included, and of parentheses.
const DEPTH_MAX: usize = 32;

pub(super) enum Node {
    Text(String),
    Action(Pipeline),
    Block(Block),
    Break,
    Continue,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Keyword {
    If,
    With,
    Range,
}

pub(super) struct Block {
    pub(super) keyword: Keyword,
    pub(super) pipeline: Pipeline,
    pub(super) body: Vec<Node>,
    /// The nodes after `else`.
    pub(super) otherwise: Vec<Node>,
}

/// `$variable := command | command`.
#[derive(Default)]
pub(super) struct Pipeline {
    pub(super) variables: Vec<String>,
    /// `=` instead of `:=`.
    pub(super) is_assignment: bool,
    pub(super) commands: Vec<Vec<Operand>>,
}

pub(super) enum Operand {
    Literal(Value),
    Dot,
    Variable(String),
    Function(String),
    Pipeline(Pipeline),
    Field(Box<Operand>, String),
}

#[derive(Clone, PartialEq)]
enum Token {
    /// What is outside of `{{` and `}}`.
    Text(String),
    Quoted(String),
    Word(String),
    /// One of `(`, `)`, `|`, `,` and `=`; `:` for `:=`; `}` for `}}`.
    Symbol(char),
    /// The fields that directly follow a `)`.
    Fields(String),
}

/// # Errors
/// The template is malformed.
pub(super) fn parse(text: &str) -> Result<Vec<Node>, String> {
    let mut parser = Parser { tokens: tokens(text)?.into_iter().peekable(), open_ranges: 0 };
    let nodes = parser.nodes(0)?;
    match parser.tokens.next() {
        None => Ok(nodes),
        Some(_) => Err("{{ else }} or {{ end }} has no if, range or with".into()),
    }
}

fn tokens(mut rest: &str) -> Result<Vec<Token>, String> {
    let mut tokens = Vec::new();
    while let Some((before, after)) = rest.split_once("{{") {
        // `{{-` and `-}}` remove the whitespace beside them. `{{-1}}` is a number.
        let trimmed = after.strip_prefix('-').filter(|it| !it.starts_with(|c: char| c.is_ascii_digit()));
        tokens.push(Token::Text(if trimmed.is_some() { before.trim_end() } else { before }.to_owned()));
        rest = trimmed.unwrap_or(after).trim_start();
        if let Some(comment) = rest.strip_prefix("/*") {
            let (_, after) = comment.split_once("*/").ok_or("a comment is not closed")?;
            rest = after_action(after.trim_start()).ok_or("}} must follow a comment")?;
            continue;
        }
        rest = loop {
            if let Some(after) = after_action(rest) {
                break after;
            }
            let (token, after) = token(rest)?;
            let is_closing = token == Token::Symbol(')');
            tokens.push(token);
            rest = after;
            if is_closing && let Some(fields) = rest.strip_prefix('.') {
                let (fields, after) = word(fields);
                tokens.push(Token::Fields(fields.to_owned()));
                rest = after;
            }
            rest = rest.trim_start();
        };
        tokens.push(Token::Symbol('}'));
    }
    tokens.push(Token::Text(rest.to_owned()));
    Ok(tokens)
}

fn after_action(text: &str) -> Option<&str> {
    text.strip_prefix("-}}").map(str::trim_start).or_else(|| text.strip_prefix("}}"))
}

fn token(text: &str) -> Result<(Token, &str), String> {
    let first = text.chars().next().ok_or("unterminated template")?;
    match first {
        '(' | ')' | '|' | ',' | '=' => Ok((Token::Symbol(first), &text[1..])),
        ':' if text.starts_with(":=") => Ok((Token::Symbol(':'), &text[2..])),
        '`' => {
            let (raw, after) = text[1..].split_once('`').ok_or("a quote is not closed")?;
            Ok((Token::Quoted(raw.to_owned()), after))
        }
        '"' => quoted(&text[1..]),
        _ => {
            let length = usize::from(matches!(first, '-' | '+'));
            match word(&text[length..]) {
                ("", _) => Err(format!("unexpected {first:?}")),
                (name, after) => Ok((Token::Word(text[..length + name.len()].to_owned()), after)),
            }
        }
    }
}

fn word(text: &str) -> (&str, &str) {
    let end = text.find(|c: char| !c.is_alphanumeric() && !matches!(c, '_' | '.' | '$'));
    text.split_at(end.unwrap_or(text.len()))
}

fn quoted(text: &str) -> Result<(Token, &str), String> {
    let (mut string, mut rest) = (String::new(), text.chars());
    loop {
        match rest.next().ok_or("a quote is not closed")? {
            '"' => return Ok((Token::Quoted(string), rest.as_str())),
            '\\' => match rest.next().ok_or("a quote is not closed")? {
                'n' => string.push('\n'),
                't' => string.push('\t'),
                escaped @ ('\\' | '"') => string.push(escaped),
                // Part of a regular expression, such as `\d`.
                other => string.extend(['\\', other]),
            },
            other => string.push(other),
        }
    }
}

struct Parser {
    tokens: Peekable<IntoIter<Token>>,
    open_ranges: usize,
}

impl Parser {
    /// Parses up to an `else`, an `end` or the template's end.
    fn nodes(&mut self, depth: usize) -> Result<Vec<Node>, String> {
        let mut nodes = Vec::new();
        loop {
            nodes.push(match self.tokens.peek().cloned() {
                None => return Ok(nodes),
                Some(Token::Word(word)) if word == "else" || word == "end" => return Ok(nodes),
                Some(Token::Text(text)) => {
                    self.tokens.next();
                    Node::Text(text)
                }
                Some(Token::Word(word)) if word == "break" || word == "continue" => {
                    self.tokens.next();
                    if self.open_ranges == 0 || !self.take_symbol('}') {
                        return Err(format!("{{{{ {word} }}}} belongs inside a range and takes no arguments"));
                    }
                    if word == "break" { Node::Break } else { Node::Continue }
                }
                Some(_) => match self.keyword() {
                    Some(keyword) => Node::Block(self.block(keyword, depth + 1)?),
                    None => Node::Action(self.pipeline('}', 0)?),
                },
            });
        }
    }

    fn keyword(&mut self) -> Option<Keyword> {
        let keywords = [("if", Keyword::If), ("with", Keyword::With), ("range", Keyword::Range)];
        keywords.into_iter().find(|(word, _)| self.take_word(word)).map(|(_, keyword)| keyword)
    }

    fn block(&mut self, keyword: Keyword, depth: usize) -> Result<Block, String> {
        if depth > DEPTH_MAX {
            return Err("blocks are nested too deeply".into());
        }
        let pipeline = self.pipeline('}', 0)?;
        self.open_ranges += usize::from(keyword == Keyword::Range);
        let body = self.nodes(depth)?;
        self.open_ranges -= usize::from(keyword == Keyword::Range);
        let mut block = Block { keyword, pipeline, body, otherwise: Vec::new() };
        if self.take_word("else") {
            // `else if` and `else with` share this block's `end`.
            if let Some(chained) = self.keyword() {
                block.otherwise.push(Node::Block(self.block(chained, depth + 1)?));
                return Ok(block);
            }
            if !self.take_symbol('}') {
                return Err("only if or with may follow else".into());
            }
            block.otherwise = self.nodes(depth)?;
        }
        if self.take_word("end") && self.take_symbol('}') { Ok(block) } else { Err("{{ end }} is missing".into()) }
    }

    /// Parses a pipeline and the symbol `closing`.
    fn pipeline(&mut self, closing: char, depth: usize) -> Result<Pipeline, String> {
        if depth > DEPTH_MAX {
            return Err("parentheses are nested too deeply".into());
        }
        let (mut pipeline, mut command) = (Pipeline::default(), Vec::new());
        loop {
            match self.tokens.next() {
                Some(Token::Quoted(text)) => command.push(Operand::Literal(Value::Text(text))),
                Some(Token::Word(word)) => command.push(operand(word)),
                Some(Token::Symbol('(')) => {
                    let inner = Operand::Pipeline(self.pipeline(')', depth + 1)?);
                    command.push(match self.tokens.next_if(|it| matches!(it, Token::Fields(_))) {
                        Some(Token::Fields(fields)) => Operand::Field(Box::new(inner), fields),
                        _ => inner,
                    });
                }
                Some(Token::Symbol(symbol @ (',' | ':' | '='))) => match command.pop() {
                    Some(Operand::Variable(name)) if command.is_empty() && pipeline.commands.is_empty() => {
                        pipeline.variables.push(name);
                        pipeline.is_assignment = symbol == '=';
                    }
                    _ => return Err("a variable must come before `:=`, `=` and `,`".into()),
                },
                Some(Token::Symbol(symbol)) if symbol == '|' || symbol == closing => {
                    if command.is_empty() {
                        return Err("a function or a value is missing".into());
                    }
                    pipeline.commands.push(std::mem::take(&mut command));
                    if symbol == closing {
                        return Ok(pipeline);
                    }
                }
                Some(Token::Symbol(')')) => return Err("a parenthesis is not opened".into()),
                _ => return Err("a parenthesis is not closed".into()),
            }
        }
    }

    fn take_word(&mut self, word: &str) -> bool {
        self.tokens.next_if(|it| matches!(it, Token::Word(next) if next == word)).is_some()
    }

    fn take_symbol(&mut self, symbol: char) -> bool {
        self.tokens.next_if_eq(&Token::Symbol(symbol)).is_some()
    }
}

fn operand(word: String) -> Operand {
    if let Ok(number) = word.parse() {
        return Operand::Literal(Value::Integer(number));
    }
    match (word.as_str(), word.split_once('.')) {
        (".", _) => Operand::Dot,
        ("true" | "false", _) => Operand::Literal(Value::Boolean(word == "true")),
        ("nil", _) => Operand::Literal(Value::Nil),
        (_, Some(("", fields))) => Operand::Field(Box::new(Operand::Dot), fields.to_owned()),
        (_, Some((of, fields))) => Operand::Field(Box::new(operand(of.to_owned())), fields.to_owned()),
        _ if word.starts_with('$') => Operand::Variable(word),
        _ => Operand::Function(word),
    }
}
