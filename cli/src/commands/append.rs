//! `append`: store lines as records, and print their LSNs.
//!
//! The destination is a log or a stream, in a directory (`local`) or on servers (`remote`). All
//! destinations share the loop in `transfer`. The input thread reads lines (`input`) and submits
//! them. The main thread receives the responses, in order, and drives the network meanwhile. A
//! third thread prints LSNs (`lsn_printer`). So records are acknowledged while the input pauses,
//! and stored while standard output blocks.
//!
//! Invariants
//!  APPENDCMD-1. An LSN is published (queued for printing) when its record and all records before
//!               it have reached the requested acknowledgement level.
//!  APPENDCMD-2. After the first append that fails, nothing more is published or submitted. The
//!               command waits for the responses to the appends in flight, and reports them.
//!               Test: `a_failure_says_what_is_known`.
//!  APPENDCMD-3. With `--producer`, lines that the servers already hold at the requested level are
//!               skipped. With `--print-lsn` they are resubmitted as duplicates, which returns
//!               their LSNs.
//!               Test: `a_named_input_gets_its_lsns_again` in tests/server/mod.rs.
//!  APPENDCMD-4. With servers, the command succeeds only when its lines are committed, at every
//!               acknowledgement level.
//!               Test: `the_table_of_lost_records_holds` in tests/cluster/lost_records.rs.
//!
//! Bounds: memory holds the longest line and the appends in flight, whose number `local` or the
//! client limits. A stream in a directory, or with `--buffer`, `--key` or `--topic`, has one batch
//! in flight. At the limit the command stops reading, so the pipe fills up and applies backpressure
//! to its writer.

mod buffer;
mod commits;
mod copies;
mod destination;
mod encoding;
mod input;
mod json;
mod lines;
mod local;
mod lsn_printer;
mod outage;
mod pipeline;
mod producer;
mod rejected;
mod remote;
mod source;
mod stream;
mod tally;
mod terminal;
mod transfer;
mod uncommitted;

use cairnlog_engine::RECORD_BYTES_MAX;

use crate::args::{AppendArgs, Location};
use crate::exit::Failure;
use crate::output::print_message;
use input::Input;
use lsn_printer::LsnPrinter;
use outage::Outage;
use terminal::Terminal;
use transfer::Transfer;

/// Maximum size of a batch of lines. A longer line is a batch of its own.
const BATCH_BYTES_MAX: usize = 256 << 10;
/// The longest line for a stream. 64 bytes of each record are reserved for the stream and producer
/// metadata.
const STREAM_LINE_BYTES_MAX: usize = RECORD_BYTES_MAX - 64;

pub(crate) fn run(args: &AppendArgs) -> Result<(), Failure> {
    // The input is opened before the log, so that a wrong argument creates no directory.
    let input = Input::open(args)?;
    let terminal = Terminal::new(&input.source);
    let outage = Outage::new(input.source.clone(), args.timeout());
    let printer = if args.print_lsn { Some(LsnPrinter::start()?) } else { None };
    let publisher = printer.as_ref().map(LsnPrinter::publisher);
    let transfer = Transfer {
        args,
        input,
        terminal: &terminal,
        outage,
        publisher,
        buffer: None,
        commit_check: None,
    };

    let append_result = match &args.location {
        Location::Directory(directory) => match &args.first_stream() {
            None => local::append_to_log(transfer, directory),
            Some(name) => local::append_to_stream(transfer, directory, name),
        },
        Location::Servers(cluster) => match &args.buffer {
            None => remote::append(transfer, cluster),
            Some(directory) => buffer::append(transfer, cluster, directory),
        },
    };

    // The LSNs of the stored records are printed even if a later append has failed.
    terminal.clear_progress();
    let print_result = printer.map_or(Ok(()), LsnPrinter::finish);
    append_result?;
    terminal.finish();
    print_result
}

/// Warns before records without a stream are appended to a log that has streams.
fn warn_of_missing_stream() {
    print_message(
        "warning: this log has streams, but --stream is not set: no stream will show these \
         records, and neither `stream erase` nor compaction removes them",
    );
}
