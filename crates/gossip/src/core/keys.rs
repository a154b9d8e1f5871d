//! Keyring operations, implemented as internal Serf queries to all members.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_runtime::Bug;

use super::queries::{INTERNAL, MAX_QUERY, Purpose, Question};
use super::{Core, Output, QueryError, QueryOptions};
use crate::keyring::{KeyError, Keyring};
use crate::wire::serf::{self, KeyResponse, kind};

/// A keyring operation to apply on every member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyOperation {
    /// Add the key for decryption.
    Install,
    /// Make the key the primary.
    Use,
    /// Remove the key.
    Remove,
    /// List the installed keys. Takes no key.
    List,
}

impl KeyOperation {
    const fn query(self) -> &'static str {
        match self {
            Self::Install => "install-key",
            Self::Use => "use-key",
            Self::Remove => "remove-key",
            Self::List => "list-keys",
        }
    }

    fn of(query: &str) -> Option<Self> {
        [Self::Install, Self::Use, Self::Remove, Self::List].into_iter().find(|it| it.query() == query)
    }
}

/// Aggregated responses to a keyring operation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyReport {
    /// Number of members alive when the query was sent.
    pub members: usize,
    /// Number of responses.
    pub responses: usize,
    /// Number of members that reported a failure.
    pub errors: usize,
    /// Response messages by node name.
    pub messages: BTreeMap<String, String>,
    /// The keys in base64, and how many hold each.
    pub keys: BTreeMap<String, usize>,
    /// The primary keys, and how many encrypt with each.
    pub primary_keys: BTreeMap<String, usize>,
}

impl KeyReport {
    /// Whether every member reported success.
    pub fn is_complete(&self) -> bool {
        self.errors == 0 && self.responses == self.members
    }

    pub(super) fn count(&mut self, from: &str, payload: &[u8]) {
        self.responses += 1;
        let response = match payload.split_first() {
            Some((&kind::KEY_RESPONSE, body)) => KeyResponse::decode(body),
            _ => Err(crate::wire::WireError::Kind(payload.first().copied().unwrap_or_default())),
        };
        match response {
            Ok(response) => {
                if !response.done {
                    self.errors += 1;
                }
                if !response.message.is_empty() {
                    self.messages.insert(from.to_owned(), response.message);
                }
                for key in response.keys {
                    *self.keys.entry(key).or_default() += 1;
                }
                if !response.primary.is_empty() {
                    *self.primary_keys.entry(response.primary).or_default() += 1;
                }
            }
            Err(error) => {
                self.errors += 1;
                self.messages.insert(from.to_owned(), format!("Failed to decode key query response: {error}"));
            }
        }
    }
}

impl Core {
    /// Starts a keyring operation on every member. The result arrives as [`crate::Event::Keys`] with the returned ID.
    ///
    /// # Errors
    /// Too many queries are running.
    pub fn change_keys(
        &mut self,
        now: Duration,
        operation: KeyOperation,
        key: &[u8],
        relay: u8,
    ) -> Result<u64, QueryError> {
        self.pass(now);
        let mut payload = Vec::new();
        serf::encode_key_request(key, &mut payload);
        let report = KeyReport { members: self.living, ..KeyReport::default() };
        let options = QueryOptions { relay, ..QueryOptions::default() };
        self.start_query(&format!("{INTERNAL}{}", operation.query()), &payload, &options, Purpose::Keys(report))
    }

    /// Replaces the local keyring without a broadcast, for a member that obtained the pool's keys out of band. Enables
    /// encryption if it was off.
    pub fn adopt_keys(&mut self, now: Duration, keys: Keyring) {
        self.pass(now);
        self.config.keyring = Some(keys);
        self.persist_keys(None);
    }

    /// Reports the result of persisting an [`Output::KeepKeys`], and responds to `query`, if any.
    pub fn keys_kept(&mut self, now: Duration, query: Option<Question>, result: Result<(), String>) {
        self.pass(now);
        if let Some(question) = query {
            let done = result.is_ok();
            let message = result.err().unwrap_or_default();
            self.respond_about_keys(&question, KeyResponse { done, message, ..KeyResponse::default() });
        }
    }

    fn persist_keys(&mut self, query: Option<Question>) {
        self.outputs.push_back(Output::KeepKeys { keys: self.keys(), asked: query });
    }

    pub(super) fn handle_internal_query(&mut self, name: &str, question: &Question) {
        match (name, KeyOperation::of(name)) {
            (_, Some(operation)) => self.handle_key_query(operation, question),
            ("conflict", _) => self.handle_conflict_query(question),
            ("ping", _) => {}
            _ => tracing::debug!(name, "unknown internal Serf query"),
        }
    }

    fn handle_key_query(&mut self, operation: KeyOperation, question: &Question) {
        let key = match question.payload.split_first() {
            Some((&kind::KEY_REQUEST, body)) => serf::decode_key_request(body).unwrap_or_default(),
            _ => &[],
        };
        let mut response = KeyResponse::default();
        match &mut self.config.keyring {
            None if operation == KeyOperation::List => {
                response.message = "Keyring is empty (encryption not enabled)".into();
            }
            None => response.message = "No keyring to modify (encryption not enabled)".into(),
            Some(keyring) => match operate(keyring, operation, key) {
                Ok(()) => response.done = true,
                Err(error) => response.message = error.to_string(),
            },
        }
        if operation == KeyOperation::List {
            response.keys = self.keys();
            response.primary = response.keys.first().cloned().unwrap_or_default();
        } else if response.done {
            // Persist before responding: a member that restarts with the old keys is locked out of the pool.
            return self.persist_keys(Some(question.clone()));
        }
        self.respond_about_keys(question, response);
    }

    fn respond_about_keys(&mut self, question: &Question, response: KeyResponse) {
        let payload = self.fitting(question, response);
        self.send_response(question, 0, &payload);
    }

    /// Encodes the response, truncating the key list to fit the size limit.
    fn fitting(&self, question: &Question, mut response: KeyResponse) -> Vec<u8> {
        let all = response.keys.len();
        loop {
            let mut payload = Vec::new();
            response.encode(&mut payload);
            if self.response_size(question, &payload) <= MAX_QUERY || response.keys.pop().is_none() {
                return payload;
            }
            let shown = response.keys.len();
            response.message = format!("truncated key list response, showing first {shown} of {all} keys");
        }
    }
}

fn operate(keyring: &mut Keyring, operation: KeyOperation, key: &[u8]) -> Result<(), KeyError> {
    match operation {
        KeyOperation::Use if Bug::OldKeysDropped.is_injected() => {
            *keyring = Keyring::new(&[key])?;
            Ok(())
        }
        KeyOperation::Install => keyring.install(key),
        KeyOperation::Use => keyring.make_primary(key),
        KeyOperation::Remove => keyring.remove(key),
        KeyOperation::List => Ok(()),
    }
}
