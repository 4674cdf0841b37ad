//! Reads an object for the builder: as intact batches, and the lost stretches between them.

use cairnlog_engine::replica::LogPosition;
use cairnlog_format::batch::BatchHeader;

use super::job::Job;
use super::{RestoreError, read_object};
use crate::BackupError;
use crate::elements::{ElementCursor, disk_order, end_position};
use crate::history::salvage::{intact_batches, read_damaged};
use crate::manifest::Object;

/// A stretch of an object.
pub(super) struct Piece {
    pub(super) start: LogPosition,
    pub(super) end: LogPosition,
    /// Its batches, after the header of the segment if it has that. `None` if they are lost.
    pub(super) content: Option<Vec<u8>>,
}

/// The consecutive pieces of an object. Only a job that salvages gets lost ones.
pub(super) fn read_pieces(job: &Job<'_>, object: &Object) -> Result<Vec<Piece>, RestoreError> {
    match read_object(&job.store, object.to_ref()) {
        Ok(content) => {
            let content = Some(job.without_dead_records(object, content)?);
            Ok(vec![Piece { start: object.start, end: object.end, content }])
        }
        // After a replacement, the restore is retried instead.
        Err(RestoreError::Damaged { name, .. }) if job.salvages && !job.was_replaced(&name)? => {
            Ok(salvage(job, object)?)
        }
        Err(error) => Err(error),
    }
}

/// The pieces of a damaged object.
fn salvage(job: &Job<'_>, object: &Object) -> Result<Vec<Piece>, BackupError> {
    let content = read_damaged(&job.store, object)?;
    let mut pieces = Vec::new();
    let mut at = object.start;
    if let Ok(Some(header)) = ElementCursor::new(&content, at).next()
        && header.batch.is_none()
    {
        push_intact(&mut pieces, at, header.end, &content[header.range]);
        at = header.end;
    }

    for (batch, place) in intact_batches(&content, object, job.manifest.log_id) {
        let start = position_before(&batch, at);
        let Ok(end) = end_position(&content[place.clone()], start) else { continue };
        // Lost records are marked by a batch of their own. That needs a gap before this batch, and
        // cannot overwrite the header of the segment.
        let has_space_for_mark =
            disk_order(start) > disk_order(at) && start.offset > u64::from(job.config.block_bytes);
        let is_inside = disk_order(end) < disk_order(object.end) || end.link == object.end.link;
        if !is_inside || batch.horizon_lsn() > object.horizon_lsn() {
            continue;
        }
        if start != at {
            if !has_space_for_mark {
                continue;
            }
            pieces.push(Piece { start: at, end: start, content: None });
        }
        push_intact(&mut pieces, start, end, &content[place]);
        at = end;
    }
    if disk_order(at) < disk_order(object.end) {
        pieces.push(Piece { start: at, end: object.end, content: None });
    }
    Ok(pieces)
}

/// The position just before a batch. The batch does not store the epoch of its predecessor, so that
/// is taken from `earlier`.
fn position_before(batch: &BatchHeader, earlier: LogPosition) -> LogPosition {
    LogPosition {
        segment: batch.segment,
        offset: batch.offset,
        lsn: batch.base_lsn,
        epoch: earlier.epoch,
        link: batch.prev_checksum,
    }
}

/// Adds intact bytes to the last piece, or as a new one after a loss.
fn push_intact(pieces: &mut Vec<Piece>, start: LogPosition, end: LogPosition, bytes: &[u8]) {
    match pieces.last_mut() {
        Some(Piece { end: last_end, content: Some(content), .. }) => {
            content.extend_from_slice(bytes);
            *last_end = end;
        }
        _ => pieces.push(Piece { start, end, content: Some(bytes.to_vec()) }),
    }
}
