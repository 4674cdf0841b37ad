//! A run in which most nodes are lost, an operator continues the log with the survivor, and the
//! lost nodes return as an old cluster.
//!
//! The survivor starts a new lineage, and abandons the old one. The run checks:
//!
//! - A node that knows that its lineage was abandoned acknowledges nothing.
//! - Once any old node reaches the new cluster, the whole old cluster stops permanently.
//! - The records that the old cluster acknowledged before then remain in its directories.

use cairnlog_datadir::cluster_state;
use cairnlog_engine::Lsn;
use cairnlog_engine::replica::NewLineage;
use cairnlog_protocol::lineages::Lineages;
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::rollback_detection::ClusterState;

use super::{Event, World};
use crate::sim::{Broken, Report};

/// The length of each phase of the run.
const PHASE_MS: u64 = 3000;
/// Within this time, all nodes of the old cluster learn of the new cluster from each other.
const SPREAD_MS: u64 = 2000;
/// The interval at which the clients append, and the operator may promote a node.
const STEP_MS: u64 = 20;
/// The share of steps in which the operator promotes a node that knows no leader.
const PROMOTIONS_PER_MILLE: u64 = 100;

/// What both clusters have acknowledged at `quorum` since the log was continued.
#[derive(Debug)]
pub(super) struct Split {
    /// The node that has continued alone.
    survivor: NodeId,
    new_cluster_acks: u64,
    old_cluster_acks: Vec<AcknowledgedRecord>,
}

#[derive(Debug)]
struct AcknowledgedRecord {
    lsn: Lsn,
    bytes: Vec<u8>,
}

impl Split {
    pub(super) fn handle_quorum_ack(&mut self, node: NodeId, lsn: Lsn, record: &[u8]) {
        if node == self.survivor {
            self.new_cluster_acks += 1;
        } else {
            self.old_cluster_acks.push(AcknowledgedRecord { lsn, bytes: record.to_vec() });
        }
    }
}

impl World {
    /// Runs a cluster whose log is continued in a new lineage. The report counts the new cluster's
    /// acknowledgements in `acknowledged`, and reuses `local` for the old cluster's.
    ///
    /// # Errors
    /// Returns the first guarantee that was violated.
    pub fn run_with_new_lineage(mut self) -> Result<Report, Broken> {
        // An operator chooses the leaders.
        self.register = None;
        let mut old_cluster = self.node_ids();
        let survivor = old_cluster.remove(self.random.index(old_cluster.len()));
        self.run_phase(PHASE_MS)?;

        for id in self.node_ids() {
            self.cut_power(id);
        }
        self.events.clear();
        self.continue_alone(survivor)?;

        // The lost nodes return, and cannot reach the new cluster.
        self.partition(survivor, &old_cluster);
        for node in self.node_ids() {
            self.schedule(self.now_ms, Event::Start { node });
        }
        self.run_phase(PHASE_MS)?;

        // One node of the old cluster can now reach the new cluster.
        let mut still_partitioned = old_cluster.clone();
        still_partitioned.remove(self.random.index(old_cluster.len()));
        self.network.heal();
        self.partition(survivor, &still_partitioned);
        self.run_phase(SPREAD_MS)?;
        let old_acks_when_informed = self.split().old_cluster_acks.len();
        self.run_phase(PHASE_MS)?;

        // The old nodes restart while the new cluster is unreachable.
        self.partition(survivor, &old_cluster);
        for id in &old_cluster {
            self.cut_power(*id);
        }
        let new_acks_before_restart = self.split().new_cluster_acks;
        self.run_phase(PHASE_MS)?;
        for id in &old_cluster {
            self.start(*id)?;
        }

        if self.split().old_cluster_acks.len() > old_acks_when_informed {
            let text = "the old cluster acknowledged records after it had learned of the new one";
            return Err(Broken(text.to_owned()));
        }
        if new_acks_before_restart == 0 || self.split().new_cluster_acks == new_acks_before_restart
        {
            return Err(Broken("the new cluster does not acknowledge records".to_owned()));
        }
        self.check_old_records(&old_cluster)?;
        self.report.acknowledged = new_acks_before_restart;
        self.report.local = old_acks_when_informed as u64;
        Ok(self.report)
    }

    fn split(&self) -> &Split {
        self.split.as_ref().expect("the log was continued")
    }

    /// Runs the cluster without faults. At each step the clients append, and a node without a
    /// leader may be promoted.
    fn run_phase(&mut self, length_ms: u64) -> Result<(), Broken> {
        let ids = self.node_ids();
        let end_ms = self.now_ms + length_ms;
        while self.now_ms < end_ms {
            self.run_nodes_until(self.now_ms + STEP_MS)?;
            let id = self.random.pick(&ids);
            let is_leaderless =
                self.process(id).is_some_and(|process| process.node().leader().is_none());
            if is_leaderless && self.random.per_mille(PROMOTIONS_PER_MILLE) {
                self.promote(id)?;
            }
            self.send_appends()?;
        }
        Ok(())
    }

    /// Handles the events of the nodes and the network, and discards the client, fault and recovery
    /// events that drive an ordinary run.
    fn run_nodes_until(&mut self, end_ms: u64) -> Result<(), Broken> {
        while let Some(next) = self.events.first_entry()
            && next.key().time_ms <= end_ms
        {
            self.now_ms = self.now_ms.max(next.key().time_ms);
            match next.remove() {
                Event::Append | Event::Read | Event::Fault | Event::Heal | Event::CheckRecovery => {
                }
                event => self.handle(event)?,
            }
        }
        self.now_ms = end_ms;
        Ok(())
    }

    /// An operator continues the log with this node as its only member.
    fn continue_alone(&mut self, id: NodeId) -> Result<(), Broken> {
        let failure = |text: String| Broken(format!("node {id} cannot continue alone: {text}"));
        let lineage_id = self.random.number().into();
        let incarnation = self.random.number().into();
        let replica = self.open(id)?.ok_or_else(|| failure("its disk is full".to_owned()))?;

        let machine = self.machine_mut(id);
        let identity = replica.identity();
        let mut lineages =
            Lineages::of_log(identity.log_id, identity.lineage_id, &replica.epochs(usize::MAX));
        lineages.continue_in(lineage_id, &machine.lineages);
        machine.lineages = lineages;
        machine.incarnation = incarnation;

        let state = ClusterState { members: [(id, incarnation)].into(), ..ClusterState::default() };
        replica
            .begin_lineage(NewLineage { lineage_id, incarnation }, &cluster_state::encode(&state))
            .map_err(|error| failure(error.to_string()))?;
        replica.close().map_err(|error| failure(error.to_string()))?;

        self.split =
            Some(Split { survivor: id, new_cluster_acks: 0, old_cluster_acks: Vec::new() });
        self.clients.keep_only_plain_appends();
        Ok(())
    }

    /// Checks that a node that acknowledges at `quorum` is not aware of a lineage conflict.
    pub(super) fn check_lineage_is_alive(&self, id: NodeId) -> Result<(), Broken> {
        match self.running(id).node().lineage_conflict() {
            Some(_) => Err(Broken("its lineage was abandoned".to_owned())),
            None => Ok(()),
        }
    }

    /// Checks that a majority of the old cluster has each record that the cluster acknowledged.
    fn check_old_records(&self, old_cluster: &[NodeId]) -> Result<(), Broken> {
        for record in &self.split().old_cluster_acks {
            let replicas = old_cluster.iter().filter(|id| self.has_record(**id, record)).count();
            if replicas <= old_cluster.len() / 2 {
                let text = format!("LSN {} of the old cluster cannot be found", record.lsn);
                return Err(Broken(text));
            }
        }
        Ok(())
    }

    fn has_record(&self, id: NodeId, record: &AcknowledgedRecord) -> bool {
        let Some(process) = self.process(id) else { return false };
        let log = process.storage.replica().log();
        // Trimmed records were on all nodes.
        record.lsn < log.first_lsn()
            || log.read(record.lsn).is_ok_and(|stored| stored.bytes() == record.bytes)
    }
}
