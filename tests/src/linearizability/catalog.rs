//! Sequential model of one service's instances in the catalog.

use std::collections::BTreeMap;

use super::Model;

/// An instance: its node and its id there.
pub type Instance = (String, String);

/// An operation on a service's instances.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CatalogInput {
    /// Add or replace an instance. The content must be unique within a history.
    Register(Instance, String),
    /// Remove an instance.
    Deregister(Instance),
    /// Remove a node with all that is on it.
    DeregisterNode(String),
    /// Read all instances.
    Instances,
}

/// The result of a catalog operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CatalogOutput {
    /// Done.
    Done,
    /// The registered instances.
    Registered(BTreeMap<Instance, String>),
}

/// The instances of one service. The last registration wins, and deregistered instances are never returned.
#[derive(Clone, Copy, Debug)]
pub struct Catalog;

impl Model for Catalog {
    type State = BTreeMap<Instance, String>;
    type Input = CatalogInput;
    type Output = CatalogOutput;

    fn initial() -> Self::State {
        BTreeMap::new()
    }

    fn step(state: &Self::State, input: &CatalogInput, output: Option<&CatalogOutput>) -> Option<Self::State> {
        let mut after = state.clone();
        match input {
            CatalogInput::Register(instance, content) => {
                after.insert(instance.clone(), content.clone());
            }
            CatalogInput::Deregister(instance) => {
                after.remove(instance);
            }
            CatalogInput::DeregisterNode(node) => after.retain(|(its, _), _| its != node),
            CatalogInput::Instances => {
                return match output {
                    None => Some(after),
                    Some(CatalogOutput::Registered(reported)) => (*reported == after).then_some(after),
                    Some(CatalogOutput::Done) => None,
                };
            }
        }
        matches!(output, None | Some(CatalogOutput::Done)).then_some(after)
    }
}
