//! Opens the history of a backup that a command reads, and describes the other ones.
//!
//! A history is what one lineage has backed up. A recovery begins a new lineage.

use cairnlog_backup::points::{Choice, History, HistoryKind, RestorePoints, SelectError};
use cairnlog_backup::{BackupUrl, Outline, Store, logs_in, read_outline};
use cairnlog_engine::Lsn;
use serde_json::{Value, json};

use super::backup::{
    RETRY_TIME, backup_failure, known_time, local_time, switch_to_owner_of_backup,
};
use super::erase::quoted;
use crate::completeness::Completeness;
use crate::exit::Failure;
use crate::output::print_message;

/// A message names at most this many histories.
const NAMED_HISTORIES_MAX: usize = 10;

/// The times to which all logs of a history can be restored, in milliseconds since 1970.
struct Period {
    /// `None` if there is no such time, or if it is unknown.
    after_ms: Option<u64>,
    until_ms: u64,
}

pub(super) fn read(url: &BackupUrl) -> Result<RestorePoints, Failure> {
    switch_to_owner_of_backup(url);
    RestorePoints::read(url, RETRY_TIME).map_err(|error| backup_failure(url, &error.into()))
}

/// Selects a history, and tells the user if it is not the present one.
pub(super) fn select(points: &RestorePoints, choice: Choice) -> Result<History, Failure> {
    let history = points.select(choice).map_err(|error| match error {
        SelectError::Backup(error) => backup_failure(points.url(), &error),
        error => Failure::no(error.to_string()),
    })?;
    if history.kind != HistoryKind::Present {
        print_message(format_args!(
            "this is a history from before a recovery, as with {}",
            flag_for(&history)
        ));
    }
    if history.is_substitute {
        print_message(
            "warning: the cluster was recovered after that time, and the backup no longer has its \
             history from before. So the result lacks any records that the recovery has undone",
        );
    }
    Ok(history)
}

/// What `--lineage` and `--to-time` ask for.
pub(super) fn choice_of(lineage_id: Option<u128>, time_ms: Option<u64>) -> Choice {
    lineage_id.map_or(Choice::at(time_ms), Choice::Lineage)
}

pub(super) fn histories(points: &RestorePoints) -> Result<Vec<History>, Failure> {
    points.histories().map_err(|error| backup_failure(points.url(), &error))
}

/// The flag that selects a history.
pub(super) fn flag_for(history: &History) -> String {
    match history.lineage_id {
        Some(lineage_id) if history.kind != HistoryKind::OlderFolder => {
            format!("--lineage {lineage_id:032x}")
        }
        _ => format!("--from {}", quoted(&history.url.to_string())),
    }
}

/// Tells the user of the older folders, which the command has not touched. `verb` is what it has
/// done to the rest of the backup.
pub(super) fn note_older_folders(points: &RestorePoints, verb: &str) -> Result<(), Failure> {
    let remaining = points.remaining_folders();
    for history in remaining.map_err(|error| backup_failure(points.url(), &error))? {
        print_message(format_args!(
            "an older folder of the backup is not {verb}: it needs {}",
            flag_for(&history)
        ));
    }
    Ok(())
}

/// The entries of `histories` in `backup list`. A history that cannot be read is reported.
pub(super) fn describe_all(histories: &[History], completeness: &Completeness) -> Value {
    let mut entries = Vec::new();
    for history in histories {
        let kind = match history.kind {
            HistoryKind::Present => "present",
            HistoryKind::Fork => "fork",
            HistoryKind::OlderFolder => "older_folder",
        };
        let mut entry = json!({
            "kind": kind,
            "lineage_id": history.lineage_id.map(|lineage_id| format!("{lineage_id:032x}")),
            "select_with": flag_for(history),
        });
        match period_of(history) {
            Ok(Period { after_ms, until_ms }) => {
                entry["restorable_after"] = after_ms.and_then(local_time).into();
                entry["restorable_after_ms"] = after_ms.into();
                entry["complete_until"] = local_time(until_ms).into();
                entry["complete_until_ms"] = until_ms.into();
            }
            Err(failure) => {
                let reason = failure.message.unwrap_or_default();
                let flag = flag_for(history);
                completeness
                    .incomplete(format_args!("cannot read the history of {flag}: {reason}"));
                entry["error"] = reason.into();
            }
        }
        entries.push(entry);
    }
    entries.into()
}

/// Adds the other histories to the failure of a restore, because they may have what `used` lacks.
pub(super) fn with_other_histories(
    failure: Failure,
    points: &RestorePoints,
    used: &History,
) -> Failure {
    let mut others = match points.histories() {
        Ok(histories) => histories,
        Err(error) => return failure.with_note(&format!("cannot list other histories: {error}")),
    };
    others.retain(|other| other.lineage_id != used.lineage_id);
    if others.is_empty() {
        return failure;
    }
    let mut choices = Vec::new();
    for other in others.iter().take(NAMED_HISTORIES_MAX) {
        let until = period_of(other).ok().and_then(|period| local_time(period.until_ms));
        let until = until.map(|time| format!(" (until {time})")).unwrap_or_default();
        choices.push(format!("{}{until}", flag_for(other)));
    }
    if others.len() > NAMED_HISTORIES_MAX {
        choices.push("more in `cairnlog backup list`".to_owned());
    }
    failure.with_note(&format!(
        "the cluster was recovered, so the backup has other histories: try {}",
        choices.join(", or ")
    ))
}

fn period_of(history: &History) -> Result<Period, Failure> {
    let url = &history.url;
    let mut period = Period { after_ms: None, until_ms: 0 };
    let logs = logs_in(&*history.store).map_err(|error| backup_failure(url, &error.into()))?;
    for (log, store) in logs {
        let outline = read_outline(&store).map_err(|error| backup_failure(url, &error))?;
        // A further log that has all its records limits nothing: it was empty before the first.
        if log == 1 || oldest_end_lsn(&outline) != Some(Lsn::FIRST) {
            period.after_ms = period.after_ms.max(restorable_after_ms(&store, &outline)?);
        }
        period.until_ms = period.until_ms.max(outline.sparse().complete_ms);
    }
    Ok(period)
}

/// The least LSN to which a log can be restored.
fn oldest_end_lsn(outline: &Outline) -> Option<Lsn> {
    let manifest = outline.sparse();
    let mut ranges = manifest.spans.iter().flat_map(|span| manifest.restorable_ranges(span));
    ranges.next().map(|oldest| oldest.start)
}

/// The time after which the restore points of `--to-time` begin. `None` if there are none, or if
/// it is unknown.
pub(super) fn restorable_after_ms(
    store: &dyn Store,
    outline: &Outline,
) -> Result<Option<u64>, Failure> {
    let Some(start_lsn) = oldest_end_lsn(outline) else { return Ok(None) };
    if start_lsn == Lsn::FIRST {
        return known_time(outline.first_record_ms(store));
    }
    let mut checkpoints = outline.sparse().spans.iter().flat_map(|span| &span.checkpoints);
    let checkpoint = checkpoints.find(|checkpoint| checkpoint.lsn >= start_lsn.get());
    Ok(checkpoint.map(|checkpoint| checkpoint.time_ms))
}
