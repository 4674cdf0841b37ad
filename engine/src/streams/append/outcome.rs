//! What an append did, found out after it was stored. A leader needs that to answer a retry as it
//! would have answered the first attempt.

use super::{Change, StreamAppend, StreamPlace};
use crate::Lsn;
use crate::streams::error::StreamError;
use crate::streams::operation::Operation;
use crate::streams::replica_streams::ReplicaStreams;

impl StreamAppend<'_> {
    /// The place of a stored part without records, as far as the part itself proves it. It is
    /// exact if the part expects a sequence number. Otherwise the stream may have been longer.
    #[doc(hidden)]
    #[must_use]
    pub fn proven_place(&self) -> StreamPlace {
        if self.stream.is_none() {
            return StreamPlace::default();
        }
        let positions = self.changes.iter().filter_map(|change| match change {
            Change::Commit(_, next) => *next,
            Change::Advance(_, next) => Some(*next),
            Change::CommitFrom(_, range) => Some(range.start.max(range.end)),
            Change::Trim { first_sequence, .. } => Some(*first_sequence),
            _ => None,
        });
        let tail = self.expected.or(positions.max()).unwrap_or(0);
        StreamPlace::new(tail..tail, Lsn::NONE, None)
    }
}

impl ReplicaStreams {
    /// The end of a stream when the log ended before `lsn`, as the place of a part without records.
    ///
    /// `None` if the stream was deleted since, or if its first record at or after `lsn` was trimmed
    /// or is not committed yet.
    ///
    /// # Errors
    /// The log or the index of streams cannot be read.
    pub fn tail_before(&self, name: &str, lsn: Lsn) -> Result<Option<StreamPlace>, StreamError> {
        let (found, _) = self.streams.look(|table| Some(table.find(name).ok()?.1.clone()));
        let Some(stream) = found.filter(|stream| stream.id < lsn) else { return Ok(None) };
        if stream.last_lsn < lsn {
            let tail = stream.next_sequence;
            return Ok(Some(StreamPlace::new(tail..tail, stream.last_lsn, None)));
        }
        let tail = self.streams.sequence_at(&stream, lsn)?;
        // The index has committed records only.
        if tail == stream.next_sequence {
            return Ok(None);
        }
        let Some(last) = tail.checked_sub(1) else { return Ok(Some(StreamPlace::default())) };
        let last_lsn = self.streams.lsn_of_record(&stream, last)?;
        Ok(last_lsn.map(|last_lsn| StreamPlace::new(tail..tail, last_lsn, None)))
    }

    /// When a stream was created, in milliseconds since 1970, if this record creates one.
    #[must_use]
    pub fn created_ms(record: &[u8]) -> Option<u64> {
        match Operation::decode(record) {
            Ok(Operation::Create { time_ms, .. }) => Some(time_ms),
            _ => None,
        }
    }
}
