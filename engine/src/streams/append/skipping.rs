//! Lets a stream begin above sequence number 0, so that a restored copy keeps its numbers.

use super::conditions::Target;
use super::plan::Plan;
use super::{Change, StreamAppend};
use crate::streams::error::StreamError;
use crate::streams::operation::Operation;

/// Leaves room for more records below 2⁵³, up to which numbers are exact in every front end.
const SEQUENCE_MAX: u64 = 1 << 52;

impl<'a> StreamAppend<'a> {
    /// Gives the next record of the stream this sequence number. The part must create the stream,
    /// without records and not as a branch. A skip to 0 adds nothing to the part.
    ///
    /// The first skip raises the log to format level 8, which older versions cannot open.
    #[doc(hidden)]
    pub fn skipping_to(self, next_sequence: u64) -> StreamAppend<'a> {
        if next_sequence == 0 { self } else { self.with_change(Change::Skip(next_sequence)) }
    }
}

impl Plan<'_> {
    /// Adds the skips of a part. Returns the sequence number of the stream's next record.
    pub(super) fn push_skips(
        &mut self,
        name: &str,
        part: &StreamAppend<'_>,
        target: &Target<'_>,
    ) -> Result<u64, StreamError> {
        let mut next_sequence = target.next_sequence();
        for change in &part.changes {
            let Change::Skip(wanted) = *change else { continue };
            if !matches!(target, Target::New { branch: None, .. }) || !part.records.is_empty() {
                let reason = "only a new stream without records can skip offsets";
                return Err(StreamError::setting("skip", reason));
            }
            let allowed = next_sequence + 1..SEQUENCE_MAX;
            if !allowed.contains(&wanted) {
                return Err(StreamError::out_of_range(name, wanted, allowed));
            }
            next_sequence = wanted;
            self.push_operation(Operation::Skip { stream: name.to_owned(), next_sequence });
        }
        Ok(next_sequence)
    }
}
