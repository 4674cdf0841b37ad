//! The signs of an unfinished `cairnlog recover`: the file `recovering` in the directory of log 1,
//! and the directory `DIR.recovering`, into which it restores. No server starts beside either,
//! because some logs may be replaced or promoted, and others not.
//!
//! Crash: one of the two exists from before the first change until after the last one.

use std::io;
use std::path::{Path, PathBuf, absolute};

/// The name of the file in the directory of log 1.
pub const FILE_NAME: &str = "recovering";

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

        std::fs::write(directory.join(FILE_NAME), "").unwrap();
        assert_eq!(unfinished(&link).unwrap(), Some(directory.join(FILE_NAME)));

        std::fs::create_dir(scratch_path(&directory)).unwrap();
        std::fs::remove_dir_all(&directory).unwrap();
        assert_eq!(unfinished(&link).unwrap(), Some(scratch_path(&directory)));
    }
}
