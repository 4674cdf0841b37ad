//! Follows the table of streams through the batches of a backup, and keeps each watched stream as
//! it was before its deletion. Performs no I/O.
//!
//! A name may be used by several streams, one after the other: its *generations*. The batches may
//! have interruptions, the *unseen* ranges. The replay continues after one, and the next checkpoint
//! makes the table exact again.
//!
//! Invariant UNSEEN-1. A generation that an unseen range may have changed names that range.
//! Tests: cli/tests/backup/single_streams.rs.
//!
//! Bounds: two tables of streams while a checkpoint is loaded, the watched generations, and
//! [`PREFIX_DELETIONS_MAX`] others.

pub(in crate::streams) mod period;

use std::collections::{HashMap, VecDeque};
use std::io::{self, Read};

use super::deletions::{creations_and_deletions, start_of_append};
use crate::format::batch::BatchHeader;
use crate::format::stream_runs::align_to_append_start;
use crate::streams::error::StreamError;
use crate::streams::logs::LogList;
use crate::streams::operation::Operation;
use crate::streams::replay::apply_batch_up_to;
use crate::streams::table::{ConsumerFilter, Stream, StreamInfo, StreamTable};
use crate::{Lsn, LsnRange};

/// Further unseen ranges are merged into the last one.
const UNSEEN_RANGES_MAX: usize = 1024;
/// A prefix may have any number of deleted streams. Only the newest ones are kept.
const PREFIX_DELETIONS_MAX: usize = 1024;

/// Why a backup does not show some records. Later variants are worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum UnseenCause {
    /// A prune or the retention of the log has dropped the oldest records.
    Dropped,
    /// Compaction has removed the dead records and the operations.
    Compacted,
    /// The log deleted the records before they were copied.
    Gap,
    /// A repair of the log has marked the records as lost.
    Lost,
    /// Their batches in the backup are corrupt or missing.
    Damaged,
}

/// Records that the table has not applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unseen {
    /// Their LSNs. A merged range also has seen records.
    pub lsns: LsnRange,
    /// The worst cause.
    pub cause: UnseenCause,
    /// The time of the last batch before them, in milliseconds since 1970; 0 if there is none.
    pub since_ms: u64,
}

impl Unseen {
    fn merge(mut self, later: Unseen) -> Unseen {
        self.lsns.end = later.lsns.end;
        self.cause = self.cause.max(later.cause);
        self
    }
}

/// What has become of a generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It exists at the end of the replay.
    Exists,
    /// It was deleted at [`Generation::end_ms`].
    Deleted,
    /// It was deleted in an unseen range.
    Vanished,
}

/// A stream in its last known state.
#[derive(Clone, Debug)]
pub struct Generation {
    /// Its description.
    pub info: StreamInfo,
    /// Whether it was deleted.
    pub fate: Fate,
    /// A replay of the records below this LSN ends with this generation.
    pub end_lsn: Lsn,
    /// A replay of the records before this time, in milliseconds since 1970, also ends with this
    /// generation.
    pub end_ms: u64,
    /// Where the replay up to `end_ms` ends. That is before `end_lsn` if other records share the
    /// millisecond of the deletion.
    pub end_ms_lsn: Lsn,
    /// The records that may have changed the stream, and that its description does not reflect.
    pub unseen: Option<Unseen>,
    /// The content type with which it was created, if the replay has seen that.
    pub first_content_type: Option<String>,
    /// How many of its records were in open transactions. The description counts them as aborted.
    pub open_records: u64,
    /// How many offsets of its consumers were in open transactions.
    pub pending_offsets: usize,
    /// Whether its newest record was in an open transaction, so that no marker follows.
    pub ends_in_hole: bool,
    pub(super) stream: Stream,
}

/// Selects streams by name.
type Watch = Box<dyn Fn(&str) -> bool + Send>;

/// The streams of one log, and the earlier generations of the watched ones.
pub struct StreamHistory {
    table: StreamTable,
    is_watched: Watch,
    /// What the table lacks since its checkpoint, oldest first.
    unseen: Vec<Unseen>,
    /// The watched streams that were deleted.
    ended: Vec<Generation>,
    /// The name and the time of each deletion of a watched stream whose creation is unseen.
    unknown_deletions: Vec<(String, u64)>,
    first_content_types: HashMap<Lsn, String>,
    prefix: Option<String>,
    /// The streams under `prefix` that users have deleted last, whether or not they are watched.
    prefix_deletions: VecDeque<Generation>,
    /// The time of the newest batch, and the first LSN with that time.
    time_ms: u64,
    time_lsn: Lsn,
}

impl StreamHistory {
    /// Starts before the first record of a log.
    #[must_use]
    pub fn new(is_watched: impl Fn(&str) -> bool + Send + 'static) -> StreamHistory {
        StreamHistory {
            table: StreamTable::new(Lsn::FIRST),
            is_watched: Box::new(is_watched),
            unseen: Vec::new(),
            ended: Vec::new(),
            unknown_deletions: Vec::new(),
            first_content_types: HashMap::new(),
            prefix: None,
            prefix_deletions: VecDeque::new(),
            time_ms: 0,
            time_lsn: Lsn::FIRST,
        }
    }

    /// Forgets the ended generations, and watches these streams from here on.
    pub fn watch(&mut self, is_watched: impl Fn(&str) -> bool + Send + 'static) {
        self.is_watched = Box::new(is_watched);
        self.ended.clear();
        self.unknown_deletions.clear();
    }

    /// Collects the [`StreamHistory::prefix_deletions`] for this prefix.
    pub fn watch_prefix(&mut self, prefix: &str) {
        self.prefix = Some(prefix.to_owned());
    }

    /// The LSN of the next record that the replay needs.
    #[must_use]
    pub fn end_lsn(&self) -> Lsn {
        self.table.end_lsn()
    }

    /// The time of the newest batch that was added; 0 if there is none.
    #[must_use]
    pub fn time_ms(&self) -> u64 {
        self.time_ms
    }

    /// Whether the table has applied every record since its checkpoint.
    #[must_use]
    pub fn is_exact(&self) -> bool {
        self.unseen.is_empty()
    }

    /// What the table lacks, as one range.
    #[must_use]
    pub fn unseen(&self) -> Option<Unseen> {
        self.unseen.iter().cloned().reduce(Unseen::merge)
    }

    /// Where a replay of this batch has to end instead of `lsn`, to split no atomic append.
    #[must_use]
    pub fn end_of_whole_appends(header: &BatchHeader, batch: &[u8], lsn: Lsn) -> Lsn {
        align_to_append_start(header, batch, lsn)
    }

    /// Applies the records of an intact batch, up to `end_lsn`. Ignores those that the table has.
    ///
    /// # Errors
    /// The batch is malformed, or has an operation of a newer version.
    pub fn add(
        &mut self,
        header: &BatchHeader,
        batch: &[u8],
        end_lsn: Lsn,
    ) -> Result<(), StreamError> {
        let lsns = header.base_lsn.max(self.end_lsn())..header.end_lsn().min(end_lsn);
        if header.is_lost_range() {
            self.skip(lsns, UnseenCause::Lost);
            return Ok(());
        }
        if header.is_compacted() {
            self.skip(lsns, UnseenCause::Compacted);
            self.time_ms = header.last_time_ms();
            self.time_lsn = header.base_lsn;
            return Ok(());
        }
        if header.time_ms != self.time_ms {
            self.time_ms = header.time_ms;
            self.time_lsn = header.base_lsn;
        }
        if lsns.is_empty() {
            return Ok(());
        }

        for (index, operation) in creations_and_deletions(header, batch)? {
            let lsn = header.base_lsn.plus(index.into());
            let (Operation::Create { stream, .. } | Operation::Delete { stream, .. }) = &operation
            else {
                continue;
            };
            let is_watched = (self.is_watched)(stream);
            let is_prefix_deletion =
                matches!(operation, Operation::Delete { is_expired: false, .. })
                    && self.prefix.as_deref().is_some_and(|prefix| stream.starts_with(prefix));
            if !lsns.contains(&lsn) || !(is_watched || is_prefix_deletion) {
                continue;
            }
            // The partitions of a topic are deleted in one append, and so end at one LSN.
            let append_lsn = header.base_lsn.plus(start_of_append(header, batch, index).into());
            apply_batch_up_to(&mut self.table, header, batch, append_lsn)?;
            if is_prefix_deletion {
                self.note_prefix_deletion(stream);
            }
            if is_watched {
                self.note_operation(lsn, operation);
            }
        }
        apply_batch_up_to(&mut self.table, header, batch, lsns.end)?;
        self.table.settle(lsns.end);
        Ok(())
    }

    /// Saves the generation that this deletion ends. A creation ends one too if the table still has
    /// the name, because its deletion was unseen. The table must end before the operation's append.
    fn note_operation(&mut self, lsn: Lsn, operation: Operation) {
        let (name, fate) = match operation {
            Operation::Delete { stream, .. } => (stream, Fate::Deleted),
            Operation::Create { stream, settings, .. } => {
                self.first_content_types.extend(settings.content_type.map(|text| (lsn, text)));
                (stream, Fate::Vanished)
            }
            _ => return,
        };
        let Ok(stream) = self.table.find(&name) else {
            if fate == Fate::Deleted && !self.is_exact() {
                self.unknown_deletions.push((name, self.time_ms));
            }
            return;
        };
        // One append may delete a stream, and create its successor.
        let mut of_append = self.ended.iter().rev().take_while(|one| one.end_lsn == self.end_lsn());
        if !of_append.any(|ended| ended.info.id == stream.id) {
            self.ended.push(self.describe(stream, fate));
        }
    }

    /// Saves a stream under `prefix` that is about to be deleted, unless it never had a record. The
    /// table must end before the append that deletes it.
    fn note_prefix_deletion(&mut self, name: &str) {
        let Ok(stream) = self.table.find(name) else { return };
        if stream.next_sequence == 0 {
            return;
        }
        let generation = self.describe(stream, Fate::Deleted);
        if self.prefix_deletions.len() == PREFIX_DELETIONS_MAX {
            self.prefix_deletions.pop_front();
        }
        self.prefix_deletions.push_back(generation);
    }

    /// Moves past records that cannot be applied.
    pub fn skip(&mut self, lsns: LsnRange, cause: UnseenCause) {
        let lsns = lsns.start.max(self.end_lsn())..lsns.end;
        if lsns.is_empty() {
            return;
        }
        self.table.advance(lsns.end);
        let is_full = self.unseen.len() >= UNSEEN_RANGES_MAX;
        let unseen = Unseen { lsns, cause, since_ms: self.time_ms };
        let previous = self
            .unseen
            .pop_if(|last| is_full || (last.lsns.end == unseen.lsns.start && last.cause == cause));
        self.unseen.push(match previous {
            Some(previous) => previous.merge(unseen),
            None => unseen,
        });
    }

    /// Replaces the table by that of the checkpoint at `lsn`.
    ///
    /// # Errors
    /// `checkpoint` fails, or its table of streams is damaged. Nothing has changed then.
    pub fn load(&mut self, checkpoint: &mut dyn Read, lsn: Lsn) -> io::Result<()> {
        // The checkpoint of a replica has no table until the first stream is created.
        let mut table = StreamTable::read(checkpoint)?.unwrap_or_else(|| StreamTable::new(lsn));
        let mut vanished = Vec::new();
        for stream in self.table.list("", None, usize::MAX) {
            let survives = || table.find(&stream.name).is_ok_and(|later| later.id == stream.id);
            if (self.is_watched)(&stream.name) && !survives() {
                vanished.push(self.describe(stream, Fate::Vanished));
            }
        }
        self.ended.extend(vanished);
        // The checkpoint may lie inside an unseen range.
        self.unseen.retain(|unseen| unseen.lsns.end > table.end_lsn());
        table.advance(self.end_lsn());
        self.table = table;
        Ok(())
    }

    /// Takes the table of the checkpoint at `lsn` in place of a replay of the records up to there.
    /// None of these may create or delete a stream, and the history must be exact. Returns false,
    /// and changes nothing, unless the table ends at `lsn`.
    ///
    /// # Errors
    /// As for [`StreamHistory::load`].
    pub fn leap(&mut self, checkpoint: &mut dyn Read, lsn: Lsn) -> io::Result<bool> {
        let Some(mut table) = StreamTable::read(checkpoint)? else { return Ok(false) };
        if table.end_lsn() != lsn || lsn < self.end_lsn() {
            return Ok(false);
        }
        table.copy_deleted_names(&self.table);
        self.table = table;
        Ok(true)
    }

    /// The stream that has this name at the end of the replay.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<Generation> {
        self.table.find(name).ok().map(|stream| self.describe(stream, Fate::Exists))
    }

    /// The streams with this prefix at the end of the replay, in name order.
    pub fn list(&self, prefix: &str) -> impl Iterator<Item = Generation> {
        let streams = self.table.list(prefix, None, usize::MAX);
        streams.map(|stream| self.describe(stream, Fate::Exists))
    }

    /// The watched streams that were deleted.
    #[must_use]
    pub fn ended(&self) -> &[Generation] {
        &self.ended
    }

    /// The streams with the watched prefix that had records, and that were deleted last. Expired
    /// streams are left out.
    pub fn prefix_deletions(&self) -> impl Iterator<Item = &Generation> {
        self.prefix_deletions.iter()
    }

    /// The times at which streams of this name were deleted whose creation is unseen. The time is 0
    /// if only a checkpoint tells of the deletion.
    #[must_use]
    pub fn unknown_deletions(&self, name: &str) -> Vec<u64> {
        let of_name = self.unknown_deletions.iter().filter(|(deleted, _)| deleted == name);
        let times: Vec<u64> = of_name.map(|(_, time_ms)| *time_ms).collect();
        let is_explained = !times.is_empty() || self.ended.iter().any(|one| one.info.name == name);
        if !is_explained && self.table.was_deleted_recently(name) { vec![0] } else { times }
    }

    /// The newest list of logs.
    #[must_use]
    pub fn log_list(&self) -> Option<&LogList> {
        self.table.logs().map(|logs| &*logs.list)
    }

    /// The generation of a stream at the present end of the replay. Its open transactions count as
    /// aborted.
    fn describe(&self, stream: &Stream, fate: Fate) -> Generation {
        // Unseen ranges from before its creation cannot affect a stream, unless it is a branch,
        // which inherits older records.
        let since_lsn = if stream.source_id().is_some() { Lsn::NONE } else { stream.id };
        let affecting = self.unseen.iter().filter(|unseen| unseen.lsns.end > since_lsn);
        let unseen = affecting.cloned().reduce(Unseen::merge);

        let pending_offsets = stream.shares().offsets().count();
        let removed_records = stream.holes().count();
        let mut stream = stream.clone();
        stream.abort_all(self.end_lsn());
        if unseen.is_some() {
            // A position beyond the end proves that unseen records were appended.
            let positions = stream.consumers.iter().map(|consumer| consumer.position.next);
            stream.next_sequence = positions.fold(stream.next_sequence, u64::max);
        }
        let mut generation = Generation {
            info: stream.describe(&ConsumerFilter::All),
            fate,
            end_lsn: self.end_lsn(),
            end_ms: self.time_ms.saturating_add(1),
            end_ms_lsn: self.end_lsn(),
            unseen,
            first_content_type: self.first_content_types.get(&stream.id).cloned(),
            open_records: stream.holes().count() - removed_records,
            pending_offsets,
            ends_in_hole: stream.before_hole(stream.next_sequence) < stream.next_sequence,
            stream,
        };
        if fate == Fate::Deleted {
            generation.end_ms = self.time_ms;
            generation.end_ms_lsn = self.time_lsn;
        } else if fate == Fate::Vanished {
            let used_lsn = generation.stream.used_lsn();
            let later = self.unseen.iter().find(|unseen| unseen.lsns.start > used_lsn);
            if let Some(later) = later {
                generation.end_lsn = later.lsns.start;
                generation.end_ms = later.since_ms.saturating_add(1);
                generation.end_ms_lsn = later.lsns.start;
            }
        }
        generation
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::streams::operation::settings::StreamSettings;

    fn create(history: &mut StreamHistory, name: &str) {
        let operation = Operation::Create {
            stream: name.to_owned(),
            time_ms: 1,
            settings: StreamSettings::default(),
            branch: None,
        };
        history.table.apply_operation(history.end_lsn(), &operation);
    }

    /// UNSEEN-1.
    #[test]
    fn an_unseen_range_affects_only_older_streams() {
        let mut history = StreamHistory::new(|_| true);
        create(&mut history, "older");
        let damaged = history.end_lsn()..history.end_lsn().plus(10);
        history.skip(damaged.clone(), UnseenCause::Damaged);
        create(&mut history, "newer");

        let unseen = |name| history.find(name).unwrap().unseen.map(|one| (one.lsns, one.cause));
        assert_eq!(unseen("older"), Some((damaged, UnseenCause::Damaged)));
        assert_eq!(unseen("newer"), None);
    }
}
