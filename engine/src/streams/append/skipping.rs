//! Lets a stream begin above sequence number 0, and leave holes between its records, so that a
//! restored copy keeps its numbers.
//!
//! A skip sets the first sequence number of a new stream. A hole is a range of numbers without
//! records; the log stores it as a `remove` operation. A part is what an append does to one stream.
//!
//! Invariant SKIPPING-1. The append that leaves out numbers also logs them as holes, and has a
//! record after each. Test: `an_append_leaves_holes`.

use super::conditions::Target;
use super::plan::{Jump, Plan};
use super::{Change, StreamAppend};
use crate::format::bytes::to_u32;
use crate::format::holes::HolesBuilder;
use crate::streams::error::StreamError;
use crate::streams::operation::Operation;
use crate::streams::operation::remove::Remove;
use crate::streams::table::StreamTable;

/// No skip or hole may reach this number. It leaves room for further records below 2⁵³, up to which
/// every front end represents numbers exactly.
const SEQUENCE_MAX: u64 = 1 << 52;
/// The limit for the encoded holes of a log. It is twice the cleaner's limit, so that the restored
/// copy of any stream fits beside its original.
const HOLE_BYTES_MAX: u64 = 64 << 20;

/// # For servers
///
/// These methods may change in any release.
impl<'a> StreamAppend<'a> {
    /// Gives the next record of the stream this sequence number. The part must create the stream,
    /// without records and not as a branch. A skip to 0 adds nothing to the part.
    pub fn skipping_to(self, next_sequence: u64) -> StreamAppend<'a> {
        if next_sequence == 0 { self } else { self.with_change(Change::Skip(next_sequence)) }
    }

    /// Leaves out this many sequence numbers before the next record, which must be in this part.
    /// The stream must exist, and not be a branch. A length of 0 adds nothing to the part.
    ///
    /// The response to a retry has the right first number, but does not count later holes.
    pub fn leaving_hole(self, length: u64) -> StreamAppend<'a> {
        let record = to_u32(self.record_count());
        if length == 0 { self } else { self.with_change(Change::Hole { record, length }) }
    }

    pub(super) fn leaves_holes(&self) -> bool {
        self.changes.iter().any(|change| matches!(change, Change::Hole { .. }))
    }
}

impl Plan<'_> {
    /// Adds the skips of a part. Returns the sequence number of the stream's next record.
    pub(super) fn push_skips(
        &mut self,
        name: &str,
        part: &StreamAppend<'_>,
        target: &Target<'_>,
    ) -> Result<u64, StreamError> {
        let mut next_sequence = target.next_sequence();
        for change in &part.changes {
            let Change::Skip(wanted) = *change else { continue };
            if !matches!(target, Target::New { branch: None, .. }) || part.record_count() > 0 {
                let reason = "only a new stream without records can skip offsets";
                return Err(StreamError::setting("skip", reason));
            }
            let allowed = next_sequence + 1..SEQUENCE_MAX;
            if !allowed.contains(&wanted) {
                return Err(StreamError::out_of_range(name, wanted, allowed));
            }
            next_sequence = wanted;
            self.push_operation(Operation::Skip { stream: name.to_owned(), next_sequence });
        }
        Ok(next_sequence)
    }

    /// Puts the holes of a part between its records, which were added last. Returns the number of
    /// sequence numbers in these holes.
    pub(super) fn push_holes(
        &mut self,
        table: &StreamTable,
        part: &StreamAppend<'_>,
        target: Target<'_>,
    ) -> Result<u64, StreamError> {
        let refusal = |reason: &str| StreamError::setting("hole", reason);
        let Target::Existing(stream) = target else {
            return Err(refusal("the append that creates a stream cannot leave holes"));
        };
        let has_producer = part.request().is_some() || part.batches().next().is_some();
        if has_producer || stream.source_id().is_some() {
            return Err(refusal("a producer, or an append to a branch, cannot leave holes"));
        }

        let mut jumps: Vec<Jump> = Vec::new();
        let mut holes = HolesBuilder::default();
        let mut skipped = 0;
        for change in &part.changes {
            let Change::Hole { record, length } = *change else { continue };
            let is_in_order = jumps.last().is_none_or(|last| last.record < record);
            if !is_in_order || record as usize >= part.records.len() {
                return Err(refusal("a record must follow each hole"));
            }
            let start = stream.next_sequence + u64::from(record) + skipped;
            let end = start.saturating_add(length);
            let allowed = start + 1..SEQUENCE_MAX;
            if !allowed.contains(&end) {
                return Err(StreamError::out_of_range(&stream.name, end, allowed));
            }
            holes.push(start..end);
            jumps.push(Jump { record, length });
            skipped += length;
        }
        let holes = holes.finish();
        if table.hole_bytes() + holes.encoded_bytes() > HOLE_BYTES_MAX {
            return Err(refusal(&format!(
                "the holes of the log would exceed {HOLE_BYTES_MAX} bytes: use another log"
            )));
        }

        self.spread_last_records(stream.id, &jumps);
        // If the stream is empty, the record after a hole may become its oldest one. The table does
        // not notice that, so the operation gives it a lower bound for that record's LSN.
        let first_lsn = stream.sequences().is_empty().then(|| table.end_lsn());
        let mut next = 0;
        while next < holes.span().end {
            let remove = Remove::new(&stream.name, stream.id).with_ranges(&holes, next, usize::MAX);
            next = remove.ranges.span().end;
            let remove = Remove { first_lsn, ..remove };
            self.push_operation(Operation::Remove(remove));
        }
        Ok(skipped)
    }
}
