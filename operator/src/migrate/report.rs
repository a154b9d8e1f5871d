//! Summarizes a report.

use super::{Finding, Outcome, Report};

impl Report {
    /// Whether an object is refused or unsupported.
    pub fn is_blocked(&self) -> bool {
        self.findings.iter().any(|finding| finding.result > Outcome::Warning)
    }

    /// The report as text: the findings, worst first, and their counts.
    pub fn lines(&self) -> Vec<String> {
        const LABELS: [(Outcome, &str); 4] = [
            (Outcome::Works, "works"),
            (Outcome::Warning, "warning"),
            (Outcome::Unsupported, "unsupported"),
            (Outcome::Refused, "refused"),
        ];
        let (mut lines, mut counts) = (Vec::new(), Vec::new());
        if self.assumes_datacenter {
            lines.push("Assuming a ConsulDatacenter with profile ConsulK8s for all namespaces.".to_owned());
        }
        for (outcome, label) in LABELS.into_iter().rev() {
            let findings: Vec<_> = self.findings.iter().filter(|finding| finding.result == outcome).collect();
            counts.push(format!("{label}: {}", findings.len()));
            for Finding { kind, namespace, name, source, messages, .. } in findings {
                let name = if namespace.is_empty() { name.clone() } else { format!("{namespace}/{name}") };
                let source = if source.is_empty() { String::new() } else { format!("({source})") };
                let object: Vec<_> = [kind, &name, &source].into_iter().filter(|it| !it.is_empty()).cloned().collect();
                lines.push(format!("{label:<12} {}", object.join(" ")));
                lines.extend(messages.iter().map(|message| format!("{:<12}   {message}", "")));
            }
        }
        lines.extend(self.skipped.iter().map(|line| format!("{:<12} {line}", "skipped")));
        lines.push(format!(
            "{}, not in the mesh: {}, skipped: {}",
            counts.join(", "),
            self.unaffected,
            self.skipped.len()
        ));
        lines
    }
}
