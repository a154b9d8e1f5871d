//! The resources of an open stream that either side has rejected. An error lasts until its resource is accepted or is
//! no longer exported.

use std::collections::BTreeMap;

use lictor_peering::limits::SERVICES_MAX;
use lictor_peering::names::excerpt;
use lictor_peering::wire::{ResourceType, Response};
use lictor_peering::{Edit, import};

/// Beyond these, an error replaces the newest one.
const ERRORS_MAX: usize = 256;
/// It covers every resource that a peer may read before it acknowledges one.
const UNACKNOWLEDGED_MAX: usize = 3 * SERVICES_MAX;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Import,
    Export,
}

#[derive(Clone, PartialEq, Eq)]
struct Resource {
    direction: Direction,
    kind: Option<ResourceType>,
    /// In lower case.
    id: String,
}

#[derive(Default)]
pub(super) struct Rejections {
    /// Oldest first.
    errors: Vec<(Resource, String)>,
    /// Our exports, by nonce.
    unacknowledged: BTreeMap<String, Resource>,
}

impl Resource {
    fn new(direction: Direction, response: &Response) -> Self {
        let kind = ResourceType::of_url(&response.type_url);
        Self { direction, kind, id: excerpt(&response.id).to_ascii_lowercase() }
    }
}

impl Rejections {
    /// The newest error that still holds; empty without one.
    pub(super) fn newest(&self) -> &str {
        self.errors.last().map_or("", |(_, error)| error)
    }

    /// Records the outcome of an import.
    pub(super) fn imported(&mut self, response: &Response, error: Option<String>) {
        if error.is_none() {
            self.forget_unlisted(Direction::Import, response);
        }
        self.set(Resource::new(Direction::Import, response), error);
    }

    /// Records an export that is about to be sent.
    pub(super) fn exported(&mut self, response: &Response) {
        self.forget_unlisted(Direction::Export, response);

        if self.unacknowledged.len() >= UNACKNOWLEDGED_MAX {
            self.unacknowledged.pop_first();
        }
        self.unacknowledged.insert(response.nonce.clone(), Resource::new(Direction::Export, response));
    }

    /// Records the peer's acknowledgement of an export.
    pub(super) fn acknowledged(&mut self, nonce: &str, error: Option<String>) {
        match self.unacknowledged.remove(nonce) {
            Some(resource) => self.set(resource, error),
            // Nothing can show that such an error is over, so it lasts as long as the stream.
            None if error.is_some() => {
                self.set(Resource { direction: Direction::Export, kind: None, id: String::new() }, error);
            }
            None => {}
        }
    }

    fn set(&mut self, resource: Resource, error: Option<String>) {
        self.errors.retain(|(rejected, _)| *rejected != resource);

        if let Some(error) = error {
            self.errors.truncate(ERRORS_MAX - 1);
            self.errors.push((resource, error));
        }
    }

    /// If `response` is a list of services, drops the errors of those that it lacks.
    fn forget_unlisted(&mut self, direction: Direction, response: &Response) {
        let Ok((ResourceType::ServiceList, list)) = import::value(response) else { return };
        let is_service =
            |resource: &Resource| resource.direction == direction && resource.kind == Some(ResourceType::Service);

        let rejected = self.errors.iter().map(|(resource, _)| resource).filter(|resource| is_service(resource));
        let edits = import::service_list(list, rejected.map(|resource| resource.id.as_str()));

        for edit in edits.unwrap_or_default() {
            if let Edit::Prune(unlisted) = edit {
                self.errors.retain(|(resource, _)| !(is_service(resource) && unlisted.contains(&resource.id)));
            }
        }
    }
}
