//! The empty file `awaits-majority`, which marks the first node of a new lineage. While it exists,
//! that node refuses appends at `quorum` and `all` as long as it is the only voter. The server
//! removes the file when the log has more members, or when it starts without other replicas.
//!
//! Crash: the file is durable before the new lineage. A lost removal is repeated.

use std::fs::File;
use std::io;
use std::path::Path;

use cairnlog_engine::disk::sync_directory;

const FILE_NAME: &str = "awaits-majority";

/// Creates the file in a log's directory, and makes it durable.
///
/// # Errors
/// The file system has failed.
pub fn begin(directory: &Path) -> io::Result<()> {
    File::create(directory.join(FILE_NAME))?.sync_all()?;
    sync_directory(directory)
}

/// Whether the file exists.
///
/// # Errors
/// The file system has failed.
pub fn is_pending(directory: &Path) -> io::Result<bool> {
    directory.join(FILE_NAME).try_exists()
}

/// Removes the file, if it exists.
///
/// # Errors
/// The file system has failed.
pub fn end(directory: &Path) -> io::Result<()> {
    match std::fs::remove_file(directory.join(FILE_NAME)) {
        Ok(()) => sync_directory(directory),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}
