//! `lictor config`: config entries.

use clap::{Args, Subcommand};
use lictor_client::encode_path;
use lictor_types::policy::{Header, Listed};
use serde_json::Value;

use super::service_names::ServiceNames;
use crate::api::{Api, ApiFlags};
use crate::input::{self, text_field};
use crate::output::{Failure, Output};

/// Names the Kubernetes resource that an entry comes from.
const OWNER_META: &str = "lictor.dev/owner";

/// Subcommands of `lictor config`.
#[derive(Subcommand)]
pub(crate) enum ConfigCommand {
    /// Delete a config entry
    Delete(DeleteFlags),
    /// List the config entries of a kind
    List(ListFlags),
    /// Read a config entry
    Read(ReadFlags),
    /// Create or update a config entry
    Write(WriteFlags),
}

/// Flags of `lictor config delete`.
#[derive(Args, Default)]
pub(crate) struct DeleteFlags {
    /// Kind of the entry, for example service-intentions.
    #[arg(long, default_value = "")]
    kind: String,
    /// Name of the entry.
    #[arg(long, default_value = "")]
    name: String,
    /// HCL or JSON file with the entry to delete, or `-` for stdin. Replaces -kind and -name.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["kind", "name"])]
    filename: Option<String>,
    /// Check-and-set: delete only if the entry is still at -modify-index.
    #[arg(long)]
    cas: bool,
    /// Expected ModifyIndex for -cas.
    #[arg(long, value_name = "INDEX", default_value_t = 0)]
    modify_index: u64,
    #[command(flatten)]
    api: ApiFlags,
}

/// Flags of `lictor config list`.
#[derive(Args, Default)]
pub(crate) struct ListFlags {
    /// Kind of the entries, for example service-intentions.
    #[arg(long)]
    kind: String,
    /// Filter expression for the entries.
    #[arg(long, default_value = "")]
    filter: String,
    #[command(flatten)]
    api: ApiFlags,
}

/// Flags of `lictor config read`.
#[derive(Args)]
pub(crate) struct ReadFlags {
    /// Kind of the entry, for example service-intentions.
    #[arg(long)]
    kind: String,
    /// Name of the entry.
    #[arg(long)]
    name: String,
    #[command(flatten)]
    api: ApiFlags,
}

/// Flags of `lictor config write`.
#[derive(Args, Default)]
pub(crate) struct WriteFlags {
    /// HCL or JSON file with the entry, or `-` for stdin.
    #[arg(value_name = "FILE")]
    source: String,
    /// Check-and-set: write only if the entry is still at -modify-index. Index 0 means that it must not exist.
    #[arg(long)]
    cas: bool,
    /// Expected ModifyIndex for -cas.
    #[arg(long, value_name = "INDEX", default_value_t = 0)]
    modify_index: u64,
    #[command(flatten)]
    api: ApiFlags,
}

pub(super) async fn run(command: ConfigCommand) -> Result<Output, Failure> {
    match command {
        ConfigCommand::Delete(flags) => delete(&Api::connect(&flags.api)?, &flags).await,
        ConfigCommand::List(flags) => list(&Api::connect(&flags.api)?, &flags).await,
        ConfigCommand::Read(flags) => read(&Api::connect(&flags.api)?, &flags.kind, &flags.name).await,
        ConfigCommand::Write(flags) => write(&Api::connect(&flags.api)?, &flags).await,
    }
}

/// Returns the entry's name. `proxy-defaults` and `mesh` are singletons and may omit it.
fn name_of(entry: &Value) -> &str {
    match (text_field(entry, "Name"), text_field(entry, "Kind")) {
        ("", "proxy-defaults") => "global",
        ("", "mesh") => "mesh",
        (name, _) => name,
    }
}

fn path_of(kind: &str, name: &str) -> String {
    format!("/v1/config/{}/{}", encode_path(kind), encode_path(name))
}

/// The warning for a change of an entry that the operator manages, and restores.
pub(super) async fn owner_warning(api: &Api, kind: &str, name: &str) -> Option<String> {
    // If the entry cannot be read, the change reports the cause.
    let entry: Listed<Header> = api.find(&path_of(kind, name), &[]).await.ok()??;
    let owner = entry.meta.get(OWNER_META)?;

    Some(format!(
        "the operator manages {kind}/{name} for {owner}, and undoes this change within seconds; change that resource instead"
    ))
}

fn is_of_service(kind: &str) -> bool {
    kind.starts_with("service-")
}

/// The mesh name that a dotted `name` stands for, if no entry is stored under `name` itself.
async fn other_spelling(api: &Api, kind: &str, name: &str) -> Option<String> {
    let may_differ = is_of_service(kind) && name.contains('.');
    if !may_differ || !matches!(api.find::<Value>(&path_of(kind, name), &[]).await, Ok(None)) {
        return None;
    }

    Some(ServiceNames::lookup(api, name).await).filter(|mesh_name| mesh_name != name)
}

/// Warns of the services in a written `entry` that are spelt so that they match no call.
async fn check_names(api: &Api, entry: &Value, output: Output) -> Output {
    if !is_of_service(text_field(entry, "Kind")) {
        return output;
    }

    let mut names = ServiceNames::read(api).await;
    names.check(name_of(entry));
    let sources = ["Sources", "sources"].into_iter().filter_map(|key| entry[key].as_array()).flatten();
    for source in sources.filter(|source| text_field(source, "Peer").is_empty()) {
        names.check(text_field(source, "Name"));
    }
    names.report(output)
}

async fn read(api: &Api, kind: &str, name: &str) -> Result<Output, Failure> {
    let mesh_name = other_spelling(api, kind, name).await;
    let warning =
        mesh_name.as_ref().map(|mesh_name| format!("no entry is named {name}, so this is {kind}/{mesh_name}"));
    let name = mesh_name.as_deref().unwrap_or(name);

    let failed = Failure::because(format!("Error reading config entry {kind}/{name}"));
    let entry: Value = api.get(&path_of(kind, name), &[]).await.map_err(failed)?;
    Ok(Output::json(&entry, 4)?.with_warnings(warning))
}

async fn list(api: &Api, flags: &ListFlags) -> Result<Output, Failure> {
    let kind = &flags.kind;
    let failed = Failure::because(format!("Error listing config entries for kind {kind:?}"));
    let query = [("filter", flags.filter.as_str())];
    let query = if flags.filter.is_empty() { &[] } else { &query[..] };
    let entries: Vec<Value> = api.get(&format!("/v1/config/{}", encode_path(kind)), query).await.map_err(failed)?;
    Ok(Output::lines(entries.iter().map(name_of)))
}

async fn write(api: &Api, flags: &WriteFlags) -> Result<Output, Failure> {
    let entry = input::structured(&flags.source).map_err(Failure::because("Failed to load data"))?;
    let (kind, name) = (text_field(&entry, "Kind"), name_of(&entry));
    if kind.is_empty() {
        return Err(Failure::new(
            "Failed to decode config entry input: Payload does not contain a kind/Kind key at the top level",
        ));
    }
    let index = flags.modify_index.to_string();
    let query = [("cas", index.as_str())];
    let query = if flags.cas { &query[..] } else { &[] };
    let undone = owner_warning(api, kind, name).await;
    let failed = Failure::because(format!("Error writing config entry {kind}/{name}"));
    let written: bool = api.client().put_json("/v1/config", query, &entry).await.map_err(failed)?;
    if !written {
        return Err(Failure::new(format!("Config entry not updated: {kind}/{name}")));
    }

    let output = Output::line(format!("Config entry written: {kind}/{name}")).with_warnings(undone);
    Ok(check_names(api, &entry, output).await.with_warnings(lictor_server::unread_kind_warning(kind)))
}

async fn delete(api: &Api, flags: &DeleteFlags) -> Result<Output, Failure> {
    let entry = flags.filename.as_deref().map(input::structured).transpose();
    let (kind, name) = match &entry.map_err(Failure::because("Failed to load data"))? {
        Some(entry) => (text_field(entry, "Kind").to_owned(), name_of(entry).to_owned()),
        None => (flags.kind.clone(), flags.name.clone()),
    };
    if kind.is_empty() || name.is_empty() {
        return Err(Failure::new("Must specify the -kind and -name of the entry, or a -filename that holds them"));
    }
    // A write takes the name as it is, so a delete must not remove another entry.
    if flags.filename.is_none()
        && let Some(mesh_name) = other_spelling(api, &kind, &name).await
    {
        return Err(Failure::new(format!(
            "Config entry not deleted: no entry is named {kind}/{name}. For that of the mesh service, use -name {mesh_name}"
        )));
    }

    let index = flags.modify_index.to_string();
    let query = [("cas", index.as_str())];
    let query = if flags.cas { &query[..] } else { &[] };
    let undone = owner_warning(api, &kind, &name).await;
    let failed = Failure::because(format!("Error deleting config entry {kind}/{name}"));
    let reply = api.client().delete(&path_of(&kind, &name), query).await.map_err(failed)?;
    if flags.cas && reply.trim_ascii() != b"true" {
        return Err(Failure::new(format!("Config entry not deleted: {kind}/{name}")));
    }
    Ok(Output::line(format!("Config entry deleted: {kind}/{name}")).with_warnings(undone))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::fake::Fake;

    fn text(output: Output) -> String {
        String::from_utf8(output.bytes).unwrap()
    }

    fn of_kind(kind: &str, filter: &str) -> ListFlags {
        ListFlags { kind: kind.into(), filter: filter.into(), ..ListFlags::default() }
    }

    #[tokio::test]
    async fn singleton_entry_name_is_implied() {
        let fake = Fake::responding(&[
            ("PUT /v1/config", 200, "true"),
            ("GET /v1/config/mesh", 200, r#"[{"Kind":"mesh","TransparentProxy":{}}]"#),
        ])
        .await;
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("mesh.hcl");
        std::fs::write(&file, "Kind = \"mesh\"\n").unwrap();
        let flags = WriteFlags { source: file.to_str().unwrap().into(), ..WriteFlags::default() };
        assert_eq!(text(write(&fake.api(), &flags).await.unwrap()), "Config entry written: mesh/mesh\n");
        assert_eq!(text(list(&fake.api(), &of_kind("mesh", "")).await.unwrap()), "mesh\n");
    }

    #[tokio::test]
    async fn dotted_name_reads_the_mesh_service_and_is_a_warning_in_a_file() {
        let fake = Fake::responding(&[
            ("GET /v1/catalog/services", 200, r#"{"shop_db":[],"shop_web":[]}"#),
            ("GET /v1/config/service-intentions/shop_db", 200, "{}"),
            ("PUT /v1/config", 200, "true"),
        ])
        .await;
        let warning = read(&fake.api(), "service-intentions", "db.shop").await.unwrap().remark;
        assert!(warning.contains("this is service-intentions/shop_db"), "{warning}");

        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("db.json");
        std::fs::write(&file, r#"{"Kind":"service-intentions","Name":"db.shop","Sources":[{"Name":"web"}]}"#).unwrap();
        let flags = WriteFlags { source: file.to_str().unwrap().into(), ..WriteFlags::default() };
        let warnings = write(&fake.api(), &flags).await.unwrap().remark;
        assert!(warnings.contains("mean shop_db?") && warnings.contains("mean shop_web?"), "{warnings}");
    }

    #[tokio::test]
    async fn dotted_name_deletes_no_other_entry() {
        let fake = Fake::responding(&[
            ("GET /v1/catalog/services", 200, r#"{"shop_db":[]}"#),
            ("DELETE /v1/config/service-intentions/shop_db", 200, "{}"),
        ])
        .await;

        let flags = DeleteFlags { kind: "service-intentions".into(), name: "db.shop".into(), ..DeleteFlags::default() };
        let error = delete(&fake.api(), &flags).await.unwrap_err().to_string();
        assert!(error.contains("use -name shop_db"), "{error}");
        assert!(!fake.requests().iter().any(|request| request.starts_with("DELETE")));
    }

    #[tokio::test]
    async fn entry_is_written_read_listed_and_deleted() {
        let fake = Fake::responding(&[
            ("PUT /v1/config", 200, "true"),
            ("PUT /v1/config?cas=4", 200, "false"),
            ("GET /v1/config/service-intentions/api", 200, r#"{"Kind":"service-intentions","Name":"api"}"#),
            ("GET /v1/config/service-intentions", 200, r#"[{"Name":"api"},{"Name":"web"}]"#),
            ("GET /v1/config/service-defaults?filter=Protocol%20%3D%3D%20tcp", 200, r#"[{"Name":"db"}]"#),
            ("DELETE /v1/config/service-intentions/api", 200, "{}"),
            ("DELETE /v1/config/service-intentions/api?cas=4", 200, "false"),
        ])
        .await;
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("api.hcl");
        std::fs::write(&file, "Kind = \"service-intentions\"\nName = \"api\"\n").unwrap();
        let mut flags = WriteFlags { source: file.to_str().unwrap().into(), ..WriteFlags::default() };
        let written = text(write(&fake.api(), &flags).await.unwrap());
        assert_eq!(written, "Config entry written: service-intentions/api\n");
        (flags.cas, flags.modify_index) = (true, 4);
        let late = write(&fake.api(), &flags).await.unwrap_err().to_string();
        assert_eq!(late, "Config entry not updated: service-intentions/api");

        let shown = text(read(&fake.api(), "service-intentions", "api").await.unwrap());
        assert_eq!(shown, "{\n    \"Kind\": \"service-intentions\",\n    \"Name\": \"api\"\n}\n");
        assert_eq!(text(list(&fake.api(), &of_kind("service-intentions", "")).await.unwrap()), "api\nweb\n");
        let chosen = list(&fake.api(), &of_kind("service-defaults", "Protocol == tcp")).await.unwrap();
        assert_eq!(text(chosen), "db\n");

        let mut flags = DeleteFlags { kind: "service-intentions".into(), name: "api".into(), ..DeleteFlags::default() };
        let removed = text(delete(&fake.api(), &flags).await.unwrap());
        assert_eq!(removed, "Config entry deleted: service-intentions/api\n");
        (flags.cas, flags.modify_index) = (true, 4);
        let late = delete(&fake.api(), &flags).await.unwrap_err().to_string();
        assert_eq!(late, "Config entry not deleted: service-intentions/api");
        let of_file = DeleteFlags { filename: Some(file.to_str().unwrap().into()), ..DeleteFlags::default() };
        let removed = text(delete(&fake.api(), &of_file).await.unwrap());
        assert_eq!(removed, "Config entry deleted: service-intentions/api\n");
        assert!(delete(&fake.api(), &DeleteFlags::default()).await.is_err());
    }
}
