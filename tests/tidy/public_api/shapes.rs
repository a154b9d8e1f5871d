//! The fields and variants of released types, which an import cannot see.
//!
//! `shapes.txt` has one line for each exhaustive type, and one for each public field or variant of the other types.

use proc_macro2::{Delimiter, TokenStream, TokenTree};

use crate::source::{PRODUCT, files, is_test_code, read, root};

const SHAPES: &str = "tests/tidy/public_api/shapes.txt";
/// Marks the line of a type that callers can construct or match completely.
const EXHAUSTIVE: &str = " exhaustive ";

/// The crates that were never released, and whose `lib.rs` says that they are internal.
const INTERNAL: [&str; 1] = ["crates/peering"];

/// The lines of all public types in `tokens`, also inside modules and macros.
fn shapes(owner: &str, tokens: TokenStream) -> Vec<String> {
    let tokens: Vec<TokenTree> = tokens.into_iter().collect();
    let mut lines = Vec::new();
    for item in tokens.split_inclusive(|token| is(token, ";") || group(token, Delimiter::Brace).is_some()) {
        let declares = |pair: &[TokenTree]| is(&pair[0], "pub") && (is(&pair[1], "struct") || is(&pair[1], "enum"));
        if let Some(at) = item.windows(2).position(declares) {
            lines.extend(lines_of_type(owner, &item[..at], &item[at + 1..]));
        } else if !item.windows(2).any(is_macro_of_views) {
            let groups =
                item.iter().filter_map(|token| group(token, Delimiter::Brace).or(group(token, Delimiter::Parenthesis)));
            lines.extend(groups.flat_map(|inner| shapes(owner, inner)));
        }
    }
    lines
}

/// Whether `pair` begins a use of `views!` or `modes!`, or the definition of the latter, whose pattern reads like a type.
/// These macros of the hidden module `lictor_types::policy` make each of their types `#[non_exhaustive]`.
fn is_macro_of_views(pair: &[TokenTree]) -> bool {
    let is_use = (is(&pair[0], "views") || is(&pair[0], "modes")) && is(&pair[1], "!");

    is_use || is(&pair[0], "!") && is(&pair[1], "modes")
}

/// `declaration` starts at `struct` or `enum`.
fn lines_of_type(owner: &str, attributes: &[TokenTree], declaration: &[TokenTree]) -> Vec<String> {
    let has = |attribute: &str| attributes.iter().any(|token| token.to_string().replace(' ', "") == attribute);
    let body = declaration
        .iter()
        .rev()
        .find_map(|token| group(token, Delimiter::Brace).or(group(token, Delimiter::Parenthesis)));
    let members = members(body.unwrap_or_default());
    let is_public = |member: &&String| is(&declaration[0], "enum") || member.starts_with("pub ");
    let name = format!("{owner} {}", declaration[1]);
    if !has("[non_exhaustive]") && members.iter().all(|member| is_public(&member)) {
        vec![format!("{name}{EXHAUSTIVE}{{{}}}", members.join(", "))]
    } else if has("[doc(hidden)]") {
        Vec::new()
    } else {
        members.iter().filter(is_public).map(|member| format!("{name} has {member}")).collect()
    }
}

/// The parts of a list between its commas, without attributes and comments.
fn members(list: TokenStream) -> Vec<String> {
    let mut parts = vec![String::new()];
    let mut tokens = list.into_iter();
    while let Some(token) = tokens.next() {
        let part = parts.last_mut().expect("never empty");
        let is_in_generics = part.matches('<').count() > part.replace("->", "").matches('>').count();
        match &token {
            _ if is(&token, "#") => {
                // On a variant, this attribute is part of the shape.
                part.extend(tokens.next().map(|it| it.to_string()).filter(|it| it == "[non_exhaustive]"));
            }
            _ if is(&token, ",") && !is_in_generics => parts.push(String::new()),
            TokenTree::Group(inner) => {
                let content = members(inner.stream()).join(", ");
                let is_restriction = matches!(content.as_str(), "crate" | "super") || content.starts_with("in ");
                let space = if part == "pub" && !is_restriction { " " } else { "" };
                part.push_str(&match inner.delimiter() {
                    Delimiter::Brace => format!("{{{content}}}"),
                    Delimiter::Bracket => format!("{space}[{content}]"),
                    _ => format!("{space}({content})"),
                });
            }
            _ => {
                let follows_word = matches!(token, TokenTree::Ident(_)) && part.ends_with(char::is_alphanumeric);
                let space = if follows_word || part == "pub" { " " } else { "" };
                part.push_str(&format!("{space}{token}"));
            }
        }
    }
    parts.retain(|part| !part.is_empty());
    parts
}

fn is(token: &TokenTree, text: &str) -> bool {
    !matches!(token, TokenTree::Group(_)) && token.to_string() == text
}

fn group(token: &TokenTree, delimiter: Delimiter) -> Option<TokenStream> {
    match token {
        TokenTree::Group(group) if group.delimiter() == delimiter => Some(group.stream()),
        _ => None,
    }
}

/// Returns the released lines that are gone, and the new ones. Types of one name count separately.
fn compare(released: &str, mut current: Vec<String>) -> (Vec<&str>, Vec<String>) {
    let mut take = |line: &str| current.iter().position(|it| it == line).map(|at| current.remove(at));
    (released.lines().filter(|line| take(line).is_none()).collect(), current)
}

#[test]
fn released_types_keep_their_shapes_and_new_ones_promise_none() {
    let mut current = Vec::new();
    for (path, text) in PRODUCT.iter().chain(&["gateway"]).flat_map(|directory| files(directory, &["rs"])) {
        if let Some((owner, _)) =
            path.split_once("/src/").filter(|(owner, _)| !is_test_code(&path) && !INTERNAL.contains(owner))
        {
            current.extend(shapes(owner, text.parse().unwrap_or_else(|error| panic!("{path}: {error}"))));
        }
    }
    current.sort();
    let released = read(SHAPES);
    let (changed, mut added) = compare(&released, current.clone());
    assert!(changed.is_empty(), "released types must keep these fields and variants; see RELEASING.md: {changed:#?}");
    if std::env::var_os("LICTOR_BLESS").is_some() {
        return std::fs::write(root().join(SHAPES), current.join("\n") + "\n").expect("a writable checkout");
    }
    added.retain(|line| line.contains(EXHAUSTIVE));
    assert!(added.is_empty(), "make these new types pub(crate), or #[doc(hidden)] and #[non_exhaustive]: {added:#?}");
}

#[test]
fn only_breaking_edits_change_a_shape() {
    let cases = [
        ("pub struct A { pub a: u8 }", "pub struct A { pub a: u8, pub b: u8 }", true),
        ("pub struct A { pub a: Map<u8, u8> }", "pub struct A { pub a: Map<u8, u8>, pub(crate) b: u8 }", true),
        ("pub struct A(pub [u8; 2]);", "#[non_exhaustive] pub struct A(pub [u8; 2]);", true),
        ("mod m { pub enum A { B } }", "mod m { pub enum A { B, C } }", true),
        ("#[non_exhaustive] pub enum A { B { a: u8 } }", "#[non_exhaustive] pub enum A { B { a: u8, b: u8 } }", true),
        ("#[non_exhaustive] pub enum A { B }", "#[non_exhaustive] pub enum A { B, C }", false),
        ("pub struct A { pub a: u8, b: u8 }", "pub struct A { pub a: u8, c: u8 }", false),
        ("pub struct A { pub a: u8 }", "pub struct A {\n/// New.\n#[n(0)] pub a: u8,\n}", false),
    ];
    for (before, after, is_breaking) in cases {
        let released = shapes("a", before.parse().unwrap()).join("\n");
        assert_eq!(!compare(&released, shapes("a", after.parse().unwrap())).0.is_empty(), is_breaking, "{after}");
    }
}
