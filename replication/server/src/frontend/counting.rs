//! Converts a number of records into a position in a stream, as for "the last 10 records".
//!
//! That is a subtraction, unless the stream has holes: sequence numbers whose records were removed.
//!
//! Bounds: a node with a replica asks its table of streams. Any other node reads the records.

use std::ops::{ControlFlow, Range};

use cairnlog_client::client::error::ClientError;
use cairnlog_datadir::dates_ahead::is_dated_ahead;
use cairnlog_engine::streams::StreamInfo;

use super::NodeStreams;
use super::read::{ReadCursor, RecordView, look_up};
use super::route::{Need, local_log};

/// The result of reading records only to count them.
struct Counted {
    records: u64,
    next_sequence: u64,
}

impl NodeStreams {
    /// The sequence number from which a read gets the last `count` records in `info`.
    ///
    /// # Errors
    /// As for [`read_records`](Self::read_records).
    pub async fn sequence_before_last(
        &self,
        info: &StreamInfo,
        count: u64,
    ) -> Result<u64, ClientError> {
        let Range { start, end } = info.sequences;
        // `info` may be cut off at its first record in an open transaction (`stable_part`). Its
        // count of removed records is then only an estimate, so the shortcuts do not apply.
        let is_exact = info.stable_sequence.is_none_or(|stable| stable < end);
        if is_exact && count >= info.kept_records() {
            return Ok(start);
        }
        if (is_exact && info.removed_records == 0) || count == 0 {
            return Ok(end - count);
        }
        let node = self.log(info.log)?.node()?;
        let Some(replica) = local_log(&node, Need::Stream(info)) else {
            // Boxed, so that the futures of waiting readers stay small.
            return Box::pin(self.count_backward(info, end, count)).await;
        };
        look_up(replica, info, move |streams, name| streams.sequence_before_last(name, end, count))
            .await
    }

    /// The sequence number that follows the next `count` records from `start` on, or else the end
    /// in `info`.
    ///
    /// # Errors
    /// As for [`read_records`](Self::read_records).
    pub async fn sequence_after_next(
        &self,
        info: &StreamInfo,
        start: u64,
        count: u64,
    ) -> Result<u64, ClientError> {
        let end = info.sequences.end;
        if count >= info.kept_records().min(end.saturating_sub(start)) {
            return Ok(end);
        }
        if info.removed_records == 0 {
            return Ok(start + count);
        }
        let node = self.log(info.log)?.node()?;
        let Some(replica) = local_log(&node, Need::Stream(info)) else {
            return Ok(Box::pin(self.count_forward(info, start..end, count)).await?.next_sequence);
        };
        let lookup = look_up(replica, info, move |streams, name| {
            streams.sequence_after_next(name, start, count)
        });
        Ok(lookup.await?.min(end))
    }

    /// Moves the end of a trim from `sequence` back to directly after the last record before it. A
    /// trim of the hole in between would fail a reader there, who has missed nothing.
    ///
    /// # Errors
    /// As for [`read_records`](Self::read_records).
    pub async fn trim_point_before(
        &self,
        info: &StreamInfo,
        sequence: u64,
    ) -> Result<u64, ClientError> {
        let node = self.log(info.log)?.node()?;
        let Some(replica) = local_log(&node, Need::Stream(info)) else {
            let start = self.count_backward(info, sequence, 1).await?;
            let last = self.count_forward(info, start..sequence, 1).await?;
            return Ok(if last.records == 0 { start } else { last.next_sequence });
        };
        look_up(replica, info, move |streams, name| streams.trim_point_before(name, sequence)).await
    }

    /// Whether the result of a search by time may be wrong, because a clock was ahead. The search
    /// for `time_ms` has found a record with the arrival time `found_ms`. Returns true if that
    /// record may in fact have arrived before `time_ms`.
    ///
    /// # Errors
    /// This node does not have the stream's log.
    pub fn doubts_arrival(
        &self,
        info: &StreamInfo,
        time_ms: u64,
        found_ms: u64,
    ) -> Result<bool, ClientError> {
        let noted = self.log(info.log)?.node()?.context.peers.clocks.noted_dates();
        Ok(is_dated_ahead(found_ms) || noted.doubts_result(time_ms, found_ms))
    }

    /// The sequence number from which `count` records remain before `end`, or the start of the
    /// stream if it has fewer. Reads backwards, in ranges that double in length.
    async fn count_backward(
        &self,
        info: &StreamInfo,
        mut end: u64,
        count: u64,
    ) -> Result<u64, ClientError> {
        let mut missing = count;
        let mut length = count;
        while end > info.sequences.start {
            let start = end.saturating_sub(length).max(info.sequences.start);
            let found = self.count_forward(info, start..end, u64::MAX).await?.records;
            if let Some(surplus) = found.checked_sub(missing) {
                return Ok(self.count_forward(info, start..end, surplus).await?.next_sequence);
            }
            missing -= found;
            end = start;
            length = length.saturating_mul(2);
        }
        Ok(end)
    }

    /// Counts the records of a range by reading them, and stops after `records_max`.
    async fn count_forward(
        &self,
        info: &StreamInfo,
        sequences: Range<u64>,
        records_max: u64,
    ) -> Result<Counted, ClientError> {
        let add = move |records: &mut u64, _: RecordView<'_>| {
            *records += 1;
            if *records < records_max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        let mut cursor = ReadCursor::at(sequences.start);
        cursor.end_before(sequences.end);
        let mut records = 0;
        while records < records_max && cursor.next_sequence() < sequences.end {
            let (total, progress) = self.read_records(info, &mut cursor, records, add).await?;
            records = total;
            if progress.last_lsn.is_none() {
                break;
            }
        }
        Ok(Counted { records, next_sequence: cursor.next_sequence() })
    }
}
