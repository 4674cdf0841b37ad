//! Persists the lineages that a node knows. The file exists only if the log has several lineages.
//!
//! Terms
//!
//! - A *lineage* is one history of a log; an operator starts a new one to recover from a disaster.
//! - The *superblock* is the log's small metadata file.
//!
//! Format: magic (4 bytes), the lineages in their wire encoding, and a CRC-32 of the preceding
//! bytes. A separate file is needed because the lineages may not fit in the superblock.
//!
//! A crash leaves the old file or the new one. A lost or damaged file is harmless as long as a peer
//! or a client knows its content.

use std::fs::File;
use std::io;
use std::io::Write;
use std::path::Path;

use cairnlog_engine::internals::sync_directory;

use crate::layout::{Decoder, put};
use crate::protocol::lineages::Lineages;

const NAME: &str = "lineages";
/// The engine removes leftover temporary files when it opens the log.
const TEMPORARY_NAME: &str = "lineages.tmp";
const MAGIC: u32 = u32::from_le_bytes(*b"CLln");

/// Reads the lineage file in a log's directory. The result is empty if the file is missing,
/// unreadable or damaged.
pub(crate) fn load(directory: &Path) -> Lineages {
    let bytes = std::fs::read(directory.join(NAME)).unwrap_or_default();
    decode(&bytes).unwrap_or_default()
}

fn decode(bytes: &[u8]) -> Option<Lineages> {
    let (content, checksum) = bytes.split_last_chunk::<4>()?;
    if crc32fast::hash(content) != u32::from_le_bytes(*checksum) {
        return None;
    }
    let mut decoder = Decoder::new(content);
    if decoder.take::<u32>().ok()? != MAGIC {
        return None;
    }
    decoder.take().ok()
}

/// Replaces the file, and makes it durable.
///
/// # Errors
/// The file system has failed. The directory then contains either the old file or the new one.
pub(crate) fn save(directory: &Path, lineages: &Lineages) -> io::Result<()> {
    let mut content = MAGIC.to_le_bytes().to_vec();
    put(lineages, &mut content);
    content.extend(crc32fast::hash(&content).to_le_bytes());
    let temporary = directory.join(TEMPORARY_NAME);
    let mut file = File::create(&temporary)?;
    file.write_all(&content)?;
    file.sync_all()?;
    std::fs::rename(temporary, directory.join(NAME))?;
    // Fsync the directory to make the rename durable.
    sync_directory(directory)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_file_counts_as_none() {
        let scratch = tempfile::tempdir().expect("a directory");
        assert_eq!(load(scratch.path()), Lineages::default());
        let lineages = Lineages { log_id: 7, known: [(1, true), (2, false)].into() };
        save(scratch.path(), &lineages).expect("it is written");
        assert_eq!(load(scratch.path()), lineages);
        let file = scratch.path().join(NAME);
        let mut bytes = std::fs::read(&file).expect("it is there");
        crate::golden_tests::assert_kept("lineages", [("File", bytes.clone())]);
        bytes[20] ^= 1;
        std::fs::write(&file, bytes).expect("it is written");
        assert_eq!(load(scratch.path()), Lineages::default());
    }
}
