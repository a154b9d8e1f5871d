//! `lictor kv export` and `import`, in Consul's JSON format.

use std::io::{self, BufWriter, Write};

use bytes::Bytes;
use clap::Args;
use lictor_types::json::{base64_or_null, null_is_default};
use serde::{Deserialize, Serialize};

use super::listing::for_each_entry;
use super::{path_of, without_slash};
use crate::api::{Api, ApiFlags};
use crate::input;
use crate::output::{Failure, Output};

/// Flags of `lictor kv export`.
#[derive(Args, Default)]
pub(crate) struct ExportFlags {
    /// Prefix to export. Defaults to all keys.
    #[arg(default_value = "")]
    prefix: String,
    #[command(flatten)]
    api: ApiFlags,
}

/// Flags of `lictor kv import`.
#[derive(Args, Default)]
pub(crate) struct ImportFlags {
    /// JSON in the format of `kv export`, `@FILE` to read a file, or `-` for stdin.
    data: String,
    /// Prefix to prepend to every imported key.
    #[arg(long, default_value = "")]
    prefix: String,
    #[command(flatten)]
    api: ApiFlags,
}

/// An entry of an export, as an import reads it.
#[derive(Deserialize)]
struct Exported {
    key: String,
    #[serde(default)]
    flags: u64,
    #[serde(default, deserialize_with = "base64_or_null::deserialize")]
    value: Vec<u8>,
}

/// An entry on its way from the API's listing into an export. Both have the value in base64, so it is not decoded.
#[derive(Deserialize, Serialize)]
#[serde(rename_all(deserialize = "PascalCase"))]
struct Listed {
    key: String,
    flags: u64,
    /// Exports have an empty string where the API has null.
    #[serde(deserialize_with = "null_is_default")]
    value: String,
}

/// Prints the entries as they arrive, so that a store of any size fits in memory.
pub(super) async fn export(flags: &ExportFlags) -> Result<Output, Failure> {
    export_to(flags, BufWriter::new(UntilClosed(io::stdout()))).await.map(|_| Output::default())
}

/// After a failure, `out` lacks the end of the array, so no import takes it for complete.
async fn export_to<W: Write + Send + 'static>(flags: &ExportFlags, out: W) -> Result<W, Failure> {
    let api = Api::connect(&flags.api)?;
    let path = path_of(without_slash(&flags.prefix));

    let exported = for_each_entry(&api, &path, ExportWriter { out, is_empty: true }, ExportWriter::push).await?;
    exported.finish().map_err(Failure::because("Error writing the export"))
}

/// Discards the output once its reader has closed the pipe, as `head` does. That is not a failure.
struct UntilClosed<W>(W);

impl<W: Write> Write for UntilClosed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.0.write(bytes) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(bytes.len()),
            result => result,
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self.0.flush() {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            result => result,
        }
    }
}

/// Writes a JSON array entry by entry.
struct ExportWriter<W> {
    out: W,
    is_empty: bool,
}

impl<W: Write> ExportWriter<W> {
    fn push(&mut self, entry: Listed) -> io::Result<()> {
        // Indent with tabs, to match existing exports under version control.
        let array = Output::json_indented_by(&[entry], "\t").map_err(io::Error::other)?.bytes;
        let entry = array.strip_prefix(b"[").and_then(|rest| rest.strip_suffix(b"\n]\n")).unwrap_or(&array);

        self.out.write_all(if std::mem::take(&mut self.is_empty) { b"[" } else { b"," })?;
        self.out.write_all(entry)
    }

    fn finish(mut self) -> io::Result<W> {
        self.out.write_all(if self.is_empty { b"[]\n" } else { b"\n]\n" })?;
        self.out.flush()?;
        Ok(self.out)
    }
}

pub(super) async fn import(flags: &ImportFlags) -> Result<Output, Failure> {
    let data = input::given(&flags.data).map_err(|error| Failure::new(format!("Error! {error}")))?;
    const INVALID: &str = "Cannot unmarshal data";
    let entries = serde_json::from_str(&input::text(INVALID, &data)?).map_err(Failure::because(INVALID))?;
    let entries: Vec<Exported> = input::record(entries).map_err(Failure::because(INVALID))?;
    let api = Api::connect(&flags.api)?;
    let mut output = Output::default();
    for Exported { key, flags: number, value } in entries {
        let key = if flags.prefix.is_empty() {
            key
        } else {
            format!("{}/{}", without_slash(&flags.prefix).trim_end_matches('/'), without_slash(&key))
        };
        // Exports of releases up to 0.3.0 have them.
        if lictor_types::reserved_keys::folder_of(&key).is_some() {
            "Skipped Lictor's own entries under lictor/, which would replace newer ones.\n"
                .clone_into(&mut output.remark);
            continue;
        }
        let number = number.to_string();
        let reply = api.client().put_bytes(&path_of(&key), &[("flags", &number)], Bytes::from(value)).await;
        match reply.map_err(Failure::because(format!("Error! Failed writing data for key {key}")))? {
            reply if reply.trim_ascii() == b"true" => output.push_line(format!("Imported: {key}").as_bytes()),
            _ => return Err(Failure::new(format!("Error! Failed writing data for key {key}"))),
        }
    }
    Ok(output)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::fake::Fake;

    #[test]
    fn export_format_matches_consul() {
        let listing = r#"[{"Key":"a/b","Flags":7,"Value":"eA=="},{"Key":"c","Flags":0,"Value":null}]"#;
        let rows: Vec<Listed> = serde_json::from_str(listing).unwrap();
        let text = serde_json::to_string(&rows).unwrap();
        assert_eq!(text, r#"[{"key":"a/b","flags":7,"value":"eA=="},{"key":"c","flags":0,"value":""}]"#);
        let read: Vec<Exported> = serde_json::from_str(&text).unwrap();
        assert_eq!((read[0].value.as_slice(), read[1].value.as_slice()), (&b"x"[..], &b""[..]));
    }

    #[tokio::test]
    async fn export_is_one_array_and_an_incomplete_listing_is_an_error() {
        const TWO: &str = r#"[{"Key":"a","Flags":7,"Value":"eA==","LockIndex":0,"CreateIndex":1,"ModifyIndex":1},
            {"Key":"b","Flags":7,"Value":"eA==","LockIndex":0,"CreateIndex":1,"ModifyIndex":1}]"#;
        let fake = Fake::responding(&[
            ("GET /v1/kv/two?recurse", 200, TWO),
            ("GET /v1/kv/cut?recurse", 200, TWO.trim_end_matches(']')),
            ("GET /v1/kv/none?recurse", 404, ""),
        ])
        .await;
        let export =
            async |prefix: &str| export_to(&ExportFlags { prefix: prefix.into(), api: fake.flags() }, Vec::new()).await;

        let rows = ["a", "b"].map(|key| Listed { key: key.into(), flags: 7, value: "eA==".into() });
        assert_eq!(export("two").await.unwrap(), Output::json_indented_by(&rows, "\t").unwrap().bytes);
        assert_eq!(export("none").await.unwrap(), b"[]\n");
        assert!(export("cut").await.is_err());
    }

    #[tokio::test]
    async fn import_reports_each_key_and_stops_at_first_failure() {
        let fake = Fake::responding(&[("PUT /v1/kv/p/a?flags=7", 200, "true")]).await;
        let flags = |data: &str| ImportFlags { data: data.into(), prefix: "p/".into(), api: fake.flags() };
        let done = import(&flags(r#"[{"key":"a","flags":7,"value":"eA=="}]"#)).await.unwrap();
        assert_eq!((done.bytes, fake.last_body()), (b"Imported: p/a\n".to_vec(), "x".to_owned()));
        let failed = import(&flags(r#"[{"key":"b","flags":0,"value":""}]"#)).await.unwrap_err();
        assert!(failed.to_string().starts_with("Error! Failed writing data for key p/b"), "{failed}");
        assert!(import(&flags("x")).await.unwrap_err().to_string().starts_with("Cannot unmarshal data"));
    }

    #[tokio::test]
    async fn import_skips_the_tables_in_an_old_export() {
        let fake = Fake::responding(&[("PUT /v1/kv/z?flags=0", 200, "true")]).await;
        let data =
            r#"[{"key":"lictor/routes/gateway/a/header","flags":0,"value":""},{"key":"z","flags":0,"value":""}]"#;
        let done = import(&ImportFlags { data: data.into(), prefix: String::new(), api: fake.flags() }).await.unwrap();
        assert_eq!(done.bytes, b"Imported: z\n");
        assert!(done.remark.starts_with("Skipped"));
    }

    #[tokio::test]
    async fn import_reads_api_responses_and_wrapped_base64() {
        let fake = Fake::responding(&[("PUT /v1/kv/a?flags=0", 200, "true")]).await;
        let data = "\u{feff}[{\"LockIndex\": 0, \"Key\": \"a\", \"Flags\": null, \"Value\": \"eHl6\\r\\neHl6\\n\"}]";
        let done = import(&ImportFlags { data: data.into(), prefix: String::new(), api: fake.flags() }).await.unwrap();
        assert_eq!((done.bytes, fake.last_body()), (b"Imported: a\n".to_vec(), "xyzxyz".to_owned()));
    }
}
