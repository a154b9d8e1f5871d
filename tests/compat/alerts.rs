//! Checks and tests the operator's alert rules with `promtool`.

use std::path::Path;
use std::time::Duration;

use lictor_tests::debian::PROMTOOL;
use lictor_tests::tools;

const RULES: &str = "../../operator/src/controllers/datacenter/monitoring/rules.yaml";
const CASES: &str = "alerts.yaml";

#[test]
fn every_alert_is_valid_and_fires_when_it_should() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("compat");
    for arguments in [["check", "rules", RULES], ["test", "rules", CASES]] {
        let mut promtool = crate::must_succeed("promtool", PROMTOOL.command(&crate::cache()));
        let output = tools::captured(promtool.current_dir(&directory).args(arguments), Duration::from_secs(120));
        crate::must_succeed("promtool", output);
    }
    let [rules, cases] = [RULES, CASES].map(|path| std::fs::read_to_string(directory.join(path)).expect("readable"));
    let alerts: Vec<&str> = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    let untested: Vec<_> = alerts.iter().filter(|name| !cases.contains(&format!("alertname=\"{name}\""))).collect();
    assert!(!alerts.is_empty() && untested.is_empty(), "no case in {CASES} fires {untested:?}");
}
