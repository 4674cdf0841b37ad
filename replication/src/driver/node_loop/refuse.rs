//! What the loop does while the log refuses records, for example because the disk is full.
//!
//! # Pauses
//!
//! Delays refusals of a leader's stream while this node's log cannot take the records, for example
//! because its disk is full.
//!
//! The leader sends the same data again as soon as it learns of the refusal. Until then it sends
//! nothing more than its window.
//!
//! - R1. The first refusal is never delayed: the leader then learns which records this node has
//!   stored. Test: `a_refusal_waits_for_room`.
//! - R2. Later ones wait until there is room. If the log refuses records although there seems to be
//!   room, they also wait for a time that doubles up to [`PAUSE_MS_MAX`]. Test: `the_pause_grows`.
//!
//! Times are milliseconds of the loop's clock.

use cairnlog_engine::LogPosition;

use super::NodeLoop;
use crate::protocol::{Message, NodeId};

impl NodeLoop {
    /// Notes whether the log has refused records since the last call.
    pub(super) fn check_refused(&mut self, now_ms: u64) {
        let refused = self.storage.take_refused();
        if refused.is_some() {
            self.failover.handover.note_refused(now_ms, &self.node);
        }
        self.failover.handover.note_waited_for(self.storage.is_waited_for());
        if let Some(reason) = refused {
            self.watcher.handle_refused(reason, now_ms);
        }
    }

    /// Refuses a stream: at once, or later if the log cannot take records now.
    pub(super) fn refuse(&mut self, peer: NodeId, stream: u64) {
        let now_ms = self.now_ms;
        let message = Message::Unready { stream };
        self.check_refused(now_ms);
        match self.links.get(&peer) {
            Some((connection, _)) if self.watcher.refused().is_some() => {
                let refusal = Refusal { peer, connection: *connection, message };
                self.refusal_pause.handle_refusal(now_ms, self.durable, refusal);
            }
            _ => self.send(peer, message),
        }
    }

    /// Passes the end of the log to the watcher, which takes progress as the end of a refusal.
    ///
    /// Records in front of the refused ones can become durable after the refusal. If the leader is
    /// held back, it sends nothing that would be refused again, so the reason has to stay.
    pub(super) fn watch_log(&mut self, end: LogPosition, now_ms: u64) {
        let holds_back_leader = self.refusal_pause.waiting.as_ref().is_some_and(|(_, refusal)| {
            self.node.leader() == Some(refusal.peer)
                && self.is_current(refusal.peer, refusal.connection)
        });
        let reason = self.watcher.refused().filter(|_| holds_back_leader).map(str::to_owned);
        self.watcher.handle_log(self.durable, end, now_ms);
        if let Some(reason) = reason.filter(|_| self.watcher.refused().is_none()) {
            self.watcher.handle_refused(reason, now_ms);
        }
    }

    /// Checks whether a log that refused records can take them now.
    pub(super) fn check_room(&mut self, now_ms: u64) {
        if !self.refusal_pause.is_waiting() && self.watcher.refused().is_none() {
            return;
        }
        let has_room = self.storage.replica().has_room();
        if let Some(refusal) = self.refusal_pause.poll(now_ms, has_room)
            && self.is_current(refusal.peer, refusal.connection)
        {
            self.send(refusal.peer, refusal.message);
        }
        if has_room && !self.refusal_pause.is_waiting() {
            self.watcher.handle_room(now_ms);
        }
    }
}

const PAUSE_MS_MIN: u64 = 100;
const PAUSE_MS_MAX: u64 = 60_000;

/// A refusal, and the connection to which it belongs.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Refusal {
    pub(super) peer: NodeId,
    pub(super) connection: u64,
    pub(super) message: Message,
}

#[derive(Debug, Default)]
pub(super) struct RefusalPause {
    /// Refusals in a row, and the end of the durable records at the last one.
    refusals: u32,
    durable: Option<LogPosition>,
    /// The refusal that waits, and the earliest time to send it.
    waiting: Option<(u64, Refusal)>,
}

impl RefusalPause {
    /// Takes a refusal, to return it from [`RefusalPause::poll`] when it is due. A waiting one is
    /// outdated.
    pub(super) fn handle_refusal(&mut self, now_ms: u64, durable: LogPosition, refusal: Refusal) {
        let has_progress = self.durable.replace(durable) != Some(durable);
        self.refusals = if has_progress { 0 } else { self.refusals.saturating_add(1) };
        let doubled = 1_u64.checked_shl(self.refusals.saturating_sub(1)).unwrap_or(u64::MAX);
        let pause_ms = PAUSE_MS_MIN.saturating_mul(doubled).min(PAUSE_MS_MAX);
        let pause_ms = if self.refusals == 0 { 0 } else { pause_ms };
        self.waiting = Some((now_ms + pause_ms, refusal));
    }

    /// Whether a refusal waits.
    pub(super) fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    /// The refusal to send now.
    pub(super) fn poll(&mut self, now_ms: u64, has_room: bool) -> Option<Refusal> {
        let may_send = has_room || self.refusals == 0;
        let due = self.waiting.take_if(|(due_ms, _)| may_send && *due_ms <= now_ms);
        due.map(|(_, refusal)| refusal)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairnlog_engine::{Epoch, Lsn};

    fn end(lsn: u64) -> LogPosition {
        LogPosition { segment: 1, offset: 512, lsn: Lsn::new(lsn), epoch: Epoch::new(1), link: 0 }
    }

    fn refusal(stream: u64) -> Refusal {
        let peer = NodeId::new(1).expect("not 0");
        Refusal { peer, connection: 1, message: Message::Unready { stream } }
    }

    #[test]
    fn a_refusal_waits_for_room() {
        let mut pause = RefusalPause::default();
        assert_eq!(pause.poll(0, true), None);
        pause.handle_refusal(1000, end(5), refusal(1));
        assert_eq!(pause.poll(1000, false), Some(refusal(1)), "R1");
        pause.handle_refusal(1100, end(5), refusal(2));
        assert_eq!(pause.poll(900_000, false), None);
        assert_eq!(pause.poll(900_000, true), Some(refusal(2)));
        assert!(!pause.is_waiting());
        pause.handle_refusal(900_100, end(6), refusal(3));
        assert_eq!(pause.poll(900_100, false), Some(refusal(3)), "records were stored meanwhile");
    }

    #[test]
    fn the_pause_grows() {
        let mut pause = RefusalPause::default();
        let mut now_ms = 0;
        let mut pauses = Vec::new();
        for stream in 0..80 {
            pause.handle_refusal(now_ms, end(5), refusal(stream));
            let due = (now_ms..).step_by(100).find(|at| pause.poll(*at, true).is_some());
            let due_ms = due.expect("it is sent");
            pauses.push(due_ms - now_ms);
            now_ms = due_ms;
        }
        assert_eq!(pauses[..5], [0, 100, 200, 400, 800]);
        assert_eq!(pauses[79], PAUSE_MS_MAX);
    }
}
