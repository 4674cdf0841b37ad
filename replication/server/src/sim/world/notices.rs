//! Checks what a simulated node reports: its notices (status events, such as becoming leader), its
//! commit LSN, and its lease.

use cairnlog_engine::answers::Epoch;
use cairnlog_protocol::action::{Notice, Reason};
use cairnlog_protocol::node_id::NodeId;

use super::disk_thread::SLOW_JOB_MS_MAX;
use super::{LEASE_MS, World};
use crate::sim::Broken;

impl World {
    /// Checks the records that a node has reported as committed since the last call.
    pub(super) fn check_committed(&mut self, id: NodeId) -> Result<(), Broken> {
        if self.split.is_some() {
            // The cluster was split in two, and the halves legitimately commit different records.
            return Ok(());
        }
        let process = self.running_mut(id);
        // The followers can commit a record before the leader's own disk has it.
        let durable_lsn = process.storage.replica().log().durable_lsn();
        let commit_lsn = process.node().commit_lsn().min(durable_lsn);
        if process.checked_lsn == commit_lsn {
            return Ok(());
        }
        process.checked_lsn = commit_lsn;
        let storage = process.storage.clone();
        let replica = storage.replica();
        process.tables.update_streams(replica);

        self.checker.handle_commit(id, replica, self.disk_state(id), commit_lsn)?;
        self.update_tables_after_commit(id, commit_lsn);
        // Mix the commit into the run's fingerprint, which detects nondeterminism.
        self.report.trace = self.report.trace.rotate_left(5) ^ commit_lsn.get() ^ (id.get() << 40);
        Ok(())
    }

    pub(super) fn check_notice(&mut self, id: NodeId, notice: Notice) -> Result<(), Broken> {
        self.trace(id, || format!("{notice:?}"));
        if let Notice::Leads(_) = notice {
            let now_ms = self.now_ms;
            let process = self.running_mut(id);
            process.leads_since_ms = now_ms;
            process.epoch_start_lsn = process.storage.replica().log().end_lsn();
        }
        if self.split.is_some() {
            return Ok(());
        }

        match notice {
            Notice::Leads(epoch) => self.check_new_leader(id, epoch),
            Notice::Misbehaves(peer) | Notice::ForeignLog(peer) => {
                Err(Broken(format!("node {peer} misbehaves, says node {id}")))
            }
            Notice::RolledBack(peer) if !self.lost.contains(&peer) => {
                Err(Broken(format!("node {peer} has lost records, says node {id}")))
            }
            Notice::TooFarBehind(peer) | Notice::DidNotLead(_, Reason::TooFarBehind(peer))
                if !self.may_be_too_far_behind(id, peer) =>
            {
                Err(Broken(format!("node {peer} is too far behind node {id}")))
            }
            _ => Ok(()),
        }
    }

    fn check_new_leader(&mut self, id: NodeId, epoch: Epoch) -> Result<(), Broken> {
        self.report.epochs += 1;
        self.check_granted(id, epoch)?;

        let process = self.running(id);
        let storage = process.storage.clone();
        // With a register, the `register` module counts the membership changes instead.
        if self.register.is_none() && process.node().settings.members.since == epoch {
            self.report.changed += 1;
        }
        self.checker.handle_new_leader(id, storage.replica(), self.disk_state(id))?;
        self.check_table_of_leader(id)
    }

    /// Whether a node may be unable to bring a peer up to date. If logs are trimmed, that happens
    /// to a candidate, and to a leader without a checkpoint. After damage or a wipe, the start of
    /// an epoch may be unknown for a while.
    fn may_be_too_far_behind(&self, node: NodeId, peer: NodeId) -> bool {
        let was_just_repaired =
            self.last_repair_ms.is_some_and(|repair_ms| self.now_ms <= repair_ms + SLOW_JOB_MS_MAX);
        self.may_drop_segments()
            || was_just_repaired
            || self.damaged_segments.contains_key(&node)
            || self.damaged_segments.contains_key(&peer)
            || self.lost.contains(&peer)
    }

    /// Checks that no node leads a later epoch while an earlier leader still holds its lease. All
    /// simulated nodes share one clock.
    pub(super) fn check_leases(&self) -> Result<(), Broken> {
        if self.split.is_some() {
            // The cluster was split in two, and each half has its own leader.
            return Ok(());
        }
        let nodes = self.processes().map(|(_, process)| process.node());
        let Some(newest_epoch) = nodes.clone().filter_map(|node| node.led_epoch()).max() else {
            return Ok(());
        };
        for node in nodes {
            if let Some(epoch) = node.led_epoch()
                && epoch < newest_epoch
                && let Some(confirmed_ms) = node.confirmed_ms(self.now_ms)
                && self.now_ms < confirmed_ms + LEASE_MS
            {
                let text = format!("epoch {newest_epoch} began during the lease of epoch {epoch}");
                return Err(Broken(text));
            }
        }
        Ok(())
    }
}
