//! Inbound request normalization. It runs before authorization, and the application receives its result.

use std::borrow::Cow;

use lictor_proxy_config::{EscapedSlashes, Normalization, Underscores};

use crate::head::{Head, Name};
use crate::http::failure::Failure;
use crate::http::message;

/// What to do with a normalized request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Forward,
    /// Redirect the client to the request's new path.
    Redirect,
}

/// Normalizes the path and header names of `head`.
pub(super) fn request(head: &mut Head, settings: Normalization) -> Result<Verdict, Failure> {
    let has_underscore = |name: Name<'_>| name.lowercase().any(|byte| byte == b'_');
    match settings.underscores {
        Some(Underscores::Reject) if head.headers.any(has_underscore) => {
            return Err(Failure::BadRequest("header names must not contain underscores"));
        }
        Some(Underscores::Drop) => head.headers.remove_if(has_underscore),
        _ => {}
    }

    let (normalized, verdict) = path(head.uri.path(), settings)?;
    if let Cow::Owned(normalized) = normalized {
        head.uri = message::with_path(&head.uri, normalized)?;
    }
    Ok(verdict)
}

/// Whether normalization would leave the path of `head` as it is.
pub(super) fn is_normal(head: &Head, settings: Normalization) -> bool {
    path(head.uri.path(), settings).is_ok_and(|(normalized, _)| normalized == head.uri.path())
}

/// Normalizes the path of a request to a gateway. Escaped slashes stay, unless a backend that decodes them would leave
/// the path that was routed.
pub(crate) fn at_gateway(head: &mut Head) -> Result<(), Failure> {
    let (Cow::Owned(normalized), _) = path(head.uri.path(), Normalization::default())? else { return Ok(()) };
    let unescaped = decode(&normalized, |byte| matches!(byte, b'/' | b'\\'))?.replace('\\', "/");
    if without_dot_segments(&unescaped) != unescaped {
        return Err(Failure::BadRequest("the path has a dot segment next to an escaped slash"));
    }
    head.uri = message::with_path(&head.uri, normalized)?;
    Ok(())
}

/// Normalizes a path that starts with a slash and has no query.
fn path(path: &str, settings: Normalization) -> Result<(Cow<'_, str>, Verdict), Failure> {
    let bytes = path.as_bytes();
    let is_special = |at: usize| match bytes[at] {
        b'%' | b'\\' => true,
        b'.' | b'/' => at > 0 && bytes[at - 1] == b'/',
        _ => false,
    };
    if !(0..bytes.len()).any(is_special) {
        return Ok((Cow::Borrowed(path), Verdict::Forward));
    }
    let mut path = path.to_owned();
    if !settings.keeps_path {
        path = decode(&path, |byte| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte))?;
    }
    let mut verdict = Verdict::Forward;
    if let Some(action) = settings.escaped_slashes.filter(|action| *action != EscapedSlashes::Keep) {
        let unescaped = decode(&path, |byte| matches!(byte, b'/' | b'\\'))?;
        match action {
            _ if unescaped == path => {}
            EscapedSlashes::Reject => return Err(Failure::BadRequest("the path must not contain escaped slashes")),
            EscapedSlashes::Redirect => verdict = Verdict::Redirect,
            EscapedSlashes::Keep | EscapedSlashes::Unescape => {}
        }
        path = unescaped;
    }
    if !settings.keeps_path {
        path = without_dot_segments(&path.replace('\\', "/"));
    }
    if settings.merges_slashes {
        let mut previous = ' ';
        path.retain(|letter| std::mem::replace(&mut previous, letter) != '/' || letter != '/');
    }
    Ok((Cow::Owned(path), verdict))
}

/// Decodes the escapes of the ASCII characters that `should_decode` accepts.
///
/// Rejects a path in which decoding forms a new escape, as in `%%32%65`: the application would decode it again.
fn decode(path: &str, should_decode: impl Fn(u8) -> bool) -> Result<String, Failure> {
    let escape = |text: &str| {
        let digits = text.get(..2).filter(|digits| digits.bytes().all(|it| it.is_ascii_hexdigit()))?;
        u8::from_str_radix(digits, 16).ok()
    };
    let mut pieces = path.split('%');
    let mut decoded = pieces.next().unwrap_or_default().to_owned();
    let mut strays = Vec::new();
    for piece in pieces {
        match escape(piece) {
            Some(0) => return Err(Failure::BadRequest("the path must not contain a NUL")),
            Some(byte) if should_decode(byte) => {
                decoded.push(char::from(byte));
                decoded.push_str(&piece[2..]);
            }
            other => {
                decoded.push('%');
                strays.extend(other.is_none().then_some(decoded.len()));
                decoded.push_str(piece);
            }
        }
    }
    if strays.into_iter().any(|at| escape(&decoded[at..]).is_some()) {
        return Err(Failure::BadRequest("the path has an ambiguous percent-encoding"));
    }
    Ok(decoded)
}

/// Resolves `.` and `..` (RFC 3986, section 5.2.4). Servlet containers ignore `;parameters`, so `..;x` is `..` too.
fn without_dot_segments(path: &str) -> String {
    let mut resolved = Vec::new();
    let mut segments = path.split('/').skip(1).peekable();
    while let Some(segment) = segments.next() {
        match segment.split(';').next() {
            Some(".") => {}
            Some("..") => drop(resolved.pop()),
            _ => {
                resolved.push(segment);
                continue;
            }
        }
        if segments.peek().is_none() {
            resolved.push("");
        }
    }
    format!("/{}", resolved.join("/"))
}

#[cfg(test)]
mod tests {
    use lictor_fuzz::{Target, outcome};

    use super::*;
    use crate::testing::head;

    fn normalized(input: &str, settings: Normalization) -> String {
        match path(input, settings) {
            Ok((path, Verdict::Forward)) => path.into_owned(),
            Ok((path, Verdict::Redirect)) => format!("redirect {path}"),
            Err(failure) => failure.describe().0.as_str().to_owned(),
        }
    }

    #[test]
    fn default_normalization_resolves_every_spelling_of_a_dot_segment() {
        for (input, expected) in [
            ("/", "/"),
            ("/a/b.c/", "/a/b.c/"),
            ("/open/../secret", "/secret"),
            ("/open/%2e%2E/secret", "/secret"),
            ("/open/.%2e/secret", "/secret"),
            ("/open/..;x=1/secret", "/secret"),
            ("/open\\..\\secret", "/secret"),
            ("/../../a", "/a"),
            ("/a/./b/.", "/a/b/"),
            ("/a/b/..", "/a/"),
            ("/a/.../.hidden", "/a/.../.hidden"),
            ("/%61dmin%7E", "/admin~"),
            ("//a//b", "//a//b"),
            ("/a//../b", "/a/b"),
            ("/a%2Fb%20%25%ff", "/a%2Fb%20%25%ff"),
            ("/%252e%252e/a", "/%252e%252e/a"),
            ("/100%/%+1", "/100%/%+1"),
            ("/%%32%65%%32%65/a", "400"),
            ("/%2%65", "400"),
            ("/a%00", "400"),
        ] {
            assert_eq!(normalized(input, Normalization::default()), expected, "{input}");
        }
    }

    #[test]
    fn mesh_settings_change_normalization() {
        let plain = Normalization::default();
        let slashes = |action| Normalization { escaped_slashes: Some(action), ..plain };
        for (settings, input, expected) in [
            (Normalization { keeps_path: true, ..plain }, "/a/../%62", "/a/../%62"),
            (Normalization { merges_slashes: true, ..plain }, "//a///b//", "/a/b/"),
            (slashes(EscapedSlashes::Keep), "/a%2fb", "/a%2fb"),
            (slashes(EscapedSlashes::Reject), "/a%5Cb", "400"),
            (slashes(EscapedSlashes::Reject), "/a%20b", "/a%20b"),
            (slashes(EscapedSlashes::Unescape), "/open%2F..%5csecret", "/secret"),
            (slashes(EscapedSlashes::Redirect), "/a%2Fb", "redirect /a/b"),
        ] {
            assert_eq!(normalized(input, settings), expected, "{input}");
        }
    }

    #[test]
    fn gateway_keeps_escaped_slashes_unless_they_hide_a_dot_segment() {
        for (input, expected) in [
            ("/open/%2e%2e/secret?a=/../", Some("/secret?a=/../")),
            ("/a%2Fb/..c%2F", Some("/a%2Fb/..c%2F")),
            ("/open/..%2Fsecret", None),
            ("/open%2f%2e%2e/secret", None),
            ("/open/a%5C..;x/secret", None),
            ("/open/..;x%5Csecret", Some("/")),
        ] {
            let mut head = head(&format!("GET {input}"));
            assert_eq!(at_gateway(&mut head).ok().map(|()| head.uri.to_string()).as_deref(), expected, "{input}");
        }
    }

    #[test]
    fn query_stays_and_underscore_headers_follow_the_setting() {
        let with = |underscores| {
            let mut head = head("GET /a/../b?x=/../%61\nx_y: 1\nx-z: 2");
            let verdict = request(&mut head, Normalization { underscores, ..Normalization::default() });
            verdict.map(|_| (head.uri.to_string(), head.headers.iter().count()))
        };
        assert_eq!(with(None), Ok(("/b?x=/../%61".into(), 2)));
        assert_eq!(with(Some(Underscores::Drop)).unwrap().1, 1);
        assert!(matches!(with(Some(Underscores::Reject)), Err(Failure::BadRequest(_))));
    }

    /// An application that normalizes again must arrive at the path that was authorized.
    #[test]
    fn fuzz_normalized_paths_are_stable() {
        let words: &[&[u8]] = &[b"/", b"..", b".", b"%2e", b"%2F", b"%5c", b"\\", b";", b"%", b"%25", b"%32", b"%65"];
        let seeds = vec![b"/open/../a%2Fb;c/%2e%2e".to_vec()];
        Target { name: "request-paths", seeds, words, cases: 5000 }.run(|bytes| {
            let input = format!("/{}", String::from_utf8_lossy(bytes));
            let plain = Normalization::default();
            let strict =
                Normalization { merges_slashes: true, escaped_slashes: Some(EscapedSlashes::Unescape), ..plain };
            outcome([plain, strict].map(|settings| {
                let Ok((once, _)) = path(&input, settings) else { return None };
                assert!(once.starts_with('/') && !once.contains('\\') && once.len() <= input.len(), "{once}");
                assert!(once.split('/').all(|it| !matches!(it.split(';').next(), Some("." | ".."))), "{once}");
                assert_eq!(normalized(&once, settings), once);
                Some((input.len() - once.len()).min(8))
            }))
        });
    }
}
