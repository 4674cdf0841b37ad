//! Reports what a `stream` command removes: in a dry run, and after the change.

use cairnlog_kafka::Retention;
use cairnlog_replication::{StreamInfo, StreamSettings};
use serde_json::json;

use super::check_json;
use crate::args::{Format, StreamCommand, StreamSettingArgs};
use crate::commands::removal::{
    Counter, NOTHING_CHANGED, Removal, Report, Stored, report_deletion, report_retention,
};
use crate::commands::streams::Streams;
use crate::exit::Failure;
use crate::output::human::{seconds, time};
use crate::output::{print_as, print_message};

/// Prints what the command would remove from the stream `name`.
pub(super) fn dry_run(
    streams: &Streams<'_>,
    command: &StreamCommand,
    name: &str,
    format: Format,
) -> Result<(), Failure> {
    let info = streams.info(name)?;
    match command {
        StreamCommand::Set { settings, .. } => check_settings(streams, &info, settings)?,
        StreamCommand::Trim { before, .. } if *before > info.sequences.end => {
            let end = info.sequences.end;
            return Err(Failure::no(format!(
                "cannot trim before offset {before}: the stream {name:?} ends at offset {end}"
            )));
        }
        StreamCommand::Trim { before, .. } => warn_of_abort(&info, *before, "would be"),
        _ => {}
    }
    count(streams, command, &info)?.print_preview(&subject(&info), format)
}

/// What the command removes from the stream, before it is executed.
fn count(
    streams: &Streams<'_>,
    command: &StreamCommand,
    info: &StreamInfo,
) -> Result<Removal, Failure> {
    let counter = Counter::new(streams);
    Ok(match command {
        StreamCommand::Set { settings, .. } => {
            let removal = counter.beyond(info, retention_after(info, settings))?;
            counter.note_pause(removal);
            removal
        }
        StreamCommand::Trim { before, .. } => counter.before(info, *before),
        _ => Stored::from(info).all(),
    })
}

/// Prints what `stream remove-consumer` would delete.
pub(super) fn print_offset(consumer: &str, offset: u64, format: Format) -> Result<(), Failure> {
    let text =
        format!("would delete offset {offset} of the consumer {consumer:?}\n{NOTHING_CHANGED}\n");
    print_as(format, &text, &json!({"done": false, "next": offset}))
}

/// Fails as the change would, and warns of the settings that delete records only later.
fn check_settings(
    streams: &Streams<'_>,
    info: &StreamInfo,
    given: &StreamSettingArgs,
) -> Result<(), Failure> {
    let before = &info.settings;
    let after = given.applied_to(before.clone());
    after.check()?;
    if after.is_json() && !before.is_json() {
        check_json(streams, info)?;
    }
    let keys = given.applied_to_keys(info.options.keys)?;
    if keys.is_some() && keys != info.options.keys {
        print_message("warning: the records that compaction by key would delete are not counted");
    }
    warn_of_expiry(before, &after, "would");
    Ok(())
}

/// Warns if the new settings make the whole stream expire. The caller words `verb` for a dry run or
/// for a real change.
fn warn_of_expiry(before: &StreamSettings, after: &StreamSettings, verb: &str) {
    if let Some(idle_seconds) = after.expire_idle_seconds
        && after.expire_idle_seconds != before.expire_idle_seconds
    {
        let idle = seconds(idle_seconds);
        print_message(format_args!(
            "warning: the whole stream {verb} be deleted once it has been idle for {idle}"
        ));
    }
    if let Some(time_ms) = after.expire_at_ms
        && after.expire_at_ms != before.expire_at_ms
    {
        let moment = time(time_ms);
        print_message(format_args!("warning: the whole stream {verb} be deleted at {moment}"));
    }
}

/// Warns if a trim before the offset `before` aborts an open Kafka transaction. The caller words
/// `verb` for a dry run or for a real change.
fn warn_of_abort(info: &StreamInfo, before: u64, verb: &str) {
    if let Some(offset) = info.stable_sequence.filter(|offset| *offset < before) {
        print_message(format_args!(
            "warning: the Kafka transaction that is open from offset {offset} {verb} aborted, \
             because it loses records"
        ));
    }
}

/// A stream before a command that may remove records. Afterwards, they cannot be counted.
pub(super) struct Before {
    info: StreamInfo,
    counted: Result<Removal, Failure>,
}

/// Counts what `set`, `trim` or `delete` is about to remove, for `report`. `None` for other
/// commands.
pub(super) fn look_before(
    streams: &Streams<'_>,
    command: &StreamCommand,
) -> Result<Option<Before>, Failure> {
    let info = match command {
        StreamCommand::Set { stream, .. } => Some(streams.info(&stream.name)?),
        // These may succeed for a stream that cannot be described.
        StreamCommand::Trim { stream, .. } | StreamCommand::Delete { stream, .. } => {
            streams.info(&stream.name).ok()
        }
        _ => None,
    };
    Ok(info.map(|info| Before { counted: count(streams, command, &info), info }))
}

/// Tells the user what the command has removed.
pub(super) fn report(command: &StreamCommand, before: Before) {
    let info = &before.info;
    match command {
        StreamCommand::Set { settings, .. } => {
            warn_of_expiry(&info.settings, &settings.applied_to(info.settings.clone()), "will");
            if info.options.keys.is_none()
                && info.kept_records() > 0
                && matches!(settings.applied_to_keys(None), Ok(Some(_)))
            {
                print_message(
                    "compaction by key will also delete the stored records that are superseded",
                );
            }
            if Stored::from(info).is_shortened_by(retention_after(info, settings)) {
                report_retention(before.counted, &subject(info));
            }
        }
        StreamCommand::Trim { before: offset, .. } => {
            report_deletion(before.counted, &subject(info));
            warn_of_abort(info, *offset, "is");
        }
        _ => report_deletion(before.counted, &subject(info)),
    }
}

fn retention_after(info: &StreamInfo, given: &StreamSettingArgs) -> Retention {
    let settings = given.applied_to(info.settings.clone());
    Retention { seconds: settings.retain_seconds, bytes: settings.retain_bytes }
}

fn subject(info: &StreamInfo) -> String {
    format!("the stream {:?}", info.name)
}
