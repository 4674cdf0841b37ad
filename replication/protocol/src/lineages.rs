//! Tracks the lineages of one log, and which of them are *given up*: permanently abandoned by an
//! operator. A lineage is one branch of the log's history. Only nodes of the same lineage replicate
//! to each other.
//!
//! After the loss of most nodes, or for a rollback, an operator continues a log in a new lineage
//! (see `datadir`), and gives up all other lineages that the surviving data directory knows. The
//! nodes of a given-up lineage may return together and have a quorum. They stop as soon as one of
//! them learns of the new lineage, from any node or client.
//!
//! If operators continued two data directories independently, their lineages are *disputed*:
//! neither is the right one. The nodes of both stop, until an operator makes one cluster join the
//! other.
//!
//! Invariants
//!
//! - LINEAGE-1. A node in a given-up or disputed lineage neither leads, votes nor acknowledges.
//!   Test: `a_leader_stops_when_its_lineage_was_given_up`.
//! - LINEAGE-2. A report stops a node only if it shows a common history: the report lists the
//!   node's own lineage, or both sides gave up the same lineage. Test:
//!   `a_claim_without_a_common_history_is_ignored`.
//! - LINEAGE-3. A directory whose superblock was rebuilt by a repair has a lineage of its own, and
//!   stops no node. Test: `a_new_superblock_gives_up_no_lineage`.
//! - LINEAGE-4. Merging reports only adds knowledge, and their order does not matter. Test:
//!   `knowledge_merges_in_any_order`.
//! - LINEAGE-5. While log 1 of a server has a conflict, its other logs are stopped too, because the
//!   new cluster may lack them. Test: `a_conflict_of_log_1_stops_another_log`.
//!
//! At most [`LINEAGES_MAX`] lineages are tracked.

use std::collections::BTreeMap;
use std::fmt;

use cairnlog_engine::replica::EpochBoundary;

use super::action::{Action, Lookup, Notice, Reason};
use super::divergence::Summary;
use super::message::Message;
use super::node::Node;
use super::node_id::NodeId;
use crate::layout::{UpTo, layout};

/// Maximum number of known lineages. Operators start one after a disaster, so there are few.
pub const LINEAGES_MAX: usize = 64;

layout! {
    /// What is known of the lineages of a log.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Lineages {
        /// The id of the log.
        pub log_id: u128,
        /// The known lineages, and whether an operator has given them up.
        pub known: BTreeMap<u128, bool> as UpTo<LINEAGES_MAX>,
    }
}

/// Why a lineage must not continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conflict {
    /// An operator continued the log in another lineage.
    GivenUp,
    /// Operators continued the log in two lineages, and gave up neither.
    Disputed,
}

impl fmt::Display for Conflict {
    /// Writes the cause, and what an operator can do.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Conflict::GivenUp => {
                "this node accepts no appends, because `recover`, `promote --force`, `rollback` or \
                 `restore` has created a new cluster that excludes this node. To join the new \
                 cluster, restart this node with `serve --adopt`, which keeps its old records in a \
                 renamed directory. To keep this node's history instead, stop this node and the \
                 new cluster, run `recover --from-directory` here, start this node, and restart \
                 all other nodes with `serve --adopt`"
            }
            Conflict::Disputed => {
                "split brain: two separate clusters claim this log after `promote --force`, \
                 `rollback` or `restore`, so neither accepts appends. Choose the cluster to keep. \
                 Stop one of its nodes, run `cairnlog promote --force --dir DIR --keep-members` \
                 on the directory of that node, and start it: all nodes of that cluster then \
                 continue, with all their records. The nodes of the other cluster keep their \
                 records, but still accept no appends. They can join with `serve --adopt`"
            }
        })
    }
}

impl Lineages {
    /// The lineages that the epochs in a replica's summary reveal; see [`Lineages::of_log`].
    pub fn of(summary: &Summary) -> Lineages {
        Lineages::of_log(summary.log_id, summary.lineage_id, &summary.epochs)
    }

    /// The lineages that a log with these epochs reveals. `own_lineage` is its current lineage, and
    /// the lineages of all other epochs were given up. If no epoch belongs to `own_lineage`,
    /// nothing is given up, because a superblock repair, rather than an operator, may have assigned
    /// `own_lineage` (LINEAGE-3).
    pub fn of_log(log_id: u128, own_lineage: u128, epochs: &[EpochBoundary]) -> Lineages {
        let mut lineages = Lineages { log_id, known: [(own_lineage, false)].into() };
        if epochs.iter().any(|boundary| boundary.start.lineage_id == own_lineage) {
            lineages.give_up_epochs(epochs);
            // The previous call also gave up the current lineage. Undo that.
            lineages.known.insert(own_lineage, false);
        }
        lineages
    }

    /// Marks the lineages of these epochs as given up.
    pub fn give_up_epochs(&mut self, epochs: &[EpochBoundary]) {
        // Newest first, so that the oldest lineages are left out if there are too many.
        for boundary in epochs.iter().rev() {
            self.give_up(boundary.start.lineage_id);
        }
    }

    /// Adds a lineage, unless it is known already or [`LINEAGES_MAX`] lineages are known.
    pub fn add(&mut self, lineage_id: u128) {
        if self.known.len() < LINEAGES_MAX {
            self.known.entry(lineage_id).or_insert(false);
        }
    }

    /// Adds a lineage, and marks it as given up for good.
    pub fn give_up(&mut self, lineage_id: u128) {
        self.add(lineage_id);
        if let Some(is_given_up) = self.known.get_mut(&lineage_id) {
            *is_given_up = true;
        }
    }

    /// Adds a lineage with the state that another node reports. A lineage that is already given up
    /// is never revived.
    pub fn note(&mut self, lineage_id: u128, is_given_up: bool) {
        if is_given_up {
            self.give_up(lineage_id);
        } else {
            self.add(lineage_id);
        }
    }

    /// Adds the lineage `new`, in which an operator continues the log, and gives up all others,
    /// including those in `stored`, the content of the directory's lineage file.
    pub fn continue_in(&mut self, new: u128, stored: &Lineages) {
        if stored.log_id == self.log_id {
            for lineage_id in stored.known.keys() {
                self.add(*lineage_id);
            }
        }
        for is_given_up in self.known.values_mut() {
            *is_given_up = true;
        }
        self.add(new);
    }

    /// Whether an operator has continued the log after a disaster (`promote --force`).
    pub fn has_given_up(&self) -> bool {
        self.known.values().any(|is_given_up| *is_given_up)
    }

    /// Whether an operator has given up this lineage.
    pub fn is_given_up(&self, lineage_id: u128) -> bool {
        self.known.get(&lineage_id) == Some(&true)
    }

    /// Why the lineage `own_lineage` must not continue. `None` if it may continue.
    pub(crate) fn conflict(&self, own_lineage: u128) -> Option<Conflict> {
        if self.is_given_up(own_lineage) {
            return Some(Conflict::GivenUp);
        }
        let is_disputed =
            self.known.iter().any(|(id, is_given_up)| !is_given_up && *id != own_lineage);
        is_disputed.then_some(Conflict::Disputed)
    }

    /// Whether `other` is about this log, and has a common history with the lineage `own_lineage`
    /// (LINEAGE-2).
    fn is_related(&self, own_lineage: u128, other: &Lineages) -> bool {
        if self.log_id != other.log_id {
            return false;
        }
        other.known.contains_key(&own_lineage)
            || other.known.keys().any(|id| other.is_given_up(*id) && self.is_given_up(*id))
    }

    /// Adds what another node or a client knows. Returns whether anything has changed.
    pub fn merge(&mut self, own_lineage: u128, other: &Lineages) -> bool {
        if !self.is_related(own_lineage, other) {
            return false;
        }

        let previous = self.known.clone();
        for (lineage_id, is_given_up) in &other.known {
            self.note(*lineage_id, *is_given_up);
        }
        assert!(
            previous.iter().all(|(id, was_given_up)| !was_given_up || self.is_given_up(*id)),
            "LINEAGE-4: a lineage that was given up stays so"
        );
        self.known != previous
    }
}

impl Node {
    /// Why this node must not lead, vote or acknowledge: another lineage continues its log, or
    /// log 1 of its server.
    pub fn lineage_conflict(&self) -> Option<Conflict> {
        self.lineages.conflict(self.lineage_id).or(self.first_log_conflict)
    }

    /// On a log other than log 1: handles the [`Node::lineage_conflict`] of log 1 in the same
    /// server (LINEAGE-5). Only log 1 stores and spreads that conflict.
    pub fn handle_first_log_conflict(&mut self, conflict: Option<Conflict>) {
        let previous_conflict = self.lineage_conflict();
        self.first_log_conflict = conflict;
        self.apply_conflict(previous_conflict);
    }

    /// Merges what a peer, a client or this node's own file knows of the lineages. Stores changes,
    /// and sends them to all peers.
    pub fn handle_lineages(&mut self, reported: &Lineages) {
        let previous_conflict = self.lineage_conflict();
        if self.lineages.merge(self.lineage_id, reported) {
            self.act(Action::LookUp(Lookup::SaveLineages(self.lineages.clone())));
            for peer in self.peer_ids() {
                self.send_lineages(peer);
            }
        }
        self.apply_conflict(previous_conflict);
    }

    /// Stops or resumes this node, if its conflict has changed.
    fn apply_conflict(&mut self, previous_conflict: Option<Conflict>) {
        let conflict = self.lineage_conflict();
        if conflict == previous_conflict {
            return;
        }
        self.act(Action::Notice(Notice::Lineage(conflict)));
        if conflict.is_some() {
            self.stop_leading();
            self.abort_campaign(Reason::Lineage);
        } else {
            // The node sent no summaries during the conflict, so the peers need a new one.
            self.save_and_broadcast_members();
        }
    }

    /// Handles a peer's report of its own lineage and of the others that it knows. A peer in a
    /// lineage conflict sends no summary, so only this report shows that it has another lineage.
    pub(super) fn handle_peer_lineages(
        &mut self,
        from: NodeId,
        lineage_id: u128,
        reported: &Lineages,
    ) {
        if lineage_id != self.lineage_id {
            self.mark_foreign(from);
        }
        self.handle_lineages(reported);
    }

    /// Sends the known lineages to a peer, if there are several.
    pub(super) fn send_lineages(&mut self, peer: NodeId) {
        if self.lineages.known.len() > 1 {
            let lineage_id = self.lineage_id;
            let lineages = self.lineages.clone();
            self.send(peer, Message::Lineages { lineage_id, lineages });
        }
    }

    /// Whether the node should handle a message. It ignores peers with another log or lineage
    /// (NODE-4), and heartbeats before the peer's first summary. As a side effect, merges the
    /// lineages that the message reports, even if the peer has another lineage.
    pub(super) fn admit_message(
        &mut self,
        from: NodeId,
        message: &Message,
        own_summary: &Summary,
    ) -> bool {
        let Some(peer) = self.peers.get(&from) else { return false };
        match message {
            Message::Lineages { lineage_id, lineages } => {
                self.handle_peer_lineages(from, *lineage_id, lineages);
                false
            }
            Message::Hello { summary, .. } => {
                if summary.log_id == own_summary.log_id
                    && summary.lineage_id == own_summary.lineage_id
                {
                    return true;
                }
                self.mark_foreign(from);
                self.handle_lineages(&Lineages::of(summary));
                false
            }
            Message::Heartbeat { .. } if peer.summary.is_none() => false,
            _ => !peer.is_foreign,
        }
    }

    /// Records that a peer has another log or lineage, and reports that once for each connection.
    pub(super) fn mark_foreign(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node)
            && !peer.is_foreign
        {
            peer.is_foreign = true;
            self.act(Action::Notice(Notice::ForeignLog(node)));
        }
    }
}

#[cfg(test)]
mod tests;
