//! Finds out why the index has not led a reader to a record of its stream in a compacted log.
//! Either the record has died since the reader's table was built, or the index was wrong, or the
//! log is damaged.
//!
//! A record is dead once it is deleted, trimmed, removed by key or aborted, and live until then.
//! Compaction removes dead records from the files, but only before an LSN called the horizon.
//!
//! Invariants
//!  MISSED-1. A record that compaction has rightly removed is never reported as damage.
//!     Test: `an_old_reader_learns_what_was_removed`.
//!  MISSED-2. A live record that compaction has removed never looks like retention, or like the
//!     end of its stream. Test: `a_missing_live_record_is_damage`.
//!
//! Bounds: one batch. Reads the log from the last record that the reader has seen.

use std::io::BufReader;
use std::sync::Arc;

use super::StreamRecords;
use super::lookup::BatchRecords;
use crate::cold::{ColdAccess, with_cold_access};
use crate::error::{Corruption, IoFailure, ReadError};
use crate::format::checkpoint::Kind;
use crate::format::version::Fault;
use crate::read::{Records, View};
use crate::streams::error::StreamError;
use crate::streams::shared::Streams;
use crate::streams::table::{Stream, StreamTable};
use crate::{Lsn, LsnRange, checkpoint};

/// A committed record that the index has not led to.
pub(super) struct MissedRecord<'a> {
    pub(super) name: &'a str,
    pub(super) stream_id: Lsn,
    /// The stream that the record was appended to. It differs from `stream_id` in a branch.
    pub(super) origin_id: Lsn,
    pub(super) sequence: u64,
    /// The record is not outside of this range.
    pub(super) lsns: LsnRange,
}

impl Streams {
    /// Searches for a record without the index, and returns its batch. `None` if compaction is not
    /// why it is missing: retention or a repair may have removed it.
    ///
    /// # Errors
    /// [`StreamError::Deleted`] or [`StreamError::OutOfRange`] if the record is dead, and
    /// [`ReadError::Corrupt`] if it lives.
    pub(super) fn find_missed(
        &self,
        missed: &MissedRecord<'_>,
    ) -> Result<Option<BatchRecords>, StreamError> {
        let view = self.view();
        let may_be_cold = missed.lsns.start < view.cold_lsns().end;
        if !may_be_cold && missed.lsns.start >= view.horizon_lsn()? {
            return Ok(None);
        }
        self.check_alive(&view, missed)?;
        let scanned = scan(&view, missed).and_then(|scanned| match scanned {
            Scanned::Found(batch) => Ok(Some(batch)),
            Scanned::Dropped if view.is_tiered() => {
                let cold = view.cold_lsns();
                // The end of the range is the LSN of a later record, or follows the last one.
                let lsns = missed.lsns.start.max(cold.start)..missed.lsns.end.min(cold.end);
                self.explain_cold_gap(&view, missed, lsns).map(|()| None)
            }
            Scanned::Dropped | Scanned::Unexplained => Ok(None),
        });
        if scanned.is_err() {
            // The record may have died during the scan (MISSED-1).
            self.check_alive(&view, missed)?;
        }
        Ok(scanned?)
    }

    /// Fails if a record lives, but compaction has removed it (MISSED-2). Other reasons why it
    /// cannot be read are left to those who read it.
    pub(in crate::streams) fn check_not_missing(
        self: &Arc<Self>,
        name: &str,
        sequence: u64,
    ) -> Result<(), StreamError> {
        let read = || StreamRecords::new(self, name, sequence)?.next_record();
        match with_cold_access(ColdAccess::Cached, read) {
            Err(StreamError::Read(ReadError::Corrupt(damage)))
                if damage.fault == Fault::LivingRecord =>
            {
                Err(ReadError::Corrupt(damage).into())
            }
            _ => Ok(()),
        }
    }

    /// Fails if the record is dead in a table that has reached the horizon.
    fn check_alive(&self, view: &View, missed: &MissedRecord<'_>) -> Result<(), StreamError> {
        let horizon_lsn = view.horizon_lsn()?;
        let (mut stream, table_lsn) =
            self.with_table_and_lsn(|table| table.find_by_id(missed.stream_id).cloned());
        if table_lsn < horizon_lsn {
            stream = self.saved_stream(view, missed.stream_id, horizon_lsn)?;
        }
        let Some(stream) = stream.filter(|stream| !stream.is_left_to_branches()) else {
            return Err(StreamError::Deleted(missed.name.to_owned()));
        };
        let next_kept = stream.holes().next_kept(missed.sequence).max(stream.first_sequence);
        if missed.sequence < next_kept {
            let range = next_kept..stream.next_sequence;
            return Err(StreamError::out_of_range(missed.name, missed.sequence, range));
        }
        Ok(())
    }

    /// The stream in the newest checkpoint, if that is ahead of the table. This happens while
    /// another process writes the log.
    pub(super) fn newer_saved_stream(&self, stream_id: Lsn) -> Option<Stream> {
        let view = self.view();
        let table_lsn = self.with_table(StreamTable::end_lsn);
        if matches!(view, View::Live(_)) && table_lsn >= view.horizon_lsn().ok()? {
            return None;
        }
        self.saved_stream(&view, stream_id, table_lsn.next()).ok()?
    }

    /// A stream in the newest checkpoint from `lsn_min` on. `None` if it is deleted there.
    fn saved_stream(
        &self,
        view: &View,
        stream_id: Lsn,
        lsn_min: Lsn,
    ) -> Result<Option<Stream>, StreamError> {
        let unreadable = |error| IoFailure::new("read", "the checkpoint of the streams", error);
        let mut lsns = checkpoint::list(view.disk(), Kind::State).map_err(unreadable)?;
        lsns.retain(|lsn| *lsn >= lsn_min);
        let (reader, _) = checkpoint::newest(view.disk(), Kind::State, &lsns, self.log_id, &|| ());
        let reader = reader.ok_or(StreamError::NoTable { first_lsn: lsn_min })?;

        let mut saved = None;
        let read = StreamTable::read_with(&mut BufReader::new(reader), |_, stream| {
            if stream.id == stream_id {
                saved = Some(stream);
            }
            Ok(())
        });
        read.map_err(unreadable)?;
        Ok(saved)
    }
}

/// What the segments tell of a missed record.
enum Scanned {
    Found(BatchRecords),
    /// It may lie before the first segment.
    Dropped,
    /// Compaction has not removed it, but a repair may have.
    Unexplained,
}

/// Reads all batches in segments that may have a live record, until it is found.
fn scan(view: &View, missed: &MissedRecord<'_>) -> Result<Scanned, ReadError> {
    let first_lsn = view.current_range().start;
    let mut may_be_dropped = missed.lsns.start < first_lsn;
    let mut may_be_discarded = false;
    let mut damage = None;
    let mut records = Records::new(view.clone(), missed.lsns.start.max(first_lsn)..Lsn::MAX)?;
    while records.next_lsn() < missed.lsns.end {
        let (header, batch) = match records.next_batch() {
            Ok(Some(batch)) => batch,
            Ok(None) => break,
            Err(ReadError::Lost { range }) => {
                may_be_discarded = true;
                records = Records::new(view.clone(), range.end..Lsn::MAX)?;
                continue;
            }
            Err(error) => return Err(error),
        };
        let found = BatchRecords::of(&header, &batch, missed.origin_id)?;
        if found.records.iter().any(|record| record.sequence == missed.sequence) {
            return Ok(Scanned::Found(found));
        }
        if found.records.back().is_some_and(|record| record.sequence < missed.sequence) {
            // The record follows this one, so no earlier batch has had it.
            may_be_dropped = false;
            may_be_discarded = false;
            damage = None;
        }
        if header.is_compacted() {
            let (segment, offset, lsn) = (header.segment, header.offset, header.base_lsn);
            damage.get_or_insert(Corruption { segment, offset, lsn, fault: Fault::LivingRecord });
        }
    }
    match damage {
        _ if may_be_discarded => Ok(Scanned::Unexplained),
        _ if may_be_dropped => Ok(Scanned::Dropped),
        Some(damage) => Err(damage.into()),
        None => Ok(Scanned::Unexplained),
    }
}
