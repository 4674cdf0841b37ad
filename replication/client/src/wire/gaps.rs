//! Tells a reader which records a read has skipped: a gap is a range of LSNs that compaction has
//! removed from the log, and a hole is a range of offsets without records in a stream.
//!
//! A reader of the log sends a `Request::ReadWithGaps`. The responses then have
//! [whole](super::envelopes::RecordForm::Whole) records, and a *marker* in the place of each gap.
//! A marker is a record without any bytes, which no whole record is. Its LSN is the start of the
//! gap, and its time field holds the end. The client decides whether a gap is an error.
//!
//! A reader of a stream sends a [`ReadWithHoles`]. Its markers have offsets instead: the start of
//! the hole in the LSN field, and the end in the time field. Markers travel among the records, not
//! in frames of their own, because compaction by key can leave a hole before each record.
//!
//! A `Request::Read` ends at the first gap, as if the log began after it.

use std::ops::Range;

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::{Lsn, LsnRange};
use serde::{Deserialize, Serialize};

use super::request::WireRecord;
use super::request_codec::RecordsFrame;
use super::streams::StreamRead;

/// A read of a stream that gets whole records, and a marker for each hole.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReadWithHoles {
    /// The stream, and where the read starts.
    pub read: StreamRead,
    /// The offset to stop before.
    pub to: Option<u64>,
    /// Whether the stream counts as ending before its first record in an open transaction.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stable: bool,
}

/// The gap that a received record of the log marks, if it is a marker.
pub(crate) fn gap_of(record: &WireRecord) -> Option<LsnRange> {
    record.data.is_empty().then(|| record.lsn..Lsn::new(record.time_ms))
}

/// The hole that a received record of a stream marks, if it is a marker.
pub(crate) fn hole_of(record: &WireRecord) -> Option<Range<u64>> {
    gap_of(record).map(|hole| hole.start.get()..hole.end.get())
}

/// Adds the marker of skipped LSNs or offsets to a response.
pub fn push_marker(frame: &mut RecordsFrame, skipped: Range<u64>) {
    frame.push(Lsn::new(skipped.start), Epoch::NONE, skipped.end, &[]);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::golden_tests::assert_kept;
    use crate::wire::json::JsonRequest;

    #[test]
    fn hole_bytes_stay() {
        let read = StreamRead { stream: "a".to_owned(), ..StreamRead::default() };
        let request =
            JsonRequest::ReadWithHoles(ReadWithHoles { read, to: Some(9), stable: false });
        let request = serde_json::to_vec(&request).unwrap();
        let mut frame = RecordsFrame::with_capacity(0);
        push_marker(&mut frame, 2..7);
        assert_kept("holes", [("ReadWithHoles", request), ("Marker", frame.finish())]);
    }
}
