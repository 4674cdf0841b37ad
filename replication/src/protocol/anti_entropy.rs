//! Keeps sealed segments identical on all replicas: compares their digests with those of the peers,
//! and fetches damaged parts. The messages of the node never wait for this work.
//!
//! The caller gets its tasks from [`AntiEntropy::poll_task`], and reports the results through
//! `handle_*`. The log verifies all fetched bytes.
//!
//! Invariants
//!
//! - H1. Only segments that are sealed and committed on both replicas are compared. Fetched bytes
//!   need not be committed here, because they are accepted only if they match what was sealed here.
//!   Test: `only_committed_segments_have_digests` in the engine's
//!   `tests/segment_repair/meanwhile.rs`.
//! - H2. Only peers with the same log are asked or believed. Test: `only_peers_with_the_same_log`.
//! - H3. At most one range is read for each peer at a time. Of its further requests, only the last
//!   one is kept. Test: `one_range_at_a_time`.
//! - K1. A mismatch names a node only if more than half of the members have the same digest and
//!   that node has another one. Test: `a_majority_identifies_the_differing_node`.
//!
//! Times are milliseconds of a monotonic clock.
//!
//! # Repair
//!
//! Fetches damaged parts of sealed segments from the peers.
//!
//! It asks the peers in turn, not only the leader, because the leader's copy may be damaged too.
//! The log verifies the bytes.
//!
//! Invariants
//!
//! - L1. One segment is repaired at a time, and one peer is asked for one part of one range. `ask`
//!   asserts it.
//! - L2. A range is passed to the log only when one peer has sent all of it. Test:
//!   `parts_of_one_range`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use cairnlog_engine::{LogPosition, Lsn, SealedDigest, Wanted};

use super::{Message, NodeId};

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
    pub(super) repair: PeerRepair,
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

/// Time between two searches for damage.
const SEARCH_MS: u64 = 1000;
/// How long to wait for a peer before the next one is asked.
const ANSWER_MS: u64 = 5000;
/// Time before the next attempt to repair a segment.
const RETRY_MS: u64 = 5000;
const FAILED_MAX: usize = 1024;

/// The state of a repair, as the log reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RepairStep {
    /// This range is missing.
    Wants(Wanted),
    /// The last bytes were wrong. This range is missing.
    Refused(Wanted),
    /// Nothing is missing.
    Complete,
    /// The segment is repaired, or was intact.
    Finished,
    /// The segment cannot be repaired now.
    Failed,
}

#[derive(Debug)]
enum Phase {
    /// The log is working on the segment.
    Working,
    Request(Request),
}

#[derive(Debug)]
struct Request {
    peer: NodeId,
    number: u64,
    /// The received part of the range, and the length of all of it.
    bytes: Vec<u8>,
    total: Option<u64>,
    until_ms: u64,
}

#[derive(Debug)]
struct Repair {
    segment: u64,
    wanted: Option<Wanted>,
    phase: Phase,
    /// Peers that lack the wanted range, have not answered, or have already sent it.
    tried: BTreeSet<NodeId>,
    /// Whether one of them lacks the range, or sent wrong bytes.
    was_denied: bool,
}

#[derive(Debug)]
pub(super) struct PeerRepair {
    search_ms: u64,
    last_number: u64,
    current: Option<Repair>,
    /// Segments that could not be repaired, and when to try them again.
    failed: BTreeMap<u64, u64>,
}

impl PeerRepair {
    pub(super) fn new(now_ms: u64) -> PeerRepair {
        let search_ms = now_ms + SEARCH_MS;
        PeerRepair { search_ms, last_number: 0, current: None, failed: BTreeMap::new() }
    }

    pub(super) fn due_ms(&self) -> u64 {
        match &self.current {
            None => self.search_ms,
            Some(Repair { phase: Phase::Request(request), .. }) => request.until_ms,
            Some(_) => u64::MAX,
        }
    }
}

impl AntiEntropy {
    /// The segment that is being repaired.
    pub(crate) fn mending(&self) -> Option<u64> {
        self.repair.current.as_ref().map(|current| current.segment)
    }

    pub(super) fn continue_repair(&mut self, now_ms: u64) {
        match &mut self.repair.current {
            None if now_ms >= self.repair.search_ms => {
                self.repair.search_ms = now_ms + SEARCH_MS;
                if !self.peers.is_empty() {
                    self.tasks.push_back(RepairTask::LookForDamage);
                }
            }
            Some(Repair { phase: Phase::Request(request), tried, .. })
                if now_ms >= request.until_ms =>
            {
                tried.insert(request.peer);
                self.ask_next(now_ms);
            }
            _ => {}
        }
    }

    /// Result of [`RepairTask::LookForDamage`]: damaged segments that this node cannot repair from
    /// parity.
    pub(crate) fn handle_damaged(&mut self, now_ms: u64, segments: &[u64]) {
        let repair = &mut self.repair;
        repair.failed.retain(|_, again_ms| *again_ms > now_ms);
        let next = segments.iter().find(|segment| !repair.failed.contains_key(segment));
        let Some(segment) = next.filter(|_| repair.current.is_none() && !self.peers.is_empty())
        else {
            return;
        };
        repair.current = Some(Repair {
            segment: *segment,
            wanted: None,
            phase: Phase::Working,
            tried: BTreeSet::new(),
            was_denied: false,
        });
        self.tasks.push_back(RepairTask::Mend(Job::Open(*segment)));
    }

    /// Reports the progress of a repair.
    pub(crate) fn handle_step(&mut self, now_ms: u64, step: RepairStep) {
        let Some(current) = &mut self.repair.current else { return };
        assert!(matches!(current.phase, Phase::Working), "the log has a task");
        match step {
            RepairStep::Wants(wanted) => {
                if current.wanted.replace(wanted) != Some(wanted) {
                    // A peer that lacked the previous range may have this one.
                    current.tried = BTreeSet::new();
                    current.was_denied = false;
                }
                self.ask_next(now_ms);
            }
            RepairStep::Refused(wanted) => {
                // The peer that sent the wrong bytes is in `tried` already.
                current.wanted = Some(wanted);
                current.was_denied = true;
                self.ask_next(now_ms);
            }
            RepairStep::Complete => self.tasks.push_back(RepairTask::Mend(Job::Finish)),
            RepairStep::Finished => {
                self.repair.current = None;
                self.repair.search_ms = now_ms;
            }
            RepairStep::Failed => self.fail(now_ms),
        }
    }

    fn fail(&mut self, now_ms: u64) {
        let repair = &mut self.repair;
        if let Some(current) = repair.current.take()
            && repair.failed.len() < FAILED_MAX
        {
            repair.failed.insert(current.segment, now_ms + RETRY_MS);
        }
        repair.search_ms = now_ms + SEARCH_MS;
    }

    /// Asks the next peer for the wanted range. If all were asked, the repair fails for now.
    fn ask_next(&mut self, now_ms: u64) {
        let Some(current) = &mut self.repair.current else { return };
        // Continues behind the last peer, so that all peers share the work.
        let after = self.repair.last_number;
        let untried = self.peers.keys().filter(|peer| !current.tried.contains(peer));
        let untried: Vec<NodeId> = untried.copied().collect();
        let nth = usize::try_from(after).unwrap_or(0).checked_rem(untried.len());
        let Some(peer) = nth.and_then(|nth| untried.get(nth)) else {
            self.tasks.push_back(RepairTask::Mend(Job::GiveUp(current.was_denied)));
            return self.fail(now_ms);
        };
        self.repair.last_number += 1;
        let number = self.repair.last_number;
        let until_ms = now_ms + ANSWER_MS;
        let request = Request { peer: *peer, number, bytes: Vec::new(), total: None, until_ms };
        current.phase = Phase::Request(request);
        self.ask(now_ms);
    }

    /// Requests the next part of the range.
    fn ask(&mut self, now_ms: u64) {
        let Some(Repair { phase: Phase::Request(request), wanted: Some(wanted), .. }) =
            &mut self.repair.current
        else {
            unreachable!("L1: a peer is asked for a range");
        };
        request.until_ms = now_ms + ANSWER_MS;
        let number = request.number;
        let skip = request.bytes.len() as u64;
        let message = Message::AskRange { number, at: wanted.at, to: wanted.to, skip };
        self.tasks.push_back(RepairTask::Send(request.peer, message));
    }

    pub(super) fn handle_range(
        &mut self,
        now_ms: u64,
        from: NodeId,
        (number, total, bytes): (u64, u64, Vec<u8>),
    ) {
        let Some(current) = &mut self.repair.current else { return };
        let Phase::Request(request) = &mut current.phase else { return };
        if (request.peer, request.number) != (from, number) {
            return;
        }
        let is_known = request.total.is_none_or(|known| known == total);
        request.total = Some(total);
        let length = request.bytes.len() as u64 + bytes.len() as u64;
        let fits = bytes.len() <= PART_BYTES_MAX && length <= total && total <= RANGE_BYTES_MAX;
        if bytes.is_empty() || !is_known || !fits {
            // The peer lacks the range, or its content has changed.
            current.tried.insert(from);
            current.was_denied = true;
            return self.ask_next(now_ms);
        }
        request.bytes.extend_from_slice(&bytes);
        if length < total {
            return self.ask(now_ms);
        }
        let bytes = std::mem::take(&mut request.bytes);
        // If the bytes are wrong, another peer is asked.
        current.tried.insert(from);
        current.phase = Phase::Working;
        self.tasks.push_back(RepairTask::Mend(Job::Supply(bytes)));
    }

    /// If this peer was asked for a range, asks the next one.
    pub(super) fn ask_instead_of(&mut self, now_ms: u64, gone: NodeId) {
        if let Some(Repair { phase: Phase::Request(request), .. }) = &self.repair.current
            && request.peer == gone
        {
            self.ask_next(now_ms);
        }
    }
}

#[cfg(test)]
mod tests;
