//! Follows the watched streams through a period of a backup, and keeps all their records that a
//! consumer could read: also those that were later trimmed, removed by key or deleted. Performs no
//! I/O.
//!
//! The replay begins at a checkpoint, and may leap from there to the period. It loads no further
//! checkpoint, because that would lack the trimmed records.
//!
//! Bounds: those of [`StreamHistory`].

use std::collections::BTreeSet;

use super::{Fate, Generation, StreamHistory, Unseen, UnseenCause};
use crate::format::batch::BatchHeader;
use crate::format::stream_runs::{StreamRun, stream_runs};
use crate::streams::error::StreamError;
use crate::streams::table::Stream;
use crate::{Lsn, LsnRange};

impl StreamHistory {
    /// The generations of the watched streams: the deleted ones, and then those that exist.
    #[must_use]
    pub fn watched(&self) -> Vec<Generation> {
        let existing = self.watched_streams().map(|stream| self.describe(stream, Fate::Exists));
        self.ended.iter().cloned().chain(existing).collect()
    }

    /// The watched names under which the table remembers a deleted stream.
    #[must_use]
    pub fn deleted_names(&self) -> BTreeSet<String> {
        let names = self.table.deleted_names().filter(|name| (self.is_watched)(name));
        names.map(str::to_owned).collect()
    }

    /// What was dead at this LSN is to be erased. 0 if there was no erasure.
    #[must_use]
    pub fn erase_lsn(&self) -> Lsn {
        self.table.erase_lsn().unwrap_or(Lsn::NONE)
    }

    fn watched_streams(&self) -> impl Iterator<Item = &Stream> {
        self.table.list("", None, usize::MAX).filter(|stream| (self.is_watched)(&stream.name))
    }
}

impl Generation {
    /// The sequence number of its oldest record, or else its end.
    #[must_use]
    pub fn first_kept_sequence(&self) -> u64 {
        self.stream.holes().next_kept(self.stream.first_sequence)
    }
}

/// A replay that ignores trims and removals by key.
pub struct PeriodHistory<'a> {
    history: StreamHistory,
    /// The newest known state of the log. It names the streams whose creation the replay lacks.
    newest: &'a StreamHistory,
    /// The ids of the streams whose records the watched ones have in `newest`.
    origin_ids: BTreeSet<Lsn>,
}

impl<'a> PeriodHistory<'a> {
    /// Continues `history`. What is dead in it stays dead.
    #[must_use]
    pub fn new(mut history: StreamHistory, newest: &'a StreamHistory) -> PeriodHistory<'a> {
        history.table.become_archive();
        let extents = newest.watched_streams().flat_map(Stream::extents);
        let origin_ids = extents.map(|extent| extent.stream_id).collect();
        PeriodHistory { history, newest, origin_ids }
    }

    /// The state so far.
    #[must_use]
    pub fn history(&self) -> &StreamHistory {
        &self.history
    }

    /// Leaves out the records before `lsn`, which must lie between two batches. Streams that they
    /// create stay unknown unless the newest state has them.
    pub fn leap_to(&mut self, lsn: Lsn) {
        self.history.table.leap_to(lsn, &self.newest.table);
    }

    /// Whether the next batch has records of an unknown stream from before `lsn`.
    #[must_use]
    pub fn lacks_stream_of(&self, header: &BatchHeader, batch: &[u8], lsn: Lsn) -> bool {
        stream_runs(header, batch).iter().any(|run| match StreamRun::of(run) {
            Some(StreamRun::Records { stream_id, .. }) => {
                stream_id < lsn && self.history.table.find_by_id(stream_id).is_none()
            }
            _ => false,
        })
    }

    /// Applies the records of an intact batch. Ignores those that the table has.
    ///
    /// # Errors
    /// As for [`StreamHistory::add`].
    pub fn add(&mut self, header: &BatchHeader, batch: &[u8]) -> Result<(), StreamError> {
        if header.lost.is_some() && header.end_lsn() > self.history.end_lsn() {
            self.history.table.abort_open_transactions();
        }
        self.history.add(header, batch, Lsn::MAX)
    }

    /// Moves past records that cannot be applied. Streams that they create stay unknown unless the
    /// newest state has them.
    pub fn skip(&mut self, lsns: LsnRange, cause: UnseenCause) {
        if lsns.end > self.history.end_lsn() {
            self.history.table.abort_open_transactions();
            self.history.table.adopt_streams_before(lsns.end, &self.newest.table);
        }
        self.history.skip(lsns, cause);
    }

    /// The records that could not be applied, oldest first.
    #[must_use]
    pub fn unseen(&self) -> &[Unseen] {
        &self.history.unseen
    }

    /// The name and the first offset of a stream with wanted records in a transaction that began
    /// before `end_lsn`, and is still open.
    #[must_use]
    pub fn open_records(&self, end_lsn: Lsn) -> Option<(String, u64)> {
        let StreamHistory { table, is_watched, .. } = &self.history;
        let open = table.open_transactions(Lsn::NONE);
        let earlier = open.take_while(|(_, state)| state.since_lsn < end_lsn);
        earlier.flat_map(|(id, _)| table.shares_of(id.id)).find_map(|(stream, share)| {
            let offset = share.first_sequence_in(stream)?;
            let is_wanted = is_watched(&stream.name) || self.origin_ids.contains(&stream.id);
            is_wanted.then(|| (stream.name.to_string(), offset))
        })
    }

    /// The watched generations. Records in open transactions count as aborted.
    #[must_use]
    pub fn finish(mut self) -> Vec<Generation> {
        let mut generations = self.history.watched();
        // A later branch may inherit records of the period.
        let end_lsn = self.history.end_lsn();
        self.leap_to(self.newest.end_lsn());
        generations.extend(self.history.watched().into_iter().filter(|one| one.info.id >= end_lsn));
        generations
    }
}

#[cfg(test)]
mod tests {
    use std::iter::repeat_n;

    use super::*;
    use crate::streams::operation::settings::StreamSettings;
    use crate::streams::operation::transaction::{TransactionOutcome, TransactionStep};
    use crate::streams::operation::{Branch, Operation};

    fn apply(replay: &mut PeriodHistory<'_>, operation: &Operation) {
        let table = &mut replay.history.table;
        let lsn = table.end_lsn();
        table.apply_operation(lsn, operation);
        table.advance(lsn.next());
    }

    fn create(replay: &mut PeriodHistory<'_>, name: &str, branch: Option<Branch>) {
        let settings = StreamSettings::default();
        apply(replay, &Operation::Create { stream: name.to_owned(), time_ms: 1, settings, branch });
    }

    fn take_step(replay: &mut PeriodHistory<'_>, step: TransactionStep) {
        apply(replay, &Operation::Transaction { id: "shop".to_owned(), step });
    }

    /// Appends one record to the stream `s`, in a transaction.
    fn send(replay: &mut PeriodHistory<'_>) {
        let table = &mut replay.history.table;
        let lsn = table.end_lsn();
        let slot = table.find_slot("s").unwrap();
        let sequence = table.at(slot).next_sequence;
        table.apply_records(slot, lsn, sequence, repeat_n(1, 1));
        table.advance(lsn.next());
        take_step(replay, TransactionStep::Records { stream: "s".to_owned(), count: 1, bytes: 1 });
    }

    fn kept(replay: &PeriodHistory<'_>, name: &str) -> Vec<u64> {
        let stream = replay.history.table.find(name).unwrap();
        stream.sequences().filter(|sequence| !stream.holes().contains(*sequence)).collect()
    }

    #[test]
    fn a_trim_keeps_records_and_revives_no_aborted_one() {
        let newest = StreamHistory::new(|_| true);
        let mut replay = PeriodHistory::new(StreamHistory::new(|_| true), &newest);
        create(&mut replay, "s", None);
        for outcome in [TransactionOutcome::Abort, TransactionOutcome::Commit] {
            send(&mut replay);
            assert!(replay.open_records(Lsn::MAX).is_some());
            take_step(&mut replay, TransactionStep::End(outcome));
        }
        let trim = Operation::Trim { stream: "s".to_owned(), first_sequence: 2, first_lsn: 9 };
        apply(&mut replay, &trim);
        let last_lsn = Lsn::NONE;
        let branch = Branch { source_id: Lsn::FIRST, next_sequence: 2, last_lsn, copied_bytes: 0 };
        create(&mut replay, "branch", Some(branch));
        assert_eq!([kept(&replay, "s"), kept(&replay, "branch")], [[1], [1]], "ARCHIVE-1");
    }

    #[test]
    fn a_commit_after_damage_covers_no_record_before_it() {
        let newest = StreamHistory::new(|_| true);
        let mut replay = PeriodHistory::new(StreamHistory::new(|_| true), &newest);
        create(&mut replay, "s", None);
        send(&mut replay);
        let lsn = replay.history.end_lsn();
        replay.skip(lsn..lsn.plus(2), UnseenCause::Damaged);
        send(&mut replay);
        take_step(&mut replay, TransactionStep::End(TransactionOutcome::Commit));
        assert_eq!(kept(&replay, "s"), [1], "ARCHIVE-1");
    }
}
