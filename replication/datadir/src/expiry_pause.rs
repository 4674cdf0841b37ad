//! Stores whether the age limit of a whole log (`retain_seconds`) is paused after a restore, a
//! rollback or a forced promotion.
//!
//! The state is the name of one empty file, so no damage changes it, and a full disk can resume
//! expiry. It is not a record, because the readers of a log without streams expect only their own
//! records. A log that was never restored has no such file.
//!
//! Crash: leaves the old state or the new one.

use std::fs::File;
use std::io;
use std::path::Path;

use cairnlog_engine::disk::sync_directory;

/// The state of expiry in one lineage. It only rises, so the greater of two reports is the newer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Expiry {
    /// The age limit deletes nothing.
    Paused,
    /// An operator has ended the pause.
    Resumed,
}

impl Expiry {
    fn file_name(self) -> &'static str {
        match self {
            Expiry::Paused => "expiry-paused",
            Expiry::Resumed => "expiry-resumed",
        }
    }
}

/// The state in a log's directory. `None` if expiry was never paused.
///
/// # Errors
/// The file system has failed.
pub fn load(directory: &Path) -> io::Result<Option<Expiry>> {
    for expiry in [Expiry::Paused, Expiry::Resumed] {
        if directory.join(expiry.file_name()).try_exists()? {
            return Ok(Some(expiry));
        }
    }
    Ok(None)
}

/// Changes the state, and makes it durable.
///
/// # Errors
/// The file system has failed.
pub fn store(directory: &Path, expiry: Expiry) -> io::Result<()> {
    let path = directory.join(expiry.file_name());
    match load(directory)? {
        Some(stored) if stored == expiry => {}
        Some(stored) => std::fs::rename(directory.join(stored.file_name()), path)?,
        None => File::create(path)?.sync_all()?,
    }
    sync_directory(directory)
}

/// Returns to a state that [`load`] has reported.
pub(crate) fn reset(directory: &Path, earlier: Option<Expiry>) -> io::Result<()> {
    if let Some(expiry) = earlier {
        return store(directory, expiry);
    }
    if let Some(stored) = load(directory)? {
        std::fs::remove_file(directory.join(stored.file_name()))?;
    }
    sync_directory(directory)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_file_has_the_last_state() {
        let scratch = tempfile::tempdir().expect("a directory");
        assert_eq!(load(scratch.path()).expect("it is readable"), None);
        for expiry in [Expiry::Paused, Expiry::Resumed, Expiry::Resumed, Expiry::Paused] {
            store(scratch.path(), expiry).expect("it is written");
            assert_eq!(load(scratch.path()).expect("it is readable"), Some(expiry));
            assert_eq!(std::fs::read_dir(scratch.path()).expect("it is readable").count(), 1);
        }
    }
}
