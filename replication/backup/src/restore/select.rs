//! Decides which logs of a backup are restored, and before which LSN each of them ends.
//!
//! A server's backup has one manifest for each of its logs. A manifest's `complete_ms` is the time
//! up to which the backup has all records of that log.

use cairnlog_datadir::dates_ahead::DoubtfulTime;
use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_engine::Lsn;
use cairnlog_format::batch::BatchHeader;

use super::suffix::load_for;
use super::{ATTEMPTS_MAX, RestoreError, RestoreOptions, Target, compacted_error, read_object};
use crate::BackupError;
use crate::elements::ElementCursor;
use crate::fetch::{if_usable, read_outline};
use crate::history::salvage::{intact_batches, read_damaged};
use crate::logs::logs_in;
use crate::manifest::{MANIFEST, MANIFEST_COPY, Manifest, Object};
use crate::omitted::{Listing, Omitted, is_still_listed};
use crate::outline::Outline;
use crate::pages::read_head;
use crate::store::{Store, StoreError};

/// A log to restore.
pub(super) struct SelectedLog {
    pub(super) log: u32,
    pub(super) end_lsn: Lsn,
    /// The value for [`Restored::complete_ms`](super::Restored::complete_ms).
    pub(super) complete_ms: Option<u64>,
    /// The manifest, with the objects that the stored one omits.
    pub(super) outline: Outline,
    /// What the stored manifest omits, if the restore reaches beyond it.
    pub(super) omitted: Option<Omitted>,
    /// Set if the store does not list its objects.
    pub(super) refusal: Option<StoreError>,
}

/// Selects the logs to restore, and resolves the target to an end LSN for each.
pub(super) fn select_logs(
    store: &dyn Store,
    options: RestoreOptions,
) -> Result<Vec<SelectedLog>, RestoreError> {
    for _ in 1..ATTEMPTS_MAX {
        match try_select_logs(store, options) {
            // An edit has replaced the page with the target.
            Err(RestoreError::Backup(BackupError::Busy)) => {}
            result => return result,
        }
    }
    try_select_logs(store, options)
}

fn try_select_logs(
    store: &dyn Store,
    options: RestoreOptions,
) -> Result<Vec<SelectedLog>, RestoreError> {
    let logs = logs_in(store).map_err(BackupError::from)?;
    if logs.len() > 1 && matches!(options.target, Target::Lsn(_)) {
        let text = "cannot restore to an LSN, because the backup has several logs, each with its \
                    own LSNs: restore to a time instead";
        return Err(RestoreError::Unavailable(text.to_owned()));
    }
    let listings = logs.iter().map(|(_, store)| load_for(store, options));
    let listings = listings.collect::<Result<Vec<_>, _>>()?;
    let newest_ms =
        listings.iter().map(|listing| listing.outline.sparse.complete_ms).max().unwrap_or(0);

    let has_several_logs = logs.len() > 1;
    let mut selected = Vec::new();
    for ((log, store), Listing { outline, omitted, refusal }) in logs.into_iter().zip(listings) {
        let manifest = &outline.sparse;
        // A log whose backup lags is restored to its end, so that it does not hold back the others.
        let (target, complete_ms) = match options.target {
            Target::Time(time_ms) if time_ms > newest_ms => {
                return Err(RestoreError::TooEarly { complete_ms: newest_ms });
            }
            Target::Time(time_ms) if ends_before(&store, &outline, time_ms)? => {
                (Target::End, Some(manifest.complete_ms))
            }
            Target::End if restorable_end(manifest).is_some() => {
                (Target::End, Some(manifest.complete_ms))
            }
            target => (target, None),
        };
        if let Target::Time(time_ms) = target {
            check_time(&store, log, &outline, time_ms).map_err(|error| match error {
                RestoreError::Unavailable(text) if has_several_logs => {
                    RestoreError::Unavailable(format!(
                        "{text}. With several logs, restore to the end, and then run `cairnlog \
                         rollback` for each log"
                    ))
                }
                error => error,
            })?;
        }
        let end_lsn = resolve_end_lsn(&store, &outline, target, options.salvages)?;
        let omitted =
            omitted.filter(|omitted| target == Target::End || end_lsn > omitted.lsns.start);
        if let Some(Omitted { lsns, is_outdated: true, .. }) = &omitted
            && !options.salvages
        {
            return Err(RestoreError::Outdated { log, lsns: lsns.clone() });
        }
        // Skip an empty log other than log 1. The caller creates such a log later, if the server's
        // list of logs includes it.
        if log == 1 || end_lsn > Lsn::FIRST {
            selected.push(SelectedLog { log, end_lsn, complete_ms, outline, omitted, refusal });
        }
    }
    Ok(selected)
}

/// Whether the backup of a log may lack records from before `time_ms`, and can restore no later
/// ones. A copy that runs or was interrupted has added records without moving `complete_ms`.
fn ends_before(store: &dyn Store, outline: &Outline, time_ms: u64) -> Result<bool, BackupError> {
    let manifest = &outline.sparse;
    if time_ms <= manifest.complete_ms {
        return Ok(false);
    }
    let end_lsn = restorable_end(manifest).unwrap_or(Lsn::MAX);
    Ok(outline.object_at(store, time_ms)?.is_none_or(|object| object.start.lsn >= end_lsn))
}

/// The LSN before which the restored log ends.
fn resolve_end_lsn(
    store: &dyn Store,
    outline: &Outline,
    target: Target,
    salvages: bool,
) -> Result<Lsn, RestoreError> {
    let manifest = &outline.sparse;
    let end_lsn = manifest.end_place().map_or(Lsn::FIRST, |end| end.lsn);
    let time_ms = match target {
        Target::End => return Ok(restorable_end(manifest).unwrap_or(end_lsn)),
        Target::Lsn(lsn) => return Ok(lsn),
        Target::Time(time_ms) => time_ms,
    };
    // If no batch is as recent as the requested time, all records are restored.
    let Some(object) = outline.object_at(store, time_ms)? else { return Ok(end_lsn) };
    let batch = first_usable_batch_since(store, manifest, &object, time_ms, salvages)?;
    let Some(batch) = batch else { return Ok(object.end.lsn) };

    if batch.is_compacted() {
        // The time may lie between two of the batches that this one covers.
        return Err(compacted_error(manifest, batch.horizon_lsn()));
    }
    // If a gap ends at this batch, the requested time may be inside the gap.
    let mut starts = manifest.spans.iter().filter_map(|span| span.start);
    if starts.any(|start| start.at.lsn == batch.base_lsn && start.time_ms >= time_ms) {
        return Err(RestoreError::Unavailable(format!(
            "cannot restore to the requested time: the backup has a gap just before LSN {}, and \
             that time may be inside the gap. Choose a later time",
            batch.base_lsn
        )));
    }
    Ok(batch.base_lsn)
}

/// Like [`first_batch_since`], but may salvage a damaged object.
fn first_usable_batch_since(
    store: &dyn Store,
    manifest: &Manifest,
    object: &Object,
    time_ms: u64,
    salvages: bool,
) -> Result<Option<BatchHeader>, RestoreError> {
    let is_listed = |name: &str| -> Result<bool, BackupError> {
        Ok(is_still_listed(store, true, name)? == Some(true))
    };
    match first_batch_since(store, object, time_ms) {
        // Damaged batches before the first later one count as lost, whatever their time was.
        Err(RestoreError::Damaged { name, .. }) if salvages && is_listed(&name)? => {
            let content = read_damaged(store, object).map_err(BackupError::from)?;
            let intact = intact_batches(&content, object, manifest.log_id);
            Ok(intact.into_iter().map(|(batch, _)| batch).find(|batch| reaches(batch, time_ms)))
        }
        batch => batch,
    }
}

/// Fails if a restore to `time_ms` is ambiguous: see [`find_doubt`].
pub(crate) fn check_time(
    store: &dyn Store,
    log: u32,
    outline: &Outline,
    time_ms: u64,
) -> Result<(), RestoreError> {
    let Some(doubt) = find_doubt(store, outline, time_ms)? else { return Ok(()) };
    Err(RestoreError::Unavailable(format!("log {log}: {}", doubt.with_candidates())))
}

/// Finds the records with a timestamp at or after `time_ms` that may have arrived before it,
/// because a clock was ahead. The evidence is the periods that the copier has noted in the
/// manifest, and timestamps that are still in the future.
pub(crate) fn find_doubt(
    store: &dyn Store,
    outline: &Outline,
    time_ms: u64,
) -> Result<Option<DoubtfulTime>, RestoreError> {
    let manifest = &outline.sparse;
    let head = match if_usable(read_head(store, MANIFEST))? {
        Some(head) => Some(head),
        None => if_usable(read_head(store, MANIFEST_COPY))?,
    };
    let noted = head.map(|head| head.dates_ahead).unwrap_or_default();
    let lsn_at_time = |ms: u64| -> Result<Lsn, RestoreError> {
        let Some(object) = outline.object_at(store, ms)? else {
            return Ok(manifest.end_place().map_or(Lsn::FIRST, |end| end.lsn));
        };
        // The restore may not need this object, so its damage is no error here.
        let batch = first_usable_batch_since(store, manifest, &object, ms, true)?;
        Ok(batch.map_or(object.end.lsn, |batch| batch.base_lsn))
    };
    noted.doubt(time_ms, now_ms(), lsn_at_time)
}

/// The end of the last complete copy, if an interrupted copy has since added compacted objects
/// without their checkpoint. Those objects cannot be restored.
pub(super) fn restorable_end(manifest: &Manifest) -> Option<Lsn> {
    let span = manifest.spans.last().filter(|span| span.lacks_checkpoint())?;
    manifest.restorable(span).filter(|_| manifest.complete_ms > 0).map(|lsns| lsns.end)
}

/// The timestamp of the log's first record, in milliseconds since 1970. `None` if the backup has
/// no record, or does not reach back to the start of the log.
///
/// # Errors
/// [`RestoreError`]
pub fn first_record_ms(store: &dyn Store) -> Result<Option<u64>, RestoreError> {
    read_outline(store)?.first_record_ms(store)
}

impl Outline {
    /// Like [`first_record_ms`], for the backup in `store` that this is the outline of.
    ///
    /// # Errors
    /// [`RestoreError`]
    pub fn first_record_ms(&self, store: &dyn Store) -> Result<Option<u64>, RestoreError> {
        let first_span = self.sparse.spans.first();
        if !first_span.is_some_and(|span| span.start.is_none() && span.end_place().lsn > Lsn::FIRST)
        {
            return Ok(None);
        }
        let Some(run) = self.runs(store, |_, end| end.lsn > Lsn::FIRST).next().transpose()? else {
            return Ok(None);
        };
        Ok(first_batch_since(store, &run[0], 0)?.map(|batch| batch.time_ms))
    }
}

/// Finds the first non-empty batch in `object` that was appended at or after `time_ms`, or that
/// covers such a batch.
pub(crate) fn first_batch_since(
    store: &dyn Store,
    object: &Object,
    time_ms: u64,
) -> Result<Option<BatchHeader>, RestoreError> {
    let content = read_object(store, object.to_ref())?;
    let mut cursor = ElementCursor::new(&content, object.start);
    while let Some(element) = cursor.next().map_err(BackupError::from)? {
        if let Some(batch) = element.batch
            && reaches(&batch, time_ms)
        {
            return Ok(Some(batch));
        }
    }
    Ok(None)
}

/// Whether a batch has or covers records that were appended at or after `time_ms`.
fn reaches(batch: &BatchHeader, time_ms: u64) -> bool {
    (batch.record_count > 0 || batch.is_compacted()) && batch.last_time_ms() >= time_ms
}
