//! How a [`StreamLog`] waits: for capacity in the log, and until every record that a result depends
//! on is durable.

use std::ops::Range;
use std::sync::Arc;

use super::StreamLog;
use crate::Lsn;
use crate::error::AppendError;
use crate::format::bytes::to_u32;
use crate::format::stream_runs::StreamRun;
use crate::streams::append::{Enqueue, check_json};
use crate::streams::error::StreamError;
use crate::streams::operation::settings::StreamSettings;
use crate::streams::replica_streams::ReplicaStreams;
use crate::streams::shared::LiveTable;
use crate::wal::commit::Commit;
use crate::wal::space_use::SpaceUse;

/// When the table has this many unsettled changes, those that are durable are settled, which bounds
/// the undo log.
const UNSETTLED_MAX: usize = 1024;

/// Records of one stream that the log has accepted.
pub(super) struct Accepted {
    pub(super) sequences: Range<u64>,
    pub(super) first_lsn: Lsn,
    /// The commit that makes the records durable.
    pub(super) commit: Arc<Commit>,
}

impl StreamLog {
    /// Waits until the commit of an append is durable.
    pub(super) fn wait_for_commit(&self, commit: &Arc<Commit>) -> Result<(), StreamError> {
        let waited = self.log().shared().wait_for_append(commit);
        waited.map_err(|error| self.report_dropped(error.into()))?;
        self.background.run_inline_if_threadless();
        Ok(())
    }

    /// Returns the error that the program gets for a failed change, which may be the report of
    /// records that it has buffered through [`StreamLog::log`].
    fn report_dropped(&self, error: StreamError) -> StreamError {
        match error {
            StreamError::Append(error) => {
                self.log.shared().report_dropped(self.log.caller(), error).into()
            }
            error => error,
        }
    }

    /// Assigns sequence numbers and LSNs to records of one stream. This is the fast path for an
    /// append without conditions: it builds no plan. Returns `None` if the options of the stream
    /// require one.
    pub(super) fn append_to_stream<R: AsRef<[u8]>>(
        &self,
        name: &str,
        records: &[R],
        enqueue: Enqueue<R>,
    ) -> Result<Option<Accepted>, StreamError> {
        let shared = self.log().shared();
        let count = to_u32(records.len());
        self.retry_until_admitted(|live| {
            live.table.check_no_lost_operations()?;
            let (slot, stream) = live.table.find_open(name)?;
            if !stream.takes_plain_records_unchanged() {
                return Ok(Some(None));
            }
            if stream.settings().is_some_and(StreamSettings::is_json) {
                check_json(name, records.iter().map(AsRef::as_ref).enumerate())?;
            }

            let first_sequence = stream.next_sequence;
            let runs = [
                StreamRun::Records { stream_id: stream.id, first_sequence }.over(0, count),
                StreamRun::Append.over(0, count),
            ];
            // The `Append` run marks the records as atomic, which a single record does not need.
            let runs = if count > 1 { &runs[..] } else { &runs[..1] };
            let caller = self.log.caller().knowing(live.refusals());
            let Some((first_lsn, commit)) =
                enqueue(shared, records, runs, SpaceUse::Takes, caller)?
            else {
                return Ok(None);
            };

            let lengths = records.iter().map(|record| record.as_ref().len());
            live.table.apply_records(slot, first_lsn, first_sequence, lengths);
            live.table.advance(first_lsn.plus(count.into()));
            let sequences = first_sequence..first_sequence + u64::from(count);
            Ok(Some(Some(Accepted { sequences, first_lsn, commit })))
        })
    }

    /// Runs `attempt` with the table locked. The attempt returns `None` if the log has no capacity,
    /// and is then retried. If the attempt fails, the error is returned only after the records that
    /// it was checked against are durable (STREAM-LOG-2).
    pub(super) fn retry_until_admitted<T>(
        &self,
        mut attempt: impl FnMut(&mut LiveTable) -> Result<Option<T>, StreamError>,
    ) -> Result<T, StreamError> {
        let shared = self.log().shared();
        shared.health.check_process().map_err(AppendError::Poisoned)?;
        loop {
            let mut live = self.streams.streams.lock();
            if live.table.unsettled() >= UNSETTLED_MAX {
                // Read the durable LSN before the rollback. If it were read afterwards, a refusal
                // in between could let new records reuse the LSNs, and the table would settle
                // changes that it has to roll back.
                let durable_lsn = shared.reads.progress().durable_lsn();
                live.roll_back_refused(shared);
                live.table.settle(durable_lsn);
            }

            let error = match attempt(&mut live) {
                Ok(Some(admitted)) => return Ok(admitted),
                Ok(None) => {
                    drop(live);
                    shared.wait_for_room()?;
                    continue;
                }
                // This is no result for the caller, so it need not be final.
                Err(error @ StreamError::Unprepared(_)) => {
                    live.roll_back_refused(shared);
                    return Err(error);
                }
                Err(error) => error,
            };
            if live.roll_back_refused(shared) {
                // The error may be based on records that the log no longer has.
                continue;
            }

            let end_lsn = live.table.end_lsn();
            let refusals = live.refusals();
            drop(live);
            if self.wait_until_durable(end_lsn, refusals)? {
                return Err(self.report_dropped(error));
            }
        }
    }

    /// Runs a query, and waits until the records below the LSN that it returns are durable. Retries
    /// if the log refuses some of them.
    pub(super) fn query_durable<T>(
        &self,
        query: impl Fn(&ReplicaStreams) -> (T, Lsn),
    ) -> Result<T, StreamError> {
        loop {
            let refusals = {
                let mut live = self.streams.streams.lock();
                live.roll_back_refused(self.log().shared());
                live.refusals()
            };
            let (result, end_lsn) = query(&self.streams);
            if self.wait_until_durable(end_lsn, refusals)? {
                return Ok(result);
            }
        }
    }

    /// Waits until all records below `end_lsn` are durable. `refusals` is the log's refusal count
    /// as the caller last saw it. Returns false if the count has changed, which means that records
    /// were rolled back.
    pub(super) fn wait_until_durable(
        &self,
        end_lsn: Lsn,
        refusals: u64,
    ) -> Result<bool, StreamError> {
        let shared = self.log().shared();
        let is_durable = end_lsn <= shared.reads.progress().durable_lsn();
        let sync_result = if is_durable { Ok(end_lsn) } else { shared.sync(Some(refusals)) };
        // A refusal also fails the sync. The caller then retries instead of reporting that error.
        if shared.state.lock().refusal_count() != refusals {
            return Ok(false);
        }
        sync_result?;
        Ok(true)
    }
}
