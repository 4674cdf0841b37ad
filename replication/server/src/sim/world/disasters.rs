//! Rehearses disasters in a cluster that compacts: all other nodes are lost, and an operator
//! continues with one directory, as it is or rolled back. The cluster itself goes on, because the
//! operator gets a copy of the disk. If a real disaster is due, `new_cluster` takes that copy.
//!
//! Invariants
//!  SIM-DISASTERS-1. An intact directory can always continue alone, also in the middle of a
//!      catch-up, unless a full disk has cost it its earlier checkpoints. A rollback is refused or
//!      succeeds, and never goes before the horizon.
//!  SIM-DISASTERS-2. The log then has the streams of that moment, with all their records.
//!  SIM-DISASTERS-3. A log with which a cluster continues, or that was restored, passes `verify`,
//!      and lacks only records that were dead at its horizon.

use std::sync::Arc;

use cairnlog_datadir::cluster_state;
use cairnlog_engine::cold::{ColdAccess, with_cold_access};
use cairnlog_engine::errors::ChangeError;
use cairnlog_engine::offline::verify_on;
use cairnlog_engine::replica::{NewLineage, Replica};
use cairnlog_engine::sim::{PowerCut, SimDisk};
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_engine::{Config, Lsn};
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::rollback_detection::ClusterState;

use super::streams::check_all_records;
use super::{Recovery, World};
use crate::sim::Broken;
use crate::sim::check::DiskState;

/// The share of disasters after which the operator rolls the log back.
const ROLLBACK_PER_MILLE: u64 = 500;
/// A rollback goes back by at most one of these numbers of records.
const ROLLBACK_RECORDS_MAX: [u64; 3] = [50, 500, 5000];

impl World {
    /// Continues with a copy of the directory of a running node, and checks the result.
    pub(super) fn rehearse_disaster(&mut self, id: NodeId) -> Result<(), Broken> {
        let replica = self.running(id).storage.replica();
        let is_intact = self.disk_state(id) == DiskState::Intact && replica.missing().is_none();
        if !is_intact || !ReplicaStreams::are_on(replica) || !self.has_all_records(replica) {
            return Ok(());
        }
        if self.machines[&id].was_full && replica.way_back().is_err() {
            return Ok(());
        }
        let committed_lsn = replica.commit_lsn().min(replica.log().durable_lsn());
        let is_catching_up = replica.log().durable_lsn() < replica.horizon_lsn();
        let has_dropped = replica.log().first_lsn() > Lsn::FIRST;
        let disk = self.machines[&id].disk.after(PowerCut::KeepingAll);
        disk.set_free_bytes(None);

        let records_max = self.random.pick(&ROLLBACK_RECORDS_MAX);
        let target = committed_lsn.get().saturating_sub(self.random.below(records_max));
        let target_lsn = Lsn::new(target).max(Lsn::FIRST);
        let due_recovery = self.due_recovery(id).filter(|recovery| *recovery != Recovery::Restore);
        let rolls_back = match due_recovery {
            Some(recovery) => recovery == Recovery::Rollback,
            // No rollback goes before the local start.
            None => self.random.per_mille(ROLLBACK_PER_MILLE) && !has_dropped,
        };
        let rollback_lsn = rolls_back.then_some(target_lsn);
        let failure = |text| Broken(format!("node {id}, alone from {rollback_lsn:?}: {text}"));
        if !self.continue_with(id, &disk, rollback_lsn).map_err(failure)? {
            self.compaction_report.refused_rollbacks += 1;
            return Ok(());
        }
        let end_lsn = self.check_survivor(&disk, committed_lsn).map_err(failure)?;
        if !rolls_back && !is_catching_up && end_lsn < committed_lsn {
            return Err(failure(format!(
                "it ends at {end_lsn}, but had committed {committed_lsn}"
            )));
        }

        let report = &mut self.compaction_report;
        report.rollbacks += u64::from(rollback_lsn.is_some());
        report.forced_promotions += u64::from(rollback_lsn.is_none());
        report.disasters_in_catch_up += u64::from(is_catching_up);
        if due_recovery.is_none() {
            return Ok(());
        }
        let kept_lsn = self.verify_survivor(id, &disk, committed_lsn).map_err(failure)?;
        self.start_new_cluster(id, disk, kept_lsn)
    }

    /// The ids that a directory gets when the operator continues with it as this node.
    pub(super) fn new_lineage(&self, id: NodeId) -> NewLineage {
        let incarnation = !self.machines[&id].incarnation;
        NewLineage { lineage_id: self.log_settings.lineage_id + 1, incarnation }
    }

    fn open_survivor(&self, disk: &SimDisk) -> Result<Replica, String> {
        let mut config: Config = self.log_settings.config();
        config.is_only_copy = true;
        config.fork_bytes_max = u64::MAX;
        let opened = Replica::open_on(Arc::new(disk.clone()), config);
        let (replica, _) = opened.map_err(|error| error.to_string())?;
        self.attach_cold_store(&replica);
        Ok(replica)
    }

    /// Begins a new lineage (SIM-DISASTERS-1). Returns false if the rollback is refused.
    pub(super) fn continue_with(
        &self,
        id: NodeId,
        disk: &SimDisk,
        rollback_lsn: Option<Lsn>,
    ) -> Result<bool, String> {
        let replica = self.open_survivor(disk)?;
        let new = self.new_lineage(id);
        let members = [(id, new.incarnation)].into();
        let cell = cluster_state::encode(&ClusterState { members, ..ClusterState::default() });
        let result = match rollback_lsn {
            Some(lsn) => replica.roll_back(lsn, new, &cell).map(drop),
            None => replica.begin_lineage(new, &cell),
        };
        match result {
            Ok(()) => replica.close().map(|()| true).map_err(|error| error.to_string()),
            Err(error @ (ChangeError::Poisoned(_) | ChangeError::Unreadable(_))) => {
                Err(error.to_string())
            }
            Err(_) if rollback_lsn.is_some_and(|lsn| lsn < replica.horizon_lsn()) => Ok(false),
            Err(error) => Err(error.to_string()),
        }
    }

    /// SIM-DISASTERS-2. The records from `committed_lsn` on may differ from those of the cluster.
    /// Returns the end of the log, and leaves the disk as it is.
    pub(super) fn check_survivor(
        &mut self,
        disk: &SimDisk,
        committed_lsn: Lsn,
    ) -> Result<Lsn, String> {
        let replica = self.open_survivor(&disk.after(PowerCut::KeepingAll))?;
        let end_lsn = replica.log().durable_lsn();
        if end_lsn < replica.horizon_lsn() {
            return Err(format!("it ends at {end_lsn}, before {}", replica.horizon_lsn()));
        }
        replica.set_commit_lsn(end_lsn);
        let streams = ReplicaStreams::open(&replica).map_err(|error| error.to_string())?;
        streams.follow().map_err(|error| error.to_string())?;
        if end_lsn <= committed_lsn {
            self.check_table_of_streams(&streams)?;
            let removed_records = self.check_keyed_streams(&streams, end_lsn)?;
            self.keyed.report.recoveries_with_holes += u64::from(removed_records > 0);
            let open = self.check_transactions(&streams, end_lsn)?;
            self.transactional.report.recoveries_while_open += u64::from(open > 0);
        }
        with_cold_access(ColdAccess::Wait, || check_all_records(&streams)).map(|()| end_lsn)
    }

    /// SIM-DISASTERS-3. Returns the LSN up to which the log certainly has the cluster's records.
    pub(super) fn verify_survivor(
        &mut self,
        id: NodeId,
        disk: &SimDisk,
        committed_lsn: Lsn,
    ) -> Result<Lsn, String> {
        let report = verify_on(disk, &mut |_, _| ()).map_err(|error| error.to_string())?;
        if !report.is_whole() || !report.lost.is_empty() {
            return Err(format!("verify reports {report:?}"));
        }
        let kept_lsn = committed_lsn.max(report.horizon_lsn).min(report.end_lsn);
        let replica = self.open_survivor(&disk.after(PowerCut::KeepingAll))?;
        self.checker.check_copy(id, &replica, kept_lsn).map_err(|broken| broken.0)?;
        Ok(kept_lsn)
    }
}
