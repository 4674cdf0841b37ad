//! Drains a leader before a planned change of leader: pauses its appends, and waits until the
//! successor has its records. Part of `failover`. A handover is either planned, or caused by a
//! fault of the leader, such as a full disk.
//!
//! An election keeps only what a quorum has. So without a drain, the successor could discard the
//! newest records that were acknowledged at `local` or `buffered`.
//!
//! Invariants
//!
//! - DRAIN-1. A successor is asked to lead only when it has every record that this leader may have
//!   acknowledged, except those that the leader's own disk fails to write. Tests:
//!   `a_successor_is_asked_when_it_has_the_whole_log`, `a_promotion_keeps_every_record` in `sim`.
//! - DRAIN-2. Until the successor's time for its campaign is over, the leader admits no append
//!   below `quorum`. Test: `a_declined_request_ends_the_pause`.
//! - DRAIN-3. A drain that takes longer than `DRAIN_MS_MAX` is abandoned, and the leader
//!   continues. Test: `a_leader_continues_if_its_successor_does_not_catch_up`.
//! - DRAIN-4. A leader that is about to stop waits while its followers make progress, for at most
//!   `STOP_MS_MAX`. Test: `a_stopping_leader_waits_while_its_followers_make_progress`.
//! - DRAIN-5. Between two attempts because of a fault, all appends are admitted for `REST_MS`.
//!   Test: `attempts_leave_time_for_appends`.
//!
//! Times are milliseconds of the node's clock.

use cairnlog_engine::Lsn;

use super::node::Node;
use super::node_id::NodeId;
use super::timeouts::Timeouts;
use super::view::{PeerView, RoleKind};

/// The longest pause of the appends for a successor that lacks records.
pub(super) const DRAIN_MS_MAX: u64 = 3000;
/// The longest drain before a shutdown. A service manager usually waits 60 s for the whole stop.
const STOP_MS_MAX: u64 = 20_000;
/// After an attempt because of a fault, all appends are admitted for this long.
const REST_MS: u64 = 400;

/// Which appends a leader admits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Intake {
    /// All of them.
    #[default]
    Open,
    /// Appends at `local` and `buffered` wait.
    QuorumOnly,
    /// All appends wait. So none is in flight when the epoch ends, which would leave its outcome
    /// unknown.
    Paused,
    /// All appends fail, because the node stops.
    Closed,
}

/// Why a leader hands over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// An operator, the priorities, the spreading of logs or a shutdown.
    Planned,
    /// The disk is full or slow, or the node cannot serve clients. The leader may retry every few
    /// seconds, so these attempts do not pause appends at `quorum`.
    Fault,
}

/// The end of the leader's log, read after [`Intake`] has taken effect.
#[derive(Clone, Copy, Debug)]
pub struct LogEnd {
    /// The LSN of the next record.
    pub end_lsn: Lsn,
    /// The end of the records that were admitted at `local` or `buffered`, if there are any.
    pub weak_ack_end_lsn: Option<Lsn>,
}

/// One attempt to hand over.
#[derive(Clone, Copy, Debug)]
struct Attempt {
    successor: NodeId,
    cause: Cause,
    step: Step,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Draining {
        until_ms: u64,
        /// The successor needs the records before this LSN. [`Lsn::MAX`] until the log end is read.
        target_lsn: Lsn,
        /// The end of the leader's durable log when the drain began.
        first_durable_lsn: Lsn,
    },
    /// The successor was asked to lead. It does not respond if it declines.
    Asked {
        /// A successor usually leads by this time.
        expected_ms: u64,
        /// By this time, it has been granted an epoch, or has given up.
        until_ms: u64,
    },
}

/// The drain of a leader that is about to stop.
#[derive(Clone, Copy, Debug)]
struct Stop {
    /// The drain ends at this time, unless a follower makes progress.
    until_ms: u64,
    /// `until_ms` is never extended beyond this time.
    latest_ms: u64,
    /// The sum of the LSNs that the voters have acknowledged.
    progress: u64,
    /// Whether the whole log is committed, or all connected voters have it.
    is_drained: bool,
}

/// Decides which appends a leader admits around a change of leader, and when the successor is
/// asked to lead.
#[derive(Debug, Default)]
pub struct Drain {
    attempt: Option<Attempt>,
    stop: Option<Stop>,
    /// When the last attempt was still in progress.
    last_attempt_ms: Option<u64>,
}

impl Drain {
    /// Starts to drain to `successor`, in place of any earlier attempt.
    pub(super) fn start(&mut self, now_ms: u64, successor: NodeId, cause: Cause, node: &Node) {
        let step = Step::Draining {
            until_ms: now_ms + DRAIN_MS_MAX,
            target_lsn: Lsn::MAX,
            first_durable_lsn: node.durable.lsn,
        };
        self.attempt = Some(Attempt { successor, cause, step });
    }

    /// Starts the drain before a shutdown, if this node leads and has a follower.
    pub(super) fn prepare_stop(&mut self, now_ms: u64, node: &Node) {
        if node.leads() && node.connected_voters() > 0 {
            self.stop = Some(Stop {
                until_ms: now_ms + DRAIN_MS_MAX,
                latest_ms: now_ms + STOP_MS_MAX,
                progress: 0,
                is_drained: false,
            });
        }
    }

    /// Whether [`Drain::prepare_stop`] has started a drain.
    pub(super) fn is_stopping(&self) -> bool {
        self.stop.is_some()
    }

    /// Whether a shutdown should wait for the followers (DRAIN-4).
    pub(super) fn delays_stop(&self, now_ms: u64, node: &Node) -> bool {
        node.leads() && self.stop.is_some_and(|stop| !stop.is_drained && now_ms < stop.until_ms)
    }

    /// Whether an attempt is draining, or its successor is expected to lead soon.
    pub(super) fn is_busy(&self, now_ms: u64) -> bool {
        match self.attempt.map(|attempt| attempt.step) {
            Some(Step::Draining { .. }) => true,
            Some(Step::Asked { expected_ms, .. }) => now_ms < expected_ms,
            None => false,
        }
    }

    /// Whether no attempt is in progress, and the last one ended at least `REST_MS` ago (DRAIN-5).
    pub(super) fn has_rested(&self, now_ms: u64) -> bool {
        self.attempt.is_none() && self.last_attempt_ms.is_none_or(|ms| now_ms >= ms + REST_MS)
    }

    /// Whether the current attempt is caused by a fault of this node.
    pub fn is_for_fault(&self) -> bool {
        self.attempt.is_some_and(|attempt| attempt.cause == Cause::Fault)
    }

    /// The appends that the current attempt allows.
    pub(super) fn intake(&self, now_ms: u64) -> Intake {
        match self.attempt {
            None => Intake::Open,
            Some(Attempt { cause: Cause::Planned, .. }) if self.is_busy(now_ms) => Intake::Paused,
            Some(_) => Intake::QuorumOnly,
        }
    }

    /// Ends the attempt if this node no longer leads, or the successor was asked and has not taken
    /// over in time.
    pub(super) fn expire(&mut self, now_ms: u64, node: &Node) {
        // A leader that changes the members is a candidate for a moment, and then leads again.
        let is_deposed = !matches!(node.role(), RoleKind::Leader | RoleKind::Candidate);
        self.attempt.take_if(|attempt| match attempt.step {
            Step::Draining { .. } => is_deposed,
            Step::Asked { until_ms, .. } => is_deposed || now_ms >= until_ms,
        });
        if self.attempt.is_some() {
            self.last_attempt_ms = Some(now_ms);
        }
    }

    /// Advances the drains. Returns the successor if it must be asked to lead now.
    pub(super) fn advance(
        &mut self,
        now_ms: u64,
        log: LogEnd,
        timeouts: &Timeouts,
        node: &Node,
    ) -> Option<NodeId> {
        if let Some(stop) = &mut self.stop {
            stop.advance(now_ms, log, node);
        }
        let attempt = self.attempt.as_mut()?;
        let Step::Draining { until_ms, target_lsn, first_durable_lsn } = &mut attempt.step else {
            return None;
        };

        // The lowest end counts: the node may append operations of its own meanwhile, and a full
        // disk may refuse records.
        *target_lsn = log.end_lsn.min(*target_lsn);
        let needed_lsn = match attempt.cause {
            Cause::Planned => *target_lsn,
            Cause::Fault => log.weak_ack_end_lsn.unwrap_or(Lsn::NONE).min(*target_lsn),
        };
        // A disk that does not write keeps the last records from all followers. Those were
        // acknowledged at most at `buffered`, and the cluster needs another leader.
        let is_overdue = now_ms >= *until_ms;
        let is_disk_failing =
            attempt.cause == Cause::Fault || node.durable.lsn == *first_durable_lsn;
        let needed_lsn = if is_overdue && is_disk_failing {
            needed_lsn.min(node.durable.lsn)
        } else {
            needed_lsn
        };

        let successor = attempt.successor;
        if node.leads() && node.acked_by(successor).is_some_and(|acked| acked.lsn >= needed_lsn) {
            let expected_ms = now_ms + timeouts.handover_ms();
            let until_ms = expected_ms + timeouts.register_ms();
            attempt.step = Step::Asked { expected_ms, until_ms };
            return Some(successor);
        }
        if is_overdue {
            self.attempt = None;
        }
        None
    }
}

impl Stop {
    /// Notes whether the followers have the log, and extends the wait while they make progress.
    fn advance(&mut self, now_ms: u64, log: LogEnd, node: &Node) {
        let mut progress: u64 = 0;
        let mut all_have_log = true;
        for voter in node.peers().into_iter().filter(PeerView::is_voter) {
            let acked_lsn = voter.acked.map_or(Lsn::NONE, |acked| acked.lsn);
            progress = progress.saturating_add(acked_lsn.get());
            all_have_log &= acked_lsn >= log.end_lsn;
        }
        self.is_drained |= all_have_log || node.commit_lsn >= log.end_lsn;
        if progress > self.progress {
            self.until_ms = (now_ms + DRAIN_MS_MAX).min(self.latest_ms);
        }
        // The sum falls when a voter disconnects.
        self.progress = progress;
    }
}
