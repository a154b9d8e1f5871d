//! A mutation fuzzer for the parsers of network and file input.
//!
//! ```text
//! target's seeds + corpus/NAME/* ─> mutate ─> target ─> new outcome? ─> add as a seed
//!                                                   └─> panic? ─> minimize, print with its seed, fail the test
//! ```
//!
//! It is not coverage-guided, which would need a nightly compiler. Instead the target returns a number for each
//! input's outcome, and an input with a new outcome becomes a seed. A target that distinguishes its errors thus guides
//! the fuzzer from one to the next.
//!
//! A target is a test named `fuzz_...` in the crate under test, so it can call private parsers. As a test it runs a
//! fixed, deterministic set of inputs. `cargo xtask test fuzz --seconds N` runs for that long with a random seed, and
//! `LICTOR_FUZZ_SEED` replays a seed. Add findings to the corpus, which every run tries first.
//!
//! Invariants
//! - The inputs are determined by the RNG seed, the seed inputs and the target's earlier outcomes.
//! - No input is longer than [`INPUT_BYTES_MAX`], no more than [`SEEDS_MAX`] are seeds.

pub mod random;

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use data_encoding::HEXLOWER;
use lictor_runtime::{Rng, SeededRng, SystemRng};

/// Maximum input size.
pub const INPUT_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of seed inputs.
pub const SEEDS_MAX: usize = 4096;
/// Maximum mutations per input.
const CHANGES_MAX: u64 = 8;
/// Maximum attempts to minimize a failing input.
const SHRINKS_MAX: usize = 5_000;
/// Per-input timeout. A hang counts as a failure.
const INPUT_LIMIT: Duration = Duration::from_secs(20);
/// Boundary values of integer fields.
const EDGES: [u64; 16] = [
    0,
    1,
    2,
    0x7f,
    0x80,
    0xc0,
    0xff,
    0x100,
    0x3fff,
    0x7fff,
    0x8000,
    0xffff,
    0x10000,
    0x7fff_ffff,
    0xffff_ffff,
    u64::MAX,
];

/// A fuzz target.
pub struct Target<'a> {
    /// The target's name, which is also its directory in the corpus.
    pub name: &'a str,
    /// Well-formed inputs to begin with.
    pub seeds: Vec<Vec<u8>>,
    /// Dictionary of tokens that are meaningful to the parser.
    pub words: &'a [&'a [u8]],
    /// How many inputs a test tries.
    pub cases: u64,
}

/// An outcome as a number.
pub fn outcome(of: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    of.hash(&mut hasher);
    hasher.finish()
}

impl Target<'_> {
    /// Runs the fuzzer. `case` panics if an input violates an invariant, and otherwise returns the outcome.
    ///
    /// # Panics
    /// Re-raises a panic of `case`, after printing the input's number and the minimized input.
    pub fn run(&self, case: impl Fn(&[u8]) -> u64) {
        let seconds = variable("LICTOR_FUZZ_SECONDS");
        let first =
            variable("LICTOR_FUZZ_SEED").unwrap_or(if seconds.is_some() { SystemRng.next_u64() >> 1 } else { 0 });
        println!("fuzz {}: from seed {first}", self.name);
        let watched = Arc::new(Watched::default());
        let (_running, ended) = channel();
        let (name, watching) = (self.name.to_owned(), Arc::clone(&watched));
        std::thread::spawn(move || watching.watch(&name, &ended));
        let case = |input: &[u8]| {
            watched.begins(input);
            case(input)
        };
        let mut seeds = self.seeds.clone();
        seeds.extend(corpus(self.name));
        let mut seen = HashSet::new();
        for (at, seed) in seeds.iter().enumerate() {
            seen.insert(self.attempt(&case, seed, &format!("seed {at} of the target and its corpus")));
        }
        let rng = SeededRng::new(first);
        let (begin, mut number, given) = (std::time::Instant::now(), 0, seeds.len());
        let limit = seconds.map(Duration::from_secs);
        while limit.map_or(number < self.cases, |limit| begin.elapsed() < limit) {
            let input = mutated(&rng, &seeds, self.words);
            let output = self.attempt(&case, &input, &format!("input {number} of LICTOR_FUZZ_SEED={first}"));
            if seeds.len() < SEEDS_MAX && seen.insert(output) {
                seeds.push(input);
            }
            number += 1;
        }
        println!(
            "summary: {}: {number} inputs from seed {first}, {} kinds of outcome beyond {given} seeds",
            self.name,
            seeds.len() - given
        );
    }

    fn attempt(&self, case: &impl Fn(&[u8]) -> u64, input: &[u8], what: &str) -> u64 {
        match catch_unwind(AssertUnwindSafe(|| case(input))) {
            Ok(output) => output,
            Err(panic) => {
                let smallest = shrunk(input, |input| catch_unwind(AssertUnwindSafe(|| case(input))).is_err());
                let bytes = smallest.len();
                eprintln!("fuzz {}: {what} fails; minimized to {bytes} bytes:", self.name);
                show(self.name, &smallest);
                std::panic::resume_unwind(panic)
            }
        }
    }
}

/// Prints a failing input.
fn show(name: &str, input: &[u8]) {
    let hex = HEXLOWER.encode(input);
    eprintln!("{:?}", String::from_utf8_lossy(input));
    eprintln!("add it to the corpus: echo {hex} > fuzz/corpus/{name}/DESCRIPTION.hex");
}

/// The current input, shared with the watchdog thread.
#[derive(Default)]
struct Watched(Mutex<(u64, Vec<u8>)>);

impl Watched {
    fn begins(&self, input: &[u8]) {
        let mut watched = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        watched.0 += 1;
        watched.1.clear();
        watched.1.extend_from_slice(input);
    }

    /// Exits the process if an input times out, which is the only way to stop an infinite loop.
    fn watch(&self, name: &str, ended: &Receiver<()>) {
        let mut before = 0;
        while ended.recv_timeout(INPUT_LIMIT) == Err(RecvTimeoutError::Timeout) {
            let watched = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            if watched.0 == before {
                eprintln!("fuzz {name}: an input took longer than {} s:", INPUT_LIMIT.as_secs());
                show(name, &watched.1);
                std::process::exit(101);
            }
            before = watched.0;
        }
    }
}

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Loads earlier findings. `.hex` files are hex-encoded, and all others are raw.
fn corpus(name: &str) -> Vec<Vec<u8>> {
    let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("corpus").join(name);
    let Ok(entries) = std::fs::read_dir(directory) else { return Vec::new() };
    let mut files: Vec<PathBuf> = entries.filter_map(Result::ok).map(|entry| entry.path()).collect();
    files.sort();
    let read = |path: PathBuf| {
        let bytes = std::fs::read(&path).ok()?;
        if path.extension().is_some_and(|it| it == "hex") { of_hex(&bytes) } else { Some(bytes) }
    };
    files.into_iter().filter_map(read).collect()
}

/// Decodes hex, ignoring surrounding whitespace.
pub fn of_hex(text: &[u8]) -> Option<Vec<u8>> {
    data_encoding::HEXLOWER_PERMISSIVE.decode(text.trim_ascii()).ok()
}

fn below(rng: &dyn Rng, limit: usize) -> usize {
    rng.below(limit.max(1) as u64) as usize
}

/// A random mutation of one of the seeds.
pub fn mutated(rng: &dyn Rng, seeds: &[Vec<u8>], words: &[&[u8]]) -> Vec<u8> {
    let one = |rng: &dyn Rng| seeds.get(below(rng, seeds.len())).cloned().unwrap_or_default();
    let mut input = one(rng);
    for _ in 0..=rng.below(CHANGES_MAX) {
        let at = below(rng, input.len());
        let to = at + below(rng, input.len().saturating_sub(at).min(64) + 1);
        match rng.below(11) {
            0 if !input.is_empty() => input[at] ^= 1 << rng.below(8),
            1 if !input.is_empty() => input[at] = rng.next_u64() as u8,
            2 => drop(input.drain(at..to)),
            3 => input.truncate(at),
            4 => {
                let copy = input[at..to].to_vec();
                let offset = below(rng, input.len() + 1);
                input.splice(offset..offset, copy);
            }
            5 if !words.is_empty() => {
                let word = words[below(rng, words.len())];
                let end = if rng.below(2) == 0 { at } else { (at + word.len()).min(input.len()) };
                input.splice(at..end, word.iter().copied());
            }
            6 => {
                let other = one(rng);
                let from = below(rng, other.len());
                input.truncate(at);
                input.extend_from_slice(&other[from..]);
            }
            7 => {
                let other = one(rng);
                let from = below(rng, other.len());
                let until = from + below(rng, other.len() - from + 1);
                input.splice(at..to, other[from..until].iter().copied());
            }
            8 => number(rng, &mut input, at),
            9 => {
                // Repetition exercises nesting and count limits.
                let piece = input[at..to].to_vec();
                let times = below(rng, 300);
                let many = piece.repeat(times.min(INPUT_BYTES_MAX / piece.len().max(1)));
                input.splice(at..at, many);
            }
            _ => {
                let mut noise = [0; 8];
                rng.fill(&mut noise);
                let length = below(rng, noise.len());
                input.splice(at..at, noise[..length].iter().copied());
            }
        }
        input.truncate(INPUT_BYTES_MAX);
    }
    input
}

/// Mutates a possible length or count field, in either byte order.
fn number(rng: &dyn Rng, input: &mut [u8], at: usize) {
    let width = [1, 2, 4, 8][below(rng, 4)];
    let Some(field) = input.get_mut(at..at + width) else { return };
    let mut wide = [0; 8];
    let is_big = rng.below(2) == 0;
    if is_big {
        wide[8 - width..].copy_from_slice(field);
    } else {
        field.iter().rev().enumerate().for_each(|(index, byte)| wide[8 - width + index] = *byte);
    }
    let old = u64::from_be_bytes(wide);
    let new = match rng.below(4) {
        0 => old.wrapping_add(1),
        1 => old.wrapping_sub(1),
        2 => old.wrapping_mul(2),
        _ => EDGES[below(rng, EDGES.len())],
    }
    .to_be_bytes();
    if is_big {
        field.copy_from_slice(&new[8 - width..]);
    } else {
        field.iter_mut().zip(new.iter().rev()).for_each(|(byte, new)| *byte = *new);
    }
}

/// Minimizes a failing input by alternately removing chunks and zeroing bytes, until neither makes progress.
fn shrunk(input: &[u8], fails: impl Fn(&[u8]) -> bool) -> Vec<u8> {
    let mut smallest = input.to_vec();
    let mut tries = 0..SHRINKS_MAX;
    loop {
        let before = smallest.clone();
        let mut part = smallest.len().div_ceil(2);
        while part > 0 {
            let mut at = 0;
            while at < smallest.len() && tries.next().is_some() {
                let mut smaller = smallest.clone();
                smaller.drain(at..(at + part).min(smallest.len()));
                if fails(&smaller) { smallest = smaller } else { at += part }
            }
            part /= 2;
        }
        for at in 0..smallest.len() {
            let mut plainer = smallest.clone();
            plainer[at] = 0;
            if plainer != smallest && tries.next().is_some() && fails(&plainer) {
                smallest = plainer;
            }
        }
        if smallest == before || tries.is_empty() {
            return smallest;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A parser with a bug that no single mutation reaches: an oversized count in a nested list, after a magic word.
    fn faulty(input: &[u8]) -> u64 {
        let Some(rest) = input.strip_prefix(b"head") else { return 0 };
        let [7, count, rest @ ..] = rest else { return 1 };
        if usize::from(*count) > rest.len() {
            return 2;
        }
        let [7, inner, rest @ ..] = rest else { return 3 };
        // The bug: the inner count is not validated.
        assert!(usize::from(*inner) <= rest.len() + 100, "read beyond the end");
        4 + u64::from(*inner > 3)
    }

    fn target(name: &str) -> Target<'_> {
        Target { name, seeds: vec![b"tail".to_vec()], words: &[b"head", &[7]], cases: 200_000 }
    }

    #[test]
    fn deep_bug_is_found_and_minimized() {
        let panic = catch_unwind(|| target("planted").run(faulty)).unwrap_err();
        let message =
            panic.downcast_ref::<&str>().copied().map(str::to_owned).or(panic.downcast_ref::<String>().cloned());
        assert_eq!(message.as_deref(), Some("read beyond the end"));
        let large = [&b"head"[..], &[7, 3, 7, 250, 1, 2, 3, 4, 5]].concat();
        let small = shrunk(&large, |input| catch_unwind(|| faulty(input)).is_err());
        assert_eq!(small, [&b"head"[..], &[7, 0, 7, 250]].concat());
    }

    #[test]
    fn deep_bug_is_missed_without_outcome_feedback() {
        // The same bug with a constant outcome: mutation alone does not find it in as many attempts.
        target("blind").run(|input| {
            faulty(input);
            0
        });
    }

    #[test]
    fn same_seed_yields_same_bounded_inputs() {
        let seeds = vec![b"one".to_vec(), vec![0; 50_000]];
        let made = || {
            let rng = SeededRng::new(9);
            (0..2_000).map(|_| mutated(&rng, &seeds, &[b"word"])).collect::<Vec<_>>()
        };
        let (first, again) = (made(), made());
        assert_eq!(first, again);
        assert!(first.iter().all(|input| input.len() <= INPUT_BYTES_MAX));
        assert!(first.iter().collect::<HashSet<_>>().len() > 1_500);
    }

    #[test]
    fn invalid_hex_is_rejected() {
        assert_eq!(of_hex(b"00ff0a\n"), Some(vec![0, 255, 10]));
        assert_eq!(of_hex(b"0"), None);
        assert_eq!(of_hex(b"zz"), None);
    }
}
