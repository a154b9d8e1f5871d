//! The steps of a login with the auth method `oidc`.

use std::collections::BTreeMap;

use lictor_types::Credential;
use minicbor::{Decode, Encode};

/// See [`super::ExtendedCommand::Oidc`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
#[doc(hidden)]
#[non_exhaustive]
pub enum OidcCommand {
    /// Lists the auth methods of this type.
    #[n(0)]
    Methods,
    /// Returns the provider's URL for the browser, as a secret.
    #[n(1)]
    AuthUrl {
        #[n(0)]
        method: String,
        #[n(1)]
        client_nonce: Credential,
        #[n(2)]
        redirect_uri: String,
        #[n(3)]
        meta: BTreeMap<String, String>,
    },
    /// Exchanges the provider's code for a token.
    #[n(2)]
    Callback {
        #[n(0)]
        method: String,
        #[n(1)]
        client_nonce: Credential,
        #[n(2)]
        state: Credential,
        #[n(3)]
        code: Credential,
    },
}
