//! Adapts key histories to the linearizability checker.

use lictor_tests::linearizability::{self, BUDGET, Register};

use crate::history::{Action, Operation, Output};

pub(crate) use lictor_tests::linearizability::Verdict;

/// Checks the operations on one key, which is initially absent.
pub(crate) fn check(operations: &[Operation]) -> Verdict {
    let operations: Vec<_> = operations
        .iter()
        .map(|operation| {
            let input = match operation.action {
                Action::Get => (None, None),
                Action::Set(new) => (None, Some(new)),
                Action::Delete => (None, Some(0)),
                Action::Cas { expected, new } => (Some(expected), Some(new)),
            };
            let output = match operation.output {
                Output::Written(_) => Some(Ok(true)),
                Output::NotApplied => Some(Ok(false)),
                Output::Read { value, .. } => Some(Err(value)),
                Output::Unknown => None,
            };
            linearizability::Operation::<Register> { input, output, began: operation.began, ended: operation.ended }
        })
        .collect();
    linearizability::check(&operations, BUDGET)
}
