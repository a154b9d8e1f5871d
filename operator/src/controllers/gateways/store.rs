//! The route table as the servers store it, and the writes that change it.
//!
//! Invariant: after each transaction, every route and header names only rows that exist.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use lictor_gateway_api::{PlainCertificate, RowChange};
use lictor_identity::SealKey;
use lictor_route_table::{Backend, BackendTarget, BasicAuth, Certificate, Row, egress};
use lictor_types::route_table::{PREFIX, Scope, ScopeOwner};

use super::publisher::{Batch, Rows};
use super::recovery::Published;
use crate::controllers::kv::{self, TRANSACTION_BYTES_MAX};
use crate::k8s::cache::Key;
use crate::servers::{Request, ServerError, Servers};

/// The servers, and what their table holds.
pub(super) struct Stored<'a> {
    servers: &'a Servers,
    /// Values by key, in base64 as the HTTP API has them.
    entries: BTreeMap<String, String>,
}

/// A key and its value in base64. `None` deletes the key.
type Write = (String, Option<String>);

/// The order of the writes within a scope.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    DeleteHeader,
    /// No proxy loads a scope without a header, so its foreign rows are gone before any proxy does.
    DeleteUnserved,
    PutDependency,
    PutRoute,
    DeleteRoute,
    PutHeader,
    DeleteDependency,
}

impl<'a> Stored<'a> {
    pub(super) async fn read(servers: &'a Servers) -> Result<Self, ServerError> {
        Ok(Self { servers, entries: kv::read_tree(servers, PREFIX).await? })
    }

    /// Whether a row that this publisher owns has changed. It takes over the changes of the others.
    pub(super) async fn is_damaged(&mut self) -> Result<bool, ServerError> {
        if !kv::differs(self.servers, PREFIX, &self.entries).await? {
            return Ok(false);
        }

        let current = kv::read_tree(self.servers, PREFIX).await?;
        let is_owned = |(key, _): &(&String, &String)| !is_egress(key);
        if current.iter().filter(is_owned).ne(self.entries.iter().filter(is_owned)) {
            kv::log_damage(PREFIX);
            return Ok(true);
        }

        self.entries = current;
        Ok(false)
    }

    /// The namespace and name of each Service that has a complete scope.
    pub(super) fn routed_services(&self) -> BTreeSet<Key> {
        let service = |key: &String| {
            let (scope, _) = Scope::of_key(key).filter(|(_, row)| *row == Row::HEADER)?;
            let Some(ScopeOwner::Service(namespace, name)) = scope.owner() else { return None };
            Some((namespace.to_owned(), name.to_owned()))
        };
        self.entries.keys().filter(|key| key.ends_with(Row::HEADER) && !is_egress(key)).filter_map(service).collect()
    }

    /// The complete scopes of Gateways.
    pub(super) fn gateways(&self) -> Vec<Published> {
        let published = |key: &String| {
            let (scope, _) = Scope::of_key(key)?;
            let Some(ScopeOwner::Gateway(mesh_name)) = scope.owner() else { return None };
            let Row::Header(mut header) = self.row(&scope, Row::HEADER)? else { return None };
            let prefix = scope.prefix();
            let names = self.entries.range(prefix.clone()..).map_while(|(key, _)| key.strip_prefix(&prefix));
            let mut certificates = Vec::new();
            for row in
                names.filter(|name| !name.starts_with(Row::ROUTE_PREFIX)).filter_map(|name| self.row(&scope, name))
            {
                match row {
                    Row::Certificate(certificate) => certificates.push(certificate),
                    // A header of 0.3.0 does not say so.
                    Row::Backend(Backend { target: BackendTarget::External(_), .. }) => {
                        header.allows_external_name = true
                    }
                    _ => {}
                }
            }
            Some(Published { mesh_name: mesh_name.to_owned(), header, certificates })
        };
        self.entries.keys().filter(|key| is_header(key)).filter_map(published).collect()
    }

    /// Writes what differs, and returns whether a scope has gained or lost its header. After an error, what is stored
    /// is unknown and must be read again.
    pub(super) async fn write(&mut self, Batch { scopes, is_complete, .. }: Batch) -> Result<bool, ServerError> {
        let mut writes = Vec::new();
        if is_complete {
            let is_unowned = |key: &&String| Scope::of_key(key).is_none_or(|(scope, _)| !scopes.contains_key(&scope));
            writes.extend(
                self.entries.keys().filter(|key| !is_egress(key)).filter(is_unowned).map(|key| (key.clone(), None)),
            );
            writes.sort_by_key(|(key, _): &Write| !is_header(key));
        }
        for (scope, rows) in scopes {
            writes.extend(self.differences(&scope, rows));
        }
        let is_large = |(_, value): &Write| value.as_ref().is_some_and(|it| it.len() > TRANSACTION_BYTES_MAX);
        let runs: Vec<&[Write]> = writes.chunk_by(|one, other| !is_large(one) && !is_large(other)).collect();
        for run in runs {
            match run {
                [write @ (key, Some(value))] if is_large(write) => {
                    let (path, body) = (format!("/v1/kv/{key}"), STANDARD.decode(value).unwrap_or_default().into());
                    self.servers.send(Request { body, ..Request::put(&path, &[], String::new()) }).await?;
                }
                _ => {
                    let changes: Vec<_> = run.iter().map(|(key, value)| (key, value)).collect();
                    for operations in kv::transactions(changes) {
                        kv::commit(self.servers, operations).await?;
                    }
                }
            }
        }
        let mut has_other_scopes = false;
        for (key, value) in writes {
            has_other_scopes |= is_header(&key) && value.is_some() != self.entries.contains_key(&key);
            match value {
                Some(value) => self.entries.insert(key, value),
                None => self.entries.remove(&key),
            };
        }
        Ok(has_other_scopes)
    }

    /// The writes that give `scope` these rows, in order.
    fn differences(&self, scope: &Scope, Rows { changes, is_complete, key }: Rows) -> Vec<Write> {
        let (prefix, mut desired) = (scope.prefix(), BTreeMap::new());
        if is_complete {
            let stored = self.entries.range(prefix.clone()..).map_while(|(key, _)| key.strip_prefix(&prefix));
            desired.extend(stored.map(|name| (name.to_owned(), None)));
        }
        for change in changes {
            let row = match change {
                RowChange::Put(row) => Some(self.with_sealed_passwords(scope, row, key.as_deref())),
                RowChange::PutCertificate(plain) => key.as_ref().and_then(|key| self.sealed(scope, plain, key)),
                RowChange::Delete(name) => {
                    desired.insert(name, None);
                    None
                }
            };
            desired.extend(row.map(|row| (row.name(), encode(scope, &row))));
        }
        let is_served = self.entries.contains_key(&scope.key(Row::HEADER));
        let mut writes: Vec<_> = desired
            .into_iter()
            .map(|(name, value)| (step(&name, value.is_some(), is_served), scope.key(&name), value))
            .filter(|(_, key, value)| self.entries.get(key) != value.as_ref())
            .collect();
        writes.sort_by_key(|(step, ..)| *step);
        writes.into_iter().map(|(_, key, value)| (key, value)).collect()
    }

    fn row(&self, scope: &Scope, name: &str) -> Option<Row> {
        Row::decode(name, &STANDARD.decode(self.entries.get(&scope.key(name))?).ok()?).ok()
    }

    /// Encrypts the password files, and retains the ciphertext of unchanged ones. One that is not encrypted denies.
    fn with_sealed_passwords(&self, scope: &Scope, mut row: Row, key: Option<&SealKey>) -> Row {
        let Some(key) = key.filter(|_| !row.password_files().is_empty()) else { return row };
        let mut stored = self.row(scope, &row.name());
        let mut stored = stored.as_mut().map(Row::password_files).unwrap_or_default().into_iter();
        for BasicAuth { namespace, users, sealed_users, .. } in row.password_files() {
            let open = |sealed: &String| key.unseal_private_key(sealed, namespace, BasicAuth::SEALED_AS);
            let seal = || key.seal_private_key(users.as_bytes(), namespace, BasicAuth::SEALED_AS).ok();
            let before = stored.next().map(|it| it.sealed_users.clone());
            let unchanged = before.filter(|sealed| open(sealed).is_ok_and(|it| *it == users.as_bytes()));
            *sealed_users = unchanged.or_else(seal).unwrap_or_default();
        }
        row
    }

    /// Encrypts the private key. Nonces are random, so an unchanged key retains its stored ciphertext.
    fn sealed(&self, scope: &Scope, plain: PlainCertificate, key: &SealKey) -> Option<Row> {
        let (name, uid) = (format!("{}{}", Row::CERTIFICATE_PREFIX, plain.id), &plain.gateway_uid);
        let is_current = |sealed: &str| {
            key.unseal_private_key(sealed, uid, &plain.id).is_ok_and(|it| it.as_slice() == plain.key.as_bytes())
        };
        let mut certificate = Certificate::default();
        certificate.sealed_key = match self.row(scope, &name) {
            Some(Row::Certificate(stored)) if is_current(&stored.sealed_key) => stored.sealed_key,
            _ => key
                .seal_private_key(plain.key.as_bytes(), uid, &plain.id)
                .inspect_err(|error| tracing::warn!(%scope, row = name, %error, "failed to encrypt a private key"))
                .ok()?,
        };
        (certificate.id, certificate.chain) = (plain.id, plain.chain);
        Some(Row::Certificate(certificate))
    }
}

/// The policy controller writes these rows.
fn is_egress(key: &str) -> bool {
    key.starts_with(egress::KEY_PREFIX)
}

fn is_header(key: &str) -> bool {
    Scope::of_key(key).is_some_and(|(_, row)| row == Row::HEADER)
}

fn step(name: &str, is_put: bool, is_served: bool) -> Step {
    match (is_put, name == Row::HEADER, name.starts_with(Row::ROUTE_PREFIX)) {
        (true, true, _) => Step::PutHeader,
        (true, _, true) => Step::PutRoute,
        (true, ..) => Step::PutDependency,
        (false, true, _) => Step::DeleteHeader,
        (false, ..) if !is_served => Step::DeleteUnserved,
        (false, _, true) => Step::DeleteRoute,
        (false, ..) => Step::DeleteDependency,
    }
}

/// The servers would refuse a row that is too large, and with it the rows of every other scope. Such a backend becomes
/// invalid, and any other row is left out.
fn encode(scope: &Scope, row: &Row) -> Option<String> {
    let mut value = row.encode();
    if value.len() > Row::BYTES_MAX {
        tracing::warn!(%scope, row = row.name(), bytes = value.len(), "row is too large for the route table; its requests fail");
        let Row::Backend(backend) = row else { return None };
        let mut invalid = Backend::default();
        invalid.id.clone_from(&backend.id);
        value = Row::Backend(invalid).encode();
    }
    Some(STANDARD.encode(value))
}
