//! `stream`: create, list, change and delete streams, in a directory or on servers.
//!
//! `run` passes the commands that cover several logs to their own modules. For all others, it finds
//! the log, and `run_at` opens it, runs the command and prints the outcome.

mod list;
mod partition;
mod preview;
mod printing;
mod resuming;

use std::ops::ControlFlow;
use std::path::Path;

use cairnlog_backup::directories;
use cairnlog_engine::streams::{KeyOptions, StreamReader};
use cairnlog_replication::{
    ConsumerInfo, OptionsChange, StreamAppend, StreamError, StreamInfo, StreamSettings,
};
use printing::{Listing, print_consumers, print_info};
use resuming::Mode;
use serde::de::IgnoredAny;

use super::server_logs::{LeftOut, all_in, location_of_stream, report_uncovered_logs};
use super::status::left_out;
use super::streams::{Access, ReadEvent, ReadRange, Streams};
use super::{connecting, erase, group, open};
use crate::args::{Format, Location, StreamCommand, StreamSettingArgs};
use crate::completeness::Completeness;
use crate::exit::Failure;
use crate::output::print_message;

/// The maximum number of names listed in the warning about an unknown consumer.
const LISTED_CONSUMERS_MAX: usize = 100;
/// The maximum number of attempts of `stream set`. An attempt is repeated only if the change of
/// another client has succeeded instead.
const SET_ATTEMPTS_MAX: usize = 100;
/// What a restore or a rollback says if streams or records of the log expire.
pub(super) const EXPIRY_IS_PAUSED: &str = "stream expiry is paused, so that the recovered streams \
                                           and records are not deleted because of their age. To \
                                           resume expiry, run `cairnlog stream resume-expiry`";

pub(crate) fn run(command: &StreamCommand, completeness: &Completeness) -> Result<(), Failure> {
    if let StreamCommand::Erase(args) = command {
        return erase::run(args, completeness);
    }
    let (target, stream) = command.target_and_stream();
    let location = &target.location;
    report_damaged_ends(command, completeness)?;
    if let StreamCommand::ResumeExpiry { confirm, dry_run, .. } = command {
        let mode = match (dry_run, confirm) {
            (true, _) => Mode::DryRun,
            (false, true) => Mode::Confirmed,
            (false, false) => Mode::UnlessDue,
        };
        return resuming::run(target, mode);
    }
    if let (StreamCommand::List { prefix, .. }, Location::Servers(cluster)) = (command, location) {
        let mut listing = Listing::new(target.format);
        let print = |page: &[StreamInfo]| listing.print_page(page);
        return connecting::run_with_network_thread(list::list(cluster, prefix, print));
    }
    if let (StreamCommand::List { prefix, .. }, Location::Directory(path)) = (command, location)
        && !target.log.is_given()
    {
        let mut listing = Listing::new(target.format);
        return list::list_directory(path, prefix, completeness, |page| listing.print_page(page));
    }
    if let Some(name) = stream {
        if let StreamCommand::Commit { consumer, .. }
        | StreamCommand::RemoveConsumer { consumer, .. } = command
            && let Location::Servers(cluster) = location
        {
            group::check_not_running(cluster, name, consumer)?;
        }
        return run_at(command, &location_of_stream(location, target.log, name)?);
    }

    run_at(command, location)?;
    if !target.log.is_given() {
        match location {
            Location::Directory(directory) => report_uncovered_logs(directory, LeftOut::UseLogFlag),
            Location::Servers(cluster) => left_out::connect_and_report(cluster),
        }
    }
    Ok(())
}

/// Reports damage that hides records from a command that only reads a directory. A damaged log does
/// not open for the other commands.
fn report_damaged_ends(
    command: &StreamCommand,
    completeness: &Completeness,
) -> Result<(), Failure> {
    let (target, stream) = command.target_and_stream();
    if access_of(command) != Access::Read {
        return Ok(());
    }
    let location = match stream {
        Some(name) => location_of_stream(&target.location, target.log, name)?,
        None => target.location.clone(),
    };
    let Location::Directory(path) = &location else { return Ok(()) };
    if matches!(command, StreamCommand::List { .. }) && !target.log.is_given() {
        all_in(path).iter().for_each(|log| open::report_damaged_end(&log.directory, completeness));
    } else {
        open::report_damaged_end(path, completeness);
    }
    Ok(())
}

fn access_of(command: &StreamCommand) -> Access {
    match command {
        StreamCommand::Describe(_)
        | StreamCommand::List { .. }
        | StreamCommand::LogConsumers(_) => Access::Read,
        _ if command.is_dry_run() => Access::Read,
        _ => Access::Append,
    }
}

fn run_at(command: &StreamCommand, location: &Location) -> Result<(), Failure> {
    let (target, stream) = command.target_and_stream();
    Streams::with(location, access_of(command), |streams| {
        if let StreamCommand::RemoveConsumer { consumer, dry_run: true, .. } = command {
            let offset = offset_to_delete(&streams.consumers(stream)?, consumer)?;
            return preview::print_offset(consumer, offset, target.format);
        }
        let warning = stream.and_then(|name| partition::warning(streams, command, name));
        if let Some(name) = stream.filter(|_| command.is_dry_run()) {
            warning.iter().for_each(print_message);
            return preview::dry_run(streams, command, name, target.format);
        }
        let before = preview::look_before(streams, command)?;
        execute(streams, command, stream, target.format)?;
        warning.iter().for_each(print_message);
        match stream {
            Some(name) => print_outcome(streams, command, name, before, target.format),
            None => Ok(()),
        }
    })
}

/// Prints the state of a stream after a command, and the warnings that follow from it.
/// `before` is the earlier state, if the command may have removed records.
fn print_outcome(
    streams: &Streams<'_>,
    command: &StreamCommand,
    name: &str,
    before: Option<preview::Before>,
    format: Format,
) -> Result<(), Failure> {
    if matches!(command, StreamCommand::Create { .. } | StreamCommand::Set { .. }) {
        // Warn if the log's retention removes records that the stream's settings would keep.
        streams.info(name)?.overruled.iter().for_each(print_message);
    }

    let prints_info = match command {
        StreamCommand::Describe(_) => true,
        StreamCommand::Delete { .. } => false,
        _ => format == Format::Json,
    };
    if prints_info {
        print_info(&streams.info(name)?, format)?;
    }
    if let Some(before) = before {
        preview::report(command, before);
    }

    if matches!(command, StreamCommand::Trim { .. }) {
        let info = streams.info(name)?;
        for consumer in &info.consumers {
            describe_skipped_records(&info, &consumer.name).iter().for_each(print_message);
        }
    }
    Ok(())
}

/// Executes a command on the stream `name`, or on the whole log if `name` is `None`.
fn execute(
    streams: &Streams<'_>,
    command: &StreamCommand,
    name: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    let append = name.map_or_else(StreamAppend::to_log, StreamAppend::to);
    match command {
        // `print_outcome` prints the information.
        StreamCommand::Describe(_) => Ok(()),
        StreamCommand::List { prefix, .. } => {
            let mut listing = Listing::new(format);
            streams.list(prefix, |page| listing.print_page(page))
        }
        StreamCommand::LogConsumers(_) => print_consumers(&streams.consumers(None)?, format),
        StreamCommand::Create { settings, .. } => {
            let creation = append.creating_new(settings.applied_to(StreamSettings::default()));
            streams.append(with_keys(creation, None, settings)?)
        }
        StreamCommand::Set { stream, settings, .. } => {
            change_settings(streams, &stream.name, settings)
        }
        StreamCommand::Close(_) => streams.append(append.closing()),
        StreamCommand::Trim { before, .. } => streams.append(append.trimming(*before)),
        StreamCommand::Delete { .. } => streams.append(append.deleting()),
        StreamCommand::Erase(_) | StreamCommand::ResumeExpiry { .. } => {
            unreachable!("the command covers several logs, so `run` does it")
        }
        StreamCommand::Commit { consumer, next, forward, .. }
        | StreamCommand::CommitLog { consumer, next, forward, .. } => {
            let known = streams.consumers(name)?;
            let commit = if *forward { StreamAppend::advancing } else { StreamAppend::committing };
            streams.append(commit(append, consumer, *next))?;
            warn_if_unknown_consumer(&known, consumer, "is new: this commit created it");
            let previous = known.iter().find(|known| known.name == *consumer);
            if let Some(&ConsumerInfo { next: before, .. }) = previous
                && *next < before
            {
                print_message(format_args!(
                    "the offset of consumer {consumer:?} moved backward from {before} to {next}"
                ));
            }
            Ok(())
        }
        StreamCommand::RemoveConsumer { consumer, .. } => {
            let known = streams.consumers(name)?;
            // A token that may not read the stream sees no consumer. Its refusal must come first.
            streams.append(append.removing_consumer(consumer))?;
            let offset = offset_to_delete(&known, consumer)?;
            print_message(format_args!("deleted offset {offset} of the consumer {consumer:?}"));
            Ok(())
        }
        StreamCommand::AcceptLoss(_) => {
            streams.append(append.accepting_loss())?;
            print_message(
                "if this log stores tokens, they are now suspended: see `cairnlog token resume`",
            );
            Ok(())
        }
    }
}

/// The committed offset of `consumer`. Fails if it is not in `known`.
fn offset_to_delete(known: &[ConsumerInfo], consumer: &str) -> Result<u64, Failure> {
    let Some(found) = known.iter().find(|known| known.name == consumer) else {
        let remark = "has no committed offset to delete";
        return Err(Failure::no(describe_unknown_consumer(known, consumer, remark)));
    };
    Ok(found.next)
}

/// Changes the settings that the user has specified, and keeps the others.
///
/// An append replaces all settings at once. So this is a compare-and-set, which starts again if
/// another client has changed a setting in the meantime.
fn change_settings(
    streams: &Streams<'_>,
    name: &str,
    given: &StreamSettingArgs,
) -> Result<(), Failure> {
    let conflict = Failure::from(StreamError::settings_changed());
    for _ in 0..SET_ATTEMPTS_MAX {
        match replace_settings(streams, &streams.info(name)?, given) {
            Err(failure) if failure.message == conflict.message => {}
            result => return result,
        }
    }
    Err(conflict)
}

/// Applies `given` to the settings in `info`, if the stream still has those.
fn replace_settings(
    streams: &Streams<'_>,
    info: &StreamInfo,
    given: &StreamSettingArgs,
) -> Result<(), Failure> {
    let before = &info.settings;
    let settings = given.applied_to(info.settings.clone());
    // The change is conditional. It fails if another client has changed the content type in the
    // meantime, or has appended records that were not validated as JSON.
    let old_type = before.content_type.as_deref().unwrap_or("application/octet-stream");
    let mut change = StreamAppend::to(&info.name).of_type(old_type);
    if settings.is_json() && !before.is_json() {
        check_json(streams, info)?;
        // A closed stream accepts no more records, so it needs no such condition.
        if !info.is_closed {
            change = change.expecting(info.sequences.end);
        }
    }
    let change = with_keys(change.setting(settings), info.options.keys, given)?;
    streams.append(change.expecting_settings(before.clone(), info.options.keys))
}

/// Adds a change of compaction by key if the flags ask for one.
fn with_keys<'a>(
    append: StreamAppend<'a>,
    present: Option<KeyOptions>,
    given: &StreamSettingArgs,
) -> Result<StreamAppend<'a>, Failure> {
    let keys = given.applied_to_keys(present)?;
    if keys == present {
        return Ok(append);
    }
    Ok(append.configuring(OptionsChange::default().keys(keys)))
}

/// Checks that the records of a stream are JSON.
fn check_json(streams: &Streams<'_>, info: &StreamInfo) -> Result<(), Failure> {
    streams.read(&info.name, ReadRange::default(), |event| {
        if let ReadEvent::Record(record) = event
            && !record.envelope.has_null_body()
            && let Err(error) = serde_json::from_slice::<IgnoredAny>(record.data)
        {
            let number = record.sequence.unwrap_or_default();
            let text = format!(
                "cannot change the content type to JSON: the record at offset {number} is not \
                 valid JSON: {error}"
            );
            return Err(Failure::no(text));
        }
        Ok(ControlFlow::Continue(()))
    })
}

/// If `consumer` is not in `known`, prints `remark` and lists the known consumers, so that the user
/// notices a typo.
pub(super) fn warn_if_unknown_consumer(known: &[ConsumerInfo], consumer: &str, remark: &str) {
    if !known.iter().any(|known| known.name == consumer) {
        print_message(describe_unknown_consumer(known, consumer, remark));
    }
}

fn describe_unknown_consumer(known: &[ConsumerInfo], consumer: &str, remark: &str) -> String {
    let names = known.iter().take(LISTED_CONSUMERS_MAX).map(|known| format!("{:?}", known.name));
    let names: Vec<String> = names.collect();
    let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    format!("consumer {consumer:?} {remark}; other consumers: {names}")
}

/// Names the records that were removed before the consumer had processed them, if there are any.
pub(super) fn describe_skipped_records(info: &StreamInfo, consumer: &str) -> Option<String> {
    let missing = info.missing_of(consumer)?;
    let first = missing.start;
    let last = missing.end - 1;
    Some(format!(
        "{} records were deleted before consumer {consumer:?} had processed them: offsets {first} \
         to {last}",
        missing.end - first
    ))
}

/// Tells the user that expiry is paused after a restore or a rollback, if any stream has an expiry.
/// Also warns of keys that did not come back.
pub(super) fn print_paused_expiry(directory: &Path, completeness: &Completeness) {
    // Damaged streams are reported when they are used. After a failed read, some may expire.
    let some_expire = directories(directory).iter().any(|(_, path)| {
        let some_expire = open::unless_damaged(path, StreamReader::some_expire(path));
        !matches!(some_expire, Ok(None | Some(false)))
    });
    if some_expire {
        print_message(EXPIRY_IS_PAUSED);
        for (_, path) in directories(directory) {
            warn_of_lacking_keys(&path, completeness);
        }
    }
}

/// After a restore or a rollback: warns of streams that keep the last record of each key, but whose
/// oldest records the log has dropped. Those may have been the last of their keys.
pub(super) fn warn_of_lacking_keys(directory: &Path, completeness: &Completeness) {
    let names = StreamReader::open(directory).and_then(|reader| reader.streams_lacking_keys());
    let names = match open::unless_damaged(directory, names) {
        Ok(names) => names.unwrap_or_default(),
        Err(failure) => {
            let reason = failure.message.unwrap_or_default();
            return completeness
                .incomplete(format_args!("cannot tell whether keys are missing: {reason}"));
        }
    };
    if let Some((first, others)) = names.split_first() {
        let others = match others.len() {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        completeness.removed(format_args!(
            "stream {first:?}{others} may lack keys, because the segments with their values of \
             that moment were deleted. Choose a later moment, or restore a backup that has them"
        ));
    }
}
