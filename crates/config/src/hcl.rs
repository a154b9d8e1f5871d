//! Parses HCL 1, the language of Consul's configuration files, into JSON values.
//!
//! The available crates parse HCL 2, which rejects syntax found in real Consul files: several items or nested blocks on
//! one line, commas between items, quoted keys, and `${` in strings. The grammar is small:
//!
//! ```text
//! items  = { key { key } ( "=" value | "{" items "}" ) [ "," ] }
//! value  = string | heredoc | number | true | false | "[" { value [ "," ] } "]" | "{" items "}"
//! ```
//!
//! A repeated block, or a second object under the same key, becomes a list of objects. Input that starts with `{` is
//! parsed as JSON, as in Consul.

use serde_json::{Map, Number, Value};

/// Maximum nesting depth of objects and lists.
const DEPTH_MAX: usize = 32;

/// Parses `text`.
///
/// # Errors
/// A syntax error, with its line number and the expected token.
pub fn parse(text: &str) -> Result<Value, String> {
    let text = &*lictor_runtime::text::normalize(text);
    if text.trim_start().starts_with('{') {
        return serde_json::from_str(text).map_err(|error| error.to_string());
    }

    // In HCL, no quote or line break closes a string between `${` and its `}`. That rule comes second, because released
    // versions accept a `${` that is never closed.
    let items = |nests_strings| Parser { rest: text, line: 1, depth: 0, nests_strings }.items(None);
    let items = items(false).or_else(|error| items(true).map_err(|_| error))?;
    Ok(Value::Object(items))
}

struct Parser<'a> {
    rest: &'a str,
    line: usize,
    depth: usize,
    /// Whether `${` begins an interpolation, which may hold quotes and line breaks.
    nests_strings: bool,
}

impl Parser<'_> {
    fn wrong<T>(&self, expected: &str) -> Result<T, String> {
        let found: String = self.rest.chars().take(20).take_while(|c| *c != '\n').collect();
        let found = if found.is_empty() { "the end of the line".into() } else { format!("{found:?}") };
        Err(format!("line {}: expected {expected}, found {found}", self.line))
    }

    fn advance(&mut self, bytes: usize) {
        self.line += self.rest[..bytes].matches('\n').count();
        self.rest = &self.rest[bytes..];
    }

    /// Skips whitespace and comments.
    fn skip(&mut self) -> Result<(), String> {
        loop {
            let blank =
                self.rest.len() - self.rest.trim_start_matches(|c: char| c.is_whitespace() || c == '\u{feff}').len();
            self.advance(blank);
            if self.rest.starts_with('#') || self.rest.starts_with("//") {
                let end = self.rest.find('\n').unwrap_or(self.rest.len());
                self.advance(end);
            } else if self.rest.starts_with("/*") {
                let Some(end) = self.rest.find("*/") else { return self.wrong("the end of the comment (*/)") };
                self.advance(end + 2);
            } else {
                return Ok(());
            }
        }
    }

    fn take(&mut self, token: char) -> Result<bool, String> {
        self.skip()?;
        let found = self.rest.starts_with(token);
        if found {
            self.advance(token.len_utf8());
        }
        Ok(found)
    }

    fn deeper(&mut self) -> Result<(), String> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            Err(format!("line {}: more than {DEPTH_MAX} levels deep", self.line))
        } else {
            Ok(())
        }
    }

    /// Parses items up to `end`, or to the end of the input.
    fn items(&mut self, end: Option<char>) -> Result<Map<String, Value>, String> {
        self.deeper()?;
        let mut items = Map::new();
        loop {
            self.skip()?;
            match end {
                None if self.rest.is_empty() => break,
                Some(end) if self.take(end)? => break,
                _ => {}
            }
            let key = self.key()?;
            let value = self.item()?;
            put(&mut items, key, value);
            self.take(',')?;
        }
        self.depth -= 1;
        Ok(items)
    }

    /// Parses what follows the first key. Each further key adds a nesting level, as in `service "web" { }`.
    fn item(&mut self) -> Result<Value, String> {
        if self.take('=')? {
            return self.value();
        }
        if self.take('{')? {
            return Ok(Value::Object(self.items(Some('}'))?));
        }
        if !self.rest.starts_with(|c: char| c == '"' || is_name(c)) {
            return self.wrong("= or {");
        }
        let key = self.key()?;
        self.deeper()?;
        let value = self.item()?;
        self.depth -= 1;
        Ok(Value::Object(Map::from_iter([(key, value)])))
    }

    fn key(&mut self) -> Result<String, String> {
        self.skip()?;
        if self.rest.starts_with('"') {
            return self.text();
        }
        let end = self.rest.find(|c: char| !is_name(c)).unwrap_or(self.rest.len());
        if end == 0 {
            return self.wrong("a key");
        }
        let key = self.rest[..end].to_owned();
        self.advance(end);
        Ok(key)
    }

    fn value(&mut self) -> Result<Value, String> {
        self.skip()?;
        if self.rest.starts_with('"') {
            return self.text().map(Value::from);
        }
        if self.rest.starts_with("<<") {
            return self.heredoc().map(Value::from);
        }
        if self.take('{')? {
            return Ok(Value::Object(self.items(Some('}'))?));
        }
        if self.take('[')? {
            return self.list();
        }
        let end = self.rest.find(|c: char| !is_name(c) && c != '+').unwrap_or(self.rest.len());
        let value = match &self.rest[..end] {
            "true" => Value::Bool(true),
            "false" => Value::Bool(false),
            word => match number(word) {
                Some(number) => Value::Number(number),
                None => return self.wrong("a quoted string, a number, true, false, [ or {"),
            },
        };
        self.advance(end);
        Ok(value)
    }

    fn list(&mut self) -> Result<Value, String> {
        self.deeper()?;
        let mut values = Vec::new();
        while !self.take(']')? {
            // A template leaves an extra comma for an item that it omits.
            if self.take(',')? {
                continue;
            }

            values.push(self.value()?);
            if !self.take(',')? && !self.rest.starts_with(']') {
                return self.wrong(", or ]");
            }
        }
        self.depth -= 1;
        Ok(Value::Array(values))
    }

    fn text(&mut self) -> Result<String, String> {
        // An escape such as `\xc3` stands for one byte of a character.
        let mut bytes = Vec::new();
        let mut open_braces = 0_usize;
        let mut characters = self.rest.char_indices().skip(1);

        while let Some((at, character)) = characters.next() {
            match character {
                '"' if open_braces == 0 => {
                    let Ok(string) = String::from_utf8(bytes) else { return self.wrong("escapes that form UTF-8") };
                    self.advance(at + 1);
                    return Ok(string);
                }
                '\n' if open_braces == 0 => break,
                '\\' => {
                    let mut following = characters.by_ref().map(|(_, character)| character);
                    let Some(escaped) = unescape(&mut following) else {
                        return self.wrong("a string with valid escapes, such as \\n, \\\", \\\\, \\x41 or \\u00e4");
                    };
                    bytes.extend(escaped);
                    continue;
                }
                '{' if open_braces > 0 || self.nests_strings && self.rest[..at].ends_with('$') => open_braces += 1,
                '}' => open_braces = open_braces.saturating_sub(1),
                _ => {}
            }
            bytes.extend(character.encode_utf8(&mut [0; 4]).bytes());
        }

        self.wrong("a string closed by \" on the same line")
    }

    /// `<<WORD` or `<<-WORD`, lines, and `WORD` on a line of its own.
    fn heredoc(&mut self) -> Result<String, String> {
        let indented = self.rest.starts_with("<<-");
        let start = if indented { 3 } else { 2 };
        let Some(first) = self.rest.find('\n') else { return self.wrong("lines after <<") };
        let word = self.rest[start..first].trim().to_owned();
        let body = &self.rest[first + 1..];
        let mut lines = Vec::new();
        let mut length = first + 1;
        for line in body.split_inclusive('\n') {
            if line.trim() == word {
                self.advance(length + line.trim_end_matches(['\n', '\r']).len());
                let indent = |line: &&str| line.len() - line.trim_start_matches([' ', '\t']).len();
                let cut = if indented { lines.iter().map(indent).min().unwrap_or(0) } else { 0 };
                return Ok(lines.iter().map(|line| &line[cut.min(line.len())..]).collect());
            }
            length += line.len();
            lines.push(line);
        }
        self.wrong(&format!("{word} on a line of its own"))
    }
}

/// Reads what follows a backslash, and returns the bytes that it stands for.
fn unescape(characters: &mut impl Iterator<Item = char>) -> Option<Vec<u8>> {
    let kind = characters.next()?;
    let mut digits = |count: usize, radix: u32, start: u32| {
        (0..count).try_fold(start, |code, _| Some(code * radix + characters.next()?.to_digit(radix)?))
    };

    let character = match kind {
        'a' => '\x07',
        'b' => '\x08',
        'f' => '\x0c',
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        'v' => '\x0b',
        '"' | '\\' | '/' => kind,
        'u' => char::from_u32(digits(4, 16, 0)?)?,
        'U' => char::from_u32(digits(8, 16, 0)?)?,
        'x' => return Some(vec![u8::try_from(digits(2, 16, 0)?).ok()?]),
        '0'..='7' => return Some(vec![u8::try_from(digits(2, 8, kind.to_digit(8)?)?).ok()?]),
        _ => return None,
    };

    Some(character.to_string().into_bytes())
}

fn is_name(character: char) -> bool {
    character.is_alphanumeric() || matches!(character, '_' | '-' | '.' | '$')
}

fn number(word: &str) -> Option<Number> {
    // A leading zero means octal. Consul rejects a number such as `080`, which released versions read as decimal.
    if word.trim_start_matches('-').starts_with('0')
        && let Ok(octal) = i64::from_str_radix(word, 8)
    {
        return Some(octal.into());
    }

    match word.strip_prefix("0x").or_else(|| word.strip_prefix("0X")) {
        Some(digits) => i64::from_str_radix(digits, 16).ok().map(Number::from),
        None => word.parse::<i64>().ok().map(Number::from).or_else(|| Number::from_f64(word.parse().ok()?)),
    }
}

/// Adds an item. Objects with the same key become a list; for scalars the last one wins.
fn put(items: &mut Map<String, Value>, key: String, value: Value) {
    match (items.get_mut(&key), value) {
        (Some(Value::Array(there)), value @ Value::Object(_)) => there.push(value),
        (Some(Value::Array(there)), Value::Array(more)) => there.extend(more),
        (Some(there @ Value::Object(_)), value @ Value::Object(_)) => {
            *there = Value::Array(vec![there.take(), value]);
        }
        (Some(there @ Value::Object(_)), Value::Array(more)) => {
            *there = std::iter::once(there.take()).chain(more).collect()
        }
        (_, value) => {
            items.insert(key, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn hcl_1_syntax_is_parsed() {
        for (text, value) in [
            ("a = 1 b = \"x\" # note\n// note\n/* note\n */ c = true", json!({"a": 1, "b": "x", "c": true})),
            (
                "acl { enabled = true, tokens { agent = \"t\" } }",
                json!({"acl": {"enabled": true, "tokens": {"agent": "t"}}}),
            ),
            (
                "acl = { enabled = true\n default_policy = \"deny\" }",
                json!({"acl": {"enabled": true, "default_policy": "deny"}}),
            ),
            ("service { name = \"a\" }\nservice { name = \"b\" }", json!({"service": [{"name": "a"}, {"name": "b"}]})),
            ("service \"web\" { port = 80 }", json!({"service": {"web": {"port": 80}}})),
            ("\"ports\" { \"http\" = -1 }", json!({"ports": {"http": -1}})),
            (
                "l = [\"a\", \"b\",]\nm = [\n{ x = 1 },\n{ x = 2 }\n]",
                json!({"l": ["a", "b"], "m": [{"x": 1}, {"x": 2}]}),
            ),
            ("a = \"q\\\"\\n\\u00e4 ${x}\"", json!({"a": "q\"\nä ${x}"})),
            (
                "a = <<EOF\none\n  two\nEOF\nb = <<-END\n    one\n      two\n    END\n",
                json!({"a": "one\n  two\n", "b": "one\n  two\n"}),
            ),
            ("a = 0123 b = -010 c = 0 d = 080 e = 010.5", json!({"a": 83, "b": -8, "c": 0, "d": 80, "e": 10.5})),
            ("a = 1.5 b = 0x10", json!({"a": 1.5, "b": 16})),
            ("\n {\"a\": [1, null], \"b\": {}}\n", json!({"a": [1, null], "b": {}})),
            ("# note\ra = 1 // note\rb = 2\r", json!({"a": 1, "b": 2})),
            ("\u{feff}{\"a\": 1}", json!({"a": 1})),
            ("", json!({})),
        ] {
            assert_eq!(parse(text), Ok(value), "{text}");
        }
    }

    #[test]
    fn syntax_error_names_its_line() {
        for (text, message) in [
            ("a = 1\nb = ", "line 2: expected a quoted string"),
            ("a {\n b = 1\n", "expected a key"),
            ("a = \"x\ny\"", "line 1: expected a string closed by \""),
            ("a = [1 2]", "expected , or ], found \"2]\""),
            ("= 1", "line 1: expected a key"),
            ("a", "expected = or {"),
            ("/* x", "the end of the comment"),
            ("a = <<X\none", "X on a line of its own"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(message), "{text:?}: {error}");
        }
        let deep = "a { ".repeat(100);
        assert!(parse(&deep).unwrap_err().contains("levels deep"));
        assert!(parse(&format!("a = {}", "[".repeat(100_000))).unwrap_err().contains("levels deep"));
    }
}
