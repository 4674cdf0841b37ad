//! The lineages of one log, and which of them operators have given up.
//!
//! After the loss of most nodes, or for a rollback, an operator continues a log in a new lineage
//! (`crate::lineage`), and gives up all others that its directory knows. The nodes of a given-up
//! lineage may return together and have a quorum. They stop as soon as one of them learns of the
//! new lineage, from any node or client that knows it.
//!
//! If two directories were continued without knowing of each other, no lineage is the right one.
//! All nodes of both stop, until an operator has one of them join the other.
//!
//! Invariants
//!
//! - G1. A node in a given-up or disputed lineage neither leads, votes nor acknowledges. Test:
//!   `a_leader_stops_when_its_lineage_was_given_up`.
//! - G2. Only a claim with a common history stops a node: it names the node's own lineage, or both
//!   sides gave up the same one. Test: `a_claim_without_a_common_history_is_ignored`.
//! - G3. A directory whose superblock was rebuilt by a repair has a lineage of its own, and stops
//!   no node. Test: `a_new_superblock_gives_up_no_lineage`.
//! - G4. Knowledge only grows, and its order does not matter. Test:
//!   `knowledge_merges_in_any_order`.
//!
//! Bounds: [`LINEAGES_MAX`] lineages.

use std::collections::BTreeMap;
use std::fmt;

use cairnlog_engine::answers::EpochEntry;
use cairnlog_engine::{EpochBoundary, Lsn};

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

/// A lineage in eight digits, for positions that readers keep. 0 is an unknown one.
pub(crate) fn lineage_digest(lineage_id: u128) -> u32 {
    1 + u32::try_from(lineage_id % 99_999_999).expect("eight digits")
}

/// Where a log with these epochs left an earlier lineage: below this LSN, both have the same
/// records. If the log does not know the lineage, it keeps at most what is older than all its
/// epochs.
pub(crate) fn end_of_common(epochs: &[EpochEntry], mark: u32) -> Lsn {
    let is_of_it = |started: &EpochEntry| lineage_digest(started.start.lineage_id) == mark;
    let next = epochs.iter().rposition(is_of_it).map_or(0, |last| last + 1);
    epochs.get(next).map_or(Lsn::MAX, |started| started.lsn)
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
    /// The cause, and the ways out.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Conflict::GivenUp => {
                "an operator continued this log without this node (`promote --force`, `rollback` or `restore`), so \
                 this node accepts no appends. To join the other cluster, restart this node with `serve --adopt`: its directory is \
                 renamed and keeps all its records. To keep this log instead, stop this node, run \
                 `promote --force --dir DIR` on its directory, start it, and restart all other nodes with \
                 `serve --adopt`"
            }
            Conflict::Disputed => {
                "operators continued this log in two clusters (`promote --force`, `rollback` or `restore`), so \
                 neither accepts appends. Choose one. Stop one of its nodes, run \
                 `cairnlog promote --force --dir DIR --keep-members` on the directory of that node, and start it: all nodes of this \
                 cluster then continue, with all their records. Those of the other cluster stay stopped, and keep theirs. They can \
                 join with `serve --adopt`"
            }
        })
    }
}

impl Lineages {
    /// What the summary of a replica shows: its log contains the epochs of earlier lineages.
    pub(crate) fn of(summary: &Summary) -> Lineages {
        Lineages::of_log(summary.log_id, summary.lineage_id, &summary.epochs)
    }

    /// What a log shows that belongs to the lineage `own` and has these epochs. If no leader of
    /// that lineage wrote to the log, it shows nothing of others: a repair may have given the
    /// directory a new lineage.
    pub(crate) fn of_log(log_id: u128, own: u128, epochs: &[EpochBoundary]) -> Lineages {
        let mut lineages = Lineages { log_id, known: [(own, false)].into() };
        if epochs.iter().any(|begun| begun.start.lineage_id == own) {
            lineages.give_up_epochs(epochs);
            lineages.known.insert(own, false);
        }
        lineages
    }

    /// Notes that the lineages of these epochs were given up.
    pub(crate) fn give_up_epochs(&mut self, epochs: &[EpochBoundary]) {
        epochs.iter().rev().for_each(|begun| self.note(begun.start.lineage_id, true));
    }

    /// Notes a lineage. One that was given up stays so.
    pub fn note(&mut self, lineage_id: u128, is_given_up: bool) {
        let has_room = self.known.len() < LINEAGES_MAX;
        match self.known.get_mut(&lineage_id) {
            Some(known) => *known |= is_given_up,
            None if has_room => _ = self.known.insert(lineage_id, is_given_up),
            None => {}
        }
    }

    /// An operator continues the log in the lineage `new`, and gives up all others. `stored` is
    /// what the directory knows of them.
    pub(crate) fn continue_in(&mut self, new: u128, stored: &Lineages) {
        if stored.log_id == self.log_id {
            stored.known.keys().for_each(|known| self.note(*known, true));
        }
        self.known.values_mut().for_each(|is_given_up| *is_given_up = true);
        self.note(new, false);
    }

    /// Whether an operator has continued the log after a disaster (`promote --force`).
    pub(crate) fn has_given_up(&self) -> bool {
        self.known.values().any(|is_given_up| *is_given_up)
    }

    /// Whether an operator has given up this lineage.
    pub(crate) fn is_given_up(&self, lineage_id: u128) -> bool {
        self.known.get(&lineage_id) == Some(&true)
    }

    /// Why the lineage `own` must not continue, if so.
    pub(crate) fn conflict(&self, own: u128) -> Option<Conflict> {
        if self.is_given_up(own) {
            return Some(Conflict::GivenUp);
        }
        let is_disputed = self.known.iter().any(|(known, given_up)| !given_up && *known != own);
        is_disputed.then_some(Conflict::Disputed)
    }

    /// Whether `theirs` is about this log, and has a common history with the lineage `own` (G2).
    fn is_related(&self, own: u128, theirs: &Lineages) -> bool {
        let is_shared = |(known, given_up): (&u128, &bool)| *given_up && self.is_given_up(*known);
        self.log_id == theirs.log_id
            && (theirs.known.contains_key(&own) || theirs.known.iter().any(is_shared))
    }

    /// Adds what another node or a client knows. Returns whether that was news.
    pub fn merge(&mut self, own: u128, theirs: &Lineages) -> bool {
        if !self.is_related(own, theirs) {
            return false;
        }
        let before = self.known.clone();
        theirs.known.iter().for_each(|(known, given_up)| self.note(*known, *given_up));
        self.known != before
    }
}

impl Node {
    /// Why this node must not lead, vote or acknowledge: another lineage continues its log.
    pub(crate) fn lineage_conflict(&self) -> Option<Conflict> {
        self.lineages.conflict(self.lineage_id)
    }

    /// Takes what a peer, a client or this node's own file knows of the lineages. Passes news on to
    /// all peers.
    pub(crate) fn handle_lineages(&mut self, theirs: &Lineages) {
        let before = self.lineage_conflict();
        if self.lineages.merge(self.lineage_id, theirs) {
            self.act(Action::LookUp(Lookup::SaveLineages(self.lineages.clone())));
            let peers: Vec<NodeId> = self.peers.keys().copied().collect();
            peers.into_iter().for_each(|peer| self.send_lineages(peer));
        }
        let conflict = self.lineage_conflict();
        if conflict == before {
            return;
        }
        self.act(Action::Notice(Notice::Lineage(conflict)));
        if conflict.is_some() {
            self.stop_leading();
            self.abort_campaign(Reason::Lineage);
        } else {
            // It was silent meanwhile.
            self.announce();
        }
    }

    /// Takes the lineage of a peer, and what it knows of others. A peer whose lineage must not
    /// continue sends no summary.
    pub(super) fn handle_lineages_of(&mut self, from: NodeId, lineage_id: u128, theirs: &Lineages) {
        if let Some(peer) = self.peers.get_mut(&from)
            && lineage_id != self.lineage_id
            && !std::mem::replace(&mut peer.is_foreign, true)
        {
            self.act(Action::Notice(Notice::IsStrange(from)));
        }
        self.handle_lineages(theirs);
    }

    /// Tells a peer of the lineages, if there are several.
    pub(super) fn send_lineages(&mut self, peer: NodeId) {
        if self.lineages.known.len() > 1 {
            let lineage_id = self.lineage_id;
            let lineages = self.lineages.clone();
            self.send(peer, Message::Lineages { lineage_id, lineages });
        }
    }
}

#[cfg(test)]
mod tests;
