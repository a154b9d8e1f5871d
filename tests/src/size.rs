//! Test sizes: small by default, full with `LICTOR_FULL=1`, which `cargo xtask test --full` sets.

/// Whether this is a full run.
pub fn is_full_run() -> bool {
    std::env::var_os("LICTOR_FULL").is_some_and(|value| value == "1")
}

/// Returns `full` in a full run and `small` otherwise.
pub fn sized<T>(small: T, full: T) -> T {
    if is_full_run() { full } else { small }
}

/// The number in the environment variable `name`, if that is set.
pub fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().unwrap_or_else(|_| panic!("{name}={value} is not a number")))
}
