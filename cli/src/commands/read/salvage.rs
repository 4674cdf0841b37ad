//! Reads a stream in a directory whose log may be damaged or incomplete: reports the records that
//! are hidden or missing, and prints the intact ones for `--salvage`.

use std::path::Path;

use cairnlog_engine::offline::{RepairError, SalvagedFromStream, salvage_stream};
use cairnlog_engine::streams::{StreamError, StreamReader};
use cairnlog_engine::{LogReader, Lsn};

use super::printer::Printer;
use crate::args::{Location, ReadArgs};
use crate::commands::streams::ReadEvent;
use crate::commands::{open, tiered};
use crate::completeness::Completeness;
use crate::exit::Failure;

/// After a read in a directory without `--salvage`: reports if wanted records may be hidden by
/// damage at the end of the log, or missing because the node has not caught up.
pub(super) fn report_hidden_records(
    args: &ReadArgs,
    location: &Location,
    name: &str,
    printer: &mut Printer<'_>,
    completeness: &Completeness,
) -> Result<(), Failure> {
    let Location::Directory(directory) = location else { return Ok(()) };
    // A read that ends within the known records cannot miss any that damage at the end hides.
    let has_offset = |to: Lsn| {
        let info = open::stream_reader(directory).and_then(|reader| Ok(reader.info(name)?));
        info.is_ok_and(|info| to.get() <= info.sequences.end)
    };
    if !printer.is_done() && !args.to.is_some_and(has_offset) {
        printer.flush()?;
        open::report_damaged_end(directory, completeness);
        // The read has already reported a log or a stream that is damaged or missing.
        if open::unless_damaged(directory, lacks_last_values(directory, name))? == Some(true) {
            completeness.incomplete(format_args!(
                "keys of the stream {name:?} are missing in this directory: its node has not \
                 caught up, and lacks the records that replace those which compaction by key has \
                 removed. Read at another node"
            ));
        }
    }
    Ok(())
}

/// Whether compaction by key has removed records of the stream whose replacements this node has not
/// received yet. A node that catches up can get segments that were compacted as of an LSN (the
/// horizon) beyond the end of its own log.
fn lacks_last_values(directory: &Path, name: &str) -> Result<bool, StreamError> {
    let reader = LogReader::open(directory)?;
    let horizon_lsn = reader.horizon_lsn()?;
    if horizon_lsn <= reader.range().end {
        return Ok(false);
    }
    let info = StreamReader::open(directory)?.info(name)?;
    // A running server may have appended and compacted since the first look.
    let end_lsn = LogReader::open(directory)?.range().end;
    Ok(horizon_lsn > end_lsn && info.removed_records > 0 && info.revision >= end_lsn)
}

/// `--salvage`: prints the intact records of a stream, and reports the lost ones between them.
pub(super) fn print_stream(
    args: &ReadArgs,
    directory: &Path,
    name: &str,
    printer: &mut Printer<'_>,
    completeness: &Completeness,
) -> Result<(), Failure> {
    let salvage = salvage_stream(directory, name).map_err(|error| match error {
        RepairError::Open(error) => Failure::open(directory, &error),
        error => Failure::no(format!("cannot salvage the records: {error}")),
    })?;
    let mut salvage = salvage.inspect_err(|_| open::report_damaged_end(directory, completeness))?;
    if let Some(cold_lsns) = tiered::cold_lsns(directory)? {
        completeness.incomplete(tiered::explain_unread(&cold_lsns));
    }

    let from = args.from.map_or(0, Lsn::get);
    let to = args.to.map_or(u64::MAX, Lsn::get);
    let mut next = 0;
    while next < to && !printer.is_done() {
        let Some(found) = salvage.next() else { break };
        match found? {
            SalvagedFromStream::Record(record) => {
                next = record.sequence + 1;
                if (from..to).contains(&record.sequence) {
                    // `is_done` tells whether to go on.
                    let _ = printer.handle(ReadEvent::Record(&(&record).into()))?;
                }
            }
            SalvagedFromStream::Lost(lost) => {
                next = lost.end;
                let (start, end) = (lost.start.max(from), lost.end.min(to));
                if start < end {
                    printer.flush()?;
                    completeness.incomplete(format_args!(
                        "offsets {start}..{end} were skipped, because they are corrupt or lost"
                    ));
                }
            }
            SalvagedFromStream::Unknown(lsns) => {
                printer.flush()?;
                completeness.incomplete(format_args!(
                    "the stream may have had records from offset {next} on: the log has corrupt or \
                     lost records among the LSNs {}..{}",
                    lsns.start, lsns.end
                ));
            }
        }
    }
    Ok(())
}
