//! A directory for the files of one criterion benchmark.

use std::fs;
use std::path::{Path, PathBuf};

use crate::Result;

/// A directory that is removed with its files when this value is dropped.
#[derive(Debug)]
pub struct ScratchDir(PathBuf);

impl ScratchDir {
    /// Makes the empty directory `name` in `parent`. Removes the files of an interrupted run.
    pub fn new(parent: impl AsRef<Path>, name: &str) -> Result<Self> {
        let dir = parent.as_ref().join(name);
        if dir.exists() {
            fs::remove_dir_all(&dir)?;
        }
        fs::create_dir_all(&dir)?;
        Ok(Self(dir))
    }

    /// The path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.0) {
            eprintln!("cannot remove {}: {error}", self.0.display());
        }
    }
}
