//! Readers that follow the whole log, at each visibility. The client's `Cursor` and `SeenEpochs`
//! decide what they return. This file takes the steps of `client::reader` and `server::reading`.
//!
//! After a changed history, a reader drops its records from the reported LSN on, and starts again
//! there, as a program would.
//!
//! Invariants
//!  SIM-READERS-1. In the end each reader has exactly the committed records. Checked in
//!      `World::check_readers_are_done`.
//!  SIM-READERS-2. Only a reader at `durable` gets a record that is not committed, or a changed
//!      history.
//!  SIM-READERS-3. A linearizable read has every record that was acknowledged at `quorum` before
//!      it, also on a degraded leader.

use cairnlog_client::client::cursor::{Cursor, RecordMismatch};
use cairnlog_client::client::options::{ReadOptions, Visibility};
use cairnlog_client::client::reader::Record;
use cairnlog_client::client::seen_epochs::SeenEpochs;
use cairnlog_client::wire::request::{Reason, WireRecord};
use cairnlog_engine::Lsn;
use cairnlog_protocol::epoch_list::EpochList;
use cairnlog_protocol::node_id::NodeId;

use crate::node::read::degraded::has_every_commit;
use crate::node::read::visibility::visible_lsn;
use crate::sim::Broken;
use crate::sim::check::DiskState;
use crate::sim::world::{LEASE_MS, World};

/// The most records in a response.
const RESPONSE_RECORDS_MAX: u64 = 32;
/// The share of turns in which a lane breaks, until the faults end.
const BROKEN_LANE_PER_MILLE: u64 = 15;
/// The share of reads that start at a leader, although any node would do.
const LEADER_PER_MILLE: u64 = 600;
/// A waiting reader at `durable` asks for the epochs this often.
const POLL_INTERVAL_MS: u64 = 1000;

pub(super) struct Reader {
    visibility: Visibility,
    cursor: Cursor,
    /// Set at `durable`.
    epochs: Option<SeenEpochs>,
    lane: Option<Lane>,
    /// The node at which the next read starts, because the last one ended without a failure.
    returns_to: Option<NodeId>,
    /// The records that the program has got and not dropped, from the first LSN on.
    records: Vec<Vec<u8>>,
}

/// A read on one process.
#[derive(Clone, Copy)]
struct Lane {
    node: NodeId,
    process: u64,
    /// The next record that the node sends.
    next_lsn: Lsn,
    /// The node sends nothing until the records before this LSN are visible.
    min_lsn: Lsn,
    poll_ms: u64,
}

impl Reader {
    pub(super) fn at_each_visibility() -> Vec<Reader> {
        use Visibility::{Committed, Durable, Linearizable};
        let new = |visibility| Reader::after(Vec::new(), visibility);
        [Durable, Durable, Committed, Linearizable].map(new).into()
    }

    /// A new reader, for a program that has these records.
    fn after(records: Vec<Vec<u8>>, visibility: Visibility) -> Reader {
        let from = Some(Lsn::FIRST.plus(records.len() as u64));
        let mut options = ReadOptions::default().with_visibility(visibility);
        options.from = from;
        options.follows = true;
        let epochs = (visibility == Visibility::Durable).then(SeenEpochs::default);
        let cursor = Cursor::new(options);
        Reader { visibility, cursor, epochs, lane: None, returns_to: None, records }
    }

    fn note_failure(&mut self) {
        if let Some(seen) = &mut self.epochs {
            seen.note_failure();
        }
    }
}

impl World {
    pub(super) fn advance_readers(&mut self) -> Result<(), Broken> {
        let mut readers = std::mem::take(&mut self.losses.readers);
        for reader in &mut readers {
            match reader.lane.take() {
                Some(lane) => self.continue_read(reader, lane)?,
                None => self.start_read(reader)?,
            }
        }
        self.losses.readers = readers;
        Ok(())
    }

    fn start_read(&mut self, reader: &mut Reader) -> Result<(), Broken> {
        let is_linearizable = reader.visibility == Visibility::Linearizable;
        let node = if let Some(node) = reader.returns_to.take() {
            Some(node).filter(|id| self.is_awake(*id))
        } else if is_linearizable || self.random.per_mille(LEADER_PER_MILLE) {
            self.pick_claimed_leader()
        } else {
            Some(self.random.pick(&self.node_ids())).filter(|id| self.is_awake(*id))
        };
        let Some(node) = node else {
            reader.note_failure();
            return Ok(());
        };
        if is_linearizable && !self.admit_linearizable_read(node)? {
            return Ok(());
        }

        if let Some(seen) = &mut reader.epochs {
            let list = self.epoch_list(node);
            if seen.divergence_in(&list).is_some() {
                let at_leader =
                    self.pick_claimed_leader().map(|leader| self.epoch_list_of_leader(leader));
                match at_leader.and_then(|list| seen.divergence_at_leader(&list, None)) {
                    Some(resume_lsn) => self.resume_reader(reader, node, resume_lsn),
                    None => seen.note_failure(),
                }
                return Ok(());
            }
            seen.continue_in(list);
        }

        let request = reader.cursor.request();
        reader.lane = Some(Lane {
            node,
            process: self.running(node).number,
            next_lsn: request.from.unwrap_or(Lsn::FIRST),
            min_lsn: request.min_lsn.unwrap_or(Lsn::NONE),
            poll_ms: self.now_ms + POLL_INTERVAL_MS,
        });
        Ok(())
    }

    /// Whether a leader starts a linearizable read now. Checks SIM-READERS-3 if it does.
    fn admit_linearizable_read(&mut self, id: NodeId) -> Result<bool, Broken> {
        let process = self.running(id);
        let progress = process.progress();
        let replica = process.storage.replica();
        let is_confirmed = progress.is_confirmed(self.now_ms, self.now_ms, LEASE_MS);
        if !is_confirmed && !has_every_commit(&progress, replica, process.node().members().count())
        {
            self.request_confirmation(id);
            return Ok(false);
        }
        let end_lsn = visible_lsn(replica, Visibility::Linearizable.into());
        if let Some(lsn) = self.checker.last_acknowledged_lsn().filter(|lsn| *lsn >= end_lsn) {
            return Err(Broken(format!("a linearizable read on node {id} lacks LSN {lsn}")));
        }
        self.losses.report.linearizable_reads += 1;
        self.losses.report.linearizable_reads_while_degraded += u64::from(!is_confirmed);
        Ok(true)
    }

    fn epoch_list(&self, id: NodeId) -> EpochList {
        EpochList::of_epochs(&self.running(id).storage.replica().log().epochs())
    }

    fn epoch_list_of_leader(&self, id: NodeId) -> EpochList {
        let replica = self.running(id).storage.replica();
        self.epoch_list(id).with_commit_lsn(visible_lsn(replica, Visibility::Committed.into()))
    }

    /// Gives the reader the next response of its node. Puts the lane back unless the read ends.
    fn continue_read(&mut self, reader: &mut Reader, mut lane: Lane) -> Result<(), Broken> {
        let id = lane.node;
        let is_broken = self.process(id).is_none_or(|process| process.number != lane.process)
            || (!self.is_healed() && self.random.per_mille(BROKEN_LANE_PER_MILLE));
        if is_broken {
            reader.note_failure();
            return Ok(());
        }
        if !self.is_awake(id) {
            reader.lane = Some(lane);
            return Ok(());
        }

        let end_lsn = visible_lsn(self.running(id).storage.replica(), reader.visibility.into());
        if end_lsn < lane.min_lsn || end_lsn <= lane.next_lsn {
            reader.lane = self.wait_for_records(reader, lane);
            return Ok(());
        }
        let end_lsn = end_lsn.min(lane.next_lsn.plus(RESPONSE_RECORDS_MAX));
        let Some(records) = self.read_for_reader(id, lane.next_lsn, end_lsn)? else {
            reader.cursor.try_omit_last_record(Some(&Reason::Storage));
            reader.note_failure();
            return Ok(());
        };
        for record in records {
            if !self.pass_to_reader(reader, id, record)? {
                return Ok(());
            }
        }
        lane.next_lsn = end_lsn;
        reader.lane = Some(lane);
        Ok(())
    }

    /// Returns the lane if the reader keeps waiting on it.
    fn wait_for_records(&self, reader: &mut Reader, mut lane: Lane) -> Option<Lane> {
        if let Some(seen) = &mut reader.epochs
            && self.now_ms >= lane.poll_ms
        {
            lane.poll_ms = self.now_ms + POLL_INTERVAL_MS;
            if !seen.accepts_polled(&self.epoch_list(lane.node)) {
                reader.returns_to = Some(lane.node);
                return None;
            }
        }
        // Only the start of a read is linearizable, so that reader starts many.
        (reader.visibility != Visibility::Linearizable).then_some(lane)
    }

    /// The records as a server sends them. `None` if they are damaged on this node.
    fn read_for_reader(
        &self,
        id: NodeId,
        start_lsn: Lsn,
        end_lsn: Lsn,
    ) -> Result<Option<Vec<Record>>, Broken> {
        let log = self.running(id).storage.replica().log();
        let stored: Result<Vec<_>, _> = log.iter(start_lsn..end_lsn).and_then(Iterator::collect);
        match stored {
            Ok(stored) => {
                let sent = stored.iter().map(|record| WireRecord {
                    lsn: record.lsn,
                    epoch: record.epoch,
                    time_ms: record.time_ms,
                    data: record.bytes().to_vec().into(),
                });
                Ok(Some(sent.map(Record::from).collect()))
            }
            Err(_) if self.disk_state(id) == DiskState::Damaged => Ok(None),
            Err(error) => Err(Broken(format!("node {id} cannot read from {start_lsn}: {error}"))),
        }
    }

    /// Returns whether the read continues.
    fn pass_to_reader(
        &mut self,
        reader: &mut Reader,
        id: NodeId,
        record: Record,
    ) -> Result<bool, Broken> {
        if let Some(seen) = &mut reader.epochs
            && Some(record.lsn) >= reader.cursor.next_lsn()
            && !seen.accepts(&record)
        {
            reader.returns_to = Some(id);
            return Ok(false);
        }
        match (reader.cursor.handle_record(record), &mut reader.epochs) {
            (Ok(None), _) => {}
            (Ok(Some(record)), Some(seen)) => {
                seen.note_returned(record.lsn);
                reader.records.push(record.data.to_vec());
            }
            (Ok(Some(record)), None) => {
                // SIM-READERS-2: the checker fails if another record is ever committed there.
                self.checker.handle_committed_record(id, record.lsn, &record.data)?;
                reader.records.push(record.data.to_vec());
            }
            (Err(RecordMismatch::Replaced(lsn)), Some(seen)) => {
                let resume_lsn = seen.first_returned_lsn().unwrap_or(lsn);
                self.resume_reader(reader, id, resume_lsn);
                return Ok(false);
            }
            (Err(mismatch), _) => {
                let visibility = reader.visibility;
                return Err(Broken(format!("node {id} gives {mismatch:?} at {visibility:?}")));
            }
        }
        Ok(true)
    }

    /// Does what a program does after a changed history.
    fn resume_reader(&mut self, reader: &mut Reader, id: NodeId, resume_lsn: Lsn) {
        self.trace(id, || format!("makes a reader resume at {resume_lsn}"));
        let mut records = std::mem::take(&mut reader.records);
        let before = records.len();
        records.truncate(usize::try_from(resume_lsn.since(Lsn::FIRST)).unwrap_or(usize::MAX));
        self.losses.report.changed_histories += 1;
        self.losses.report.withdrawn_records += (before - records.len()) as u64;
        *reader = Reader::after(records, reader.visibility);
    }

    /// SIM-READERS-1.
    pub(super) fn check_readers_are_done(&self) -> Result<(), Broken> {
        let committed = self.checker.history().end_lsn().since(Lsn::FIRST);
        for Reader { visibility, records, .. } in &self.losses.readers {
            let lsns = (0..).map(|index| Lsn::FIRST.plus(index));
            let mut read = lsns.zip(records.iter().map(Vec::as_slice));
            let problem = match read.find(|(lsn, got)| self.checker.committed(*lsn) != Some(*got)) {
                Some((lsn, _)) => format!("a lost record at LSN {lsn}, and does not know"),
                None if records.len() as u64 == committed => continue,
                None => format!("only {} of {committed} records", records.len()),
            };
            return Err(Broken(format!("in the end a reader at {visibility:?} has {problem}")));
        }
        Ok(())
    }
}
