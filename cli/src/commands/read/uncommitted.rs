//! Reports the records that a read in the directory of a cluster's node leaves out: those at the
//! end that the directory does not show to be committed. The next leader may replace them.
//!
//! In the directory of a program or of a single server, each durable record is committed.

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use cairnlog_engine::{LogReader, Lsn, LsnRange};
use cairnlog_replication::{StreamInfo, Visibility};

use super::printer::Printer;
use crate::args::{Location, ReadArgs};
use crate::commands::open;
use crate::commands::streams::{PAGE_STREAMS, for_each_page};
use crate::exit::Failure;

/// A running node stores a commit within about a second.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Whether the read leaves out the records that a failover can remove.
pub(super) fn reads_committed(args: &ReadArgs) -> bool {
    args.visibility != Some(Visibility::Durable) && !args.salvage
}

/// Refuses a `--visibility` that the source of the records does not support.
pub(super) fn check_visibility(args: &ReadArgs) -> Result<(), Failure> {
    let reads_streams = args.stream.is_some() || args.topic.is_some() || args.prefix.is_some();
    match (&args.location, args.visibility) {
        (Location::Directory(_), Some(Visibility::Linearizable)) => {
            Err("cannot use --visibility linearizable with --dir: use --server".into())
        }
        (Location::Servers(_), Some(_)) if reads_streams => {
            Err("cannot use --visibility for the streams of a server, which are always committed: \
                 remove the flag, or use --dir"
                .into())
        }
        _ => Ok(()),
    }
}

/// The durable records of a directory that were not known to be committed when the read began.
pub(super) struct Uncommitted {
    directory: PathBuf,
    lsns: LsnRange,
}

impl Uncommitted {
    /// `None` if the read leaves out no record. Waits for a running node, which stores its commit
    /// LSN in the background.
    pub(super) fn find(
        args: &ReadArgs,
        location: &Location,
    ) -> Result<Option<Uncommitted>, Failure> {
        let Location::Directory(directory) = location else { return Ok(None) };
        if !reads_committed(args) || !open::has_other_voters(directory)? {
            return Ok(None);
        }
        let lsns = await_commit(directory)?;
        Ok((!lsns.is_empty()).then(|| Uncommitted { directory: directory.clone(), lsns }))
    }

    /// After a read of the whole log: reports the records, if the read has asked for some of them.
    pub(super) fn report_in_log(
        &self,
        args: &ReadArgs,
        printer: &mut Printer<'_>,
    ) -> Result<(), Failure> {
        let from = args.from.unwrap_or(Lsn::NONE).max(self.lsns.start);
        let to = args.to.unwrap_or(Lsn::MAX).min(self.lsns.end);
        if printer.is_done() || args.follow || from >= to {
            return Ok(());
        }
        let reader = open::damaged_log_reader(&self.directory)?;
        // A record that cannot be read may be a wanted one.
        let first = reader.iter(from..to).ok().and_then(|mut records| records.next()?.ok());
        if first.is_none_or(|record| printer.is_before_end(record.time_ms)) {
            self.report("the log", printer)?;
        }
        Ok(())
    }

    /// After a read of the streams with this prefix that `selects` accepts: reports the records, if
    /// the read has asked for some of them.
    pub(super) fn report_in_streams(
        &self,
        args: &ReadArgs,
        prefix: &str,
        selects: impl Fn(&str) -> bool,
        printer: &mut Printer<'_>,
    ) -> Result<(), Failure> {
        if printer.is_done() || args.follow {
            return Ok(());
        }
        let reader = open::stream_reader(&self.directory)?;
        let lacks_records = |info: &&StreamInfo| {
            if info.last_lsn < self.lsns.start || !selects(&info.name) {
                return false;
            }
            let first = reader.sequence_at(&info.name, self.lsns.start);
            let Ok(mut records) = first.and_then(|first| reader.read_unstable(&info.name, first))
            else {
                return true;
            };
            let Ok(Some(first)) = records.next_record() else { return true };
            args.to.is_none_or(|to| first.sequence < to.get())
                && printer.is_before_end(first.record.time_ms)
        };

        let mut lacking = None;
        let fetch_page = |after: Option<&str>| Ok(reader.list(prefix, after, PAGE_STREAMS)?);
        for_each_page(fetch_page, |page| {
            if lacking.is_none() {
                lacking = page.iter().find(lacks_records).map(|info| info.name.clone());
            }
            Ok(())
        })?;
        match lacking {
            Some(name) => self.report(&format!("the stream {name:?}"), printer),
            None => Ok(()),
        }
    }

    fn report(&self, subject: &str, printer: &mut Printer<'_>) -> Result<(), Failure> {
        printer.flush()?;
        printer.completeness.incomplete(format_args!(
            "the read has stopped before the end of {subject}: this directory does not show that a \
             majority has the records from LSN {} on, so a failover may have replaced them. Read \
             through a server, or print them with --visibility durable",
            self.lsns.start
        ));
        Ok(())
    }
}

/// Gives a running node a short time to mark its present records as committed. Returns the LSNs of
/// those that are still not marked.
fn await_commit(directory: &Path) -> Result<LsnRange, Failure> {
    let failed = |error| Failure::open(directory, &error);
    let end_lsn = open::damaged_log_reader(directory)?.range().end;
    let mut committed = LogReader::open_committed(directory).map_err(failed)?;
    let deadline = Instant::now() + COMMIT_TIMEOUT;
    while committed.range().end < end_lsn && committed.writer_lives() && Instant::now() < deadline {
        sleep(POLL_INTERVAL);
        committed.refresh().map_err(failed)?;
    }
    Ok(committed.range().end..end_lsn)
}
