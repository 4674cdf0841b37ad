//! The tables of a simulated node, and their checkpoints, as `node::tables` keeps them in a server.
//!
//! Invariant SIM-TABLES-1. The table of producers of each node matches the committed records, also
//! after a restart, a trim and the installation of a snapshot. Checked in
//! `World::checkpoint_tables`.

use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::internals::{Cleaner, CleaningLimits, ReplicaStreams, SavedStreams};
use cairnlog_engine::replica::Replica;

use super::{Work, World};
use crate::admission::Admitter;
use crate::producers::{
    ProducerTable, encode, follow, initial_table, table_for_leader, wait_for_pending_writes,
};
use crate::protocol::node_id::NodeId;
use crate::sim::Broken;
use crate::sim::check::DiskState;

/// The longest delay before the tables notice that a leader needs them.
const UPDATE_DELAY_MS_MAX: u64 = 40;

/// The tables of one process.
#[derive(Default)]
pub(super) struct Tables {
    /// The table of the committed records; `None` before the first update.
    producers: Option<ProducerTable>,
    /// `None` while the log has no streams, and after an error.
    streams: Option<ReplicaStreams>,
    /// It ends with `streams`, from which its pass reads.
    cleaner: Option<Cleaner>,
    /// The epoch that this node leads, once the admitter has its table.
    led: Option<Epoch>,
    /// The segment that the log ended in at the last checkpoint.
    checkpoint_segment: u64,
    is_update_scheduled: bool,
}

impl Tables {
    pub(super) fn streams(&self) -> Option<&ReplicaStreams> {
        self.streams.as_ref()
    }

    /// The cleaner, and the table that it works on. A new cleaner gets these limits.
    pub(super) fn cleaner(
        &mut self,
        limits: CleaningLimits,
    ) -> Option<(&mut Cleaner, &ReplicaStreams)> {
        let streams = self.streams.as_ref()?;
        Some((self.cleaner.get_or_insert_with(|| Cleaner::new(limits)), streams))
    }

    /// Whether the log has started a segment since the last checkpoint.
    pub(super) fn is_checkpoint_due(&self, replica: &Replica) -> bool {
        replica.durable_place().segment != self.checkpoint_segment
    }

    /// Makes a checkpoint due, although the log has not started a segment.
    pub(super) fn request_checkpoint(&mut self) {
        self.checkpoint_segment = 0;
    }

    /// Applies the committed records to the table of streams. On a damaged disk that may fail. The
    /// table is then read again later.
    pub(super) fn update_streams(&mut self, replica: &Replica) {
        if self.streams.is_none() && ReplicaStreams::are_on(replica) {
            self.streams = ReplicaStreams::open(replica).ok();
        }
        if let Some(streams) = &self.streams
            && (streams.follow().is_err() || streams.keep_index().is_err())
        {
            self.streams = None;
            self.cleaner = None;
        }
    }

    /// Applies the committed records to the table of producers.
    fn update_producers(&mut self, replica: &Replica) -> Result<&ProducerTable, String> {
        let table = match self.producers.take() {
            Some(table) => table,
            None => initial_table(replica).map_err(|error| error.to_string())?,
        };
        let table = self.producers.insert(table);
        let committed_lsn = replica.commit_lsn().min(replica.log().durable_lsn());
        follow(table, replica, committed_lsn).map_err(|error| error.to_string())?;
        Ok(table)
    }

    /// Brings both tables to the end of the log if this node leads a new epoch.
    fn handle_epoch(
        &mut self,
        replica: &Replica,
        led: Option<Epoch>,
        admitter: &mut Admitter,
    ) -> Result<(), String> {
        if led != self.led {
            admitter.handle_epoch(led);
            self.led = None;
            if led.is_some() {
                let committed = self.update_producers(replica)?;
                let table = table_for_leader(committed, replica);
                let table = table.map_err(|error| error.to_string())?;
                let table = table.ok_or("has a table of producers that is ahead of its log")?;
                admitter.handle_producer_table(table, replica.log());
            }
            self.led = led;
        }

        self.update_streams(replica);
        if let (Some(epoch), Some(streams)) = (self.led, &self.streams)
            && streams.led() != epoch
        {
            wait_for_pending_writes(replica).map_err(|error| error.to_string())?;
            streams.lead(epoch).map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Takes a checkpoint of both tables, if one is due.
    fn checkpoint_if_due(&mut self, replica: &Replica) -> Result<(), String> {
        let Some(producers) = &self.producers else { return Ok(()) };
        if !self.is_checkpoint_due(replica) {
            return Ok(());
        }
        // The table of a leader has records that are not committed, so the streams are read again.
        let streams = if ReplicaStreams::are_on(replica) {
            Some(ReplicaStreams::open(replica).map_err(|error| error.to_string())?)
        } else {
            None
        };
        let snapshot = streams.as_ref().map(ReplicaStreams::begin_saving);
        let lsn = snapshot.as_ref().map_or(Lsn::MAX, SavedStreams::lsn).min(producers.end_lsn());
        // A table from another replica may be ahead of the log. A server waits then.
        let is_ahead =
            snapshot.as_ref().is_some_and(|saved| saved.lsn() > replica.log().durable_lsn());
        if lsn <= Lsn::FIRST || is_ahead {
            return Ok(());
        }

        self.checkpoint_segment = replica.durable_place().segment;
        // The disk may be full. The newest checkpoint then remains valid.
        let _ = replica.log().checkpoint_unless_taken(lsn, |out| {
            if let Some(snapshot) = &snapshot {
                snapshot.write(out)?;
            }
            out.write_all(&encode(producers))
        });
        Ok(())
    }
}

impl World {
    /// Schedules an update of the tables if the led epoch has changed.
    pub(super) fn update_tables_after_election(&mut self, id: NodeId) {
        if self.process(id).is_some_and(|process| process.tables.led != process.progress().led) {
            self.schedule_table_update(id);
        }
    }

    /// A server updates its tables in a separate task, so appends may arrive before the update.
    pub(super) fn schedule_table_update(&mut self, id: NodeId) {
        let Some(process) = self.process_mut(id) else { return };
        if !process.tables.is_update_scheduled {
            process.tables.is_update_scheduled = true;
            let time_ms = self.now_ms + 1 + self.random.below(UPDATE_DELAY_MS_MAX);
            self.schedule_work(id, time_ms, Work::UpdateTables);
        }
    }

    pub(super) fn update_tables(&mut self, id: NodeId) -> Result<(), Broken> {
        let Some(process) = self.process_mut(id) else { return Ok(()) };
        process.tables.is_update_scheduled = false;
        let led = process.progress().led;
        let replica = process.storage.replica();
        let result = process.tables.handle_epoch(replica, led, &mut process.appends.admitter);
        self.check_table_result(id, result)?;
        self.process_outputs(id)
    }

    /// Updates the table of producers of a node, checks it, and takes a checkpoint if one is due.
    pub(super) fn checkpoint_tables(&mut self, id: NodeId) -> Result<(), Broken> {
        let disk = self.disk_state(id);
        let process = self.machines.get_mut(&id).and_then(|machine| machine.process.as_mut());
        let Some(process) = process else { return Ok(()) };
        let replica = process.storage.replica();
        // This node may be the first from which the committed records are read.
        self.checker.handle_commit(id, replica, disk, replica.commit_lsn())?;

        // After an error, the table is still correct up to its LSN.
        let update = process.tables.update_producers(replica).map(drop);
        if let Some(table) = &process.tables.producers {
            let checked = self.checker.history().check_table(table);
            checked.map_err(|text| Broken(format!("node {id} {text}")))?;
        }
        let checkpoint = process.tables.checkpoint_if_due(replica);
        self.check_table_result(id, update.and(checkpoint))
    }

    /// Checks that the table of a new leader is not ahead of its log.
    pub(super) fn check_table_of_leader(&mut self, id: NodeId) -> Result<(), Broken> {
        self.checkpoint_tables(id)?;
        let Some(process) = self.process(id) else { return Ok(()) };
        let end_lsn = process.storage.replica().log().durable_lsn();
        match process.tables.producers.as_ref().map(ProducerTable::end_lsn) {
            Some(table_lsn) if table_lsn > end_lsn => Err(Broken(format!(
                "node {id} leads up to LSN {end_lsn}, with a table up to {table_lsn}"
            ))),
            _ => Ok(()),
        }
    }

    /// Treats an error in `result` as a violation, unless the node's disk is damaged.
    fn check_table_result(&self, id: NodeId, result: Result<(), String>) -> Result<(), Broken> {
        match result {
            Err(text) if self.disk_state(id) == DiskState::Intact => {
                Err(Broken(format!("the tables of node {id}: {text}")))
            }
            _ => Ok(()),
        }
    }
}
