//! Counts the bytes of the stream records that are on the disk, live or dead.
//!
//! The index counts them when they are appended. That count is outdated for a compacted segment, so
//! such a segment is read once after each compaction and each open.
//!
//! Bounds: 24 bytes for each compacted segment. A server's count stops reading segments after
//! [`READ_BYTES_MAX`].

use std::collections::BTreeMap;

use crate::error::ReadError;
use crate::format::stream_runs::stream_runs;
use crate::read::{LogItem, View};
use crate::segment::{Segment, read_summary};
use crate::streams::batch::stream_bytes;
use crate::streams::error::StreamError;
use crate::streams::shared::Streams;
use crate::{Lsn, LsnRange};

/// One count reads about this much. Later counts read the remaining segments.
const READ_BYTES_MAX: u64 = 16 << 20;

/// The counts of the compacted segments, by their numbers.
#[derive(Debug, Default)]
pub(super) struct StoredBytes(BTreeMap<u64, Count>);

#[derive(Clone, Copy, Debug)]
struct Count {
    /// The LSN up to which the segment was compacted when it was read. Each compaction raises it,
    /// which makes this count outdated.
    horizon_lsn: Lsn,
    bytes: u64,
}

impl StoredBytes {
    /// The total length of the stream records. A compacted segment is left out until it was read.
    pub(super) fn count(&mut self, streams: &Streams) -> u64 {
        let view = streams.view();
        let horizon_lsn = view.horizon_lsn().unwrap_or(Lsn::NONE);
        let known = std::mem::take(&mut self.0);
        let mut uncompacted: Vec<LsnRange> = Vec::new();
        let mut uncompacted_bytes_max = 0;
        let mut read_bytes = 0;
        for segment in view.segments().all() {
            let is_unchecked = segment.packed_bytes().is_some() && segment.digest().is_none();
            let extent = segment.extent();
            if !extent.is_compacted() {
                // After an open, a packed segment that is not checked yet may turn out to be
                // compacted. The index would then count too much, so it is left out for now.
                if is_unchecked && extent.end_lsn <= horizon_lsn {
                    continue;
                }
                uncompacted_bytes_max += extent.end_offset;
                match uncompacted.last_mut() {
                    Some(lsns) if lsns.end == segment.header.base_lsn => lsns.end = extent.end_lsn,
                    _ => uncompacted.push(segment.header.base_lsn..extent.end_lsn),
                }
                continue;
            }
            let mut count = known.get(&segment.number()).copied();
            let is_current = count.is_some_and(|count| count.horizon_lsn == extent.horizon_lsn);
            if !is_current && read_bytes < READ_BYTES_MAX {
                count = Some(read_count(&view, &segment, &mut read_bytes));
            }
            self.0.extend(count.map(|count| (segment.number(), count)));
        }

        let index = streams.index.lock();
        let indexed_bytes = uncompacted
            .iter()
            .map(|lsns| index.tallies.bytes_in(lsns))
            .fold(0, u64::saturating_add);
        drop(index);
        let compacted_bytes: u64 = self.0.values().map(|count| count.bytes).sum();
        capped(streams, indexed_bytes, uncompacted_bytes_max) + compacted_bytes
    }
}

/// The index's count may be an overestimate, so this caps it at the length of the segments. With
/// bundles, that length is no bound.
fn capped(streams: &Streams, indexed_bytes: u64, segment_bytes: u64) -> u64 {
    if streams.may_have_bundles() { indexed_bytes } else { indexed_bytes.min(segment_bytes) }
}

/// Like [`StoredBytes::count`], for a log that this process does not write. Reads the segments that
/// may be compacted, and those that the index lacks.
pub(super) fn count_in_snapshot(streams: &Streams) -> Result<u64, StreamError> {
    streams.index_new_batches()?;
    let view = streams.view();
    let horizon_lsn = view.horizon_lsn()?;
    let mut counted_bytes = 0;
    let mut indexed_bytes = 0;
    let mut indexed_bytes_max = 0;
    for segment in view.segments().all() {
        let lsns = segment.header.base_lsn..segment.extent().end_lsn;
        let has_blanks = !streams.index.lock().blanks_in(&lsns).is_empty();
        if has_blanks || (lsns.start < horizon_lsn && may_be_compacted(&view, &segment)) {
            counted_bytes += read_count(&view, &segment, &mut 0).bytes;
        } else {
            indexed_bytes += streams.index.lock().tallies.bytes_in(&lsns);
            indexed_bytes_max += segment.extent().end_offset;
        }
    }
    Ok(counted_bytes + capped(streams, indexed_bytes, indexed_bytes_max))
}

/// Whether a segment is compacted, or its footer cannot be read. Reads the footer, because the
/// writer may have replaced the file since this process listed the segments.
fn may_be_compacted(view: &View, segment: &Segment) -> bool {
    let file = segment.file(view.disk());
    let summary = file.and_then(|file| read_summary(&*file, &segment.header, &segment.extent()));
    summary.ok().flatten().is_none_or(|summary| summary.extent.is_compacted())
}

/// Reads a segment, and adds the length of its batches to `read_bytes`.
fn read_count(view: &View, segment: &Segment, read_bytes: &mut u64) -> Count {
    let extent = segment.extent();
    let mut bytes = 0;
    // The scrub reports damage. The records after it are not counted.
    let _ = view.each_batch(segment.header.base_lsn..extent.end_lsn, |item| {
        if let LogItem::Batch { header, bytes: batch } = item {
            bytes += stream_bytes(header, batch, &stream_runs(header, batch));
            *read_bytes += u64::from(header.length);
        }
        Ok::<(), ReadError>(())
    });
    Count { horizon_lsn: extent.horizon_lsn, bytes }
}
