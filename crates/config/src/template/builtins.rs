//! The functions that Go gives every template, except `call` and those that escape HTML, JavaScript and URLs.

use std::cmp::Ordering;

use super::Value;

/// Calls the function `name`; `None` if it is not built in.
pub(super) fn call(name: &str, arguments: &[Value]) -> Option<Result<Value, String>> {
    let compared = |one, other, holds: fn(Ordering) -> bool| compare(one, other).map(holds).map(Value::Boolean);
    Some(match (name, arguments) {
        // The caller has returned any earlier argument that decides.
        ("and" | "or", [.., last]) => Ok(last.clone()),
        ("not", [value]) => Ok(Value::Boolean(!value.is_true())),
        ("eq", [one, others @ ..]) if !others.is_empty() => {
            others.iter().try_fold(false, |any, other| Ok(any || compare(one, other)?.is_eq())).map(Value::Boolean)
        }
        ("ne", [one, other]) => compared(one, other, Ordering::is_ne),
        ("lt", [one, other]) => compared(one, other, Ordering::is_lt),
        ("le", [one, other]) => compared(one, other, Ordering::is_le),
        ("gt", [one, other]) => compared(one, other, Ordering::is_gt),
        ("ge", [one, other]) => compared(one, other, Ordering::is_ge),
        ("len", [Value::Addresses(all)]) => Ok(Value::Integer(all.len() as i64)),
        ("len", [Value::Text(text)]) => Ok(Value::Integer(text.len() as i64)),
        ("index", [Value::Addresses(all), Value::Integer(index)]) => {
            let address = usize::try_from(*index).ok().and_then(|index| all.get(index));
            address.cloned().map(Value::Address).ok_or_else(|| format!("index {index} is out of range"))
        }
        ("slice", [value, bounds @ ..]) if bounds.len() <= 2 => {
            slice(value, bounds).ok_or_else(|| "slice needs a list or a string, and indexes within it".to_owned())
        }
        ("print", _) => print(arguments).map(Value::Text),
        ("println", _) => {
            let printed: Result<Vec<_>, _> = arguments.iter().map(Value::printed).collect();
            printed.map(|printed| Value::Text(printed.join(" ") + "\n"))
        }
        ("printf", [Value::Text(format), values @ ..]) => printf(format, values).map(Value::Text),
        ("and" | "or" | "not" | "eq" | "ne" | "lt" | "le" | "gt" | "ge" | "len" | "index" | "slice" | "printf", _) => {
            Err(format!("wrong number or type of arguments for {name}"))
        }
        _ => return None,
    })
}

fn compare(one: &Value, other: &Value) -> Result<Ordering, String> {
    match (one, other) {
        (Value::Text(one), Value::Text(other)) => Ok(one.cmp(other)),
        (Value::Integer(one), Value::Integer(other)) => Ok(one.cmp(other)),
        (Value::Boolean(one), Value::Boolean(other)) => Ok(one.cmp(other)),
        _ => Err("only two strings, two numbers or two booleans can be compared".into()),
    }
}

fn slice(value: &Value, bounds: &[Value]) -> Option<Value> {
    let bound = |position: usize, default: usize| match bounds.get(position) {
        None => Some(default),
        Some(Value::Integer(index)) => usize::try_from(*index).ok(),
        Some(_) => None,
    };
    match value {
        Value::Addresses(all) => Some(Value::Addresses(all.get(bound(0, 0)?..bound(1, all.len())?)?.to_vec())),
        Value::Text(text) => Some(Value::Text(text.get(bound(0, 0)?..bound(1, text.len())?)?.to_owned())),
        _ => None,
    }
}

/// As in Go, a space separates two values unless one is a string.
fn print(values: &[Value]) -> Result<String, String> {
    let (mut printed, mut follows_string) = (String::new(), true);
    for value in values {
        let is_string = matches!(value, Value::Text(_));
        if !is_string && !follows_string {
            printed.push(' ');
        }
        printed.push_str(&value.printed()?);
        follows_string = is_string;
    }
    Ok(printed)
}

fn printf(format: &str, values: &[Value]) -> Result<String, String> {
    let (mut printed, mut values, mut rest) = (String::new(), values.iter(), format.chars());
    let mismatch = || format!("printf {format:?} needs one argument for each verb");
    while let Some(next) = rest.next() {
        if next != '%' {
            printed.push(next);
            continue;
        }
        match rest.next() {
            Some('%') => printed.push('%'),
            Some('s' | 'd' | 't' | 'v') => printed.push_str(&values.next().ok_or_else(mismatch)?.printed()?),
            _ => return Err(format!("printf {format:?}: use %s, %d, %t or %v")),
        }
    }
    if values.next().is_some() { Err(mismatch()) } else { Ok(printed) }
}
