//! Reads the manifest of a tiered log without the oldest pages of its last span, so that the cost
//! of a recovery does not follow the size of the backup.
//!
//! A read begins with a few pages, and doubles their number until the caller has enough. The span
//! keeps its true start, so it has a hole before its first object. All epochs are read.
//!
//! Invariants
//!  BACKUPSUFFIX-1. A manifest that is not tiered is read whole, and so is any that the caller has
//!      not accepted in part. Test: `a_recovery_to_an_old_point_reads_as_many_pages_as_it_needs` in
//!      owner/tests/tiered.rs.

use cairnlog_engine::Lsn;

use super::{ATTEMPTS_MAX, Loaded, PageCache};
use crate::BackupError;
use crate::manifest::{CONTRADICTION, Head, MANIFEST, PageId, object_end_in};
use crate::outline::{Outline, Skipped};
use crate::store::Store;

/// The first attempt reads this many pages of objects, and as many of checkpoints.
const FIRST_PAGES: usize = 4;

/// Decides whether an outline with [`Outline::skipped`] pages has all that the caller needs.
pub(crate) type IsEnough<'a> = dyn FnMut(&mut Outline) -> Result<bool, BackupError> + 'a;

impl PageCache {
    /// Like [`PageCache::load`] for `manifest.json`, but may skip old pages (BACKUPSUFFIX-1).
    pub(crate) fn load_suffix(
        &mut self,
        store: &dyn Store,
        is_enough: &mut IsEnough<'_>,
    ) -> Result<Loaded, BackupError> {
        for attempt in 0..ATTEMPTS_MAX {
            let (bytes, version) = store.get(MANIFEST)?.ok_or(BackupError::Missing)?;
            let head = Head::decode(&bytes)?;
            let read = self.read_newest(store, &head, FIRST_PAGES << attempt);
            let accepted = read.and_then(|mut outline| {
                let is_accepted = outline.skipped.is_none() || is_enough(&mut outline)?;
                Ok(is_accepted.then_some(outline))
            });
            match accepted {
                Ok(Some(outline)) => return Ok(Loaded { outline, head, version }),
                Ok(None) | Err(BackupError::Busy) => {}
                Err(error) => return Err(error),
            }
        }
        Err(BackupError::Busy)
    }

    /// The outline with the newest `count` pages of objects and of checkpoints in the last span.
    fn read_newest(
        &mut self,
        store: &dyn Store,
        head: &Head,
        count: usize,
    ) -> Result<Outline, BackupError> {
        let mut shortened = head.clone();
        let mut skipped = None;
        if let Some(pages) = shortened.pages_of_last_span()
            && pages.objects.len() > count
            && head.recent.is_tiered()
        {
            let objects = take_oldest(&mut pages.objects, count);
            // An entry does not have the start of its object.
            let text = self.read(store, MANIFEST, objects[objects.len() - 1])?;
            let end = text.lines().next_back().and_then(object_end_in).ok_or(CONTRADICTION)?;
            skipped = Some(Skipped {
                span_index: head.recent.spans.len() - 1,
                objects,
                checkpoints: take_oldest(&mut pages.checkpoints, count),
                end,
                next_page: pages.objects[0],
                horizon_lsn: Lsn::new(pages.horizon_lsn),
            });
        }
        self.read_pages(store, MANIFEST, &shortened, &mut |_, error| Err(error))?;
        self.outline_after(skipped, &shortened, MANIFEST)
    }
}

/// Removes and returns all but the newest `kept_count` pages.
fn take_oldest(pages: &mut Vec<PageId>, kept_count: usize) -> Vec<PageId> {
    let count = pages.len().saturating_sub(kept_count);
    pages.drain(..count).collect()
}
