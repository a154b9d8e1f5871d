//! Passes a session's credentials to a store, from which the next process can go on without a login.

use std::sync::Arc;

use lictor_types::rpc::LoginGrant;

/// Gets each new credential of a session.
pub trait LoginStore: Send + Sync {
    /// Saves a login, with the key of its certificate.
    fn save_login(&self, grant: &LoginGrant, key_pem: &str, cluster_id: Option<&str>);
    /// Replaces the certificate of the last login.
    fn save_certificate(&self, chain_pem: &str, key_pem: &str);
}

tokio::task_local! {
    /// `Session` is a released type, and so has no field for it.
    static STORE: Option<Arc<dyn LoginStore>>;
}

/// Runs a method of a `Session`, which passes its new credentials to `store`.
pub fn saving_to<F: Future>(store: Option<Arc<dyn LoginStore>>, session: F) -> impl Future<Output = F::Output> {
    STORE.scope(store, session)
}

pub(super) fn store() -> Option<Arc<dyn LoginStore>> {
    STORE.try_with(Clone::clone).ok().flatten()
}
