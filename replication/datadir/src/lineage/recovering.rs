//! The signs of an unfinished `cairnlog recover`: the file `recovering` in the directory of log 1,
//! and the directory `DIR.recovering`, into which it restores. No server starts beside either,
//! because some logs may be replaced or promoted, and others not.
//!
//! Crash: one of the two exists from before the first change until after the last one.

use std::io;
use std::path::{Path, PathBuf, absolute};

use cairnlog_engine::disk::sync_directory;
use cairnlog_protocol::layout::{UpTo, layout};
use cairnlog_protocol::lineages::LINEAGES_MAX;

use crate::checked_file::CheckedFile;

/// The name of the file in the directory of log 1.
pub const FILE_NAME: &str = "recovering";
const FILE: CheckedFile = CheckedFile { name: FILE_NAME, magic: *b"CLrc" };

layout! {
    /// The content of the file: what the unfinished runs may have changed.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Recovering {
        /// The lineages of log 1 that they have tried to make the owner of the backup.
        pub lineage_ids: Vec<u128> as UpTo<LINEAGES_MAX>,
        /// Whether they have begun to replace or promote logs in the directory.
        pub has_changed_logs: bool,
    }
}

impl Recovering {
    /// Reads the file of `directory`. While that is being exchanged, the file is in its scratch.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn load(directory: &Path) -> io::Result<Option<Recovering>> {
        for folder in [directory.to_owned(), scratch_path(directory)] {
            if folder.join(FILE_NAME).try_exists()? {
                let corrupt = Recovering { lineage_ids: Vec::new(), has_changed_logs: true };
                return Ok(Some(FILE.try_load(&folder)?.unwrap_or(corrupt)));
            }
        }
        Ok(None)
    }

    /// Adds a lineage, and forgets the oldest if there are too many.
    pub fn add_lineage(&mut self, lineage_id: u128) {
        if self.lineage_ids.len() >= LINEAGES_MAX {
            self.lineage_ids.remove(0);
        }
        self.lineage_ids.push(lineage_id);
    }

    /// Replaces the file in a directory, and makes it durable.
    ///
    /// # Errors
    /// The file system has failed.
    pub fn save(&self, directory: &Path) -> io::Result<()> {
        FILE.save(directory, self)
    }

    /// Deletes the file in a directory durably, if there is one.
    ///
    /// # Errors
    /// The file system has failed.
    pub fn remove(directory: &Path) -> io::Result<()> {
        match std::fs::remove_file(directory.join(FILE_NAME)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| sync_directory(directory)),
        }
    }
}

/// Whether this is the name of the file, or of an unfinished version of it.
#[must_use]
pub fn is_own_name(name: &str) -> bool {
    name.strip_suffix(".tmp").unwrap_or(name) == FILE_NAME
}

/// `DIR.recovering`, into which the logs are restored before they move into place. `directory` is
/// the result of [`real_path`].
#[must_use]
pub fn scratch_path(directory: &Path) -> PathBuf {
    let mut name = directory.as_os_str().to_owned();
    name.push(".recovering");
    name.into()
}

/// The path of a directory without links, so that the directories beside it are on its disk. The
/// directory may be missing.
///
/// # Errors
/// The path is empty, or the working directory is unknown.
pub fn real_path(directory: &Path) -> io::Result<PathBuf> {
    let path: PathBuf = absolute(directory)?.components().collect();
    if let Ok(real) = path.canonicalize() {
        return Ok(real);
    }
    // An interrupted recovery may have moved the target of a link away.
    let target = std::fs::read_link(&path).ok().map(|target| path.with_file_name(target));
    let target = target.map(|target| target.components().collect::<PathBuf>());
    Ok(target.filter(|target| scratch_path(target).exists()).unwrap_or(path))
}

/// The file or directory which shows that a recovery of `directory` is unfinished, if one exists.
///
/// # Errors
/// The file system has failed.
pub fn unfinished(directory: &Path) -> io::Result<Option<PathBuf>> {
    use io::ErrorKind::{InvalidFilename, NotADirectory, NotFound};

    let directory = real_path(directory)?;
    for path in [directory.join(FILE_NAME), scratch_path(&directory)] {
        match path.symlink_metadata() {
            Ok(_) => return Ok(Some(path)),
            Err(error) if matches!(error.kind(), NotFound | NotADirectory | InvalidFilename) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recovery_is_unfinished_while_its_file_or_its_scratch_exists() {
        let folder = tempfile::tempdir().unwrap();
        let directory = folder.path().canonicalize().unwrap().join("log");
        let link = folder.path().join("link");
        std::fs::create_dir(&directory).unwrap();
        std::os::unix::fs::symlink(&directory, &link).unwrap();
        assert_eq!(unfinished(&link).unwrap(), None);

        let recovering = Recovering { lineage_ids: vec![7], has_changed_logs: false };
        recovering.save(&directory).unwrap();
        assert_eq!(Recovering::load(&directory).unwrap(), Some(recovering));
        std::fs::write(directory.join(FILE_NAME), "corrupt").unwrap();
        assert!(Recovering::load(&directory).unwrap().unwrap().has_changed_logs);
        assert_eq!(unfinished(&link).unwrap(), Some(directory.join(FILE_NAME)));

        std::fs::create_dir(scratch_path(&directory)).unwrap();
        std::fs::remove_dir_all(&directory).unwrap();
        assert_eq!(unfinished(&link).unwrap(), Some(scratch_path(&directory)));
    }
}
