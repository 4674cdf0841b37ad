//! Finds the streams that `--stream` or `--topic` select in a restored log.
//!
//! Bounds: memory for the descriptions of the selected streams.

use cairnlog_engine::streams::{RESERVED_PREFIX, StreamReader};
use cairnlog_kafka::{RESTORING_TYPE, Topic, partition_of_stream, topic_of_stream, topic_stream};
use cairnlog_replication::{StreamError, StreamInfo};

use super::scratch::{Found, Scratch, find};
use super::strays::Strays;
use crate::args::RestoreArgs;
use crate::commands::backup::local_time;
use crate::commands::streams::PAGE_STREAMS;
use crate::exit::Failure;
use crate::output::print_message;

/// The shared ending of the error messages about a deleted stream.
const DELETED_ADVICE: &str =
    "before the restore point: to recover it, restore again with an earlier --to-time";

/// What the flags ask for.
pub(super) struct Wanted {
    /// A stream, a prefix, or the stream of a topic's partition 0.
    name: String,
    /// Replaces `name` in the names of the copies.
    new_name: String,
    topic: Option<String>,
    strays: Strays,
}

/// A stream of the restored log.
pub(super) struct Selected<'a> {
    pub(super) reader: &'a StreamReader,
    pub(super) info: StreamInfo,
    pub(super) new_name: String,
}

impl Wanted {
    pub(super) fn of(args: &RestoreArgs) -> Result<Wanted, Failure> {
        let Some(topic) = &args.topic else {
            let name = args.stream.clone().unwrap_or_default();
            let new_name = args.new_prefix.clone().unwrap_or_else(|| name.clone());
            return Ok(Wanted { name, new_name, topic: None, strays: Strays::default() });
        };
        Ok(Wanted {
            name: topic_stream(topic)?,
            new_name: topic_stream(args.new_prefix.as_ref().unwrap_or(topic))?,
            topic: Some(topic.clone()),
            strays: Strays::default(),
        })
    }

    fn subject(&self) -> String {
        match &self.topic {
            Some(topic) => format!("the topic {topic:?}"),
            None => format!("the stream {:?}", self.name),
        }
    }

    /// Goes back to the point before the deletion, unless the user has chosen a point. Skips later
    /// streams of the same name that are empty (auto-created by clients) or unfinished restores.
    pub(super) fn go_before_deletion(
        &mut self,
        args: &RestoreArgs,
        scratch: &mut Scratch,
    ) -> Result<(), Failure> {
        if args.has_target() {
            return Ok(());
        }
        let deletions = scratch
            .deletions(&|name| name == self.name || partition_of_stream(name).0 == self.name)?;
        let mut point = None;
        for deletion in deletions.get(&self.name).into_iter().flatten().rev() {
            let time = local_time(deletion.time_ms).unwrap_or_default();
            let deleted = format!("{} was deleted at {time}", self.subject());
            if self.is_in_use(&scratch.readers()?) {
                if point.is_some() {
                    break;
                }
                print_message(format_args!(
                    "{deleted}, and its name was used again: restoring the later records. For \
                     the earlier ones, use --to-time"
                ));
                break;
            }
            print_message(format_args!("{deleted}: restoring the records before that"));
            *scratch = Scratch::before(args, *deletion, &[])?;
            point = Some(*deletion);
        }
        if point.is_none() && find(&scratch.readers()?, &self.name).is_some() {
            print_message(format_args!(
                "warning: {} still exists at the end of the backup, so the copy lacks any later \
                 records and changes. `cairnlog backup list` shows the age of the backup",
                self.subject()
            ));
        }
        if self.topic.is_some() {
            self.strays = Strays::restore(args, scratch, &self.name, point, &deletions)?;
        }
        Ok(())
    }

    fn is_in_use(&self, readers: &[StreamReader]) -> bool {
        let Some((_, first)) = find(readers, &self.name) else { return self.is_prefix(readers) };
        let had_records =
            |name: &String| find(readers, name).is_some_and(|(_, info)| info.sequences.end > 0);
        !first.settings.has_type(RESTORING_TYPE)
            && Topic::of(&first).streams().iter().any(had_records)
    }

    /// Whether `--stream` is a prefix of existing streams.
    fn is_prefix(&self, readers: &[StreamReader]) -> bool {
        let prefix = format!("{}/", self.name.trim_end_matches('/'));
        let is_empty =
            |reader: &StreamReader| reader.list(&prefix, None, 1).is_ok_and(|page| page.is_empty());
        self.topic.is_none() && !readers.iter().all(is_empty)
    }

    /// The partitions of the topic, or the stream, or else all streams with that prefix.
    pub(super) fn select<'a>(
        &'a self,
        scratch: &Scratch,
        readers: &'a [StreamReader],
    ) -> Result<Vec<Selected<'a>>, Failure> {
        let mut found = match find(readers, &self.name) {
            Some((_, first)) if self.topic.is_some() => {
                partitions_of(readers, &self.strays, &first)?
            }
            Some(stream) => vec![stream],
            None => {
                self.check_not_deleted(scratch, readers)?;
                if self.topic.is_some() { Vec::new() } else { list(readers, &self.name)? }
            }
        };
        // These streams hold the state of the servers that wrote the backup.
        found.retain(|(_, info)| !info.name.starts_with(RESERVED_PREFIX));
        let selected = found.into_iter().map(|(reader, info)| {
            let new_name = format!("{}{}", self.new_name, &info.name[self.name.len()..]);
            Selected { reader, info, new_name }
        });
        Ok(selected.collect())
    }

    fn check_not_deleted(
        &self,
        scratch: &Scratch,
        readers: &[StreamReader],
    ) -> Result<(), Failure> {
        use StreamError::{Deleted, Expired, LeftToBranches};

        if self.is_prefix(readers) {
            return Ok(());
        }
        // `LeftToBranches` means that the stream was deleted, but branches still share its records.
        let is_recently_deleted = readers.iter().any(|reader| {
            matches!(reader.info(&self.name), Err(Deleted(_) | Expired(_) | LeftToBranches(_)))
        });
        let deletion = scratch.deletions(&|name| name == self.name)?.into_values().flatten().max();
        if deletion.is_none() && !is_recently_deleted {
            return Ok(());
        }
        let time = deletion.and_then(|deletion| local_time(deletion.time_ms));
        let when = time.map(|time| format!("at {time}, ")).unwrap_or_default();
        Err(Failure::no(format!("{} was deleted {when}{DELETED_ADVICE}", self.subject())))
    }

    /// The failure for an empty selection.
    pub(super) fn not_found(&self, readers: &[StreamReader]) -> Failure {
        let name = &self.name;
        let perhaps = format!("Perhaps it was deleted {DELETED_ADVICE}");
        if let Some(topic) = &self.topic {
            return Failure::no(format!("the backup has no topic {topic:?}. {perhaps}"));
        }
        let advice = match topic_stream(name) {
            Ok(stream) if find(readers, &stream).is_some() => {
                format!("It has a topic of that name: use --topic {name}")
            }
            Ok(stream) if stream != *name => format!("For a topic, use --topic. {perhaps}"),
            _ => perhaps,
        };
        Failure::no(format!("the backup has no stream whose name begins with {name:?}. {advice}"))
    }

    /// Warns if `--stream` has named one of several partitions.
    pub(super) fn print_other_partitions(&self, readers: &[StreamReader]) {
        let (first, partition) = partition_of_stream(&self.name);
        let count = find(readers, first).map_or(0, |(_, info)| Topic::of(&info).partitions);
        if self.topic.is_none()
            && count > 1
            && let Some(topic) = topic_of_stream(first)
        {
            print_message(format_args!(
                "warning: only partition {partition} of the topic {topic:?} was copied. For all \
                 {count} partitions, use `cairnlog restore --topic {topic}`"
            ));
        }
    }
}

fn partitions_of<'a>(
    readers: &'a [StreamReader],
    strays: &'a Strays,
    first: &StreamInfo,
) -> Result<Vec<Found<'a>>, Failure> {
    let mut partitions = Vec::new();
    for name in Topic::of(first).streams() {
        let Some(found) = strays.find(&name).or_else(|| find(readers, &name)) else {
            return Err(Failure::no(format!(
                "the partition {name:?} was deleted {DELETED_ADVICE}"
            )));
        };
        partitions.push(found);
    }
    Ok(partitions)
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
