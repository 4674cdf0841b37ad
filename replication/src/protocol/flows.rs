//! Starts and drives the replication flows that this node sends: as a leader to every peer, or as a
//! voter to the candidate that fetches from it. `outbound` has the state of one flow.
//!
//! A flow starts in three steps. The driver looks up the position where both logs diverge, the node
//! offers the flow from there, and the peer reports that its log now ends there. Then the node
//! requests one read after the other, as far as the window allows.

use cairnlog_engine::Promise;
use cairnlog_engine::replica::LogPosition;

use super::action::{Action, Lookup, Notice, ReadAsked};
use super::divergence::{Summary, common_place};
use super::leader::Leader;
use super::message::Message;
use super::node::{Node, Role};
use super::node_id::NodeId;
use super::outbound::Outbound;
use super::quorum::position;

/// A stream whose start is being looked up.
#[derive(Clone, Copy, Debug)]
pub(super) struct StreamLookup {
    pub(super) at: (u64, u64),
    pub(super) promised: Promise,
    pub(super) until: Option<LogPosition>,
}

impl Node {
    /// Prepares a stream to a peer: looks up the position where both logs diverge. If the peer has
    /// records that are not durable here yet, the stream waits for them.
    pub(super) fn start_stream(&mut self, peer: NodeId, mine: &Summary) {
        let Role::Leader(Leader { promise, .. }) = self.role else { return };
        let Some(known) = self.peers.get_mut(&peer) else { return };
        let Some(summary) = &known.summary else { return };
        // The peer has records of this epoch that are not durable here yet. They may count as
        // acknowledged, so the peer must keep them. The stream starts when this log has them too.
        known.is_delayed =
            summary.end.epoch == promise.epoch && position(&summary.end) > position(&mine.end);
        if known.is_delayed {
            return;
        }
        let common = common_place(mine, summary);
        let lookup =
            StreamLookup { at: common.unwrap_or_default(), promised: promise, until: None };
        match common {
            Some(_) => self.find_place(peer, lookup),
            None => self.find_log_start(peer, lookup),
        }
    }

    /// Starts the streams that waited for this log.
    pub(super) fn start_delayed_streams(&mut self, mine: &Summary) {
        let waiting = self.peers.iter().filter(|(_, peer)| peer.is_delayed);
        let waiting: Vec<NodeId> = waiting.map(|(node, _)| *node).collect();
        for peer in waiting {
            self.start_stream(peer, mine);
        }
    }

    /// Registers a stream that was offered to a peer.
    pub(super) fn register_stream(
        &mut self,
        peer: NodeId,
        stream: u64,
        at: LogPosition,
        until: Option<LogPosition>,
    ) {
        let mut outbound = Outbound::new(stream, at, until, self.settings.window_bytes);
        let known = self.peers.entry(peer).or_default();
        if std::mem::take(&mut known.has_refused) {
            outbound.shrink_window();
        }
        known.outbound = Some(outbound);
    }

    /// A peer refused a stream. Both exchange summaries. If this node leads, a new stream starts
    /// then.
    pub(super) fn handle_unready(&mut self, from: NodeId, stream: u64, mine: &Summary) {
        let is_current = self.outbound(from).is_some_and(|outbound| outbound.stream == stream);
        if is_current {
            let known = self.peers.entry(from).or_default();
            known.outbound = None;
            known.has_refused = true;
            self.send(from, Message::Hello { summary: mine.clone(), asks: true });
        }
    }

    /// The driver could not read the log for this stream or lookup. If this node leads, both nodes
    /// exchange summaries, then a new stream starts. Failures of older streams are ignored.
    pub fn handle_unread(&mut self, peer: NodeId, number: u64, mine: &Summary) {
        let is_current = self.peers.get(&peer).is_some_and(|known| {
            let stream = known.outbound.as_ref().map(|outbound| outbound.stream);
            stream == Some(number) || known.lookup.is_some_and(|(own, _)| own == number)
        });
        if is_current {
            self.restart_stream(peer, mine);
        }
    }

    pub(super) fn restart_stream(&mut self, peer: NodeId, mine: &Summary) {
        if let Some(known) = self.peers.get_mut(&peer) {
            known.outbound = None;
            known.lookup = None;
        }
        if self.leads() {
            self.send(peer, Message::Hello { summary: mine.clone(), asks: true });
        }
    }

    /// Looks up the position at which a stream to a peer starts.
    pub(super) fn find_place(&mut self, peer: NodeId, lookup: StreamLookup) {
        let number = self.start_lookup(peer, lookup);
        let at = lookup.at;
        self.act(Action::LookUp(Lookup::Position { peer, number, at }));
    }

    /// Looks up where this log starts. The peer's log diverges at `lookup.at`, or at an unknown
    /// position if that is (0, 0).
    pub(super) fn find_log_start(&mut self, peer: NodeId, lookup: StreamLookup) {
        let number = self.start_lookup(peer, lookup);
        self.act(Action::LookUp(Lookup::Checkpoint { peer, number }));
    }

    fn start_lookup(&mut self, peer: NodeId, lookup: StreamLookup) -> u64 {
        let number = self.next_number();
        let known = self.peers.entry(peer).or_default();
        known.outbound = None;
        known.lookup = Some((number, lookup));
        number
    }

    /// Ends the lookup with this number. `None` for an older one: the log may have been truncated
    /// since.
    pub(super) fn take_lookup(&mut self, peer: NodeId, number: u64) -> Option<StreamLookup> {
        let (_, lookup) = self.peers.get_mut(&peer)?.lookup.take_if(|(own, _)| *own == number)?;
        Some(lookup)
    }

    /// Result of [`Lookup::Position`]: the position for a peer's stream, or `None` if the log does
    /// not contain it.
    pub fn handle_place(&mut self, peer: NodeId, number: u64, place: Option<LogPosition>) {
        let Some(lookup) = self.take_lookup(peer, number) else { return };
        let Some(at) = place.filter(|at| (at.segment, at.offset) == lookup.at) else {
            self.find_log_start(peer, lookup);
            return;
        };
        if lookup.promised != self.promised {
            return;
        }
        let stream = self.next_number();
        self.register_stream(peer, stream, at, lookup.until);
        self.send(peer, Message::Stream { stream, promised: lookup.promised, at });
    }

    pub(super) fn handle_ready(&mut self, from: NodeId, stream: u64) {
        let Some(outbound) = self.outbound(from).filter(|out| out.stream == stream) else { return };
        outbound.handle_ready();
        self.read_for(from);
        self.advance_commit();
    }

    /// The log has new batches, durable or not.
    pub fn handle_more(&mut self) {
        let peers: Vec<NodeId> = self.peers.keys().copied().collect();
        for peer in peers {
            if let Some(outbound) = self.outbound(peer) {
                outbound.handle_more();
                self.read_for(peer);
            }
        }
    }

    pub(super) fn read_for(&mut self, peer: NodeId) {
        let commit_lsn = self.commit_lsn;
        let Some(outbound) = self.outbound(peer) else { return };
        let stream = outbound.stream;
        if let Some((from, bytes_max)) = outbound.poll_read() {
            let asked = ReadAsked { peer, stream, from, bytes_max, commit_lsn };
            self.act(Action::LookUp(Lookup::Read(asked)));
        }
    }

    /// Result of [`Lookup::Read`]: the end and the length of what was sent, or `None` if the log
    /// has no more.
    pub fn handle_sent(&mut self, peer: NodeId, stream: u64, sent: Option<(LogPosition, u64)>) {
        let Some(outbound) = self.outbound(peer).filter(|out| out.stream == stream) else { return };
        outbound.handle_sent(sent);
        self.read_for(peer);
    }

    pub(super) fn handle_ack(&mut self, from: NodeId, stream: u64, durable: LogPosition) {
        let Some(outbound) = self.outbound(from).filter(|out| out.stream == stream) else { return };
        if !outbound.handle_ack(durable) {
            self.act(Action::Notice(Notice::Misbehaves(from)));
            return;
        }
        if let Role::Leader(leader) = &self.role
            && self.counts(from)
        {
            let epoch = leader.promise.epoch;
            self.note_acked(from, epoch, position(&durable));
        }
        self.read_for(from);
        self.advance_commit();
    }

    pub(super) fn outbound(&mut self, peer: NodeId) -> Option<&mut Outbound> {
        self.peers.get_mut(&peer)?.outbound.as_mut()
    }
}
