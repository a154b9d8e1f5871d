//! Config entries in the form of the HTTP API: what the servers return, and the requests that write them. Pure.

use std::collections::BTreeMap;

use lictor_crds::policy::Kind;
use lictor_crds::v1alpha1::ConsulDatacenter;
use lictor_proxy_config::Protocol;
use lictor_types::namespace_wildcard::{ENABLING_META, OWNER_META, namespace_of};
use lictor_types::policy::{CommonDefaults, Header, MutualTlsMode, ServiceDefaults, SourceList, Verbatim, View};
use serde_json::Value;

use super::budget::Cost;
use super::normalized::{self, IntentionsBody};
use super::permissive::{self, Basis};
use super::plan::{Entry, Write};
use super::{audit, entry};

/// The meta key with the datacenter whose operator wrote an entry. consul-k8s writes it too.
const SOURCE_DATACENTER: &str = "consul.hashicorp.com/source-datacenter";

/// A config entry on the servers.
#[derive(Clone, Debug, Default)]
pub(super) struct Stored {
    pub name: String,
    pub modify_index: u64,
    /// The datacenter whose operator wrote it.
    pub source: Option<String>,
    owner: Option<String>,
    /// The normalized body, if this release can parse it.
    pub body: Option<String>,
    /// Its `MutualTLSMode`, if it sets one.
    pub is_permissive: Option<bool>,
    /// Set if that mode comes from the annotation of its namespace. `body` then omits it.
    pub permissive_basis: Option<Basis>,
    /// Whether it sets a protocol that is based on HTTP.
    pub is_http: bool,
    /// Whether it has the source of audit mode, which `body` omits.
    pub is_audited: bool,
    /// Whether it may have `NAMESPACE_*`, which shows that all servers can store that.
    pub may_have_patterns: bool,
    pub cost: Cost,
}

/// The stored entries, by kind and lower-case name.
pub(super) type Entries = BTreeMap<Kind, BTreeMap<String, Stored>>;

impl Stored {
    pub(super) fn parse(kind: Kind, entry: &Value) -> Self {
        let Header { name, meta, modify_index, .. } = Header::from_json(entry).unwrap_or_default();
        let mut stored = Self {
            // A `mesh` entry has no name.
            name: if name.is_empty() { kind.fixed_name().unwrap_or_default().to_owned() } else { name },
            modify_index,
            source: meta.get(SOURCE_DATACENTER).cloned(),
            owner: meta.get(OWNER_META).cloned(),
            may_have_patterns: meta.contains_key(ENABLING_META),
            ..Self::default()
        };

        stored.body = match kind {
            Kind::ServiceIntentions => stored.read_intentions(entry),
            Kind::ServiceDefaults | Kind::ProxyDefaults => stored.read_defaults(kind, entry, &meta),
            _ => entry::normalize_stored(kind, entry),
        };
        stored.cost = Cost::estimate(kind, stored.body.as_deref().unwrap_or_default());
        stored
    }

    /// The resource that wrote the entry, if the operator of `datacenter` did.
    pub(super) fn owner_in(&self, datacenter: &ConsulDatacenter) -> Option<&str> {
        self.owner.as_deref().filter(|_| self.source.as_ref() == Some(&datacenter.spec.datacenter))
    }

    /// Notes audit mode, and returns the normalized body without it.
    fn read_intentions(&mut self, entry: &Value) -> Option<String> {
        let mut listed = SourceList::from_json(entry).ok()?;
        self.is_audited = audit::remove_source(&mut listed);

        IntentionsBody::from_api(&self.name, &listed)?.into_json()
    }

    /// Notes the protocol and the mTLS mode, and returns the normalized body without the mode of its namespace.
    fn read_defaults(&mut self, kind: Kind, entry: &Value, meta: &BTreeMap<String, String>) -> Option<String> {
        if kind == Kind::ServiceDefaults {
            self.is_http = Protocol::named(&ServiceDefaults::from_json(entry).ok()?.protocol).is_http();
        }

        let mut defaults = Verbatim::<CommonDefaults>::from_json(entry).ok()?;
        if defaults.mutual_tls_mode.is_set() {
            self.is_permissive = Some(defaults.mutual_tls_mode == MutualTlsMode::Permissive);
        }
        self.permissive_basis = permissive::remove_mode(&mut defaults, meta);

        entry::normalize_stored(kind, &defaults.to_value())
    }
}

/// The request body that writes an entry.
pub(super) fn request(datacenter: &ConsulDatacenter, write: &Write<'_>, entry: &Entry) -> Value {
    let mut meta = BTreeMap::from([
        ("external-source".to_owned(), "kubernetes".to_owned()),
        (SOURCE_DATACENTER.to_owned(), datacenter.spec.datacenter.clone()),
        (OWNER_META.to_owned(), entry.owner.clone()),
    ]);

    let body = if write.kind == Kind::ServiceIntentions {
        let mut intentions = IntentionsBody::parse(&entry.body);
        if write.is_audited {
            intentions.sources.push(audit::source());
        }
        if namespace_of(&intentions.name).is_some()
            || intentions.all_sources().any(|source| namespace_of(&source.name).is_some())
        {
            meta.insert(ENABLING_META.into(), "true".into());
        }
        intentions.to_api()
    } else if let Some(basis) = write.permissive_basis {
        let mut defaults = normalized::view(&entry.body);
        permissive::add_mode(&mut defaults, &mut meta, basis);
        defaults.to_value()
    } else {
        entry.body.parse().unwrap_or_default()
    };

    let mut request = Verbatim::<Header>::from_json(&body).unwrap_or_default();
    request.edit(|header| {
        header.kind = write.kind.entry_kind().unwrap_or_default().to_owned();
        header.meta = meta;
    });
    request.to_value()
}
