//! Summarizes one page of the manifest, so that its entries need not stay in memory.
//!
//! A page is a stored list of older objects. The summary keeps their number, size and times, and
//! the few entries, called landmarks, that tell to which points the backup can be restored. The
//! horizon of a compacted object is the LSN of the checkpoint that decided which of its records
//! were dead. A restore that includes the object cannot end before its horizon.

use std::ops::RangeInclusive;

use cairnlog_engine::Lsn;
use cairnlog_engine::replica::LogPosition;

use crate::BackupError;
use crate::manifest::{CONTRADICTION, Object, PageId, first_object_in, objects_in};
use crate::pages::read_page;
use crate::store::Store;

/// The summary of a page.
#[derive(Clone, Debug)]
pub(crate) struct Page {
    pub(crate) id: PageId,
    /// The first and the last object, and each compacted one that may end or delay a restorable
    /// range: it raises the horizon, or starts after the horizon of the earlier ones.
    pub(crate) landmarks: Vec<Object>,
    /// The number of all objects, and their size.
    pub(crate) count: usize,
    pub(crate) bytes: u64,
    /// The least and the greatest [`Object::last_ms`].
    times_ms: RangeInclusive<u64>,
}

impl Page {
    /// Checks and abridges the content of a page. An entry does not have the start of its object,
    /// so the result needs [`Page::starting_at`].
    pub(crate) fn of(id: PageId, text: &str) -> Option<Page> {
        let (first_line, rest) = text.split_once('\n').unwrap_or((text, ""));
        let first = first_object_in(first_line)?;
        let later = objects_in(rest, first.end)?;
        let mut page = Page {
            id,
            count: 1 + later.len(),
            bytes: first.bytes,
            times_ms: first.last_ms..=first.last_ms,
            landmarks: Vec::new(),
        };
        let mut horizon_lsn = first.horizon_lsn();
        page.landmarks.push(first);
        for (index, object) in (1..).zip(later) {
            page.bytes = page.bytes.saturating_add(object.bytes);
            let (least_ms, greatest_ms) = page.times_ms.into_inner();
            page.times_ms = least_ms.min(object.last_ms)..=greatest_ms.max(object.last_ms);
            let own_lsn = object.horizon_lsn();
            let is_decisive =
                own_lsn > horizon_lsn || (own_lsn > Lsn::NONE && object.start.lsn >= horizon_lsn);
            horizon_lsn = horizon_lsn.max(own_lsn);
            if is_decisive || index + 1 == page.count {
                page.landmarks.push(object);
            }
        }
        page.landmarks.shrink_to_fit();
        Some(page)
    }

    /// A copy whose first object begins at `start`. `None` if that object cannot begin there.
    pub(crate) fn starting_at(&self, start: LogPosition) -> Option<Page> {
        let mut page = self.clone();
        page.landmarks[0].start = start;
        page.landmarks[0].advances().then_some(page)
    }

    pub(crate) fn start(&self) -> LogPosition {
        self.landmarks[0].start
    }

    pub(crate) fn end(&self) -> LogPosition {
        self.landmarks[self.landmarks.len() - 1].end
    }

    pub(super) fn may_have_time_in(&self, times_ms: &RangeInclusive<u64>) -> bool {
        self.times_ms.start() <= times_ms.end() && times_ms.start() <= self.times_ms.end()
    }

    /// Reads all objects of the page. The manifest with this name lists it, or has listed it.
    pub(crate) fn read(
        &self,
        store: &dyn Store,
        head_name: &str,
    ) -> Result<Vec<Object>, BackupError> {
        let text = read_page(store, head_name, self.id)?;
        Ok(objects_in(&text, self.start()).ok_or(CONTRADICTION)?)
    }
}
