//! Computes which records a restore would give each log, without building the logs.

use std::collections::BTreeMap;

use cairnlog_engine::replica::LogPosition;
use cairnlog_engine::{Lsn, LsnRange};
use cairnlog_format::epoch::EpochEntry;

use super::select::{SelectedLog, select_logs};
use super::suffix::cold_lsns;
use super::{RestoreError, RestoreOptions, Target, unavailable_error};
use crate::logs::LogStore;
use crate::manifest::{Base, Manifest, Span};
use crate::store::Store;

/// The records that a restore gives one log.
#[derive(Clone, Debug)]
pub struct BackupExtent {
    /// The id of the log.
    pub log_id: u128,
    /// The lineage that has written the backup.
    pub lineage_id: u128,
    /// The oldest record, which may be cold.
    pub first_lsn: Lsn,
    /// The records of a tiered log that a recovery leaves in the backup, if there are any.
    pub cold_lsns: Option<LsnRange>,
    /// The LSN of the next record.
    pub end_lsn: Lsn,
    /// Whether a prune or a gap may be the cause of `first_lsn`, instead of the log's retention.
    pub is_cut: bool,
    /// The backup has every record before this time, in milliseconds since 1970.
    pub complete_ms: u64,
    /// The store's error, if it refuses the listing that finds records behind `end_lsn`.
    pub refused_listing: Option<String>,
    /// The end of the last whole object.
    pub(crate) end: LogPosition,
    /// The lineages of its epochs, each with the LSN after its last record.
    pub lineage_ends: BTreeMap<u128, Lsn>,
}

/// The extent of each log that a restore to `target` would build. Omits empty logs besides log 1.
///
/// # Errors
/// As for a restore, except that the objects are not checked.
pub fn backup_extents(
    store: &dyn Store,
    target: Target,
) -> Result<BTreeMap<u32, BackupExtent>, RestoreError> {
    extents_with(store, RestoreOptions::default().with_target(target))
}

/// Like [`backup_extents`], for a recovery, which leaves the old records of a tiered log cold.
///
/// # Errors
/// Also if the swap could not keep those records.
pub fn recovery_extents(
    store: &dyn Store,
    target: Target,
) -> Result<BTreeMap<u32, BackupExtent>, RestoreError> {
    extents_with(store, RestoreOptions { target, keeps_tiering: true, ..RestoreOptions::default() })
}

fn extents_with(
    store: &dyn Store,
    options: RestoreOptions,
) -> Result<BTreeMap<u32, BackupExtent>, RestoreError> {
    let mut extents = BTreeMap::new();
    let selected = select_logs(store, options)?;
    for SelectedLog { log, end_lsn, mut outline, refusal, .. } in selected {
        let store = LogStore::new(store, log);
        outline.expand_plan_start(&store, end_lsn)?;
        outline.expand_start(&store, end_lsn)?;
        let cold_lsns = cold_lsns(&outline, end_lsn);
        let manifest = outline.sparse;
        let plan = match manifest.plan(end_lsn) {
            None if end_lsn > Lsn::FIRST => return Err(unavailable_error(&manifest, end_lsn)),
            plan => plan,
        };
        let start = plan.as_ref().and_then(|plan| plan.start);
        let start_place = start.map_or(LogPosition::START, |start| start.at);
        let ends = plan.iter().flat_map(|plan| plan.objects).map(|object| object.end);
        let epochs = manifest
            .spans
            .iter()
            .flat_map(|span| span.start.iter().map(|start| &start.started).chain(&span.epochs));
        let mut extent = BackupExtent {
            log_id: manifest.log_id,
            lineage_id: manifest.lineage_id,
            first_lsn: start_place.lsn,
            cold_lsns: None,
            end_lsn,
            // If the restore starts inside a span (a gapless part of the backup), the log itself
            // had dropped the earlier records.
            is_cut: start.is_some() && manifest.spans.iter().any(|span| span.start == start),
            complete_ms: manifest.complete_ms,
            refused_listing: refusal.as_ref().map(ToString::to_string),
            end: ends.take_while(|end| end.lsn <= end_lsn).last().unwrap_or(start_place),
            lineage_ends: lineage_ends(epochs, end_lsn),
        };
        if let Some(cold) = cold_lsns {
            check_shareable(&manifest, log, extent.end)?;
            extent.first_lsn = cold.start;
            extent.is_cut = cold.start > Lsn::FIRST;
            extent.cold_lsns = Some(cold);
        }
        extents.insert(log, extent);
    }
    Ok(extents)
}

/// Fails unless a swap can keep the cold records of a log whose last whole object ends at `end`. It
/// cannot if the log ends in the very object that has the checkpoint of a prune or an erasure.
fn check_shareable(manifest: &Manifest, log: u32, end: LogPosition) -> Result<(), RestoreError> {
    let split = manifest.split_at(Base { end, checkpoint_lsn: end.lsn.get() });
    if split.is_some_and(|split| split.shared.last().is_some_and(Span::has_live_records_of_end)) {
        return Ok(());
    }
    Err(RestoreError::Unavailable(format!(
        "cannot recover the tiered log {log} to the requested time, because that is too close to \
         the earliest point of the backup: choose a later time"
    )))
}

/// Where the records of each lineage end in a log with these epochs, which are in their order.
fn lineage_ends<'a>(
    epochs: impl Iterator<Item = &'a EpochEntry>,
    end_lsn: Lsn,
) -> BTreeMap<u128, Lsn> {
    let mut ends = BTreeMap::new();
    let mut epochs = epochs.peekable();
    while let Some(epoch) = epochs.next() {
        let next_lsn = epochs.peek().map_or(end_lsn, |next| next.lsn.min(end_lsn));
        ends.insert(epoch.start.lineage_id, next_lsn);
    }
    ends
}
