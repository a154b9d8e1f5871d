//! Go's template language, for address templates: pipelines, variables, `if`, `range` and `with`. [`crate::sockaddr`]
//! supplies the functions on addresses.
//!
//! ```text
//! {{ with GetInterfaceIP "tun0" }}{{ . }}{{ else }}{{ GetPrivateIP }}{{ end }}
//! ```

mod builtins;
mod syntax;
#[cfg(test)]
mod tests;

use syntax::{Block, Keyword, Node, Operand, Pipeline};

use crate::sockaddr::{self, HostAddress};

/// Maximum number of nodes that one template evaluates. Nested loops multiply.
const STEPS_MAX: usize = 100_000;
/// Maximum length of a string that a template builds.
const STRING_BYTES_MAX: usize = 64 * 1024;

/// The result of a function or a pipeline.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Value {
    Addresses(Vec<HostAddress>),
    Address(HostAddress),
    Text(String),
    Integer(i64),
    Boolean(bool),
    Nil,
}

impl Value {
    fn is_true(&self) -> bool {
        match self {
            Self::Addresses(all) => !all.is_empty(),
            Self::Address(_) => true,
            Self::Text(text) => !text.is_empty(),
            Self::Integer(number) => *number != 0,
            Self::Boolean(value) => *value,
            Self::Nil => false,
        }
    }

    fn printed(&self) -> Result<String, String> {
        match self {
            Self::Text(text) => Ok(text.clone()),
            Self::Integer(number) => Ok(number.to_string()),
            Self::Boolean(value) => Ok(value.to_string()),
            Self::Nil => Err("there is no value to print".into()),
            Self::Addresses(_) | Self::Address(_) => {
                Err("it must end in an attribute, for example `| attr \"address\"`".into())
            }
        }
    }
}

/// Renders `text` for a host with the addresses `all`. The result is empty if no lookup matches.
///
/// # Errors
/// The template is malformed or uses something unsupported.
pub(crate) fn render(text: &str, all: &[HostAddress]) -> Result<String, String> {
    if !text.contains("{{") {
        return Ok(text.to_owned());
    }
    // As in go-sockaddr, `.` and `$` start as all addresses.
    let root = Value::Addresses(all.to_vec());
    let mut renderer = Renderer { all, variables: vec![("$".into(), root.clone())], output: String::new(), steps: 0 };
    let rendered = syntax::parse(text).and_then(|nodes| renderer.nodes(&nodes, &root));
    rendered.map_err(|problem| format!("{text}: {problem}"))?;
    Ok(renderer.output.trim().to_owned())
}

/// How a list of nodes ended.
#[derive(Clone, Copy, PartialEq)]
enum Flow {
    Done,
    Break,
    Continue,
}

struct Renderer<'a> {
    all: &'a [HostAddress],
    /// A stack: a later variable shadows an earlier one.
    variables: Vec<(String, Value)>,
    output: String,
    steps: usize,
}

impl Renderer<'_> {
    fn nodes(&mut self, nodes: &[Node], dot: &Value) -> Result<Flow, String> {
        self.steps += 1 + nodes.len();
        if self.steps > STEPS_MAX || self.output.len() > STRING_BYTES_MAX {
            return Err("the template loops too often or prints too much".into());
        }
        for node in nodes {
            match node {
                Node::Text(text) => self.output.push_str(text),
                Node::Action(pipeline) => {
                    let value = self.pipeline(pipeline, dot)?;
                    if pipeline.variables.is_empty() {
                        self.output.push_str(&value.printed()?);
                    }
                    self.bind(pipeline, &[value])?;
                }
                Node::Block(block) => {
                    let outer = self.variables.len();
                    let flow = self.block(block, dot)?;
                    self.variables.truncate(outer);
                    if flow != Flow::Done {
                        return Ok(flow);
                    }
                }
                Node::Break => return Ok(Flow::Break),
                Node::Continue => return Ok(Flow::Continue),
            }
        }
        Ok(Flow::Done)
    }

    fn block(&mut self, block: &Block, dot: &Value) -> Result<Flow, String> {
        let value = self.pipeline(&block.pipeline, dot)?;
        if block.keyword != Keyword::Range {
            self.bind(&block.pipeline, std::slice::from_ref(&value))?;
        }
        match block.keyword {
            _ if !value.is_true() => self.nodes(&block.otherwise, dot),
            Keyword::If => self.nodes(&block.body, dot),
            Keyword::With => self.nodes(&block.body, &value),
            Keyword::Range => self.range(block, value).map(|()| Flow::Done),
        }
    }

    fn range(&mut self, block: &Block, over: Value) -> Result<(), String> {
        let elements: Box<dyn Iterator<Item = Value>> = match over {
            Value::Addresses(all) => Box::new(all.into_iter().map(Value::Address)),
            Value::Integer(count) => Box::new((0..count).map(Value::Integer)),
            _ => return Err("range needs a list of addresses or a number".into()),
        };
        let outer = self.variables.len();
        for (index, element) in (0..).zip(elements) {
            self.bind(&block.pipeline, &[Value::Integer(index), element.clone()])?;
            let flow = self.nodes(&block.body, &element)?;
            self.variables.truncate(outer);
            if flow == Flow::Break {
                break;
            }
        }
        Ok(())
    }

    /// Gives the pipeline's variables the last of `values`: `range $element` has no index.
    fn bind(&mut self, pipeline: &Pipeline, values: &[Value]) -> Result<(), String> {
        for (name, value) in pipeline.variables.iter().rev().zip(values.iter().rev()) {
            if pipeline.is_assignment {
                *self.variable(name)? = value.clone();
            } else {
                self.variables.push((name.clone(), value.clone()));
            }
        }
        Ok(())
    }

    fn variable(&mut self, name: &str) -> Result<&mut Value, String> {
        let variable = self.variables.iter_mut().rev().find(|(declared, _)| declared == name);
        variable.map(|(_, value)| value).ok_or_else(|| format!("{name} is not defined"))
    }

    fn pipeline(&mut self, pipeline: &Pipeline, dot: &Value) -> Result<Value, String> {
        let mut piped = None;
        for command in &pipeline.commands {
            piped = Some(match (command.as_slice(), piped) {
                ([Operand::Function(name), arguments @ ..], piped) => self.call(name, arguments, piped, dot)?,
                ([operand], None) => self.operand(operand, dot)?,
                _ => return Err("only a function takes arguments".into()),
            });
        }
        Ok(piped.unwrap_or(Value::Nil))
    }

    fn operand(&mut self, operand: &Operand, dot: &Value) -> Result<Value, String> {
        match operand {
            Operand::Literal(value) => Ok(value.clone()),
            Operand::Dot => Ok(dot.clone()),
            Operand::Variable(name) => self.variable(name).cloned(),
            Operand::Function(name) => self.call(name, &[], None, dot),
            Operand::Pipeline(pipeline) => self.pipeline(pipeline, dot),
            Operand::Field(of, name) => match (self.operand(of, dot)?, name.as_str()) {
                (Value::Address(address), "Name" | "Interface.Name") => Ok(Value::Text(address.interface)),
                _ => Err(format!("the field .{name} is not supported: use attr, for example `attr \"address\" .`")),
            },
        }
    }

    /// Calls a function. The result of the previous command, `piped`, is its last argument.
    fn call(&mut self, name: &str, operands: &[Operand], piped: Option<Value>, dot: &Value) -> Result<Value, String> {
        let mut arguments = Vec::new();
        for operand in operands {
            let value = self.operand(operand, dot)?;
            // `and` and `or` evaluate no argument after the one that decides.
            if matches!((name, value.is_true()), ("and", false) | ("or", true)) {
                return Ok(value);
            }
            arguments.push(value);
        }
        arguments.extend(piped);
        let result = match builtins::call(name, &arguments) {
            Some(result) => result?,
            None => self.call_sockaddr(name, arguments)?,
        };
        match result {
            Value::Text(text) if text.len() > STRING_BYTES_MAX => Err(format!("the result of {name} is too long")),
            result => Ok(result),
        }
    }

    fn call_sockaddr(&self, name: &str, mut arguments: Vec<Value>) -> Result<Value, String> {
        let input = match arguments.pop() {
            Some(Value::Addresses(all)) => Some(all),
            Some(Value::Address(one)) => Some(vec![one]),
            other => {
                arguments.extend(other);
                None
            }
        };
        let step = std::iter::once(Ok(name.to_owned())).chain(arguments.iter().map(Value::printed));
        sockaddr::call(&step.collect::<Result<Vec<_>, _>>()?, input, self.all)
    }
}
