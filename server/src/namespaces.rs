//! The Kubernetes namespace of a caller, which is the unit of the limits in `limits.namespace`, and the limits on
//! registrations.
//!
//! Invariants
//! - Callers that are not pods, such as machines, the operator and leader tasks, have no such limit.
//! - The limits apply before the log, never in `apply`, so servers of all releases apply the same entries.

mod rates;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use lictor_config::{Extensions, NamespaceLimits};
use lictor_identity::SealKey;
use lictor_rpc::limits::token_bucket::TokenBucket;
use lictor_state::Store;
use lictor_state::published::Published;
use lictor_types::error::ErrorKind;
use lictor_types::transaction::{RowVerb, TransactionOperation};
use lictor_types::{ApiError, Command, Credential, NodeName, Token, Transaction};
use parking_lot::RwLock;

use crate::metrics::ServerMetrics;
use crate::shared::Shared;

pub(crate) use rates::NamespaceRates;

/// The operations with which a pod of two services registers.
const POD_OPERATIONS_MAX: usize = 16;

/// Finds a caller's namespace, and limits its registrations.
pub(crate) struct Namespaces {
    /// `limits.namespace.registration_rate`.
    registrations: NamespaceRates,
    published: Arc<Published>,
    seal: Arc<SealKey>,
    server_metrics: Arc<ServerMetrics>,
    extensions: Arc<RwLock<Extensions>>,
}

impl Namespaces {
    pub(crate) fn new(shared: &Shared) -> Self {
        Self {
            registrations: NamespaceRates::default(),
            published: Arc::clone(&shared.published),
            seal: Arc::clone(&shared.seal),
            server_metrics: Arc::clone(&shared.server_metrics),
            extensions: Arc::clone(&shared.options.extensions),
        }
    }

    /// The namespace of the pod whose login created this token; `None` for any other caller. Costs one HMAC and two
    /// lookups, and must not be called inside `Published::look`.
    pub(crate) fn by_token(&self, credential: &Credential) -> Option<Arc<str>> {
        if credential.is_anonymous() {
            return None;
        }
        let lookup = self.seal.token_lookup(&credential.secret);
        self.published.look(|store| namespace_of_token(store, store.token(&lookup)?).map(Arc::from))
    }

    /// The namespace of the pod that has logged in as this node.
    pub(crate) fn by_node(&self, node: &str) -> Option<Arc<str>> {
        let node = node.parse().ok()?;
        self.published.look(|store| namespace_of_token(store, store.login_token(&node)?).map(Arc::from))
    }

    pub(crate) fn limits(&self) -> NamespaceLimits {
        self.extensions.read().namespace_limits
    }

    /// Admits a pod's write to the catalog. Removals may overdraw the rate: while they are refused, callers dial
    /// instances that are gone.
    ///
    /// # Errors
    /// 429: the namespace is over its rate. 413: the pod's node is full, which no retry changes.
    pub(crate) fn admit_registration(&self, credential: &Credential, command: &Command) -> Result<(), ApiError> {
        let Some(only_removes) = only_removes(command).filter(|_| !credential.is_anonymous()) else { return Ok(()) };
        let (lookup, limits) = (self.seal.token_lookup(&credential.secret), self.limits());
        let pod = self.published.look(|store| {
            let token = store.token(&lookup)?;
            let namespace: Arc<str> = namespace_of_token(store, token)?.into();
            let node: NodeName = token.login_node.as_deref()?.parse().ok()?;
            Some((store.size_after(&node, command), node, namespace))
        });
        let Some((size, node, namespace)) = pod else { return Ok(()) };
        let (per_second, size_max) = (limits.registration_rate, limits.max_registrations_per_pod as usize);
        let take = if only_removes { TokenBucket::take_on_credit } else { TokenBucket::take };
        let error = if self.registrations.take(&namespace, per_second, take).is_err() {
            let text = format!(
                "rate limit exceeded, try again later: the pods of namespace {namespace:?} have reached their limit of \
                 {per_second} catalog writes a second (limits.namespace.registration_rate)"
            );
            ApiError::new(ErrorKind::TooMany, text)
        } else if let Some(size) = size.filter(|size| size_max != 0 && *size > size_max) {
            let text = format!(
                "the pod {node} would have {size} instances and checks, and the limit is {size_max}: deregister some, \
                 or raise limits.namespace.max_registrations_per_pod"
            );
            ApiError::new(ErrorKind::TooLarge, text)
        } else {
            return Ok(());
        };
        self.count_exceeded("namespace/registrations");
        Err(error)
    }

    pub(crate) fn count_exceeded(&self, limit: &'static str) {
        self.server_metrics.metrics.counter("rpc.rate_limit.exceeded", &[("limit_type", limit)]).increment();
    }
}

/// Whether a transaction consists only of catalog operations, as those of a sidecar do.
pub(crate) fn is_catalog_transaction(command: &Command) -> bool {
    matches!(command, Command::Transaction(it) if it.operations.iter().all(|it| catalog_verb(it).is_some()))
}

/// Whether a transaction changes about as few rows as a registration does: a few catalog rows, and no node's removal.
pub(crate) fn is_pod_sized(transaction: &Transaction) -> bool {
    let is_small = |operation: &TransactionOperation| match operation {
        TransactionOperation::Node(it) => it.verb == RowVerb::Set,
        other => catalog_verb(other).is_some(),
    };
    transaction.operations.len() <= POD_OPERATIONS_MAX && transaction.operations.iter().all(is_small)
}

/// Whether a catalog write only removes rows; `None` for any other command.
fn only_removes(command: &Command) -> Option<bool> {
    match command {
        Command::Register(_) => Some(false),
        Command::Deregister(_) => Some(true),
        Command::Transaction(it) => {
            let verbs = it.operations.iter().filter_map(catalog_verb);
            verbs.map(|verb| matches!(verb, RowVerb::Delete | RowVerb::DeleteCas)).reduce(|all, one| all && one)
        }
        _ => None,
    }
}

fn catalog_verb(operation: &TransactionOperation) -> Option<RowVerb> {
    match operation {
        TransactionOperation::Node(it) => Some(it.verb),
        TransactionOperation::Service(it) => Some(it.verb),
        TransactionOperation::Check(it) => Some(it.verb),
        TransactionOperation::Kv(_) | TransactionOperation::SessionDelete(_) => None,
    }
}

/// A pod's node is `POD.NAMESPACE`, and that namespace has claimed the pod's services. The claim distinguishes a pod
/// from a machine with a dot in its name.
pub(crate) fn namespace_of_token<'a>(store: &Store, token: &'a Token) -> Option<&'a str> {
    let (_, namespace) = token.login_node.as_deref()?.rsplit_once('.')?;
    let mut owners = token.service_identities.iter().map(|identity| store.service_owner(&identity.service_name));
    owners.any(|owner| owner == Some(namespace)).then_some(namespace)
}
