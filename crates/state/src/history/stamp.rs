//! What the leader adds to a log entry, so that its change is recorded.

use lictor_types::history::{Actor, OPERATOR_ACCESSOR, Origin, ReportedChange};
use lictor_types::{Access, Resource, encoding};
use minicbor::{Decode, Encode};

use super::View;
use crate::access::{LeaderTask, Rules};
use crate::store::Store;
use crate::tables::Key;

/// Maximum bytes of a name in an [`Actor`].
const NAME_BYTES_MAX: usize = 256;

/// An [`Author`] in a log entry.
#[derive(Clone, Copy, Debug, Encode, Decode)]
#[doc(hidden)]
#[non_exhaustive]
pub struct Stamp<'a> {
    #[b(0)]
    pub(super) writer: &'a str,
    /// An encoded [`Actor`], which `apply` copies unread.
    #[cbor(b(1), with = "minicbor::bytes")]
    pub(super) actor: &'a [u8],
    #[n(2)]
    pub(super) is_shared: bool,
    #[n(3)]
    pub(super) is_login: bool,
    /// Encoded [`Details`]. A server of 0.4.0 skips them.
    #[cbor(b(4), with = "minicbor::bytes")]
    details: Option<&'a [u8]>,
}

/// What a record needs beyond its entry and the state.
#[derive(Clone, Debug, Default, Encode, Decode)]
#[cbor(map)]
pub(super) struct Details {
    #[n(0)]
    pub(super) views: Vec<View>,
    /// The entry itself then changes nothing.
    #[n(1)]
    pub(super) reported: Option<ReportedChange>,
}

impl Stamp<'_> {
    pub(super) fn details(&self) -> Details {
        self.details.and_then(|details| encoding::decode(details).ok()).unwrap_or_default()
    }
}

/// An actor, with the share of the history that its changes use.
#[derive(Clone, Debug)]
#[doc(hidden)]
#[non_exhaustive]
pub struct Author {
    pub actor: Actor,
    /// The key of its share. `None` for the accessor.
    writer: Option<String>,
    /// Whether each namespace that it writes for has a share of its own.
    is_shared: bool,
    is_login: bool,
    details: Option<Box<Details>>,
}

fn bounded(mut name: String) -> String {
    name.truncate(name.floor_char_boundary(NAME_BYTES_MAX));
    name
}

impl Author {
    /// A caller without a token.
    pub fn at(origin: Origin) -> Self {
        let mut actor = Actor::default();
        actor.source_address = origin.address;
        actor.agent = origin.agent.map(bounded);
        Self { actor, writer: None, is_shared: false, is_login: false, details: None }
    }

    /// A user whom the auth method `method` has just verified, with the claim `sub` if it has one.
    pub fn of_login(method: &str, user: &str, subject: Option<&str>, origin: Origin) -> Self {
        let mut author = Self { writer: Some(method.to_owned()), is_login: true, ..Self::at(origin) };
        author.actor.identity = Some(format!("{} via {}", bounded(user.to_owned()), bounded(method.to_owned())));
        author.actor.subject = subject.map(|subject| bounded(subject.to_owned()));
        author
    }

    /// The servers themselves.
    pub fn of_task(task: LeaderTask) -> Self {
        let identity = match task {
            LeaderTask::Initialize => "the servers' configuration",
            LeaderTask::Replicate => "the servers' replication or peering",
            _ => "the servers",
        };
        let mut author = Self { writer: Some(identity.to_owned()), ..Self::at(Origin::default()) };
        author.actor.identity = Some(identity.to_owned());
        author
    }

    /// Has the record show a value that the state cannot read.
    pub fn add_view(&mut self, view: View) {
        self.details.get_or_insert_default().views.push(view);
    }

    /// Has the entry record a change outside the state.
    pub fn report(&mut self, change: ReportedChange) {
        self.details.get_or_insert_default().reported = Some(change);
    }

    /// Whether [`Author::report`] has been called.
    pub fn has_report(&self) -> bool {
        self.details.as_ref().is_some_and(|details| details.reported.is_some())
    }

    /// Encodes the log entry `envelope` with this author's stamp.
    pub fn stamp(&self, envelope: &impl Encode<()>) -> Vec<u8> {
        let Self { actor, writer, is_shared, is_login, details } = self;
        // Without ACLs, only their addresses tell writers apart.
        let address =
            actor.source_address.filter(|_| writer.is_none() && actor.accessor_id.is_none()).map(|it| it.to_string());
        let writer = [writer, &actor.accessor_id, &actor.agent, &address].into_iter().find_map(Option::as_deref);
        let actor = encoding::encode(actor);
        let details = details.as_ref().map(encoding::encode);
        let stamp = Stamp {
            writer: writer.unwrap_or_default(),
            actor: &actor,
            is_shared: *is_shared,
            is_login: *is_login,
            details: details.as_deref(),
        };
        encoding::encode_with(envelope, Some(&stamp))
    }
}

impl Store {
    /// The caller that has `rules`.
    #[doc(hidden)]
    pub fn author(&self, rules: &Rules, mut origin: Origin) -> Author {
        let is_shared = rules.permits(Resource::Operator, "", Access::Write);
        let user = origin.user.take().filter(|_| is_shared).map(bounded);
        let mut author = Author { is_shared, ..Author::at(origin) };
        let actor = &mut author.actor;
        actor.separates_claims = Some(true);
        actor.accessor_id = rules.accessor_id().map(str::to_owned);

        // Only the operator has its users from Kubernetes' admission.
        if is_shared && rules.accessor_id() == Some(OPERATOR_ACCESSOR) {
            actor.identity = Some("the operator".to_owned());
            actor.kubernetes_user = user;
            return author;
        }
        actor.claimed_user = user;

        let Some(token) = rules.accessor_id().and_then(|id| self.tokens.get(id)) else { return author };
        let id = token.accessor_id.as_str();
        if let Some(login) = self.history.logins.get(id).filter(|_| !token.auth_method.is_empty()) {
            actor.identity = Some(login.to_string());
            actor.subject = self.history.subjects.get(id).map(ToString::to_string);
            // Each login has a new token, which must not be a new share.
            author.writer = Some(login.to_string());
        } else if let Some(node) = &token.login_node {
            actor.identity = Some(format!("the node {node}"));
            author.writer = token.service_identities.first().map(|service| service.service_name.clone());
        } else if !token.description.is_empty() {
            actor.token_description = Some(bounded(token.description.clone()));
        }

        author
    }

    /// Decodes the actor of a record. A name that 0.4.0 has stored for a token is a claim, unless its login is known.
    pub(super) fn stored_actor(&self, encoded: &[u8]) -> Actor {
        let mut actor: Actor = encoding::decode(encoded).unwrap_or_default();
        if actor.separates_claims.is_some() {
            return actor;
        }

        actor.claimed_user = actor.kubernetes_user.take();
        if let Some(id) = &actor.accessor_id
            && self.history.logins.get(id.as_str()).map(Key::as_str) != actor.identity.as_deref()
        {
            actor.token_description = actor.identity.take();
        }
        actor
    }
}
