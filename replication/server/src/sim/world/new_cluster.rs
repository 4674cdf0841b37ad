//! A disaster that really happens: all nodes are lost, and an operator starts a new cluster with a
//! directory that `disasters` or `backup` has recovered. The other nodes join it with empty
//! directories, as with `serve --adopt`. The clients and the faults continue.
//!
//! Invariant SIM-NEW-CLUSTER-1. All guarantees hold in the new cluster, for the records that it has
//! inherited and for its own.

use std::collections::BTreeSet;

use cairnlog_engine::Lsn;
use cairnlog_engine::sim::SimDisk;
use cairnlog_protocol::lineages::Lineages;
use cairnlog_protocol::node_id::NodeId;

use super::backup::Backup;
use super::machine::{LOG_ID, Machine};
use super::register::Register;
use super::{Event, World};
use crate::sim::Broken;
use crate::sim::network::Direction;

/// The bounds of the time from which a disaster is due.
const DISASTER_MS_MIN: u64 = 8000;
const DISASTER_MS_MAX: u64 = 15_000;
/// A disaster is due this much earlier if the node that would survive it is catching up.
const CATCH_UP_ADVANCE_MS: u64 = 4000;
/// The nodes of the new cluster start within this time.
const START_MS_MAX: u64 = 1500;

/// How an operator recovers the log after all nodes were lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Recovery {
    /// With the directory of one node.
    ForcedPromotion,
    /// With the directory of one node, without its newest records.
    Rollback,
    /// With the backup. Needs [`World::with_backup`].
    Restore,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Disaster {
    recovery: Recovery,
    time_ms: u64,
}

impl World {
    /// Loses all nodes in the middle of a run of [`World::compacting`], and continues with a new
    /// cluster.
    #[must_use]
    pub fn with_disaster(mut self, recovery: Recovery) -> World {
        let time_ms = DISASTER_MS_MIN + self.random.below(DISASTER_MS_MAX - DISASTER_MS_MIN);
        self.disaster = Some(Disaster { recovery, time_ms });
        self
    }

    /// How the log is recovered, if a disaster is due in which this running node survives.
    pub(super) fn due_recovery(&self, id: NodeId) -> Option<Recovery> {
        let Disaster { recovery, time_ms } = self.disaster.filter(|_| !self.is_healed())?;
        let replica = self.running(id).storage.replica();
        let is_catching_up = replica.log().durable_lsn() < replica.horizon_lsn();
        let advance_ms = if is_catching_up { CATCH_UP_ADVANCE_MS } else { 0 };
        (self.now_ms + advance_ms >= time_ms && self.standby != Some(id)).then_some(recovery)
    }

    /// Replaces the cluster by one whose only member is `survivor`. Its directory on `disk` has the
    /// ids of [`World::new_lineage`], and the old cluster's records before `kept_lsn`.
    pub(super) fn start_new_cluster(
        &mut self,
        survivor: NodeId,
        disk: SimDisk,
        kept_lsn: Lsn,
    ) -> Result<(), Broken> {
        let recovery = self.disaster.take().expect("a disaster was due").recovery;
        self.trace(survivor, || format!("starts a new cluster at LSN {kept_lsn}: {recovery:?}"));
        let report = &mut self.compaction_report;
        match recovery {
            Recovery::ForcedPromotion => report.continued_after_promotion += 1,
            Recovery::Rollback => report.continued_after_rollback += 1,
            Recovery::Restore => report.continued_after_restore += 1,
        }

        let new = self.new_lineage(survivor);
        let mut lineages = Lineages::of_log(LOG_ID, self.log_settings.lineage_id, &[]);
        lineages.continue_in(new.lineage_id, &self.machines[&survivor].lineages);
        self.log_settings.lineage_id = new.lineage_id;
        let machine = self.machine_mut(survivor);
        machine.replace_disk(disk, new.incarnation);
        machine.lineages = lineages;

        let mut others: BTreeSet<NodeId> = self.machines.keys().copied().collect();
        others.remove(&survivor);
        for id in &others {
            *self.machine_mut(*id) = Machine::new(self.random.number(), self.log_settings);
        }
        self.first_members = [(survivor, new.incarnation)].into();
        self.lost = others;
        self.forget_old_cluster();
        for node in self.node_ids() {
            let start_ms = self.now_ms + 1 + self.random.below(START_MS_MAX);
            self.schedule(start_ms, Event::Start { node });
        }
        self.checker.handle_disaster(kept_lsn)
    }

    /// Drops the messages, the faults, the register and the backup of the old cluster.
    fn forget_old_cluster(&mut self) {
        self.events.retain(|_, event| {
            matches!(
                event,
                Event::Append
                    | Event::Read
                    | Event::UseKeys
                    | Event::UseTransactions
                    | Event::Fault
                    | Event::Heal
                    | Event::CheckRecovery
            )
        });
        for from in self.node_ids() {
            for to in self.node_ids() {
                self.network.disconnect(Direction { from, to });
            }
        }
        self.network.heal();
        self.register = self.register.as_ref().map(|_| Register::default());
        self.backup = self.backup.as_ref().map(|_| Backup::default());
        self.clients.start_over();
        self.keyed.reader = None;
        self.later_members.clear();
        self.ever_lost_data.clear();
        self.restored.clear();
        self.removable = self.standby;
        self.damaged_segments.clear();
        self.tail_losses.clear();
    }
}
