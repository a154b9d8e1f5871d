//! Why a verb failed.

use std::fmt::Display;

use kube::client::UpgradeConnectionError;
use lictor_runtime::error_chain;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// A failure, as the message for the user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    message: String,
    /// The API server's HTTP status, if it refused a request.
    status: Option<u16>,
}

impl Error {
    pub(crate) fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), status: None }
    }

    /// An error that already names its operation.
    pub(crate) fn of(error: impl std::error::Error) -> Self {
        Self::new(error_chain::format(&error))
    }

    /// Returns a closure that reports a cause as `failed to OPERATION: cause`.
    pub(crate) fn during<E: std::error::Error + 'static>(operation: impl Display) -> impl FnOnce(E) -> Self {
        move |cause| Self::caused(&operation, &cause)
    }

    fn caused(operation: &dyn Display, cause: &(dyn std::error::Error + 'static)) -> Self {
        let (cause, status) = match cause.downcast_ref::<kube::Error>() {
            Some(kube::Error::Api(status)) => (status.message.trim().to_owned(), Some(status.code)),
            // A rejected port-forward has only its status.
            Some(kube::Error::UpgradeConnection(UpgradeConnectionError::ProtocolSwitch(status))) => {
                (error_chain::format(cause), Some(status.as_u16()))
            }
            // The outer errors only name layers of the client.
            Some(kube::Error::Service(_)) => {
                (error_chain::causes(cause).last().map(ToString::to_string).unwrap_or_default(), None)
            }
            _ => (error_chain::format(cause), None),
        };
        Self { message: format!("failed to {operation}: {cause}"), status }
    }

    pub(crate) fn with_fix(self, fix: &str) -> Self {
        Self { message: format!("{self}; {fix}"), ..self }
    }

    /// Whether the user lacks a Kubernetes permission.
    pub(crate) fn is_forbidden(&self) -> bool {
        self.status == Some(403)
    }

    /// Whether the API server has certainly not carried the request out.
    pub(crate) fn is_rejection(&self) -> bool {
        self.status.is_some_and(|status| (400..500).contains(&status))
    }

    /// Whether another client has written the object since it was read.
    pub(crate) fn is_conflict(&self) -> bool {
        self.status == Some(409)
    }

    /// Whether the object, or its kind, does not exist.
    pub(crate) fn is_not_found(&self) -> bool {
        self.status == Some(404)
    }
}
