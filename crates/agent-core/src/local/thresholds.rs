//! Success and failure thresholds: how many consecutive results change a check's status. Does no I/O.

use lictor_config::CheckDefinition;
use lictor_types::CheckStatus;

/// Counts consecutive results.
#[derive(Clone, Debug)]
pub(super) struct Thresholds {
    before_passing: u32,
    before_warning: u32,
    before_critical: u32,
    successes: u32,
    failures: u32,
}

impl Thresholds {
    /// As in Consul, the first result always counts: a new check is critical, and a failure must not improve it to
    /// warning.
    pub(super) fn of(definition: &CheckDefinition) -> Self {
        Self {
            before_passing: definition.success_before_passing,
            // Unset or zero defaults to the critical threshold.
            before_warning: definition
                .failures_before_warning
                .filter(|failures| *failures > 0)
                .unwrap_or(definition.failures_before_critical),
            before_critical: definition.failures_before_critical,
            successes: definition.success_before_passing,
            failures: definition.failures_before_critical,
        }
    }

    /// Counts a result and returns the new status, or `None` to leave it unchanged.
    pub(super) fn count(&mut self, status: CheckStatus) -> Option<CheckStatus> {
        if status == CheckStatus::Critical {
            self.failures = self.failures.saturating_add(1);
            self.successes = 0;
            if self.failures >= self.before_critical {
                Some(CheckStatus::Critical)
            } else {
                (self.failures >= self.before_warning).then_some(CheckStatus::Warning)
            }
        } else {
            self.successes = self.successes.saturating_add(1);
            self.failures = 0;
            (self.successes >= self.before_passing).then_some(status)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use CheckStatus::{Critical, Passing, Warning};

    #[test]
    fn consecutive_results_change_status() {
        let definition = CheckDefinition {
            success_before_passing: 2,
            failures_before_warning: Some(2),
            failures_before_critical: 3,
            ..CheckDefinition::default()
        };
        assert_eq!(Thresholds::of(&definition).count(Critical), Some(Critical), "the first run counts");
        let mut thresholds = Thresholds::of(&definition);
        assert_eq!(thresholds.count(Passing), Some(Passing), "the first run counts");
        let results = [Critical, Critical, Critical, Passing, Critical, Passing, Passing]
            .map(|results| thresholds.count(results));
        assert_eq!(results, [None, Some(Warning), Some(Critical), None, None, None, Some(Passing)]);
    }

    #[test]
    fn no_failure_is_enough_for_a_warning() {
        let definition = CheckDefinition {
            failures_before_warning: Some(0),
            failures_before_critical: 2,
            ..CheckDefinition::default()
        };
        let mut thresholds = Thresholds::of(&definition);
        assert_eq!(
            [Passing, Critical, Critical].map(|result| thresholds.count(result)),
            [Some(Passing), None, Some(Critical)]
        );
    }

    #[test]
    fn without_thresholds_every_run_counts() {
        let mut thresholds = Thresholds::of(&CheckDefinition::default());
        assert_eq!(thresholds.count(Critical), Some(Critical));
        assert_eq!(thresholds.count(Passing), Some(Passing));
    }
}
