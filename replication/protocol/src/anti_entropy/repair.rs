//! Fetches damaged byte ranges of sealed segments from the peers. A peer sends a range in several
//! parts.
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

use cairnlog_engine::replica::{LogPosition, Wanted};

use super::{AntiEntropy, Job, PART_BYTES_MAX, RANGE_BYTES_MAX, RepairTask, SEAL_REQUEST_NUMBER};
use crate::message::Message;
use crate::node_id::NodeId;

/// Time between two searches for damage.
pub(super) const SEARCH_INTERVAL_MS: u64 = 1000;

/// How long to wait for a peer's response before the request goes to the next peer.
pub(super) const RESPONSE_TIMEOUT_MS: u64 = 5000;

/// Time before the next attempt to repair a segment.
pub(super) const RETRY_MS: u64 = 5000;

/// Maximum number of failed repairs that are remembered.
const FAILED_REPAIRS_MAX: usize = 1024;

/// The state of a repair, as the log reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairStep {
    /// This range is missing.
    Wants(Wanted),
    /// The supplied bytes failed verification. This range is still missing.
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
    /// A request to a peer is in flight.
    Request(Request),
}

/// A request for the wanted range. The peer sends the range in parts.
#[derive(Debug)]
struct Request {
    peer: NodeId,
    number: u64,
    /// The parts that were received so far.
    bytes: Vec<u8>,
    /// The length of the whole range; `None` before the first part has arrived.
    total: Option<u64>,
    deadline_ms: u64,
}

/// The repair of one segment.
#[derive(Debug)]
struct Repair {
    segment: u64,
    /// The range that the log needs next; `None` until the log has examined the segment.
    wanted: Option<Wanted>,
    phase: Phase,
    /// Peers that will not be asked for the wanted range again: they lack the range, timed out, or
    /// have already sent it.
    tried: BTreeSet<NodeId>,
    /// Whether a peer in `tried` lacks the range, or sent wrong bytes.
    was_denied: bool,
}

/// The repair in progress, and the schedule of further repairs.
#[derive(Debug)]
pub(super) struct PeerRepair {
    /// When to search for damaged segments next.
    next_search_ms: u64,
    /// The number of the last request to a peer.
    last_number: u64,
    current: Option<Repair>,
    /// Segments that could not be repaired, and when to try them again.
    failed: BTreeMap<u64, u64>,
}

impl PeerRepair {
    pub(super) fn new(now_ms: u64) -> PeerRepair {
        let next_search_ms = now_ms + SEARCH_INTERVAL_MS;
        PeerRepair { next_search_ms, last_number: 0, current: None, failed: BTreeMap::new() }
    }

    /// Makes all failed repairs due, because their obstacle may be gone.
    pub(super) fn retry_at_once(&mut self, now_ms: u64) {
        self.failed.clear();
        self.next_search_ms = now_ms;
    }

    /// When the next search starts, or the request in flight times out. [`u64::MAX`] while the
    /// repair thread works.
    pub(super) fn due_ms(&self) -> u64 {
        match &self.current {
            None => self.next_search_ms,
            Some(Repair { phase: Phase::Request(request), .. }) => request.deadline_ms,
            Some(_) => u64::MAX,
        }
    }
}

impl AntiEntropy {
    /// The segment that is being repaired.
    pub fn segment_in_repair(&self) -> Option<u64> {
        self.repair.current.as_ref().map(|current| current.segment)
    }

    /// Searches for damage when that is due, and replaces a peer that has not responded in time.
    pub(super) fn continue_repair(&mut self, now_ms: u64) {
        match &mut self.repair.current {
            None if now_ms >= self.repair.next_search_ms => {
                self.repair.next_search_ms = now_ms + SEARCH_INTERVAL_MS;
                if !self.peers.is_empty() {
                    self.tasks.push_back(RepairTask::FindDamage);
                }
            }
            Some(Repair { phase: Phase::Request(request), tried, .. })
                if now_ms >= request.deadline_ms =>
            {
                tried.insert(request.peer);
                self.request_from_next_peer(now_ms);
            }
            _ => {}
        }
    }

    /// Result of [`RepairTask::FindDamage`]: damaged segments that this node cannot repair from
    /// parity.
    pub fn handle_damaged(&mut self, now_ms: u64, segments: &[u64]) {
        let repair = &mut self.repair;
        repair.failed.retain(|_, retry_ms| *retry_ms > now_ms);
        if repair.current.is_some() || self.fetch.is_running() || self.peers.is_empty() {
            return;
        }
        let next = segments.iter().find(|segment| !repair.failed.contains_key(segment));
        let Some(&segment) = next else { return };

        repair.current = Some(Repair {
            segment,
            wanted: None,
            phase: Phase::Working,
            tried: BTreeSet::new(),
            was_denied: false,
        });
        self.tasks.push_back(RepairTask::RunJob(Job::Open(segment)));
    }

    /// Has the leader seal its active segment, which is damaged here and cannot be repaired before.
    pub fn request_seal(&mut self, segment: u64) {
        let at = LogPosition { segment, ..LogPosition::START };
        for peer in self.peers.keys() {
            let message = Message::AskRange { number: SEAL_REQUEST_NUMBER, at, to: 0, skip: 0 };
            self.tasks.push_back(RepairTask::Send(*peer, message));
        }
    }

    /// Handles the result of a repair job, and starts the next step.
    pub fn handle_step(&mut self, now_ms: u64, step: RepairStep) {
        let Some(current) = &mut self.repair.current else { return };
        assert!(matches!(current.phase, Phase::Working), "FETCH-1: a step is the result of a job");
        match step {
            RepairStep::Wants(wanted) => {
                if current.wanted != Some(wanted) {
                    current.wanted = Some(wanted);
                    // A peer that lacked the previous range may have this one.
                    current.tried = BTreeSet::new();
                    current.was_denied = false;
                }
                self.request_from_next_peer(now_ms);
            }
            RepairStep::Refused(wanted) => {
                // The peer that sent the wrong bytes is in `tried` already.
                current.wanted = Some(wanted);
                current.was_denied = true;
                self.request_from_next_peer(now_ms);
            }
            RepairStep::Complete => self.tasks.push_back(RepairTask::RunJob(Job::Finish)),
            RepairStep::Finished => {
                self.repair.current = None;
                // Search again at once, because more segments may be damaged.
                self.repair.next_search_ms = now_ms;
            }
            RepairStep::Failed => self.fail_repair(now_ms),
        }
    }

    /// Ends the repair without success. The segment is tried again after [`RETRY_MS`].
    fn fail_repair(&mut self, now_ms: u64) {
        let repair = &mut self.repair;
        if let Some(current) = repair.current.take()
            && repair.failed.len() < FAILED_REPAIRS_MAX
        {
            repair.failed.insert(current.segment, now_ms + RETRY_MS);
        }
        repair.next_search_ms = now_ms + SEARCH_INTERVAL_MS;
    }

    /// Requests the wanted range from the next peer. If all were tried, the repair fails for now.
    fn request_from_next_peer(&mut self, now_ms: u64) {
        let Some(current) = &mut self.repair.current else { return };
        let untried: Vec<NodeId> =
            self.peers.keys().filter(|peer| !current.tried.contains(peer)).copied().collect();
        if untried.is_empty() {
            let was_denied = current.was_denied;
            self.tasks.push_back(RepairTask::RunJob(Job::GiveUp { was_denied }));
            self.fail_repair(now_ms);
            return;
        }

        // The choice rotates with each request, so that all peers share the work.
        let turn = usize::try_from(self.repair.last_number).unwrap_or(0);
        let peer = untried[turn % untried.len()];
        self.repair.last_number += 1;
        current.phase = Phase::Request(Request {
            peer,
            number: self.repair.last_number,
            bytes: Vec::new(),
            total: None,
            deadline_ms: now_ms + RESPONSE_TIMEOUT_MS,
        });
        self.request_next_part(now_ms);
    }

    /// Requests the next part of the range.
    fn request_next_part(&mut self, now_ms: u64) {
        let Some(Repair { phase: Phase::Request(request), wanted: Some(wanted), .. }) =
            &mut self.repair.current
        else {
            unreachable!("FETCH-1: a part is requested only while a range is wanted");
        };
        request.deadline_ms = now_ms + RESPONSE_TIMEOUT_MS;
        let number = request.number;
        let skip = request.bytes.len() as u64;
        let message = Message::AskRange { number, at: wanted.at, to: wanted.to, skip };
        self.tasks.push_back(RepairTask::Send(request.peer, message));
    }

    /// Handles one part of the requested range. `total` is the length of the entire range.
    pub(super) fn handle_range(
        &mut self,
        now_ms: u64,
        from: NodeId,
        number: u64,
        total: u64,
        bytes: Vec<u8>,
    ) {
        let Some(current) = &mut self.repair.current else { return };
        let Phase::Request(request) = &mut current.phase else { return };
        if request.peer != from || request.number != number {
            return;
        }

        let has_same_total = request.total.is_none_or(|earlier| earlier == total);
        request.total = Some(total);
        let received_bytes = request.bytes.len() as u64 + bytes.len() as u64;
        let is_within_limits =
            bytes.len() <= PART_BYTES_MAX && received_bytes <= total && total <= RANGE_BYTES_MAX;
        if bytes.is_empty() || !has_same_total || !is_within_limits {
            // The peer lacks the range, or its content has changed.
            current.tried.insert(from);
            current.was_denied = true;
            self.request_from_next_peer(now_ms);
            return;
        }

        request.bytes.extend_from_slice(&bytes);
        if received_bytes < total {
            self.request_next_part(now_ms);
            return;
        }

        let range = std::mem::take(&mut request.bytes);
        assert_eq!(range.len() as u64, total, "FETCH-2: the log gets only complete ranges");
        // If the log refuses the bytes, the next request goes to another peer.
        current.tried.insert(from);
        current.phase = Phase::Working;
        self.tasks.push_back(RepairTask::RunJob(Job::Supply(range)));
    }

    /// Sends the request in flight to the next peer, if it went to the disconnected peer.
    pub(super) fn redirect_request(&mut self, now_ms: u64, disconnected: NodeId) {
        if let Some(Repair { phase: Phase::Request(request), .. }) = &self.repair.current
            && request.peer == disconnected
        {
            self.request_from_next_peer(now_ms);
        }
    }
}
