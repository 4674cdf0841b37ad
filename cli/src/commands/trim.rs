//! `trim`: delete the oldest records of a directory.
//!
//! Refuses a log that another program owns, because only that program knows which records it needs.
//! Such a log has a non-empty cell. Also refuses a log with only one checkpoint, because all
//! records would be needed if that checkpoint were damaged. Keeps the records that a consumer of
//! the whole log has not processed.

use std::path::Path;

use cairnlog_engine::{Log, Lsn};
use cairnlog_replication::ConsumerInfo;
use indicatif::BinaryBytes;
use serde_json::json;

use super::open;
use super::server_logs::{LeftOut, report_uncovered_logs};
use crate::args::{TrimArgs, config_for};
use crate::exit::Failure;
use crate::output::{self, print_message};

pub(crate) fn run(args: &TrimArgs) -> Result<(), Failure> {
    let directory = &*args.log.directory(&args.directory.path)?;
    if args.log.number.is_none() {
        report_uncovered_logs(directory, LeftOut::UseLogFlag);
    }
    let mut config = config_for(segment_bytes(directory));
    // Do not create a missing log. Delete old segments instead of recycling them, because the user
    // wants the space back.
    config.create = false;
    config.spare_segments_max = 0;
    let (mut log, report) = open::log(directory, config.clone())?;
    if args.checkpoint && log.has_streams() && log.cell().is_empty() {
        log.close()?;
        let streams = open::stream_log(directory, config.clone())?;
        let result = streams.checkpoint_for_trim();
        streams.close()?;
        result?;
        log = open::log(directory, config)?.0;
    }
    check_trim_is_safe(&log, directory)?;

    let consumers = if log.has_streams() {
        open::stream_reader(directory)?.log_consumers()
    } else {
        Vec::new()
    };
    // The slowest consumer limits the trim, if it still needs records before `--before`.
    let slowest = consumers.iter().min_by_key(|consumer| consumer.next);
    let limiting_consumer = slowest.filter(|consumer| consumer.next < args.before.get());
    // `max(1)`, because LSNs start at 1.
    let before = limiting_consumer.map_or(args.before, |consumer| Lsn::new(consumer.next.max(1)));
    let first_lsn = log.trim(before)?;
    log.close()?;

    if let Some(ConsumerInfo { name, next, .. }) = limiting_consumer {
        print_message(format_args!(
            "the records from LSN {next} on were kept, because consumer {name:?} has not \
             processed them. Advance the consumer with `stream commit-log`, or remove it with \
             `stream remove-consumer`"
        ));
    } else if first_lsn == report.first_lsn && args.before > first_lsn {
        print_message(format_args!(
            "nothing was deleted: trim deletes only whole segments ({} each). It always keeps the \
             newest segment, and the records that consumers or crash recovery still need (see \
             --checkpoint)",
            BinaryBytes(segment_bytes(directory).unwrap_or_default())
        ));
    }
    let first_lsn = first_lsn.get();
    let text = format!("the log begins with LSN {first_lsn}\n");
    output::print_as(args.directory.format, &text, &json!({ "first_lsn": first_lsn }))
}

/// The size of the newest segment. Commands reopen the log with this size, because a nearly full
/// disk may have no space for a larger segment.
pub(super) fn segment_bytes(directory: &Path) -> Option<u64> {
    let entries = std::fs::read_dir(directory).ok()?.filter_map(Result::ok);
    let is_segment = |path: &Path| path.extension().is_some_and(|extension| extension == "seg");
    let newest = entries.map(|entry| entry.path()).filter(|path| is_segment(path)).max()?;
    newest.metadata().ok().map(|metadata| metadata.len())
}

fn check_trim_is_safe(log: &Log, directory: &Path) -> Result<(), Failure> {
    let reason = if !log.cell().is_empty() {
        "cannot trim the log: an application that embeds Cairnlog manages it, and may still need \
         the records. Trim the log through that application"
    } else if log.checkpoints().len() == 1 || (log.has_streams() && log.checkpoints().is_empty()) {
        "cannot trim the log yet: it has fewer than the two checkpoints (state snapshots) needed \
         for safe recovery. Checkpoints are written as the log grows: try again after more \
         appends. In a log with streams and several segments, --checkpoint writes them now"
    } else {
        return Ok(());
    };
    Err(format!("{}: {reason}", directory.display()).into())
}
