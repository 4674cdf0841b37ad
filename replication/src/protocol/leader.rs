//! What a leader does: it sends its log to all peers, commits what a quorum has, and changes the
//! members.
//!
//! # The stream
//!
//! A stream of log data to another replica.
//!
//! Invariants
//!
//! - O1. At most `window_bytes` are in flight, plus one piece. `handle_sent` asserts it.
//! - O2. An acknowledgement counts only if it names the end of a sent piece, with the right
//!   checksum. This proves that the other log is equal up to there. Test:
//!   `only_sent_positions_are_acked`.

use std::collections::{BTreeMap, VecDeque};

use cairnlog_engine::{LogPosition, Lsn, Promise};

use super::{
    Action, Members, MembershipChange, Message, Node, NodeId, Notice, Role, Rounds, StreamLookup,
    Summary, commit_place, commit_quorum, common_place, position, vote_quorum,
};

#[derive(Clone, Debug)]
pub(super) struct Leader {
    pub(super) promise: Promise,
    /// The replicas that count in this epoch.
    pub(super) members: Members,
    /// Whether a batch of this epoch is committed.
    pub(super) has_committed: bool,
    pub(super) rounds: Rounds,
    pub(super) began_ms: u64,
    /// The `commit_lsn` at the last two heartbeats, older first.
    committed: [Lsn; 2],
    /// Since when records wait and none are committed. Updated with each heartbeat.
    pub(super) waits_ms: Option<u64>,
    /// The change of members that an operator requested, until it is done.
    wish: Option<MembershipChange>,
    /// Number of the next heartbeat, and when it is due.
    sequence: u64,
    heartbeat_ms: u64,
    /// When to campaign for a later epoch, because a replica has promised this one to another node.
    again_ms: Option<u64>,
}

impl Leader {
    pub(super) fn new(promise: Promise, members: Members, now_ms: u64, commit_lsn: Lsn) -> Leader {
        Leader {
            promise,
            members,
            has_committed: false,
            rounds: Rounds::default(),
            began_ms: now_ms,
            committed: [commit_lsn; 2],
            waits_ms: None,
            wish: None,
            sequence: 1,
            heartbeat_ms: now_ms,
            again_ms: None,
        }
    }

    /// When the last heartbeat was sent that a quorum answered, or else the start of the epoch.
    pub(super) fn heard_ms(&self) -> u64 {
        self.rounds.confirmed_ms.unwrap_or(self.began_ms)
    }

    fn check_commits(&mut self, now_ms: u64, commit_lsn: Lsn, durable_lsn: Lsn) {
        let goes_on = commit_lsn > self.committed[1] || commit_lsn >= durable_lsn;
        self.waits_ms = if goes_on { None } else { self.waits_ms.or(Some(now_ms)) };
        self.committed = [self.committed[1], commit_lsn];
    }

    pub(super) fn due_ms(&self) -> u64 {
        self.again_ms.map_or(self.heartbeat_ms, |again_ms| again_ms.min(self.heartbeat_ms))
    }

    pub(super) fn campaign_again_at(&mut self, at_ms: u64) {
        self.again_ms.get_or_insert(at_ms);
    }

    pub(super) fn is_campaign_due(&self, now_ms: u64) -> bool {
        self.again_ms.is_some_and(|again_ms| again_ms <= now_ms)
    }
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

    /// What each member has acknowledged in this epoch. Heartbeats contain it.
    pub(super) fn acked_by_members(&self) -> Vec<(NodeId, (u64, u64))> {
        let members = self.set().directories.keys();
        let acked = members.filter_map(|node| Some((*node, position(&self.acked_by(*node)?))));
        acked.collect()
    }

    /// How much of this leader's log a member has. `None` if the member does not count, or its
    /// stream has not started.
    pub(super) fn acked_by(&self, node: NodeId) -> Option<LogPosition> {
        if node == self.settings.node {
            return Some(self.durable);
        }
        let peer = self.peers.get(&node).filter(|_| self.counts(node))?;
        peer.outbound.as_ref()?.acked()
    }

    /// Segment and offset from which a replica still needs this leader's log. They follow from its
    /// acknowledgements in this epoch, also on an earlier connection. `None` if it has acknowledged
    /// nothing, or this node does not lead.
    pub(crate) fn needed_by(&self, node: NodeId) -> Option<(u64, u64)> {
        let Role::Leader(leader) = &self.role else { return None };
        let outbound = self.peers.get(&node).and_then(|peer| peer.outbound.as_ref());
        let acked = outbound.and_then(|outbound| outbound.acked());
        // An older copy lacks records that it had acknowledged.
        let shown = self.shown.get(&node).filter(|_| !self.set().lost.contains(&node));
        let before = shown.filter(|shown| shown.acked_epoch == leader.promise.epoch);
        acked.map(|place| position(&place)).or_else(|| before.map(|shown| shown.acked))
    }

    /// The first segment that a member or another connected replica still needs. 0 if one of them
    /// has acknowledged nothing in this epoch. [`u64::MAX`] if this node does not lead, or there is
    /// no other replica.
    pub(crate) fn needed_segment(&self) -> u64 {
        if !self.leads() {
            return u64::MAX;
        }
        let peers = self.peers.iter().filter(|(_, peer)| !peer.is_foreign).map(|(node, _)| node);
        let all = self.set().directories.keys().chain(peers);
        let others = all.filter(|node| **node != self.settings.node);
        others.map(|node| self.needed_by(*node).unwrap_or((0, 0)).0).min().unwrap_or(u64::MAX)
    }

    /// Commits what a commit quorum has on disk.
    pub(super) fn advance_commit(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let epoch = leader.promise.epoch;
        let durable = |node: &NodeId| self.acked_by(*node).unwrap_or(LogPosition::START);
        let places: Vec<LogPosition> = leader.members.directories.keys().map(durable).collect();
        if let Some(place) = commit_place(&places, epoch) {
            if let Role::Leader(leader) = &mut self.role {
                leader.has_committed = true;
            }
            self.commit(place.lsn.max(self.commit_lsn));
        }
    }

    /// Requests a change of the members. The leader makes it as soon as it can, and forgets it if
    /// its epoch ends first. Does nothing if this node does not lead.
    pub fn wish(&mut self, wish: MembershipChange) {
        if let Role::Leader(leader) = &mut self.role {
            leader.wish = Some(wish);
        }
    }

    /// The directories of the next set, if the members should change. Each call proposes one
    /// change, for one of these reasons:
    ///
    /// - A member returned with a new directory, or with an older copy of its own.
    /// - This leader continued alone, and the other one of two replicas is back.
    /// - An operator adds or removes a node.
    /// - This leader ran alone until its operator configured other nodes.
    ///
    /// A directory is added only when it has all records that were committed two heartbeats ago.
    pub(crate) fn wanted_directories(&self) -> Option<BTreeMap<NodeId, u128>> {
        let Role::Leader(leader) = &self.role else { return None };
        let comes = leader.wish.filter(|wish| wish.counts).map(|wish| wish.node);
        let goes = leader.wish.filter(|wish| !wish.counts).map(|wish| wish.node);
        let back = self.settings.partner.filter(|_| self.is_alone()).map(|partner| partner.node);
        let mut wanted = leader.members.directories.clone();
        let has_another = |node| {
            let directory = self.caught_up_directory(node)?;
            Some((node, leader.members.admitted(node, directory)?))
        };
        let all = wanted.keys().copied().chain(comes).chain(back);
        if let Some((node, directory)) = all.into_iter().find_map(has_another) {
            wanted.insert(node, directory);
            return Some(wanted);
        }
        if let Some(all) = self.grown_directories() {
            return Some(all);
        }
        let goes = goes.filter(|node| leader.members.can_spare(*node))?;
        wanted.remove(&goes);
        // This leader and the remaining members that have caught up must be a commit quorum of the
        // new set.
        let has_all = |node: &&NodeId| {
            let caught_up = self.caught_up_directory(**node);
            caught_up.is_some_and(|directory| leader.members.counts(**node, directory))
        };
        let others = wanted.keys().filter(has_all).count();
        let is_left = wanted.contains_key(&self.settings.node);
        (is_left && 1 + others >= commit_quorum(wanted.len())).then_some(wanted)
    }

    /// A member that returned with another directory, or with an older copy of its own, if that can
    /// count in a new epoch. Conditions:
    ///
    /// - The directory has the start of this epoch, and all records that were committed before it
    ///   connected.
    /// - Enough members for an election are connected. If it needs other votes, a quorum answered a
    ///   recent heartbeat.
    /// - No newer set than that of this epoch is known.
    ///
    /// Records committed since the directory connected are on a commit quorum without the old
    /// directory.
    pub(super) fn replaced_directory(&self, now_ms: u64) -> Option<(NodeId, u128)> {
        let Role::Leader(leader) = &self.role else { return None };
        let set = &leader.members;
        let interval_ms = self.settings.heartbeat_interval_ms;
        let acked = |node| self.peers.get(&node).and_then(|peer| peer.outbound.as_ref()?.acked());
        let is_there = |node: &&NodeId| self.counts(**node) && acked(**node).is_some();
        let others = set.directories.keys().filter(is_there).count();
        let needed = vote_quorum(set.len());
        // Without enough votes, the leader would step down in vain.
        let is_heard = now_ms <= leader.heard_ms().saturating_add(2 * interval_ms);
        let may_campaign = 1 + others >= needed && (is_heard || needed == 1);
        if !may_campaign || self.settings.members.since > set.since {
            return None;
        }
        set.directories.keys().find_map(|node| {
            let peer = self.peers.get(node).filter(|peer| peer.suspicion.is_none())?;
            let summary = peer.summary.as_ref().filter(|summary| summary.missing.is_none())?;
            let acked = acked(*node)?;
            let has_all = acked.epoch == leader.promise.epoch && acked.lsn >= peer.connected_lsn;
            let admitted = set.admitted(*node, summary.incarnation)?;
            has_all.then_some((*node, admitted))
        })
    }

    /// The directory of a peer that has all records which were committed two heartbeats ago.
    /// Requiring the newest ones would exclude every peer while clients append. Older ones are
    /// enough, because the earlier sets vote too.
    pub(super) fn caught_up_directory(&self, node: NodeId) -> Option<u128> {
        let Role::Leader(leader) = &self.role else { return None };
        let peer = self.peers.get(&node).filter(|peer| peer.suspicion.is_none())?;
        let summary = peer.summary.as_ref().filter(|summary| summary.missing.is_none())?;
        let acked = peer.outbound.as_ref()?.acked()?;
        let has_all = leader.has_committed && acked.lsn >= leader.committed[0];
        has_all.then_some(summary.incarnation)
    }

    /// Result of [`Operation::Begin`](super::action::Operation::Begin): the first batch of the
    /// epoch is being written.
    pub fn handle_began(&mut self, now_ms: u64, promise: Promise, mine: &Summary) {
        let members = match &self.role {
            Role::Candidate(candidate)
                if candidate.promise == promise && self.promised() == promise =>
            {
                candidate.sets.members.clone()
            }
            _ => {
                // The node has made a later promise in the meantime.
                self.act(Action::StopLeading);
                return;
            }
        };
        self.inbound = None;
        let before = self.settings.members.clone();
        let is_new = self.settings.members.merge(&members);
        self.role = Role::Leader(Leader::new(promise, members, now_ms, self.commit_lsn));
        if is_new {
            self.handle_new_members(&before);
        }
        self.act(Action::Notice(Notice::Leads(promise.epoch)));
        self.broadcast_summary(mine, true);
        self.advance_commit();
    }

    pub(super) fn send_heartbeats(&mut self, now_ms: u64) {
        let interval_ms = self.settings.heartbeat_interval_ms;
        let commit_lsn = self.commit_lsn;
        let acked = self.acked_by_members();
        let durable_lsn = self.durable.lsn;
        let Role::Leader(leader) = &mut self.role else { return };
        leader.check_commits(now_ms, commit_lsn, durable_lsn);
        let promised = leader.promise;
        let sequence = leader.sequence;
        leader.sequence += 1;
        leader.rounds.send(sequence, now_ms);
        leader.heartbeat_ms = now_ms + interval_ms;
        let peers: Vec<NodeId> = self.peers.keys().copied().collect();
        for peer in peers {
            let acked = acked.clone();
            self.send(peer, Message::Heartbeat { promised, commit_lsn, sequence, acked });
        }
    }
}

/// A replica that refused its last stream gets only this fraction of the window until it has stored
/// some of it. A full disk refuses about ten streams each second, and a whole window would be
/// wasted each time.
const REFUSED_DIVISOR: u64 = 256;

#[derive(Clone, Debug)]
pub(super) struct Outbound {
    /// Number of the stream on this connection.
    pub(super) stream: u64,
    /// Whether the receiver has truncated its log at the start of the stream.
    is_ready: bool,
    window_bytes: u64,
    /// Whether the receiver refused its last stream, and has stored nothing since.
    has_refused: bool,
    /// The end of the sent pieces.
    sent: LogPosition,
    /// The end of the acknowledged pieces.
    acked: LogPosition,
    /// Ends and lengths of the pieces in flight.
    on_the_way: VecDeque<(LogPosition, u64)>,
    bytes: u64,
    /// Whether a read is in progress.
    reads: bool,
    /// Whether the log has grown since that read was requested.
    again: bool,
    /// Whether the last read found no more data.
    is_at_end: bool,
    /// The end of a stream to a candidate. Streams of a leader have none.
    until: Option<LogPosition>,
}

impl Outbound {
    /// A stream that starts at `at`, and ends at `until` if that is set.
    pub(super) fn new(
        stream: u64,
        at: LogPosition,
        until: Option<LogPosition>,
        window_bytes: u64,
    ) -> Outbound {
        Outbound {
            stream,
            is_ready: false,
            window_bytes,
            has_refused: false,
            sent: at,
            acked: at,
            on_the_way: VecDeque::new(),
            bytes: 0,
            reads: false,
            again: false,
            is_at_end: false,
            until,
        }
    }

    /// Reduces the window until the receiver has stored something.
    pub(super) fn shrink_window(&mut self) {
        self.has_refused = true;
    }

    /// What the receiver has on disk, identical to this log; `None` before the stream has started.
    pub(super) fn acked(&self) -> Option<LogPosition> {
        self.is_ready.then_some(self.acked)
    }

    pub(super) fn handle_ready(&mut self) {
        self.is_ready = true;
    }

    /// The next read: position, and maximum number of bytes. `None` if the stream has not started,
    /// the window is full, or there is nothing more to send. Also `None` until
    /// [`Outbound::handle_sent`] reports the result of the previous read.
    pub(super) fn poll_read(&mut self) -> Option<(LogPosition, u64)> {
        let divisor = if self.has_refused { REFUSED_DIVISOR } else { 1 };
        let room = (self.window_bytes / divisor).saturating_sub(self.bytes);
        let is_over = self.until.is_some_and(|until| self.sent == until);
        let may_read = self.is_ready && !self.reads && !self.is_at_end;
        if !may_read || room == 0 || is_over {
            return None;
        }
        self.reads = true;
        self.again = false;
        Some((self.sent, room))
    }

    /// The read ended: the end and the length of what was sent, or `None` if the log had no more.
    pub(super) fn handle_sent(&mut self, sent: Option<(LogPosition, u64)>) {
        assert!(self.reads, "a read is in progress");
        self.reads = false;
        let Some((end, bytes)) = sent else {
            // The read may have missed what was appended since it was requested.
            self.is_at_end = !self.again;
            return;
        };
        self.on_the_way.push_back((end, bytes));
        self.bytes += bytes;
        self.sent = end;
        assert!(self.bytes - bytes <= self.window_bytes, "O1: {} bytes", self.bytes);
    }

    /// The log has grown.
    pub(super) fn handle_more(&mut self) {
        self.is_at_end = false;
        self.again = true;
    }

    /// Handles an acknowledgement. Returns false if it names neither the last acknowledged position
    /// nor the end of a piece in flight.
    pub(super) fn handle_ack(&mut self, durable: LogPosition) -> bool {
        if durable == self.acked {
            return true;
        }
        let Some(found) = self.on_the_way.iter().position(|(end, _)| *end == durable) else {
            return false;
        };
        for (_, bytes) in self.on_the_way.drain(..=found) {
            self.bytes -= bytes;
        }
        self.acked = durable;
        self.has_refused = false;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairnlog_engine::{Epoch, Lsn};

    fn place(offset: u64) -> LogPosition {
        LogPosition { segment: 1, offset, lsn: Lsn::new(offset), epoch: Epoch::new(1), link: 5 }
    }

    #[test]
    fn the_window_is_small_after_a_refusal() {
        let window_bytes = 16 << 20;
        let mut stream = Outbound::new(1, place(512), None, window_bytes);
        stream.shrink_window();
        stream.handle_ready();
        assert_eq!(stream.poll_read(), Some((place(512), 64 << 10)));
        stream.handle_sent(Some((place(1024), 64 << 10)));
        assert_eq!(stream.poll_read(), None);
        assert!(stream.handle_ack(place(512)), "the start of the stream");
        assert_eq!(stream.poll_read(), None);
        assert!(stream.handle_ack(place(1024)));
        assert_eq!(stream.poll_read(), Some((place(1024), window_bytes)));
    }

    #[test]
    fn only_sent_positions_are_acked() {
        let mut stream = Outbound::new(1, place(512), Some(place(4096)), 1000);
        assert_eq!(
            (stream.poll_read(), stream.acked()),
            (None, None),
            "the stream has not started"
        );
        stream.handle_ready();
        assert_eq!(stream.poll_read(), Some((place(512), 1000)));
        assert_eq!(stream.poll_read(), None, "one read at a time");
        stream.handle_sent(Some((place(1024), 512)));
        assert_eq!(stream.poll_read(), Some((place(1024), 488)));
        stream.handle_sent(None);
        assert_eq!(stream.poll_read(), None, "the log has no more");
        stream.handle_more();
        assert_eq!(stream.poll_read(), Some((place(1024), 488)));
        stream.handle_sent(Some((place(1500), 476)));
        for unknown in [place(1100), place(2048), LogPosition { link: 6, ..place(1500) }] {
            assert!(!stream.handle_ack(unknown));
        }
        assert_eq!(stream.acked(), Some(place(512)));
        assert!(stream.handle_ack(place(1500)), "this covers earlier pieces");
        assert!(stream.handle_ack(place(1500)));
        assert!(!stream.handle_ack(place(1024)), "acknowledgements do not go back");
        assert_eq!((stream.acked(), stream.bytes), (Some(place(1500)), 0));
        assert_eq!(stream.poll_read(), Some((place(1500), 1000)));
        // The next read gets data that was appended during the previous one.
        stream.handle_more();
        stream.handle_sent(None);
        assert_eq!(stream.poll_read(), Some((place(1500), 1000)));
        // A piece may exceed the window.
        stream.handle_sent(Some((place(4096), 2596)));
        assert!(stream.handle_ack(place(4096)));
        assert_eq!(stream.poll_read(), None, "the stream has ended");
    }
}
