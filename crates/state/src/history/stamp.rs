//! What the leader adds to a log entry, so that its change is recorded.

use lictor_types::history::{Actor, Origin};
use lictor_types::{Access, Resource, encoding};
use minicbor::{Decode, Encode};

use crate::access::{LeaderTask, Rules};
use crate::store::Store;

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
        Self { actor, writer: None, is_shared: false, is_login: false }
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

    /// Encodes the log entry `envelope` with this author's stamp.
    pub fn stamp(&self, envelope: &impl Encode<()>) -> Vec<u8> {
        let Self { actor, writer, is_shared, is_login } = self;
        // Without ACLs, only their addresses tell writers apart.
        let address =
            actor.source_address.filter(|_| writer.is_none() && actor.accessor_id.is_none()).map(|it| it.to_string());
        let writer = [writer, &actor.accessor_id, &actor.agent, &address].into_iter().find_map(Option::as_deref);
        let actor = encoding::encode(actor);
        let stamp =
            Stamp { writer: writer.unwrap_or_default(), actor: &actor, is_shared: *is_shared, is_login: *is_login };
        encoding::encode_with(envelope, Some(&stamp))
    }
}

impl Store {
    /// The caller that has `rules`.
    #[doc(hidden)]
    pub fn author(&self, rules: &Rules, mut origin: Origin) -> Author {
        let is_shared = rules.permits(Resource::Operator, "", Access::Write);
        let user = origin.user.take().filter(|_| is_shared);
        let mut author = Author { is_shared, ..Author::at(origin) };
        author.actor.kubernetes_user = user.map(bounded);
        let Some(accessor_id) = rules.accessor_id() else { return author };
        author.actor.accessor_id = Some(accessor_id.to_owned());
        let Some(token) = self.tokens.get(accessor_id) else { return author };
        let login =
            self.history.logins.get(accessor_id).filter(|_| !token.auth_method.is_empty()).map(ToString::to_string);
        if login.is_some() {
            author.actor.subject = self.history.subjects.get(accessor_id).map(ToString::to_string);
        }

        // Each login has a new token, which must not be a new share.
        let service = token.service_identities.first().filter(|_| token.login_node.is_some());
        author.writer = login.clone().or_else(|| service.map(|it| it.service_name.clone()));
        let node = || token.login_node.as_ref().map(|node| format!("the node {node}"));
        let description = || Some(bounded(token.description.clone())).filter(|it| !it.is_empty());
        author.actor.identity = login.or_else(node).or_else(description);
        author
    }
}
