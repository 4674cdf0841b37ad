//! Encodes the file in which compaction lists the segments that it has examined ("surveyed"), and
//! need not read again until more of their records die.
//!
//! Layout: FORMAT.md, "Surveyed segments". Performs no I/O.

use std::collections::BTreeMap;

use super::bytes::{CHECKSUM_BYTES, open_block, round_up, seal_block, to_u64};
use super::layout::{Decoder, Layout, put};
use super::version::{Fault, MAGIC_SURVEYED, VERSION};
use super::watched::WatchedRecords;
use crate::layout;

/// The name of the file.
pub const SURVEYED_FILE_NAME: &str = "surveyed";
/// The length of the file is a multiple of this.
pub const BLOCK_BYTES: usize = 4096;
/// The length of the magic number and the version.
const PREFIX_BYTES: usize = 6;

layout! {
    struct Head {
        log_id: u128 as After<2>,
        entry_count: u64,
    }

    /// A segment that is not worth rewriting while its watched records live.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct SurveyedEntry {
        /// Changes when the segment gets other batches, or a file of another length.
        pub fingerprint: u32,
        /// A sample of its live records. If one of them dies, the segment is read again.
        pub watched: WatchedRecords,
    }
}

/// The entries, by the numbers of their segments.
pub type SurveyedEntries = BTreeMap<u64, SurveyedEntry>;

/// The bytes of the file.
pub fn encode_file(log_id: u128, entries: &SurveyedEntries) -> Vec<u8> {
    let mut bytes: Vec<u8> = Vec::new();
    put(&MAGIC_SURVEYED, &mut bytes);
    put(&VERSION, &mut bytes);
    put(&Head { log_id, entry_count: to_u64(entries.len()) }, &mut bytes);
    for (number, entry) in entries {
        put(number, &mut bytes);
        put(entry, &mut bytes);
    }
    let file_bytes = round_up(bytes.len() + CHECKSUM_BYTES, BLOCK_BYTES);
    bytes.resize(file_bytes, 0);
    seal_block(&mut bytes, file_bytes - CHECKSUM_BYTES);
    bytes
}

/// Reads the file, which must belong to the log with this id.
pub fn decode_file(log_id: u128, bytes: &[u8]) -> Result<SurveyedEntries, Fault> {
    let head: Head = open_block(bytes, bytes.len(), MAGIC_SURVEYED)?;
    if head.log_id != log_id {
        return Err(Fault::ForeignLog);
    }
    let mut decoder = Decoder::new(bytes);
    decoder.bytes(PREFIX_BYTES + <Head as Layout>::BYTES_MIN)?;
    let mut entries = SurveyedEntries::new();
    for _ in 0..head.entry_count {
        let number: u64 = decoder.take()?;
        let entry: SurveyedEntry = decoder.take()?;
        entries.insert(number, entry);
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_intact_file_of_the_same_log_is_accepted() {
        let entry = SurveyedEntry { fingerprint: 9, watched: WatchedRecords::default() };
        let entries: SurveyedEntries = (1..500).map(|number| (number, entry.clone())).collect();
        let mut bytes = encode_file(7, &entries);
        assert_eq!(decode_file(7, &bytes), Ok(entries));
        assert_eq!(decode_file(8, &bytes), Err(Fault::ForeignLog));
        for length in [0, 3, 4, 31, BLOCK_BYTES] {
            assert!(decode_file(7, &bytes[..length]).is_err(), "{length} bytes");
        }
        bytes[5000] ^= 1;
        assert_eq!(decode_file(7, &bytes), Err(Fault::Checksum));
    }
}
