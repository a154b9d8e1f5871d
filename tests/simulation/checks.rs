//! Health check clients. A check's output is modelled as a register, written by registrations and read by health
//! queries.

use std::sync::Arc;

use lictor_runtime::{Rng, SeededRng};
use lictor_types::command::{Deregistration, Effect};
use lictor_types::{Answer, CheckStatus, Command, Consistency, HealthCheck, Query, Read};

use crate::clients::{ClientContext, registration};
use crate::history::{Action, History, Output, Value};
use crate::reach::Reach;

/// Name prefix of these registers.
pub(crate) const PREFIX: &str = "check/";
/// Number of checks shared by all clients.
const CHECKS: u64 = 2;

/// A client of checks.
pub(crate) struct Checks {
    reach: Arc<Reach>,
    history: History,
    rng: SeededRng,
}

impl Checks {
    pub(crate) fn new(context: &ClientContext, reach: Arc<Reach>, rng: SeededRng) -> Self {
        Self { reach, history: context.history.clone(), rng }
    }

    /// Runs a random operation on a random check.
    pub(crate) async fn one(&self) {
        let check = format!("{PREFIX}{}", self.rng.below(CHECKS));
        match self.rng.below(10) {
            0..4 => self.write(&check, Action::Set(self.history.fresh())).await,
            4 => self.write(&check, Action::Delete).await,
            5..8 => self.get(&check, Consistency::Consistent).await,
            _ => self.get(&check, Consistency::Default).await,
        }
    }

    async fn write(&self, check: &str, action: Action) {
        let mut registration = registration(&node(check));
        let id: lictor_types::CheckId = "mood".parse().expect("a legal id");
        let command = match action {
            Action::Set(value) => {
                let status = [CheckStatus::Passing, CheckStatus::Warning, CheckStatus::Critical][value as usize % 3];
                registration.check = Some(HealthCheck::new(id, "mood", status, &value.to_string()));
                Command::Register(Box::new(registration))
            }
            _ => Command::Deregister(Deregistration {
                node: registration.node,
                service_id: None,
                check_id: Some(id),
                authorized_service: None,
            }),
        };
        let Some(handle) = self.reach.handle().await else { return };
        let operation = self.history.begin(check, action, None);
        let outcome = self.reach.send(&handle, command).await;
        let output = match outcome.map(|outcome| (outcome.index, outcome.effect)) {
            Some((index, Effect::Applied)) => Output::Written(index),
            Some((_, other)) => {
                self.history.broken(format!("{check} {action:?} returned {other:?}"));
                Output::Unknown
            }
            None => Output::Unknown,
        };
        self.history.end(operation, output);
    }

    async fn get(&self, check: &str, consistency: Consistency) {
        let Some(handle) = self.reach.handle().await else { return };
        let operation = self.history.begin(check, Action::Get, None);
        let read = self.reach.query(&handle, query_of(check), consistency).await;
        let output = read.map_or(Output::Unknown, |read| Output::Read { value: value_of(&read), index: read.index });
        self.history.end(operation, output);
    }
}

fn node(check: &str) -> String {
    check.replace('/', "-")
}

/// The query that reads a check.
pub(crate) fn query_of(check: &str) -> Query {
    Query::HealthNode(node(check).parse().expect("a legal name"))
}

/// The check's value, or 0 if it does not exist.
pub(crate) fn value_of(read: &Read) -> Value {
    let Answer::Checks(checks) = &read.answer else { return 0 };
    checks.first().and_then(|check| check.output.parse().ok()).unwrap_or_default()
}
