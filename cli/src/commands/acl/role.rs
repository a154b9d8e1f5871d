//! `lictor acl role`.

use clap::{Args, Subcommand};
use lictor_types::acl::Role;
use serde::Deserialize;
use serde_json::Value;

use super::{DeleteFlags, GrantFlags, Grants, ReadFlags, ShowFlags, Table, TemplateChangeFlags, WhichFlags};
use crate::api::Api;
use crate::output::{Failure, Output};

/// API paths and formatter of roles.
pub(super) const TABLE: Table = Table { noun: "role", one: "/v1/acl/role", all: "/v1/acl/roles", width: WIDTH, lines };
const WIDTH: usize = 14;

/// Subcommands of `lictor acl role`.
#[derive(Subcommand)]
pub(crate) enum RoleCommand {
    /// Create a role
    Create(Box<CreateFlags>),
    /// List roles
    List(ShowFlags),
    /// Read a role
    Read(ReadFlags),
    /// Update a role, adding the given policies and identities to the existing ones
    Update(Box<UpdateFlags>),
    /// Delete a role and revoke it from all tokens
    Delete(DeleteFlags),
}

/// Flags of `lictor acl role create`.
#[derive(Args)]
pub(crate) struct CreateFlags {
    /// Name of the role.
    #[arg(long, value_name = "NAME")]
    name: String,
    /// Description of the role.
    #[arg(long, value_name = "TEXT", default_value = "")]
    description: String,
    #[command(flatten)]
    grants: GrantFlags,
    #[command(flatten)]
    show: ShowFlags,
}

/// Flags of `lictor acl role update`.
#[derive(Args)]
pub(crate) struct UpdateFlags {
    /// ID of the role, or a unique prefix of it. If omitted, the role is looked up by -name.
    #[arg(long, value_name = "ID")]
    id: Option<String>,
    /// Name of the role. With -id, its new name.
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Description of the role.
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Replace the role's fields with the given ones instead of merging.
    #[arg(long)]
    no_merge: bool,
    #[command(flatten)]
    grants: GrantFlags,
    #[command(flatten)]
    templates: TemplateChangeFlags,
    #[command(flatten)]
    show: ShowFlags,
}

fn lines(row: &Value, is_listed: bool) -> serde_json::Result<Vec<String>> {
    let line = |name: &str, value: &str| format!("{name:WIDTH$}{value}");
    let role = Role::deserialize(row)?;
    let name = (!is_listed).then(|| line("Name:", &role.name));
    let head = std::iter::once(line("ID:", &role.id)).chain(name).chain([line("Description:", &role.description)]);
    Ok(head.chain(Grants::deserialize(row)?.lines()).collect())
}

pub(super) async fn run(command: RoleCommand) -> Result<Output, Failure> {
    match command {
        RoleCommand::Create(flags) => {
            let api = Api::connect(&flags.show.api)?;
            let role = Role {
                name: flags.name.clone(),
                description: flags.description.clone(),
                policies: flags.grants.policies(&api).await?,
                service_identities: flags.grants.services(),
                node_identities: flags.grants.nodes()?,
                templated_policies: flags.grants.templated()?,
                ..Role::default()
            };
            TABLE.create(&api, &role, &flags.show).await
        }
        RoleCommand::List(flags) => TABLE.show_all(&TABLE.list(&Api::connect(&flags.api)?).await?, &flags),
        RoleCommand::Read(flags) => TABLE.read(&flags).await,
        RoleCommand::Update(flags) => update(&Api::connect(&flags.show.api)?, &flags).await,
        RoleCommand::Delete(flags) => TABLE.remove(&flags).await,
    }
}

async fn update(api: &Api, flags: &UpdateFlags) -> Result<Output, Failure> {
    let by_name = flags.name.clone().filter(|_| flags.id.is_none());
    let row = TABLE.find(api, &WhichFlags { id: flags.id.clone(), name: by_name }).await?;
    let mut role: Role = Deserialize::deserialize(&row).map_err(Failure::because("Error reading role"))?;
    if flags.no_merge {
        role = Role { id: role.id, name: role.name, ..Role::default() };
    }
    if let Some(name) = &flags.name {
        role.name.clone_from(name);
    }
    if let Some(description) = &flags.description {
        role.description.clone_from(description);
    }
    role.policies.extend(flags.grants.policies(api).await?);
    role.service_identities.extend(flags.grants.services());
    role.node_identities.extend(flags.grants.nodes()?);
    role.templated_policies.extend(flags.grants.templated()?);
    flags.templates.onto(&mut role.templated_policies, flags.grants.variable.as_ref())?;
    TABLE.update(api, &role.id, &role, &flags.show).await
}
