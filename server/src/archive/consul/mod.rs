//! Imports snapshots of Consul 1.8 to 1.21 by converting them to a Lictor state, which is then restored as usual.
//!
//! ```text
//!  state.bin ─> records, one at a time ─> commands ─> Store::import ─> Lictor state
//!                                    └─> unsupported records ─> Tally
//! ```
//!
//! Invariants
//! - Each row is validated like the command that would create it. Rejected rows are reported with a reason. If skipping
//!   one would allow something that Consul denied, the import must fail ([`Tally::obstacles`]).
//! - Secrets of tokens, queries and auth methods are sealed as they are read.

mod kinds;
mod record;
mod rows;
mod tally;

use std::collections::BTreeMap;
use std::io::{self, BufReader, Read, Write};

use lictor_identity::SealKey;
use lictor_state::Store;
use lictor_state::snapshot_chunks::SectionSize;
use lictor_types::Index;
use serde::Deserialize;

use super::container::{self, ArchiveError, Contents, Meta, PART_BYTES, damaged};
use record::Records;
use rows::Import;
pub use tally::Tally;

/// The highest plausible index. Consul increments it once per write.
const INDEX_MAX: u64 = 1 << 60;

/// The stream's header.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Header {
    last_index: u64,
}

/// An imported Consul snapshot.
pub struct Carried {
    /// What the archive holds, by Consul's names.
    pub contents: Contents,
    /// The resulting state.
    pub store: Store,
    /// What was imported and what was skipped.
    pub tally: Tally,
}

/// Reads a Consul snapshot and imports it `into` a state from [`Store::for_import`].
///
/// # Errors
/// The archive is damaged.
pub fn read(from: impl Read, into: Store, seal: &SealKey) -> Result<Carried, ArchiveError> {
    let mut import = Import::new(into, seal);
    let mut sections = Vec::new();
    let meta = container::unpack(from, |_, state| {
        let sizes = read_state(state, &mut import)?;
        sections = sizes.into_iter().map(|(kind, size)| (kinds::name(kind), size)).collect();
        Ok(())
    })?;
    let (store, tally) = import.finish();
    Ok(Carried { contents: Contents { meta, sections }, store, tally })
}

/// Writes the records as Consul has stored them, so that an import can be compared with something that it did not make.
pub(super) fn list(from: impl Read, to: &mut dyn Write) -> Result<Meta, ArchiveError> {
    container::unpack(from, |_, state| {
        let mut records = Records::new(BufReader::with_capacity(PART_BYTES, state));
        records.read::<Header>()?;

        while let Some(kind) = records.next_type()? {
            if let Some(line) = rows::listed(kind, &mut records)? {
                line.write(to)?;
            }
        }
        Ok(())
    })
}

/// Reads the entire stream and returns the count and size of each record type.
fn read_state(from: impl Read, import: &mut Import<'_>) -> io::Result<BTreeMap<u8, SectionSize>> {
    let mut records = Records::new(BufReader::with_capacity(PART_BYTES, from));
    let Header { last_index } = records.read()?;
    if last_index > INDEX_MAX {
        return Err(damaged(format!("its index {last_index} is out of range")));
    }
    import.begin(Index(last_index));
    let mut sizes: BTreeMap<u8, SectionSize> = BTreeMap::new();
    while let Some(kind) = records.next_type()? {
        import.record(kind, &mut records)?;
        let size = sizes.entry(kind).or_default();
        size.rows += 1;
        size.bytes += records.bytes();
    }
    Ok(sizes)
}

#[cfg(test)]
mod tests;
