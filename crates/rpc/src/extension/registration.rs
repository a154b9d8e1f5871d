//! Calls of the agent API about an instance or a check that another server holds.

use lictor_types::{CheckId, CheckStatus, ServiceId};
use minicbor::{Decode, Encode};

/// See [`super::ExtendedCommand::ChangeRegistration`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[doc(hidden)]
#[non_exhaustive]
pub enum RegistrationChange {
    /// Sets the status and the output of a TTL check.
    #[n(0)]
    UpdateCheck(#[n(0)] CheckId, #[n(1)] CheckStatus, #[n(2)] String),
    #[n(1)]
    DeregisterCheck(#[n(0)] CheckId),
    #[n(2)]
    DeregisterService(#[n(0)] ServiceId),
    /// Enables maintenance mode with this reason, or disables it.
    #[n(3)]
    SetMaintenance(#[n(0)] ServiceId, #[n(1)] Option<String>),
}
