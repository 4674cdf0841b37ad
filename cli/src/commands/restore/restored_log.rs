//! `restore --stream` without offsets or a target, if `--dir` has a restored log: copies from that
//! log, and does not read the backup.

use std::ops::Range;

use cairnlog_backup::directories;
use cairnlog_engine::streams::server::{AbsentRecords, UnseenCause, list_deletions};
use cairnlog_engine::streams::{RESERVED_PREFIX, StreamReader};
use cairnlog_engine::{LogReader, Lsn};
use cairnlog_replication::{StreamError, StreamInfo};

use super::losses::{BackupStart, Losses};
use super::scratch::Scratch;
use super::selection::{DELETED_ADVICE, Selected, Wanted, perhaps_deleted};
use super::spool::Spool;
use super::streams;
use crate::args::{Cluster, RestoreArgs};
use crate::commands::backup::local_time;
use crate::commands::open;
use crate::commands::streams::PAGE_STREAMS;
use crate::exit::Failure;
use crate::output::print_message;

/// A stream, with the reader of its log.
type Found<'a> = (&'a StreamReader, StreamInfo);

pub(super) fn copy(
    wanted: &Wanted,
    scratch: &Scratch,
    args: &RestoreArgs,
    cluster: &Cluster,
    losses: &mut Losses,
) -> Result<(), Failure> {
    let logs = directories(&scratch.directory);
    let readers = logs.iter().map(|(_, path)| open::stream_reader(path));
    let readers = readers.collect::<Result<Vec<_>, _>>()?;
    let mut found = match find(&readers, &wanted.name)? {
        Some(stream) => vec![stream],
        None => {
            check_not_deleted(wanted, scratch, &readers)?;
            list(&readers, &wanted.name)?
        }
    };
    // These streams hold the state of the servers that wrote the backup.
    found.retain(|(_, info)| !info.name.starts_with(RESERVED_PREFIX));
    if found.is_empty() {
        streams::print_empty_report(args)?;
        let has_stream = |name: &str| matches!(find(&readers, name), Ok(Some(_)));
        return Err(wanted.not_found(perhaps_deleted(), &has_stream));
    }

    let infos = found.iter().map(|(_, info)| info.clone()).enumerate();
    let selected: Vec<_> = infos.map(|(index, info)| wanted.select(index, info)).collect();
    let mut spool = Spool::new(scratch, &selected, cluster)?;
    for ((reader, _), stream) in found.iter().zip(&selected) {
        let open = reader.open_sequences(&stream.info.name)?;
        let open_records = open.iter().map(|range| range.end - range.start).sum();
        losses.add_open(open_records, stream.info.pending_consumers.len());
        let absent = read(reader, stream, &open, &mut spool)?;
        // The restore that built this log has reported what a prune had removed.
        losses.add_absent(&stream.info, &absent, BackupStart::OfLog);
    }
    for reader in &readers {
        for name in reader.streams_lacking_keys()? {
            if selected.iter().any(|stream| stream.info.name == name) {
                losses.removed(format!(
                    "the log in --dir lacks the oldest records of {name:?}, so keys can be missing"
                ));
            }
        }
    }
    let first = find(&readers, wanted.first_partition())?.map(|(_, info)| info);
    losses.check(args)?;
    streams::copy(&selected, &mut spool, args, cluster)?;

    if let Some(warning) = wanted.other_partitions(first.as_ref()) {
        losses.removed(warning);
    }
    let log = open::log_reader(&scratch.directory)?;
    let last_lsn = Lsn::new(log.range().end.get() - 1);
    if let Some(time) = time_of(&log, last_lsn) {
        print_message(format_args!(
            "--dir already contained a restored log, so the streams were copied from that log, \
             which ends at {time}. For newer records, use an empty --dir"
        ));
    }
    Ok(())
}

/// Reads a stream into the spool, except the offsets in `open`, which belong to open transactions.
/// Returns the records that are marked as lost.
fn read(
    reader: &StreamReader,
    stream: &Selected,
    open: &[Range<u64>],
    spool: &mut Spool,
) -> Result<Vec<AbsentRecords>, Failure> {
    let name = &stream.info.name;
    let mut absent = Vec::new();
    let mut records = reader.read_unstable(name, stream.info.sequences.start)?;
    loop {
        match records.next_record() {
            Ok(Some(record)) => {
                let index = open.partition_point(|range| range.end <= record.sequence);
                if open.get(index).is_none_or(|range| record.sequence < range.start) {
                    spool.push(stream.index, &record)?;
                }
            }
            Ok(None) => return Ok(absent),
            Err(StreamError::OutOfRange { sequence, range, .. }) if sequence < range.start => {
                absent.push(AbsentRecords {
                    sequences: sequence..range.start,
                    count: range.start - sequence,
                    cause: UnseenCause::Lost,
                    is_at_start: sequence == stream.info.sequences.start,
                });
                records = reader.read_unstable(name, range.start)?;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// If the stream exists in several logs, the one with the highest number counts.
fn find<'a>(readers: &'a [StreamReader], name: &str) -> Result<Option<Found<'a>>, Failure> {
    for reader in readers.iter().rev() {
        match reader.info(name) {
            Ok(info) => return Ok(Some((reader, info))),
            Err(error @ StreamError::Read(_)) => return Err(error.into()),
            Err(_) => {}
        }
    }
    Ok(None)
}

fn list<'a>(readers: &'a [StreamReader], prefix: &str) -> Result<Vec<Found<'a>>, Failure> {
    let mut found = Vec::new();
    for reader in readers {
        let mut page = reader.list(prefix, None, PAGE_STREAMS)?;
        while let Some(last) = page.last() {
            let next_page = reader.list(prefix, Some(&last.name), PAGE_STREAMS)?;
            found.extend(page.into_iter().map(|info| (reader, info)));
            page = next_page;
        }
    }
    Ok(found)
}

/// Fails if the name is that of a deleted stream, and not the folder of existing ones.
fn check_not_deleted(
    wanted: &Wanted,
    scratch: &Scratch,
    readers: &[StreamReader],
) -> Result<(), Failure> {
    use StreamError::{Deleted, Expired, LeftToBranches};

    let mut is_deleted = false;
    for reader in readers {
        if !reader.list(&wanted.folder(), None, 1)?.is_empty() {
            return Ok(());
        }
        // `LeftToBranches` means that the stream was deleted, but branches still share its records.
        let info = reader.info(&wanted.name);
        is_deleted |= matches!(info, Err(Deleted(_) | Expired(_) | LeftToBranches(_)));
    }
    // The table of streams remembers only the recent deletions.
    let mut when = String::new();
    for (_, path) in directories(&scratch.directory) {
        let log = open::log_reader(&path)?;
        if let Some((_, lsn)) = list_deletions(&log, &|name| name == wanted.name)?.pop() {
            is_deleted = true;
            when = time_of(&log, lsn).map(|time| format!("at {time}, ")).unwrap_or_default();
        }
    }
    if !is_deleted {
        return Ok(());
    }
    Err(Failure::no(format!("{} was deleted {when}{DELETED_ADVICE}", wanted.subject())))
}

/// `None` if the record cannot be read.
fn time_of(log: &LogReader, lsn: Lsn) -> Option<String> {
    let mut records = log.iter(lsn..).ok()?;
    local_time(records.next_record().ok()??.time_ms)
}
