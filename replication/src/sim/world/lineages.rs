//! A run in which most nodes are lost, an operator continues the log with another one, and the lost
//! nodes return.
//!
//! The checks:
//!
//! - A node that knows that its lineage was given up acknowledges nothing.
//! - One returned node that reaches the new cluster is enough to stop all of them, for good.
//! - What they acknowledged before is still in their directories.

use cairnlog_engine::{Lsn, NewLineage};

use super::{Event, World};
use crate::driver::cluster_state;
use crate::protocol::{ClusterState, Lineages, NodeId};
use crate::sim::{Broken, Report};

/// Length of each part of the run.
const PART_MS: u64 = 3000;
/// Until then, all nodes of the old cluster have learned of the new one.
const TOLD_MS: u64 = 2000;

/// What clients were told after the log was continued.
#[derive(Debug)]
pub(super) struct Parting {
    /// The node that continued alone.
    survivor: NodeId,
    /// Acknowledgements at `quorum` by the new cluster, and by the old one with LSN and record.
    new: u64,
    old: Vec<(Lsn, Vec<u8>)>,
}

impl World {
    /// Runs a cluster whose log is continued in a new lineage.
    ///
    /// # Errors
    /// The first promise that was violated.
    pub fn run_with_new_lineage(mut self) -> Result<Report, Broken> {
        // An operator chooses the leaders.
        self.register = None;
        let ids = self.ids();
        let survivor = self.random.pick(&ids);
        self.run_part(&ids, PART_MS)?;
        ids.iter().for_each(|id| self.cut_power(*id));
        self.events.clear();
        self.continue_alone(survivor)?;
        let lost: Vec<NodeId> = ids.iter().copied().filter(|id| *id != survivor).collect();
        // They return, and cannot reach the new cluster.
        lost.iter().for_each(|id| self.cut_both(survivor, *id));
        ids.iter().for_each(|id| self.at(self.now_ms, Event::Start { node: *id }));
        self.run_part(&ids, PART_MS)?;
        // One of them can.
        let witness = self.random.pick(&lost);
        self.network.heal();
        lost.iter().filter(|id| **id != witness).for_each(|id| self.cut_both(survivor, *id));
        self.run_part(&ids, TOLD_MS)?;
        let old = self.count_old();
        self.run_part(&ids, PART_MS)?;
        // They restart while the new cluster is away.
        lost.iter().for_each(|id| self.cut_both(survivor, *id));
        lost.iter().for_each(|id| self.cut_power(*id));
        let new = self.parting.as_ref().map_or(0, |parting| parting.new);
        self.run_part(&ids, PART_MS)?;
        lost.iter().try_for_each(|id| self.start(*id))?;
        self.check_parted(&lost, old, new)?;
        self.report.acknowledged = new;
        self.report.local = old as u64;
        Ok(self.report)
    }

    fn cut_both(&mut self, one: NodeId, other: NodeId) {
        self.network.cut(one, other);
        self.network.cut(other, one);
    }

    fn count_old(&self) -> usize {
        self.parting.as_ref().map_or(0, |parting| parting.old.len())
    }

    /// Handles events for this time. Promotes nodes that have no leader, and appends on all that
    /// lead.
    fn run_part(&mut self, ids: &[NodeId], length_ms: u64) -> Result<(), Broken> {
        let end_ms = self.now_ms + length_ms;
        while self.now_ms < end_ms {
            let step_ms = self.now_ms + 20;
            while self.events.first_key_value().is_some_and(|((ms, _), _)| *ms <= step_ms) {
                let ((time_ms, _), event) = self.events.pop_first().expect("looked at above");
                self.now_ms = self.now_ms.max(time_ms);
                if !matches!(event, Event::Fault | Event::Heal | Event::Rest | Event::Read) {
                    self.handle(event)?;
                }
            }
            self.now_ms = step_ms;
            let id = self.random.pick(ids);
            let is_leaderless = self.live(id).is_some_and(|live| live.node().leader().is_none());
            if is_leaderless && self.random.per_mille(100) {
                self.campaign(id)?;
            }
            self.append()?;
            self.events.retain(|_, event| !matches!(event, Event::Append));
        }
        Ok(())
    }

    /// An operator continues the log with this node.
    fn continue_alone(&mut self, id: NodeId) -> Result<(), Broken> {
        let failed = |error: String| Broken(format!("node {id} does not continue alone: {error}"));
        let lineage_id = self.random.number().into();
        let incarnation = self.random.number().into();
        let new = NewLineage { lineage_id, incarnation };
        let replica = self.open(id)?.ok_or_else(|| failed("its disk is full".to_owned()))?;
        let machine = self.machines.get_mut(&id).expect("it is one of them");
        let identity = replica.identity();
        let mut lineages =
            Lineages::of_log(identity.log_id, identity.lineage_id, &replica.epochs(usize::MAX));
        lineages.continue_in(lineage_id, &machine.lineages);
        machine.lineages = lineages;
        let members = [(id, incarnation)].into();
        let state = ClusterState { members, ..ClusterState::default() };
        let begun = replica.begin_lineage(new, &cluster_state::encode(&state));
        begun.map_err(|error| failed(error.to_string()))?;
        replica.close().map_err(|error| failed(error.to_string()))?;
        machine.incarnation = incarnation;
        self.parting = Some(Parting { survivor: id, new: 0, old: Vec::new() });
        Ok(())
    }

    /// A record was acknowledged at `quorum`. Returns whether there are two logs.
    pub(super) fn note_parted(
        &mut self,
        id: NodeId,
        lsn: Lsn,
        record: &[u8],
    ) -> Result<bool, Broken> {
        let is_stopped = self.live(id).is_some_and(|live| live.node().lineage_conflict().is_some());
        if is_stopped {
            return Err(Broken(format!("node {id} acknowledges in a lineage that was given up")));
        }
        let Some(parting) = &mut self.parting else { return Ok(false) };
        match id == parting.survivor {
            true => parting.new += 1,
            false => parting.old.push((lsn, record.to_vec())),
        }
        Ok(true)
    }

    /// `old` and `new` are the numbers of acknowledgements when all nodes had learned of the new
    /// cluster, and before the last part.
    fn check_parted(&mut self, lost: &[NodeId], old: usize, new: u64) -> Result<(), Broken> {
        let parting = self.parting.take().expect("the log was continued");
        if parting.old.len() > old {
            let text = "the old cluster acknowledged records after it had learned of the new one";
            return Err(Broken(text.to_owned()));
        }
        if parting.new <= new || new == 0 {
            return Err(Broken("the new cluster does not acknowledge records".to_owned()));
        }
        for (lsn, record) in parting.old {
            let is_there = |id: &&NodeId| {
                let Some(live) = self.machines[*id].live.as_ref() else { return false };
                let log = live.storage.replica().log();
                // Trimmed records were on all nodes.
                lsn < log.first_lsn() || log.read(lsn).is_ok_and(|read| read.bytes() == record)
            };
            if lost.iter().filter(is_there).count() <= lost.len() / 2 {
                return Err(Broken(format!("LSN {lsn} of the old cluster cannot be found")));
            }
        }
        Ok(())
    }
}
