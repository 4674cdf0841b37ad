//! Detects that the standard output or error which the command inherits is closed or full. That is
//! a failure of the worker, and not of the records.
//!
//! The command writes to these files itself, so the worker never sees its write errors. It examines
//! the files instead.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileTypeExt;

use rustix::event::PollFlags;
use rustix::fs::fstatvfs;
use rustix::process::{Resource, getrlimit};

use crate::args::WorkArgs;
use crate::exit::Failure;
use crate::output::{has_event, is_stdout_closed};

/// File systems refuse writes before their last block is used, so one with less space counts as
/// full.
const FREE_BYTES_MIN: u64 = 1 << 20;
const CLOSED: &str = "it is closed";

/// Fails if whatever the next command prints is certain to be lost.
pub(super) fn check_before_run(args: &WorkArgs) -> Result<(), Failure> {
    if args.results.is_some() {
        return Ok(());
    }
    let fault = if is_stdout_closed() {
        Some(CLOSED.to_owned())
    } else {
        file_of(io::stdout().as_fd()).and_then(|file| device_fault(&file))
    };
    stop_for(fault, "standard output")
}

/// Fails if the command may have failed because it could not print.
pub(super) fn check_after_failed_run(args: &WorkArgs) -> Result<(), Failure> {
    if args.results.is_none() {
        stop_for(fault_of(io::stdout().as_fd()), "standard output")?;
    }
    stop_for(fault_of(io::stderr().as_fd()), "standard error")
}

/// Turns the fault of the output `name`, if there is one, into the error that stops the worker.
fn stop_for(fault: Option<String>, name: &str) -> Result<(), Failure> {
    let Some(fault) = fault else { return Ok(()) };
    Err(format!(
        "the worker is stopping, because the command cannot write to {name}: {fault}. The \
         unprocessed records stay in the queue, and no attempt is counted"
    )
    .into())
}

fn file_of(descriptor: BorrowedFd<'_>) -> Option<File> {
    descriptor.try_clone_to_owned().ok().map(File::from)
}

/// Why this file, pipe or device cannot be written; `None` if no reason is found.
fn fault_of(descriptor: BorrowedFd<'_>) -> Option<String> {
    let file = file_of(descriptor)?;
    let metadata = file.metadata().ok()?;
    if metadata.is_file() {
        return space_fault(&file, metadata.len());
    }
    let is_closed = [PollFlags::ERR, PollFlags::HUP]
        .into_iter()
        .any(|event| has_event(&file, PollFlags::OUT, event));
    if is_closed { Some(CLOSED.to_owned()) } else { device_fault(&file) }
}

/// The error of an empty write to a device, which one such as `/dev/full` refuses. Skips terminals,
/// where that write could suspend a worker in the background.
fn device_fault(mut file: &File) -> Option<String> {
    if !file.metadata().ok()?.file_type().is_char_device() || file.is_terminal() {
        return None;
    }
    file.write(&[]).err().map(|error| error.to_string())
}

/// Why a regular file of this length cannot grow.
fn space_fault(file: &File, bytes: u64) -> Option<String> {
    if let Some(limit) = getrlimit(Resource::Fsize).current
        && bytes >= limit
    {
        return Some(format!("the file has reached the size limit of {limit} bytes (ulimit -f)"));
    }
    let space = fstatvfs(file).ok()?;
    // Some file systems report no size at all.
    let is_full =
        space.f_blocks > 0 && space.f_bavail.saturating_mul(space.f_frsize) < FREE_BYTES_MIN;
    is_full.then(|| "its disk is full".to_owned())
}
