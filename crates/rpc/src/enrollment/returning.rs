//! Logs in with the key of an expired certificate and an ACL token, when the login credential is spent (decision 0116).

use lictor_identity::KeyedChain;
use lictor_identity::earlier_key::ReturnCredential;
use lictor_types::Credential;

use super::rejection::Origin;
use super::{AttemptError, LoggedIn, Session, read_login_credential};

/// What a client still has once the servers no longer accept its certificate.
pub(super) struct Earlier<'a> {
    pub(super) chain: &'a KeyedChain,
    /// Called for each attempt, because a reload may bring a valid token.
    pub(super) token: &'a (dyn Fn() -> Credential + Sync),
}

impl Session {
    /// Logs in at `server` with the login credential, and with `earlier` if that is unusable.
    pub(super) async fn attempt_or_return(
        &self,
        server: &str,
        origin: Option<&Origin<'_>>,
        earlier: Option<&Earlier<'_>>,
    ) -> Result<LoggedIn, AttemptError> {
        let attempted = match read_login_credential(&self.proof) {
            Ok(credential) => self.attempt(server, origin, |_| Some(credential)).await,
            Err(error) => Err(error),
        };
        let (first, earlier) = match (attempted, earlier) {
            (Err(error), Some(earlier)) if error.is_final() => (error, earlier),
            (attempted, _) => return attempted,
        };

        let credential = |csr: &[u8]| ReturnCredential::encode(earlier.chain, &(earlier.token)().secret, csr);
        self.attempt(server, origin, credential)
            .await
            .map_err(|second| AttemptError::Return { first: Box::new(first), second: Box::new(second) })
    }
}
