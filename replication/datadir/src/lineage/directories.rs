//! Moves the directory of log 1 aside when its node joins another lineage. The server's additional
//! logs live inside that directory and must stay in use, so they are moved out first and back
//! afterwards.
//!
//! A server hosts several logs, numbered from 1. A lineage is one history of a log: a restore, a
//! rollback or a forced promotion starts a new one.
//!
//! Crash: the additional logs may be left outside. [`move_logs_back`] moves them back.

use std::io;
use std::path::{Path, PathBuf};

use cairnlog_engine::disk::LOGS_DIRECTORY;
use cairnlog_engine::replica::Identity;

/// The temporary location of the additional logs while the directory is replaced.
#[must_use]
pub fn parked_logs_path(directory: &Path) -> PathBuf {
    let mut parked = directory.as_os_str().to_owned();
    parked.push(".cairnlog-logs");
    PathBuf::from(parked)
}

/// Moves the additional logs from their temporary location back into `directory`. Does nothing if
/// no move is pending.
///
/// # Errors
/// The error of the rename.
pub fn move_logs_back(directory: &Path) -> io::Result<()> {
    let directory = directory.canonicalize().unwrap_or_else(|_| directory.to_owned());
    let parked = parked_logs_path(&directory);
    let logs = directory.join(LOGS_DIRECTORY);
    if parked.try_exists()? && !logs.try_exists()? {
        std::fs::create_dir_all(&directory)?;
        std::fs::rename(parked, logs)?;
    }
    Ok(())
}

/// Renames a directory that belongs to an old lineage, and creates an empty directory in its place.
/// Returns the new path of the old directory. If `directory` is a symbolic link, its target is
/// renamed, so the node stays on the same disk.
///
/// # Errors
/// The error of a rename. The additional logs may then be left outside, for [`move_logs_back`].
pub fn set_aside(directory: &Path, identity: &Identity) -> io::Result<PathBuf> {
    // `components` removes a trailing slash, which would make `is_symlink` follow the link.
    let mut directory = directory.components().as_path().to_owned();
    if directory.is_symlink() || directory.file_name().is_none() {
        directory = directory.canonicalize()?;
    }
    let permissions = directory.metadata()?.permissions();

    // The new name includes the top 32 bits of the lineage id and of the incarnation (the
    // directory's id).
    let mut aside_path = directory.as_os_str().to_owned();
    let lineage = identity.lineage_id >> 96;
    let incarnation = identity.incarnation >> 96;
    aside_path.push(format!(".lineage-{lineage:08x}-{incarnation:08x}"));
    let aside_path = PathBuf::from(aside_path);

    let logs = directory.join(LOGS_DIRECTORY);
    let moved = if logs.try_exists()? {
        std::fs::rename(logs, parked_logs_path(&directory))
    } else {
        Ok(())
    };
    moved.and_then(|()| std::fs::rename(&directory, &aside_path)).map_err(|error| {
        let from = directory.display();
        let to = aside_path.display();
        let text = format!(
            "cannot rename {from} to {to}: {error}. Move the contents of {from} elsewhere by \
             hand, and start the server again"
        );
        io::Error::new(error.kind(), text)
    })?;

    std::fs::create_dir(&directory)?;
    std::fs::set_permissions(&directory, permissions)?;
    move_logs_back(&directory)?;
    Ok(aside_path)
}

#[cfg(test)]
mod tests {
    use cairnlog_engine::Config;
    use cairnlog_engine::replica::Replica;

    use super::*;

    /// The directory of a log is often a link to a larger disk.
    #[test]
    fn a_link_leads_to_the_new_directory() {
        let folder = tempfile::tempdir().unwrap();
        let disk = folder.path().join("disk");
        let link = folder.path().join("link");
        std::fs::create_dir_all(disk.join("log")).unwrap();
        std::os::unix::fs::symlink(disk.join("log"), &link).unwrap();
        std::fs::write(link.join("superblock"), "old").unwrap();
        std::fs::create_dir_all(link.join("logs/2")).unwrap();
        let mut config = Config::default();
        config.create = true;
        let (replica, _) = Replica::open(folder.path().join("other"), config).unwrap();
        let aside_path = set_aside(&folder.path().join("link/"), &replica.identity()).unwrap();
        assert_eq!(
            aside_path.parent(),
            Some(&*disk.canonicalize().unwrap()),
            "it stays on its disk"
        );
        assert_eq!(std::fs::read(aside_path.join("superblock")).unwrap(), b"old");
        assert!(link.is_symlink() && disk.join("log").is_dir());
        assert!(disk.join("log/logs/2").is_dir(), "only log 1 was replaced");
        // A crash came before the other logs were back.
        std::fs::rename(disk.join("log/logs"), disk.join("log.cairnlog-logs")).unwrap();
        move_logs_back(&link).unwrap();
        assert!(disk.join("log/logs/2").is_dir());
        assert_eq!(std::fs::read_dir(&link).unwrap().count(), 1, "nothing but them");
    }
}
