//! Records which LSN ranges retention and trims have dropped, so that the application can report
//! them.

use std::collections::VecDeque;

use crate::segment::Extent;
use crate::sync::Mutex;
use crate::{Lsn, LsnRange};

/// Maximum number of entries kept for [`Log::take_dropped`](crate::Log::take_dropped). Older
/// ones are removed.
const DROPPED_MAX: usize = 64;

/// Why records were dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DropReason {
    /// The log was larger than [`Config::retain_bytes`](crate::Config::retain_bytes).
    RetainBytes,
    /// The records were older than [`Config::retain_seconds`](crate::Config::retain_seconds).
    RetainSeconds,
    /// [`Log::trim`](crate::Log::trim) was called.
    Trim,
    /// The records were deleted, expired or trimmed in their streams; see
    /// [`Config::undo_seconds`](crate::Config::undo_seconds).
    Dead,
    /// The files of the log were larger than
    /// [`Config::retain_disk_bytes`](crate::Config::retain_disk_bytes).
    RetainDiskBytes,
    /// The log is tiered, and has needed the space. Its backup still has the records.
    Archived,
}

impl DropReason {
    /// The name of the setting or the call, as in configuration files.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            DropReason::RetainBytes => "retain_bytes",
            DropReason::RetainSeconds => "retain_seconds",
            DropReason::Trim => "trim",
            DropReason::Dead => "dead",
            DropReason::RetainDiskBytes => "retain_disk_bytes",
            DropReason::Archived => "archived",
        }
    }
}

/// Records that the log has dropped with their segments.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Dropped {
    /// The records.
    pub lsns: LsnRange,
    /// Time of the first record, in milliseconds since 1970.
    pub first_time_ms: u64,
    /// Time of the last record, in milliseconds since 1970.
    pub last_time_ms: u64,
    /// Why the records were dropped.
    pub reason: DropReason,
}

/// What was dropped since the last call of [`Log::take_dropped`](crate::Log::take_dropped), oldest
/// first.
#[derive(Debug, Default)]
pub(super) struct DroppedList(Mutex<VecDeque<Dropped>>);

impl DroppedList {
    pub(super) fn take(&self) -> Vec<Dropped> {
        std::mem::take(&mut *self.0.lock()).into()
    }

    /// Adds a segment that begins at `first_lsn`. The segment is merged into the last entry if the
    /// two are adjacent and have the same reason.
    pub(super) fn add(&self, first_lsn: Lsn, extent: &Extent, reason: DropReason) {
        // A segment without records is not reported.
        if first_lsn == extent.end_lsn {
            return;
        }

        let mut list = self.0.lock();
        if let Some(last) = list.back_mut()
            && last.reason == reason
            && last.lsns.end == first_lsn
        {
            last.lsns.end = extent.end_lsn;
            last.last_time_ms = extent.last_time_ms;
            return;
        }

        if list.len() == DROPPED_MAX {
            list.pop_front();
        }
        let Extent { first_time_ms, last_time_ms, .. } = *extent;
        let lsns = first_lsn..extent.end_lsn;
        list.push_back(Dropped { lsns, first_time_ms, last_time_ms, reason });
    }
}
