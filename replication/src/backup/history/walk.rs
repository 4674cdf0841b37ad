//! Visits the batches of a backup in the order of the log, across its spans, and tells of the
//! records between them that the backup lacks.
//!
//! Invariant PIECES-1. The visited pieces cover the requested LSNs without a gap.
//!
//! Bounds: the objects that [`read_ahead`] holds.

use std::ops::ControlFlow;

use cairnlog_engine::format::batch::BatchHeader;
use cairnlog_engine::internals::UnseenCause;
use cairnlog_engine::{Lsn, LsnRange};

use super::salvage::{intact_batches, read_damaged};
use crate::backup::elements::ElementCursor;
use crate::backup::fetch::{Fetched, fetch_object, if_usable, read_ahead, read_manifest};
use crate::backup::manifest::{Manifest, Object};
use crate::backup::store::Store;
use crate::backup::{BackupError, Progress, RestoreError};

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

/// A walk through some LSNs.
pub(super) struct Walk<'a> {
    pub(super) store: &'a dyn Store,
    /// What is left to visit.
    pub(super) lsns: LsnRange,
    pub(super) visit: &'a mut dyn FnMut(Piece<'_>) -> Visited,
    pub(super) progress: &'a mut dyn FnMut(Progress),
}

impl Walk<'_> {
    pub(super) fn run(mut self, manifest: &Manifest) -> Result<(), RestoreError> {
        let mut done_bytes = 0;
        let mut newer = self.visit_objects(manifest, &mut done_bytes)?;
        while let Some(manifest) = newer {
            newer = self.visit_objects(&manifest, &mut done_bytes)?;
        }
        self.skip_to(self.lsns.end, UnseenCause::Gap)
    }

    /// Returns the present manifest if a copier or a prune has replaced an object meanwhile.
    fn visit_objects(
        &mut self,
        manifest: &Manifest,
        done_bytes: &mut u64,
    ) -> Result<Option<Manifest>, RestoreError> {
        if *done_bytes == 0
            && let Some(first) = manifest.spans.first()
        {
            self.skip_to(first.start_place().lsn, UnseenCause::Dropped)?;
        }
        let all = manifest.spans.iter().flat_map(|span| &span.objects);
        let objects: Vec<&Object> = all
            .filter(|object| {
                object.start.lsn.max(self.lsns.start) < object.end.lsn.min(self.lsns.end)
            })
            .collect();
        let total_bytes = *done_bytes + objects.iter().map(|object| object.bytes).sum::<u64>();

        let store = self.store;
        read_ahead(&objects, &|object| fetch_object(store, &object.to_ref()), |contents| {
            for (object, content) in objects.iter().zip(contents) {
                self.skip_to(object.start.lsn, UnseenCause::Gap)?;
                match content.map_err(BackupError::from)? {
                    Fetched::Intact(content) => self.visit_intact(object, &content)?,
                    Fetched::Damaged { fault } => match if_usable(read_manifest(store))? {
                        Some(newer) if is_replaced(object, manifest, &newer) => {
                            return Ok(Some(newer));
                        }
                        _ => self.visit_damaged(object, fault, manifest.log_id)?,
                    },
                }
                *done_bytes += object.bytes;
                (self.progress)(Progress { done_bytes: *done_bytes, total_bytes });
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

fn is_replaced(object: &Object, manifest: &Manifest, newer: &Manifest) -> bool {
    (newer.log_id, newer.lineage_id) == (manifest.log_id, manifest.lineage_id)
        && !newer.lists(&object.name())
}
