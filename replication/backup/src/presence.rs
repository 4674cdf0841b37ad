//! Tells whether a location has a backup, so that no new log is founded beside it.

use std::io::ErrorKind::NotADirectory;
use std::time::Duration;

use super::manifest::{MANIFEST, MANIFEST_COPY};
use super::points::RestorePoints;
use super::store::{BackupUrl, StoreError};

/// Whether there is a backup at this location, even a damaged one.
///
/// # Errors
/// The store cannot be read, so that is unknown.
pub fn has_backup(url: &BackupUrl, retry_time: Duration) -> Result<bool, StoreError> {
    // A file in the path makes each read fail, but hides no backup.
    if let BackupUrl::Directory(path) = url
        && path.join(MANIFEST).metadata().is_err_and(|error| error.kind() == NotADirectory)
    {
        return Ok(false);
    }
    let points = RestorePoints::read(url, retry_time)?;
    let store = points.store();
    // Unlike `head`, `get` has the store's reason in its error.
    Ok(store.get(MANIFEST)?.is_some()
        || store.head(MANIFEST_COPY)?.is_some()
        || !points.older_folders().is_empty())
}
