//! Reads the records of one stream from a batch on disk, without those of other streams. The index
//! has the place and the checksum of each run: consecutive records of that stream in the batch.
//!
//! The batch's header and each run are verified. Anything unexpected is left to a read of the whole
//! batch, which reports and repairs damage.
//!
//! Invariants
//!  RUNS-1. A replay of one of many streams with records of 195 bytes reads at most three bytes for
//!     each of its own. Test: `a_replay_reads_little_more_than_it_returns`.

use std::collections::VecDeque;
use std::sync::Arc;

use super::lookup::BatchPieces;
use crate::Lsn;
use crate::disk::{Aligned, DiskFile};
use crate::format::Cut;
use crate::format::batch::{BatchHeader, HEADER_BYTES, Kind};
use crate::format::bytes::{to_u64, to_usize};
use crate::read::View;
use crate::record::BatchBytes;
use crate::streams::batch::{LocatedRun, Places};
use crate::streams::index::BatchEntry;
use crate::wal::scan::Chain;

/// A run of up to this length that follows the header is read in the same call.
const ADJACENT_BYTES_MAX: u32 = 8 << 10;
/// Runs of up to this length are copied, so that their records do not keep the padding of a buffer.
const COPIED_BYTES_MAX: usize = 16 << 10;

/// The first bytes of a batch that is not compacted. Only its header is verified.
struct BatchStart {
    file: Arc<dyn DiskFile>,
    header: BatchHeader,
    bytes: Vec<u8>,
}

/// Whether the batch with this LSN is among the newest, which are in memory.
pub(super) fn is_cached(view: &View, lsn: Lsn) -> bool {
    matches!(view, View::Live(shared) if shared.reads.tail_cache().find(lsn).is_some())
}

/// The records and bundles that an entry points to. `None` if the caller has to take them from the
/// whole batch.
pub(super) fn read_runs(view: &View, entry: &BatchEntry) -> Option<BatchPieces> {
    let lsn = Lsn::new(entry.lsn);
    if !entry.has_places() || is_cached(view, lsn) {
        return None;
    }
    let first = entry.runs.first()?;
    let is_adjacent = first.start as usize == HEADER_BYTES && first.length <= ADJACENT_BYTES_MAX;
    let BatchStart { file, header, bytes: first_bytes } =
        read_start(view, entry, if is_adjacent { first.length } else { 0 })?;
    let run_bytes: u64 = entry.runs.iter().map(|run| u64::from(run.length)).sum();
    if run_bytes > u64::from(header.payload_bytes) {
        return None;
    }
    let mut bytes = Aligned::uncleared(HEADER_BYTES + to_usize(run_bytes));
    bytes[..first_bytes.len()].copy_from_slice(&first_bytes);

    // `bytes` becomes a batch with only these runs, which `part` describes.
    let mut part =
        BatchHeader { record_count: 0, payload_bytes: 0, producer_run_count: 0, ..header.clone() };
    for run in &entry.runs {
        let sequence = entry.sequence.checked_add(part.record_count.into())?;
        part.record_count = part.record_count.checked_add(run.record_count)?;
        part.payload_bytes = part.payload_bytes.checked_add(run.length)?;
        let end = HEADER_BYTES + part.payload_bytes as usize;
        let start = end - run.length as usize;
        if first_bytes.len() < end {
            read_exactly(&*file, &mut bytes[start..end], entry.offset + u64::from(run.start))?;
        }
        if run.checksum != run.checksum_of(&header, entry.stream_id, sequence, &bytes[start..end]) {
            return None;
        }
    }

    let batch = if bytes.len() <= COPIED_BYTES_MAX {
        BatchBytes::Read(bytes[..].into())
    } else {
        let all = 0..bytes.len();
        BatchBytes::Chunk(Arc::new(bytes), all)
    };
    let places = Places::of(&part, &batch).ok()?;
    pieces_of(entry, &header, &batch, &places)
}

/// The pieces in `batch`, which has only the runs of `entry` of the batch with this header.
fn pieces_of(
    entry: &BatchEntry,
    header: &BatchHeader,
    batch: &BatchBytes,
    places: &Places<'_>,
) -> Option<BatchPieces> {
    let mut pieces = VecDeque::with_capacity(places.piece_count());
    let mut start = 0;
    for run in &entry.runs {
        let located = LocatedRun {
            records: start..start + run.record_count,
            first_lsn: header.base_lsn.plus(run.first_record.into()),
            first_sequence: entry.sequence + u64::from(start),
        };
        let collected = located.for_each_piece(header, batch, places, |piece| {
            pieces.push_back(piece);
            Ok(())
        });
        collected.ok()?;
        start = located.records.end;
    }
    Some(BatchPieces { pieces, end_lsn: header.end_lsn() })
}

/// Whether separate reads for these entries of one batch would read at least half of it.
pub(super) fn need_most_of_batch(view: &View, entries: &[&BatchEntry]) -> bool {
    let runs = entries.iter().flat_map(|entry| &entry.runs);
    let run_bytes: u64 = runs.map(|run| u64::from(run.length)).sum();
    let bytes = run_bytes + to_u64(entries.len() * HEADER_BYTES);
    let start = entries.first().and_then(|entry| read_start(view, entry, 0));
    start.is_none_or(|start| 2 * bytes >= u64::from(start.header.payload_bytes))
}

/// Reads the header that an entry points to, and `body_bytes` more.
fn read_start(view: &View, entry: &BatchEntry, body_bytes: u32) -> Option<BatchStart> {
    let lsn = Lsn::new(entry.lsn);
    let segment = view.segments().find(lsn)?;
    if entry.offset >= segment.header.segment_bytes {
        return None;
    }
    let file = segment.file(view.disk()).ok()?;
    let mut bytes = vec![0; HEADER_BYTES + body_bytes as usize];
    read_exactly(&*file, &mut bytes, entry.offset)?;

    let mut chain = Chain::at_segment(&segment.header, Cut::default());
    chain.lsn = lsn;
    chain.offset = entry.offset;
    chain.checksum = None;
    let header = chain.accept_header(&bytes).ok().filter(|header| header.kind == Kind::Records)?;
    Some(BatchStart { file, header, bytes })
}

fn read_exactly(file: &dyn DiskFile, buffer: &mut [u8], offset: u64) -> Option<()> {
    (file.read_at(buffer, offset).ok()? == buffer.len()).then_some(())
}

#[cfg(test)]
pub(super) mod tests;
