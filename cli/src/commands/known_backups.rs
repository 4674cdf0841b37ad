//! Compares a directory with its backups, so that `promote --force` notices if it would give up
//! records that only a backup has.

use std::path::Path;

use cairnlog_backup::points::Choice;
use cairnlog_backup::recovery::{Relation, Survivor, backup_extents};
use cairnlog_backup::{BackupPlace, BackupUrl, Target};
use cairnlog_engine::Lsn;
use serde_json::{Value, json};

use super::{backup, points};
use crate::exit::{Context, Failure};

/// The backups that a directory remembers.
#[derive(Default)]
pub(super) struct Backups {
    /// The end of each backup, or why it is unknown.
    pub(super) reports: Vec<Value>,
    /// A sentence for each backup that has, or may have, more than the directory.
    pub(super) objections: Vec<String>,
}

/// Compares the directory with each backup to which its log was copied. `end_lsn` is where the log
/// in the directory would continue.
pub(super) fn compare(directory: &Path, end_lsn: Lsn) -> Result<Backups, Failure> {
    let survivor = Survivor::open(directory).context(directory.display())?;
    let mut backups = Backups::default();
    let urls = match BackupPlace::urls_in(directory, survivor.reader().identity().lineage_id) {
        Ok(urls) => urls,
        Err(error) => {
            backups.objections.push(format!("the backups of this log are unknown: {error}"));
            return Ok(backups);
        }
    };
    for url in urls {
        match compare_one(&survivor, &url, end_lsn) {
            Ok((backup_end_lsn, relation)) => {
                let has_more = !matches!(relation, Relation::Contained | Relation::OlderLineage);
                if has_more {
                    backups.objections.push(format!(
                        "the backup {url} has records that the directory lacks: it ends at LSN \
                         {backup_end_lsn}, and the directory at LSN {end_lsn}"
                    ));
                }
                let end_lsn = backup_end_lsn.get();
                backups.reports.push(json!({"url": url, "end_lsn": end_lsn, "has_more": has_more}));
            }
            Err(failure) => {
                let error = failure.message.unwrap_or_default();
                backups.objections.push(format!(
                    "the backup {url} may have more records, and cannot be read: {error}"
                ));
                backups.reports.push(json!({"url": url, "end_lsn": null, "error": error}));
            }
        }
    }
    Ok(backups)
}

/// The end of the backup, and its relation to the directory.
fn compare_one(survivor: &Survivor, url: &str, end_lsn: Lsn) -> Result<(Lsn, Relation), Failure> {
    let points = points::read(&url.parse::<BackupUrl>()?)?;
    let store = points::select(&points, Choice::Present)?.store;
    let extents = backup_extents(&*store, Target::End).map_err(|error| error.to_string())?;
    let log_id = survivor.reader().identity().log_id;
    let Some(extent) = extents.values().find(|extent| extent.log_id == log_id) else {
        // It has no record of this log.
        return Ok((Lsn::FIRST, Relation::Contained));
    };
    backup::note_refused_listing(extent.refused_listing.as_deref());
    let relation = survivor.relation(extent, end_lsn).map_err(|error| error.to_string())?;
    Ok((extent.end_lsn, relation))
}
