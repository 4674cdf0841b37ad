//! Sends this node's log to its peers: as a leader to every peer, or as a voter to the candidate
//! that fetches from it. Each such transfer, from one position on, is called a flow. `outbound`
//! holds the state of one flow.
//!
//! A flow starts in three steps. The driver looks up the position where both logs diverge, the node
//! offers the flow from there, and the peer reports that its log now ends there. Then the node
//! requests one read after another, as long as the unacknowledged bytes fit in the send window.

use cairnlog_engine::replica::{LogPosition, Promise};

use super::action::{Action, Lookup, Notice, ReadRequest, SentPiece};
use super::divergence::{Summary, common_position};
use super::leader::Leader;
use super::message::Message;
use super::node::{Node, Role};
use super::node_id::NodeId;
use super::outbound::Outbound;
use super::quorum::commit_quorum;
use super::segment_offset::SegmentOffset;

/// If nothing is committed for this time, a follower may have failed without a disconnect.
const STALL_MS: u64 = 500;

/// A flow whose start is being looked up.
#[derive(Clone, Copy, Debug)]
pub(super) struct FlowLookup {
    /// Where the peer's log diverges from this one; [`SegmentOffset::START`] if that is unknown.
    pub(super) at: SegmentOffset,
    /// The epoch in which the flow is sent, and its leader.
    pub(super) promised: Promise,
    /// The end of a flow to a candidate. The flows of a leader have no end.
    pub(super) until: Option<LogPosition>,
}

/// A lookup that the driver has not finished yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingLookup {
    number: u64,
    lookup: FlowLookup,
}

/// Whether a flow may start at `found` if the logs diverge at `divergence`. If the segment header
/// before `divergence` is sent again, the flow starts in an earlier segment.
fn starts_flow_for(found: &LogPosition, divergence: SegmentOffset) -> bool {
    SegmentOffset::of(found) == divergence || found.segment < divergence.segment
}

impl Node {
    /// Prepares a flow to a peer: looks up the position where both logs diverge. If the peer has
    /// records that are not durable here yet, the flow waits for them.
    pub(super) fn start_flow(&mut self, peer: NodeId, own_summary: &Summary) {
        let Role::Leader(Leader { promise, .. }) = self.role else { return };
        let Some(peer_state) = self.peers.get_mut(&peer) else { return };
        let Some(summary) = &peer_state.summary else { return };
        // The peer has records of this epoch that are not durable here yet. This leader may already
        // have counted them towards a commit, so the flow must not make the peer truncate them. It
        // starts when they are durable here too.
        peer_state.is_flow_delayed = summary.end.epoch == promise.epoch
            && SegmentOffset::of(&summary.end) > SegmentOffset::of(&own_summary.end);
        if peer_state.is_flow_delayed {
            return;
        }
        let common = common_position(own_summary, summary);
        let at = common.unwrap_or(SegmentOffset::START);
        let lookup = FlowLookup { at, promised: promise, until: None };
        match common {
            Some(_) => self.look_up_position(peer, lookup),
            None => self.look_up_checkpoint(peer, lookup),
        }
    }

    /// Retries the flows that [`Node::start_flow`] delayed until more of this log is durable.
    pub(super) fn start_delayed_flows(&mut self, own_summary: &Summary) {
        let delayed: Vec<NodeId> = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.is_flow_delayed)
            .map(|(node, _)| *node)
            .collect();
        for peer in delayed {
            self.start_flow(peer, own_summary);
        }
    }

    /// Registers a flow that was offered to a peer.
    pub(super) fn register_flow(
        &mut self,
        peer: NodeId,
        flow: u64,
        at: LogPosition,
        until: Option<LogPosition>,
    ) {
        let mut outbound = Outbound::new(flow, at, until, self.settings.window_bytes);
        let peer_state = self.peers.entry(peer).or_default();
        if std::mem::take(&mut peer_state.has_refused) {
            outbound.shrink_window();
        }
        peer_state.outbound = Some(outbound);
    }

    /// Handles a peer's rejection of a flow by exchanging summaries with the peer. If this node
    /// leads, it starts a new flow when the peer's summary arrives.
    pub(super) fn handle_unready(&mut self, from: NodeId, flow: u64, own_summary: &Summary) {
        if self.current_outbound(from, flow).is_none() {
            return;
        }
        let peer_state = self.peers.entry(from).or_default();
        peer_state.outbound = None;
        peer_state.has_refused = true;
        self.exchange_summaries(from, own_summary);
    }

    /// Handles a failure to read the log for the flow or lookup `number`. If this node leads, both
    /// nodes exchange summaries, then a new flow starts. Failures of older flows are ignored.
    pub fn handle_read_failed(&mut self, peer: NodeId, number: u64, own_summary: &Summary) {
        let Some(peer_state) = self.peers.get(&peer) else { return };
        let is_current_flow =
            peer_state.outbound.as_ref().is_some_and(|outbound| outbound.flow() == number);
        let is_current_lookup = peer_state.lookup.is_some_and(|pending| pending.number == number);
        if is_current_flow || is_current_lookup {
            self.restart_flow(peer, own_summary);
        }
    }

    /// Ends the flow to a peer. A leader starts a new flow when the peer's summary arrives.
    pub(super) fn restart_flow(&mut self, peer: NodeId, own_summary: &Summary) {
        if let Some(peer_state) = self.peers.get_mut(&peer) {
            peer_state.outbound = None;
            peer_state.lookup = None;
        }
        if self.leads() {
            self.exchange_summaries(peer, own_summary);
        }
    }

    /// Looks up the position at which a flow to a peer starts.
    pub(super) fn look_up_position(&mut self, peer: NodeId, lookup: FlowLookup) {
        let number = self.start_lookup(peer, lookup);
        let at = lookup.at;
        self.act(Action::LookUp(Lookup::Position { peer, number, at }));
    }

    /// Looks up where this log starts, and its newest checkpoint, because the peer's log diverges
    /// at a position that this log may have trimmed.
    pub(super) fn look_up_checkpoint(&mut self, peer: NodeId, lookup: FlowLookup) {
        let number = self.start_lookup(peer, lookup);
        self.act(Action::LookUp(Lookup::Checkpoint { peer, number }));
    }

    /// Ends the current flow to a peer, and registers the lookup for the next one. Returns the
    /// number of the lookup.
    fn start_lookup(&mut self, peer: NodeId, lookup: FlowLookup) -> u64 {
        let number = self.next_number();
        let peer_state = self.peers.entry(peer).or_default();
        peer_state.outbound = None;
        peer_state.lookup = Some(PendingLookup { number, lookup });
        number
    }

    /// Removes and returns the pending lookup if it has this number. `None` if the number is stale:
    /// the log may have been truncated since that lookup, so its result must be ignored.
    pub(super) fn take_lookup(&mut self, peer: NodeId, number: u64) -> Option<FlowLookup> {
        let peer_state = self.peers.get_mut(&peer)?;
        let pending = peer_state.lookup.take_if(|pending| pending.number == number)?;
        Some(pending.lookup)
    }

    /// Where a peer's log diverges, if the pending lookup for the peer has this number.
    pub(super) fn divergence_of_lookup(&self, peer: NodeId, number: u64) -> Option<SegmentOffset> {
        let pending = self.peers.get(&peer)?.lookup?;
        (pending.number == number).then_some(pending.lookup.at)
    }

    /// Result of [`Lookup::Position`]: the position for a peer's flow, or `None` if the log does
    /// not contain it. If the logs diverge directly after a segment header, the position may be the
    /// one before that header, because the peer's header may be another leader's.
    pub fn handle_position(&mut self, peer: NodeId, number: u64, found: Option<LogPosition>) {
        let Some(lookup) = self.take_lookup(peer, number) else { return };
        let at = match found {
            Some(at) if starts_flow_for(&at, lookup.at) => at,
            _ => {
                // The position may have been trimmed, in which case the peer needs a checkpoint.
                self.look_up_checkpoint(peer, lookup);
                return;
            }
        };
        // Drop the flow if this node has promised another epoch during the lookup.
        if lookup.promised != self.durable_promise() {
            return;
        }

        let flow = self.next_number();
        self.register_flow(peer, flow, at, lookup.until);
        self.send(peer, Message::StartFlow { flow, promised: lookup.promised, at });
    }

    /// Starts to send a flow, because the peer's log now ends where the flow starts.
    pub(super) fn handle_ready(&mut self, from: NodeId, flow: u64) {
        let Some(outbound) = self.current_outbound(from, flow) else { return };
        outbound.handle_ready();
        self.request_next_read(from);
        self.advance_commit();
    }

    /// Resumes all flows because the log has new batches, which need not be durable yet.
    pub fn handle_log_growth(&mut self) {
        for peer in self.peer_ids() {
            self.resume_flow(peer);
        }
    }

    /// Lets the flow to a peer read on, because the log may have more data.
    pub(super) fn resume_flow(&mut self, peer: NodeId) {
        if let Some(outbound) = self.outbound(peer) {
            outbound.handle_log_growth();
            self.request_next_read(peer);
        }
    }

    /// Requests the next read for a peer's flow, if the window has capacity.
    pub(super) fn request_next_read(&mut self, peer: NodeId) {
        let commit_lsn = self.commit_lsn;
        let Some(outbound) = self.outbound(peer) else { return };
        let flow = outbound.flow();
        if let Some((from, bytes_max)) = outbound.poll_read() {
            let request = ReadRequest { peer, flow, from, bytes_max, commit_lsn };
            self.act(Action::LookUp(Lookup::Read(request)));
        }
    }

    /// Result of [`Lookup::Read`]: the slice that was sent, or `None` if the log has no more data.
    pub fn handle_sent(&mut self, peer: NodeId, flow: u64, sent: Option<SentPiece>) {
        let Some(outbound) = self.current_outbound(peer, flow) else { return };
        outbound.handle_sent(sent);
        self.request_next_read(peer);
    }

    /// Handles a peer's report that the flow is durable up to `durable`.
    pub(super) fn handle_ack(&mut self, from: NodeId, flow: u64, durable: LogPosition) {
        let Some(outbound) = self.current_outbound(from, flow) else { return };
        if !outbound.handle_ack(durable) {
            self.act(Action::Notice(Notice::Misbehaves(from)));
            return;
        }
        if let Role::Leader(leader) = &self.role
            && self.counts(from)
        {
            let epoch = leader.promise.epoch;
            self.record_ack(from, epoch, SegmentOffset::of(&durable));
        }
        self.request_next_read(from);
        self.advance_commit();
    }

    /// The first segment that a connected peer is still receiving from this node.
    pub fn first_segment_in_flow(&self) -> Option<u64> {
        // A flow to a candidate stays registered after the election, until the next promise.
        if matches!(self.role, Role::Follower { leader: Some(_) }) {
            return None;
        }
        let flows = self.peers.values().filter_map(|peer| peer.outbound.as_ref());
        flows.map(Outbound::first_segment).min()
    }

    /// The peers whose flows a commit or an election waits for.
    pub fn awaited_peers(&self, now_ms: u64) -> Vec<NodeId> {
        self.peers.keys().copied().filter(|peer| self.is_awaited(*peer, now_ms)).collect()
    }

    /// Whether progress depends on the flow to `peer`. For a leader, it does if the peer is a
    /// member, and either commits have stalled or not begun, or the other members that have all
    /// committed records are no quorum.
    fn is_awaited(&self, peer: NodeId, now_ms: u64) -> bool {
        // Other nodes send their log only to a candidate.
        let Role::Leader(leader) = &self.role else { return true };
        let members = &leader.members.directories;
        if !members.contains_key(&peer) {
            return false;
        }
        let is_stalled = leader.stalled_since_ms().is_some_and(|ms| ms + STALL_MS <= now_ms);
        if is_stalled || !leader.has_committed() {
            return true;
        }
        let has_commits = |node| self.acked_by(node).is_some_and(|end| end.lsn >= self.commit_lsn);
        let others = members.keys().filter(|node| **node != peer && has_commits(**node));
        others.count() < commit_quorum(members.len())
    }

    fn outbound(&mut self, peer: NodeId) -> Option<&mut Outbound> {
        self.peers.get_mut(&peer)?.outbound.as_mut()
    }

    /// The flow to a peer if it has this number. `None` if the flow has ended or was replaced.
    pub(super) fn current_outbound(&mut self, peer: NodeId, flow: u64) -> Option<&mut Outbound> {
        self.outbound(peer).filter(|outbound| outbound.flow() == flow)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common_tests::{self, new_leader_of_three, node_id, promise};

    const FLOW: u64 = 99;

    fn end(lsn: u64) -> LogPosition {
        LogPosition { segment: 1, offset: lsn * 512, ..common_tests::end(1, lsn) }
    }

    fn own_summary() -> Summary {
        Summary { promised: promise(1), end: end(1), ..Summary::empty(11) }
    }

    /// A leader with 20 records, whose two followers have none.
    fn leader() -> Node {
        let mut node = new_leader_of_three();
        for peer in [2, 3] {
            let summary = Summary { promised: promise(1), ..Summary::empty(10 + u128::from(peer)) };
            let hello = Message::Hello { summary, wants_summary: false };
            node.handle_message(1000, node_id(peer), hello, &own_summary());
            node.register_flow(node_id(peer), FLOW, LogPosition::START, None);
            node.handle_ready(node_id(peer), FLOW);
        }
        node.handle_durable(end(20), &own_summary());
        node
    }

    fn store(node: &mut Node, peer: u64, lsn: u64) {
        node.handle_sent(node_id(peer), FLOW, Some(SentPiece { end: end(lsn), bytes: 1 }));
        node.handle_ack(node_id(peer), FLOW, end(lsn));
    }

    #[test]
    fn commits_wait_only_for_the_follower_that_is_ahead() {
        let mut node = leader();
        node.handle_connected(node_id(4), &own_summary());
        assert_eq!(node.awaited_peers(1000), [2, 3].map(node_id), "nothing is committed");
        store(&mut node, 2, 9);
        store(&mut node, 3, 4);
        assert_eq!(node.awaited_peers(1000), [node_id(2)]);
        node.handle_disconnected(node_id(2), &own_summary());
        assert_eq!(node.awaited_peers(1000), [node_id(3)]);
    }

    #[test]
    fn stalled_commits_wait_for_every_follower() {
        let mut node = leader();
        store(&mut node, 2, 9);
        node.send_heartbeats(1050);
        node.send_heartbeats(1100);
        assert_eq!(node.awaited_peers(1100), [node_id(2)]);
        assert_eq!(node.awaited_peers(1100 + STALL_MS), [2, 3].map(node_id));
    }
}
