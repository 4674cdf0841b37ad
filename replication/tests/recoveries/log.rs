//! One log of a cluster: the engine on a simulated disk, led by the protocol's state machine.
//!
//! The cluster has one voter, because `cluster.rs` in the folder above covers replication. A copy
//! of the disk from an earlier moment stands for a follower that lags.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairnlog_backup::{DirectorySource, Source, SourceCheckpoint, SourceError, SourceState};
use cairnlog_datadir::cluster_state;
use cairnlog_engine::replica::{LeaderId, LogPosition, NewLineage, Replica};
use cairnlog_engine::sim::{PowerCut, SimDisk};
use cairnlog_engine::streams::server::{ReplicaStreams, StreamSubmission};
use cairnlog_engine::streams::{StreamAppend, StreamError};
use cairnlog_engine::{Config, Lsn};
use cairnlog_protocol::action::{Action, Operation};
use cairnlog_protocol::divergence::Summary;
use cairnlog_protocol::node::{Node, Settings};
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::rollback_detection::ClusterState;

use crate::history::{Streams, numbers_in};

/// Short, so that compaction changes segments during a run.
const UNDO_SECONDS: u64 = 60;

fn voter() -> NodeId {
    NodeId::new(1).expect("1 is a node id")
}

/// The shortest segments, so that a few records fill one.
fn config() -> Config {
    let mut config = Config::with_segment_bytes(64 << 10);
    config.block_bytes = 512;
    config.batch_bytes_max = 16 << 10;
    config.fork_reserve_bytes = 0;
    config.scrub_bytes_per_second = 0;
    config.parity = false;
    config.trim_needs_checkpoint = true;
    config.undo_seconds = Some(UNDO_SECONDS);
    config
}

fn open_replica(disk: &SimDisk, config: Config) -> Replica {
    Replica::open_on(Arc::new(disk.clone()), config).expect("the log opens").0
}

fn cell_of_voter(incarnation: u128) -> Vec<u8> {
    let members = [(voter(), incarnation)].into();
    cluster_state::encode(&ClusterState { members, ..ClusterState::default() })
}

/// A disk with an empty log.
pub(crate) fn create(seed: u64, log_id: u128, lineage_id: u128) -> SimDisk {
    let disk = SimDisk::new(seed);
    let mut config = config();
    config.log_id = Some(log_id);
    config.lineage_id = Some(lineage_id);
    let replica = open_replica(&disk, config);
    replica.log().set_cell(&cell_of_voter(replica.identity().incarnation)).unwrap();
    replica.close().unwrap();
    disk
}

/// Continues the log on a disk in a new lineage.
pub(crate) fn promote(disk: &SimDisk, lineage_id: u128) {
    let replica = open_replica(disk, config());
    let new = NewLineage { lineage_id, incarnation: !lineage_id };
    replica.begin_lineage(new, &cell_of_voter(new.incarnation)).unwrap();
    replica.close().unwrap();
}

/// The streams of a restored log.
pub(crate) fn streams_on(disk: &SimDisk) -> Result<Streams, StreamError> {
    let replica = open_replica(disk, config());
    replica.set_commit_lsn(replica.log().durable_lsn());
    let streams = ReplicaStreams::open(&replica)?;
    streams.follow()?;

    let mut found = Streams::new();
    for info in streams.list("", None, usize::MAX)?.0 {
        let mut numbers = Vec::new();
        for read in streams.read(&info.name, 0)? {
            numbers.extend(numbers_in(read?.record.bytes()));
        }
        found.insert(info.name, numbers);
    }
    Ok(found)
}

/// A running log.
pub(crate) struct Log {
    disk: SimDisk,
    replica: Replica,
    streams: ReplicaStreams,
    pub(crate) node: Node,
    /// By the clock of the log's machine.
    now_ms: u64,
}

fn summary_of(replica: &Replica) -> Summary {
    let identity = replica.identity();
    Summary {
        log_id: identity.log_id,
        lineage_id: identity.lineage_id,
        start_counter: identity.start_counter,
        nonce: identity.nonce,
        promised: replica.promised(),
        end: replica.durable_place(),
        first_lsn: replica.log().first_lsn(),
        commit_lsn: replica.commit_lsn(),
        epochs: replica.epochs(usize::MAX),
        ..Summary::empty(identity.incarnation)
    }
}

impl Log {
    /// The log does not lead before [`Log::campaign`].
    pub(crate) fn open(disk: SimDisk, now_ms: u64) -> Log {
        disk.stop_clocks();
        disk.set_now_ms(now_ms);
        let replica = open_replica(&disk, config());
        ReplicaStreams::switch_on(&replica).unwrap();
        let streams = ReplicaStreams::open(&replica).unwrap();

        let summary = summary_of(&replica);
        let Summary { incarnation, nonce, .. } = summary;
        let settings = Settings {
            node: voter(),
            leader: LeaderId { node: voter().get(), incarnation, nonce },
            members: [(voter(), incarnation)].into(),
            histories: BTreeMap::new(),
            window_bytes: 1 << 20,
            heartbeat_interval_ms: 40,
            idle_heartbeat_interval_ms: 40,
            lease_ms: 200,
            partner: None,
            campaign_ms_max: 1000,
        };
        Log { node: Node::new(settings, &summary, now_ms), disk, replica, streams, now_ms }
    }

    pub(crate) fn log_id(&self) -> u128 {
        self.replica.identity().log_id
    }

    pub(crate) fn end_lsn(&self) -> Lsn {
        self.replica.log().durable_lsn()
    }

    pub(crate) fn pass_ms(&mut self, passed_ms: u64) {
        self.now_ms += passed_ms;
        self.disk.pass_ms(passed_ms);
    }

    pub(crate) fn campaign(&mut self) {
        self.node.campaign(self.now_ms);
        self.run_actions();
    }

    /// Does what the state machine asks of its driver.
    pub(crate) fn run_actions(&mut self) {
        while let Some(action) = self.node.poll_action() {
            match action {
                Action::Run(Operation::Promise(promise)) => {
                    self.replica.promise(promise).unwrap();
                    self.node.handle_promised(promise, &summary_of(&self.replica));
                }
                Action::Run(Operation::Begin(promise)) => {
                    self.replica.lead().unwrap().wait().unwrap();
                    self.node.handle_began(self.now_ms, promise, &summary_of(&self.replica));
                    self.streams.lead(promise.epoch).unwrap();
                    self.report_durable();
                }
                Action::Run(operation) => panic!("a sole voter runs {operation:?}"),
                Action::StopLeading => self.replica.follow(),
                Action::Commit(lsn) => self.replica.set_commit_lsn(lsn),
                Action::Send { .. } | Action::LookUp(_) | Action::Notice(_) => {}
            }
        }
    }

    fn report_durable(&mut self) {
        self.node.handle_durable(self.replica.durable_place(), &summary_of(&self.replica));
    }

    /// Returns whether the append is acknowledged.
    pub(crate) fn append(&mut self, append: StreamAppend<'_>) -> bool {
        match self.streams.submit(self.replica.epoch(), &[append], None) {
            Ok(StreamSubmission::New(ticket, _)) => {
                ticket.wait().unwrap();
            }
            Ok(StreamSubmission::Repeated(..)) => {}
            Err(_) if !self.replica.leads() => return false,
            other => panic!("an append has the result {other:?}"),
        }
        self.report_durable();
        self.run_actions();
        self.replica.commit_lsn() == self.end_lsn()
    }

    /// Takes a checkpoint, and does the retention and compaction that are due.
    pub(crate) fn run_upkeep(&self) {
        self.streams.follow().unwrap();
        let saved = self.streams.begin_saving();
        let log = self.replica.log();
        if !log.checkpoints().contains(&saved.lsn()) {
            log.checkpoint(saved.lsn(), |out| saved.write(out)).unwrap();
        }
        drop(saved);
        self.streams.drop_dead();
    }

    /// The disk as a kill of the server would leave it.
    pub(crate) fn copy_of_disk(&self) -> SimDisk {
        self.disk.after(PowerCut::KeepingAll)
    }

    /// The log as it is now, for a job that may read it much later.
    pub(crate) fn snapshot(&self) -> Snapshot {
        Snapshot::of(self.copy_of_disk(), self.now_ms)
    }
}

/// The source of a copy.
pub(crate) struct Snapshot {
    source: DirectorySource,
    time_ms: u64,
}

impl Snapshot {
    /// `disk` has all records before `time_ms`.
    pub(crate) fn of(disk: SimDisk, time_ms: u64) -> Snapshot {
        Snapshot { source: DirectorySource::open_on(Arc::new(disk)).unwrap(), time_ms }
    }
}

impl Source for Snapshot {
    fn state(&mut self) -> Result<SourceState, SourceError> {
        Ok(SourceState { complete_ms: Some(self.time_ms), ..self.source.state()? })
    }

    fn read(
        &mut self,
        from: LogPosition,
        bytes_max: usize,
    ) -> Result<Option<Vec<u8>>, SourceError> {
        self.source.read(from, bytes_max)
    }

    fn checkpoint(&mut self) -> Result<Option<SourceCheckpoint>, SourceError> {
        self.source.checkpoint()
    }

    fn horizon_checkpoint(&mut self) -> Result<Option<SourceCheckpoint>, SourceError> {
        self.source.horizon_checkpoint()
    }
}
