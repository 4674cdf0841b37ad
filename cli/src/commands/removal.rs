//! Counts and reports the records that a new or resumed limit, a trim or a deletion removes from
//! streams, in a directory or on servers. `cairnlog_kafka::removal` has the arithmetic, which the
//! previews of the server use too.

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};
use std::time::Instant;

use cairnlog_datadir::wall_clock::now_ms;
use cairnlog_kafka::operator::preview::EXPIRY_IS_PAUSED;
use cairnlog_kafka::removal::{COUNT_TIME_MAX, Count, Kept};
pub(super) use cairnlog_kafka::removal::{Removal, Stored, lowered};
use cairnlog_kafka::{Retention, keeps_last_values, partition_of_stream};
use cairnlog_replication::{StreamInfo, StreamReadOptions};
use serde_json::json;

use super::open;
use super::streams::{ReadEvent, ReadRange, Streams};
use crate::args::Format;
use crate::exit::Failure;
use crate::output::human::size;
use crate::output::{print_as, print_message};

/// The last line of a dry run.
pub(super) const NOTHING_CHANGED: &str =
    "nothing was changed: to apply this, run the command again without --dry-run";

/// The number of streams that [`Losses`] names.
const NAMED_STREAMS_MAX: usize = 10;

/// Counts the records that one change removes, by reading those that stay. All its counts share one
/// deadline.
pub(super) struct Counter<'a> {
    streams: &'a Streams<'a>,
    deadline: Instant,
}

impl<'a> Counter<'a> {
    pub(super) fn new(streams: &'a Streams<'a>) -> Counter<'a> {
        Counter { streams, deadline: Instant::now() + COUNT_TIME_MAX }
    }

    /// The records before an offset.
    pub(super) fn before(&self, info: &StreamInfo, first_offset: u64) -> Removal {
        self.count(info, Kept { first_offset, bytes_max: None })
    }

    /// The records that `new` would delete now. Only limits that are lower than the present ones
    /// count.
    pub(super) fn beyond(&self, info: &StreamInfo, new: Retention) -> Result<Removal, Failure> {
        let lowered = Stored::from(info).lowered_limits(new);
        let mut first_offset = info.sequences.start;
        if let Some(seconds) = lowered.seconds
            && info.kept_records() > 0
        {
            let time_ms = now_ms().saturating_sub(seconds.saturating_mul(1000));
            first_offset = first_appended_since(self.streams, info, time_ms)?;
        }
        Ok(self.count(info, Kept { first_offset, bytes_max: lowered.bytes }))
    }

    /// Tells the user if expiry is paused, so that an age limit does not delete these records yet.
    pub(super) fn note_pause(&self, removal: Removal) {
        // If the check fails, say nothing: the user then expects the deletion, the worse case.
        let is_paused = || match self.streams {
            Streams::Directory(path) => open::stream_reader(path).is_ok_and(|log| !log.expires()),
            Streams::Servers { runtime, client } => {
                runtime.block_on(client.streams_expire()).is_ok_and(|expires| !expires)
            }
        };
        if !removal.is_empty() && is_paused() {
            print_message(EXPIRY_IS_PAUSED);
        }
    }

    /// Counts the records that are not `kept`. A record that cannot be read must not prevent the
    /// change, so the count then stops early.
    fn count(&self, info: &StreamInfo, kept: Kept) -> Removal {
        let mut count = Count::new(Stored::from(info), kept);
        while let Some(window) = count.poll_window() {
            match self.read_lengths(&info.name, window) {
                Ok(Some(lengths)) => count.handle_lengths(&lengths),
                Ok(None) => break,
                Err(failure) => {
                    let reason = failure.message.unwrap_or_default();
                    print_message(format_args!("warning: cannot count all records: {reason}"));
                    break;
                }
            }
        }
        count.removal()
    }

    /// The length of each record at these offsets. `None` after the deadline.
    fn read_lengths(&self, name: &str, window: Range<u64>) -> Result<Option<Vec<usize>>, Failure> {
        let has_time = || Instant::now() < self.deadline;
        let range = ReadRange {
            from: Some(window.start),
            end: Some(window.end),
            is_stable: false,
            ..ReadRange::default()
        };
        let mut lengths = Vec::new();
        self.streams.read(name, range, |event| {
            if let ReadEvent::Record(record) = event {
                lengths.push(record.envelope.encoded().len() + record.data.len());
            }
            Ok(if has_time() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
        Ok(has_time().then_some(lengths))
    }
}

/// The offset of the first record that was appended at or after `time_ms`, or the stream's end.
/// Retention goes by that time, not by the timestamp that a client has set.
pub(super) fn first_appended_since(
    streams: &Streams<'_>,
    info: &StreamInfo,
    time_ms: u64,
) -> Result<u64, Failure> {
    match streams {
        Streams::Directory(directory) => {
            Ok(open::stream_reader(directory)?.sequence_at_time(&info.name, time_ms)?)
        }
        Streams::Servers { runtime, client } => runtime.block_on(async {
            let options = StreamReadOptions::default().with_since_ms(time_ms).with_count(1);
            let mut reader = client.read_stream(&info.name, options.with_stable(false)).await?;
            Ok(reader.next_record().await?.map_or(info.sequences.end, |record| record.sequence))
        }),
    }
}

/// The texts about a [`Removal`]. `subject` is the stream or topic, such as `the topic orders`.
pub(super) trait Report {
    fn describe(&self, subject: &str) -> String;

    /// Prints the result of a dry run.
    fn print_preview(&self, subject: &str, format: Format) -> Result<(), Failure>;
}

impl Report for Removal {
    fn describe(&self, subject: &str) -> String {
        let Removal { records, records_before, .. } = self;
        let about = if self.is_estimate { "about " } else { "" };
        let bound = match self.uncounted_records {
            0 => String::new(),
            _ => format!(", and at most {},", self.records_max()),
        };
        let bytes = match self.bytes {
            0 => String::new(),
            _ => format!(" (about {})", size(self.bytes)),
        };
        format!("{about}{records}{bound} of {records_before} records{bytes} from {subject}")
    }

    fn print_preview(&self, subject: &str, format: Format) -> Result<(), Failure> {
        let text = format!("would delete {} now\n{NOTHING_CHANGED}\n", self.describe(subject));
        let mut json = json!({
            "done": false,
            "records": self.records,
            "bytes": self.bytes,
            "records_before": self.records_before,
            "estimated": self.is_estimate,
        });
        if self.uncounted_records > 0 {
            json["records_max"] = self.records_max().into();
        }
        print_as(format, &text, &json)
    }
}

/// What a change removes from many streams.
#[derive(Default)]
pub(super) struct Losses {
    pub(super) total: Removal,
    /// The streams that lose the most records, in descending order.
    greatest: Vec<(String, Removal)>,
    /// The further streams that lose records.
    unnamed_count: usize,
}

impl Losses {
    pub(super) fn add(&mut self, stream: &str, removal: Removal) {
        self.total = [self.total, removal].into_iter().sum();
        if removal.is_empty() {
            return;
        }
        let rank = self.greatest.partition_point(|(_, other)| other.records >= removal.records);
        self.greatest.insert(rank, (stream.to_owned(), removal));
        if self.greatest.len() > NAMED_STREAMS_MAX {
            self.greatest.pop();
            self.unnamed_count += 1;
        }
    }

    /// One phrase for each of the streams that lose the most, and one for the others.
    pub(super) fn describe_greatest(&self) -> Vec<String> {
        let mut phrases = Vec::new();
        for (name, removal) in &self.greatest {
            phrases.push(removal.describe(&format!("the stream {name:?}")));
        }
        if self.unnamed_count > 0 {
            phrases.push(format!("records from {} more streams", self.unnamed_count));
        }
        phrases
    }
}

/// The streams that keep the last record of each key forever. Any limit for their log empties them.
#[derive(Default)]
pub(super) struct Compacted {
    /// Partition 0 of each compacted topic. Only that partition has the policy.
    topics: BTreeSet<String>,
    losses: Losses,
}

impl Compacted {
    /// Takes the streams in the order of their names. Returns whether this one is compacted.
    pub(super) fn add(&mut self, info: &StreamInfo) -> bool {
        if keeps_last_values(info) {
            self.topics.insert(info.name.clone());
        }
        let settings = &info.settings;
        let is_unlimited = settings.retain_seconds.is_none() && settings.retain_bytes.is_none();
        let has_policy = self.topics.contains(partition_of_stream(&info.name).0);
        let is_compacted = is_unlimited && (has_policy || info.options.keys.is_some());
        if is_compacted {
            self.losses.add(&info.name, Stored::from(info).all());
        }
        is_compacted
    }

    /// `None` if they have no records.
    pub(super) fn describe(&self) -> Option<String> {
        let streams = self.losses.describe_greatest().join(", ");
        (!streams.is_empty()).then(|| format!("compacted topics and streams: {streams}"))
    }
}

/// Tells the user what a trim or a deletion has removed.
pub(super) fn report_deletion(counted: Result<Removal, Failure>, subject: &str) {
    print_message(match counted {
        Ok(removal) => format!("deleted {}", removal.describe(subject)),
        Err(failure) => format!(
            "the records that were deleted from {subject} cannot be counted: {}",
            failure.message.unwrap_or_default()
        ),
    });
}

/// Tells the user what a new retention removes. The change has succeeded, so the command does not
/// fail if the count has.
pub(super) fn report_retention(counted: Result<Removal, Failure>, subject: &str) {
    print_message(match counted {
        Ok(removal) => format!("the new retention deletes {} now", removal.describe(subject)),
        Err(failure) => format!(
            "the retention of {subject} was changed, but the records that it deletes cannot be \
             counted: {}",
            failure.message.unwrap_or_default()
        ),
    });
}
