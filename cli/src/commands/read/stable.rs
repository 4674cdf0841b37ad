//! `--stable` in the directory of a cluster's node, which stores its commit LSN in the background.

use std::thread::sleep;
use std::time::{Duration, Instant};

use cairnlog_engine::replica::DirectoryReader;

use crate::args::{Location, ReadArgs};
use crate::commands::open;
use crate::exit::Failure;
use crate::output::print_message;

/// A running node stores a commit within about a second.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits until the directory shows its present records to be committed, or says that it does not.
pub(super) fn await_commit(args: &ReadArgs, location: &Location) -> Result<(), Failure> {
    let Location::Directory(directory) = location else { return Ok(()) };
    if !args.stable || !open::has_other_voters(directory)? {
        return Ok(());
    }
    let failed = |error| Failure::open(directory, &error);
    let mut reader = DirectoryReader::open(directory).map_err(failed)?;
    let end_lsn = reader.records().range().end;
    let deadline = Instant::now() + COMMIT_TIMEOUT;
    while reader.commit_lsn() < end_lsn {
        if !reader.records().writer_lives() || Instant::now() >= deadline {
            print_message(format_args!(
                "warning: this directory does not show that a majority has the records from LSN {} \
                 on, so --stable stops before them. To get all commits, read through a server",
                reader.commit_lsn()
            ));
            break;
        }
        sleep(POLL_INTERVAL);
        reader.refresh().map_err(failed)?;
    }
    Ok(())
}
