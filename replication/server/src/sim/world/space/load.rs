//! The clients and the operator of a run with fixed disks. All append at `quorum`.
//!
//! One stream gets most bytes. Where compaction can free the disk, other records lie between them:
//! those of a small stream that stays, and those of streams with an age limit.

use cairnlog_client::wire::request::Ack;
use cairnlog_engine::Lsn;
use cairnlog_protocol::node_id::NodeId;

use super::TURN_MS;
use super::disks::Disks;
use crate::sim::Broken;
use crate::sim::random::Random;
use crate::sim::record::{LIMITED_STREAMS, SCRATCH_STREAMS};
use crate::sim::world::World;
use crate::sim::world::request::{Change, Limit, Request};

pub(super) const LARGEST_STREAM: &str = SCRATCH_STREAMS[0];
const LASTING_STREAM: &str = SCRATCH_STREAMS[1];
/// The lasting stream gets the first records, and then this share, until it has 1/16 of the
/// smallest disk.
const LASTING_PER_MILLE: u64 = 100;
const LASTING_DIVISOR: u64 = 16;
/// The longest record of a run has one of these lengths. The last one lengthens a first segment.
const RECORD_BYTES_MAX: [u64; 4] = [32 << 10, 64 << 10, 64 << 10, 160 << 10];
/// The length of the records that test whether appends have resumed.
const PROBE_BYTES: u64 = 16 << 10;
/// The share of turns in which a stream with an age limit gets a record.
const LIMITED_PER_MILLE: u64 = 400;
/// The age limits are multiples of this time, so that a trim is due in each second of a long wait.
const AGE_STEP_SECONDS: u64 = 2;
/// A refused client tries again at this interval, and a leader looks for due trims.
const RETRY_MS: u64 = 8 * TURN_MS;
/// The writers keep their uncommitted records below this size. A former leader has to save those in
/// a fork before it follows again, for which a full disk has only its reserve.
const UNCOMMITTED_BYTES_MAX: u64 = 256 << 10;

/// When compaction is turned on, and who asks for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Compaction {
    /// Only whole segments are dropped, so the log has no other streams.
    Never,
    /// By the operator, after the first deletion.
    WhenFull,
    /// From the start. The operator only deletes.
    Automatic,
    /// From the start. The operator also asks for it after each deletion.
    Requested,
}

/// What the clients of a run do.
#[derive(Debug)]
pub(super) struct Load {
    compaction: Compaction,
    record_bytes_min: u64,
    record_bytes_max: u64,
    lasting_bytes_max: u64,
    has_retention: bool,
    /// Whether a client changes a setting again and again while the disks are full.
    repeats_settings: bool,
    /// The operator waits for the compaction of what was dead at this LSN.
    requested_lsn: Option<Lsn>,
}

impl Load {
    pub(super) fn pick(disks: &Disks, random: &mut Random) -> Load {
        use Compaction::{Automatic, Never, Requested, WhenFull};

        let compaction = random.pick(&[Never, WhenFull, Automatic, Requested]);
        let has_lasting_stream = compaction != Never && random.per_mille(500);
        let has_retention = compaction != Never && random.per_mille(700);
        let lasting_bytes_max = disks.smallest_bytes() / LASTING_DIVISOR;
        Load {
            compaction,
            record_bytes_min: 0,
            record_bytes_max: random.pick(&RECORD_BYTES_MAX),
            lasting_bytes_max: if has_lasting_stream { lasting_bytes_max } else { 0 },
            has_retention,
            repeats_settings: has_retention && random.per_mille(600),
            requested_lsn: None,
        }
    }

    /// Records of this length, between which some stay, in a log that is not compacted yet.
    #[cfg(test)]
    pub(super) fn of_equal_records(bytes: u64) -> Load {
        Load {
            compaction: Compaction::WhenFull,
            record_bytes_min: bytes,
            record_bytes_max: bytes + 1,
            lasting_bytes_max: 2 * PROBE_BYTES,
            has_retention: false,
            repeats_settings: false,
            requested_lsn: None,
        }
    }

    pub(super) fn end_filling(&mut self) {
        self.requested_lsn = None;
    }
}

impl World {
    /// A turn of the writers.
    pub(super) fn append_to_fill(&mut self) -> Result<(), Broken> {
        let Some(leader) = self.leader_that_keeps_up() else { return Ok(()) };
        let Load { compaction, lasting_bytes_max, has_retention, .. } = self.space_run().load;
        if matches!(compaction, Compaction::Automatic | Compaction::Requested)
            && !self.has_compaction(leader)
        {
            return self.send_change(leader, Change::Erase(Lsn::NONE));
        }

        if has_retention && self.random.per_mille(LIMITED_PER_MILLE) {
            let index = self.random.index(LIMITED_STREAMS.len());
            let limit = Limit::AgeSeconds(AGE_STEP_SECONDS * (1 + index as u64));
            self.send_change(leader, Change::LimitedStream(LIMITED_STREAMS[index], limit))?;
        }
        let lasting_bytes = self.living_bytes(LASTING_STREAM);
        let is_lasting_due = lasting_bytes == 0 || self.random.per_mille(LASTING_PER_MILLE);
        if is_lasting_due && lasting_bytes < lasting_bytes_max {
            return self.append_record(leader, LASTING_STREAM, PROBE_BYTES);
        }
        let Load { record_bytes_min, record_bytes_max, .. } = self.space_run().load;
        let bytes = record_bytes_min + self.random.below(record_bytes_max - record_bytes_min);
        self.append_record(leader, LARGEST_STREAM, bytes)
    }

    /// A turn of the clients that a full disk has refused.
    pub(super) fn append_while_full(&mut self) -> Result<(), Broken> {
        if self.is_retry_due() {
            self.append_to_fill()?;
        }
        if self.space_run().load.repeats_settings
            && let Some(leader) = self.leader_that_keeps_up()
        {
            let limit = Limit::AgeSeconds(1 + self.random.below(2 * AGE_STEP_SECONDS));
            self.send_change(leader, Change::SetLimit(LIMITED_STREAMS[0], limit))?;
        }
        Ok(())
    }

    pub(super) fn append_to_probe(&mut self) -> Result<(), Broken> {
        match self.leader_that_keeps_up().filter(|_| self.is_retry_due()) {
            Some(leader) => self.append_record(leader, LARGEST_STREAM, PROBE_BYTES),
            None => Ok(()),
        }
    }

    pub(super) fn request_deletion(&mut self) -> Result<(), Broken> {
        match self.newest_leader().filter(|_| self.is_retry_due()) {
            Some(leader) => self.send_change(leader, Change::DeleteStream(LARGEST_STREAM)),
            None => Ok(()),
        }
    }

    /// Does what `cairnlog compact --confirm` does, if the operator of this run uses it.
    pub(super) fn request_compaction(&mut self) -> Result<(), Broken> {
        let Some(leader) = self.newest_leader().filter(|_| self.is_retry_due()) else {
            return Ok(());
        };
        if !matches!(self.space_run().load.compaction, Compaction::WhenFull | Compaction::Requested)
        {
            return Ok(());
        }
        if !self.has_compaction(leader) {
            return self.send_change(leader, Change::Erase(Lsn::NONE));
        }
        let committed_lsn = self.checker.history().end_lsn();
        let end_lsn = *self.space_run_mut().load.requested_lsn.get_or_insert(committed_lsn);
        for streams in self.processes().filter_map(|(_, process)| process.tables.streams()) {
            streams.request_compaction(end_lsn);
        }
        Ok(())
    }

    /// Lets the leader append the trims that are due, as a server does.
    pub(super) fn enforce_retention(&mut self) -> Result<(), Broken> {
        let Some(leader) = self.newest_leader().filter(|_| self.is_retry_due()) else {
            return Ok(());
        };
        let is_paused = self.running(leader).paused_until_ms > self.now_ms;
        let Some(streams) = self.streams_of_leader(leader).filter(|_| !is_paused) else {
            return Ok(());
        };
        let operations =
            streams.due().map_err(|error| Broken(format!("node {leader}: {error}")))?;
        for due in &operations {
            // After an error, the next scan finds the operation again.
            if streams.try_submit_due(streams.led(), due).is_ok_and(|is_stored| !is_stored) {
                streams.defer_due(due);
            }
        }
        if operations.is_empty() {
            return Ok(());
        }
        self.running_mut(leader).node_loop.log_wakeup.wake();
        self.process_outputs(leader)
    }

    /// Appends a record that packing can shrink by a quarter.
    fn append_record(
        &mut self,
        leader: NodeId,
        stream: &'static str,
        bytes: u64,
    ) -> Result<(), Broken> {
        let change = Change::Stream(stream);
        let mut record = self.clients.short_record(change, &mut self.random);
        let bytes = usize::try_from(bytes).expect("records are short");
        while record.len() < bytes / 4 * 3 {
            record.extend_from_slice(&self.random.number().to_le_bytes());
        }
        record.resize(bytes.max(record.len()), 0);
        let request =
            Request { records: vec![record], ..Request::without_records(Ack::Quorum, change) };
        self.open_lane(leader, vec![request])
    }

    fn leader_that_keeps_up(&self) -> Option<NodeId> {
        let uncommitted_max = UNCOMMITTED_BYTES_MAX / self.space_run().load.record_bytes_max;
        self.newest_leader().filter(|leader| {
            let process = self.running(*leader);
            let end_lsn = process.storage.replica().log().end_lsn();
            end_lsn.since(process.progress().commit_lsn) < uncommitted_max
                && process.appends.waiting_lanes() < 2
                && process.paused_until_ms <= self.now_ms
        })
    }

    fn has_compaction(&self, id: NodeId) -> bool {
        self.running(id).tables.streams().is_some_and(|streams| streams.compaction().is_on)
    }

    fn is_retry_due(&self) -> bool {
        self.now_ms.is_multiple_of(RETRY_MS)
    }
}
