//! `lictor kv`: the key/value store.

mod chunked_array;
mod listing;
mod transfer;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use clap::{Args, Subcommand};
use lictor_client::encode_path;
use lictor_types::KvEntry;

use super::{Format, ViewFlags};
use crate::api::{Api, ApiFlags};
use crate::input;
use crate::output::{Failure, Output};
use crate::table::{DETAIL_GAP, columns};
use crate::terminal;

/// Subcommands of `lictor kv`.
#[derive(Subcommand)]
pub(crate) enum KvCommand {
    /// Read a key, or all keys under a prefix
    Get(GetFlags),
    /// Create or update a key
    Put(PutFlags),
    /// Delete a key, or all keys under a prefix
    Delete(DeleteFlags),
    /// Export a tree as JSON
    Export(transfer::ExportFlags),
    /// Import a tree from the JSON that export writes
    Import(transfer::ImportFlags),
}

/// Flags of `lictor kv get`.
#[derive(Args, Default)]
pub(crate) struct GetFlags {
    /// Key or prefix. With -recurse or -keys, defaults to the root.
    #[arg(value_name = "KEY_OR_PREFIX", default_value = "")]
    key: String,
    /// Read all entries under the prefix.
    #[arg(long)]
    recurse: bool,
    /// List only the keys under the prefix, without values.
    #[arg(long)]
    keys: bool,
    /// Also show flags, indexes and session.
    #[arg(long)]
    detailed: bool,
    /// Base64-encode the value.
    #[arg(long)]
    base64: bool,
    /// Print only the value, without a trailing newline.
    #[arg(long, conflicts_with_all = ["recurse", "keys", "detailed", "base64"])]
    raw: bool,
    /// With -keys, list keys only up to this separator. Ignored with -recurse.
    #[arg(long, default_value = "/")]
    separator: String,
    #[command(flatten)]
    view: ViewFlags,
}

/// Flags of `lictor kv put`.
#[derive(Args, Default)]
pub(crate) struct PutFlags {
    /// Key to write.
    key: String,
    /// Value to write, `@FILE` to read a file, or `-` for stdin. Defaults to empty.
    #[arg(allow_hyphen_values = true)]
    data: Option<String>,
    /// Check-and-set: write only if the key is still at -modify-index.
    #[arg(long)]
    cas: bool,
    /// Expected ModifyIndex for -cas. 0 means that the key must not exist.
    #[arg(long, value_name = "INDEX", default_value_t = 0)]
    modify_index: u64,
    /// Acquire a lock on the key. Requires -session.
    #[arg(long, requires = "session", conflicts_with_all = ["release", "cas"])]
    acquire: bool,
    /// Release the lock on the key. Requires -session.
    #[arg(long, requires = "session", conflicts_with = "cas")]
    release: bool,
    /// Session ID for -acquire and -release.
    #[arg(long, value_name = "ID")]
    session: Option<String>,
    /// Opaque unsigned integer to store with the key.
    #[arg(long, value_name = "NUMBER", default_value_t = 0)]
    flags: u64,
    /// Decode the value from base64.
    #[arg(long)]
    base64: bool,
    #[command(flatten)]
    api: ApiFlags,
}

/// Flags of `lictor kv delete`.
#[derive(Args, Default)]
pub(crate) struct DeleteFlags {
    /// Key or prefix.
    #[arg(value_name = "KEY_OR_PREFIX", default_value = "")]
    key: String,
    /// Delete all keys under the prefix.
    #[arg(long)]
    recurse: bool,
    /// Check-and-set: delete only if the key is still at -modify-index.
    #[arg(long)]
    cas: bool,
    /// Expected ModifyIndex for -cas.
    #[arg(long, value_name = "INDEX", default_value_t = 0)]
    modify_index: u64,
    /// Count the matching keys without deleting them.
    #[arg(long, conflicts_with = "cas")]
    dry_run: bool,
    #[command(flatten)]
    api: ApiFlags,
}

pub(super) async fn run(command: KvCommand) -> Result<Output, Failure> {
    match command {
        KvCommand::Get(flags) => get(&Api::connect(&flags.view.api)?, &flags).await,
        KvCommand::Put(flags) => put(&Api::connect(&flags.api)?, &flags).await,
        KvCommand::Delete(flags) => delete(&Api::connect(&flags.api)?, &flags).await,
        KvCommand::Export(flags) => transfer::export(&flags).await,
        KvCommand::Import(flags) => transfer::import(&flags).await,
    }
}

/// Strips the leading slash that users often type. Stored keys have none.
fn without_slash(key: &str) -> &str {
    key.strip_prefix('/').unwrap_or(key)
}

fn path_of(key: &str) -> String {
    format!("/v1/kv/{}", encode_path(key))
}

async fn get(api: &Api, flags: &GetFlags) -> Result<Output, Failure> {
    let key = without_slash(&flags.key);
    if key.is_empty() && !flags.recurse && !flags.keys {
        return Err(Failure::new("Error! Missing KEY argument"));
    }
    let failed = || Failure::because("Error querying Consul agent");
    if flags.keys && !(flags.recurse && flags.detailed) {
        let mut query = vec![("keys", "")];
        if !flags.recurse {
            query.push(("separator", flags.separator.as_str()));
        }
        let keys: Option<Vec<String>> = api.find(&path_of(key), &query).await.map_err(failed())?;
        if flags.view.format == Format::Json {
            return Output::json(&keys.unwrap_or_default(), 2);
        }
        return Ok(Output::lines(keys.iter().flatten().map(|key| terminal::field(key))));
    }
    if flags.recurse {
        let collect = |entries: &mut Vec<KvEntry>, entry| {
            entries.push(entry);
            Ok(())
        };
        let mut entries = listing::for_each_entry(api, &path_of(key), Vec::new(), collect).await?;
        if flags.keys {
            entries.iter_mut().for_each(|entry| entry.value.clear());
        }
        return if flags.view.format == Format::Json { Output::json(&entries, 2) } else { Ok(tree(&entries, flags)) };
    }
    let entries: Option<Vec<KvEntry>> = api.find(&path_of(key), &[]).await.map_err(failed())?;
    let Some(entry) = entries.unwrap_or_default().pop() else {
        return Err(Failure::new(format!("Error! No key exists at: {key}")));
    };
    if flags.view.format == Format::Json {
        return Output::json(&entry, 2);
    }
    let mut output = Output::default();
    if flags.raw {
        output.bytes = entry.value;
    } else if flags.detailed {
        details(&mut output, &entry, flags);
    } else {
        output.push_value("", &shown(&entry, flags.base64));
    }
    Ok(output)
}

fn tree(entries: &[KvEntry], flags: &GetFlags) -> Output {
    let mut output = Output::default();
    for (position, entry) in entries.iter().enumerate() {
        if flags.detailed {
            if position > 0 {
                output.push_line(b"");
            }
            details(&mut output, entry, flags);
        } else {
            output.push_value(&format!("{}:", terminal::field(&entry.key)), &shown(entry, flags.base64));
        }
    }
    output
}

fn shown(entry: &KvEntry, base64: bool) -> Vec<u8> {
    if base64 { STANDARD.encode(&entry.value).into_bytes() } else { entry.value.clone() }
}

fn details(output: &mut Output, entry: &KvEntry, flags: &GetFlags) {
    let session = entry.session.clone().unwrap_or_else(|| "-".into());
    let rows = [
        ("CreateIndex", entry.create_index.0.to_string()),
        ("Flags", entry.flags.to_string()),
        ("Key", entry.key.clone()),
        ("LockIndex", entry.lock_index.to_string()),
        ("ModifyIndex", entry.modify_index.0.to_string()),
        ("Session", session),
    ];
    for line in columns(&rows.map(|(name, value)| [name.to_owned(), value]), DETAIL_GAP) {
        output.push_line(line.as_bytes());
    }
    if flags.keys {
        return;
    }
    // The value may be binary, so it is printed outside the table, aligned to the widest label, "ModifyIndex".
    let name = format!("{:width$}", "Value", width = "ModifyIndex".len() + DETAIL_GAP);
    output.push_value(&name, &shown(entry, flags.base64));
}

async fn put(api: &Api, flags: &PutFlags) -> Result<Output, Failure> {
    let key = without_slash(&flags.key);
    if key.is_empty() {
        return Err(Failure::new("Error! Missing KEY argument"));
    }
    let data = flags.data.as_deref().unwrap_or_default();
    let mut value = input::given(data).map_err(|error| Failure::new(format!("Error! {error}")))?;
    if flags.base64 {
        value = input::text("the data", &value)?.into_bytes();
        value.retain(|byte| !byte.is_ascii_whitespace());
        value = STANDARD.decode(&value).map_err(Failure::because("Error! Cannot base 64 decode data"))?;
    }
    let (index, number) = (flags.modify_index.to_string(), flags.flags.to_string());
    let mut query = Vec::new();
    if flags.cas {
        query.push(("cas", index.as_str()));
    }
    if flags.flags != 0 {
        query.push(("flags", number.as_str()));
    }
    let session = flags.session.as_deref().unwrap_or_default();
    for (name, _) in [("acquire", flags.acquire), ("release", flags.release)].iter().filter(|it| it.1) {
        query.push((*name, session));
    }
    let failed = format!("Error! Did not write to {key}");
    let reply = api.client().put_bytes(&path_of(key), &query, Bytes::from(value)).await.map_err(|error| {
        if flags.cas { Failure::because(&failed)(error) } else { Failure::because("Error! Failed writing data")(error) }
    })?;
    if reply.trim_ascii() == b"true" {
        Ok(Output::line(match (flags.acquire, flags.release) {
            (true, _) => format!("Success! Lock acquired on: {key}"),
            (_, true) => format!("Success! Lock released on: {key}"),
            _ => format!("Success! Data written to: {key}"),
        }))
    } else if flags.acquire {
        Err(Failure::new("Error! Did not acquire lock"))
    } else if flags.release {
        Err(Failure::new("Error! Did not release lock"))
    } else if flags.cas && flags.modify_index == 0 {
        Err(Failure::new(format!("{failed}: CAS performed with index=0 and key already exists.")))
    } else {
        Err(Failure::new(format!("{failed}: CAS failed")))
    }
}

async fn delete(api: &Api, flags: &DeleteFlags) -> Result<Output, Failure> {
    let key = without_slash(&flags.key);
    if key.is_empty() && !flags.recurse {
        return Err(Failure::new("Error! Missing KEY argument"));
    }
    if flags.cas && flags.modify_index == 0 {
        return Err(Failure::new(
            "Cannot delete a key that does not exist. Provide a -modify-index greater than than 0.",
        ));
    }
    if flags.modify_index != 0 && !flags.cas {
        return Err(Failure::new("Cannot specify -modify-index without -cas!"));
    }
    if flags.recurse && flags.cas {
        return Err(Failure::new("Cannot specify both -cas and -recurse!"));
    }
    // The count is approximate: keys written between the count and the delete are deleted too.
    let counted = if flags.recurse || flags.dry_run { Some(count(api, key, flags.recurse).await) } else { None };
    let mut remark = String::new();
    match counted {
        Some(Ok(count)) if flags.dry_run => return Ok(Output::line(format!("Would delete {}", keys(count)))),
        Some(Err(failure)) if flags.dry_run => return Err(failure),
        Some(Ok(count)) => remark = format!("{} matched this prefix\n", keys(count)),
        // A token with write but no read permission can still delete.
        Some(Err(failure)) => remark = format!("Could not count the keys under this prefix: {failure}\n"),
        None => {}
    }
    let index = flags.modify_index.to_string();
    let mut query = Vec::new();
    if flags.cas {
        query.push(("cas", index.as_str()));
    }
    if flags.recurse {
        query.push(("recurse", ""));
    }
    let what = if flags.recurse { "prefix" } else { "key" };
    let failed = format!("Error! Did not delete {what} {key}");
    let reply = api.client().delete(&path_of(key), &query).await.map_err(Failure::because(&failed))?;
    if reply.trim_ascii() != b"true" {
        return Err(Failure::new(format!("{failed}: CAS failed")));
    }
    let line = if flags.recurse {
        format!("Success! Deleted keys with prefix: {key}")
    } else {
        format!("Success! Deleted key: {key}")
    };
    Ok(Output { remark, ..Output::line(line) })
}

fn keys(count: usize) -> String {
    if count == 1 { "1 key".to_owned() } else { format!("{count} keys") }
}

/// Counts the keys under a prefix, or with exactly this name.
async fn count(api: &Api, key: &str, recurse: bool) -> Result<usize, Failure> {
    let found: Option<Vec<String>> =
        api.find(&path_of(key), &[("keys", "")]).await.map_err(Failure::because("Error! Cannot count the keys"))?;
    Ok(found.into_iter().flatten().filter(|found| recurse || found == key).count())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::fake::Fake;

    const ENTRY: &str = r#"[{"LockIndex":0,"Key":"a","Flags":7,"Value":"YjpjCg==","CreateIndex":3,"ModifyIndex":14}]"#;

    fn text(output: Output) -> String {
        String::from_utf8(output.bytes).unwrap()
    }

    #[tokio::test]
    async fn value_is_printed_in_each_format() {
        let fake = Fake::responding(&[("GET /v1/kv/a", 200, ENTRY)]).await;
        let flags = |change: fn(&mut GetFlags)| {
            let mut flags = GetFlags { key: "/a".into(), ..GetFlags::default() };
            change(&mut flags);
            flags
        };
        for (flags, shown) in [
            (flags(|_| {}), "b:c\n\n"),
            (flags(|it| it.raw = true), "b:c\n"),
            (flags(|it| it.base64 = true), "YjpjCg==\n"),
            (
                flags(|it| (it.detailed, it.base64) = (true, true)),
                "CreateIndex      3\nFlags            7\nKey              a\nLockIndex        0\nModifyIndex      14\n\
                 Session          -\nValue            YjpjCg==\n",
            ),
        ] {
            assert_eq!(text(get(&fake.api(), &flags).await.unwrap()), shown);
        }
    }

    #[tokio::test]
    async fn keys_stop_at_separator_unless_recursive() {
        let fake = Fake::responding(&[
            ("GET /v1/kv/a?keys&separator=%2F", 200, r#"["a","a/"]"#),
            ("GET /v1/kv/a?keys", 200, r#"["a","a/b/c"]"#),
            ("GET /v1/kv/a?recurse", 200, ENTRY),
        ])
        .await;
        let flags = |recurse, detailed, format| GetFlags {
            key: "a".into(),
            keys: true,
            recurse,
            detailed,
            separator: "/".into(),
            view: ViewFlags { format, ..ViewFlags::default() },
            ..GetFlags::default()
        };
        for (flags, shown) in [
            (flags(false, false, Format::Pretty), "a\na/\n"),
            (flags(false, true, Format::Pretty), "a\na/\n"),
            (flags(true, false, Format::Pretty), "a\na/b/c\n"),
            (
                flags(true, true, Format::Pretty),
                "CreateIndex      3\nFlags            7\nKey              a\nLockIndex        0\nModifyIndex      14\n\
                 Session          -\n",
            ),
        ] {
            assert_eq!(text(get(&fake.api(), &flags).await.unwrap()), shown);
        }
        let json = text(get(&fake.api(), &flags(true, true, Format::Json)).await.unwrap());
        assert!(json.contains("\"Value\": null"), "{json}");
    }

    #[tokio::test]
    async fn missing_key_is_an_error_and_missing_prefix_is_empty() {
        let fake = Fake::responding(&[]).await;
        let one = GetFlags { key: "no".into(), ..GetFlags::default() };
        assert_eq!(get(&fake.api(), &one).await.unwrap_err().to_string(), "Error! No key exists at: no");
        let under = GetFlags { key: "no".into(), recurse: true, ..GetFlags::default() };
        assert_eq!(get(&fake.api(), &under).await.unwrap(), Output::default());
        assert_eq!(
            get(&fake.api(), &GetFlags::default()).await.unwrap_err().to_string(),
            "Error! Missing KEY argument"
        );
    }

    #[tokio::test]
    async fn put_reports_success_or_cas_failure() {
        let fake = Fake::responding(&[
            ("PUT /v1/kv/a/b%20c?flags=7", 200, "true"),
            ("PUT /v1/kv/new?cas=0", 200, "true"),
            ("PUT /v1/kv/a?cas=0", 200, "false"),
            ("PUT /v1/kv/a?cas=3", 200, "false"),
        ])
        .await;
        let set = PutFlags { key: "/a/b c".into(), data: Some("-5".into()), flags: 7, ..PutFlags::default() };
        assert_eq!(text(put(&fake.api(), &set).await.unwrap()), "Success! Data written to: a/b c\n");
        assert_eq!(fake.last_body(), "-5");
        let mut cas = PutFlags { key: "new".into(), cas: true, ..PutFlags::default() };
        assert_eq!(text(put(&fake.api(), &cas).await.unwrap()), "Success! Data written to: new\n");
        cas.key = "a".into();
        assert_eq!(
            put(&fake.api(), &cas).await.unwrap_err().to_string(),
            "Error! Did not write to a: CAS performed with index=0 and key already exists."
        );
        cas.modify_index = 3;
        assert_eq!(put(&fake.api(), &cas).await.unwrap_err().to_string(), "Error! Did not write to a: CAS failed");
        let unread = PutFlags { key: "a".into(), data: Some("@/nowhere".into()), ..PutFlags::default() };
        let unread = put(&fake.api(), &unread).await.unwrap_err().to_string();
        assert!(unread.starts_with("Error! Failed to read file: /nowhere: "), "{unread}");
    }

    #[tokio::test]
    async fn api_error_includes_status_and_omits_token() {
        let fake = Fake::responding(&[("DELETE /v1/kv/a", 403, "Permission denied")]).await;
        let flags = DeleteFlags { key: "a".into(), ..DeleteFlags::default() };
        assert_eq!(
            delete(&fake.api(), &flags).await.unwrap_err().to_string(),
            "Error! Did not delete key a: Unexpected response code: 403 (Permission denied)"
        );
    }

    #[tokio::test]
    async fn recursive_delete_reports_count_and_dry_run_deletes_nothing() {
        let fake = Fake::responding(&[
            ("GET /v1/kv/a?keys", 200, r#"["a","a/b","ab"]"#),
            ("DELETE /v1/kv/a?recurse", 200, "true"),
            ("DELETE /v1/kv/b?recurse", 200, "true"),
            ("GET /v1/kv/c?keys", 403, "Permission denied"),
            ("DELETE /v1/kv/c?recurse", 200, "true"),
        ])
        .await;
        let api = fake.api();
        let flags =
            |key: &str, recurse, dry_run| DeleteFlags { key: key.into(), recurse, dry_run, ..DeleteFlags::default() };
        let deleted = delete(&api, &flags("a", true, false)).await.unwrap();
        assert_eq!(deleted.remark, "3 keys matched this prefix\n");
        assert_eq!(text(deleted), "Success! Deleted keys with prefix: a\n");
        assert_eq!(delete(&api, &flags("b", true, false)).await.unwrap().remark, "0 keys matched this prefix\n");
        let unseen = delete(&api, &flags("c", true, false)).await.unwrap();
        assert!(unseen.remark.contains("Permission denied"), "{}", unseen.remark);
        assert_eq!(text(delete(&api, &flags("a", true, true)).await.unwrap()), "Would delete 3 keys\n");
        // The fake has no response for deleting this key, so a real delete would fail.
        assert_eq!(text(delete(&api, &flags("a", false, true)).await.unwrap()), "Would delete 1 key\n");
        assert!(delete(&api, &flags("c", true, true)).await.unwrap_err().to_string().contains("Permission denied"));
    }
}
