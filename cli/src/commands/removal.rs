//! Counts the records that a new or resumed limit, a trim or a deletion removes from streams and
//! partitions.
//!
//! The count needs only descriptions and searches by time. So a dry run sends no change, which a
//! server that does not know dry runs would execute.

use std::collections::BTreeSet;
use std::iter::Sum;
use std::ops::Range;

use cairnlog_kafka::operator::topics::PartitionDescription;
use cairnlog_kafka::{Retention, keeps_last_values, partition_of_stream};
use cairnlog_replication::events::now_ms;
use cairnlog_replication::{StreamInfo, StreamReadOptions};
use serde_json::json;

use super::open;
use super::streams::Streams;
use crate::args::Format;
use crate::exit::Failure;
use crate::output::human::size;
use crate::output::{print_as, print_message};

/// The last line of a dry run.
pub(super) const NOTHING_CHANGED: &str =
    "nothing was changed: to apply this, run the command again without --dry-run";

/// The number of streams that [`Losses`] names.
const NAMED_STREAMS_MAX: usize = 10;

/// A stream or a partition before the change.
pub(super) struct Stored<'a> {
    stream: &'a str,
    offsets: Range<u64>,
    /// Fewer than the offsets, if the stream has holes.
    records: u64,
    bytes: u64,
    retention: Retention,
}

impl<'a> From<&'a StreamInfo> for Stored<'a> {
    fn from(info: &'a StreamInfo) -> Stored<'a> {
        let settings = &info.settings;
        Stored {
            stream: &info.name,
            offsets: info.sequences.clone(),
            records: info.kept_records(),
            bytes: info.bytes,
            retention: Retention { seconds: settings.retain_seconds, bytes: settings.retain_bytes },
        }
    }
}

impl<'a> From<&'a PartitionDescription> for Stored<'a> {
    fn from(partition: &'a PartitionDescription) -> Stored<'a> {
        let offset_count = partition.next.saturating_sub(partition.first);
        Stored {
            stream: &partition.stream,
            offsets: partition.first..partition.next,
            records: offset_count.saturating_sub(partition.removed_records),
            bytes: partition.bytes,
            retention: Retention {
                seconds: partition.retain_seconds,
                bytes: partition.retain_bytes,
            },
        }
    }
}

impl Stored<'_> {
    pub(super) fn all(&self) -> Removal {
        self.before(self.offsets.end)
    }

    /// The records before an offset.
    pub(super) fn before(&self, offset: u64) -> Removal {
        let Range { start, end } = self.offsets;
        let offset_count = end.saturating_sub(start);
        let removed = offset.min(end).saturating_sub(start);
        Removal {
            records: share(self.records, removed, offset_count),
            bytes: share(self.bytes, removed, offset_count),
            records_before: self.records,
            is_estimate: self.records < offset_count && (1..offset_count).contains(&removed),
        }
    }

    /// Whether `new` has a limit that is lower than the present one.
    pub(super) fn is_shortened_by(&self, new: Retention) -> bool {
        lowered(self.retention.seconds, new.seconds).is_some()
            || lowered(self.retention.bytes, new.bytes).is_some()
    }

    /// The records that are beyond the lowered limits of `new` at this moment.
    pub(super) fn beyond(&self, new: Retention, streams: &Streams<'_>) -> Result<Removal, Failure> {
        let mut removal = self.before(self.offsets.start);
        if let Some(seconds) = lowered(self.retention.seconds, new.seconds)
            && self.records > 0
        {
            let time_ms = now_ms().saturating_sub(seconds.saturating_mul(1000));
            removal = self.before(self.first_appended_since(time_ms, streams)?);
        }
        if let Some(limit) = lowered(self.retention.bytes, new.bytes) {
            let bytes = self.bytes.saturating_sub(limit);
            let records = share(self.records, bytes, self.bytes);
            if records > removal.records {
                removal = Removal { records, bytes, is_estimate: true, ..removal };
            }
        }
        Ok(removal)
    }

    /// Retention goes by the time of the append, not by the timestamp that a client has set.
    pub(super) fn first_appended_since(
        &self,
        time_ms: u64,
        streams: &Streams<'_>,
    ) -> Result<u64, Failure> {
        match streams {
            Streams::Directory(directory) => {
                Ok(open::stream_reader(directory)?.sequence_at_time(self.stream, time_ms)?)
            }
            Streams::Servers { runtime, client } => runtime.block_on(async {
                let options = StreamReadOptions::default().with_since_ms(time_ms).with_count(1);
                let first = client.read_stream(self.stream, options).await?.next_record().await?;
                Ok(first.map_or(self.offsets.end, |record| record.sequence))
            }),
        }
    }
}

/// The new limit, if it is lower than the present one.
pub(super) fn lowered(present: Option<u64>, new: Option<u64>) -> Option<u64> {
    new.filter(|new| present.is_none_or(|present| *new < present))
}

/// `amount` times `part / whole`, rounded up. `part` is at most `whole`.
fn share(amount: u64, part: u64, whole: u64) -> u64 {
    let share = (u128::from(amount) * u128::from(part)).div_ceil(u128::from(whole.max(1)));
    u64::try_from(share).unwrap_or(amount)
}

/// What a change removes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Removal {
    records: u64,
    /// Assumes that all records of a stream have the same size.
    bytes: u64,
    records_before: u64,
    /// Whether `records` is an estimate too.
    is_estimate: bool,
}

impl Sum for Removal {
    fn sum<I: Iterator<Item = Removal>>(removals: I) -> Removal {
        removals.fold(Removal::default(), |sum, removal| Removal {
            records: sum.records.saturating_add(removal.records),
            bytes: sum.bytes.saturating_add(removal.bytes),
            records_before: sum.records_before.saturating_add(removal.records_before),
            is_estimate: sum.is_estimate || removal.is_estimate,
        })
    }
}

impl Removal {
    /// The records of a log before an LSN. A log deletes only whole segments, so it may keep some.
    pub(super) fn of_log(lsns: Range<u64>, end: u64) -> Removal {
        let records = end.min(lsns.end).saturating_sub(lsns.start);
        let records_before = lsns.end.saturating_sub(lsns.start);
        Removal { records, bytes: 0, records_before, is_estimate: false }.estimated()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.records == 0
    }

    pub(super) fn estimated(self) -> Removal {
        Removal { is_estimate: self.records > 0, ..self }
    }

    /// For the records beyond a new retention: says if those past an age limit have to wait.
    pub(super) fn note_pause(self, streams: &Streams<'_>) -> Removal {
        // If the look fails, the count stands, which is the worse case.
        let is_paused = || match streams {
            Streams::Directory(path) => open::stream_reader(path).is_ok_and(|log| !log.expires()),
            Streams::Servers { runtime, client } => {
                runtime.block_on(client.streams_expire()).is_ok_and(|expires| !expires)
            }
        };
        if !self.is_empty() && is_paused() {
            print_message(
                "expiry is paused: a limit by age deletes its records only after `cairnlog stream \
                 resume-expiry`",
            );
        }
        self
    }

    /// `subject` is the stream or topic, such as `the topic orders`.
    pub(super) fn describe(&self, subject: &str) -> String {
        let Removal { records, records_before, .. } = self;
        let about = if self.is_estimate { "about " } else { "" };
        let bytes = match self.bytes {
            0 => String::new(),
            _ => format!(" (about {})", size(self.bytes)),
        };
        format!("{about}{records} of {records_before} records{bytes} from {subject}")
    }

    /// Prints the result of a dry run.
    pub(super) fn print_preview(&self, subject: &str, format: Format) -> Result<(), Failure> {
        let text = format!("would delete {} now\n{NOTHING_CHANGED}\n", self.describe(subject));
        let json = json!({
            "done": false,
            "records": self.records,
            "bytes": self.bytes,
            "records_before": self.records_before,
            "estimated": self.is_estimate,
        });
        print_as(format, &text, &json)
    }

    /// Tells the user what a trim or a deletion has removed.
    pub(super) fn report_deleted(&self, subject: &str) {
        print_message(format_args!("deleted {}", self.describe(subject)));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_count_among_holes_is_an_estimate() {
        let retention = Retention { seconds: None, bytes: None };
        let stored = Stored { stream: "a", offsets: 100..200, records: 50, bytes: 500, retention };
        let text = |offset| stored.before(offset).describe("a");
        assert_eq!(text(7), "0 of 50 records from a");
        assert_eq!(text(120), "about 10 of 50 records (about 100 B) from a");
        assert_eq!(text(u64::MAX), "50 of 50 records (about 500 B) from a");
    }
}
