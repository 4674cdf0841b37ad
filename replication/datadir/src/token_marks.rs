//! The files in the directory of log 1 that make its server suspend or resume the stored tokens.
//! Commands that work on a stopped node leave them, because only a leader can append.
//! A lost range needs no file: the table of streams notes it in the tokens.
//!
//! Crash: an unfinished request for a resumption names no lineage, and has no effect.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use cairnlog_engine::disk::sync_directory;

/// Empty, so that neither damage nor a full disk affects it.
const SUSPENDS: &str = "suspends-tokens";
/// The id of a lineage, in hexadecimal digits.
const RESUMES: &str = "resumes-tokens";

/// Durably asks the server to suspend the tokens.
///
/// # Errors
/// The file system has failed.
pub fn request_suspension(directory: &Path) -> io::Result<()> {
    File::create(directory.join(SUSPENDS))?.sync_all()?;
    sync_directory(directory)
}

/// Durably asks the server to resume the tokens in this lineage, and not to suspend them.
///
/// # Errors
/// The file system has failed.
pub fn request_resumption(directory: &Path, lineage_id: u128) -> io::Result<()> {
    let mut file = File::create(directory.join(RESUMES))?;
    file.write_all(format!("{lineage_id:032x}").as_bytes())?;
    file.sync_all()?;
    remove_file(directory, SUSPENDS)
}

/// Durably withdraws the request for a resumption, if there is one.
///
/// # Errors
/// The file system has failed.
pub fn withdraw_resumption(directory: &Path) -> io::Result<()> {
    if directory.join(RESUMES).try_exists()? { remove_file(directory, RESUMES) } else { Ok(()) }
}

/// Whether the server has to suspend the tokens. That overrides a resumption.
///
/// # Errors
/// The file system has failed.
pub fn requests_suspension(directory: &Path) -> io::Result<bool> {
    directory.join(SUSPENDS).try_exists()
}

/// The lineage in which the server has to resume the tokens. `None` also if that is unreadable.
#[must_use]
pub fn resumed_lineage(directory: &Path) -> Option<u128> {
    u128::from_str_radix(&fs::read_to_string(directory.join(RESUMES)).ok()?, 16).ok()
}

/// Durably removes both requests.
///
/// # Errors
/// The file system has failed.
pub fn remove(directory: &Path) -> io::Result<()> {
    // In the other order, a crash could leave a resumption that the suspension has overridden.
    remove_file(directory, RESUMES)?;
    remove_file(directory, SUSPENDS)
}

fn remove_file(directory: &Path, name: &str) -> io::Result<()> {
    match fs::remove_file(directory.join(name)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => sync_directory(directory),
    }
}
