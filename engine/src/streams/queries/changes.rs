//! Reports which streams the committed records have changed, so that a server can wake the readers
//! that wait for them.

use crate::Lsn;
use crate::error::ReadError;
use crate::format::batch::BatchHeader;
use crate::format::stream_runs::{StreamRun, stream_runs};
use crate::read::Records;
use crate::streams::batch::operations_in;
use crate::streams::error::StreamError;
use crate::streams::operation::Operation;
use crate::streams::replica_streams::ReplicaStreams;
use crate::streams::table::ChangeMark;

/// One call of [`ReplicaStreams::changes`] stops after this many bytes of batches.
const SCAN_BYTES_MAX: usize = 16 << 20;

/// A change that readers of a stream wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamChange<'a> {
    /// Records were appended to the stream with this id.
    Records(Lsn),
    /// The stream with this name was closed or deleted.
    Ended(&'a str),
    /// The position of a consumer of this stream has changed.
    Committed {
        /// The name of the stream.
        stream: &'a str,
        /// The consumer.
        consumer: &'a str,
        /// The first record that the consumer has not processed.
        next: u64,
    },
}

impl ReplicaStreams {
    /// The ids of the streams whose descriptions may have changed since `mark`, with repeats, and
    /// the mark for the next call. The ids are `None` if any stream may have changed.
    #[must_use]
    pub fn changed_since(&self, mark: Option<&ChangeMark>) -> (Option<Vec<Lsn>>, ChangeMark) {
        let first_lsn = self.streams.view().oldest_lsn();
        self.streams.with_table(|table| {
            let ids = mark.and_then(|mark| table.recent.since(mark, first_lsn));
            (ids, table.recent.mark(first_lsn))
        })
    }

    /// Reports the changes that the committed records from `from_lsn` on have made. Returns the LSN
    /// for the next call. It may be before the end of the log, because a call scans about 16 MiB.
    ///
    /// # Errors
    /// The log cannot be read. After [`ReadError::Removed`], any stream may have changed.
    pub fn changes(
        &self,
        from_lsn: Lsn,
        mut report: impl FnMut(StreamChange<'_>),
    ) -> Result<Lsn, StreamError> {
        let view = self.streams.view();
        let end_lsn = self.streams.committed_lsn();
        if from_lsn >= end_lsn {
            return Ok(from_lsn);
        }

        let mut records = Records::new(view, from_lsn..end_lsn)?;
        let mut scanned_bytes = 0;
        while scanned_bytes < SCAN_BYTES_MAX {
            let Some((header, batch)) = records.next_batch()? else {
                // A batch that is committed only in part is left for the next call.
                break;
            };
            if header.is_compacted() {
                // The batch may lack a deletion, which readers would then wait for in vain.
                let range = header.base_lsn.max(from_lsn)..header.end_lsn();
                return Err(ReadError::Removed { range }.into());
            }
            scanned_bytes += batch.len();
            report_batch(&header, &batch, &mut report)?;
        }
        Ok(records.next_lsn())
    }
}

/// Reports the changes of one batch: first the new records, then the operations.
fn report_batch(
    header: &BatchHeader,
    batch: &[u8],
    report: &mut impl FnMut(StreamChange<'_>),
) -> Result<(), ReadError> {
    for run in stream_runs(header, batch) {
        if let Some(StreamRun::Records { stream_id, .. }) = StreamRun::of(&run) {
            report(StreamChange::Records(stream_id));
        }
    }
    for stored in operations_in(header, batch)? {
        match &Operation::decode(stored.bytes) {
            Ok(Operation::Close { stream } | Operation::Delete { stream, .. }) => {
                report(StreamChange::Ended(stream));
            }
            Ok(Operation::Commit { stream: Some(stream), consumer, next, .. }) => {
                // A removed consumer (`next` is `None`) is reported at position 0.
                report(StreamChange::Committed { stream, consumer, next: next.unwrap_or(0) });
            }
            _ => {}
        }
    }
    Ok(())
}
