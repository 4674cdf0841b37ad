//! Reports dropped buffered records to those who appended them.
//!
//! Buffered records are lost if the log refuses their batch, as on a full disk, and no caller waits
//! for them. So after a loss, all appends of the program fail until a sync has reported it.
//!
//! That sync may come from another part of the program than the one whose records were lost. So the
//! log also notes the *parties* (the handles, threads and tasks; see `caller`) that have such
//! records in flight, and marks them if it refuses these records. A *marked* party's next append or
//! sync fails, and removes the mark. The family of a handle is that handle and all clones that
//! descend from it. Families are found only at the refusal, so they cost an append nothing.
//!
//! Invariants, with tests in tests/embedding/dropped.rs
//!  DROPPED-1. No record of a marked party enters the log. The mark is set and checked under the
//!      lock that orders the records. Test: `no_append_follows_a_dropped_record`.
//!  DROPPED-2. A call removes only the marks of its own parties. Test:
//!      `each_thread_of_a_shared_handle_gets_the_error`.
//!  DROPPED-3. After a loss, no record of the program enters the log until a sync or the close has
//!      reported that loss. Test: `all_appends_fail_until_a_sync_has_reported_the_loss`.
//!  DROPPED-4. After a loss through a handle, the next call in each of its families fails, even if
//!      the handle is gone. Test: `a_transaction_gets_the_error_through_any_of_its_clones`.
//!
//! Bounds: entries for the parties of the records in flight, for marked handles, families and
//! threads that existed at the last refusal, and for [`MARKED_TASKS_MAX`] tasks of earlier ones.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::caller::{Caller, Identity, Parties, Party, Presence};
use crate::{AppendError, IoFailure, Lsn};

/// With more marked tasks, the next refusal forgets them. The log cannot see that a task has ended.
const MARKED_TASKS_MAX: usize = 1 << 14;
/// Once this many parties have records in flight, the entries of dropped handles are pruned.
const PRUNED_PARTIES_MIN: usize = 256;
/// The `operation` of an `IoFailure` that reports dropped records. Such a failure is recognized by
/// it.
const REPORTED_OPERATION: &str = "store earlier buffered records in";

/// What the log knows about a party with buffered records.
#[derive(Debug)]
struct Note {
    /// Tells whether the party still exists.
    presence: Presence,
    /// All these records came through ordered appenders. Such an appender fails for good after a
    /// refusal, and the program continues with a new one, which the mark must not stop.
    is_ordered: bool,
}

/// A party with buffered records that are not durable yet.
#[derive(Debug)]
struct InFlight {
    /// An LSN in the last batch that has such a record.
    lsn: Lsn,
    note: Note,
    /// For a handle or a family: the handle that it was cloned from.
    parent: Option<Identity>,
}

/// A loss that no sync has reported (DROPPED-3).
#[derive(Clone, Copy, Debug)]
struct Unreported {
    /// As [`Note::is_ordered`], for all dropped records.
    is_ordered: bool,
}

/// Who has buffered records in flight, and whose records were dropped.
#[derive(Debug, Default)]
pub(super) struct DroppedRecords {
    in_flight: BTreeMap<Party, InFlight>,
    /// The parties of the newest buffered record, and whether it came through an ordered appender.
    last_parties: Parties,
    last_is_ordered: bool,
    /// The length of `in_flight` after it was last pruned.
    pruned_length: usize,
    marked: BTreeMap<Party, Note>,
    unreported: Option<Unreported>,
    /// The report of the last loss; `None` if there was none since the log was opened.
    error: Option<AppendError>,
}

impl DroppedRecords {
    /// Notes that `caller` has buffered the record at `lsn`.
    #[inline]
    pub(super) fn handle_buffered(
        &mut self,
        caller: Caller<'_>,
        lsn: Lsn,
        is_first_of_batch: bool,
    ) {
        let parties = caller.parties();
        // A batch is refused as a whole, so one of its LSNs stands for all.
        let is_ordered = caller.is_ordered;
        if !is_first_of_batch && parties == self.last_parties && is_ordered == self.last_is_ordered
        {
            return;
        }
        self.last_parties = parties;
        self.last_is_ordered = is_ordered;
        for party in parties.into_iter().flatten() {
            let entry = self.in_flight.entry(party).or_insert_with(|| InFlight {
                lsn,
                note: Note { presence: caller.presence(party), is_ordered },
                parent: if party.is_handle() { caller.parent() } else { None },
            });
            entry.lsn = lsn;
            entry.note.is_ordered &= is_ordered;
        }

        // A program may use a new clone for each record.
        if self.in_flight.len() >= PRUNED_PARTIES_MIN.max(2 * self.pruned_length) {
            self.pass_on_records_of_ended_handles();
            self.pruned_length = self.in_flight.len();
        }
    }

    /// Replaces the entry of each ended handle by one for its nearest family that has not ended.
    #[cold]
    fn pass_on_records_of_ended_handles(&mut self) {
        let has_ended =
            |party: Party, entry: &InFlight| party.is_handle() && entry.note.presence.has_ended();
        loop {
            let entries = self.in_flight.iter().filter(|(party, entry)| has_ended(**party, entry));
            let ended: Vec<Party> = entries.map(|(party, _)| *party).collect();
            if ended.is_empty() {
                return;
            }
            // A removed entry may have kept its parent from ending, which the next pass finds.
            for party in ended {
                let removed = self.in_flight.remove(&party);
                let Some(InFlight { lsn, note, parent: Some(parent) }) = removed else { continue };
                let heir = self.in_flight.entry(parent.family()).or_insert_with(|| InFlight {
                    lsn,
                    note: Note { presence: parent.presence(), is_ordered: true },
                    parent: parent.parent(),
                });
                heir.lsn = heir.lsn.max(lsn);
                heir.note.is_ordered &= note.is_ordered;
            }
        }
    }

    /// Notes that the records below `durable_lsn` can no longer be dropped.
    #[inline]
    pub(super) fn handle_durable(&mut self, durable_lsn: Lsn) {
        if !self.in_flight.is_empty() {
            self.in_flight.retain(|_, entry| entry.lsn >= durable_lsn);
            self.pruned_length = self.pruned_length.min(self.in_flight.len());
        }
    }

    /// Marks the parties of the buffered records from `first_lsn` on, which were refused.
    pub(super) fn handle_refused(&mut self, first_lsn: Lsn, cause: &AppendError) {
        self.forget_old_marks();
        self.error = Some(report_of(cause));
        let unreported = self.unreported.get_or_insert(Unreported { is_ordered: true });
        let refused = self.in_flight.values().filter(|entry| entry.lsn >= first_lsn);
        for entry in refused {
            unreported.is_ordered &= entry.note.is_ordered;
        }
        for (party, entry) in std::mem::take(&mut self.in_flight) {
            if entry.lsn >= first_lsn {
                self.mark_with_families(party, entry);
            } else {
                self.in_flight.insert(party, entry);
            }
        }
    }

    /// Marks a party and, for a handle, its own family and those of its ancestors. Any clone can
    /// remove the mark of a family, so the handle gets a separate one.
    fn mark_with_families(&mut self, party: Party, entry: InFlight) {
        let Note { presence, is_ordered } = entry.note;
        let mut mark = |party: Party, presence: Presence| {
            let note = self.marked.entry(party).or_insert(Note { presence, is_ordered });
            note.is_ordered &= is_ordered;
        };
        for ancestor in entry.parent.iter().flat_map(Identity::lineage) {
            mark(ancestor.family(), ancestor.presence());
        }
        if let Some(family) = party.family() {
            mark(family, presence.clone());
        }
        mark(party, presence);
    }

    /// Removes the marks of handles and threads that have ended, and of too many tasks.
    fn forget_old_marks(&mut self) {
        let task_count = self.marked.keys().filter(|party| party.is_task()).count();
        let forgets_tasks = task_count > MARKED_TASKS_MAX;
        self.marked.retain(|party, note| {
            let is_forgotten = note.presence.has_ended() || (forgets_tasks && party.is_task());
            !is_forgotten
        });
    }

    /// Checks that no loss is unreported (DROPPED-3), and that no party of `caller` is marked
    /// (DROPPED-1). Changes neither.
    #[inline]
    pub(super) fn check(&self, caller: Caller<'_>) -> Result<(), AppendError> {
        match &self.error {
            Some(error) if self.awaits_sync(caller) || self.is_marked(caller) => Err(error.clone()),
            _ => Ok(()),
        }
    }

    /// Whether `caller` must fail until a sync has reported a loss (DROPPED-3). The log's own
    /// appends, as in a truncation, are exempt. So is an ordered appender, if all dropped records
    /// came through ordered appenders.
    fn awaits_sync(&self, caller: Caller<'_>) -> bool {
        caller.is_program()
            && self.unreported.is_some_and(|loss| !(loss.is_ordered && caller.is_ordered))
    }

    fn is_marked(&self, caller: Caller<'_>) -> bool {
        let stops_caller = |party: Party| {
            self.marked.get(&party).is_some_and(|note| !(note.is_ordered && caller.is_ordered))
        };
        !self.marked.is_empty() && caller.parties_and_families().any(stops_caller)
    }

    /// Removes the marks of `caller`. If it had any, returns the error with which its call must
    /// fail.
    pub(super) fn take_report(&mut self, caller: Caller<'_>) -> Option<AppendError> {
        let mut was_marked = false;
        if !self.marked.is_empty() {
            for party in caller.parties_and_families() {
                was_marked |= self.marked.remove(&party).is_some();
            }
        }
        if was_marked { self.error.clone() } else { None }
    }

    /// Like `take_report`, for a sync or a close, which also covers the records of others.
    pub(super) fn take_report_for_sync(&mut self, caller: Caller<'_>) -> Option<AppendError> {
        let own_report = self.take_report(caller);
        match self.unreported.take() {
            Some(_) => self.error.clone(),
            None => own_report,
        }
    }
}

/// The error for records that were dropped because of `cause`. The call that gets it may come when
/// the disk has space again, so it names the records.
fn report_of(cause: &AppendError) -> AppendError {
    let about_records = |failure: &IoFailure| IoFailure {
        operation: REPORTED_OPERATION,
        target: format!("{}, so they were dropped (call `Log::sync` to continue)", failure.target),
        source: Arc::clone(&failure.source),
    };
    match cause {
        AppendError::Full(failure) => AppendError::Full(about_records(failure)),
        AppendError::NoSegment(failure) => AppendError::NoSegment(about_records(failure)),
        other => other.clone(),
    }
}

impl AppendError {
    /// Whether this error tells its caller that buffered records were dropped. Such an append must
    /// not be retried without the program's knowledge.
    pub(crate) fn reports_dropped_records(&self) -> bool {
        match self {
            AppendError::Full(failure) | AppendError::NoSegment(failure) => {
                failure.operation == REPORTED_OPERATION
            }
            _ => false,
        }
    }
}

#[cfg(all(test, not(shuttle)))]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Wake, Waker};
    use std::thread;

    use super::*;

    #[test]
    fn ended_handles_and_threads_are_forgotten() {
        let mut dropped = DroppedRecords::default();
        for number in 1..10_000 {
            dropped.handle_buffered(Caller::through(&Identity::default()), Lsn::new(number), false);
            assert!(dropped.in_flight.len() <= PRUNED_PARTIES_MIN);
        }
        dropped.handle_durable(Lsn::MAX);
        assert!(dropped.in_flight.is_empty());

        let handle = Identity::default();
        for _ in 0..20 {
            let buffer = || dropped.handle_buffered(Caller::through(&handle), Lsn::FIRST, true);
            thread::scope(|scope| scope.spawn(buffer).join().unwrap());
            dropped.handle_refused(Lsn::FIRST, &AppendError::Closed);
            assert_eq!(dropped.marked.len(), 3, "the handle, its family and the last thread");
        }
    }

    #[test]
    fn ended_clones_leave_their_records_to_their_family() {
        let mut dropped = DroppedRecords::default();
        let root = Identity::default();
        let [early, late] = [root.clone(), root.clone()];
        dropped.handle_buffered(Caller::through(&early.clone()), Lsn::new(1), true);
        dropped.handle_buffered(Caller::through(&late.clone().clone()), Lsn::new(2), true);
        for _ in 0..10_000 {
            dropped.handle_buffered(Caller::through(&root.clone().clone()), Lsn::new(2), false);
            assert!(dropped.in_flight.len() <= PRUNED_PARTIES_MIN);
        }
        dropped.handle_refused(Lsn::new(2), &AppendError::Closed);
        assert!(dropped.take_report_for_sync(Caller::through(&root)).is_some());
        assert!(dropped.check(Caller::through(&early)).is_ok());
        assert!(dropped.check(Caller::through(&late)).is_err());
    }

    #[test]
    fn a_long_chain_of_clones_is_bounded_and_keeps_its_link() {
        let mut dropped = DroppedRecords::default();
        let mut handle = Identity::default();
        for _ in 0..1000 {
            handle = handle.clone();
        }
        assert!(handle.lineage().count() < 100);
        let buffer = || dropped.handle_buffered(Caller::through(&handle.clone()), Lsn::FIRST, true);
        thread::scope(|scope| scope.spawn(buffer).join().unwrap());
        dropped.handle_refused(Lsn::FIRST, &AppendError::Closed);
        assert!(dropped.is_marked(Caller::through(&handle.clone())));
    }

    #[test]
    fn a_refusal_marks_only_the_parties_of_its_records() {
        let mut dropped = DroppedRecords::default();
        let [earlier, later] = [Identity::default(), Identity::default()];
        dropped.handle_buffered(Caller::through(&earlier), Lsn::new(5), true);
        dropped.handle_buffered(Caller::through(&later), Lsn::new(6), true);
        dropped.handle_refused(Lsn::new(6), &AppendError::Closed);
        assert!(dropped.take_report_for_sync(Caller::through(&later)).is_some());
        assert!(dropped.check(Caller::through(&earlier)).is_ok());

        dropped.handle_refused(Lsn::new(5), &AppendError::Closed);
        dropped.take_report_for_sync(Caller::default());
        assert!(dropped.check(Caller::through(&earlier)).is_err());
    }

    struct Task;

    impl Wake for Task {
        fn wake(self: Arc<Self>) {}
    }

    #[test]
    fn the_marks_of_tasks_are_bounded() {
        let mut dropped = DroppedRecords::default();
        let handle = Identity::default();
        let wakers: Vec<Waker> = (0..=MARKED_TASKS_MAX).map(|_| Arc::new(Task).into()).collect();
        for waker in &wakers {
            let polled =
                pin!(Caller::through(&handle).in_task()).poll(&mut Context::from_waker(waker));
            let Poll::Ready(caller) = polled else { panic!("it never waits") };
            dropped.handle_buffered(caller, Lsn::FIRST, false);
        }
        dropped.handle_refused(Lsn::FIRST, &AppendError::Closed);
        assert_eq!(dropped.marked.len(), wakers.len() + 3);

        dropped.handle_buffered(Caller::through(&handle), Lsn::FIRST, true);
        dropped.handle_refused(Lsn::FIRST, &AppendError::Closed);
        assert_eq!(dropped.marked.len(), 3);
        assert!(dropped.take_report(Caller::through(&handle)).is_some());
        assert!(dropped.take_report_for_sync(Caller::default()).is_some(), "no task has got it");
    }
}
