//! A model of the node's log: the positions at which its batches end.
//!
//! Owns the order and epochs of these positions, and which of them are durable. Like the engine, it
//! accepts only batches that continue the log. It does not check their bytes.

use std::collections::BTreeMap;

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::replica::{EpochBoundary, LogPosition, Missing, Promise};
use cairnlog_format::batch::EpochStart;
use cairnlog_protocol::divergence::Summary;
use cairnlog_protocol::members::Members;

pub(super) const LOG_ID: u128 = 7;
const BLOCK_BYTES: u64 = 512;

pub(super) struct Disk {
    pub(super) promised: Promise,
    /// The start of the log, then the end of each batch.
    places: Vec<LogPosition>,
    /// Number of durable positions.
    durable: usize,
    pub(super) commit_lsn: Lsn,
    pub(super) leads: bool,
    pub(super) members: Members,
    /// Data loss of this replica.
    pub(super) missing: Option<Missing>,
    incarnation: u128,
}

pub(super) fn position(place: &LogPosition) -> (u64, u64) {
    (place.segment, place.offset)
}

/// The epoch start of an epoch, the same in every log. A different one means a different log.
pub(super) fn start_of(epoch: Epoch) -> EpochStart {
    EpochStart { lineage_id: LOG_ID, incarnation: u128::from(epoch.get()), nonce: 1 }
}

/// The epochs of a log with these positions.
pub(super) fn epochs_of(places: &[LogPosition]) -> Vec<EpochBoundary> {
    let begins = places.windows(2).filter(|pair| pair[0].epoch != pair[1].epoch);
    let begun = |pair: &[LogPosition]| EpochBoundary {
        epoch: pair[1].epoch,
        start: start_of(pair[1].epoch),
        after: position(&pair[0]),
    };
    begins.map(begun).collect()
}

impl Disk {
    pub(super) fn new(incarnation: u128, members: Members) -> Disk {
        Disk {
            promised: Promise::default(),
            places: vec![LogPosition::START],
            durable: 1,
            commit_lsn: Lsn::NONE,
            leads: false,
            members,
            missing: None,
            incarnation,
        }
    }

    pub(super) fn durable(&self) -> LogPosition {
        self.places[self.durable - 1]
    }

    pub(super) fn end(&self) -> LogPosition {
        self.places[self.places.len() - 1]
    }

    pub(super) fn summary(&self) -> Summary {
        Summary {
            log_id: LOG_ID,
            lineage_id: LOG_ID,
            incarnation: self.incarnation,
            start_counter: 1,
            nonce: 1,
            promised: self.promised,
            epochs: epochs_of(&self.places[..self.durable]),
            end: self.durable(),
            first_lsn: Lsn::FIRST,
            commit_lsn: self.commit_lsn,
            missing: self.missing,
            members: self.members.clone(),
            histories: BTreeMap::new(),
        }
    }

    pub(super) fn sync(&mut self) {
        self.durable = self.places.len();
    }

    pub(super) fn promise(&mut self, promise: Promise) {
        self.leads = false;
        self.sync();
        assert!(promise.epoch > self.promised.epoch, "R2: the promised epoch increases");
        self.promised = promise;
    }

    /// Truncates the log at a position. Returns false if that is refused.
    pub(super) fn cut(&mut self, at: LogPosition) -> bool {
        let Some(index) = self.places.iter().position(|place| *place == at) else { return false };
        let is_kept = at == self.durable();
        if self.leads || (!is_kept && at.lsn < self.commit_lsn.min(self.end().lsn)) {
            return false;
        }
        self.places.truncate(index + 1);
        self.durable = self.places.len();
        true
    }

    /// Replaces the log by a snapshot that ends at a position. Returns false if that is refused.
    pub(super) fn install_snapshot(&mut self, at: LogPosition) -> bool {
        let is_committed = at.lsn < self.commit_lsn.min(self.end().lsn);
        let is_possible = at.segment > 0 && Epoch::NONE < at.epoch;
        if self.leads || is_committed || !is_possible || at.epoch > self.promised.epoch {
            return false;
        }
        if self.places.contains(&at) {
            return false;
        }
        self.places = vec![at];
        self.durable = 1;
        true
    }

    /// Appends batches up to `end`. Returns false if they do not continue the log.
    pub(super) fn append(&mut self, after: (u64, u64), end: LogPosition) -> bool {
        let last = self.end();
        let continues = after == position(&last) && position(&end) > after;
        let grows = end.lsn >= last.lsn && end.epoch >= last.epoch && end.epoch > Epoch::NONE;
        if self.leads || !continues || !grows || end.epoch > self.promised.epoch {
            return false;
        }
        self.places.push(end);
        self.sync();
        true
    }

    /// Begins an epoch as leader. Returns false if that is refused.
    pub(super) fn begin(&mut self, promise: Promise) -> bool {
        if self.promised != promise || self.end().epoch >= promise.epoch {
            return false;
        }
        self.leads = true;
        self.push(promise.epoch, 0);
        self.sync();
        true
    }

    /// Appends records as leader.
    pub(super) fn grow(&mut self, records: u64) {
        self.push(self.promised.epoch, records);
    }

    fn push(&mut self, epoch: Epoch, records: u64) {
        let LogPosition { segment, offset, lsn, link, .. } = self.end();
        let lsn = Lsn::new(lsn.get().saturating_add(records));
        let offset = offset.saturating_add(BLOCK_BYTES);
        let link = link.wrapping_add(1);
        self.places.push(LogPosition { segment: segment.max(1), offset, lsn, epoch, link });
    }

    /// The durable position at this segment and offset.
    pub(super) fn place_at(&self, at: (u64, u64)) -> Option<LogPosition> {
        self.places[..self.durable].iter().find(|place| position(place) == at).copied()
    }

    /// The position after `from`. `None` if `from` is not in the log, `Some(None)` if it is the
    /// end.
    pub(super) fn next(&self, from: LogPosition) -> Option<Option<LogPosition>> {
        let index = self.places.iter().position(|place| *place == from)?;
        Some(self.places.get(index + 1).copied())
    }
}
