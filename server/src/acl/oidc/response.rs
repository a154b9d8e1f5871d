//! The responses of a provider's token and userinfo endpoints: RFC 6749, 5.1 and 5.2, and RFC 6750, 3.

use bytes::Bytes;
use http::{Response, StatusCode, Uri};
use lictor_agent_core::jwt::Claims;
use lictor_types::ApiError;
use serde_json::Value;

/// The most characters of an explanation in the log.
const EXPLANATION_CHARS_MAX: usize = 500;

/// A response that is no success.
pub(super) struct Rejection {
    uri: String,
    status: StatusCode,
    /// The field `error`, such as `invalid_client`.
    code: String,
    /// The provider's own message. It may quote the request.
    explanation: String,
}

/// The fields of a successful response.
pub(super) fn read(uri: &Uri, response: &Response<Bytes>) -> Result<Claims, Rejection> {
    let status = response.status();
    let is_form = header(response, "content-type").starts_with("application/x-www-form-urlencoded");
    let fields: Option<Claims> = if is_form {
        Some(form_urlencoded::parse(response.body()).map(|(key, value)| (key.into(), value.into())).collect())
    } else {
        serde_json::from_slice(response.body()).ok()
    };

    let (code, explanation) = match fields {
        // Some providers report an error with the status 200.
        Some(fields) if status.is_success() && fields.get("error").is_none_or(Value::is_null) => return Ok(fields),
        Some(fields) => {
            let field = |name: &str| fields.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
            (field("error"), field("error_description"))
        }
        // Such a body may hold tokens.
        None if status.is_success() => ("no JSON object".to_owned(), String::new()),
        None => (String::new(), String::from_utf8_lossy(response.body()).into_owned()),
    };

    let headers = [header(response, "www-authenticate"), header(response, "location")];
    let explanation = [explanation.as_str(), headers[0], headers[1]].join(" ").trim().to_owned();
    Err(Rejection { uri: uri.to_string(), status, code, explanation })
}

pub(super) fn header<'a>(response: &'a Response<Bytes>, name: &str) -> &'a str {
    response.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

impl Rejection {
    /// Whether the client's credentials may be the cause. Providers differ in the code that they use for that.
    pub(super) fn may_concern_the_client(&self) -> bool {
        self.code != "invalid_grant" && (self.status.is_client_error() || self.code == "invalid_client")
    }

    /// Logs the provider's explanation without `secrets`. The anonymous caller gets only the code.
    pub(super) fn report(self, secrets: &[&str]) -> ApiError {
        let Self { uri, status, code, mut explanation } = self;
        for secret in secrets.iter().filter(|secret| !secret.is_empty()) {
            let encoded = String::from_iter(form_urlencoded::byte_serialize(secret.as_bytes()));
            explanation = explanation.replace(secret, "(hidden)").replace(&encoded, "(hidden)");
        }

        let code = format!("{code:.60}");
        let explanation = format!("{explanation:.EXPLANATION_CHARS_MAX$}");
        tracing::warn!(%uri, %status, code, explanation, "the OIDC provider rejected a request");

        let message =
            format!("the OIDC provider's {uri} returned {status}: {code}; the leader's log has its explanation");
        if status.is_server_error() { ApiError::failed(message) } else { ApiError::permission_denied(message) }
    }
}
