//! `stream`: create, list, change and delete streams.

mod list;

use std::path::{Path, PathBuf};

use cairnlog_engine::streams::StreamReader;
use cairnlog_replication::backup::directories;
use cairnlog_replication::{ConsumerInfo, StreamAppend, StreamInfo, StreamSettings};
use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::json;

use super::place::{Part, Streams, of_all_logs};
use super::server_logs::{LeftOut, note_left_out, place_of_stream};
use super::status::left_out;
use super::{connecting, facts};
use crate::args::{Format, Place, StreamCommand, StreamSettingArgs};
use crate::exit::Failure;
use crate::health::name_logs;
use crate::output::{print, print_message, without_controls};

/// Consumers that are named if one is unknown.
const NAMED_MAX: usize = 100;

pub(crate) fn run(command: &StreamCommand) -> Result<(), Failure> {
    let (target, stream) = command.place();
    match (command, &target.place) {
        (StreamCommand::List { prefix, .. }, Place::Servers(cluster)) => {
            let print = |page: &[StreamInfo]| print_each(page, target.format, list_line);
            connecting::run_apart(list::list(cluster, prefix, print))
        }
        (StreamCommand::ResumeExpiry(_), place) if target.log.0.is_none() => {
            run_in_all_logs(command, place)
        }
        (_, place) => match stream {
            Some(name) => run_at(command, &place_of_stream(place, target.log, name)),
            None => {
                run_at(command, place)?;
                match place {
                    _ if target.log.0.is_some() => {}
                    Place::Directory(directory) => note_left_out(directory, LeftOut::UseLogFlag),
                    Place::Servers(cluster) => left_out::note(cluster),
                }
                Ok(())
            }
        },
    }
}

/// A log that fails does not keep the command from the others.
fn run_in_all_logs(command: &StreamCommand, place: &Place) -> Result<(), Failure> {
    let places = of_all_logs(place)?;
    if let [(_, only)] = &places[..] {
        return run_at(command, only);
    }
    let mut failed = Vec::new();
    for (log, place) in &places {
        if let Err(failure) = run_at(command, place) {
            print_message(format_args!("log {log}: {}", failure.message.unwrap_or_default()));
            failed.push(*log);
        }
    }
    if failed.is_empty() {
        return Ok(());
    }
    Err(format!("not done in {}: run the command again later", name_logs(&failed)).into())
}

fn run_at(command: &StreamCommand, place: &Place) -> Result<(), Failure> {
    use StreamCommand::{Info, List, LogConsumers};
    let (target, stream) = command.place();
    let appends = !matches!(command, Info(_) | List { .. } | LogConsumers(_));
    let work = |streams: &Streams<'_>| {
        carry_out(streams, command, stream, target.format)?;
        if let (StreamCommand::Create { .. } | StreamCommand::Set { .. }, Some(name)) =
            (command, stream)
        {
            let overruled = streams.info(name)?.overruled;
            overruled.iter().for_each(print_message);
        }
        let shown = stream.filter(|_| match command {
            Info(_) => true,
            StreamCommand::Delete(_) => false,
            _ => target.format == Format::Json,
        });
        shown.map_or(Ok(()), |name| facts::print(&json!(streams.info(name)?), target.format))?;
        if let StreamCommand::Trim { stream, .. } = command {
            let info = streams.info(&stream.name)?;
            info.consumers.iter().for_each(|consumer| note_missing(&info, &consumer.name));
        }
        Ok(())
    };
    Streams::with(place, appends, work)
}

fn list_line(info: &StreamInfo) -> String {
    let closed = if info.is_closed { " closed" } else { "" };
    let StreamInfo { name, sequences, bytes, .. } = info;
    format!("{name} {}..{} {bytes}{closed}", sequences.start, sequences.end)
}

/// Carries out a command on a stream, or on the log if there is no name.
fn carry_out(
    streams: &Streams<'_>,
    command: &StreamCommand,
    name: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    let to = name.map_or_else(StreamAppend::to_log, StreamAppend::to);
    match command {
        StreamCommand::Info(_) => Ok(()),
        StreamCommand::List { prefix, .. } => {
            streams.list(prefix, |page| print_each(page, format, list_line))
        }
        StreamCommand::LogConsumers(_) => {
            let text = |one: &ConsumerInfo| format!("{} {} {}", one.name, one.next, one.lag);
            print_each(&streams.consumers(None)?, format, text)
        }
        StreamCommand::Create { settings, .. } => {
            streams.append(to.creating_new(settings.over(StreamSettings::default())))
        }
        StreamCommand::Set { stream, settings } => {
            set(streams, to, &streams.info(&stream.name)?, settings)
        }
        StreamCommand::Close(_) => streams.append(to.closing()),
        StreamCommand::Trim { before, .. } => streams.append(to.trimming(*before)),
        StreamCommand::Delete(_) => streams.append(to.deleting()),
        StreamCommand::Commit { consumer, next, forward, .. }
        | StreamCommand::CommitLog { consumer, next, forward, .. } => {
            let known = streams.consumers(name)?;
            let commit = if *forward { StreamAppend::advancing } else { StreamAppend::committing };
            streams.append(commit(to, consumer, *next))?;
            note_unknown(&known, consumer, "is new here");
            let before = known.iter().find(|known| known.name == *consumer);
            if let Some(before) = before.map(|known| known.next).filter(|before| next < before) {
                print_message(format_args!(
                    "consumer {consumer:?} goes back from {before} to {next}"
                ));
            }
            Ok(())
        }
        StreamCommand::RemoveConsumer { consumer, .. } => {
            note_unknown(&streams.consumers(name)?, consumer, "has no position here");
            streams.append(to.removing_consumer(consumer))
        }
        StreamCommand::ResumeExpiry(_) => streams.append(to.resuming_expiry()),
        StreamCommand::AcceptLoss(_) => streams.append(to.accepting_loss()),
    }
}

/// Changes the settings that are given.
fn set<'a>(
    streams: &Streams<'_>,
    to: StreamAppend<'a>,
    info: &'a StreamInfo,
    given: &StreamSettingArgs,
) -> Result<(), Failure> {
    let before = &info.settings;
    let settings = given.over(info.settings.clone());
    // Nothing may have changed meanwhile that would not fit.
    let old_type = before.content_type.as_deref().unwrap_or("application/octet-stream");
    let mut set = to.of_type(old_type);
    if settings.is_json() && !before.is_json() {
        check_json(streams, info)?;
        if !info.is_closed {
            set = set.expecting(info.sequences.end);
        }
    }
    streams.append(set.setting(settings))
}

/// Checks that the records of a stream are JSON.
fn check_json(streams: &Streams<'_>, info: &StreamInfo) -> Result<(), Failure> {
    streams.read(&info.name, Part::default(), |record| {
        let Some(record) = record else { return Ok(true) };
        let checked = serde_json::from_slice::<IgnoredAny>(record.data);
        checked.map(|_| true).map_err(|error| {
            let number = record.sequence.unwrap_or_default();
            Failure::no(format!("the content type does not fit record {number}: {error}"))
        })
    })
}

/// Says that a consumer is unknown, and which ones there are.
pub(super) fn note_unknown(known: &[ConsumerInfo], consumer: &str, what: &str) {
    if known.iter().any(|known| known.name == consumer) {
        return;
    }
    let names = known.iter().take(NAMED_MAX).map(|known| format!("{:?}", known.name));
    let names = names.reduce(|all, name| format!("{all}, {name}"));
    let names = names.as_deref().unwrap_or("none");
    print_message(format_args!("consumer {consumer:?} {what}; others: {names}"));
}

/// Says which records a consumer has missed.
pub(super) fn note_missing(info: &StreamInfo, consumer: &str) {
    if let Some(missing) = info.missing_of(consumer) {
        let first = missing.start;
        let last = missing.end - 1;
        print_message(format_args!(
            "{} records were removed before consumer {consumer:?} had processed them: {first} to {last}",
            missing.end - first
        ));
    }
}

/// After a restore or a rollback, nothing expires by itself. Says so if the settings of streams let
/// one expect it.
pub(super) fn print_paused_expiry(directory: &Path) {
    // Streams that cannot be read are reported when they are used.
    let some_expire = |(_, path): &(_, PathBuf)| StreamReader::some_expire(path).unwrap_or(false);
    if directories(directory).iter().any(some_expire) {
        print_message(
            "no stream and no record of a stream expires until you run `cairnlog stream resume-expiry` on this log",
        );
    }
}

/// Prints one line for each.
fn print_each<T: Serialize>(
    all: &[T],
    format: Format,
    text: impl Fn(&T) -> String,
) -> Result<(), Failure> {
    let line = |one: &T| match format {
        Format::Json => format!("{}\n", json!(one)),
        Format::Text => without_controls(&text(one)) + "\n",
    };
    print(&all.iter().map(line).collect::<String>())
}
