//! Imports Consul's snapshot, and compares the result with what Consul stores.

use lictor_client::{Client, encode_path};
use lictor_types::KvEntry;

use super::Adoption;
use super::agent::Agent;
use super::contents::{Contents, Kind, Row};
use super::locks::Session;
use super::snapshot::Snapshot;
use crate::output::{counted, some_of};
use crate::servers::{Servers, failed};
use crate::{Error, Result};

/// A read of a key that does not exist returns the index of the last change of any key.
const ABSENT_KEY: &str = "/v1/kv/lictor-adopt-absent";
/// The anonymous token cannot read it, whatever the default policy.
const MANAGEMENT_POLICY: &str = "/v1/acl/policy/00000000-0000-0000-0000-000000000001";
/// How many keys are also read through both APIs.
const SAMPLED_KEYS: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Strictness {
    /// Clients go on writing, so only the snapshot can be compared.
    Rehearsal,
    Fenced,
}

/// Replaces Lictor's state with Consul's. Returns the sessions that hold a lock in Consul.
pub(super) async fn copy(
    adoption: &Adoption<'_>,
    consul: &Agent,
    lictor: &Servers,
    strictness: Strictness,
) -> Result<Vec<Session>> {
    // A new leader may not yet serve reads.
    let snapshot =
        adoption.until_saved("Consul's snapshot", async || Snapshot::save("Consul", &consul.client).await).await?;

    let imported = async {
        lictor
            .client
            .put_bytes("/v1/snapshot", &[], snapshot.bytes()?.into())
            .await
            .map_err(failed("import the snapshot"))?;
        adoption.progress("comparing both sides");

        // The restore has removed the management token for a moment, and a snapshot needs it.
        let has_token = async || lictor.get::<serde::de::IgnoredAny>(MANAGEMENT_POLICY, &[]).await;
        adoption.until("the management token", has_token).await?;
        adoption.until_saved("the imported state", async || Contents::read_lictor(&lictor.client).await).await
    };
    let (imported, mut original) = tokio::try_join!(imported, Contents::from_consul(&snapshot, &consul.client))?;

    // A container in one of Consul's pods can write behind the fence.
    let index = original.index;
    if strictness == Strictness::Fenced
        && adoption.until("Consul's index", async || index_of_keys(consul).await).await? > index
    {
        let mut later =
            adoption.until_saved("Consul's state", async || Contents::read_consul(&consul.client).await).await?;
        // The holder of a session that has ended meanwhile does not know that.
        later.holders.append(&mut original.holders);
        original = later;
    }

    original.remove_expiring_tokens();
    let mut differences = differences(&original, &imported, index, strictness);
    if differences.is_empty() {
        differences = adoption.until("a sample of keys", async || sample(&imported, consul, lictor).await).await?;
    }
    if !differences.is_empty() {
        return Err(Error::new(format!("the import differs from Consul: {}", some_of(differences))));
    }

    let counts = [(Kind::Key, "key"), (Kind::Service, "service instance"), (Kind::Token, "token")];
    let counts = counts.map(|(kind, noun)| counted(original.count(kind), noun)).join(", ");
    adoption.progress(&format!("they are equal at index {index}: {counts}"));
    Ok(original.holders)
}

/// Compares some keys as both APIs serve them, since the import and the listing of a snapshot share their decoder.
async fn sample(imported: &Contents, consul: &Agent, lictor: &Servers) -> Result<Vec<String>> {
    let keys = imported.rows.iter().filter(|((kind, _), _)| *kind == Kind::Key);
    let mut differences = Vec::new();

    for ((_, key), row) in keys.step_by(imported.count(Kind::Key) / SAMPLED_KEYS + 1) {
        let read = async |client: &Client| {
            let entries = client.find_json::<[KvEntry; 1]>(&format!("/v1/kv/{}", encode_path(key)), &[]).await;
            Ok::<_, Error>(entries.map_err(Error::during(format!("read the key {key}")))?.0)
        };
        // An unusual name may not work in a URL, and in the rehearsal a client may have changed the key.
        let (Ok(Some([original])), copy) = tokio::join!(read(&consul.client), read(&lictor.client)) else { continue };
        if original.key != *key || original.modify_index.0 != row.modify_index {
            continue;
        }

        if copy?.is_none_or(|[copy]| copy.value != original.value || copy.flags != original.flags) {
            differences.push(format!("key {key} is served with other content"));
        }
    }

    Ok(differences)
}

pub(super) async fn index_of_keys(consul: &Agent) -> Result<u64> {
    let read = consul.client.find_json::<serde_json::Value>(ABSENT_KEY, &[("consistent", "")]).await;
    Ok(read.map_err(Error::during("read the index of Consul's keys"))?.1.index)
}

/// `index` is the snapshot's.
fn differences(original: &Contents, imported: &Contents, index: u64, strictness: Strictness) -> Vec<String> {
    let mut differences = Vec::new();

    for (id @ (kind, name), row) in original.rows.iter().filter(|(_, row)| !original.is_ephemeral(row)) {
        // Behind the fence Consul still ends sessions and checks its members, but changes no value of a key.
        let is_newer = row.modify_index > index;
        if is_newer && (strictness == Strictness::Rehearsal || *kind != Kind::Key) {
            continue;
        }

        let indexes = |row: &Row| (row.modify_index, row.other_indexes);
        match imported.rows.get(id) {
            None => differences.push(format!("{kind} {name} is missing")),
            Some(copy) if copy.content != row.content => differences.push(format!("{kind} {name} has other content")),
            Some(copy) if *kind == Kind::Key && !is_newer && indexes(copy) != indexes(row) => {
                differences.push(format!("{kind} {name} has other indexes"));
            }
            Some(_) => {}
        }
    }

    if strictness == Strictness::Fenced {
        let extra = imported.rows.keys().filter(|id| id.0 == Kind::Key && !original.rows.contains_key(id));
        differences.extend(extra.map(|(kind, name)| format!("{kind} {name} is not in Consul")));
    }

    differences
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_after_the_snapshot_fails_only_the_fenced_comparison() {
        let side = |keys: &[(&str, &str, u64)]| {
            let row = |&(key, content, modify_index): &(&str, &str, u64)| {
                ((Kind::Key, key.to_owned()), Row { content: content.to_owned(), modify_index, ..Row::default() })
            };
            Contents { rows: keys.iter().map(row).collect(), ..Contents::default() }
        };
        let imported = side(&[("a", "1", 5)]);

        for (consul, rehearsed, fenced) in [
            (side(&[("a", "1", 5)]), "", ""),
            // Its session has ended.
            (side(&[("a", "1", 11)]), "", ""),
            (side(&[("a", "2", 11)]), "", "key a has other content"),
            (side(&[("a", "1", 5), ("b", "1", 11)]), "", "key b is missing"),
            (side(&[]), "", "key a is not in Consul"),
            (side(&[("a", "1", 4)]), "key a has other indexes", "key a has other indexes"),
            (side(&[("a", "1", 5), ("b", "1", 6)]), "key b is missing", "key b is missing"),
        ] {
            let result = |strictness| differences(&consul, &imported, 10, strictness).concat();
            assert_eq!([result(Strictness::Rehearsal), result(Strictness::Fenced)], [rehearsed, fenced]);
        }
    }
}
