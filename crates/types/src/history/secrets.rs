//! Decides what the history must not show.

pub(super) const HIDDEN: &str = "(hidden)";

/// A field with one of these in its path may hold a secret. Envoy's escape hatches end in `_json`.
const IN_PATH: [&str; 8] = ["privatekey", "secret", "password", "-token", "_token", "cookie", "local.jwks", "_json"];
/// The words of a credential's name.
const WORDS: [&str; 14] = [
    "auth",
    "authorization",
    "bearer",
    "cookie",
    "credential",
    "credentials",
    "jwt",
    "key",
    "keys",
    "passwd",
    "password",
    "secret",
    "signature",
    "token",
];
/// Further words in the names of headers and query parameters.
const HEADER_WORDS: [&str; 2] = ["session", "sig"];
/// A line of PEM has 64 characters. Names are shorter.
const KEY_LINE_MIN: usize = 40;

/// Whether a header, gRPC metadata or a query parameter is named like a credential, in any spelling.
pub(super) fn is_credential(name: &str) -> bool {
    let name = letters(name).replace("authoriz", "auth").replace("author", "");
    WORDS.into_iter().chain(HEADER_WORDS).any(|word| name.contains(word))
}

/// Whether the string at `path` may be a secret.
pub(super) fn is_secret(path: &str) -> bool {
    // The name of a source is a service's, which may have any word in it.
    let path = path.strip_prefix("Sources[").and_then(|rest| rest.split_once(']')).map_or(path, |(_, rest)| rest);
    let path = path.to_ascii_lowercase();

    // A field `Key` is the name beside a value.
    let name = letters(path.rsplit('.').next().unwrap_or_default());
    let is_named_so = name != "key" && !name.ends_with("pubkeys") && WORDS.iter().any(|word| name.ends_with(word));
    is_named_so || is_set_header(&path) || IN_PATH.iter().any(|word| path.contains(word))
}

/// A header that a route sets may have any name, and is often a backend's credential.
pub(super) fn is_set_header(path: &str) -> bool {
    let path = path.to_ascii_lowercase();
    let Some((_, below)) = path.split_once("header") else { return false };
    let mut fields = below.split('.').map(|field| field.split('[').next().unwrap_or_default());
    let is_name = path.ends_with("].name") || path.ends_with("].key");
    !is_name && fields.any(|field| field == "set" || field.ends_with("add"))
}

fn letters(name: &str) -> String {
    name.chars().filter(char::is_ascii_alphabetic).map(|letter| letter.to_ascii_lowercase()).collect()
}

/// Hides private keys and the credentials in URLs and lists of parameters. The rest stays, or a comment could hide a policy's rules.
pub(super) fn redacted(value: &str) -> String {
    let is_separator = |character: char| character.is_whitespace() || ['"', '\\', '-'].contains(&character);
    let mut shown = String::new();
    let mut is_in_key = false;
    for part in without_named_credentials(&without_url_users(value)).split_inclusive("PRIVATE KEY-----") {
        let (body, rest) = part.split_at(if is_in_key { part.find("-----END").unwrap_or(part.len()) } else { 0 });

        // The last line of a key may be short.
        let mut is_after_key_line = false;
        for piece in body.split_inclusive(is_separator) {
            let run = piece.trim_end_matches(is_separator);
            let is_base64 = run.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte));
            if run.is_empty() {
                shown += piece;
            } else if is_base64 && (run.len() >= KEY_LINE_MIN || is_after_key_line) {
                shown += HIDDEN;
                shown += &piece[run.len()..];
                is_after_key_line = run.len() >= KEY_LINE_MIN;
            } else {
                shown += piece;
                is_after_key_line = false;
            }
        }

        shown += rest;
        is_in_key = rest.rsplit_once("-----BEGIN").is_some_and(|(_, label)| !label.contains("-----END"));
    }

    shown
}

fn without_url_users(value: &str) -> String {
    let mut shown = String::new();
    for part in value.split_inclusive("://") {
        let authority = part.split(|character: char| character.is_whitespace() || "\"/".contains(character)).next();
        match authority.and_then(|authority| authority.rfind('@')).filter(|_| !shown.is_empty()) {
            Some(at) => shown += &format!("{HIDDEN}{}", &part[at..]),
            None => shown += part,
        }
    }

    shown
}

/// Hides the value of `NAME=VALUE`, as in a query or in `retry_join`, and what follows `Bearer`.
fn without_named_credentials(value: &str) -> String {
    let is_separator = |character: char| character.is_whitespace() || "\"'\\?&".contains(character);
    let mut shown = String::new();
    for piece in value.split_inclusive(is_separator) {
        let content = piece.trim_end_matches(is_separator);
        let is_value = |value: &str| !value.is_empty() && !value.starts_with('=');
        match content.split_once('=').filter(|(name, value)| is_value(value) && is_credential(name)) {
            _ if shown.ends_with("Bearer ") && !content.is_empty() => shown += HIDDEN,
            Some((name, _)) => shown += &format!("{name}={HIDDEN}"),
            None => shown += content,
        }
        shown += &piece[content.len()..];
    }

    shown
}
