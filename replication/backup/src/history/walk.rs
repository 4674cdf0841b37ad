//! Visits the batches of a backup in the order of the log, and reports the ranges of records that
//! are absent or damaged between them.
//!
//! An outline is the manifest as it is held in memory, without the entries of most old objects.
//! Those are read one page at a time.
//!
//! Invariant PIECES-1. The visited pieces cover the requested LSNs without a gap, except for the
//! objects that the caller leaves out.
//!
//! Bounds: an outline, the entries of one page, and the objects that [`read_ahead`] holds.

use std::ops::ControlFlow;

use cairnlog_engine::replica::LogPosition;
use cairnlog_engine::streams::server::UnseenCause;
use cairnlog_engine::{Lsn, LsnRange};
use cairnlog_format::batch::BatchHeader;

use super::salvage::{intact_batches, read_damaged};
use crate::elements::ElementCursor;
use crate::fetch::{Fetched, fetch_object, if_usable, read_ahead, reread_outline};
use crate::manifest::Object;
use crate::outline::Outline;
use crate::store::Store;
use crate::{BackupError, Progress, RestoreError};

/// A part of the log.
pub(super) enum Piece<'a> {
    /// An intact batch that covers at least one LSN.
    Batch { header: &'a BatchHeader, bytes: &'a [u8] },
    /// Records that no object has.
    Absent { lsns: LsnRange, cause: UnseenCause },
    /// Records in the damaged part of an object.
    Damaged { lsns: LsnRange, object: &'a Object, fault: &'static str },
}

/// Whether the walk goes on.
pub(super) type Visited = Result<ControlFlow<()>, RestoreError>;

/// Whether the walk leaves out an object.
type IsNeedless<'a> = dyn Fn(&Object) -> bool + 'a;

/// A walk through some LSNs.
pub(super) struct Walk<'a> {
    pub(super) store: &'a dyn Store,
    /// What is left to visit.
    pub(super) lsns: LsnRange,
    pub(super) visit: &'a mut dyn FnMut(Piece<'_>) -> Visited,
    pub(super) progress: &'a mut dyn FnMut(Progress),
}

impl Walk<'_> {
    pub(super) fn run(self, outline: &Outline) -> Result<(), RestoreError> {
        self.run_without(outline, &|_| false)
    }

    /// Like [`Walk::run`], but neither reads nor visits the needless objects.
    pub(super) fn run_without(
        mut self,
        outline: &Outline,
        is_needless: &IsNeedless<'_>,
    ) -> Result<(), RestoreError> {
        let mut progress = Progress::default();
        let mut newer = self.visit_outline(outline, is_needless, &mut progress)?;
        while let Some(outline) = newer {
            newer = self.visit_outline(&outline, is_needless, &mut progress)?;
        }
        self.skip_to(self.lsns.end, UnseenCause::Gap)
    }

    /// Visits the wanted objects of `outline`. If a copier or a prune has replaced an object or a
    /// page meanwhile, stops and returns the new outline to continue with.
    fn visit_outline(
        &mut self,
        outline: &Outline,
        is_needless: &IsNeedless<'_>,
        progress: &mut Progress,
    ) -> Result<Option<Outline>, RestoreError> {
        if progress.done_bytes == 0
            && let Some(first) = outline.sparse.spans.first()
        {
            self.skip_to(first.start_place().lsn, UnseenCause::Dropped)?;
        }
        let lsns = self.lsns.clone();
        let is_wanted = |start: LogPosition, end: LogPosition| {
            start.lsn.max(lsns.start) < end.lsn.min(lsns.end)
        };
        progress.total_bytes =
            progress.done_bytes.saturating_add(outline.estimate_bytes(is_wanted));
        for run in outline.runs(self.store, is_wanted) {
            let newer = match run {
                Err(BackupError::Busy) => {
                    let newer = Some(reread_outline(self.store, outline)?);
                    Some(
                        newer
                            .filter(|newer| is_same_log(outline, newer))
                            .ok_or(BackupError::Busy)?,
                    )
                }
                run => self.visit_objects(outline, &run?, is_needless, progress)?,
            };
            if newer.is_some() || self.lsns.is_empty() {
                return Ok(newer);
            }
        }
        Ok(None)
    }

    fn visit_objects(
        &mut self,
        outline: &Outline,
        objects: &[Object],
        is_needless: &IsNeedless<'_>,
        progress: &mut Progress,
    ) -> Result<Option<Outline>, RestoreError> {
        let store = self.store;
        let needed: Vec<Object> = objects.iter().filter(|one| !is_needless(one)).cloned().collect();
        read_ahead(&needed, &|object| fetch_object(store, &object.to_ref()), |contents| {
            let mut unread = needed.iter().peekable();
            for object in objects {
                self.skip_to(object.start.lsn, UnseenCause::Gap)?;
                let content = unread.next_if_eq(&object).and_then(|_| contents.next());
                match content.transpose().map_err(BackupError::from)? {
                    None => self.lsns.start = self.lsns.start.max(object.end.lsn),
                    Some(Fetched::Intact(read)) => self.visit_intact(object, &read.content)?,
                    Some(Fetched::Damaged { fault }) => {
                        match if_usable(reread_outline(store, outline))? {
                            Some(newer)
                                if is_same_log(outline, &newer)
                                    && !newer.lists(store, &object.name())? =>
                            {
                                return Ok(Some(newer));
                            }
                            _ => self.visit_damaged(object, fault, outline.sparse.log_id)?,
                        }
                    }
                }
                progress.done_bytes += object.bytes;
                (self.progress)(*progress);
                if self.lsns.is_empty() {
                    break;
                }
            }
            Ok(None)
        })
    }

    fn visit_intact(&mut self, object: &Object, content: &[u8]) -> Result<(), RestoreError> {
        let mut cursor = ElementCursor::new(content, object.start);
        while let Some(element) = cursor.next().map_err(BackupError::from)? {
            if let Some(header) = &element.batch {
                self.visit_batch(header, &content[element.range])?;
            }
        }
        Ok(())
    }

    fn visit_damaged(
        &mut self,
        object: &Object,
        fault: &'static str,
        log_id: u128,
    ) -> Result<(), RestoreError> {
        let content = read_damaged(self.store, object).map_err(BackupError::from)?;
        let damaged = |lsns| Piece::Damaged { lsns, object, fault };
        for (header, place) in intact_batches(&content, object, log_id) {
            self.advance_to(header.base_lsn, damaged)?;
            self.visit_batch(&header, &content[place])?;
        }
        self.advance_to(object.end.lsn, damaged)
    }

    fn visit_batch(&mut self, header: &BatchHeader, bytes: &[u8]) -> Result<(), RestoreError> {
        self.advance_to(header.end_lsn(), |_| Piece::Batch { header, bytes })
    }

    fn skip_to(&mut self, end_lsn: Lsn, cause: UnseenCause) -> Result<(), RestoreError> {
        self.advance_to(end_lsn, |lsns| Piece::Absent { lsns, cause })
    }

    /// Visits the piece from the position up to `end_lsn`, unless it has no wanted LSN.
    fn advance_to<'p>(
        &mut self,
        end_lsn: Lsn,
        piece: impl FnOnce(LsnRange) -> Piece<'p>,
    ) -> Result<(), RestoreError> {
        let lsns = self.lsns.start..end_lsn.min(self.lsns.end);
        if lsns.is_empty() {
            return Ok(());
        }
        self.lsns.start = lsns.end;
        if (self.visit)(piece(lsns))?.is_break() {
            self.lsns.start = self.lsns.end;
        }
        Ok(())
    }
}

fn is_same_log(
    Outline { sparse: one, .. }: &Outline,
    Outline { sparse: other, .. }: &Outline,
) -> bool {
    (one.log_id, one.lineage_id) == (other.log_id, other.lineage_id)
}
