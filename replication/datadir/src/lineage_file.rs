//! Persists the lineages that a node knows: the histories of its log, of which a restore, a
//! rollback or a forced promotion each start one. The file exists only if there are several.
//!
//! A separate file is needed because the lineages may not fit in the superblock.
//!
//! A crash leaves the old file or the new one. A lost or damaged file is harmless as long as a peer
//! or a client knows its content.

use std::io;
use std::path::Path;

use cairnlog_protocol::lineages::Lineages;

use super::checked_file::CheckedFile;

const FILE: CheckedFile = CheckedFile { name: "lineages", magic: *b"CLln" };

/// Reads the lineage file in a log's directory. The result is empty if the file is missing,
/// unreadable or damaged.
pub fn load(directory: &Path) -> Lineages {
    FILE.load(directory).unwrap_or_default()
}

/// Like [`load`], but a failed read is an error. For those who have no peer to ask.
pub fn try_load(directory: &Path) -> io::Result<Lineages> {
    Ok(FILE.try_load(directory)?.unwrap_or_default())
}

/// Replaces the file, and makes it durable.
///
/// # Errors
/// The file system has failed. The directory then contains either the old file or the new one.
pub fn save(directory: &Path, lineages: &Lineages) -> io::Result<()> {
    FILE.save(directory, lineages)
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
        let file = scratch.path().join(FILE.name);
        let mut bytes = std::fs::read(&file).expect("it is there");
        crate::golden_tests::assert_kept("lineages", [("File", bytes.clone())]);
        bytes[20] ^= 1;
        std::fs::write(&file, bytes).expect("it is written");
        assert_eq!(load(scratch.path()), Lineages::default());
    }
}
