//! The timeouts of `failover`. They are derived from the configured heartbeat interval and
//! round-trip time, and back off while heartbeats and responses arrive late.
//!
//! These timeouts affect only liveness. Safety depends on the lease duration, which never changes.
//!
//! The register is the store that grants each epoch to one node. In a PreVote, a node asks whether
//! the others have timed out too, before it campaigns.
//!
//! Invariants
//!
//! - TIMEOUTS-1. A node whose peers repeatedly respond late waits long enough for them. Tests:
//!   `late_prevote_responses_extend_the_wait`, `a_leader_waits_longer_for_slow_followers`,
//!   `followers_wait_longer_for_a_leader_that_stalls`, `the_wait_for_a_slow_register_doubles`.
//! - TIMEOUTS-2. Lost messages cause no backoff. Test: `lost_heartbeats_cause_no_backoff`.
//!
//! Times are milliseconds of the node's clock.

use std::collections::VecDeque;

use cairnlog_engine::answers::Epoch;

use super::delays::Delays;
use super::message::Message;

/// The minimum timeout of a request to the register.
const REGISTER_MS_MIN: u64 = 2000;
/// The timeout of a request to the register is also at least this many round trips.
const REGISTER_ROUND_TRIPS: u64 = 10;
/// The timeout of a request to the register doubles each time it expires, at most this many times.
const REGISTER_DOUBLINGS_MAX: u32 = 3;
/// No timeout backs off beyond this time.
const BACKOFF_MS_MAX: u64 = 16_000;
/// On a slow network, a node that got a handover request needs about this many PreVote rounds.
const HANDOVER_PREVOTES: u64 = 4;
/// The number of recent PreVote requests whose late responses are recognized.
const PREVOTES_KEPT: usize = 32;

#[derive(Clone, Copy, Debug)]
struct SentPreVote {
    number: u64,
    sent_ms: u64,
}

#[derive(Clone, Copy, Debug)]
struct ReceivedHeartbeat {
    epoch: Epoch,
    sequence: u64,
    received_ms: u64,
    /// The pause of an idle log that follows this heartbeat.
    pause_ms: u64,
}

/// The epoch that this node led last.
#[derive(Clone, Copy, Debug)]
struct Leadership {
    epoch: Epoch,
    /// The send time of the last heartbeat that a quorum acknowledged, or the end of a later pause.
    heard_ms: u64,
}

/// The timeouts of a node, and the measurements from which they back off.
#[derive(Debug, Default)]
pub(super) struct Timeouts {
    heartbeat_interval_ms: u64,
    lease_ms: u64,
    configured_round_trip_ms: u64,
    delays: Delays,
    /// Requests to the register that have timed out in a row.
    register_timeouts: u32,
    /// The last PreVote requests, oldest first.
    prevotes: VecDeque<SentPreVote>,
    /// The last heartbeat that arrived.
    heartbeat: Option<ReceivedHeartbeat>,
    leadership: Option<Leadership>,
}

impl Timeouts {
    pub(super) fn new(heartbeat_interval_ms: u64, lease_ms: u64) -> Timeouts {
        Timeouts { heartbeat_interval_ms, lease_ms, ..Timeouts::default() }
    }

    pub(super) fn set_round_trip_ms(&mut self, round_trip_ms: u64) {
        self.configured_round_trip_ms = round_trip_ms;
    }

    /// Forgets old delays, so that the backoff ends once messages arrive on time.
    pub(super) fn expire(&mut self, now_ms: u64) {
        self.delays.expire(now_ms);
    }

    pub(super) fn record_prevote_sent(&mut self, number: u64, now_ms: u64) {
        if self.prevotes.len() == PREVOTES_KEPT {
            self.prevotes.pop_front();
        }
        self.prevotes.push_back(SentPreVote { number, sent_ms: now_ms });
    }

    /// Records that this node leads `epoch`. The lateness of heartbeat responses is measured from
    /// `heard_ms`: the send time of the last confirmed heartbeat, or the end of a later pause.
    pub(super) fn record_leadership(&mut self, epoch: Epoch, heard_ms: u64) {
        self.leadership = Some(Leadership { epoch, heard_ms });
    }

    /// Records the delay of a message that is late. Lateness is judged by the timeouts without
    /// backoff. Otherwise the backoff would hide the delays that caused it, and would expire while
    /// it is still needed.
    pub(super) fn measure_lateness(&mut self, message: &Message, now_ms: u64) {
        match message {
            Message::PreVoteAnswer { number, .. } => {
                if let Some(prevote) = self.prevotes.iter().find(|sent| sent.number == *number)
                    && now_ms > prevote.sent_ms + self.prevote_ms_for(self.configured_round_trip_ms)
                {
                    self.delays.record_late_message(prevote.sent_ms, now_ms);
                }
            }
            Message::Heartbeat { promised, sequence, .. } => {
                let epoch = promised.epoch;
                self.measure_heartbeat_gap(ReceivedHeartbeat {
                    epoch,
                    sequence: *sequence,
                    received_ms: now_ms,
                    pause_ms: 0,
                });
            }
            // A late response is recorded even if this node has stepped down meanwhile.
            Message::Heard { epoch, .. } => {
                if let Some(led) = self.leadership.filter(|led| led.epoch == *epoch)
                    && now_ms > led.heard_ms + 2 * self.lease_ms + self.configured_round_trip_ms
                {
                    self.delays.record_late_message(led.heard_ms, now_ms);
                }
            }
            _ => {}
        }
    }

    /// Records a delay if two consecutive heartbeats arrive more than a lease apart, not counting
    /// an agreed pause.
    fn measure_heartbeat_gap(&mut self, heartbeat: ReceivedHeartbeat) {
        let Some(previous) = self.heartbeat.replace(heartbeat) else { return };
        // TIMEOUTS-2: a gap in the sequence numbers is a loss, not a delay.
        let is_next = heartbeat.epoch == previous.epoch
            && previous.sequence.checked_add(1) == Some(heartbeat.sequence);
        let silent_since_ms = previous.received_ms + previous.pause_ms;
        if is_next && heartbeat.received_ms > silent_since_ms + self.lease_ms {
            self.delays.record_late_message(silent_since_ms, heartbeat.received_ms);
        }
    }

    /// Records that the next heartbeat may come this much later than usual, without being late.
    pub(super) fn expect_pause(&mut self, pause_ms: u64) {
        if let Some(heartbeat) = &mut self.heartbeat {
            heartbeat.pause_ms = pause_ms;
        }
    }

    pub(super) fn double_register_timeout(&mut self) {
        self.register_timeouts = (self.register_timeouts + 1).min(REGISTER_DOUBLINGS_MAX);
    }

    /// The election is over, so the next request to the register gets the shortest timeout.
    pub(super) fn reset_register_timeout(&mut self) {
        self.register_timeouts = 0;
    }

    /// How much longer than a lease a follower waits for a heartbeat. 0 without backoff.
    pub(super) fn backoff_ms(&self) -> u64 {
        // Add a margin of 50%, because the next stall may be longer than the estimate.
        self.delays.estimate_ms() * 3 / 2
    }

    /// The round trip to expect: the configured one, or the backoff if that is longer.
    pub(super) fn round_trip_ms(&self) -> u64 {
        self.configured_round_trip_ms.max(self.backoff_ms())
    }

    /// How long to wait for PreVote responses.
    pub(super) fn prevote_ms(&self) -> u64 {
        self.prevote_ms_for(self.round_trip_ms())
    }

    fn prevote_ms_for(&self, round_trip_ms: u64) -> u64 {
        (2 * self.heartbeat_interval_ms).max(round_trip_ms.saturating_mul(3) / 2)
    }

    /// How long a node that was promised or granted an epoch may take to become leader. The time
    /// doubles `failed_promises` times: once for each earlier promise that produced no leader.
    pub(super) fn lead_time_ms(&self, failed_promises: u32) -> u64 {
        let first_ms = self.lead_time_ms_for(self.round_trip_ms());
        let backed_off_ms = first_ms.saturating_mul(1 << failed_promises).min(BACKOFF_MS_MAX);
        // The limit of the backoff must not shorten the time that a slow network needs anyway.
        backed_off_ms.max(self.lead_time_ms_for(self.configured_round_trip_ms))
    }

    fn lead_time_ms_for(&self, round_trip_ms: u64) -> u64 {
        (2 * self.lease_ms + self.heartbeat_interval_ms).max(round_trip_ms.saturating_mul(4))
    }

    /// How long a leader that is shutting down waits for each successor. This time does not back
    /// off, because a service manager is waiting for the process to exit.
    pub(super) fn handover_ms(&self) -> u64 {
        let round_trip_ms = self.configured_round_trip_ms;
        let prevotes_ms = self.prevote_ms_for(round_trip_ms).saturating_mul(HANDOVER_PREVOTES);
        self.lead_time_ms_for(round_trip_ms).max(prevotes_ms)
    }

    /// How long to wait for the register.
    pub(super) fn register_ms(&self) -> u64 {
        let backed_off_ms =
            register_ms_for(self.round_trip_ms()).saturating_mul(1 << self.register_timeouts);
        // The limit of the backoff must not shorten the time that a slow network needs anyway.
        backed_off_ms.min(BACKOFF_MS_MAX).max(register_ms_for(self.configured_round_trip_ms))
    }
}

/// How long to wait for the register without backoff, on a network with this round trip.
pub fn register_ms_for(round_trip_ms: u64) -> u64 {
    REGISTER_MS_MIN.max(round_trip_ms.saturating_mul(REGISTER_ROUND_TRIPS))
}
