//! Keeps sealed segments identical on all replicas: compares their digests with those of the peers,
//! and serves the ranges that peers request. `repair` fetches the damaged parts of this replica,
//! and `checkpoint` a checkpoint that it lacks. Replication and elections never wait for this work.
//!
//! The caller gets its tasks from [`AntiEntropy::poll_task`], and reports the results through
//! `handle_*`. The log verifies all fetched bytes.
//!
//! Invariants
//!
//! - DIGEST-1. Only segments that are sealed and committed on both replicas are compared. A repair
//!   does not require the segment to be committed locally, because fetched bytes are accepted only
//!   if they match what this replica sealed. Test: `only_committed_segments_have_digests` in the
//!   engine's `tests/segment_repair/meanwhile.rs`.
//! - DIGEST-2. Messages are exchanged only with peers that have the same log. Test:
//!   `only_peers_with_the_same_log`.
//! - DIGEST-3. At most one range is read for each peer at a time. Of the peer's further requests,
//!   only the last one is kept. Test: `one_range_at_a_time`.
//! - DIGEST-4. A node is blamed for a mismatch only if more than half of the members have the same
//!   digest, and the digest of that node differs. Test: `a_majority_identifies_the_differing_node`.
//! - DIGEST-5. A segment that either replica has compacted is passed over. Test:
//!   `compacted_segments_are_passed_over`.
//!
//! Times are milliseconds of a monotonic clock.

pub mod checkpoint;
pub mod repair;

use std::collections::{BTreeMap, VecDeque};

use cairnlog_engine::Lsn;
use cairnlog_engine::replica::{LogPosition, SealedDigest};

use self::checkpoint::{CheckpointFetch, CheckpointPart, CheckpointRequest};
use self::repair::PeerRepair;
use super::message::Message;
use super::node_id::NodeId;
use super::view::Voters;

/// A [`Message::AskRange`] with this number asks the leader to seal the segment, and gets no
/// response. It is no message of its own, because 0.1.5 closes the connection at an unknown one.
/// That release responds with a range, which is ignored: the numbers of repairs begin at 1.
const SEAL_REQUEST_NUMBER: u64 = 0;
/// Maximum number of digests in a message.
pub const DIGESTS_MAX: usize = 128;
/// Maximum size of a *part*, the portion of a byte range that one message carries. Larger messages
/// would delay replication, and so increase the latency of appends.
pub const PART_BYTES_MAX: usize = 32 << 10;
/// Maximum size of a byte range that spans several batches.
pub const RANGE_BYTES: usize = 256 << 10;
/// Maximum size of any range: the largest batch (32 MiB) plus [`RANGE_BYTES`].
pub const RANGE_BYTES_MAX: u64 = (32 << 20) + RANGE_BYTES as u64;
/// Maximum number of peers whose digests are compared.
const PEERS_MAX: usize = 64;
/// Pause before the next request to a peer, if there is nothing more to compare at the moment.
const POLL_INTERVAL_MS: u64 = 1000;
/// Maximum number of mismatches that are remembered.
const DISPUTES_MAX: usize = 64;

/// A task for the caller. [`Job`]s must finish in the order in which they were issued. Other tasks
/// may finish in any order.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "nearly all of them are messages")]
#[allow(missing_docs, reason = "the description of a variant explains its fields")]
pub enum RepairTask {
    /// Sends a message.
    Send(NodeId, Message),
    /// Sends the digests of the segments from `first_segment` on, as [`Message::Digests`].
    SendDigests { peer: NodeId, first_segment: u64 },
    /// Looks up this replica's digests of the segments in a peer's `digests`, which start at
    /// `first_segment`. Result: [`AntiEntropy::handle_compared`].
    Compare { peer: NodeId, first_segment: u64, digests: Vec<SealedDigest> },
    /// Looks up whether the log wants a checkpoint, and which segments are damaged. Results:
    /// [`AntiEntropy::handle_wanted_checkpoint`] if it does, then [`AntiEntropy::handle_damaged`].
    FindDamage,
    /// Ends a segment that a peer has to repair, if this node leads and still writes to it.
    EndSegment(u64),
    /// Reads or repairs a segment.
    RunJob(Job),
    /// Reports a new mismatch, or a known mismatch for which the blamed node has changed.
    Mismatched(Mismatch),
}

/// Work for the repair thread, which may wait for the disk. The result is
/// [`AntiEntropy::handle_step`], unless stated otherwise.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the description of a variant explains its fields")]
pub enum Job {
    /// Starts the repair of a segment.
    Open(u64),
    /// Passes fetched bytes to the repair.
    Supply(Vec<u8>),
    /// Replaces the damaged segment by the repaired one.
    Finish,
    /// Ends the repair, because no peer has the missing bytes. It has no result.
    GiveUp {
        /// Whether a peer lacked the range or sent wrong bytes. The local copy may then be wrong,
        /// so the next repair fetches the whole segment.
        was_denied: bool,
    },
    /// Reads a part of a range and sends it as [`Message::Range`]. Result:
    /// [`AntiEntropy::handle_range_read`].
    ReadRange(NodeId, RangeRequest),
    /// Reads a part of a checkpoint and sends it as [`Message::Checkpoint`]. Result:
    /// [`AntiEntropy::handle_range_read`].
    ReadCheckpoint(NodeId, CheckpointRequest),
    /// Writes a part of a peer's checkpoint, and installs the checkpoint after its last part.
    /// Result: [`AntiEntropy::handle_checkpoint_written`].
    WriteCheckpoint { offset: u64, part: CheckpointPart },
    /// Removes the parts that were written. It has no result.
    DiscardCheckpoint,
    /// Like [`Job::WriteCheckpoint`], but the checkpoint is only kept in memory. It is ahead of
    /// this log, whose disk is full, and shows which records can be removed to free space.
    CollectLaterCheckpoint { offset: u64, part: CheckpointPart },
}

/// A range that a peer requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangeRequest {
    /// Number of the request.
    pub number: u64,
    /// Where the range starts.
    pub at: LogPosition,
    /// Where the range ends: an offset in the same segment.
    pub to: u64,
    /// The number of leading bytes of the range that the peer has already received.
    pub skip: u64,
}

/// This replica's version of a segment whose digest a peer has sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnDigest {
    /// This replica has sealed the segment, and all its records are committed.
    Known(SealedDigest),
    /// The segment is not sealed or not committed yet, or has no digest.
    NotYet,
    /// The segment was trimmed.
    Trimmed,
    /// Compaction has removed records from the segment, so its digest cannot be compared with that
    /// of a peer.
    Compacted,
}

/// A segment whose digest differs between replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mismatch {
    /// The number of the segment.
    pub segment: u64,
    /// The node that differs from the majority; `None` if there is no majority, as with two
    /// replicas.
    pub node: Option<NodeId>,
}

/// The values by which replicas compare a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Fingerprint {
    end_lsn: Lsn,
    digest: [u8; 32],
}

impl Fingerprint {
    fn of(sealed: &SealedDigest) -> Fingerprint {
        Fingerprint { end_lsn: sealed.end_lsn, digest: sealed.digest }
    }
}

/// The versions of a segment whose digest differs between replicas.
#[derive(Debug)]
struct Dispute {
    own: Fingerprint,
    others: BTreeMap<NodeId, Fingerprint>,
    /// The last report about this segment; `None` before the first one.
    reported: Option<Mismatch>,
}

/// The progress of the digest comparison with one peer.
#[derive(Debug)]
struct PeerProgress {
    /// The next segment to compare.
    next: u64,
    /// When to request the digests from `next` on; `None` while a request is in flight.
    due_ms: Option<u64>,
}

/// The state machine that compares and repairs the sealed segments of one replica.
#[derive(Debug)]
pub struct AntiEntropy {
    own: NodeId,
    /// Connected peers with the same log.
    peers: BTreeMap<NodeId, PeerProgress>,
    /// The members whose digests decide which replica is wrong.
    voters: Voters,
    /// The mismatches, by segment.
    disputes: BTreeMap<u64, Dispute>,
    repair: PeerRepair,
    fetch: CheckpointFetch,
    /// The peers for which a range or a checkpoint is being read. The value is the job for the
    /// peer's next request, if one arrived during the read.
    range_reads: BTreeMap<NodeId, Option<Job>>,
    tasks: VecDeque<RepairTask>,
}

impl AntiEntropy {
    /// Creates the state machine for the node `own`, without any peers.
    pub fn new(own: NodeId, now_ms: u64) -> AntiEntropy {
        AntiEntropy {
            own,
            peers: BTreeMap::new(),
            voters: Voters::default(),
            disputes: BTreeMap::new(),
            repair: PeerRepair::new(now_ms),
            fetch: CheckpointFetch::default(),
            range_reads: BTreeMap::new(),
            tasks: VecDeque::new(),
        }
    }

    /// The next task.
    pub fn poll_task(&mut self) -> Option<RepairTask> {
        self.tasks.pop_front()
    }

    /// Sets the members whose digests decide which replica is wrong.
    pub fn set_voters(&mut self, voters: Voters) {
        self.voters = voters;
    }

    /// Starts to compare digests with a peer whose summary shows the same log.
    pub fn add_peer(&mut self, now_ms: u64, peer: NodeId) {
        if self.peers.len() < PEERS_MAX {
            self.peers.entry(peer).or_insert(PeerProgress { next: 0, due_ms: Some(now_ms) });
        }
    }

    /// Forgets a peer that has disconnected, or whose summary shows another log.
    pub fn handle_disconnected(&mut self, now_ms: u64, peer: NodeId) {
        if self.peers.remove(&peer).is_some() {
            self.range_reads.remove(&peer);
            self.redirect_request(now_ms, peer);
        }
    }

    /// Handles a message for which [`Message::is_for_anti_entropy`] is true.
    pub fn handle_message(&mut self, now_ms: u64, from: NodeId, message: Message) {
        if !self.peers.contains_key(&from) {
            return;
        }
        match message {
            Message::AskDigests { from: first_segment } => {
                self.tasks.push_back(RepairTask::SendDigests { peer: from, first_segment });
            }
            Message::Digests { from: first_segment, digests } => {
                self.tasks.push_back(RepairTask::Compare { peer: from, first_segment, digests });
            }
            Message::AskRange { number: SEAL_REQUEST_NUMBER, at, .. } => {
                self.tasks.push_back(RepairTask::EndSegment(at.segment));
            }
            Message::AskRange { number, at, to, skip } => {
                self.read_for(from, Job::ReadRange(from, RangeRequest { number, at, to, skip }));
            }
            Message::AskCheckpoint(request) => {
                self.read_for(from, Job::ReadCheckpoint(from, request));
            }
            Message::Checkpoint(part) => self.handle_checkpoint_part(now_ms, from, part),
            Message::Range { number, total, bytes } => {
                self.handle_range(now_ms, from, number, total, bytes);
            }
            _ => {}
        }
    }

    /// Starts the read that the peer `from` has requested, or queues it behind the current one.
    fn read_for(&mut self, from: NodeId, job: Job) {
        if let Some(queued_request) = self.range_reads.get_mut(&from) {
            // A read for this peer is in progress, so queue the request. It replaces any request
            // that is already queued, which the peer has abandoned (DIGEST-3).
            *queued_request = Some(job);
        } else {
            self.range_reads.insert(from, None);
            self.tasks.push_back(RepairTask::RunJob(job));
        }
    }

    /// Result of [`Job::ReadRange`] and [`Job::ReadCheckpoint`].
    pub fn handle_range_read(&mut self, peer: NodeId) {
        if let Some(queued_request) = self.range_reads.remove(&peer).flatten() {
            self.read_for(peer, queued_request);
        }
    }

    /// Result of [`RepairTask::Compare`]: each digest of the peer, with this replica's version.
    pub fn handle_compared(
        &mut self,
        now_ms: u64,
        peer: NodeId,
        first_segment: u64,
        compared: &[(SealedDigest, OwnDigest)],
    ) {
        if !self.peers.contains_key(&peer) {
            return;
        }

        let mut next_segment = first_segment;
        // A full response suggests that the peer has more digests.
        let mut has_more = compared.len() == DIGESTS_MAX;
        for (peer_digest, own_digest) in compared {
            match own_digest {
                OwnDigest::Known(own_digest) => self.compare(peer, peer_digest, own_digest),
                OwnDigest::Trimmed | OwnDigest::Compacted => {}
                OwnDigest::NotYet => {
                    has_more = false;
                    break;
                }
            }
            next_segment = next_segment.max(peer_digest.segment.saturating_add(1));
        }

        // Advance only if these digests respond to the periodic request. `compare` also requests
        // digests, out of order, when it finds a mismatch.
        if let Some(progress) = self.peers.get_mut(&peer)
            && progress.due_ms.is_none()
            && progress.next == first_segment
        {
            progress.next = next_segment;
            progress.due_ms = Some(if has_more { now_ms } else { now_ms + POLL_INTERVAL_MS });
        }
        self.report_mismatches();
    }

    /// Reports each mismatch that is new, or whose blamed node has changed since the last report.
    fn report_mismatches(&mut self) {
        for (&segment, dispute) in &mut self.disputes {
            let mismatch =
                Mismatch { segment, node: dispute.dissenting_node(self.own, &self.voters) };
            if dispute.reported != Some(mismatch) {
                dispute.reported = Some(mismatch);
                self.tasks.push_back(RepairTask::Mismatched(mismatch));
            }
        }
    }

    /// Compares the digests of one segment. If they differ, requests the other peers' digests of
    /// that segment, to find a majority.
    fn compare(&mut self, peer: NodeId, peer_digest: &SealedDigest, own_digest: &SealedDigest) {
        let segment = own_digest.segment;
        let own = Fingerprint::of(own_digest);
        let peer_fingerprint = Fingerprint::of(peer_digest);

        if let Some(dispute) = self.disputes.get_mut(&segment) {
            dispute.others.insert(peer, peer_fingerprint);
            dispute.own = own;
            if dispute.others.values().all(|other| *other == own) {
                self.disputes.remove(&segment);
            }
        } else if peer_fingerprint != own && self.disputes.len() < DISPUTES_MAX {
            let others = BTreeMap::from([(peer, peer_fingerprint)]);
            self.disputes.insert(segment, Dispute { own, others, reported: None });
            for other in self.peers.keys().filter(|other| **other != peer) {
                let message = Message::AskDigests { from: segment };
                self.tasks.push_back(RepairTask::Send(*other, message));
            }
        }
    }

    /// Requests the digests that are due, and continues the repair.
    pub fn handle_timeout(&mut self, now_ms: u64) {
        for (peer, progress) in &mut self.peers {
            if progress.due_ms.is_some_and(|due_ms| due_ms <= now_ms) {
                progress.due_ms = None;
                let message = Message::AskDigests { from: progress.next };
                self.tasks.push_back(RepairTask::Send(*peer, message));
            }
        }
        self.continue_fetch(now_ms);
        if !self.fetch.is_running() {
            self.continue_repair(now_ms);
        }
    }

    /// When [`AntiEntropy::handle_timeout`] is due.
    pub fn poll_timeout(&self) -> u64 {
        let due_ms = self.peers.values().filter_map(|progress| progress.due_ms).min();
        due_ms.unwrap_or(u64::MAX).min(self.fetch.due_ms().unwrap_or(self.repair.due_ms()))
    }

    /// The numbers of the segments in [`AntiEntropy::mismatches`].
    pub fn disputed_segments(&self) -> Vec<u64> {
        self.disputes.keys().copied().collect()
    }

    /// Segments whose digest differs between replicas.
    pub fn mismatches(&self) -> Vec<Mismatch> {
        let mut mismatches = Vec::new();
        for (&segment, dispute) in &self.disputes {
            mismatches
                .push(Mismatch { segment, node: dispute.dissenting_node(self.own, &self.voters) });
        }
        mismatches
    }
}

impl Dispute {
    /// The first node that differs from the majority of the members. `None` without a majority.
    fn dissenting_node(&self, own: NodeId, voters: &Voters) -> Option<NodeId> {
        let mut versions = self.others.clone();
        versions.insert(own, self.own);

        let mut votes: BTreeMap<Fingerprint, usize> = BTreeMap::new();
        for (node, fingerprint) in &versions {
            if voters.connected.contains(node) {
                *votes.entry(*fingerprint).or_default() += 1;
            }
        }
        let (majority, _) = votes.into_iter().find(|(_, votes)| *votes > voters.set_size / 2)?;
        let (node, _) = versions.into_iter().find(|(_, fingerprint)| *fingerprint != majority)?;
        Some(node)
    }
}

#[cfg(test)]
mod tests;
