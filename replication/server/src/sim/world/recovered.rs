//! Checks the end of a run: whether the cluster has recovered, and what every node must have then.

use cairnlog_engine::Lsn;
use cairnlog_engine::cold::{ColdAccess, with_cold_access};
use cairnlog_protocol::node_id::NodeId;

use super::World;
use crate::sim::Broken;
use crate::sim::check::DiskState;

impl World {
    /// Checks that the cluster has recovered. There must be one leader, and all nodes must have
    /// exactly its committed records. No node may lack records or have a damaged segment.
    pub(super) fn check_recovered(&self) -> Result<(), Broken> {
        let leading = self.processes().filter(|(_, process)| process.node().leads());
        let leaders: Vec<NodeId> = leading.map(|(id, _)| id).collect();
        let [leader] = leaders[..] else {
            return Err(Broken(format!("in the end the leaders are {leaders:?}")));
        };

        let members = &self.running(leader).node().settings.members;
        if let Some(id) = self.node_ids().into_iter().find(|id| members.has_placeholder(*id)) {
            return Err(Broken(format!("in the end node {id} has not joined")));
        }

        let leader_lsn = self.running(leader).node().commit_lsn();
        for id in self.node_ids() {
            let Some(process) = self.process(id) else {
                return Err(Broken(format!("node {id} has not started again")));
            };
            let durable_lsn = process.storage.replica().log().durable_lsn();
            let commit_lsn = process.node().commit_lsn();
            if durable_lsn != leader_lsn || commit_lsn != leader_lsn {
                return Err(Broken(format!(
                    "in the end node {id} is durable up to {durable_lsn} and committed up to \
                     {commit_lsn}, and the leader has committed up to {leader_lsn}"
                )));
            }
        }
        if self.checker.history().transactions().open_count_at(Lsn::MAX) > 0 {
            return Err(Broken("in the end a transaction is open".to_owned()));
        }
        self.check_no_tail_is_missing()?;
        self.check_no_segment_is_damaged()?;
        self.check_erasures_are_finished()?;
        self.check_losses_are_known()
    }

    /// In the other runs, records without a stream keep every segment.
    pub(super) fn may_drop_segments(&self) -> bool {
        self.log_settings.retain_bytes.is_some() || self.space.is_some()
    }

    /// Checks the logs and tables of all nodes.
    pub(super) fn check_end(&mut self) -> Result<(), Broken> {
        self.check_recovered()?;
        self.check_segments_are_identical()?;
        for id in self.node_ids() {
            let storage = self.running(id).storage.clone();
            let commit_lsn = self.running(id).node().commit_lsn();
            self.checker.handle_commit(id, storage.replica(), DiskState::Intact, commit_lsn)?;
        }
        for id in self.node_ids() {
            self.check_producers(id)?;
        }
        with_cold_access(ColdAccess::Wait, || self.check_streams())?;

        for id in self.node_ids() {
            let storage = self.running(id).storage.clone();
            let replica = storage.replica();
            if self.running(id).node().leads() {
                self.checker.handle_new_leader(id, replica, DiskState::Intact)?;
            }
            if !self.may_drop_segments() && replica.log().oldest_lsn() > Lsn::FIRST {
                return Err(Broken(format!("node {id} has trimmed its log without retention")));
            }
            self.checker.check_final_log(id, replica)?;
            self.count_bundled_batches(replica)?;
        }
        self.check_final_backup()?;
        self.check_final_cold_records()
    }
}
