//! Fetches damaged parts of sealed segments from the peers.
//!
//! The node sends its requests to the peers in turn, not only to the leader, because the leader's
//! copy may be damaged too. The log verifies the fetched bytes.
//!
//! Invariants
//!
//! - FETCH-1. One segment is repaired at a time, with one request in flight for one part of one
//!   range. `request_next_part` and `handle_step` assert it.
//! - FETCH-2. A range is passed to the log only when one peer has sent all of it. Test:
//!   `parts_of_one_range`.

use std::collections::{BTreeMap, BTreeSet};

use cairnlog_engine::replica::Wanted;

use super::{AntiEntropy, Job, PART_BYTES_MAX, RANGE_BYTES_MAX, RepairTask};
use crate::protocol::message::Message;
use crate::protocol::node_id::NodeId;

/// Time between two searches for damage.
pub(super) const SEARCH_MS: u64 = 1000;

/// How long to wait for a peer before the next one is asked.
pub(super) const ANSWER_MS: u64 = 5000;

/// Time before the next attempt to repair a segment.
pub(super) const RETRY_MS: u64 = 5000;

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
