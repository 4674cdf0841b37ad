//! The log under test, its disk, and its model.
//!
//! Owns [`World`], and how it returns to an open log after a failure. The operations are in
//! `appends`, `reads`, `consumers`, `checkpoints`, `faults` and `restarts`.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use cairnlog_engine::answers::Truncated;
use cairnlog_engine::errors::{AppendError, ChangeError, Fault, IoFailure, OpenError, ReadError};
use cairnlog_engine::offline::{ForkReader, verify_on};
use cairnlog_engine::sim::{OperationKind, POWER_CUT, PowerCut, SimDisk};
use cairnlog_engine::{Log, Lsn, Records, Ticket, Verdict};
use cairnlog_format::fork::file_name;

use super::Operation;
use super::appends::Producer;
use super::checkpoints::KnownCheckpoints;
use super::consumers::KnownConsumer;
use super::faults::{DirectorySyncs, WatchedDisk};
use crate::model::{Model, OPERATION_KINDS, config};

/// Attempts to open the log. Each injected fault can make one fail.
const OPENS_MAX: usize = 100;
/// After this many failed attempts, a restart ends a fault that lasts.
const OPENS_BEFORE_RESTART: usize = 3;
/// Three such records fill a segment. Packing begins with the third segment.
const FILL_RECORD_BYTES: u16 = 19_000;
const FILL_RECORDS_MAX: u8 = 12;

/// An iterator that lives for several operations.
pub(super) struct OpenIterator {
    pub(super) records: Records,
    /// The LSN of the record that it must return next.
    pub(super) next: Lsn,
}

pub(super) struct World {
    pub(super) disk: SimDisk,
    seed: u64,
    queue_depth: usize,
    /// `Some` between two operations.
    pub(super) log: Option<Log>,
    pub(super) model: Model,
    /// Producer id and sequence of each record, at index LSN - 1.
    pub(super) producers: Vec<Option<Producer>>,
    pub(super) last_sequence: u64,
    pub(super) tickets: VecDeque<Pending>,
    /// The first buffered record that is not durable.
    pub(super) buffered: Option<Lsn>,
    /// A buffered record was dropped, and no call has reported it.
    pub(super) must_report_drop: bool,
    /// Records above `acknowledged` may differ between log and model.
    pub(super) has_unknown_records: bool,
    pub(super) first: Lsn,
    /// LSN of a truncation whose outcome is unknown.
    truncating: Option<Lsn>,
    /// Possible values of the cell: the last one set, and those of interrupted calls since.
    cells: Vec<Vec<u8>>,
    directory_syncs: DirectorySyncs,
    pub(super) iterator: Option<OpenIterator>,
    pub(super) reader_records: Option<OpenIterator>,
    pub(super) consumers: [KnownConsumer; 2],
    pub(super) checkpoints: KnownCheckpoints,
    /// Whether the next open turns packing on.
    packs: bool,
    /// Whether a disk error or a power cut was planned since the last restart.
    pub(super) has_faults: bool,
    /// Whether one of them is a read error.
    pub(super) has_read_faults: bool,
    /// Whether all calls fail from some point on, until a restart.
    pub(super) has_lasting_fault: bool,
}

/// A ticket that is not settled.
pub(super) struct Pending {
    pub(super) ticket: Ticket,
    pub(super) first: Lsn,
    pub(super) records: Vec<Vec<u8>>,
}

impl World {
    pub(super) fn new(seed: u64, queue_depth: usize) -> World {
        let mut model = Model::default();
        model.acknowledged = Lsn::FIRST;
        let mut world = World {
            disk: SimDisk::new(seed),
            seed,
            queue_depth,
            log: None,
            model,
            producers: Vec::new(),
            last_sequence: 0,
            tickets: VecDeque::new(),
            buffered: None,
            must_report_drop: false,
            has_unknown_records: false,
            first: Lsn::FIRST,
            truncating: None,
            cells: vec![Vec::new()],
            directory_syncs: DirectorySyncs::default(),
            iterator: None,
            reader_records: None,
            consumers: Default::default(),
            checkpoints: KnownCheckpoints::default(),
            packs: false,
            has_faults: false,
            has_read_faults: false,
            has_lasting_fault: false,
        };
        world.open();
        world
    }

    pub(super) fn log(&self) -> &Log {
        self.log.as_ref().expect("the log is open between two operations")
    }

    /// The disk, for a program that is started now.
    pub(super) fn watched_disk(&self) -> Arc<WatchedDisk> {
        Arc::new(WatchedDisk { disk: self.disk.clone(), syncs: self.directory_syncs.clone() })
    }

    pub(super) fn run(&mut self, operation: &Operation) {
        match *operation {
            Operation::Trim { record } => self.trim(record),
            Operation::Truncate { record } => self.truncate_log(record),
            Operation::SetCell { bytes } => self.set_cell(bytes),
            Operation::Close => self.close(),
            Operation::OpenConsumer { consumer } => self.open_consumer(consumer),
            Operation::RewindConsumer { consumer } => self.rewind_consumer(consumer),
            Operation::Commit { consumer, record } => self.commit(consumer, record),
            Operation::RemoveConsumer { consumer } => self.remove_consumer(consumer),
            Operation::Checkpoint { record, bytes } => {
                self.checkpoint(self.some_lsn(record), bytes)
            }
            Operation::CheckpointAgain { bytes } => self.checkpoint_again(bytes),
            Operation::ReadCheckpoint => self.check_newest_checkpoint(),
            Operation::Fill { records } => {
                for _ in 0..=records % FILL_RECORDS_MAX {
                    self.run_append(&Operation::Append { bytes: FILL_RECORD_BYTES });
                }
            }
            Operation::Pack => {
                self.packs = true;
                self.close();
            }
            Operation::CutPower { operations } => {
                self.has_faults = true;
                self.disk.cut_at(self.disk.operations() + 1 + u64::from(operations));
            }
            Operation::Fail { kind, nth, full } => {
                let kind = OPERATION_KINDS[usize::from(kind) % OPERATION_KINDS.len()];
                let error = if full { io::ErrorKind::StorageFull } else { io::ErrorKind::Other };
                self.has_faults = true;
                self.has_read_faults |= kind == OperationKind::Read;
                self.disk.fail_nth(kind, u64::from(nth % 16) + 1, error);
            }
            Operation::FailCalls(calls) => self.fail_calls(calls),
            Operation::Restart { stop, tool, calls } => self.restart_with(stop, tool, calls),
            Operation::SetSpace { kib } => {
                let bytes = (kib < u8::MAX).then(|| u64::from(kib) << 10);
                self.disk.set_free_bytes(bytes);
            }
            Operation::SetClock { ms } => self.disk.set_now_ms(u64::from(ms)),
            _ if operation.appends() => self.run_append(operation),
            _ => self.run_read(operation),
        }
        let durable = self.log().durable_lsn();
        let end = self.log().end_lsn();
        assert!(self.model.acknowledged <= durable && durable <= end);
        self.note_dropped(end);
        self.note_durable();
        if self.has_read_faults {
            self.consumers.iter_mut().for_each(KnownConsumer::allow_earlier_commits);
        }
    }

    /// Every record below `durable_lsn` counts as acknowledged.
    pub(super) fn note_durable(&mut self) {
        let durable = self.log().durable_lsn();
        self.model.acknowledge(durable);
        self.buffered = self.buffered.filter(|lsn| *lsn >= durable);
    }

    /// Removes the records from `end` on from the model, if the log dropped them because it had no
    /// segment for them.
    pub(super) fn note_dropped(&mut self, end: Lsn) {
        if end < self.model.end_lsn() {
            self.must_report_drop |= self.buffered.is_some_and(|lsn| lsn >= end);
            self.buffered = self.buffered.filter(|lsn| *lsn < end);
            self.truncate(end);
        }
    }

    fn truncate(&mut self, end: Lsn) {
        self.model.truncate(end);
        self.producers.truncate(self.model.records.len());
    }

    fn close(&mut self) {
        self.close_log();
        self.open();
    }

    pub(super) fn close_log(&mut self) {
        self.drop_handles();
        let log = self.log.take().expect("the log is open between two operations");
        match log.close() {
            Ok(()) => {
                assert!(
                    !self.must_report_drop,
                    "O5: a buffered record was dropped, and `close` reports no error"
                );
                self.model.acknowledge(self.model.end_lsn());
                self.settle_tickets();
            }
            Err(error) => {
                self.settle_tickets();
                self.restart_after_power_cut(failure_of(&error));
            }
        }
    }

    fn trim(&mut self, record: u16) {
        let lsn = self.some_lsn(record);
        let durable = self.log().durable_lsn();
        let before = self.log().first_lsn();
        match self.log().trim(lsn) {
            Ok(first) => {
                assert!(lsn <= durable && first <= lsn.max(self.first), "O4");
                assert!(first >= self.first, "O4: trimmed records are back");
                let consumers = self.consumers.iter().map(KnownConsumer::needed_lsn);
                let needed = consumers.fold(self.checkpoints.needed_lsn(), Lsn::min);
                assert!(first <= needed.max(before), "O7, O8: LSN {needed} was still needed");
                self.first = first;
            }
            Err(ChangeError::OutOfRange { .. }) => assert!(lsn > durable),
            // Some segments may be gone.
            Err(ChangeError::Full(_)) => self.first = self.log().first_lsn(),
            Err(ChangeError::Poisoned(failure)) => self.reopen(Some(&failure)),
            Err(error) => panic!("trim: {error}"),
        }
    }

    fn truncate_log(&mut self, record: u16) {
        self.drop_readers();
        self.run_append(&Operation::WaitForAll);
        self.run_append(&Operation::Sync);
        let lsn = self.some_lsn(record);
        let durable = self.log().durable_lsn();
        if self.has_unknown_records || durable < self.model.end_lsn() {
            return;
        }
        self.truncating = Some(lsn);
        self.consumers.iter_mut().for_each(|consumer| consumer.note_truncating(lsn));
        match self.log().truncate(lsn) {
            Ok(truncated) => {
                assert_eq!(truncated.given_up, lsn..durable, "O4");
                self.check_fork(&truncated);
                self.truncated(lsn);
            }
            Err(ChangeError::OutOfRange { .. }) => assert!(lsn > durable),
            Err(ChangeError::BeforeCheckpoints { .. }) => {
                assert!(self.checkpoints.has_one_after(lsn), "O8");
            }
            Err(ChangeError::Full(_)) => {}
            Err(ChangeError::NotTruncated(failure)) if failure.source.kind() != POWER_CUT => {}
            Err(ChangeError::Unreadable(ReadError::Io(failure)))
                if failure.source.kind() != POWER_CUT => {}
            Err(
                ChangeError::NotTruncated(failure)
                | ChangeError::Unreadable(ReadError::Io(failure))
                | ChangeError::Poisoned(failure),
            ) => self.reopen(Some(&failure)),
            Err(error) => panic!("truncate: {error}"),
        }
        self.truncating = None;
    }

    /// Checks O11 on a copy of the disk, which has no faults.
    fn check_fork(&self, truncated: &Truncated) {
        let lsns = &truncated.given_up;
        if lsns.is_empty() {
            return;
        }
        let disk = self.disk.after(PowerCut::LosingAll);
        let mut forks = ForkReader::list_on(&disk).expect("the copy has no faults").into_iter();
        let fork = forks.find(|(lsn, epoch)| truncated.fork == Some(file_name(*lsn, *epoch)));
        let (lsn, epoch) = fork.unwrap_or_else(|| panic!("O11: no fork after {truncated:?}"));
        let mut fork = ForkReader::open_on(&disk, lsn, epoch).expect("O11: the fork opens");
        let records = std::iter::from_fn(|| fork.next_record().expect("O11").map(Ok));
        assert_eq!(self.model.check_records(lsns.start, records).ok(), Some(lsns.end), "O11");
    }

    fn truncated(&mut self, lsn: Lsn) {
        let end = self.model.end_lsn();
        self.consumers.iter_mut().for_each(|consumer| consumer.note_truncated(lsn..end));
        self.checkpoints.note_truncated(lsn);
        self.model.acknowledged = lsn;
        self.truncate(lsn);
    }

    fn set_cell(&mut self, bytes: u8) {
        let cell = vec![bytes; usize::from(bytes) * 4];
        self.cells.push(cell.clone());
        match self.log().set_cell(&cell) {
            Ok(()) => self.cells = vec![cell],
            Err(ChangeError::Full(_)) => {
                self.cells.pop();
            }
            Err(ChangeError::Poisoned(failure)) => self.reopen(Some(&failure)),
            Err(error) => panic!("set_cell: {error}"),
        }
    }

    /// An LSN of the log, or one of the two after its end.
    pub(super) fn some_lsn(&self, record: u16) -> Lsn {
        let count = self.model.end_lsn().since(self.first) + 2;
        self.first.plus(u64::from(record) % count)
    }

    /// Continues after a failed append: with the open log, or by opening it again.
    pub(super) fn recover(&mut self, error: &AppendError) {
        match error {
            AppendError::Full(failure) | AppendError::NoSegment(failure)
                if failure.source.kind() != POWER_CUT =>
            {
                self.note_dropped(self.log().end_lsn());
            }
            AppendError::Full(_) | AppendError::NoSegment(_) | AppendError::Poisoned(_) => {
                self.reopen(failure_of(error));
            }
            error => panic!("append: {error}"),
        }
    }

    /// Drops the log without closing it, and opens it again.
    pub(super) fn reopen(&mut self, failure: Option<&IoFailure>) {
        self.drop_handles();
        self.note_durable();
        self.log = None;
        self.settle_tickets();
        self.restart_after_power_cut(failure);
        self.open();
    }

    /// Continues after a call that failed. The next append finds out whether the log is poisoned.
    pub(super) fn reopen_if_failed(&mut self, failure: &IoFailure) {
        if failure.source.kind() == POWER_CUT {
            self.reopen(Some(failure));
        }
    }

    /// Drops everything that keeps the log open.
    pub(super) fn drop_handles(&mut self) {
        self.drop_readers();
        self.consumers.iter_mut().for_each(KnownConsumer::close);
    }

    fn drop_readers(&mut self) {
        self.iterator = None;
        self.reader_records = None;
    }

    /// Settles all tickets after the log was closed or dropped.
    pub(super) fn settle_tickets(&mut self) {
        for pending in std::mem::take(&mut self.tickets) {
            // The records of a failed ticket may still be in the log.
            let _ = self.settle(pending);
        }
    }

    fn restart_after_power_cut(&mut self, failure: Option<&IoFailure>) {
        if failure.is_none_or(|failure| failure.source.kind() == POWER_CUT) {
            self.restart();
        }
    }

    pub(super) fn restart(&mut self) {
        self.seed += 1;
        self.directory_syncs = DirectorySyncs::default();
        self.has_lasting_fault = false;
        self.has_faults = false;
        self.has_read_faults = false;
        self.disk.restart(self.seed);
    }

    /// Opens the log. Only an injected fault may prevent that.
    pub(super) fn open(&mut self) {
        self.disk.set_queue_depth(self.queue_depth);
        for attempt in 0..OPENS_MAX {
            let is_stuck = self.has_lasting_fault && attempt >= OPENS_BEFORE_RESTART;
            if is_stuck || self.directory_syncs.has_failed() {
                self.restart();
            }
            let mut config = config();
            config.pack = self.packs;
            match Log::open_on(self.watched_disk(), config) {
                Ok((log, report)) => {
                    assert_not_damaged(&report.verdict);
                    assert!(report.first_lsn >= self.first, "O4: trimmed records are back");
                    self.first = report.first_lsn;
                    if self.truncating.take() == Some(report.end_lsn) {
                        self.truncated(report.end_lsn);
                    }
                    self.truncate(report.end_lsn);
                    match self.learn_unknown_records(&log) {
                        Ok(()) => return self.take_over(log),
                        Err(ReadError::Io(failure)) => self.restart_after_power_cut(Some(&failure)),
                        Err(error) => panic!("O3: {error}"),
                    }
                }
                Err(OpenError::Io(failure)) => self.restart_after_power_cut(Some(&failure)),
                Err(OpenError::Full(_)) => self.disk.set_free_bytes(None),
                Err(OpenError::Damaged { report, .. }) if is_unreadable(&report.verdict) => {
                    // The cause is one fault or several, or a power cut.
                    if attempt > OPENS_MAX / 2 {
                        self.restart();
                    }
                }
                Err(error) => panic!("O2: {error}"),
            }
        }
        panic!("O2: the log does not open after {OPENS_MAX} attempts");
    }

    /// Takes the records from the log that may differ from those of the model.
    fn learn_unknown_records(&mut self, log: &Log) -> Result<(), ReadError> {
        if self.has_unknown_records {
            for record in log.iter(self.model.acknowledged.max(log.first_lsn())..)? {
                self.model.replace(&record?);
            }
            self.has_unknown_records = false;
        }
        Ok(())
    }

    /// Continues with an opened log. The records that recovery found count as acknowledged.
    fn take_over(&mut self, log: Log) {
        let cell = log.cell();
        assert!(self.cells.contains(&cell), "O4: {cell:?}");
        self.cells = vec![cell];
        self.buffered = None;
        self.must_report_drop = false;
        self.model.acknowledge(log.durable_lsn());
        self.log = Some(log);
    }

    /// Checks the log at the end, without faults.
    pub(super) fn end(mut self) {
        self.drop_handles();
        self.note_durable();
        self.log = None;
        self.settle_tickets();
        self.restart();
        self.disk.set_free_bytes(None);
        self.open();
        self.read_all().unwrap_or_else(|error| panic!("O3: {error}"));
        self.check_newest_checkpoint();
        self.check_consumers();
        self.run(&Operation::Append { bytes: 1000 });
        self.drop_handles();
        let log = self.log.take().expect("the log is open");
        log.close().unwrap_or_else(|error| panic!("no faults are left: {error}"));
        let report = verify_on(&self.disk, &mut |_, _| {});
        let report = report.unwrap_or_else(|error| panic!("no faults are left: {error}"));
        assert!(report.is_whole(), "O2: {report:?}");
        assert_eq!((report.verdict, report.end_lsn), (Verdict::Clean, self.model.end_lsn()));
    }
}

pub(super) fn assert_not_damaged(verdict: &Verdict) {
    let torn = matches!(verdict, Verdict::Clean | Verdict::TornTail { .. });
    assert!(torn || is_unreadable(verdict), "O2: {verdict}");
}

/// Whether the verdict comes from an injected read error.
fn is_unreadable(verdict: &Verdict) -> bool {
    matches!(verdict, Verdict::Damaged(corruption) if corruption.fault == Fault::Unreadable)
}

pub(super) fn failure_of(error: &AppendError) -> Option<&IoFailure> {
    match error {
        AppendError::Full(failure)
        | AppendError::NoSegment(failure)
        | AppendError::Poisoned(failure) => Some(failure),
        _ => None,
    }
}
