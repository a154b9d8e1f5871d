//! Decides what the history must not show.

pub(super) const HIDDEN: &str = "(hidden)";

/// A field with one of these in its path may hold a secret. Envoy's escape hatches end in `_json`.
const IN_PATH: [&str; 8] = ["privatekey", "secret", "password", "-token", "_token", "cookie", "local.jwks", "_json"];
/// The words of a credential's name.
const WORDS: [&str; 12] = [
    "auth",
    "authorization",
    "bearer",
    "cookie",
    "credential",
    "credentials",
    "key",
    "passwd",
    "password",
    "secret",
    "signature",
    "token",
];
/// Further words in the names of headers and query parameters.
const HEADER_WORDS: [&str; 3] = ["jwt", "session", "sig"];
/// A line of PEM has 64 characters. Names are shorter.
const KEY_LINE_MIN: usize = 40;

/// Whether a header, gRPC metadata or a query parameter is named like a credential, in any spelling.
pub(super) fn is_credential(name: &str) -> bool {
    let name = letters(name);
    WORDS.into_iter().chain(HEADER_WORDS).any(|word| name.contains(word))
}

/// Whether the string at `path` may be a secret.
pub(super) fn is_secret(path: &str) -> bool {
    // The name of a source is a service's, which may have any word in it.
    let path = path.strip_prefix("Sources[").and_then(|rest| rest.split_once(']')).map_or(path, |(_, rest)| rest);
    let path = path.to_ascii_lowercase();

    // A field `Key` is the name beside a value.
    let name = letters(path.rsplit('.').next().unwrap_or_default());
    let is_named_so = name != "key" && WORDS.iter().any(|word| name.ends_with(word));
    is_named_so || is_set_header(&path) || IN_PATH.iter().any(|word| path.contains(word))
}

/// A header that a route sets may have any name, and is often a backend's credential.
fn is_set_header(path: &str) -> bool {
    let Some((_, below)) = path.split_once("header") else { return false };
    let mut fields = below.split('.').map(|field| field.split('[').next().unwrap_or_default());
    let is_name = path.ends_with("].name") || path.ends_with("].key");
    !is_name && fields.any(|field| field == "set" || field.ends_with("add"))
}

fn letters(name: &str) -> String {
    name.chars().filter(char::is_ascii_alphabetic).map(|letter| letter.to_ascii_lowercase()).collect()
}

/// Hides private keys and the credentials in URLs. The rest stays, or a comment could hide a policy's rules.
pub(super) fn redacted(value: &str) -> String {
    let is_separator = |character: char| character.is_whitespace() || ['"', '\\', '-'].contains(&character);
    let mut shown = String::new();
    let mut is_in_key = false;
    for part in without_url_credentials(value).split_inclusive("PRIVATE KEY-----") {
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

fn without_url_credentials(value: &str) -> String {
    let is_separator = |character: char| character.is_whitespace() || ['"', '?', '&', '/'].contains(&character);
    let mut shown = String::new();
    for piece in value.split_inclusive(is_separator) {
        let content = piece.trim_end_matches(is_separator);
        let user = content.rsplit_once('@').filter(|_| shown.ends_with("://"));
        let parameter = content.split_once('=').filter(|(name, _)| shown.ends_with(['?', '&']) && is_credential(name));
        match (user, parameter) {
            (Some((_, host)), _) => shown += &format!("{HIDDEN}@{host}"),
            (_, Some((name, _))) => shown += &format!("{name}={HIDDEN}"),
            _ => shown += content,
        }
        shown += &piece[content.len()..];
    }

    shown
}
