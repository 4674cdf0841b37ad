//! Reads of a log in which compaction has left gaps.
//!
//! A client that supports gaps sends a `Request::ReadWithGaps`. The responses then have
//! [whole](super::envelopes::RecordForm::Whole) records, and a *marker* in the place of each gap.
//! A marker is a record without any bytes, which no whole record is. Its LSN is the start of the
//! gap, and its time field holds the end. The client decides whether a gap is an error.
//!
//! Any other read ends at the first gap, as if the log began after that gap.

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::{Lsn, LsnRange};

use super::request::WireRecord;
use super::request_codec::RecordsFrame;

/// What a server does when a read of the log reaches a gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AtGap {
    Fail,
    SendMarker,
}

impl AtGap {
    /// The gap that a received record marks, if it is a marker.
    pub(crate) fn gap_of(self, record: &WireRecord) -> Option<LsnRange> {
        let is_marker = self == AtGap::SendMarker && record.data.is_empty();
        is_marker.then(|| record.lsn..Lsn::new(record.time_ms))
    }
}

/// Adds the marker of a gap to a response.
pub(crate) fn push_marker(frame: &mut RecordsFrame, gap: &LsnRange) {
    frame.push(gap.start, Epoch::NONE, gap.end.get(), &[]);
}
