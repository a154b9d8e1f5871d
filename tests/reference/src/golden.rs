//! Golden files: bytes that a release wrote. `LICTOR_BLESS=1` creates a missing one and overwrites none.

use std::fmt::Debug;
use std::{env, fs};

use data_encoding::HEXLOWER;
use minicbor::{Decode, Encode};

/// Returns the content of a golden file, given its path from the repository root. `create` makes that of a new one.
///
/// # Panics
/// The file cannot be read or written.
pub fn read(path: &str, create: impl FnOnce() -> String) -> String {
    let file = crate::absolute(path);
    if env::var_os("LICTOR_BLESS").is_some() && !file.exists() {
        fs::write(&file, create() + "\n").unwrap_or_else(|error| panic!("failed to write {path}: {error}"));
    }
    crate::read(path).trim().to_owned()
}

/// Compares the binary encoding of `value` with a golden file, in both directions.
///
/// # Panics
/// They differ.
pub fn check_encoding<T>(path: &str, value: &T)
where
    T: Encode<()> + for<'b> Decode<'b, ()> + PartialEq + Debug,
{
    let hex = HEXLOWER.encode(&minicbor::to_vec(value).expect("a vector takes any bytes"));
    let golden = read(path, || hex.clone());
    let stored = HEXLOWER.decode(golden.as_bytes()).unwrap_or_else(|error| panic!("{path}: {error}"));
    let decoded: T = minicbor::decode(&stored).unwrap_or_else(|error| panic!("{path}: {error}"));
    assert_eq!(&decoded, value, "{path}: the stored bytes decode to another value");
    assert_eq!(hex, golden, "{path}: the bytes have changed");
}
