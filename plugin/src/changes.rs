//! `changes`: who changed what, and when. `kubectl lictor` and `lictor` share it.

use std::io::Write;
use std::time::Duration;

use clap::Args;
use lictor_client::{Client, ClientError};
use lictor_types::history::source_field::SourceField;
use lictor_types::history::{Actor, Change, Difference, HistoryPage, LIMIT_MAX, PATH, kind};
use lictor_types::intention_rule::is_audit_mode;
use lictor_types::namespaced;

use crate::cluster::Cluster;
use crate::naming::Scope;
use crate::output::OutputFlags;
use crate::spelling::Spelling;
use crate::tap::escape;
use crate::{Error, Note, Report, Result, servers, viewer};

/// The interval of `--follow`.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);

/// The flags of `changes`.
#[derive(Args)]
#[non_exhaustive]
pub struct Flags {
    /// Show only the object with this name. A final * matches any suffix.
    name: Option<String>,
    /// intention, config, acl, ca, peering, snapshot, kubernetes, kv, mesh-policy, or one kind such as acl-token. Can be repeated.
    #[arg(long, value_name = "KIND")]
    kind: Vec<String>,
    /// A part of the user, identity, accessor ID or agent, or the source address.
    #[arg(long, value_name = "TEXT")]
    actor: Option<String>,
    /// A duration before now, or an RFC 3339 time.
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// A duration before now, or an RFC 3339 time.
    #[arg(long, value_name = "TIME", conflicts_with = "follow")]
    until: Option<String>,
    /// How many of the last changes to show, up to 1000.
    #[arg(long, value_name = "COUNT", default_value = "100")]
    limit: String,
    /// Also print each new change, until interrupted. JSON has one per line.
    #[arg(short, long)]
    follow: bool,
    #[command(flatten)]
    output: OutputFlags,
}

impl Flags {
    /// Runs the command against an agent.
    ///
    /// # Errors
    /// The agent is unreachable, or a flag is invalid.
    pub async fn run_at(&self, agent: &Client, namespace: Option<&str>, note: Note) -> Result<Report, Error> {
        // The name may as well be a key's or a policy's, so both spellings count.
        let dotted = self.name.as_deref().and_then(|name| name.split_once('.'));
        let mesh_name = dotted.map(|(name, namespace)| namespaced::join(namespace, name));
        let query = [("namespace", namespace), ("name", mesh_name.as_deref())];

        let query = query.into_iter().filter_map(|(key, value)| Some((key, value?))).collect();
        self.show(agent, query, &Spelling::read(agent).await, note).await
    }

    pub(crate) async fn run(&self, cluster: &Cluster) -> Result<Report> {
        let (datacenter, servers) = viewer::connect(cluster, None).await?;
        // The name may as well be a key's or a policy's, so both spellings count.
        let mesh_name = self.name.as_deref().map(|name| Scope::new(&datacenter, cluster.namespace()).parse(name));
        let namespace =
            servers.selected_namespace(cluster).filter(|it| servers.is_viewer || *it != datacenter.names.namespace);
        let query =
            namespace.map(|it| ("namespace", it)).into_iter().chain(mesh_name.as_deref().map(|it| ("name", it)));
        let query = query.collect();

        let mut spelling = Spelling::read(&servers.client).await;
        if Scope::new(&datacenter, cluster.namespace()).is_namespaced {
            spelling.add_namespace(cluster.namespace());
        }
        self.show(&servers.client, query, &spelling, cluster.note).await
    }

    async fn show(&self, client: &Client, query: Vec<(&str, &str)>, spelling: &Spelling, note: Note) -> Result<Report> {
        let filters = [("name", &self.name), ("actor", &self.actor), ("since", &self.since), ("until", &self.until)];
        let filters = filters.into_iter().filter_map(|(name, value)| Some((name, value.as_deref()?)));
        let query =
            Vec::from_iter(query.into_iter().chain(filters).chain(self.kind.iter().map(|it| ("kind", it.as_str()))));
        let mut page = fetch(client, &[&query[..], &[("limit", &self.limit)]].concat()).await?;
        if !page.recording {
            note(
                "Warning: changes are not being recorded: every server must run 0.4.0 or later, with enable_change_history",
            );
        }
        if page.more {
            note("Earlier changes are left out: raise --limit, or set --until.");
        }

        let describe = |change: &Change| text(&respelt(change, spelling));
        if !self.follow {
            if page.changes.is_empty() {
                note("No changes. A token shows only those of the objects that it can read.");
            }
            return self.output.render(&page, || Vec::from_iter(page.changes.iter().map(describe)).join("\n"));
        }
        let limit = LIMIT_MAX.to_string();
        loop {
            for change in std::mem::take(&mut page.changes) {
                let line = self.output.stream_item(&serde_json::json!(change), || describe(&change));
                // A closed pipe ends it, as with `head`.
                if writeln!(std::io::stdout(), "{line}").is_err() {
                    return Ok(Report::default());
                }
            }
            if !std::mem::take(&mut page.more) {
                tokio::time::sleep(FOLLOW_INTERVAL).await;
            }
            match fetch(client, &[&query[..], &[("after", &page.next.to_string()), ("limit", &limit)]].concat()).await {
                // A server of an earlier release returns no position.
                Ok(next) if next.next >= page.next => page = next,
                Ok(_) => {}
                Err(error) => note(&format!("{error}; retrying")),
            }
        }
    }
}

pub(crate) async fn fetch(client: &Client, query: &[(&str, &str)]) -> Result<HistoryPage> {
    match client.get_json(PATH, query).await {
        Ok((page, _)) => Ok(page),
        Err(ClientError::Status { status: 404, .. }) => {
            Err(Error::new("this agent does not serve changes: upgrade it to release 0.4.0 or later"))
        }
        Err(ClientError::Status { status: 400, body }) => Err(Error::new(body)),
        Err(error) => Err(servers::failed("read the changes")(error)),
    }
}

/// `change` with its services as people read them. A key or an ACL policy may be named like a service, and stays.
fn respelt(change: &Change, spelling: &Spelling) -> Change {
    let mut change = change.clone();
    if !change.kind.starts_with("service-") && !change.kind.ends_with("-gateway") {
        return change;
    }

    change.name = spelling.show(&change.name);
    for changed in &mut change.differences {
        respell_source(changed, |source| spelling.show(source));
    }
    change
}

/// Replaces the name of the intention's source in a field such as `Sources[shop_web].Action`.
pub(crate) fn respell_source(changed: &mut Difference, show: impl Fn(&str) -> String) {
    // The field of audit mode is recognized by its source.
    if let Some(field) = SourceField::parse(&changed.field).filter(|field| !field.is_of_audit_mode()) {
        changed.field = field.with_source(&show(field.source));
    }
}

/// A line for the change, and one for each field. A value cannot forge another line.
fn text(change: &Change) -> String {
    let Change { time, action, kind, name, .. } = change;
    let is_namespaced = kind == kind::KUBERNETES && !change.namespace.is_empty();
    let namespace = if is_namespaced { format!(" in {}", change.namespace) } else { String::new() };
    let head = format!("{time}  {action} {kind} {name}{namespace}  by {}", actor(&change.actor));

    // Audit mode is stored as a source, whose action says all.
    let is_shown = |changed: &&Difference| audit_field(&changed.field).is_none_or(|field| field.is_action());
    let fields = change.differences.iter().filter(is_shown).map(|changed| format!("    {}", difference(changed)));
    Vec::from_iter([head].into_iter().chain(fields).map(|line| escape(&line.replace('\n', "\\n")))).join("\n")
}

/// What the servers have verified, then the details. A claim is quoted and marked, so it cannot pass for the former.
pub(crate) fn actor(actor: &Actor) -> String {
    let token = actor.accessor_id.as_ref().map(|id| format!("token {id}"));
    let verified = actor.kubernetes_user.as_ref().or(actor.identity.as_ref());
    let details = [
        actor.identity.as_ref().filter(|_| actor.kubernetes_user.is_some()).map(|by| format!("applied by {by}")),
        actor.subject.as_ref().map(|subject| format!("subject {subject:?}")),
        token.clone().filter(|_| verified.is_some()),
        actor.source_address.map(|address| format!("from {address}")),
        actor.agent.as_ref().map(|agent| format!("through {agent}")),
        actor.token_description.as_ref().map(|description| format!("unverified description {description:?}")),
        actor.claimed_user.as_ref().map(|user| format!("unverified user {user:?}")),
    ];

    let name = verified.cloned().or(token).unwrap_or_else(|| "anonymous".to_owned());
    match Vec::from_iter(details.into_iter().flatten()).join(", ") {
        details if details.is_empty() => name,
        details => format!("{name} ({details})"),
    }
}

pub(crate) fn difference(Difference { field, old, new, .. }: &Difference) -> String {
    match (old, new) {
        (_, Some(action)) if audit_field(field).is_some_and(|field| is_audit_mode(field.source, action)) => {
            "audit mode on".to_owned()
        }
        (Some(_), _) if audit_field(field).is_some() => "audit mode off".to_owned(),
        (Some(old), Some(new)) => format!("{field}: {old} -> {new}"),
        (None, Some(new)) => format!("{field}: added {new}"),
        (Some(old), None) => format!("{field}: removed {old}"),
        (None, None) => field.clone(),
    }
}

/// `field`, if it is of the source that stands for audit mode.
fn audit_field(field: &str) -> Option<SourceField<'_>> {
    SourceField::parse(field).filter(SourceField::is_of_audit_mode)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn source_of_audit_mode_is_shown_as_the_mode() {
        for (side, expected) in [("New", "audit mode on"), ("Old", "audit mode off")] {
            let differences = json!([
                {"Field": "Sources[lictor.audit].Action", side: "deny"},
                {"Field": "Sources[lictor.audit].Description", side: "audit"},
                {"Field": "Sources[web].Action", "New": "deny"},
            ]);
            let change =
                serde_json::from_value(json!({"Name": "api", "Actor": {}, "Differences": differences})).unwrap();

            let shown = text(&change);

            let lines = Vec::from_iter(shown.lines().skip(1).map(str::trim));
            assert_eq!(lines, [expected, "Sources[web].Action: added deny"]);
        }
    }
}
