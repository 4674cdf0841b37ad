//! What the event loop does while the log refuses records, for example because the disk is full. A
//! flow is one transfer of a peer's log, usually the leader's, to this node. The watcher turns
//! changes of the node into events for operators.
//!
//! - A leader starts to hand over to another node.
//! - A follower has to reject the leader's flow of records. It delays that, because the leader
//!   would at once send them again.
//! - Both tell the watcher, which remembers the reason for the status.

use cairnlog_engine::replica::LogPosition;
use cairnlog_protocol::message::Message;
use cairnlog_protocol::node_id::NodeId;

use super::NodeLoop;
use super::refusal_pause::{FreeSpace, Refusal};

impl NodeLoop {
    /// If the log has refused records since the last call, reports that to the handover logic and
    /// to the watcher.
    pub(super) fn check_refused(&mut self, now_ms: u64) {
        let refused = self.storage.take_refused();
        if refused.is_some() {
            self.failover.handover.record_refusal(now_ms, &self.node);
        }
        self.failover.handover.set_appends_blocked(self.storage.are_appends_blocked());
        if let Some(reason) = refused {
            self.watcher.handle_refused(reason, now_ms);
        }
    }

    /// Tells `peer` that this node rejects its flow. While the log refuses records, the message is
    /// held back in `refusal_pause`, and `check_free_space` sends it.
    pub(super) fn reject_flow(&mut self, peer: NodeId, flow: u64) {
        let now_ms = self.now_ms;
        let message = Message::Unready { flow };
        self.check_refused(now_ms);
        match self.links.get(&peer) {
            Some(connection) if self.watcher.refused().is_some() => {
                let refusal = Refusal { peer, connection: connection.number, message };
                self.refusal_pause.handle_refusal(now_ms, self.durable, refusal);
            }
            _ => self.send(peer, message),
        }
    }

    /// Passes the end of the log to the watcher, which forgets the reason for a refusal when more
    /// records become durable.
    ///
    /// That can be premature: records before the refused ones may become durable after the refusal.
    /// While this node delays its rejection of the flow, the leader sends nothing new, so no
    /// further refusal would bring the reason back. In that case this function restores the reason.
    /// It also does so on a leader whose disk is still full, and has only space for deletions.
    pub(super) fn watch_log(&mut self, end: LogPosition, now_ms: u64) {
        let is_delaying_leader = self.refusal_pause.waiting().is_some_and(|refusal| {
            self.node.leader() == Some(refusal.peer)
                && self.is_current_connection(refusal.peer, refusal.connection)
        });
        let is_full_leader = || self.node.leads() && self.storage.replica().is_in_last_segment();
        let lasting = self.watcher.refused().filter(|_| is_delaying_leader || is_full_leader());
        let reason_to_restore = lasting.map(str::to_owned);

        self.watcher.handle_log_progress(self.durable, end, now_ms);
        if let Some(reason) = reason_to_restore
            && self.watcher.refused().is_none()
        {
            self.watcher.handle_refused(reason, now_ms);
        }
    }

    /// After a refusal, checks the free space of the log. Sends a delayed rejection that is due,
    /// and notifies the watcher if there is space again.
    pub(super) fn check_free_space(&mut self, now_ms: u64) {
        if !self.refusal_pause.is_waiting() && self.watcher.refused().is_none() {
            return;
        }
        let free_space = if self.storage.replica().has_room() {
            FreeSpace::Available
        } else {
            FreeSpace::Exhausted
        };
        let mut due = self.refusal_pause.poll(now_ms, free_space);
        if due.is_none() {
            let uncommitted = self.storage.replica().commit_lsn()..self.durable.lsn;
            due = self.refusal_pause.poll_for_commit(&uncommitted, self.node.leader_commit_lsn);
        }
        if let Some(refusal) = due
            && self.is_current_connection(refusal.peer, refusal.connection)
        {
            self.send(refusal.peer, refusal.message);
        }
        if free_space == FreeSpace::Available && !self.refusal_pause.is_waiting() {
            self.watcher.handle_free_space(now_ms);
        }
    }
}
