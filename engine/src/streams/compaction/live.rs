//! Finds out from a checkpoint which records are alive.
//!
//! A record is *alive* if a stream that is not deleted has its sequence number: as its own record
//! outside its holes, or through any chain of branches.
//!
//! A hole is a range of sequence numbers whose records were removed by key or aborted. A branch is
//! a stream that begins with records of another one.
//!
//! Bounds: those of [`LivingRecords`]. The table of streams is not kept in memory.

use std::io::{self, Read};

use crate::Lsn;
use crate::format::living::{LiveRange, LivingRecords, SparseRange};
use crate::streams::table::{Stream, StreamTable};

/// What compaction needs to know about the streams in a checkpoint.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LivingStreams {
    /// The records that compaction keeps.
    pub records: LivingRecords,
    /// Their approximate length.
    pub bytes: u64,
    /// Whether compaction was turned on before the checkpoint.
    pub is_compaction_on: bool,
    /// The position of the slowest consumer of the whole log, or [`Lsn::MAX`] if there is none.
    pub consumed_lsn: Lsn,
}

impl LivingStreams {
    /// Reads the content of a checkpoint. `None` if nothing may be removed by it: it has no
    /// streams, or a repair has discarded records and no operator has accepted that loss.
    ///
    /// # Errors
    /// `input` fails, or the table of streams is damaged.
    pub fn read(input: &mut dyn Read) -> io::Result<Option<LivingStreams>> {
        let mut stream_ids = Vec::new();
        let mut ranges = Vec::new();
        let mut sparse = Vec::new();
        let mut bytes = 0_u64;
        let table = StreamTable::read_with(input, |_, stream| {
            bytes = bytes.saturating_add(stream.own_bytes());
            // The branches of a deleted stream name the records that they need.
            if !stream.is_left_to_branches() {
                stream_ids.push(stream.id);
                add_ranges(&stream, &mut ranges, &mut sparse);
            }
            Ok(())
        })?;
        let Some(table) = table.filter(|table| table.check_no_lost_operations().is_ok()) else {
            return Ok(None);
        };
        Ok(Some(LivingStreams {
            records: LivingRecords::new(table.end_lsn(), stream_ids, ranges).with_sparse(sparse),
            bytes,
            is_compaction_on: table.erase_lsn().is_some(),
            consumed_lsn: table.consumed_lsn(),
        }))
    }

    /// Whether the content of a checkpoint has a table of streams.
    ///
    /// # Errors
    /// As for [`LivingStreams::read`].
    pub fn are_in(input: &mut dyn Read) -> io::Result<bool> {
        Ok(StreamTable::read_with(input, |_, _| Ok(()))?.is_some())
    }

    /// The first LSN that the streams and consumers in the content of a checkpoint need, in a log
    /// that begins at `first_lsn`.
    ///
    /// # Errors
    /// As for [`LivingStreams::read`].
    pub fn first_needed_lsn(input: &mut dyn Read, first_lsn: Lsn) -> io::Result<Lsn> {
        StreamTable::needed_lsn(input, first_lsn, false)
    }
}

/// Adds the live records of a stream, each under the id of the stream that it was appended to. Its
/// own records go to `sparse` if it has holes, and all others to `ranges`.
fn add_ranges(stream: &Stream, ranges: &mut Vec<LiveRange>, sparse: &mut Vec<SparseRange>) {
    let mut first_sequence = stream.first_sequence;
    for extent in stream.extents() {
        if extent.stream_id == stream.id && !stream.holes().is_empty() {
            let holes = stream.holes().clone();
            sparse.push(SparseRange { stream_id: stream.id, first_sequence, holes });
        } else if extent.end_sequence > first_sequence {
            let end_sequence = extent.end_sequence;
            ranges.push(LiveRange { stream_id: extent.stream_id, first_sequence, end_sequence });
            first_sequence = end_sequence;
        }
    }
}
