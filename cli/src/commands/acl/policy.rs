//! `lictor acl policy` and `lictor acl templated-policy`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use lictor_client::encode_path;
use lictor_types::acl::Policy;
use serde::Deserialize;
use serde_json::Value;

use super::{DeleteFlags, ReadFlags, ShowFlags, Table, WhichFlags, templated, text_of};
use crate::api::Api;
use crate::commands::Format;
use crate::output::{Failure, Output};

/// API paths and formatter of policies.
pub(super) const TABLE: Table =
    Table { noun: "policy", one: "/v1/acl/policy", all: "/v1/acl/policies", width: WIDTH, lines };
const WIDTH: usize = 14;

/// Subcommands of `lictor acl policy`.
#[derive(Subcommand)]
pub(crate) enum PolicyCommand {
    /// Create a policy
    Create(CreateFlags),
    /// List policies
    List(super::ShowFlags),
    /// Read a policy
    Read(ReadFlags),
    /// Update the given fields of a policy
    Update(UpdateFlags),
    /// Delete a policy and revoke it from all tokens and roles
    Delete(DeleteFlags),
}

/// Fields of a policy.
#[derive(Args, Default)]
pub(crate) struct WriteFlags {
    /// Description of the policy.
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Policy rules. Use `@FILE` to read a file, or `-` for stdin.
    #[arg(long, value_name = "RULES")]
    rules: Option<String>,
    /// Datacenter in which the policy is valid. Defaults to all. May be specified multiple times.
    #[arg(long = "valid-datacenter", value_name = "NAME")]
    datacenters: Vec<String>,
}

/// Flags of `lictor acl policy create`.
#[derive(Args, Default)]
pub(crate) struct CreateFlags {
    /// Name of the policy.
    #[arg(long, value_name = "NAME")]
    name: String,
    #[command(flatten)]
    write: WriteFlags,
    #[command(flatten)]
    show: ShowFlags,
}

/// Flags of `lictor acl policy update`.
#[derive(Args, Default)]
pub(crate) struct UpdateFlags {
    /// ID of the policy, or a unique prefix of it. If omitted, the policy is looked up by -name.
    #[arg(long, value_name = "ID")]
    id: Option<String>,
    /// Name of the policy. With -id, its new name.
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Clear the fields that are not given instead of keeping their current values.
    #[arg(long)]
    no_merge: bool,
    #[command(flatten)]
    write: WriteFlags,
    #[command(flatten)]
    show: ShowFlags,
}

fn lines(policy: &Value, is_listed: bool) -> serde_json::Result<Vec<String>> {
    let policy = Policy::deserialize(policy)?;
    let row = |name: &str, value: &str| format!("{name:WIDTH$}{value}");
    let mut lines = vec![row("ID:", &policy.id)];
    if !is_listed {
        lines.push(row("Name:", &policy.name));
    }
    lines.push(row("Description:", &policy.description));
    lines.push(row("Datacenters:", &policy.datacenters.join(", ")));
    if !is_listed {
        lines.extend(["Rules:".to_owned(), policy.rules]);
    }
    Ok(lines)
}

impl WriteFlags {
    fn onto(&self, policy: &mut Policy) -> Result<(), Failure> {
        if let Some(description) = &self.description {
            policy.description.clone_from(description);
        }
        if let Some(rules) = &self.rules {
            policy.rules = text_of(rules)?;
        }
        if !self.datacenters.is_empty() {
            policy.datacenters.clone_from(&self.datacenters);
        }
        Ok(())
    }
}

pub(super) async fn run(command: PolicyCommand) -> Result<Output, Failure> {
    match command {
        PolicyCommand::Create(flags) => create(&Api::connect(&flags.show.api)?, &flags).await,
        PolicyCommand::List(flags) => TABLE.show_all(&TABLE.list(&Api::connect(&flags.api)?).await?, &flags),
        PolicyCommand::Read(flags) => TABLE.read(&flags).await,
        PolicyCommand::Update(flags) => update(&Api::connect(&flags.show.api)?, &flags).await,
        PolicyCommand::Delete(flags) => TABLE.remove(&flags).await,
    }
}

async fn create(api: &Api, flags: &CreateFlags) -> Result<Output, Failure> {
    let mut policy = Policy { name: flags.name.clone(), ..Policy::default() };
    flags.write.onto(&mut policy)?;
    Ok(with_warnings(TABLE.create(api, &policy, &flags.show).await?, &policy))
}

async fn update(api: &Api, flags: &UpdateFlags) -> Result<Output, Failure> {
    let by_name = flags.name.clone().filter(|_| flags.id.is_none());
    let row = TABLE.find(api, &WhichFlags { id: flags.id.clone(), name: by_name }).await?;
    let old: Policy = Deserialize::deserialize(&row).map_err(Failure::because("Error reading policy"))?;
    let mut policy =
        if flags.no_merge { Policy { id: old.id.clone(), name: old.name.clone(), ..Policy::default() } } else { old };
    if let Some(name) = &flags.name {
        policy.name.clone_from(name);
    }
    flags.write.onto(&mut policy)?;
    Ok(with_warnings(TABLE.update(api, &policy.id, &policy, &flags.show).await?, &policy))
}

/// Adds a warning for each word without effect in a policy that the servers accepted.
fn with_warnings(mut output: Output, policy: &Policy) -> Output {
    let warnings = lictor_server::acl_rule_warnings(&policy.rules).unwrap_or_else(|problem| vec![problem]);
    output.remark.extend(warnings.iter().map(|warning| format!("WARNING: {warning}\n")));
    output
}

/// Subcommands of `lictor acl templated-policy`.
#[derive(Subcommand)]
pub(crate) enum TemplateCommand {
    /// List templated policies
    List(crate::commands::ViewFlags),
    /// Read a templated policy
    Read(TemplateFlags),
    /// Preview the policy that a template renders
    Preview(PreviewFlags),
}

/// Flags of `lictor acl templated-policy read`.
#[derive(Args)]
pub(crate) struct TemplateFlags {
    /// Name of the templated policy, such as builtin/service.
    #[arg(long, value_name = "NAME")]
    name: String,
    #[command(flatten)]
    view: crate::commands::ViewFlags,
}

/// Flags of `lictor acl templated-policy preview`.
#[derive(Args)]
pub(crate) struct PreviewFlags {
    /// Name of the templated policy, such as builtin/service.
    #[arg(long, value_name = "NAME", required_unless_present = "file", conflicts_with = "file")]
    name: Option<String>,
    /// File with the templated policy, written as TemplatedPolicy "NAME" { Name = "VALUE" }.
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Variable for the templated policy, as name:VALUE.
    #[arg(long = "var", value_name = "VARIABLE")]
    variable: Option<String>,
    #[command(flatten)]
    show: ShowFlags,
}

pub(super) async fn run_templates(command: TemplateCommand) -> Result<Output, Failure> {
    let text = |row: &Value, key: &str| row[key].as_str().unwrap_or_default().to_owned();
    match command {
        TemplateCommand::List(flags) => {
            let found = Api::connect(&flags.api)?.get("/v1/acl/templated-policies", &[]).await;
            let all: serde_json::Map<String, Value> =
                found.map_err(Failure::because("Failed to retrieve the templated policies list"))?;
            if flags.format == Format::Json {
                return Output::json(&all, 4);
            }
            Ok(Output::lines(all.keys()))
        }
        TemplateCommand::Read(flags) => {
            let path = format!("/v1/acl/templated-policy/name/{}", encode_path(&flags.name));
            let found = Api::connect(&flags.view.api)?.get(&path, &[]).await;
            let row: Value = found.map_err(Failure::because("Error reading templated policy"))?;
            if flags.view.format == Format::Json {
                return Output::json(&row, 4);
            }
            Ok(Output::lines([
                format!("{:18}{}", "Name:", text(&row, "TemplateName")),
                format!("{:18}{}", "Description:", text(&row, "Description")),
                "Raw Template:".into(),
                text(&row, "Template"),
            ]))
        }
        TemplateCommand::Preview(flags) => {
            let named = templated(flags.name.as_ref(), flags.file.as_ref(), flags.variable.as_ref())?;
            let [policy] = named.as_slice() else {
                return Err(Failure::new("Can only preview a single templated policy at a time."));
            };
            let path = format!("/v1/acl/templated-policy/preview/{}", encode_path(&policy.template_name));
            let variables = policy.template_variables.clone().unwrap_or_default();
            let made = Api::connect(&flags.show.api)?.client().post_json(&path, &[], &variables).await;
            let made = made.map_err(Failure::because("Failed to generate the templated policy preview"))?;
            let made: Value = serde_json::from_slice(&made)
                .map_err(Failure::because("Failed to decode the templated policy preview"))?;
            TABLE.show(&made, &flags.show)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::fake::Fake;

    const ONE: &str = r#"{"ID":"7866a445-2c1e-abd5-4ed5-086230a3e68b","Name":"cp","Description":"d","Rules":"key \"a\" {policy=\"read\"}",
        "Hash":"x=","CreateIndex":7,"ModifyIndex":8}"#;

    fn text(output: Output) -> String {
        String::from_utf8(output.bytes).unwrap()
    }

    #[test]
    fn file_may_define_multiple_templated_policies() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let named = |text: &str| {
            std::fs::write(file.path(), text).unwrap();
            templated(None, Some(&file.path().to_owned()), None)
        };
        let service = |name: &str| format!("TemplatedPolicy \"builtin/service\" {{ Name = \"{name}\" }}\n");
        let policies =
            named(&format!("{}{}TemplatedPolicy \"builtin/dns\" {{}}", service("web"), service("db"))).unwrap();
        let names: Vec<_> = policies
            .iter()
            .map(|it| (it.template_name.as_str(), it.template_variables.as_ref().map(|it| it.name.as_str())))
            .collect();
        assert_eq!(names, [("builtin/service", Some("web")), ("builtin/service", Some("db")), ("builtin/dns", None)]);
        let none = named("Name = \"web\"").unwrap_err().to_string();
        assert!(none.contains("defines no templated policy"), "{none}");
    }

    #[tokio::test]
    async fn update_merges_fields_unless_no_merge() {
        let fake = Fake::responding(&[
            ("GET /v1/acl/policies", 200, r#"[{"ID":"7866a445-2c1e-abd5-4ed5-086230a3e68b"},{"ID":"78"}]"#),
            ("GET /v1/acl/policy/7866a445-2c1e-abd5-4ed5-086230a3e68b", 200, ONE),
            ("GET /v1/acl/policy/name/cp", 200, ONE),
            ("PUT /v1/acl/policy/7866a445-2c1e-abd5-4ed5-086230a3e68b", 200, ONE),
        ])
        .await;
        let write = || WriteFlags { description: Some("new".into()), ..WriteFlags::default() };
        let flags = UpdateFlags {
            id: Some("7866".into()),
            name: Some("other".into()),
            write: write(),
            ..UpdateFlags::default()
        };
        let shown = text(update(&fake.api(), &flags).await.unwrap());
        assert_eq!(
            shown,
            "ID:           7866a445-2c1e-abd5-4ed5-086230a3e68b\nName:         cp\nDescription:  d\nDatacenters:  \nRules:\n\
             key \"a\" {policy=\"read\"}\n"
        );
        let body = fake.last_body();
        assert!(body.contains(r#""Name":"other","Description":"new","Rules":"key"#), "{body}");
        let flags = UpdateFlags { name: Some("cp".into()), no_merge: true, write: write(), ..UpdateFlags::default() };
        update(&fake.api(), &flags).await.unwrap();
        assert!(fake.last_body().contains(r#""Rules":"""#));
        let flags = UpdateFlags { id: Some("78".into()), ..UpdateFlags::default() };
        let refused = update(&fake.api(), &flags).await.unwrap_err().to_string();
        assert!(refused.contains("matches multiple IDs"), "{refused}");
    }
}
