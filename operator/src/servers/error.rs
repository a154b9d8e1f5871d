//! Why a request to the servers failed.

use std::time::Duration;

use lictor_client::ClientError;

/// A request to the servers failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ServerError {
    /// A server responded with an error status. The message matches Consul's client.
    #[error("Unexpected response code: {status} ({message})")]
    Refused { status: u16, message: String },
    #[error("request timed out after {0:?}")]
    TimedOut(Duration),
    #[error(transparent)]
    Connection(ClientError),
    /// Failover has tried every server. Holds the last failure.
    #[error("no server completed the request: {0}")]
    Unavailable(String),
    #[error("failed to decode the response from {path}: {reason}")]
    Decode { path: String, reason: String },
}

impl ServerError {
    /// The HTTP status, if there was a response.
    pub(crate) fn status(&self) -> Option<u16> {
        match self {
            Self::Refused { status, .. } => Some(*status),
            _ => None,
        }
    }
}

impl From<ClientError> for ServerError {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::Status { status, body } => Self::Refused { status, message: body },
            other => Self::Connection(other),
        }
    }
}
