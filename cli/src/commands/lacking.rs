//! Reports live records that are missing from a backup, or will be after a prune or a rollback.
//!
//! A record is live if its stream has not deleted, expired or trimmed it.

use std::cmp::Reverse;

use cairnlog_backup::{
    BackupError, LogStore, Outline, RestoreError, Store, is_cut_at_checkpoint, lacking_records,
    read_outline,
};
use cairnlog_engine::Lsn;
use cairnlog_engine::disk::LOGS_DIRECTORY;
use cairnlog_engine::streams::server::{LackingStream, UnseenCause};
use serde_json::{Value, json};

use crate::completeness::Completeness;

/// A message names at most this many streams.
const NAMED_STREAMS_MAX: usize = 10;

/// The live records that a restore lacks.
struct Lacking {
    streams: Vec<LackingStream>,
    /// Whether a prune may have removed them. Otherwise the log's own retention has.
    may_be_pruned: bool,
}

/// Reports if a restore of one log would lack live records of the streams that `is_wanted` selects,
/// and returns those streams. The restore ends at `end_lsn`, or else at the end of the backup.
/// `store` has the backups of all logs.
pub(super) fn warn_of_lacking_records(
    store: &dyn Store,
    log: u32,
    end_lsn: Option<Lsn>,
    is_wanted: &dyn Fn(&str) -> bool,
    completeness: &Completeness,
) -> Vec<LackingStream> {
    let store = LogStore::new(store, log);
    let found = read_outline(&store)
        .and_then(|outline| find(&store, &outline, end_lsn.unwrap_or(end_of(&outline)), is_wanted));
    warn(found, log, completeness)
}

/// Like [`warn_of_lacking_records`], for all streams at the end of the backup of one log.
pub(super) fn warn_of_lacking_in(
    store: &dyn Store,
    outline: &Outline,
    log: u32,
    completeness: &Completeness,
) -> Vec<LackingStream> {
    warn(find(store, outline, end_of(outline), &|_| true), log, completeness)
}

fn find(
    store: &dyn Store,
    outline: &Outline,
    end_lsn: Lsn,
    is_wanted: &dyn Fn(&str) -> bool,
) -> Result<Lacking, BackupError> {
    let mut streams = lacking_records(store, outline, end_lsn)?;
    streams.retain(|stream| is_wanted(&stream.name));
    let may_be_pruned = !streams.is_empty() && is_cut_at_checkpoint(store, outline, end_lsn)?;
    Ok(Lacking { streams, may_be_pruned })
}

pub(super) fn describe_absent_log(log: u32) -> String {
    format!(
        "the server has a log {log}, but the backup lacks `{LOGS_DIRECTORY}/{log}`, and so all \
         records of that log"
    )
}

pub(super) fn reason_for(cause: UnseenCause) -> &'static str {
    match cause {
        UnseenCause::Dropped => "`backup prune` or the retention of the log has dropped them",
        UnseenCause::Compacted => "records there were compacted",
        UnseenCause::Gap => "the backup has a gap there",
        UnseenCause::Lost => "a repair has marked records there as lost",
        UnseenCause::Damaged => "the backup is corrupt there",
    }
}

fn end_of(outline: &Outline) -> Lsn {
    outline.sparse().end_place().unwrap_or_default().lsn
}

fn warn(
    found: Result<Lacking, BackupError>,
    log: u32,
    completeness: &Completeness,
) -> Vec<LackingStream> {
    let backup = backup_name(log);
    let Lacking { streams, may_be_pruned } = match found.map_err(RestoreError::from) {
        Ok(lacking) => lacking,
        Err(error) => {
            let text = format!(
                "cannot tell whether a prune has removed live records from {backup}: {error}"
            );
            // Corruption has its own report, and cold storage is the operator's choice.
            if error.may_pass() {
                completeness.incomplete(text);
            } else {
                completeness.removed(text);
            }
            return Vec::new();
        }
    };
    if may_be_pruned {
        completeness.incomplete(format_args!(
            "{backup} lacks {}. `backup prune --keep` or the log's retention has removed them. If \
             the log still has them, back it up to another URL",
            describe(&streams)
        ));
    } else if !streams.is_empty() {
        completeness.removed(format_args!(
            "{backup} lacks {}. The log's retention has removed them",
            describe(&streams)
        ));
    }
    streams
}

pub(super) fn backup_name(log: u32) -> String {
    if log > 1 { format!("the backup of log {log}") } else { "the backup".to_owned() }
}

pub(super) fn count_records(streams: &[LackingStream]) -> u64 {
    streams.iter().map(|stream| stream.records).fold(0, u64::saturating_add)
}

/// A text with the number of missing records, and the streams that lack the most. Streams that keep
/// the last record per key come first.
pub(super) fn describe(streams: &[LackingStream]) -> String {
    let mut worst: Vec<&LackingStream> = streams.iter().collect();
    worst.sort_by_key(|stream| Reverse((stream.has_keys, stream.records)));
    let mut parts = Vec::new();
    for LackingStream { name, records, end_sequence, has_keys, .. } in
        worst.into_iter().take(NAMED_STREAMS_MAX)
    {
        let keys = if *has_keys { ", so keys lose their last values" } else { "" };
        parts.push(format!("{records} of {name:?} before offset {end_sequence}{keys}"));
    }
    if streams.len() > NAMED_STREAMS_MAX {
        parts.push(format!("the rest in {} more streams", streams.len() - NAMED_STREAMS_MAX));
    }
    let bound = if streams.iter().all(|stream| stream.is_exact) { "" } else { "up to " };
    format!("{bound}{} live records: {}", count_records(streams), parts.join("; "))
}

pub(super) fn to_json(streams: &[LackingStream]) -> Value {
    let describe = |stream: &LackingStream| {
        json!({
            "name": stream.name,
            "records": stream.records,
            "before_sequence": stream.end_sequence,
            "keep_last_per_key": stream.has_keys,
            "exact": stream.is_exact,
        })
    };
    streams.iter().map(describe).collect()
}
