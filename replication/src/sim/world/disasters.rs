//! Rehearses disasters in a cluster that compacts: all other nodes are lost, and an operator
//! continues with one directory, as it is or rolled back. The cluster itself goes on, because the
//! operator gets a copy of the disk.
//!
//! Invariants
//!  SIM-DISASTERS-1. An intact directory can always continue alone, also in the middle of a
//!      catch-up. A rollback is refused or succeeds, and never goes before the horizon.
//!  SIM-DISASTERS-2. The log then has the streams of that moment, with all their records.

use std::sync::Arc;

use cairnlog_engine::disk::sim::{PowerCut, SimDisk};
use cairnlog_engine::errors::ChangeError;
use cairnlog_engine::internals::ReplicaStreams;
use cairnlog_engine::replica::{NewLineage, Replica};
use cairnlog_engine::{Config, Lsn};

use super::World;
use super::streams::check_all_records;
use crate::protocol::node_id::NodeId;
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
        if !is_intact || !ReplicaStreams::are_on(replica) {
            return Ok(());
        }
        let committed_lsn = replica.commit_lsn().min(replica.log().durable_lsn());
        let is_catching_up = replica.log().durable_lsn() < replica.horizon_lsn();
        let disk = self.machines[&id].disk.after(PowerCut::KeepingAll);
        disk.set_free_bytes(None);

        let records_max = self.random.pick(&ROLLBACK_RECORDS_MAX);
        let target = committed_lsn.get().saturating_sub(self.random.below(records_max));
        let target_lsn = Lsn::new(target).max(Lsn::FIRST);
        let rollback_lsn = self.random.per_mille(ROLLBACK_PER_MILLE).then_some(target_lsn);
        let failure = |text| Broken(format!("node {id}, alone from {rollback_lsn:?}: {text}"));
        if !self.continue_with(&disk, rollback_lsn).map_err(failure)? {
            self.compaction_report.refused_rollbacks += 1;
            return Ok(());
        }
        self.check_survivor(&disk, committed_lsn).map_err(failure)?;

        let report = &mut self.compaction_report;
        report.rollbacks += u64::from(rollback_lsn.is_some());
        report.forced_promotions += u64::from(rollback_lsn.is_none());
        report.disasters_in_catch_up += u64::from(is_catching_up);
        Ok(())
    }

    fn open_survivor(&self, disk: &SimDisk) -> Result<Replica, String> {
        let mut config: Config = self.log_settings.config();
        config.is_only_copy = true;
        config.fork_bytes_max = u64::MAX;
        let opened = Replica::open_on(Arc::new(disk.clone()), config);
        Ok(opened.map_err(|error| error.to_string())?.0)
    }

    /// Begins a new lineage (SIM-DISASTERS-1). Returns false if the rollback is refused.
    fn continue_with(&self, disk: &SimDisk, rollback_lsn: Option<Lsn>) -> Result<bool, String> {
        let replica = self.open_survivor(disk)?;
        let new = NewLineage { lineage_id: 1, incarnation: 1 };
        let result = match rollback_lsn {
            Some(lsn) => replica.roll_back(lsn, new, &[]).map(drop),
            None => replica.begin_lineage(new, &[]),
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
    fn check_survivor(&self, disk: &SimDisk, committed_lsn: Lsn) -> Result<(), String> {
        let replica = self.open_survivor(disk)?;
        let end_lsn = replica.log().durable_lsn();
        if end_lsn < replica.horizon_lsn() {
            return Err(format!("it ends at {end_lsn}, before {}", replica.horizon_lsn()));
        }
        replica.set_commit_lsn(end_lsn);
        let streams = ReplicaStreams::open(&replica).map_err(|error| error.to_string())?;
        streams.follow().map_err(|error| error.to_string())?;
        if end_lsn <= committed_lsn {
            self.check_table_of_streams(&streams)?;
        }
        check_all_records(&streams)
    }
}
