//! Delays refusals of a leader's flow while this node's log cannot accept records, for example
//! because its disk is full.
//!
//! The leader sends the same data again as soon as it learns of the refusal. Until then it sends
//! no more than its window.
//!
//! Invariants
//!
//! - PAUSE-1. The first refusal is never delayed: the leader then learns which records this node
//!   has stored. Test: `a_refusal_waits_for_room`.
//! - PAUSE-2. Later refusals wait until there is free space. If the log refuses records although
//!   there seems to be free space, they also wait for a time that doubles up to [`PAUSE_MS_MAX`].
//!   Test: `the_pause_grows`.
//!
//! Times are milliseconds of the event loop's clock.

use cairnlog_engine::replica::LogPosition;

use crate::protocol::message::Message;
use crate::protocol::node_id::NodeId;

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
    pub(super) waiting: Option<(u64, Refusal)>,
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
