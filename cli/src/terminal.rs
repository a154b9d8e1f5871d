//! Escapes control characters in output. Names, tags and descriptions come from other users, and a terminal would
//! execute the escape sequences in them.

use std::fmt::Write;

/// Escapes a name or other field that must stay on one line.
pub(crate) fn field(text: &str) -> String {
    escape(text, &[])
}

/// Escapes text that may span several lines. JSON stays valid and keeps its meaning.
pub(crate) fn text(text: &str) -> String {
    escape(&text.replace("\r\n", "\n"), &['\n', '\t'])
}

fn escape(text: &str, allowed: &[char]) -> String {
    let mut shown = String::with_capacity(text.len());
    let mut rest = text;

    loop {
        // Most text is copied in long runs. An export can have hundreds of megabytes of it.
        let (printable, others) = rest.split_at(printable_ascii_length(rest));
        shown.push_str(printable);

        let mut characters = others.chars();
        let Some(character) = characters.next() else { return shown };
        rest = characters.as_str();

        // Bidirectional overrides reorder the rest of a line.
        let is_control =
            character.is_control() || matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if is_control && !allowed.contains(&character) {
            // Writing to a string cannot fail.
            let _ = write!(shown, "\\u{:04x}", u32::from(character));
        } else {
            shown.push(character);
        }
    }
}

/// The length of the printable ASCII at the start of `text`.
fn printable_ascii_length(text: &str) -> usize {
    let mut bytes = text.as_bytes();
    while let [b' '..=b'~', rest @ ..] = bytes {
        bytes = rest;
    }

    text.len() - bytes.len()
}

#[cfg(test)]
mod tests {
    use crate::output::Output;
    use crate::table::columns;

    #[test]
    fn lines_tables_and_json_hold_no_control_characters() {
        let hostile = "é\u{1b}[2J\r\u{9b}\u{202e} ~\u{7f}\u{1f}end";
        let shown = "é\\u001b[2J\\u000d\\u009b\\u202e ~\\u007f\\u001fend";
        for output in [Output::line(hostile), Output::lines([hostile])] {
            assert_eq!(String::from_utf8(output.bytes).unwrap(), format!("{shown}\n"));
        }
        assert_eq!(columns(&[["a\nb".to_owned(), hostile.to_owned()]], 1), [format!("a\\u000ab {shown}")]);
        let json = String::from_utf8(Output::json(&hostile, 2).unwrap().bytes).unwrap();
        assert!(!json.trim_end().contains(char::is_control), "{json:?}");
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), hostile);
    }
}
