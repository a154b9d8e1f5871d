//! `lictor acl token`.

use clap::{Args, Subcommand};
use lictor_types::acl::Policy;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{GrantFlags, Grants, Head, ShowFlags, Table, TemplateChangeFlags, role};
use crate::api::{Api, ApiFlags};
use crate::commands::Format;
use crate::output::{Failure, Output};

/// API paths and formatter of tokens.
pub(super) const TABLE: Table =
    Table { noun: "token", one: "/v1/acl/token", all: "/v1/acl/tokens", width: WIDTH, lines };
const WIDTH: usize = 18;

/// Subcommands of `lictor acl token`.
#[derive(Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a token
    Create(CreateFlags),
    /// Create a token with the same permissions as an existing one
    Clone(CloneFlags),
    /// List tokens
    List(ShowFlags),
    /// Read a token
    Read(ReadFlags),
    /// Update a token; each given list of policies, roles or identities replaces the existing one
    Update(UpdateFlags),
    /// Delete a token, revoking it immediately
    Delete(DeleteFlags),
}

/// Permissions of a token.
#[derive(Args, Default)]
pub(crate) struct PermissionFlags {
    #[command(flatten)]
    grants: GrantFlags,
    /// ID or unique ID prefix of a role to attach. May be specified multiple times.
    #[arg(long = "role-id", value_name = "ID")]
    role_ids: Vec<String>,
    /// Name of a role to attach. May be specified multiple times.
    #[arg(long = "role-name", value_name = "NAME")]
    role_names: Vec<String>,
}

/// Flags of `lictor acl token create`.
#[derive(Args, Default)]
pub(crate) struct CreateFlags {
    /// Description of the token.
    #[arg(long, value_name = "TEXT", default_value = "")]
    description: String,
    /// Accessor ID of the token, a UUID. Generated if omitted.
    #[arg(long, value_name = "UUID")]
    accessor: Option<String>,
    /// Secret ID of the token, a UUID. Generated if omitted. Visible in the process list.
    #[arg(long, value_name = "UUID")]
    secret: Option<String>,
    /// Create a token that is valid only in this datacenter.
    #[arg(long)]
    local: bool,
    /// Lifetime of the token, at least 1m. By default it never expires.
    #[arg(long, value_name = "DURATION")]
    expires_ttl: Option<String>,
    #[command(flatten)]
    permissions: PermissionFlags,
    #[command(flatten)]
    show: ShowFlags,
}

/// Flags of `lictor acl token clone`.
#[derive(Args)]
pub(crate) struct CloneFlags {
    /// Accessor ID of the token, or a unique prefix of it.
    #[arg(long, alias = "accessor-id", value_name = "ID")]
    id: String,
    /// Description of the new token. Defaults to that of the original.
    #[arg(long, value_name = "TEXT", default_value = "")]
    description: String,
    #[command(flatten)]
    show: ShowFlags,
}

/// Flags of `lictor acl token read`.
#[derive(Args)]
pub(crate) struct ReadFlags {
    /// Accessor ID of the token, or a unique prefix of it.
    #[arg(long, alias = "accessor-id", value_name = "ID", required_unless_present = "own")]
    id: Option<String>,
    /// Read the token used for this request.
    #[arg(id = "own", long = "self")]
    own: bool,
    /// Also show the rules of all the token's policies.
    #[arg(long)]
    expanded: bool,
    #[command(flatten)]
    show: ShowFlags,
}

/// Flags of `lictor acl token update`.
#[derive(Args)]
pub(crate) struct UpdateFlags {
    /// Accessor ID of the token, or a unique prefix of it.
    #[arg(long, alias = "accessor-id", value_name = "ID")]
    id: String,
    /// Description of the token.
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Merge the given policies with the existing ones.
    #[arg(long)]
    merge_policies: bool,
    /// Merge the given roles with the existing ones.
    #[arg(long)]
    merge_roles: bool,
    /// Merge the given service identities with the existing ones.
    #[arg(long)]
    merge_service_identities: bool,
    /// Merge the given node identities with the existing ones.
    #[arg(long)]
    merge_node_identities: bool,
    #[command(flatten)]
    permissions: PermissionFlags,
    #[command(flatten)]
    append: AppendFlags,
    #[command(flatten)]
    templates: TemplateChangeFlags,
    #[command(flatten)]
    show: ShowFlags,
}

/// Permissions to add to a token's existing ones.
#[derive(Args, Default)]
struct AppendFlags {
    /// ID or unique ID prefix of a policy to add. May be specified multiple times.
    #[arg(long = "append-policy-id", value_name = "ID")]
    append_policy_ids: Vec<String>,
    /// Name of a policy to add. May be specified multiple times.
    #[arg(long = "append-policy-name", value_name = "NAME")]
    append_policy_names: Vec<String>,
    /// ID or unique ID prefix of a role to add. May be specified multiple times.
    #[arg(long = "append-role-id", value_name = "ID")]
    append_role_ids: Vec<String>,
    /// Name of a role to add. May be specified multiple times.
    #[arg(long = "append-role-name", value_name = "NAME")]
    append_role_names: Vec<String>,
    /// Service identity to add, as NAME or NAME:DATACENTER,DATACENTER. May be specified multiple times.
    #[arg(long = "append-service-identity", value_name = "SERVICE")]
    append_service_identities: Vec<String>,
    /// Node identity to add, as NAME:DATACENTER. May be specified multiple times.
    #[arg(long = "append-node-identity", value_name = "NODE")]
    append_node_identities: Vec<String>,
}

impl AppendFlags {
    fn permissions(&self) -> PermissionFlags {
        PermissionFlags {
            grants: GrantFlags {
                policy_ids: self.append_policy_ids.clone(),
                policy_names: self.append_policy_names.clone(),
                service_identities: self.append_service_identities.clone(),
                node_identities: self.append_node_identities.clone(),
                ..GrantFlags::default()
            },
            role_ids: self.append_role_ids.clone(),
            role_names: self.append_role_names.clone(),
        }
    }
}

/// Flags of `lictor acl token delete`.
#[derive(Args)]
pub(crate) struct DeleteFlags {
    /// Accessor ID of the token, or a unique prefix of it.
    #[arg(long, alias = "accessor-id", value_name = "ID")]
    id: String,
    #[command(flatten)]
    api: ApiFlags,
}

impl PermissionFlags {
    fn is_empty(&self) -> bool {
        self.grants.is_empty() && self.role_ids.is_empty() && self.role_names.is_empty()
    }

    /// Returns the given permissions, keyed by API field.
    async fn fields(&self, api: &Api) -> Result<[(&'static str, Vec<Value>); 5], Failure> {
        fn values(rows: Vec<impl serde::Serialize>) -> Vec<Value> {
            rows.into_iter().map(|row| json!(row)).collect()
        }
        let roles = role::TABLE.links(api, &self.role_ids, &self.role_names).await?;
        Ok([
            ("Policies", values(self.grants.policies(api).await?)),
            ("Roles", values(roles)),
            ("ServiceIdentities", values(self.grants.services())),
            ("NodeIdentities", values(self.grants.nodes()?)),
            ("TemplatedPolicies", values(self.grants.templated()?)),
        ])
    }
}

/// The token fields that are printed.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Shown {
    #[serde(rename = "AccessorID")]
    accessor_id: String,
    #[serde(rename = "SecretID")]
    secret_id: String,
    description: String,
    local: bool,
    auth_method: String,
    create_time: String,
    expiration_time: String,
    #[serde(flatten)]
    grants: Grants,
    /// Present with `-expanded`.
    expanded_policies: Vec<Policy>,
}

/// Formats an RFC 3339 timestamp as Go prints it.
fn moment(text: &str) -> String {
    text.replace('T', " ").replace('Z', " +0000 UTC")
}

fn lines(token: &Value, _is_listed: bool) -> serde_json::Result<Vec<String>> {
    let token = Shown::deserialize(token)?;
    let optional = |value: &String| (!value.is_empty()).then(|| value.clone());
    let rows = [
        ("AccessorID:", Some(token.accessor_id.clone())),
        ("SecretID:", optional(&token.secret_id)),
        ("Description:", Some(token.description.clone())),
        ("Local:", Some(token.local.to_string())),
        ("Auth Method:", optional(&token.auth_method)),
        ("Create Time:", Some(moment(&token.create_time))),
        ("Expiration Time:", optional(&moment(&token.expiration_time))),
    ];
    let head = rows.into_iter().filter_map(|(name, value)| Some(format!("{name:WIDTH$}{}", value?)));
    let expanded = token.expanded_policies.iter().flat_map(|policy| {
        let rules = policy.rules.trim().lines().map(|line| format!("   {line}"));
        std::iter::once(format!("Rules of {}:", policy.name)).chain(rules)
    });
    Ok(head.chain(token.grants.lines()).chain(expanded).collect())
}

pub(super) async fn run(command: TokenCommand) -> Result<Output, Failure> {
    match command {
        TokenCommand::Create(flags) => create(&Api::connect(&flags.show.api)?, &flags).await,
        TokenCommand::Clone(flags) => {
            let api = Api::connect(&flags.show.api)?;
            let id = TABLE.resolve_id(&api, &flags.id).await?;
            let path = format!("{}/{id}/clone", TABLE.one);
            let made = api.client().put_json(&path, &[], &json!({ "Description": flags.description })).await;
            TABLE.show(&made.map_err(Failure::because("Error cloning token"))?, &flags.show)
        }
        TokenCommand::List(flags) => {
            let rows = TABLE.list(&Api::connect(&flags.api)?).await?;
            if flags.format == Format::Json {
                return Output::json(&rows, 4);
            }
            let mut output = Output::default();
            for row in rows {
                output.bytes.extend(TABLE.show(&row, &flags)?.bytes);
                output.push_line(b"");
            }
            Ok(output)
        }
        TokenCommand::Read(flags) => {
            let api = Api::connect(&flags.show.api)?;
            TABLE.show(&read(&api, flags.id.as_deref(), flags.expanded).await?, &flags.show)
        }
        TokenCommand::Update(flags) => update(&Api::connect(&flags.show.api)?, &flags).await,
        TokenCommand::Delete(flags) => {
            let api = Api::connect(&flags.api)?;
            let id = TABLE.resolve_id(&api, &flags.id).await?;
            TABLE.delete(&api, &id).await
        }
    }
}

async fn create(api: &Api, flags: &CreateFlags) -> Result<Output, Failure> {
    if flags.permissions.is_empty() {
        return Err(Failure::new(
            "Cannot create a token without specifying -policy-name, -policy-id, -role-name, -role-id, -service-identity, \
             -node-identity, -templated-policy, or -templated-policy-file at least once",
        ));
    }
    let mut token = Map::from_iter([
        ("Description".to_owned(), json!(flags.description)),
        ("Local".to_owned(), json!(flags.local)),
    ]);
    let optional =
        [("AccessorID", &flags.accessor), ("SecretID", &flags.secret), ("ExpirationTTL", &flags.expires_ttl)];
    token.extend(optional.into_iter().filter_map(|(name, value)| Some((name.to_owned(), json!(value.as_ref()?)))));
    token.extend(flags.permissions.fields(api).await?.map(|(name, values)| (name.to_owned(), json!(values))));
    TABLE.create(api, &token, &flags.show).await
}

/// Reads the token with this ID, or the request's own token.
async fn read(api: &Api, id: Option<&str>, expanded: bool) -> Result<Value, Failure> {
    let id = match id {
        Some(id) => TABLE.resolve_id(api, id).await?,
        None => "self".into(),
    };
    let query = if expanded { vec![("expanded", "true")] } else { Vec::new() };
    api.get(&format!("{}/{id}", TABLE.one), &query).await.map_err(Failure::because("Error reading token"))
}

async fn update(api: &Api, flags: &UpdateFlags) -> Result<Output, Failure> {
    let Value::Object(mut token) = read(api, Some(&flags.id), false).await? else {
        return Err(Failure::new("Error reading token: the response is not a JSON object"));
    };
    if let Some(description) = &flags.description {
        token.insert("Description".into(), json!(description));
    }
    let merges =
        [flags.merge_policies, flags.merge_roles, flags.merge_service_identities, flags.merge_node_identities, false];
    let added = flags.append.permissions().fields(api).await?;
    for (((name, mut named), (_, added)), merge) in
        flags.permissions.fields(api).await?.into_iter().zip(added).zip(merges)
    {
        if named.is_empty() && added.is_empty() {
            continue;
        }
        if (merge || named.is_empty())
            && let Some(Value::Array(old)) = token.remove(name)
        {
            named.extend(old);
        }
        named.extend(added);
        token.insert(name.into(), Value::Array(named));
    }
    let unreadable = "Error reading token";
    let row = Value::Object(token.clone());
    let head: Head = Deserialize::deserialize(&row).map_err(Failure::because(unreadable))?;
    let Grants { mut templated_policies, .. } = Deserialize::deserialize(&row).map_err(Failure::because(unreadable))?;
    flags.templates.onto(&mut templated_policies, flags.permissions.grants.variable.as_ref())?;
    token.insert("TemplatedPolicies".into(), json!(templated_policies));
    TABLE.update(api, &head.accessor_id, &token, &flags.show).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::fake::Fake;

    const ONE: &str = r#"{"AccessorID":"c761cee6-d475-f377-685a-ae7bc05cd7aa","SecretID":"b06979e8-0b18-dfd3-723a-c16bc24b10ec",
        "Description":"td","Policies":[{"ID":"p1","Name":"one"}],"ServiceIdentities":[{"ServiceName":"web"}],"Local":false,
        "CreateTime":"2026-12-18T15:33:46Z","Hash":"x","CreateIndex":1,"ModifyIndex":2}"#;

    #[tokio::test]
    async fn builtin_objects_have_id_aliases() {
        let fake = Fake::responding(&[("GET /v1/acl/token/00000000-0000-0000-0000-000000000002", 200, ONE)]).await;
        read(&fake.api(), Some("anonymous"), false).await.unwrap();
        let management = GrantFlags { policy_ids: vec!["global-management".into()], ..GrantFlags::default() };
        assert_eq!(management.policies(&fake.api()).await.unwrap()[0].id, "00000000-0000-0000-0000-000000000001");
    }

    #[tokio::test]
    async fn update_changes_only_given_fields() {
        let fake = Fake::responding(&[
            ("GET /v1/acl/token/c761cee6-d475-f377-685a-ae7bc05cd7aa", 200, ONE),
            ("PUT /v1/acl/token/c761cee6-d475-f377-685a-ae7bc05cd7aa", 200, ONE),
        ])
        .await;
        let permissions = || PermissionFlags {
            grants: GrantFlags { policy_names: vec!["two".into()], ..GrantFlags::default() },
            ..PermissionFlags::default()
        };
        let flags = |merge_policies| UpdateFlags {
            id: "c761cee6-d475-f377-685a-ae7bc05cd7aa".into(),
            description: None,
            merge_policies,
            merge_roles: false,
            merge_service_identities: false,
            merge_node_identities: false,
            permissions: permissions(),
            append: AppendFlags::default(),
            templates: TemplateChangeFlags::default(),
            show: ShowFlags::default(),
        };
        let shown = update(&fake.api(), &flags(false)).await.unwrap();
        assert_eq!(
            String::from_utf8(shown.bytes).unwrap(),
            "AccessorID:       c761cee6-d475-f377-685a-ae7bc05cd7aa\nSecretID:         b06979e8-0b18-dfd3-723a-c16bc24b10ec\n\
             Description:      td\nLocal:            false\nCreate Time:      2026-12-18 15:33:46 +0000 UTC\nPolicies:\n   p1 - one\n\
             Service Identities:\n   web (Datacenters: all)\n"
        );
        let body = fake.last_body();
        assert!(body.contains("two") && !body.contains("\"one\"") && body.contains("\"web\""), "{body}");
        update(&fake.api(), &flags(true)).await.unwrap();
        assert!(fake.last_body().contains("\"one\""));
        let append = AppendFlags { append_policy_names: vec!["three".into()], ..AppendFlags::default() };
        update(&fake.api(), &UpdateFlags { permissions: PermissionFlags::default(), append, ..flags(false) })
            .await
            .unwrap();
        assert!(fake.last_body().contains("\"one\"") && fake.last_body().contains("\"three\""));
        let templates =
            TemplateChangeFlags { append_templated_policy: Some("builtin/dns".into()), ..Default::default() };
        update(&fake.api(), &UpdateFlags { permissions: PermissionFlags::default(), templates, ..flags(false) })
            .await
            .unwrap();
        assert!(fake.last_body().contains(r#""TemplatedPolicies":[{"TemplateName":"builtin/dns"}]"#));
    }
}
