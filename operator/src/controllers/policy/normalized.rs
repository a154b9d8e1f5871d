//! Reads normalized entries. The operator holds them as JSON strings, which are small and cheap to compare. Pure.
//!
//! Invariant: a normalized entry decodes, because the servers' own parser has produced it.

use lictor_crds::policy::Kind;
use lictor_peering::PeerSources;
use lictor_types::policy::{Body, ListedSource, Object, SourceList, View};
use lictor_types::{ConfigKind, SourceIntention};
use serde::Deserialize;
use serde_json::{Value, json};

use super::entry::{intentions_json, sources_json};
use super::peer_sources;

/// A normalized `service-intentions` entry.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct IntentionsBody {
    /// The destination.
    pub name: String,
    /// The local ones.
    pub sources: Vec<SourceIntention>,
    #[serde(default)]
    pub peer_sources: PeerSources,
}

/// The view of `body`. An entry that stores nothing has an empty body, which yields the default.
pub(crate) fn view<V: View>(body: &str) -> V {
    V::from_object(&object(body)).unwrap_or_default()
}

/// The view of `body`, whatever its kind. Intentions have [`IntentionsBody`] instead.
pub(crate) fn any_view(kind: Kind, body: &str) -> Body {
    config_kind(kind).ok().and_then(|kind| Body::decode(kind, &object(body)).ok()).unwrap_or(Body::Unread)
}

pub(super) fn config_kind(kind: Kind) -> Result<ConfigKind, String> {
    kind.entry_kind().unwrap_or_default().parse()
}

fn object(body: &str) -> Object {
    serde_json::from_str(body).unwrap_or_default()
}

impl IntentionsBody {
    /// An empty `body` yields no sources.
    pub(crate) fn parse(body: &str) -> Self {
        serde_json::from_str(body).unwrap_or_default()
    }

    /// From the form of the HTTP API. `None` if a source has a field that this release does not know.
    pub(super) fn from_api(name: &str, listed: &SourceList) -> Option<Self> {
        let mut body = Self { name: name.to_owned(), ..Self::default() };

        for source in &listed.sources {
            let list = match source.peer.as_str() {
                "" => &mut body.sources,
                peer => body.peer_sources.entry(peer.to_owned()).or_default(),
            };
            list.push(source.intention().ok()?);
        }
        Some(body)
    }

    /// The form of the HTTP API, in which the sources of peers follow the local ones.
    pub(super) fn to_api(&self) -> Value {
        let mut sources = Vec::from_iter(self.sources.iter().map(|source| json!(source)));
        for (peer, of_peer) in &self.peer_sources {
            sources.extend(of_peer.iter().map(|source| ListedSource::encode(source, peer).to_value()));
        }

        json!({ "Name": self.name, "Sources": sources })
    }

    pub(super) fn into_json(self) -> Option<String> {
        let local = intentions_json(&self.name, &sources_json(&self.name, self.sources));

        peer_sources::add(&self.name, Some(local), &self.peer_sources)
    }

    /// The local sources, and those of peers.
    pub(super) fn all_sources(&mut self) -> impl Iterator<Item = &mut SourceIntention> {
        self.sources.iter_mut().chain(self.peer_sources.values_mut().flatten())
    }
}
