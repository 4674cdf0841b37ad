//! Reads the entries of a manifest after a [`Cursor`], without the pages before it.
//!
//! Pages that are lost or in cold storage are left out. So is the first object of the next page,
//! because an entry does not have the start of its object. The scrub's listing reports such pages.

use cairnlog_engine::replica::LogPosition;
use serde::{Deserialize, Serialize};

use super::{PageCache, read_head};
use crate::backup::BackupError;
use crate::backup::manifest::{
    Checkpoint, MANIFEST, ManifestError, Object, PageId, Span, checkpoint_in, object_end_in,
    objects_in,
};
use crate::backup::store::Store;

const INVALID: ManifestError = ManifestError::Damaged("a page has an invalid entry");

/// A place in the objects of a backup, and one in its checkpoints. The default is before all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::backup) struct Cursor {
    pub(in crate::backup) segment: u64,
    pub(in crate::backup) offset: u64,
    pub(in crate::backup) checkpoint_lsn: u64,
}

impl Cursor {
    pub(in crate::backup) const END: Cursor =
        Cursor { segment: u64::MAX, offset: u64::MAX, checkpoint_lsn: u64::MAX };

    pub(in crate::backup) fn has_reached(self, position: LogPosition) -> bool {
        (position.segment, position.offset) <= (self.segment, self.offset)
    }
}

/// The entries after a cursor, oldest first.
#[derive(Debug, Default)]
pub(in crate::backup) struct Tail {
    pub(in crate::backup) objects: Vec<Object>,
    pub(in crate::backup) checkpoints: Vec<Checkpoint>,
}

impl PageCache {
    /// Reads the present manifest from `cursor` on. Objects that start after `end` may be left out.
    pub(in crate::backup) fn tail(
        &mut self,
        store: &dyn Store,
        cursor: Cursor,
        end: Cursor,
    ) -> Result<Tail, BackupError> {
        let head = read_head(store, MANIFEST)?;
        let mut tail = Tail::default();
        for (index, span) in head.recent.spans.into_iter().enumerate() {
            if let Some(pages) = head.pages.get(index) {
                tail.objects.extend(self.objects_after(
                    store,
                    &span,
                    &pages.objects,
                    cursor,
                    end,
                )?);
                let ids = &pages.checkpoints;
                tail.checkpoints.extend(self.checkpoints_after(store, &span, ids, cursor)?);
            }
            tail.objects.extend(span.objects);
            tail.checkpoints.extend(span.checkpoints);
        }
        tail.objects.retain(|object| !cursor.has_reached(object.end));
        tail.checkpoints.retain(|checkpoint| checkpoint.lsn > cursor.checkpoint_lsn);
        Ok(tail)
    }

    fn objects_after(
        &mut self,
        store: &dyn Store,
        recent: &Span,
        ids: &[PageId],
        cursor: Cursor,
        end: Cursor,
    ) -> Result<Vec<Object>, BackupError> {
        if recent.objects.first().is_some_and(|first| cursor.has_reached(first.start)) {
            return Ok(Vec::new());
        }
        let mut newest_first = Vec::new();
        // The first entry of a page is decoded with the page before it.
        let mut carried = String::new();
        for id in ids.iter().rev() {
            let next_line = std::mem::take(&mut carried);
            let text = self.text_or_empty(store, *id)?;
            let Some((first_line, rest)) = text.split_once('\n') else { continue };
            let start = object_end_in(first_line).ok_or(INVALID)?;
            if end.has_reached(start) {
                newest_first.push(objects_in(&format!("{rest}{next_line}"), start).ok_or(INVALID)?);
            }
            if cursor.has_reached(start) {
                break;
            }
            carried.push_str(first_line);
        }
        newest_first.push(objects_in(&carried, recent.start_place()).ok_or(INVALID)?);
        Ok(newest_first.into_iter().rev().flatten().collect())
    }

    fn checkpoints_after(
        &mut self,
        store: &dyn Store,
        recent: &Span,
        ids: &[PageId],
        cursor: Cursor,
    ) -> Result<Vec<Checkpoint>, BackupError> {
        let mut checkpoints: Vec<Checkpoint> = Vec::new();
        for id in ids.iter().rev() {
            let oldest = checkpoints.last().or(recent.checkpoints.first());
            if oldest.is_some_and(|oldest| oldest.lsn <= cursor.checkpoint_lsn) {
                break;
            }
            for line in self.text_or_empty(store, *id)?.lines().rev() {
                checkpoints.push(checkpoint_in(line).ok_or(INVALID)?);
            }
        }
        checkpoints.reverse();
        Ok(checkpoints)
    }

    fn text_or_empty(&mut self, store: &dyn Store, id: PageId) -> Result<&str, BackupError> {
        match self.read(store, MANIFEST, id) {
            Err(BackupError::Damaged { .. }) => Ok(""),
            Err(BackupError::Store(error)) if error.is_cold_storage() => Ok(""),
            text => text,
        }
    }
}
