//! Consumers of the log, and the bounds within which their positions must be (O7).

use cairnlog_engine::errors::Fault;
use cairnlog_engine::{Consumer, ConsumerError, Lsn, LsnRange};

use super::world::World;

const NAMES: [&str; 2] = ["mailer", "indexer"];

/// What is known of one consumer. Failed calls widen the bounds, and a commit narrows them again.
#[derive(Default)]
pub(super) struct KnownConsumer {
    handle: Option<Consumer>,
    /// Whether it exists for certain, and so holds trims back.
    exists: bool,
    /// The bounds of its stored position.
    lowest: Lsn,
    highest: Lsn,
    /// The highest position that any commit may have stored.
    highest_ever: Lsn,
    /// Whether the log may have been truncated since its last commit.
    is_behind_truncation: bool,
    /// Records that were removed while the handle was open, and whose removal it has not seen.
    removed: Vec<LsnRange>,
}

impl KnownConsumer {
    pub(super) fn close(&mut self) {
        self.handle = None;
        self.removed.clear();
    }

    /// A truncation at `lsn` begins, and may or may not take place.
    pub(super) fn note_truncating(&mut self, lsn: Lsn) {
        // After several truncations, a consumer may start again at the oldest record.
        self.lowest = if self.is_behind_truncation { Lsn::NONE } else { self.lowest.min(lsn) };
        self.is_behind_truncation = true;
    }

    pub(super) fn note_truncated(&mut self, removed: LsnRange) {
        self.highest = self.highest.min(removed.start);
        if self.handle.is_some() {
            self.removed.push(removed);
        }
    }

    /// If the newest block of a position cannot be read, the commit before it counts.
    pub(super) fn allow_earlier_commits(&mut self) {
        self.lowest = Lsn::NONE;
        self.highest = self.highest_ever;
    }

    /// No trim may drop the record at this LSN.
    pub(super) fn needed_lsn(&self) -> Lsn {
        if self.exists { self.highest } else { Lsn::MAX }
    }
}

fn index_of(consumer: u8) -> usize {
    usize::from(consumer) % NAMES.len()
}

impl World {
    /// Opens a consumer anew, and checks its position.
    pub(super) fn open_consumer(&mut self, consumer: u8) {
        let index = index_of(consumer);
        self.consumers[index].close();
        let handle = match self.log().consumer(NAMES[index]) {
            Ok(handle) => handle,
            Err(error) => return self.consumer_failed(error),
        };
        let first = self.log().first_lsn();
        let known = &mut self.consumers[index];
        let bounds = known.lowest.max(first)..=known.highest.max(first);
        let next = handle.next_lsn();
        assert!(bounds.contains(&next), "O7: {} is at {next}, not in {bounds:?}", NAMES[index]);
        known.exists = true;
        known.handle = Some(handle);
    }

    /// The consumer looks where it has to continue, as after a truncation.
    pub(super) fn rewind_consumer(&mut self, consumer: u8) {
        let first = self.log().first_lsn();
        let known = &mut self.consumers[index_of(consumer)];
        let Some(handle) = &known.handle else { return };
        let next = handle.next_lsn();
        assert!(next <= known.highest.max(first), "O7: it skips the records before {next}");
        known.removed.clear();
    }

    pub(super) fn commit(&mut self, consumer: u8, record: u16) {
        let index = index_of(consumer);
        if self.consumers[index].handle.is_none() {
            self.open_consumer(consumer);
        }
        let lsn = self.some_lsn(record);
        let durable = self.log().durable_lsn();
        let known = &mut self.consumers[index];
        let Some(handle) = &mut known.handle else { return };
        known.highest_ever = known.highest_ever.max(lsn.min(durable));
        match handle.commit(lsn) {
            Ok(()) => {
                assert!(lsn <= durable, "O7: a commit of {lsn} is past the end {durable}");
                let covers_removed = |removed: &LsnRange| removed.start < lsn && lsn <= removed.end;
                assert!(!known.removed.iter().any(covers_removed), "O7: {lsn} was removed");
                if known.removed.iter().any(|removed| removed.start < lsn) {
                    known.removed.clear();
                }
                known.lowest = lsn;
                known.highest = lsn;
                known.is_behind_truncation = false;
            }
            Err(ConsumerError::OutOfRange { .. }) => assert!(lsn > durable, "O7"),
            Err(ConsumerError::Truncated { .. }) => assert!(!known.removed.is_empty(), "O7"),
            Err(error) => {
                known.lowest = known.lowest.min(lsn);
                known.highest = known.highest.max(lsn);
                self.consumer_failed(error);
            }
        }
    }

    pub(super) fn remove_consumer(&mut self, consumer: u8) {
        let index = index_of(consumer);
        self.consumers[index].close();
        let removed = self.log().remove_consumer(NAMES[index]);
        let known = &mut self.consumers[index];
        match removed {
            Ok(()) => *known = KnownConsumer::default(),
            Err(error) => {
                known.exists = false;
                known.lowest = Lsn::NONE;
                self.consumer_failed(error);
            }
        }
    }

    /// Checks all consumers. No fault may be pending.
    pub(super) fn check_consumers(&mut self) {
        let listed = self.log().consumers().unwrap_or_else(|error| panic!("O7: {error}"));
        for (consumer, name) in (0..).zip(NAMES) {
            let is_listed = listed.iter().any(|position| position.name == name);
            assert!(is_listed || !self.consumers[index_of(consumer)].exists, "O7: {name} is gone");
            self.open_consumer(consumer);
            assert!(self.consumers[index_of(consumer)].handle.is_some(), "O7: {name} fails");
        }
    }

    fn consumer_failed(&mut self, error: ConsumerError) {
        match error {
            ConsumerError::Io(failure) => self.reopen_if_failed(&failure),
            // An injected read error.
            ConsumerError::Damaged { fault: Fault::Unreadable, .. } => {}
            error => panic!("O7: {error}"),
        }
    }
}
