//! How a [`StreamLog`] waits: for capacity in the log, and until every record that a result depends
//! on is durable.
//!
//! The table of streams has each record as soon as the log accepts it. But a full disk can still
//! make the log refuse that record, and roll it back. So a call that takes a result from the table:
//!
//! 1. notes the log's [`RefusalCount`],
//! 2. computes its result,
//! 3. waits until the records behind that result are durable,
//! 4. starts again if the count has changed meanwhile.

use std::sync::Arc;

use super::StreamLog;
use crate::Lsn;
use crate::error::AppendError;
use crate::log::state::RefusalCount;
use crate::streams::append::Attempt;
use crate::streams::error::StreamError;
use crate::streams::replica_streams::ReplicaStreams;
use crate::streams::shared::LiveTable;
use crate::wal::commit::Commit;

/// The table keeps each change in an undo log until it is settled: declared permanent. At this many
/// changes, the durable ones are settled, which bounds that log.
const UNSETTLED_MAX: usize = 1024;

/// What has become of the records that a result depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Waited {
    /// The result is final.
    Durable,
    /// The log has refused records, so the result has to be computed again.
    RolledBack,
}

impl StreamLog {
    /// Waits until the commit of an append is durable.
    pub(super) fn wait_for_commit(&self, commit: &Arc<Commit>) -> Result<(), StreamError> {
        let waited = self.log().shared().wait_for_append(commit);
        waited.map_err(|error| self.report_dropped(error.into()))?;
        self.background.run_inline_if_threadless();
        Ok(())
    }

    /// Returns the error that the program gets for a failed change. If the log has also discarded
    /// records that the program had buffered through [`StreamLog::log`], an append error may be
    /// replaced by the one that reports that loss.
    fn report_dropped(&self, error: StreamError) -> StreamError {
        match error {
            StreamError::Append(error) => {
                self.log.shared().report_dropped(self.log.caller(), error).into()
            }
            error => error,
        }
    }

    /// Runs `attempt` with the table locked, and repeats it until the log has capacity. If the
    /// attempt fails, the error is returned only after the records that it was checked against are
    /// durable (STREAM-LOG-2).
    pub(super) fn retry_until_admitted<T>(
        &self,
        mut attempt: impl FnMut(&mut LiveTable) -> Result<Attempt<T>, StreamError>,
    ) -> Result<T, StreamError> {
        let shared = self.log().shared();
        shared.health.check_process().map_err(AppendError::Poisoned)?;
        loop {
            let mut live = self.streams.streams.lock();
            if live.table.unsettled() >= UNSETTLED_MAX {
                self.settle_durable_changes(&mut live);
            }

            let error = match attempt(&mut live) {
                Ok(Attempt::Done(admitted)) => return Ok(admitted),
                Ok(Attempt::NoCapacity) => {
                    drop(live);
                    shared.wait_for_room()?;
                    continue;
                }
                // The caller prepares what is missing and tries again, so this need not be final.
                Err(error @ StreamError::Unprepared(_)) => {
                    live.roll_back_refused(shared);
                    return Err(error);
                }
                Err(error) => error,
            };
            let has_rolled_back = live.roll_back_refused(shared);
            if has_rolled_back {
                // The error may be based on records that the log no longer has.
                continue;
            }

            let end_lsn = live.table.end_lsn();
            let known_refusals = live.refusals();
            drop(live);
            if self.wait_until_durable(end_lsn, known_refusals)? == Waited::Durable {
                return Err(self.report_dropped(error));
            }
        }
    }

    fn settle_durable_changes(&self, live: &mut LiveTable) {
        let shared = self.log().shared();
        // Read the durable LSN before the rollback. If it were read afterwards, a refusal in
        // between could let new records reuse the LSNs, and the table would settle changes that it
        // has to roll back.
        let durable_lsn = shared.reads.progress().durable_lsn();
        live.roll_back_refused(shared);
        live.table.settle(durable_lsn);
    }

    /// Returns the result of `query` once it is final. The query also returns an LSN: its result
    /// depends on the records below that one.
    pub(super) fn query_durable<T>(
        &self,
        query: impl Fn(&ReplicaStreams) -> (T, Lsn),
    ) -> Result<T, StreamError> {
        loop {
            let mut live = self.streams.streams.lock();
            live.roll_back_refused(self.log().shared());
            let known_refusals = live.refusals();
            drop(live);

            let (result, end_lsn) = query(&self.streams);
            if self.wait_until_durable(end_lsn, known_refusals)? == Waited::Durable {
                return Ok(result);
            }
        }
    }

    /// Waits until all records below `end_lsn` are durable, or until the log refuses any record.
    /// `known_refusals` is the count from before the caller looked at these records.
    pub(super) fn wait_until_durable(
        &self,
        end_lsn: Lsn,
        known_refusals: RefusalCount,
    ) -> Result<Waited, StreamError> {
        let shared = self.log().shared();
        let is_durable = end_lsn <= shared.reads.progress().durable_lsn();
        let synced = if is_durable { Ok(end_lsn) } else { shared.sync(Some(known_refusals)) };
        // A refusal also fails the sync. The caller then retries instead of reporting that error.
        if shared.state.lock().refusal_count() != known_refusals {
            return Ok(Waited::RolledBack);
        }
        synced?;
        Ok(Waited::Durable)
    }
}
