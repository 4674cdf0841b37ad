//! Measures what fills the directory of a log. Unlike the summary, this is done on request, and so
//! includes the latest deletion.
//!
//! A record is live while its stream has it, and dead once it is deleted, trimmed or expired.
//!
//! Bounds: up to three scans of the table, which release its lock at intervals, and one listing of
//! the directory.

use std::ops::ControlFlow;

use serde::{Deserialize, Serialize};

use super::ReplicaStreams;
use super::stored_bytes::count_in_snapshot;
use super::summary::Holder;
use crate::directory::file_names::{Name, classify};
use crate::disk::{Disk, EntryKind};
use crate::error::IoFailure;
use crate::log::shared::LogShared;
use crate::streams::compaction::CompactionWait;
use crate::streams::error::StreamError;
use crate::streams::shared::Streams;
use crate::streams::table::StreamTable;
use crate::{Log, Lsn};

/// What fills the directory of one log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogUsage {
    /// The length of all files.
    pub file_bytes: u64,
    /// The part of it in forks and replaced files, which only an operator deletes.
    pub copy_bytes: u64,
    /// The free space of the file system, if it is known.
    pub free_bytes: Option<u64>,
    /// The size of the file system, if it is known.
    pub total_bytes: Option<u64>,
    /// The part of the free space that new segments may use. Only the log's writer knows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub headroom_bytes: Option<u64>,
    /// The length of the live records of streams on this disk, before compression.
    pub living_bytes: u64,
    /// The same for those that only the backup has. `None` unless the log is tiered. The split
    /// between the two is an estimate, which spreads each stream evenly over its LSNs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cold_bytes: Option<u64>,
    /// The length of the dead records that are still stored, before compression.
    pub dead_bytes: u64,
    /// What keeps the dead records.
    pub hold: Option<Hold>,
}

/// The length of the segment files of a tiered log, on each side of its archived end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ArchivedBytes {
    /// The sealed segments that the backup has been shown to have.
    pub archived_bytes: u64,
    /// The other sealed segments.
    pub waiting_bytes: u64,
}

impl ArchivedBytes {
    /// Adds up the segments. Does not wait for the disk.
    #[must_use]
    pub fn of(log: &Log) -> ArchivedBytes {
        let archived_lsn = log.archived().end_lsn;
        let mut total = ArchivedBytes::default();
        for segment in log.shared().reads.segments().all() {
            if !segment.is_sealed() {
                continue;
            }
            if segment.header.base_lsn < archived_lsn {
                total.archived_bytes += segment.file_bytes();
            } else {
                total.waiting_bytes += segment.file_bytes();
            }
        }
        total
    }
}

/// What keeps dead records on the disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// A stable name: `stream`, `plain_record`, `remainder`, or a [`CompactionWait::name`].
    pub kind: String,
    /// The name of the stream or consumer.
    pub name: Option<String>,
    /// The reason, for operators.
    pub text: String,
}

impl Hold {
    fn new(kind: &str, text: &str) -> Hold {
        Hold { kind: kind.to_owned(), name: None, text: text.to_owned() }
    }

    fn of_holder(holder: Holder) -> Hold {
        let named = |kind: &str, name: String, reason: &str| {
            let text = format!("{kind} {name} {reason}");
            Hold { kind: kind.to_owned(), name: Some(name), text }
        };
        match holder {
            Holder::Stream(name) | Holder::LastUse(name) => {
                named("stream", name, "needs the oldest segment, and so keeps all newer ones")
            }
            Holder::LogConsumer(name) => named(
                "consumer",
                name,
                "of the whole log has not read them: let it catch up, or remove it",
            ),
            Holder::PlainRecord(_) => Hold::new(
                "plain_record",
                "a record without a stream needs the oldest segment, and so keeps all newer ones",
            ),
        }
    }

    /// The arguments of the `cairnlog` command that frees the records, without the log's location.
    /// `None` if no command does.
    #[must_use]
    pub fn remedy(&self) -> Option<Vec<&str>> {
        match self.kind.as_str() {
            "stream" | "plain_record" | "undo_window" | "replica" => Some(vec!["compact"]),
            "consumer" => {
                Some(vec!["stream", "remove-consumer", "--consumer", self.name.as_deref()?])
            }
            _ => None,
        }
    }

    /// Removes the names of streams and consumers.
    pub fn redact(&mut self) {
        if self.name.take().is_some() {
            self.text = format!("a {} still needs an old segment", self.kind);
        } else if self.kind == "failure" {
            // An error may name a stream.
            "the last attempt to compact has failed".clone_into(&mut self.text);
        }
    }
}

/// What the process that writes a log knows about the removal of its dead records.
#[derive(Default)]
struct Removal {
    is_compaction_on: bool,
    waits_for: Option<CompactionWait>,
    /// How far the last round of compaction has come.
    compacted_lsn: Lsn,
    plain_record_lsn: Option<Lsn>,
    /// Whether another replica or the backup needs the oldest segment.
    is_kept_for_others: bool,
}

impl LogUsage {
    /// Measures a log that has no streams.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn without_streams(log: &Log) -> Result<LogUsage, StreamError> {
        Ok(LogUsage::of_files(&*log.shared().disk)?.with_space_of(log.shared()))
    }

    /// Takes the free space and the headroom from one measurement.
    fn with_space_of(self, shared: &LogShared) -> LogUsage {
        let measured = shared.space.measure();
        LogUsage {
            free_bytes: measured.disk.map(|space| space.free_bytes),
            headroom_bytes: shared.space.usable_bytes(measured),
            ..self
        }
    }

    fn of_files(disk: &dyn Disk) -> Result<LogUsage, StreamError> {
        let space = disk.space();
        let mut usage = LogUsage {
            free_bytes: space.map(|space| space.free_bytes),
            total_bytes: space.map(|space| space.total_bytes),
            ..LogUsage::default()
        };
        for entry in disk.list().map_err(|error| IoFailure::new("list", "the directory", error))? {
            let EntryKind::File(bytes) = entry.kind else { continue };
            usage.file_bytes += bytes;
            if matches!(classify(&entry.name), Name::Fork(..) | Name::Replaced) {
                usage.copy_bytes += bytes;
            }
        }
        Ok(usage)
    }

    /// Measures a log that this process does not write.
    pub(in crate::streams) fn of_snapshot(streams: &Streams) -> Result<LogUsage, StreamError> {
        let is_compaction_on = streams.with_table(StreamTable::erase_lsn).is_some();
        let removal = Removal { is_compaction_on, ..Removal::default() };
        LogUsage::of_streams(streams, count_in_snapshot(streams)?, removal)
    }

    /// Measures the files, and splits `stored_bytes`, the length of all stream records on the disk,
    /// into live and dead bytes.
    fn of_streams(
        streams: &Streams,
        stored_bytes: u64,
        removal: Removal,
    ) -> Result<LogUsage, StreamError> {
        let view = streams.view();
        let first_lsn = view.first_lsn();
        let tiering = streams.with_table(StreamTable::tiering);
        let retained_lsn = tiering.map_or(first_lsn, |tiering| tiering.oldest_lsn);
        let mut retained_bytes: u64 = 0;
        let mut living_bytes = 0;
        let mut oldest = None;
        let mut oldest_lsn = Lsn::MAX;
        streams.scan(|stream| {
            retained_bytes += stream.own_bytes_from(retained_lsn);
            living_bytes += stream.own_bytes_from(first_lsn);
            if let Some(lsn) = stream.needed_lsn_from(first_lsn)
                && lsn < oldest_lsn
            {
                oldest_lsn = lsn;
                oldest = Some(stream.name.to_string());
            }
            ControlFlow::Continue(())
        });

        let dead_bytes = stored_bytes.saturating_sub(living_bytes);
        // A small remainder may be only the error of the index's estimate.
        let uncertain_bytes = streams.index.lock().tallies.uncertain_bytes_from(first_lsn);
        let hold = (dead_bytes > uncertain_bytes.min(living_bytes / 8))
            .then(|| find_hold(streams, removal, oldest.as_deref(), oldest_lsn));
        let cold_bytes = tiering.map(|_| retained_bytes.saturating_sub(living_bytes));
        Ok(LogUsage {
            living_bytes,
            cold_bytes,
            dead_bytes,
            hold,
            ..LogUsage::of_files(view.disk())?
        })
    }
}

/// Finds the reason why dead records are still on the disk. `oldest` names the stream with the
/// oldest live record, which needs the log from `oldest_lsn`.
fn find_hold(streams: &Streams, removal: Removal, oldest: Option<&str>, oldest_lsn: Lsn) -> Hold {
    let view = streams.view();
    let Some(first) = view.segments().first().filter(|_| view.segments().len() > 1) else {
        return Hold::new("active_segment", "the only segment is still being written");
    };
    let lsns = first.header.base_lsn..first.extent().end_lsn;
    // A consumer comes first, because compaction does not get past it.
    if let Some(consumer) = Holder::consumer_before(streams, lsns.end) {
        return Hold::of_holder(consumer);
    }
    if removal.is_compaction_on {
        let is_up_to_date = streams.with_table(StreamTable::removal_lsn) < removal.compacted_lsn
            && view
                .segments()
                .last()
                .is_some_and(|last| last.header.base_lsn <= removal.compacted_lsn);
        return match removal.waits_for {
            Some(CompactionWait::Consumer(name)) => Hold::of_holder(Holder::LogConsumer(name)),
            Some(wait) => Hold::new(wait.name(), &wait.to_string()),
            None if is_up_to_date => Hold::new(
                "remainder",
                "they are in the newest segment, or in segments of which less than a third can go",
            ),
            None => Hold::new(
                "undo_window",
                "compaction waits for the undo window (undo_seconds), and until a third of a \
                 sealed segment is dead",
            ),
        };
    }
    match Holder::of_segment(streams, &lsns, oldest, oldest_lsn, removal.plain_record_lsn) {
        Some(holder) => Hold::of_holder(holder),
        None if removal.is_kept_for_others => {
            Hold::new("replica", "another node or the backup still needs the oldest segment")
        }
        None => Hold::new(
            "undo_window",
            "the oldest segment stays for the undo window (undo_seconds), and longer if it has \
             records without a stream",
        ),
    }
}

impl ReplicaStreams {
    /// Measures the directory now. On a leader, the figures include records that are not committed.
    ///
    /// # Errors
    /// The log or its directory cannot be read.
    pub fn usage(&self) -> Result<LogUsage, StreamError> {
        self.follow()?;
        self.streams.index_new_batches()?;
        let shared = self.log.shared();
        let compaction = self.compaction();
        let plain_record_lsn = self.retention.reclaim.lock().plain_record_lsn();
        let first = shared.reads.segments().first();
        let removal = Removal {
            is_compaction_on: compaction.is_on,
            waits_for: compaction.waits_for,
            compacted_lsn: compaction.compacted_lsn,
            plain_record_lsn,
            // A follower also keeps what its leader keeps, for whatever reason.
            is_kept_for_others: self.leads(self.led())
                && first.is_some_and(|first| {
                    shared.retention.followers().keeps_dead_segment(&first, 0)
                }),
        };
        let stored_bytes = self.stored_bytes.lock().count(&self.streams);
        let usage = LogUsage::of_streams(&self.streams, stored_bytes, removal)?;
        Ok(usage.with_space_of(shared))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redacted_hold_has_no_name() {
        for holder in [Holder::Stream("secret".into()), Holder::LogConsumer("secret".into())] {
            let mut hold = Hold::of_holder(holder);
            hold.redact();
            assert!(!format!("{hold:?} {:?}", hold.remedy()).contains("secret"));
        }
    }
}
