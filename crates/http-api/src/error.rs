//! Maps an `ApiError` to an HTTP status and a plain-text body.

use axum::response::{IntoResponse, Response};
use http::{HeaderValue, StatusCode, header};
use lictor_rpc::datacenter::unexpected_answer;
use lictor_types::ApiError;

/// `Retry-After` for 429 and 503, in seconds. All of the agent's limits clear quickly.
pub(crate) const RETRY_AFTER: HeaderValue = HeaderValue::from_static("1");

/// An error response.
#[derive(Debug)]
pub(crate) struct HttpError(pub(crate) ApiError);

/// The return type of handlers.
pub(crate) type HandlerResult = Result<Response, HttpError>;

impl HttpError {
    /// 400.
    pub(crate) fn bad_request(text: impl Into<String>) -> Self {
        Self(ApiError::bad_request(text))
    }
}

/// The error for a `Datacenter` response whose type does not match the request.
pub(crate) fn unexpected<T>() -> Result<T, HttpError> {
    Err(HttpError(unexpected_answer()))
}

impl From<ApiError> for HttpError {
    fn from(error: ApiError) -> Self {
        Self(error)
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.0.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response = text(status, self.0.text);
        let headers = response.headers_mut();
        match status {
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
                headers.insert(header::RETRY_AFTER, RETRY_AFTER);
            }
            // The rest of the body may still arrive, and must not be parsed as the next request.
            StatusCode::REQUEST_TIMEOUT => drop(headers.insert(header::CONNECTION, HeaderValue::from_static("close"))),
            _ => {}
        }
        response
    }
}

/// Plain text.
pub(crate) fn text(status: StatusCode, body: impl Into<String>) -> Response {
    const PLAIN: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
    (status, [(header::CONTENT_TYPE, PLAIN)], body.into()).into_response()
}

#[cfg(test)]
mod tests {
    use lictor_types::error::ErrorKind;

    use super::*;

    #[test]
    fn retry_after_is_set_only_on_429_and_503() {
        let status_and_retry_after = |kind| {
            let response = HttpError(ApiError::new(kind, "no")).into_response();
            (response.status().as_u16(), response.headers().contains_key(header::RETRY_AFTER))
        };
        assert_eq!(status_and_retry_after(ErrorKind::TooMany), (429, true));
        assert_eq!(status_and_retry_after(ErrorKind::Unavailable), (503, true));
        assert_eq!(status_and_retry_after(ErrorKind::Overloaded), (503, true));
        assert_eq!(status_and_retry_after(ErrorKind::TooLarge), (413, false));
        assert_eq!(status_and_retry_after(ErrorKind::Failed), (500, false));
    }
}
