//! Drives the tables of a simulated node and their checkpoints, as `node::tables` does in a server.
//! Both run the code of [`crate::tables`].
//!
//! Invariants
//!  SIM-TABLES-1. The table of producers of each node matches the committed records, also after a
//!      restart, a trim and the installation of a snapshot. Checked in `World::check_producers`.
//!  SIM-TABLES-2. A node that restarts from a new checkpoint has the tables of the committed
//!      records, and no others. Checked in `World::check_newest_checkpoint`.

use cairnlog_datadir::producers::{ProducerTable, replayed_table, stored_table};
use cairnlog_engine::Lsn;
use cairnlog_engine::replica::Replica;
use cairnlog_engine::streams::server::{Cleaner, CleaningLimits, ReplicaStreams};
use cairnlog_protocol::node_id::NodeId;

use super::machine::LogSettings;
use super::process::Process;
use super::space::Layout;
use super::{Work, World};
use crate::sim::Broken;
use crate::sim::check::DiskState;
use crate::tables::{CheckpointStep, EarlierCheckpoints, NodeState, Pacing, Tables};

/// The longest delay before the tables notice a change.
const UPDATE_DELAY_MS_MAX: u64 = 40;
/// The longest time between two updates.
const SLOW_INTERVAL_MS: u64 = 100;
/// A checkpoint that awaits a commit takes its next step when the commit has arrived or the node
/// leads a new epoch, or else after one of these times. During a long one, another leader can
/// commit other records instead.
const STALLS_MS: [u64; 3] = [1100, 10_000, 10_000];
/// A leader whose records have waited this long for their commit is probably about to be deposed.
const DOOMED_AFTER_MS: u64 = 80;
/// Checkpoints are frequent, so that a short run has many.
const PACING: Pacing = Pacing { every_bytes: 96 << 10, pause_factor: 0, retention_pause_ms: 200 };

/// The task that keeps the tables of one process.
pub(super) struct TableTask {
    tables: Tables,
    earlier_checkpoints: EarlierCheckpoints,
    /// `None` while the log has no streams, and until their table is loaded.
    streams: Option<ReplicaStreams>,
    cleaner: Option<Cleaner>,
    /// A checkpoint waits for the commit of the records before this LSN. The task does nothing else
    /// meanwhile.
    awaited_lsn: Option<Lsn>,
    /// The interval at which compaction needs checkpoints.
    interval_ms: Option<u64>,
    /// When the commit LSN has last advanced.
    committed_ms: u64,
    /// When the task runs next.
    due_ms: Option<u64>,
}

impl TableTask {
    pub(super) fn new(settings: LogSettings) -> TableTask {
        let pacing = settings.layout.map_or(PACING, Layout::pacing);
        TableTask {
            tables: Tables::new(settings.config().segment_bytes, pacing),
            earlier_checkpoints: EarlierCheckpoints::new(pacing),
            streams: None,
            cleaner: None,
            awaited_lsn: None,
            interval_ms: None,
            committed_ms: 0,
            due_ms: None,
        }
    }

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

    pub(super) fn awaits_commit(&self) -> bool {
        self.awaited_lsn.is_some()
    }

    pub(super) fn set_checkpoint_interval(&mut self, interval_ms: Option<u64>) {
        self.interval_ms = interval_ms;
    }

    /// Applies the committed records to the table of streams, unless the task waits. Returns
    /// whether it did. On a damaged disk that may fail, and a later update tries again.
    pub(super) fn update_streams(&mut self, replica: &Replica) -> bool {
        if self.awaits_commit() {
            return false;
        }
        if self.streams.is_none() && ReplicaStreams::are_on(replica) {
            self.streams = ReplicaStreams::open(replica).ok();
        }
        let Some(streams) = &self.streams else { return false };
        let has_followed = streams.follow().is_ok();
        // The disk may be full. Readers then search the log instead.
        let _ = streams.keep_index();
        has_followed
    }

    /// Updates the table of streams at the end of a run, even if a checkpoint waits.
    pub(super) fn finish(&mut self, replica: &Replica) {
        self.awaited_lsn = None;
        self.update_streams(replica);
    }
}

impl Process {
    /// Calls `work` with the tables, their earlier checkpoints, and the node as it is now.
    fn with_tables<T>(
        &mut self,
        now_ms: u64,
        work: impl FnOnce(&mut Tables, &mut EarlierCheckpoints, &NodeState<'_>) -> T,
    ) -> T {
        let led = self.progress().led;
        let has_peers = self.node().settings.members.len() > 1;
        let TableTask { tables, earlier_checkpoints, streams, .. } = &mut self.tables;
        let replica = self.storage.replica();
        let node = NodeState { replica, streams: streams.as_ref(), led, has_peers, now_ms };
        work(tables, earlier_checkpoints, &node)
    }

    fn apply_committed(&mut self, now_ms: u64) -> Result<(), String> {
        let applied = self.with_tables(now_ms, |tables, _, node| tables.apply_committed(node));
        applied.map_err(|error| error.to_string())
    }

    /// Updates the table of producers, and that of the admitter if the leadership has changed.
    fn update_producers(&mut self, now_ms: u64) -> Result<(), String> {
        self.apply_committed(now_ms)?;
        let led = self.progress().led;
        if led == self.tables.tables.leader_epoch() {
            return Ok(());
        }
        let replica = self.storage.replica();
        self.appends.admitter.handle_epoch(led);
        match self.tables.tables.change_epoch(replica, led).map_err(|error| error.to_string())? {
            Some(table) => self.appends.admitter.handle_producer_table(table, replica.log()),
            None if led.is_some() => {
                return Err("has a table of producers that is ahead of its log".to_owned());
            }
            None => {}
        }
        Ok(())
    }

    /// Begins a checkpoint if one is due. On a doomed leader one always is, as on a full disk:
    /// otherwise few checkpoints would begin with records that are never committed.
    fn begin_checkpoint(&mut self, now_ms: u64) {
        let replica = self.storage.replica();
        let is_doomed = self.progress().led.is_some()
            && replica.commit_lsn() < replica.log().durable_lsn()
            && now_ms >= self.tables.committed_ms + DOOMED_AFTER_MS;
        let interval_ms = if is_doomed { Some(0) } else { self.tables.interval_ms };
        self.with_tables(now_ms, |tables, _, node| {
            tables.set_checkpoint_interval(interval_ms);
            tables.begin_checkpoint_if_due(node);
        });
    }

    /// Updates the table of streams, and extends it to the end of the log on a new leader.
    fn update_and_lead_streams(&mut self) -> Result<(), String> {
        let replica = self.storage.replica();
        let task = &mut self.tables;
        if task.update_streams(replica)
            && let Some(streams) = &task.streams
        {
            task.tables.lead_streams(replica, streams).map_err(|error| error.to_string())?;
        }
        Ok(())
    }
}

/// When the task runs.
impl World {
    /// Schedules an update of the tables if the led epoch has changed.
    pub(super) fn update_tables_after_election(&mut self, id: NodeId) {
        let Some(process) = self.process(id) else { return };
        let led = process.progress().led;
        if process.tables.tables.leader_epoch() == led {
            return;
        }
        if led.is_some() && process.tables.awaits_commit() {
            self.wake_tables(id, self.now_ms);
        } else {
            self.schedule_table_update(id);
        }
    }

    pub(super) fn update_tables_after_commit(&mut self, id: NodeId, commit_lsn: Lsn) {
        self.running_mut(id).tables.committed_ms = self.now_ms;
        if self.running(id).tables.awaited_lsn.is_some_and(|lsn| lsn <= commit_lsn) {
            self.wake_tables(id, self.now_ms);
        } else {
            self.schedule_table_update(id);
        }
    }

    /// A server updates its tables in a separate task, so appends may arrive before the update.
    pub(super) fn schedule_table_update(&mut self, id: NodeId) {
        let Some(process) = self.process(id) else { return };
        let latest_ms = self.now_ms + UPDATE_DELAY_MS_MAX;
        let is_scheduled = process.tables.due_ms.is_some_and(|due_ms| due_ms <= latest_ms);
        if !is_scheduled && !process.tables.awaits_commit() {
            let time_ms = self.now_ms + 1 + self.random.below(UPDATE_DELAY_MS_MAX);
            self.wake_tables(id, time_ms);
        }
    }

    /// Lets the task run at this time, unless it runs earlier.
    fn wake_tables(&mut self, id: NodeId, time_ms: u64) {
        let task = &mut self.running_mut(id).tables;
        if task.due_ms.is_none_or(|due_ms| time_ms < due_ms) {
            task.due_ms = Some(time_ms);
            self.schedule_work(id, time_ms, Work::UpdateTables);
        }
    }
}

/// What the task does.
impl World {
    pub(super) fn update_tables(&mut self, id: NodeId) -> Result<(), Broken> {
        let now_ms = self.now_ms;
        let process = self.running_mut(id);
        if process.tables.due_ms.take_if(|due_ms| *due_ms <= now_ms).is_none() {
            // The task ran earlier than this.
            return Ok(());
        }
        // A checkpoint lets retention drop records, so the checker reads them first.
        self.read_committed(id)?;

        let process = self.running_mut(id);
        let checkpoints_before = process.storage.replica().log().checkpoints();
        if !process.tables.awaits_commit() {
            let producers = process.update_producers(now_ms);
            let streams = process.update_and_lead_streams();
            process.begin_checkpoint(now_ms);
            self.check_table_result(id, producers.and(streams))?;
        }
        self.continue_checkpoint(id);
        let checkpoints = self.running(id).storage.replica().log().checkpoints();
        if checkpoints.first() != checkpoints_before.first() {
            self.trace(id, || format!("has the checkpoints {checkpoints:?}"));
            self.check_newest_checkpoint(id)?;
        }
        self.take_earlier_checkpoint(id)?;
        self.process_outputs(id)
    }

    /// Takes steps until the checkpoint waits or is over, and schedules the next run of the task.
    fn continue_checkpoint(&mut self, id: NodeId) {
        let now_ms = self.now_ms;
        let pause_ms = loop {
            let process = self.running_mut(id);
            match process.with_tables(now_ms, |tables, _, node| tables.step_checkpoint(node)) {
                CheckpointStep::Worked => {}
                CheckpointStep::AwaitCommit { lsn } => {
                    process.tables.awaited_lsn = Some(lsn);
                    break self.random.pick(&STALLS_MS);
                }
                CheckpointStep::Idle { due_in_ms } => {
                    // The log has changed during a wait.
                    let has_waited = process.tables.awaited_lsn.take().is_some();
                    let due_in_ms = if has_waited { Some(0) } else { due_in_ms };
                    break due_in_ms.unwrap_or(u64::MAX).clamp(1, SLOW_INTERVAL_MS);
                }
            }
        };
        self.wake_tables(id, now_ms + pause_ms);
    }

    fn take_earlier_checkpoint(&mut self, id: NodeId) -> Result<(), Broken> {
        let now_ms = self.now_ms;
        let process = self.running_mut(id);
        let taken =
            process.with_tables(now_ms, |_, earlier, node| earlier.take_if_needed(node, || now_ms));
        let Some(lsn) = taken else { return Ok(()) };
        self.trace(id, || format!("takes an earlier checkpoint at LSN {lsn}"));
        let process = self.running(id);
        // This loads the new checkpoint, and fails if its table of streams ends elsewhere.
        if let Some(Err(error)) = process.tables.streams().map(|streams| streams.table_at(lsn)) {
            return self.check_table_result(id, Err(error.to_string()));
        }
        match replayed_table(process.storage.replica(), lsn) {
            Ok(table) => self.check_table_of_producers(id, table.as_ref()),
            Err(error) => self.check_table_result(id, Err(error.to_string())),
        }
    }
}

/// The checks. After a split, the history no longer has the records of all nodes.
impl World {
    /// Lets the checker read what a node has committed. It may be the first node that has them.
    fn read_committed(&mut self, id: NodeId) -> Result<(), Broken> {
        if self.split.is_some() {
            return Ok(());
        }
        let storage = self.running(id).storage.clone();
        let replica = storage.replica();
        self.checker.handle_commit(id, replica, self.disk_state(id), replica.commit_lsn())
    }

    /// Updates the table of producers of a node, and checks it (SIM-TABLES-1).
    pub(super) fn check_producers(&mut self, id: NodeId) -> Result<(), Broken> {
        let now_ms = self.now_ms;
        self.read_committed(id)?;
        let applied = self.running_mut(id).apply_committed(now_ms);
        self.check_table_of_producers(id, self.running(id).tables.tables.producers())?;
        self.check_table_result(id, applied)
    }

    fn check_table_of_producers(
        &self,
        id: NodeId,
        table: Option<&ProducerTable>,
    ) -> Result<(), Broken> {
        let Some(table) = table.filter(|_| self.split.is_none()) else { return Ok(()) };
        let checked = self.checker.history().check_table(table);
        checked.map_err(|text| Broken(format!("node {id} {text}")))
    }

    /// Loads the tables as a restart would, and checks them (SIM-TABLES-2 and SAVED-TABLES-1).
    fn check_newest_checkpoint(&self, id: NodeId) -> Result<(), Broken> {
        let replica = self.running(id).storage.replica();
        match stored_table(replica) {
            Ok(table) => self.check_table_of_producers(id, table.as_ref())?,
            Err(error) => return self.check_table_result(id, Err(error.to_string())),
        }
        if self.split.is_some() || !ReplicaStreams::are_on(replica) {
            return Ok(());
        }
        let streams = match ReplicaStreams::open(replica) {
            Ok(streams) => streams,
            Err(error) => return self.check_table_result(id, Err(error.to_string())),
        };
        let saved_lsn = streams.begin_saving().lsn();
        let commit_lsn = replica.commit_lsn();
        if saved_lsn > commit_lsn {
            return Err(Broken(format!(
                "node {id} has saved the streams up to LSN {saved_lsn}, but has committed only up \
                 to {commit_lsn}"
            )));
        }
        self.check_table_of_streams(&streams)
            .map_err(|text| Broken(format!("the new checkpoint of node {id} {text}")))
    }

    /// Checks that the table of a new leader is not ahead of its log.
    pub(super) fn check_table_of_leader(&mut self, id: NodeId) -> Result<(), Broken> {
        self.check_producers(id)?;
        let process = self.running(id);
        let end_lsn = process.storage.replica().log().durable_lsn();
        match process.tables.tables.producers().map(ProducerTable::end_lsn) {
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
