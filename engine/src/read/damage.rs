//! Finds where damage in a segment ends, so that a search or a scan can continue after it.

use super::records::Records;
use super::view::View;
use crate::Lsn;
use crate::error::{ReadError, is_file_content_error};
use crate::format::parse_file_name;
use crate::format::version::Fault;

impl ReadError {
    /// Whether only the backup has the records, and has not delivered them.
    #[doc(hidden)]
    #[must_use]
    pub fn is_cold(&self) -> bool {
        matches!(self, ReadError::Cold(_))
    }

    /// Whether a part of a segment is corrupt, unreadable or missing. Other parts may be intact.
    /// `Fault::LivingRecord`, a record that compaction should not have removed, does not count.
    pub(crate) fn is_segment_damage(&self) -> bool {
        match self {
            ReadError::Corrupt(damage) => damage.fault != Fault::LivingRecord,
            ReadError::Missing { .. } => true,
            ReadError::Io(failure) => {
                parse_file_name(&failure.target).is_some() && is_file_content_error(&failure.source)
            }
            _ => false,
        }
    }
}

impl Records {
    /// The start of the next batch that may be intact, after this reader has failed with `error`.
    /// `None` if the cause is not damage.
    pub(crate) fn end_of_damage(&self, error: &ReadError) -> Option<Lsn> {
        let lsn = self.next_lsn();
        let segment = self.view.segments().find(lsn).filter(|_| error.is_segment_damage())?;
        let next_batch_lsn = self.damaged_to().or_else(|| {
            // No header was found, perhaps because a block on the way is unreadable.
            let index = self.view.index(&segment).ok()??;
            Some(index.find_after(lsn)?.lsn)
        });
        let end_lsn = next_batch_lsn.unwrap_or(Lsn::MAX).min(segment.extent().end_lsn);
        (end_lsn > lsn).then_some(end_lsn)
    }
}

impl View {
    /// Whether the segment with this record is sealed, and the open log knows of no damage in it.
    /// After a failed read, that means that the segment was repaired.
    pub(crate) fn is_believed_intact(&self, lsn: Lsn) -> bool {
        let View::Live(shared) = self else { return false };
        shared.reads.segments().find(lsn).is_some_and(|segment| {
            segment.is_sealed() && shared.damage.fault_of(segment.number()).is_none()
        })
    }
}
