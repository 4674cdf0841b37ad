//! Appends records without keys, headers or timestamps to one stream, bypassing the general planner
//! of appends (`append::planner`). Most appends of a [`StreamLog`] do not need it: they have no
//! conditions, and their stream stores records as they are.

use std::ops::Range;
use std::sync::Arc;

use super::StreamLog;
use crate::Lsn;
use crate::format::bytes::to_u32;
use crate::format::stream_runs::StreamRun;
use crate::streams::append::{Attempt, Enqueue, check_json};
use crate::streams::error::StreamError;
use crate::streams::operation::settings::StreamSettings;
use crate::wal::commit::Commit;
use crate::wal::space_use::SpaceUse;

/// The result of [`StreamLog::append_without_plan`].
pub(super) enum FastPath {
    Accepted(Accepted),
    /// Nothing was appended: the options of the stream need the planner.
    NeedsPlan,
}

/// Records of one stream that the log has accepted.
pub(super) struct Accepted {
    pub(super) sequences: Range<u64>,
    pub(super) first_lsn: Lsn,
    /// The commit that makes the records durable.
    pub(super) commit: Arc<Commit>,
}

impl StreamLog {
    /// Assigns sequence numbers and LSNs to records of one stream. Waits for capacity in the log,
    /// but not until these records are durable.
    pub(super) fn append_without_plan<R: AsRef<[u8]>>(
        &self,
        name: &str,
        records: &[R],
        enqueue: Enqueue<R>,
    ) -> Result<FastPath, StreamError> {
        let shared = self.log().shared();
        let count = to_u32(records.len());
        self.retry_until_admitted(|live| {
            live.table.check_no_lost_operations()?;
            let (slot, stream) = live.table.find_open(name)?;
            if !stream.takes_plain_records_unchanged() {
                return Ok(Attempt::Done(FastPath::NeedsPlan));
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
            let caller = self.log.caller().unless_refused_since(live.refusals());
            let enqueued = enqueue(shared, records, runs, SpaceUse::Takes, caller)?;
            let Some((first_lsn, commit)) = enqueued else { return Ok(Attempt::NoCapacity) };

            let lengths = records.iter().map(|record| record.as_ref().len());
            live.table.apply_records(slot, first_lsn, first_sequence, lengths);
            live.table.advance(first_lsn.plus(count.into()));
            let sequences = first_sequence..first_sequence + u64::from(count);
            Ok(Attempt::Done(FastPath::Accepted(Accepted { sequences, first_lsn, commit })))
        })
    }
}
