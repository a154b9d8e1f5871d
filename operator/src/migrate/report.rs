//! Summarizes a report.

use super::{Finding, Outcome, Report};

const LABELS: [(Outcome, &str); 4] = [
    (Outcome::Refused, "refused"),
    (Outcome::Unsupported, "unsupported"),
    (Outcome::Warning, "warning"),
    (Outcome::Works, "works"),
];

impl Report {
    /// Whether an object is refused or unsupported.
    pub fn is_blocked(&self) -> bool {
        self.findings.iter().any(|finding| finding.result > Outcome::Warning)
    }

    /// The report as text: the findings, worst first, and their counts.
    pub fn lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if self.assumes_datacenter {
            lines.push("Assuming a ConsulDatacenter with profile ConsulK8s for all namespaces.".to_owned());
        }
        lines.extend(self.finding_lines());
        lines.extend(self.skipped.iter().map(|line| format!("{:<12} {line}", "skipped")));
        let counts = LABELS.map(|(outcome, label)| format!("{label}: {}", self.with(outcome).count())).join(", ");
        lines.push(format!("{counts}, not in the mesh: {}, skipped: {}", self.unaffected, self.skipped.len()));
        lines
    }

    pub(super) fn finding_lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (outcome, label) in LABELS {
            for Finding { kind, namespace, name, source, messages, .. } in self.with(outcome) {
                let name = if namespace.is_empty() { name.clone() } else { format!("{namespace}/{name}") };
                let source = if source.is_empty() { String::new() } else { format!("({source})") };
                let object: Vec<_> = [kind, &name, &source].into_iter().filter(|it| !it.is_empty()).cloned().collect();
                lines.push(format!("{label:<12} {}", object.join(" ")));
                lines.extend(messages.iter().map(|message| format!("{:<12}   {message}", "")));
            }
        }
        lines
    }

    fn with(&self, outcome: Outcome) -> impl Iterator<Item = &Finding> {
        self.findings.iter().filter(move |finding| finding.result == outcome)
    }
}
