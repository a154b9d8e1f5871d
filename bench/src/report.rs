//! Report formatting.

use std::path::Path;
use std::process::Command;

/// Prints the command, binary and machine that produced the results.
pub(crate) fn heading(lictor: &Path) {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    println!("command: lictor-bench {}", arguments.join(" "));
    let output = Command::new(lictor).arg("version").output().map(|it| it.stdout).unwrap_or_default();
    let version = String::from_utf8_lossy(&output).lines().next().unwrap_or("unknown").to_owned();
    println!("program: {} ({version})", lictor.display());
    let processors = std::thread::available_parallelism().map_or(0, usize::from);
    let info = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": ").map(|it| it.1));
    let load = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let load = load.split(' ').next().unwrap_or("unknown");
    println!("load average before: {load}");
    println!("\n| what | value |\n|---|---|\n| machine | {processors} cores, {} |\n", model.unwrap_or("unknown model"));
}

/// Two cells of a table: `value`, with a mark if it exceeds `limit`, and that limit.
pub(crate) fn with_limit(value: f64, limit: f64, digits: usize) -> String {
    let mark = if value > limit { " **missed**" } else { "" };

    format!("{}{mark} | {}", number(value, digits), number(limit, digits))
}

/// The median, which one slow round does not move.
pub(crate) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    let at = |position: usize| values.get(position).copied().unwrap_or(f64::NAN);
    f64::midpoint(at(values.len() / 2), at(values.len().saturating_sub(1) / 2))
}

/// Nearest-rank quantile. The 99th percentile of ten values is their maximum.
pub(crate) fn quantile(mut values: Vec<f64>, share: f64) -> f64 {
    values.sort_by(f64::total_cmp);
    let rank = (values.len() as f64 * share).ceil() as usize;
    values.get(rank.clamp(1, values.len().max(1)) - 1).copied().unwrap_or(f64::NAN)
}

/// Formats `value` with `digits` decimal places and a comma between thousands.
pub(crate) fn number(value: f64, digits: usize) -> String {
    if !value.is_finite() {
        return "–".to_owned();
    }
    let mut number = format!("{value:.digits$}");
    let mut end = number.find('.').unwrap_or(number.len());
    while end > 3 + usize::from(value < 0.0) {
        end -= 3;
        number.insert(end, ',');
    }
    number
}

/// Formats values as `median (min to max)`.
pub(crate) fn spread(values: &[f64], digits: usize) -> String {
    let least = values.iter().copied().fold(f64::INFINITY, f64::min);
    let most = values.iter().copied().fold(f64::NEG_INFINITY, f64::max);
    format!("{:.digits$} ({least:.digits$} to {most:.digits$})", median(values.to_vec()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_is_the_middle_value() {
        assert!((median(vec![9.0, 1.0, 2.0]) - 2.0).abs() < f64::EPSILON);
        assert!((median(vec![9.0, 1.0]) - 5.0).abs() < f64::EPSILON);
        assert_eq!(spread(&[9.0, 1.0, 2.0], 0), "2 (1 to 9)");
    }

    #[test]
    fn p99_of_few_values_is_the_maximum() {
        let ten: Vec<f64> = (1..=10).map(f64::from).collect();
        assert!((quantile(ten.clone(), 0.99) - 10.0).abs() < f64::EPSILON);
        assert!((quantile(ten.clone(), 0.5) - 5.0).abs() < f64::EPSILON);
        assert!((quantile(ten, 0.0) - 1.0).abs() < f64::EPSILON);
    }

    #[test]
    fn thousands_are_separated() {
        let numbers = [999.94, -999.0, -1234.5, 1_234_567.0, f64::NAN].map(|it| number(it, 1));
        assert_eq!(numbers, ["999.9", "-999.0", "-1,234.5", "1,234,567.0", "–"]);
    }
}
