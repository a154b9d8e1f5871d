//! Reports tests that return without having run. libtest counts them as passed, and `cargo xtask test` corrects that
//! from the lines `not run: NAME: REASON`. Prefer `#[ignore = "reason"]` where the reason is known at compile time.

use std::io::Write as _;

/// Reports that this machine cannot run the calling test. With `CI` set, that fails the test instead.
pub fn skipped(what: &str, reason: &str) {
    assert!(std::env::var_os("CI").is_none(), "CI is set and {what} cannot be tested here: {reason}");
    test_not_run(&format!("cannot test {what} here: {reason}"));
}

/// Reports that the settings of this run exclude the calling test. Call it on the test's own thread.
pub fn test_not_run(reason: &str) {
    // libtest names the thread after the test.
    not_run(std::thread::current().name().expect("the thread of a test has a name"), reason);
}

/// Reports that a test, or a part of one with a name of its own, did not run.
pub fn not_run(name: &str, reason: &str) {
    let line = format!("\nnot run: {name}: {}\n", reason.split_whitespace().collect::<Vec<_>>().join(" "));
    // Unlike `println!`, this bypasses libtest's output capture.
    std::io::stdout().write_all(line.as_bytes()).expect("stdout is writable");
}
