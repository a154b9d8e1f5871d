//! Rejects requests before routing: `http_config` restrictions, transfer codings and unprintable paths.

use axum::extract::Request;
use axum::response::Response;
use http::{HeaderValue, Method, StatusCode, header};
use lictor_agent_core::client_address::ClientAddress;
use lictor_config::HttpConfig;
use percent_encoding::percent_decode_str;

use crate::error::text;

/// Returns the error response if the request must be rejected.
pub(crate) fn refused(config: &HttpConfig, request: &Request) -> Option<Response> {
    let head = head_bytes(request);
    if head > config.head_bytes_max {
        let message = format!(
            "request headers too large: {head} bytes, at most {} are allowed (http_config.max_header_bytes)",
            config.head_bytes_max
        );
        return Some(text(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, message));
    }
    let mut codings = request.headers().get_all(header::TRANSFER_ENCODING).iter();
    if codings.next().is_some_and(|first| !first.as_bytes().eq_ignore_ascii_case(b"chunked"))
        || codings.next().is_some()
    {
        // A proxy in front may frame this body differently, so the connection must not be reused.
        let mut response = text(StatusCode::NOT_IMPLEMENTED, "Unsupported transfer encoding: only chunked is accepted");
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        return Some(response);
    }
    // Match on the decoded path, as handlers do: `%73` must not bypass a rule for `s`.
    let path = request.uri().path();
    let path = if path.contains('%') { percent_decode_str(path).decode_utf8_lossy() } else { path.into() };
    if !config.unprintable_paths && !path.chars().all(is_printable) && !is_deletion(request.method(), &path) {
        return Some(text(StatusCode::BAD_REQUEST, "the path contains unprintable characters"));
    }
    if config.block_endpoints.iter().any(|blocked| path.starts_with(blocked.as_str())) {
        return Some(text(StatusCode::FORBIDDEN, "Endpoint is blocked by agent configuration"));
    }
    let is_read_only = matches!(*request.method(), Method::GET | Method::HEAD | Method::OPTIONS);
    if is_read_only || config.allow_write_from.is_empty() {
        return None;
    }
    let client = request.extensions().get::<ClientAddress>().map(|client| client.0);
    let may_write = client.is_some_and(|client| config.allow_write_from.iter().any(|block| block.holds(client)));
    (!may_write).then(|| text(StatusCode::FORBIDDEN, "Access is restricted"))
}

/// A request body can give an object any name, so the request that deletes it must accept any path.
fn is_deletion(method: &Method, path: &str) -> bool {
    const DEREGISTER: [&str; 2] = ["/v1/agent/service/deregister/", "/v1/agent/check/deregister/"];
    method == Method::DELETE || method == Method::PUT && DEREGISTER.iter().any(|prefix| path.starts_with(prefix))
}

/// Go's `unicode.IsPrint`: no control characters, and no spaces except the ASCII one.
fn is_printable(c: char) -> bool {
    if c.is_ascii() {
        return !c.is_ascii_control();
    }
    // `escape_debug` escapes unprintable characters. It also escapes a leading combining mark, hence the `a`.
    String::from_iter(['a', c]).escape_debug().count() == 2
}

/// Bytes of the request line and the headers.
fn head_bytes(request: &Request) -> usize {
    let uri = request.uri();
    let line = uri.path().len() + uri.query().map_or(0, str::len);
    request
        .headers()
        .iter()
        .fold(line, |bytes, (name, value)| bytes + name.as_str().len() + value.len() + ": \r\n".len())
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use lictor_agent_core::testing::agent;
    use lictor_rpc::testing::{FakeDatacenter, at};
    use lictor_types::Answer;

    use super::*;
    use crate::testing::Tested;

    fn api(fragment: &str) -> Tested {
        Tested::configured(at(9, Answer::Keys(vec!["a".into()])), fragment)
    }

    #[tokio::test]
    async fn responses_carry_content_type_and_configured_headers() {
        let api = api("http_config { response_headers { Access-Control-Allow-Origin = \"*\" } }");
        for (method, path) in [("PUT", "/v1/agent/maintenance?enable=false"), ("OPTIONS", "/v1/kv/a")] {
            let got = api.call(method, path, "").await;
            assert_eq!((got.status, got.header("content-type")), (StatusCode::OK, "application/json"), "{path}");
            assert_eq!(got.header("access-control-allow-origin"), "*");
            assert_eq!(got.header("vary").to_ascii_lowercase(), "accept-encoding");
        }
        assert!(api.get("/v1/nothing").await.header("content-type").starts_with("text/plain"));
    }

    #[tokio::test]
    async fn reload_blocks_an_endpoint() {
        let datacenter = FakeDatacenter::answering(at(9, Answer::Keys(vec!["a".into()])));
        let running = agent(&datacenter, "");
        let api = crate::api(running.clone());
        let status =
            async || api.answer(http::Request::get("/v1/kv/a?keys").body(Default::default()).unwrap()).await.status();
        assert_eq!(status().await, StatusCode::OK);
        let blocking = agent(&datacenter, "http_config { block_endpoints = [\"/v1/kv\"] }").config.load_full();
        running.take((*blocking).clone()).await.unwrap();
        assert_eq!(status().await, StatusCode::FORBIDDEN);
    }

    #[tokio::test]
    async fn unprintable_path_is_rejected() {
        let (strict, lax) = (api(""), api("disable_http_unprintable_char_filter = true"));
        for path in ["/v1/kv/a%0ab?keys", "/v1/kv/%00?keys", "/v1/kv/a%7f?keys", "/v1/kv/a%C2%A0b?keys"] {
            assert_eq!(strict.get(path).await.status, StatusCode::BAD_REQUEST, "{path}");
            assert_eq!(lax.get(path).await.status, StatusCode::OK, "{path}");
        }
        for path in ["/v1/kv/a%20b?keys", "/v1/kv/%C3%A9?keys", "/v1/kv/e%CC%81?keys", "/v1/kv/%E6%96%87?keys"] {
            assert_eq!(strict.get(path).await.status, StatusCode::OK, "{path}");
        }
    }

    #[tokio::test]
    async fn oversized_headers_error_names_limit() {
        let api = api("http_config { max_header_bytes = 5000 }");
        for (bytes, status) in [(4000, StatusCode::OK), (5001, StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE)] {
            let request = Request::get("/v1/kv/a?keys").header("x-filler", "f".repeat(bytes));
            let got = api.send(request.body(Body::empty()).unwrap()).await;
            assert_eq!(got.status, status, "{}", got.body);
            assert_eq!(
                got.body.contains("at most 5000 are allowed (http_config.max_header_bytes)"),
                status != StatusCode::OK
            );
        }
    }

    #[tokio::test]
    async fn blocked_endpoints_and_write_allowlist_are_enforced() {
        let api = api(
            "http_config { block_endpoints = [\"/v1/agent/self\", \"/v1/kv/secret\"] allow_write_http_from = [\"10.0.0.0/8\"] }",
        );
        let got = api.get("/v1/agent/self").await;
        assert_eq!(
            (got.status, got.body.as_str()),
            (StatusCode::FORBIDDEN, "Endpoint is blocked by agent configuration")
        );
        assert_eq!(api.get("/v1/kv/?keys").await.status, StatusCode::OK);
        for path in ["/v1/kv/secret/a?keys", "/v1/kv/%73ecret/a?keys", "/v1/kv//secret?keys"] {
            assert_eq!(api.get(path).await.status, StatusCode::FORBIDDEN, "{path}");
        }
        for (client, status) in [("10.1.2.3", StatusCode::OK), ("192.168.0.1", StatusCode::FORBIDDEN)] {
            let mut request = Request::put("/v1/kv/a").body(Body::from("1")).unwrap();
            request.extensions_mut().insert(ClientAddress(client.parse().unwrap()));
            let got = api.send(request).await;
            assert_eq!(got.status, status, "{client}: {}", got.body);
        }
    }

    #[tokio::test]
    async fn only_one_chunked_transfer_coding_is_accepted() {
        let api = api("");
        for (codings, status) in
            [(&["Chunked"][..], 200), (&["gzip, chunked, chunked"], 501), (&["chunked", "chunked"], 501)]
        {
            let request =
                codings.iter().fold(Request::put("/v1/kv/a"), |it, coding| it.header("transfer-encoding", *coding));
            assert_eq!(api.send(request.body(Body::from("1")).unwrap()).await.status, status, "{codings:?}");
        }
    }
}
