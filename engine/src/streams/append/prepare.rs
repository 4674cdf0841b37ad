//! Looks up what an append needs from the disk, before the table of streams is locked for it.

use std::ops::ControlFlow;

use super::tiering::check_may_tier;
use super::{BranchPoint, Change, PreparedLsn, StreamAppend};
use crate::cold::{ColdAccess, with_cold_access};
use crate::error::ReadError;
use crate::format::envelope::StreamTime;
use crate::format::version::FormatLevel;
use crate::log::shared::LogShared;
use crate::streams::error::{Prerequisite, StreamError};
use crate::streams::replica_streams::ReplicaStreams;
use crate::streams::shared::{Streams, timeline_of};
use crate::{Epoch, Lsn};

/// # For servers
///
/// These methods may change in any release.
impl StreamAppend<'_> {
    /// Whether something has to be looked up before the append, perhaps on the disk.
    #[must_use]
    pub fn needs_preparation(&self) -> bool {
        let change_needs_lookup = self.changes.iter().any(|change| {
            matches!(change, Change::Trim { .. } | Change::ResumeExpiry { .. } | Change::SetLogs(_))
        });
        change_needs_lookup
            || self.changes_tiering()
            || self.trim_hint.is_some()
            || self.branch.is_some()
    }

    /// Fills in the fields whose lookup needs disk I/O, or a lock other than the table's. For a new
    /// list of logs, also validates the list.
    ///
    /// A missing stream is not an error here. The planner refuses the append later.
    pub(in crate::streams) fn prepare(
        &mut self,
        streams: &Streams,
        shared: &LogShared,
    ) -> Result<(), StreamError> {
        if let Some(point) = &mut self.branch {
            point.prepare(streams)?;
        }

        if let Some(hint) = &mut self.trim_hint
            && let Some(name) = &self.stream
        {
            hint.first_lsn = first_lsn_after_trim(streams, name, hint.first_sequence)?;
        }

        for change in &mut self.changes {
            match change {
                Change::Trim { first_sequence, first_lsn } => {
                    if let Some(name) = &self.stream {
                        *first_lsn = first_lsn_after_trim(streams, name, *first_sequence)?;
                    }
                }
                Change::ResumeExpiry { timeline } => *timeline = timeline_of(shared),
                Change::Tier(_) => check_may_tier(shared)?,
                Change::SetLogs(logs) => {
                    logs.timeline = timeline_of(shared);
                    streams.with_table(|table| logs.check_after(table.logs()))?;
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// A lower bound for the LSNs of the records of a stream from `first_sequence` on.
fn first_lsn_after_trim(
    streams: &Streams,
    name: &str,
    first_sequence: u64,
) -> Result<Option<PreparedLsn>, StreamError> {
    let Some(stream) = streams.committed_stream(name) else { return Ok(None) };
    let search = || streams.batch_lsn_of(&stream, first_sequence);
    let lsn = match with_cold_access(ColdAccess::Cached, search) {
        // A trim does not wait for the backup.
        Err(error) if error.is_cold() => stream.first_lsn,
        found => found?,
    };
    Ok(Some(PreparedLsn { stream_id: stream.id, lsn }))
}

impl BranchPoint<'_> {
    /// Looks up the LSN of the last record that the branch inherits.
    fn prepare(&mut self, streams: &Streams) -> Result<(), StreamError> {
        // A branch from the end of its source stops before the first open transaction.
        if self.sequence.is_none() {
            self.sequence =
                streams.with_table(|table| table.find(&self.source).ok()?.first_open_sequence());
        }
        if let Some(sequence) = self.sequence
            && let Some(last_sequence) = sequence.checked_sub(1)
            && let Some(source) = streams.committed_stream(&self.source)
        {
            let lsn = streams.lsn_of_record(&source, last_sequence)?;
            self.last_lsn = lsn.map(|lsn| PreparedLsn { stream_id: source.id, lsn });
        }
        Ok(())
    }
}

impl ReplicaStreams {
    /// Does what [`ReplicaStreams::submit`] has demanded with [`StreamError::Unprepared`]. May wait
    /// for the disk. The caller then submits the append again.
    ///
    /// # Errors
    /// The superblock cannot be written, or the record cannot be read.
    pub fn fulfill(&self, prerequisite: Prerequisite) -> Result<(), StreamError> {
        match prerequisite {
            Prerequisite::Streams => {
                Ok(self.log.shared().raise_level(FormatLevel::WITH_STREAMS)?)
            }
            Prerequisite::LastRecord(lsn) => self.load_last_time(lsn),
        }
    }

    /// Whether this is the last record of a stream that has or had the option `uncapped`, which
    /// lets its stream time be in the future.
    fn ends_uncapped_stream(&self, lsn: Lsn) -> bool {
        let mut is_uncapped = false;
        self.streams.scan(|stream| {
            is_uncapped |= stream.last_lsn == lsn && stream.was_uncapped();
            ControlFlow::Continue(())
        });
        is_uncapped
    }

    /// The time of the last batch before the first segment.
    fn local_start_ms(&self) -> u64 {
        self.log.shared().maintenance.lock().superblock.current().beginning.time_ms
    }

    /// Reads the stream time of the newest record of a stream into the leader's cache. The next
    /// record must not get an earlier time. If the record is gone, caches a safe substitute.
    fn load_last_time(&self, lsn: Lsn) -> Result<(), StreamError> {
        // Only a durable record can be read. If the sync does not reach it, it was rolled back,
        // which the append notices when it is planned again.
        let shared = self.log.shared();
        let refusals = shared.state.lock().refusal_count();
        if lsn >= self.log.durable_lsn() && shared.sync(Some(refusals))? <= lsn {
            return Ok(());
        }
        let epoch = self.led();
        let time_ms = match self.log.read(lsn) {
            Ok(record) => record.stream_time_ms(),
            // Retention has removed this record and all earlier ones, so any time may follow.
            Err(ReadError::OutOfRange { .. }) if lsn < self.log.first_lsn() => 0,
            // The same holds if the record was trimmed, and compaction has removed it.
            Err(ReadError::Removed { .. }) => 0,
            // A repair has discarded the record. No earlier record arrived after the newest batch.
            Err(ReadError::Lost { .. }) => self.log.newest_time_ms(),
            // The same holds for a damaged record, which a repair may bring back with its time.
            Err(error) if error.is_segment_damage() && !self.ends_uncapped_stream(lsn) => {
                self.log.newest_time_ms()
            }
            // An append does not wait for the backup. The record is older than the local start.
            Err(ReadError::Cold(_)) if !self.ends_uncapped_stream(lsn) => self.local_start_ms(),
            Err(error) => return Err(error.into()),
        };

        let durable_lsn = self.log.durable_lsn();
        let mut live = self.streams.lock();
        // Under another leader, the LSN may belong to another record.
        if epoch != Epoch::NONE && live.leader_epoch() == epoch {
            live.last_times.insert(lsn, StreamTime::exactly(time_ms), durable_lsn);
        }
        Ok(())
    }
}
