//! Ends a streamed response when its token loses the permission that it started with.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use lictor_types::Requirement;
use lictor_types::error::ErrorKind;

use crate::extract::Caller;

/// How long a revoked token can keep a stream.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Completes once `caller` is denied `requirement`. An outage revokes nothing: logs are needed most during one.
pub(crate) fn revoked(caller: &Caller, requirement: Requirement) -> impl Future<Output = ()> + Send + use<> {
    let (state, credential) = (Arc::clone(&caller.state), caller.credential.clone());
    async move {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let checked = state.acl.require(&credential, requirement.clone()).await;
            if checked.is_err_and(|error| error.kind == ErrorKind::Forbidden) {
                return;
            }
        }
    }
}
