//! The content of the segment table: the sealed segments and the epochs of the log.
//!
//! With this table, the log can be opened without reading its sealed segments. Layout: FORMAT.md,
//! "Checkpoints".
//!
//! Size: 152 bytes per segment (at most 2^26), and 80 bytes per epoch (at most `EPOCHS_MAX`).

use super::bytes::{to_u64, to_usize};
use super::layout::{Decoder, Layout, put};
use super::segment::{SegmentHeader, Trailer};
use super::version::Fault;
use crate::epoch::{EPOCHS_MAX, EpochEntry};

/// A table starts with the number of its segments and the number of its epochs.
const COUNTS_BYTES: usize = 16;

/// The encoded size of a segment entry.
const ENTRY_BYTES: usize = 152;
/// Maximum number of segments: 4 PiB in segments of 64 MiB.
const TABLE_ENTRIES_MAX: u64 = 1 << 26;
/// Maximum length of a table.
pub const TABLE_BYTES_MAX: u64 = COUNTS_BYTES as u64
    + TABLE_ENTRIES_MAX * ENTRY_BYTES as u64
    + (EPOCHS_MAX * EpochEntry::BYTES_MIN) as u64;

/// The digest over the records of a segment: see FORMAT.md, "Digest and parity".
pub type Digest = [u8; 32];

/// One sealed segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableEntry {
    /// Its header.
    pub header: SegmentHeader,
    /// Its trailer.
    pub trailer: Trailer,
    /// The digest of its records; `None` until it is computed.
    pub digest: Option<Digest>,
}

/// Encodes the table.
pub fn encode(entries: &[TableEntry], epochs: &[EpochEntry]) -> Vec<u8> {
    let epoch_bytes = epochs.len() * EpochEntry::BYTES_MIN;
    let mut bytes = Vec::with_capacity(COUNTS_BYTES + entries.len() * ENTRY_BYTES + epoch_bytes);
    put(&(to_u64(entries.len()), to_u64(epochs.len())), &mut bytes);
    for entry in entries {
        put_entry(entry, &mut bytes);
    }
    for epoch in epochs {
        put(epoch, &mut bytes);
    }
    bytes
}

/// Encodes an entry. The fields that header and trailer share are stored once.
fn put_entry(entry: &TableEntry, out: &mut Vec<u8>) {
    let TableEntry { header, trailer, digest } = entry;
    put(&(header.segment, header.base_lsn, header.epoch, header.time_ms), out);
    put(&header.segment_bytes, out);
    put(&(header.prev_end_offset, header.prev_checksum, header.block_bytes), out);
    put(&(trailer.end_lsn, trailer.end_offset), out);
    put(&(trailer.first_time_ms, trailer.last_time_ms, trailer.last_epoch), out);
    put(&(trailer.batch_count, trailer.last_checksum), out);
    put(&(trailer.index_count, trailer.index_checksum), out);
    put(&(u32::from(digest.is_some()), digest.unwrap_or_default()), out);
}

fn decode_entry(decoder: &mut Decoder<'_>, log_id: u128) -> Result<TableEntry, Fault> {
    let (segment, base_lsn, epoch, time_ms, segment_bytes) = decoder.take()?;
    let (prev_end_offset, prev_checksum, block_bytes) = decoder.take()?;
    let header = SegmentHeader {
        log_id,
        segment,
        base_lsn,
        epoch,
        time_ms,
        segment_bytes,
        block_bytes,
        prev_checksum,
        prev_end_offset,
    };
    let (end_lsn, end_offset, first_time_ms, last_time_ms, last_epoch) = decoder.take()?;
    let (batch_count, last_checksum, index_count, index_checksum) = decoder.take()?;
    let trailer = Trailer {
        log_id,
        segment,
        base_lsn,
        end_lsn,
        end_offset,
        first_time_ms,
        last_time_ms,
        last_epoch,
        batch_count,
        last_checksum,
        index_count,
        index_checksum,
    };
    let (has_digest, digest): (u32, Digest) = decoder.take()?;
    if !header.is_valid() || !trailer.is_valid() || has_digest > 1 {
        return Err(Fault::Field);
    }
    Ok(TableEntry { header, trailer, digest: (has_digest == 1).then_some(digest) })
}

/// Decodes a table of the log `log_id`.
///
/// # Errors
/// [`Fault::Short`] or [`Fault::Field`]. The checkpoint's checksums have already been verified, so
/// an error means that something other than this engine wrote the table.
pub fn decode(bytes: &[u8], log_id: u128) -> Result<(Vec<TableEntry>, Vec<EpochEntry>), Fault> {
    let mut decoder = Decoder::new(bytes);
    let (entry_count, epoch_count): (u64, u64) = decoder.take()?;
    if entry_count > TABLE_ENTRIES_MAX || epoch_count > to_u64(EPOCHS_MAX) {
        return Err(Fault::Field);
    }
    let epoch_bytes = to_usize(epoch_count) * EpochEntry::BYTES_MIN;
    if decoder.left() != to_usize(entry_count) * ENTRY_BYTES + epoch_bytes {
        return Err(Fault::Short);
    }

    let mut entries = Vec::new();
    for _ in 0..entry_count {
        entries.push(decode_entry(&mut decoder, log_id)?);
    }
    let mut epochs: Vec<EpochEntry> = Vec::new();
    for _ in 0..epoch_count {
        epochs.push(decoder.take()?);
    }

    let is_valid = epochs.iter().all(EpochEntry::is_valid)
        && epochs.is_sorted_by(|older, newer| older.epoch < newer.epoch && older.lsn <= newer.lsn);
    if is_valid { Ok((entries, epochs)) } else { Err(Fault::Field) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::EpochStart;
    use crate::{Epoch, Lsn};

    pub(crate) fn entry(segment: u64) -> TableEntry {
        let header = SegmentHeader {
            log_id: 5,
            segment,
            base_lsn: Lsn::new(segment * 10),
            epoch: Epoch::new(2),
            time_ms: 3,
            segment_bytes: 64 << 20,
            block_bytes: 4096,
            prev_checksum: 6,
            prev_end_offset: 8192,
        };
        let trailer = Trailer {
            log_id: 5,
            segment,
            base_lsn: header.base_lsn,
            end_lsn: header.base_lsn.plus(10),
            end_offset: 12288,
            first_time_ms: 3,
            last_time_ms: 4,
            last_epoch: Epoch::new(2),
            batch_count: 9,
            last_checksum: 10,
            index_count: 1,
            index_checksum: 11,
        };
        TableEntry { header, trailer, digest: segment.is_multiple_of(2).then_some([7; 32]) }
    }

    #[test]
    fn round_trip() {
        let entries: Vec<TableEntry> = (1..5).map(entry).collect();
        let start = EpochStart { lineage_id: 1, incarnation: 2, nonce: 3 };
        let epochs: Vec<EpochEntry> = (1..4)
            .map(|n| {
                let epoch = Epoch::new(n);
                let lsn = Lsn::new(n * 7);
                EpochEntry { epoch, lsn, segment: n, offset: 4096, start }
            })
            .collect();
        let bytes = encode(&entries, &epochs);
        assert_eq!(decode(&bytes, 5), Ok((entries.clone(), epochs.clone())));
        let backwards: Vec<_> = epochs.into_iter().rev().collect();
        assert_eq!(decode(&encode(&entries, &backwards), 5), Err(Fault::Field));
        assert_eq!(decode(&bytes[..bytes.len() - 1], 5), Err(Fault::Short));
        assert_eq!(decode(&[], 5), Err(Fault::Short));
        assert_eq!(decode(&[0xff; 16], 5), Err(Fault::Field));
        assert_eq!(decode(&encode(&[], &[]), 5), Ok((Vec::new(), Vec::new())));
    }
}
