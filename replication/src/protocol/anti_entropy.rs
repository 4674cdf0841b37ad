//! Keeps sealed segments identical on all replicas: compares their digests with those of the peers,
//! and serves the ranges that peers request. `repair` fetches the damaged parts of this replica.
//! Replication and elections never wait for this work.
//!
//! The caller gets its tasks from [`AntiEntropy::poll_task`], and reports the results through
//! `handle_*`. The log verifies all fetched bytes.
//!
//! Invariants
//!
//! - DIGEST-1. Only segments that are sealed and committed on both replicas are compared. Fetched
//!   bytes need not be committed here, because they are accepted only if they match what was sealed
//!   here. Test: `only_committed_segments_have_digests` in the engine's
//!   `tests/segment_repair/meanwhile.rs`.
//! - DIGEST-2. Messages are exchanged only with peers that have the same log. Test:
//!   `only_peers_with_the_same_log`.
//! - DIGEST-3. At most one range is read for each peer at a time. Of the peer's further requests,
//!   only the last one is kept. Test: `one_range_at_a_time`.
//! - DIGEST-4. A mismatch names a node only if more than half of the members have the same digest
//!   and that node has another one. Test: `a_majority_identifies_the_differing_node`.
//!
//! Times are milliseconds of a monotonic clock.

pub(crate) mod repair;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use cairnlog_engine::replica::LogPosition;
use cairnlog_engine::{Lsn, SealedDigest};

use self::repair::PeerRepair;
use super::message::Message;
use super::node_id::NodeId;

/// Maximum number of digests in a message.
pub(crate) const DIGESTS_MAX: usize = 128;
/// Maximum bytes of a range in a message. Larger messages would delay those that clients wait for.
pub(crate) const PART_BYTES_MAX: usize = 32 << 10;
/// Maximum size of a range of several batches.
pub(crate) const RANGE_BYTES: usize = 256 << 10;
/// Maximum size of any range: the largest batch, and [`RANGE_BYTES`].
pub(crate) const RANGE_BYTES_MAX: u64 = (32 << 20) + RANGE_BYTES as u64;
/// Maximum number of peers to compare with.
const PEERS_MAX: usize = 64;
/// Pause before the next request to a peer, if there is nothing more to compare at the moment.
const CHECK_MS: u64 = 1000;
/// Maximum number of mismatches that are remembered.
const DISPUTES_MAX: usize = 64;

/// A task for the caller. Jobs must finish in their order, other tasks at any time.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "nearly all of them are messages")]
pub(crate) enum RepairTask {
    /// Sends a message.
    Send(NodeId, Message),
    /// Sends the digests of the segments from this number on, as [`Message::Digests`].
    TellDigests(NodeId, u64),
    /// Looks up this replica's digests of the same segments. Result:
    /// [`AntiEntropy::handle_compared`].
    Compare(NodeId, u64, Vec<SealedDigest>),
    /// Looks up which segments are damaged. Result: [`AntiEntropy::handle_damaged`].
    LookForDamage,
    /// Reads or repairs a segment.
    Mend(Job),
    /// Reports a new mismatch, or another node that differs.
    Mismatched(Mismatch),
}

/// What needs the disk for longer. The result is [`AntiEntropy::handle_step`], unless stated
/// otherwise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Job {
    /// Starts the repair of a segment.
    Open(u64),
    /// Passes fetched bytes to the repair.
    Supply(Vec<u8>),
    /// Replaces the damaged segment by the repaired one.
    Finish,
    /// Ends the repair, because no peer has the missing bytes. If true, a peer has denied them, so
    /// the local copy may be wrong: the next repair fetches the whole segment. It has no result.
    GiveUp(bool),
    /// Reads a part of a range and sends it as [`Message::Range`]. Result:
    /// [`AntiEntropy::handle_told`].
    Tell(NodeId, Asked),
}

/// A range that a peer requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Asked {
    /// Number of the request.
    pub(crate) number: u64,
    /// Where the range starts.
    pub(crate) at: LogPosition,
    /// Where the range ends: an offset in the same segment.
    pub(crate) to: u64,
    /// Bytes of the response that the peer already has.
    pub(crate) skip: u64,
}

/// This replica's version of a segment whose digest a peer has sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Own {
    /// The same segment, sealed and committed.
    Known(SealedDigest),
    /// The segment is not sealed or not committed yet, or has no digest.
    NotYet,
    /// The segment was trimmed.
    Gone,
}

/// A segment whose digest differs between replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mismatch {
    /// The number of the segment.
    pub(crate) segment: u64,
    /// The node that differs from the majority; `None` if there is no majority, as with two
    /// replicas.
    pub(crate) node: Option<NodeId>,
}

type Content = (Lsn, [u8; 32]);

fn content(digest: &SealedDigest) -> Content {
    (digest.end_lsn, digest.digest)
}

#[derive(Debug)]
struct Dispute {
    own: Content,
    others: BTreeMap<NodeId, Content>,
    /// The node that was reported last, `Some(None)` if none could be named. `None` before the
    /// first report.
    reported: Option<Option<NodeId>>,
}

/// How far the digests of a peer were compared.
#[derive(Debug)]
pub(super) struct Compared {
    /// The next segment to compare.
    next: u64,
    /// When to request it; `None` while a request is in flight.
    due_ms: Option<u64>,
}

/// See the module's documentation.
#[derive(Debug)]
pub(crate) struct AntiEntropy {
    own: NodeId,
    /// Connected peers with the same log.
    pub(super) peers: BTreeMap<NodeId, Compared>,
    /// Number of voting members, and those that are connected and count for a quorum, this replica
    /// included.
    pub(crate) counting: (usize, BTreeSet<NodeId>),
    disputes: BTreeMap<u64, Dispute>,
    repair: PeerRepair,
    /// Peers for which a range is being read, with their next request.
    telling: BTreeMap<NodeId, Option<Asked>>,
    pub(super) tasks: VecDeque<RepairTask>,
}

impl AntiEntropy {
    /// Starts the comparison for a node.
    pub(crate) fn new(own: NodeId, now_ms: u64) -> AntiEntropy {
        AntiEntropy {
            own,
            peers: BTreeMap::new(),
            counting: (0, BTreeSet::new()),
            disputes: BTreeMap::new(),
            repair: PeerRepair::new(now_ms),
            telling: BTreeMap::new(),
            tasks: VecDeque::new(),
        }
    }

    /// The next task.
    pub(crate) fn poll_task(&mut self) -> Option<RepairTask> {
        self.tasks.pop_front()
    }

    /// A peer has sent its summary.
    pub(crate) fn handle_hello(&mut self, now_ms: u64, peer: NodeId, has_same_log: bool) {
        if !has_same_log {
            self.handle_disconnected(now_ms, peer);
        } else if self.peers.len() < PEERS_MAX {
            let new = Compared { next: 0, due_ms: Some(now_ms) };
            self.peers.entry(peer).or_insert(new);
        }
    }

    /// A peer has disconnected.
    pub(crate) fn handle_disconnected(&mut self, now_ms: u64, peer: NodeId) {
        if self.peers.remove(&peer).is_some() {
            self.telling.remove(&peer);
            self.ask_instead_of(now_ms, peer);
        }
    }

    /// Handles a message of [`Message::is_of_upkeep`].
    pub(crate) fn handle_message(&mut self, now_ms: u64, from: NodeId, message: Message) {
        if !self.peers.contains_key(&from) {
            return;
        }
        match message {
            Message::AskDigests { from: segment } => {
                self.tasks.push_back(RepairTask::TellDigests(from, segment));
            }
            Message::Digests { from: segment, digests } => {
                self.tasks.push_back(RepairTask::Compare(from, segment, digests));
            }
            Message::AskRange { number, at, to, skip } => {
                self.handle_asked(from, Asked { number, at, to, skip });
            }
            Message::Range { number, total, bytes } => {
                self.handle_range(now_ms, from, (number, total, bytes));
            }
            _ => {}
        }
    }

    fn handle_asked(&mut self, from: NodeId, asked: Asked) {
        if let Some(next) = self.telling.get_mut(&from) {
            // The peer no longer waits for its earlier request.
            *next = Some(asked);
        } else {
            self.telling.insert(from, None);
            self.tasks.push_back(RepairTask::Mend(Job::Tell(from, asked)));
        }
    }

    /// Result of [`Job::Tell`].
    pub(crate) fn handle_told(&mut self, peer: NodeId) {
        if let Some(Some(next)) = self.telling.remove(&peer) {
            self.handle_asked(peer, next);
        }
    }

    /// Result of [`RepairTask::Compare`]: the peer's digests, and those of this replica.
    pub(crate) fn handle_compared(
        &mut self,
        now_ms: u64,
        peer: NodeId,
        from: u64,
        compared: &[(SealedDigest, Own)],
    ) {
        if !self.peers.contains_key(&peer) {
            return;
        }
        let mut next = from;
        let mut is_stopped = false;
        for (theirs, own) in compared {
            match own {
                Own::NotYet => is_stopped = true,
                Own::Known(own) => self.compare(peer, theirs, own),
                Own::Gone => {}
            }
            if is_stopped {
                break;
            }
            next = next.max(theirs.segment.saturating_add(1));
        }
        if let Some(known) = self.peers.get_mut(&peer)
            && known.due_ms.is_none()
            && known.next == from
        {
            let has_more = compared.len() == DIGESTS_MAX && !is_stopped;
            known.next = next;
            known.due_ms = Some(if has_more { now_ms } else { now_ms + CHECK_MS });
        }
        let (size, counting) = &self.counting;
        for (segment, dispute) in &mut self.disputes {
            let node = dispute.minority(self.own, *size, counting);
            if dispute.reported.replace(node) != Some(node) {
                self.tasks.push_back(RepairTask::Mismatched(Mismatch { segment: *segment, node }));
            }
        }
    }

    /// Compares the digests of one segment. If they differ, asks the other peers for theirs.
    fn compare(&mut self, peer: NodeId, theirs: &SealedDigest, own: &SealedDigest) {
        let segment = own.segment;
        let is_same = content(theirs) == content(own);
        if let Some(dispute) = self.disputes.get_mut(&segment) {
            dispute.others.insert(peer, content(theirs));
            dispute.own = content(own);
            if dispute.others.values().all(|other| *other == dispute.own) {
                self.disputes.remove(&segment);
            }
        } else if !is_same && self.disputes.len() < DISPUTES_MAX {
            let others = BTreeMap::from([(peer, content(theirs))]);
            self.disputes.insert(segment, Dispute { own: content(own), others, reported: None });
            for other in self.peers.keys().filter(|other| **other != peer) {
                let message = Message::AskDigests { from: segment };
                self.tasks.push_back(RepairTask::Send(*other, message));
            }
        }
    }

    /// Does what is due at `now_ms`.
    pub(crate) fn handle_timeout(&mut self, now_ms: u64) {
        for (peer, compared) in &mut self.peers {
            if compared.due_ms.take_if(|due_ms| *due_ms <= now_ms).is_some() {
                let message = Message::AskDigests { from: compared.next };
                self.tasks.push_back(RepairTask::Send(*peer, message));
            }
        }
        self.continue_repair(now_ms);
    }

    /// When [`AntiEntropy::handle_timeout`] is due.
    pub(crate) fn poll_timeout(&self) -> u64 {
        let due_ms = self.peers.values().filter_map(|compared| compared.due_ms).min();
        due_ms.unwrap_or(u64::MAX).min(self.repair.due_ms())
    }

    /// Segments whose digest differs between replicas.
    pub(crate) fn mismatches(&self) -> Vec<Mismatch> {
        let (size, counting) = &self.counting;
        let mismatch = |(segment, dispute): (&u64, &Dispute)| Mismatch {
            segment: *segment,
            node: dispute.minority(self.own, *size, counting),
        };
        self.disputes.iter().map(mismatch).collect()
    }
}

impl Dispute {
    /// The first node that differs from the majority of the members.
    fn minority(&self, own: NodeId, size: usize, counting: &BTreeSet<NodeId>) -> Option<NodeId> {
        let all =
            || self.others.iter().map(|(node, content)| (*node, *content)).chain([(own, self.own)]);
        let mut votes: BTreeMap<Content, usize> = BTreeMap::new();
        for (node, content) in all() {
            *votes.entry(content).or_default() += usize::from(counting.contains(&node));
        }
        let (most, _) = votes.into_iter().find(|(_, votes)| *votes > size / 2)?;
        all().filter(|(_, content)| *content != most).map(|(node, _)| node).min()
    }
}

#[cfg(test)]
mod tests;
