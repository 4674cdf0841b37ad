//! What `--stream` or `--topic` ask for, and the streams that are selected for a copy.

use cairnlog_engine::streams::server::{AbsentRecords, UnseenCause};
use cairnlog_kafka::{Topic, partition_of_stream, topic_of_stream, topic_stream};
use cairnlog_replication::StreamInfo;

use crate::args::RestoreArgs;
use crate::exit::Failure;

/// The shared ending of the error messages about a deleted stream.
pub(super) const DELETED_ADVICE: &str =
    "before the restore point: to recover it, restore again with an earlier --to-time";

/// The usual explanation for a name that the restore point does not have.
pub(super) fn perhaps_deleted() -> String {
    format!("Perhaps it was deleted {DELETED_ADVICE}")
}

/// What the flags ask for.
pub(super) struct Wanted {
    /// A stream, a prefix, or the stream of a topic's partition 0.
    pub(super) name: String,
    /// Replaces `name` in the names of the copies.
    new_name: String,
    pub(super) topic: Option<String>,
    pub(super) keeps_offsets: bool,
}

/// A stream that is copied.
pub(super) struct Selected {
    /// Its place in the selection, and in the spool.
    pub(super) index: usize,
    /// The original. Records that the copy lacks count as removed.
    pub(super) info: StreamInfo,
    pub(super) new_name: String,
    /// Whether the copy lacks the original's newest record.
    pub(super) lacks_newest: bool,
}

impl Wanted {
    pub(super) fn of(args: &RestoreArgs) -> Result<Wanted, Failure> {
        let keeps_offsets = args.keeps_offsets();
        let Some(topic) = &args.topic else {
            let name = args.stream.clone().unwrap_or_default();
            let new_name = args.new_prefix.clone().unwrap_or_else(|| name.clone());
            return Ok(Wanted { name, new_name, topic: None, keeps_offsets });
        };
        Ok(Wanted {
            name: topic_stream(topic)?,
            new_name: topic_stream(args.new_prefix.as_ref().unwrap_or(topic))?,
            topic: Some(topic.clone()),
            keeps_offsets,
        })
    }

    pub(super) fn subject(&self) -> String {
        match &self.topic {
            Some(topic) => format!("the topic {topic:?}"),
            None => format!("the stream {:?}", self.name),
        }
    }

    /// `NAME` if the user has named a later partition, `NAME~N`. Otherwise the wanted name.
    pub(super) fn first_partition(&self) -> &str {
        partition_of_stream(&self.name).0
    }

    /// The prefix of the streams below the name.
    pub(super) fn folder(&self) -> String {
        format!("{}/", self.name.trim_end_matches('/'))
    }

    /// Selects a stream whose name begins with the wanted one, and derives the name of its copy.
    pub(super) fn select(&self, index: usize, info: StreamInfo) -> Selected {
        let new_name = format!("{}{}", self.new_name, &info.name[self.name.len()..]);
        Selected { index, info, new_name, lacks_newest: false }
    }

    /// The failure for an empty selection. `perhaps` is a sentence with the likely cause.
    pub(super) fn not_found(&self, perhaps: String, has_stream: &dyn Fn(&str) -> bool) -> Failure {
        let name = &self.name;
        if let Some(topic) = &self.topic {
            return Failure::no(format!("the backup has no topic {topic:?}. {perhaps}"));
        }
        let advice = match topic_stream(name) {
            Ok(stream) if has_stream(&stream) => {
                format!("It has a topic of that name: use --topic {name}")
            }
            Ok(stream) if stream != *name => format!("For a topic, use --topic. {perhaps}"),
            _ => perhaps,
        };
        Failure::no(format!("the backup has no stream whose name begins with {name:?}. {advice}"))
    }

    /// A warning if `--stream` has named one of several partitions. `first` is partition 0.
    pub(super) fn other_partitions(&self, first: Option<&StreamInfo>) -> Option<String> {
        let (first_name, partition) = partition_of_stream(&self.name);
        let count = Topic::of(first?).partitions;
        let topic = topic_of_stream(first_name).filter(|_| self.topic.is_none() && count > 1)?;
        Some(format!(
            "only partition {partition} of the topic {topic:?} was copied. For all {count} \
             partitions, use `cairnlog restore --topic {topic}`"
        ))
    }
}

impl Selected {
    /// Turns the records that the backup lacks into holes. If the log had dropped the oldest
    /// records, the copy begins after them, as the original did.
    pub(super) fn leave_out(&mut self, absent: &[AbsentRecords]) {
        let mut kept_records = self.info.kept_records();
        let sequences = &mut self.info.sequences;
        for AbsentRecords { sequences: lacking, count, cause, is_at_start } in absent {
            kept_records = kept_records.saturating_sub(*count);
            if *is_at_start && matches!(cause, UnseenCause::Dropped | UnseenCause::Gap) {
                sequences.start = lacking.end;
            } else {
                self.lacks_newest |= lacking.end == sequences.end;
            }
        }
        self.info.removed_records = (sequences.end - sequences.start).saturating_sub(kept_records);
    }
}
