//! Kubernetes quantities, such as `100m` and `64Mi`.

/// Parses a non-negative quantity. `f64` is exact for byte counts up to 8 PiB.
pub(crate) fn parse(quantity: &str) -> Option<f64> {
    let quantity = quantity.strip_prefix('+').unwrap_or(quantity);
    let digits = quantity.find(|it: char| !it.is_ascii_digit() && it != '.').unwrap_or(quantity.len());
    let (number, suffix) = quantity.split_at(digits);
    let power = |suffixes: [&str; 6]| (1..).zip(suffixes).find(|(_, it)| *it == suffix).map(|(power, _)| power);
    let factor = match (suffix, power(["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"]), power(["k", "M", "G", "T", "P", "E"])) {
        ("", ..) => 1.0,
        ("m", ..) => 1e-3,
        (_, Some(power), _) => 1024_f64.powi(power),
        (.., Some(power)) => 1000_f64.powi(power),
        _ => 10_f64.powi(suffix.strip_prefix(['e', 'E'])?.parse().ok()?),
    };
    Some(number.parse::<f64>().ok()? * factor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_compare_by_value() {
        assert_eq!(parse("1Gi"), parse("1024Mi"));
        assert_eq!(parse("1.5G"), parse("15e8"));
        assert_eq!(parse("2000m"), Some(2.0));
        assert!(parse("10G") < parse("10Gi") && parse("999Gi") < parse("1Ti"));
        assert_eq!(parse("+1E"), Some(1e18));
        assert_eq!(["1Gb", "-1", "inf", ""].map(parse), [None; 4]);
    }
}
