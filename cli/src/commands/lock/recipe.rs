//! Locks and semaphores that follow the recipes of Consul's client library, so that both implementations exclude each
//! other.
//!
//! A lock is one key, `PREFIX/.lock`, held by the session. A semaphore has one key per contender, `PREFIX/SESSION`,
//! held by that session, plus `PREFIX/.lock`, which lists the holders and is updated by check-and-set. No key remains
//! once there are no holders or waiters.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use lictor_client::{ClientError, encode_path};
use lictor_types::KvEntry;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout_at};

use crate::api::Api;
use crate::output::Failure;

/// TTL of the session.
const TTL: Duration = Duration::from_secs(15);
/// Session renewal interval, and the wait time of blocking queries on the lock.
const RENEWAL: Duration = Duration::from_millis(7500);
/// Retry interval when a free lock cannot be acquired because its lock-delay is in effect.
const LOCK_DELAY_RETRY: Duration = Duration::from_secs(1);
/// Retry interval after a failed read.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// KV flags with which Consul's clients mark lock keys.
const LOCK_FLAGS: u64 = 0x2ddc_cbc0_58a5_0c18;
/// KV flags with which Consul's clients mark semaphore keys.
const SEMAPHORE_FLAGS: u64 = 0xe0f6_9a2b_aa41_4de0;

/// A semaphore's holders, in Consul's JSON format.
#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Holders {
    limit: u32,
    #[serde(default)]
    holders: BTreeMap<String, bool>,
}

/// A lock or semaphore, and the session that contends for it.
pub(super) struct LockRecipe {
    api: Api,
    prefix: String,
    limit: u32,
    session: String,
}

/// One read of the keys under the prefix.
struct KeySnapshot {
    entries: Vec<KvEntry>,
    index: u64,
}

impl LockRecipe {
    /// Creates the session.
    pub(super) async fn open(api: Api, prefix: &str, limit: u32, name: &str) -> Result<Self, ClientError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "UPPERCASE")]
        struct Created {
            id: String,
        }
        // A semaphore contender's key is useless to others. A lock key is shared, and must keep its lock-delay after a
        // crash.
        let behavior = if limit > 1 { "delete" } else { "release" };
        let body = json!({ "Name": name, "TTL": lictor_types::duration::format(TTL), "Behavior": behavior });
        let created: Created = api.client().put_json("/v1/session/create", &[], &body).await?;
        Ok(Self { api, prefix: prefix.to_owned(), limit, session: created.id })
    }

    fn is_semaphore(&self) -> bool {
        self.limit > 1
    }

    fn flags(&self) -> u64 {
        if self.is_semaphore() { SEMAPHORE_FLAGS } else { LOCK_FLAGS }
    }

    fn lock_key(&self) -> String {
        format!("{}/.lock", self.prefix)
    }

    /// The key that our session holds.
    fn own_key(&self) -> String {
        if self.is_semaphore() { format!("{}/{}", self.prefix, self.session) } else { self.lock_key() }
    }

    /// Acquires the lock and returns its fencing token, or `None` at the deadline.
    pub(super) async fn take(&self, deadline: Option<Instant>) -> Result<Option<String>, Failure> {
        let taking = async {
            tokio::select! {
                taken = self.contend() => taken,
                lost = self.renew_session() => Err(Failure::new(lost)),
            }
        };
        match deadline {
            None => taking.await.map(Some),
            Some(deadline) => match timeout_at(deadline, taking).await {
                Ok(taken) => taken.map(Some),
                Err(_) => Ok(None),
            },
        }
    }

    async fn contend(&self) -> Result<String, Failure> {
        let mut index = 0;
        loop {
            let seen = self.read_keys(index).await.map_err(failed)?;
            index = seen.index;
            self.check_use(&seen)?;
            let held_by_other = seen
                .entry(&self.lock_key())
                .and_then(|entry| entry.session.as_ref())
                .is_some_and(|it| *it != self.session);
            if held_by_other && !self.is_semaphore() {
                continue;
            }
            if !self.put(&self.own_key(), &[("acquire", &self.session)], b"").await.map_err(failed)? {
                sleep(LOCK_DELAY_RETRY).await;
                index = 0;
                continue;
            }
            if self.is_semaphore() && !self.acquire_slot().await? {
                continue;
            }
            let held = self.read_keys(0).await.map_err(failed)?;
            // `LockIndex` resets when the unused key is deleted. `ModifyIndex` is monotonic, so it is the fencing
            // token.
            return Ok(held.entry(&self.lock_key()).map_or(0, |it| it.modify_index.0).to_string());
        }
    }

    /// Rejects a key whose flags show that it holds other data.
    fn check_use(&self, seen: &KeySnapshot) -> Result<(), Failure> {
        match seen.entry(&self.lock_key()) {
            Some(entry) if entry.flags != self.flags() => {
                Err(Failure::new("Existing key does not match lock use: its flags belong to other data"))
            }
            _ => Ok(()),
        }
    }

    /// Takes a semaphore slot if one is free.
    async fn acquire_slot(&self) -> Result<bool, Failure> {
        let seen = self.read_keys(0).await.map_err(failed)?;
        self.check_use(&seen)?;
        let (mut list, at) = self.list(&seen)?;
        if list.limit != self.limit {
            return Err(Failure::new(format!(
                "semaphore limit conflict (lock: {}, local: {})",
                list.limit, self.limit
            )));
        }
        if list.holders.len() >= self.limit as usize {
            return Ok(false);
        }
        list.holders.insert(self.session.clone(), true);
        self.put_list(&list, at).await
    }

    /// Returns the holders with a live session, and the list's `ModifyIndex`, or 0 if it does not exist.
    fn list(&self, seen: &KeySnapshot) -> Result<(Holders, u64), Failure> {
        let Some(entry) = seen.entry(&self.lock_key()) else {
            return Ok((Holders { limit: self.limit, holders: BTreeMap::new() }, 0));
        };
        let mut list: Holders =
            serde_json::from_slice(&entry.value).map_err(Failure::because("failed to decode semaphore holders"))?;
        let is_alive = |session: &String| seen.entries.iter().any(|entry| entry.session.as_ref() == Some(session));
        list.holders.retain(|session, _| is_alive(session));
        Ok((list, entry.modify_index.0))
    }

    async fn put_list(&self, list: &Holders, at: u64) -> Result<bool, Failure> {
        let value = serde_json::to_vec(list).map_err(Failure::because("failed to encode semaphore holders"))?;
        self.put(&self.lock_key(), &[("cas", &at.to_string())], &value).await.map_err(failed)
    }

    async fn put(&self, key: &str, query: &[(&str, &str)], value: &[u8]) -> Result<bool, ClientError> {
        let flags = self.flags().to_string();
        let query: Vec<(&str, &str)> = query.iter().copied().chain([("flags", flags.as_str())]).collect();
        let path = format!("/v1/kv/{}", encode_path(key));
        let reply = self.api.client().put_bytes(&path, &query, Bytes::copy_from_slice(value)).await?;
        Ok(reply.trim_ascii() == b"true")
    }

    /// Reads the keys with a consistent blocking query from `index`.
    async fn read_keys(&self, index: u64) -> Result<KeySnapshot, ClientError> {
        let (index, wait) = (index.to_string(), lictor_types::duration::format(RENEWAL));
        let query = [("recurse", ""), ("consistent", ""), ("index", index.as_str()), ("wait", wait.as_str())];
        let path = format!("/v1/kv/{}/", encode_path(&self.prefix));
        match self.api.client().get_json::<Vec<KvEntry>>(&path, &query).await {
            Ok((entries, meta)) => Ok(KeySnapshot { entries, index: meta.index }),
            // A 404 gives no index to block on, so the caller must avoid a busy loop.
            Err(error) if error.is_not_found() => Ok(KeySnapshot { entries: Vec::new(), index: 0 }),
            Err(error) => Err(error),
        }
    }

    fn holds(&self, seen: &KeySnapshot) -> bool {
        let own = seen.entry(&self.own_key()).is_some_and(|entry| entry.session.as_ref() == Some(&self.session));
        let listed = || self.list(seen).is_ok_and(|(list, _)| list.holders.contains_key(&self.session));
        own && (!self.is_semaphore() || listed())
    }

    /// Monitors the lock and returns the reason when it is lost. A failed read is retried `retries` times.
    pub(super) async fn watch(&self, retries: u32) -> String {
        let watching = async {
            let (mut index, mut failures) = (0, 0);
            loop {
                match self.read_keys(index).await {
                    Ok(seen) if self.holds(&seen) => (index, failures) = (seen.index, 0),
                    Ok(_) => return "the lock was taken over or the session was invalidated".to_owned(),
                    Err(error) if failures < retries => {
                        failures += 1;
                        eprintln!("failed to read the lock, retrying: {error}");
                        sleep(RETRY_INTERVAL).await;
                    }
                    Err(error) => return error.to_string(),
                }
            }
        };
        tokio::select! {
            why = watching => why,
            why = self.renew_session() => why,
        }
    }

    /// Renews the session until it is lost, and returns the reason.
    async fn renew_session(&self) -> String {
        let mut renewed = Instant::now();
        loop {
            sleep(RENEWAL).await;
            let path = format!("/v1/session/renew/{}", encode_path(&self.session));
            match self.api.client().put_bytes(&path, &[], Bytes::new()).await {
                Ok(_) => renewed = Instant::now(),
                Err(error) if error.is_not_found() => return "the session was invalidated".into(),
                Err(error) if renewed.elapsed() > TTL => return format!("the session could not be renewed: {error}"),
                Err(_) => {}
            }
        }
    }

    /// Releases the lock and removes its keys. Session invalidation cleans up whatever fails here.
    pub(super) async fn close(self) {
        if let Err(failure) = self.release().await {
            eprintln!("Lock release failed: {failure}");
        }
        let path = format!("/v1/session/destroy/{}", encode_path(&self.session));
        if let Err(error) = self.api.client().put_bytes(&path, &[], Bytes::new()).await {
            eprintln!("failed to destroy the session: {error}");
        }
        if let Err(failure) = self.clear_list().await {
            eprintln!("Semaphore cleanup failed: {failure}");
        }
    }

    /// Deletes a key by check-and-set.
    async fn delete(&self, key: &str, at: u64) -> Result<(), Failure> {
        let path = format!("/v1/kv/{}", encode_path(key));
        self.api.client().delete(&path, &[("cas", &at.to_string())]).await.map_err(failed)?;
        Ok(())
    }

    /// Deletes the holder list of an unused semaphore, so that the prefix can be reused with another limit or as a
    /// lock.
    async fn clear_list(&self) -> Result<(), Failure> {
        if !self.is_semaphore() {
            return Ok(());
        }
        let seen = self.read_keys(0).await.map_err(failed)?;
        if self.check_use(&seen).is_err() {
            return Ok(());
        }
        match self.list(&seen)? {
            (list, at @ 1..) if list.holders.is_empty() => self.delete(&self.lock_key(), at).await,
            _ => Ok(()),
        }
    }

    async fn release(&self) -> Result<(), Failure> {
        loop {
            let seen = self.read_keys(0).await.map_err(failed)?;
            if self.is_semaphore() && self.holds(&seen) {
                let (mut list, at) = self.list(&seen)?;
                list.holders.remove(&self.session);
                if !self.put_list(&list, at).await? {
                    continue;
                }
            }
            break;
        }
        let is_held = self.read_keys(0).await.map_err(failed)?;
        let own = self.own_key();
        if is_held.entry(&own).is_none_or(|entry| entry.session.as_ref() != Some(&self.session)) {
            return Ok(());
        }
        self.put(&own, &[("release", &self.session)], b"").await.map_err(failed)?;
        // Delete the key only if no other session has acquired it since.
        let seen = self.read_keys(0).await.map_err(failed)?;
        if let Some(entry) = seen.entry(&own).filter(|entry| entry.session.is_none()) {
            self.delete(&own, entry.modify_index.0).await?;
        }
        Ok(())
    }
}

impl KeySnapshot {
    fn entry(&self, key: &str) -> Option<&KvEntry> {
        self.entries.iter().find(|entry| entry.key == key)
    }
}

fn failed(error: ClientError) -> Failure {
    Failure::new(error.to_string())
}
