//! Decides which records a reader may see on this node, and how long it may wait here for more.
//!
//! Invariants
//!  VISIBLE-1. A read to the end contains all records that the leader of this node has reported as
//!      committed, or it is directed to the leader. Test:
//!      `a_node_that_catches_up_does_not_end_a_read_early` in tests/reading.rs.
//!  VISIBLE-2. A reader waits only on a node that can receive new records. Test:
//!      `a_tail_leaves_a_partitioned_node` in tests/reading.rs.
//!  VISIBLE-3. A reader of records that the log has lost gets an error, and so does a reader that
//!      starts after the end. Test: `a_reader_of_lost_records_gets_an_error` in tests/reading.rs.
//!  VISIBLE-4. A read of a stream does not end on a node where compaction by key has removed
//!      records, but the records that replace them have not arrived. Test:
//!      `a_node_that_lacks_last_values_returns_no_state` in cli/tests/gaps/catching_up.rs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnlog_client::wire::request::{Failure, Outcome, Reason, Visibility};
use cairnlog_engine::replica::Replica;
use cairnlog_engine::streams::server::ConsumerFilter;
use cairnlog_engine::{Lsn, LsnRange};
use tokio::time::timeout;

use crate::driver::event::Event;
use crate::node::error::RequestError;
use crate::node::{Log, failure};

/// A leader that has no confirmed lease after this time, or after three round trips if that is
/// longer, may have been replaced.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);
/// A restarted node receives the first heartbeat of its leader within this time.
const FIRST_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(4);
/// A node that has not caught up within this time directs readers to another node.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// A waiting reader checks the state of the node at least this often.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A waiting read ends if this node cannot get new records for this long. This is longer than the
/// pause of a client between two retries.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The records of a replica before this LSN are visible.
pub(crate) fn visible_lsn(replica: &Replica, visibility: Visibility) -> Lsn {
    let durable_lsn = replica.log().durable_lsn();
    match visibility {
        Visibility::Committed | Visibility::Linearizable => replica.commit_lsn().min(durable_lsn),
        Visibility::Durable => durable_lsn,
    }
}

impl Log {
    /// The records before this LSN are visible.
    pub(crate) fn visible(&self, visibility: Visibility) -> Lsn {
        visible_lsn(self.replica(), visibility)
    }

    /// The records before this LSN are committed, and on this node.
    pub(crate) fn committed_lsn(&self) -> Lsn {
        self.visible(Visibility::Committed)
    }

    /// Whether this node leads, and has confirmed that no other node did at `called_ms`, on the
    /// clock of the event loop. If not, requests the confirmation.
    pub(crate) fn try_confirm_leadership(&self, called_ms: u64) -> bool {
        let is_confirmed = {
            let progress = self.ack_progress();
            let progress = progress.borrow();
            progress.led.is_some() && self.handle.is_confirmed(&progress, called_ms)
        };
        if !is_confirmed {
            // The lease of an idle log expires between its heartbeats.
            self.handle.send(Event::ConfirmationWanted);
        }
        is_confirmed
    }

    /// Waits until this leader has confirmed that no other node was the leader at the time of the
    /// call. Its log then contains every committed record.
    pub(crate) async fn confirm_leadership(&self) -> Result<(), Failure> {
        let called_ms = self.handle.now_ms();
        let mut progress = self.ack_progress();
        if self.try_confirm_leadership(called_ms) {
            return Ok(());
        }
        let decided = progress.wait_for(|progress| {
            progress.led.is_none() || self.handle.is_confirmed(progress, called_ms)
        });
        match timeout(CONFIRMATION_TIMEOUT.max(3 * self.context.config.round_trip), decided).await {
            Ok(Ok(progress)) if progress.led.is_some() => Ok(()),
            Ok(_) => Err(self.not_leading()),
            Err(_) => {
                let text = "this node cannot confirm that it is still the leader: too few \
                            followers respond";
                Err(failure(Outcome::Retryable, Reason::NotLeading(None), text))
            }
        }
    }

    /// Waits until a read may end at the last record of this node. A follower must have all records
    /// before `to` that its leader has reported as committed. A new leader must know what earlier
    /// leaders have committed. A node without a leader serves the records that it has.
    pub(crate) async fn catch_up(&self, to: Option<Lsn>) -> Result<(), Failure> {
        if !self.leads() && self.is_standby_without_leader() {
            return Ok(());
        }
        let mut progress = self.ack_progress();
        let has_leader = progress
            .wait_for(|progress| progress.led.is_some() || progress.leader_commit_lsn.is_some());
        let leader_commit_lsn = match timeout(FIRST_HEARTBEAT_TIMEOUT, has_leader).await {
            Ok(Ok(progress)) => progress.leader_commit_lsn,
            // No leader is known, so serve the records that this node has.
            _ => return Ok(()),
        };

        let target_lsn = leader_commit_lsn.map(|lsn| lsn.min(to.unwrap_or(Lsn::MAX)));
        let caught_up = progress.wait_for(|progress| match progress.led {
            Some(_) => progress.has_committed,
            // There is no target if this node was the leader when the call began. If it has stepped
            // down since, wait for the timeout, which gives the next leader time to appear.
            None => target_lsn.is_some_and(|lsn| self.committed_lsn() >= lsn),
        });
        let has_timed_out = timeout(CATCH_UP_TIMEOUT, caught_up).await.is_err();
        if has_timed_out
            && !self.leads()
            && self.context.has_recent_heartbeat(&self.protocol_status())
        {
            return Err(self.not_leading());
        }
        Ok(())
    }

    /// Fails if a read of a stream that ends at `visible_lsn` could lack the last value of a key
    /// (VISIBLE-4). A node that catches up may receive compacted segments before the later records
    /// that replace the removed ones.
    pub(crate) async fn check_has_last_values(
        self: &Arc<Self>,
        stream: &str,
        visible_lsn: Lsn,
    ) -> Result<(), RequestError> {
        // Compaction has removed records only because of changes before the horizon LSN.
        if self.replica().horizon_lsn() <= visible_lsn {
            return Ok(());
        }
        let name = stream.to_owned();
        let info =
            self.with_streams(move |streams| streams.info_with(&name, &ConsumerFilter::None).0);
        let info = info.await?;
        if info.removed_records == 0 || info.revision < visible_lsn {
            return Ok(());
        }
        let text = format!(
            "keys of the stream {stream:?} are missing on this node: it is catching up, and does \
             not have the records that replace those which compaction by key has removed"
        );
        Err(failure(Outcome::Retryable, Reason::NotLeading(None), text).into())
    }

    /// Waits at most [`CHECK_INTERVAL`] until the records before `lsn` are visible. Returns whether
    /// they are.
    pub(crate) async fn wait_until_visible(&self, lsn: Lsn, visibility: Visibility) -> bool {
        let is_visible = || self.visible(visibility) >= lsn;
        let mut progress = self.ack_progress();
        let wait = async {
            if progress.wait_for(|_| is_visible()).await.is_err() {
                // The event loop has ended. Without this wait, callers would spin until the node
                // shuts down.
                let _ = self
                    .context
                    .ending
                    .subscribe()
                    .wait_for(|is_shutting_down| *is_shutting_down)
                    .await;
            }
        };
        if !is_visible() {
            let _ = timeout(CHECK_INTERVAL, wait).await;
        }
        is_visible()
    }

    /// Checks a reader that continues after a record that it has read before. The log may have lost
    /// that record when a majority of the nodes was lost, or may have been wiped and recreated. The
    /// reader would then miss the records that have replaced it.
    pub(crate) async fn check_not_lost(
        &self,
        from: Option<Lsn>,
        min_lsn: Lsn,
        visibility: Visibility,
    ) -> Result<(), Failure> {
        let Some(from) = from else { return Ok(()) };
        // `min_lsn` is the end of the records that the reader has already seen. The reader resumes
        // if it starts at that end, or at the last record that it has seen.
        let is_continuation = min_lsn == from || min_lsn == from.next();
        if !is_continuation {
            return Ok(());
        }
        // There is nothing to report if the reader accepts uncommitted records, which may be
        // truncated at any time, if this node is not an established leader, or if the log reaches
        // `min_lsn`.
        if visibility == Visibility::Durable
            || !self.has_committed()
            || self.engine().end_lsn() >= min_lsn
        {
            return Ok(());
        }

        // Another node may lead, and have the record.
        self.confirm_leadership().await?;
        let range = self.engine().oldest_lsn()..self.engine().end_lsn();
        if range.end >= min_lsn {
            return Ok(());
        }
        let cause = ": the requested records have not been written yet, were lost, or belonged to \
                     a log that was since recreated";
        Err(out_of_range(from, range, cause))
    }
}

/// The failure for a record that the log does not have. `cause` is appended to the message, and may
/// be empty.
pub(crate) fn out_of_range(lsn: Lsn, range: LsnRange, cause: &str) -> Failure {
    let content = if range.is_empty() {
        format!("which is empty; the next record has LSN {}", range.end)
    } else {
        format!("which has the LSNs from {} up to, not including, {}", range.start, range.end)
    };
    let text = format!("LSN {lsn} is not in the log, {content}{cause}");
    failure(Outcome::Final, Reason::OutOfRange(range), text)
}

/// Detects that this node has stopped receiving records, so that a waiting reader can be
/// redirected.
pub(crate) struct StallDetector {
    /// When the node was last able to receive records.
    healthy_at: Instant,
    /// The records before this LSN were visible at the last check.
    last_visible_lsn: Lsn,
}

impl StallDetector {
    pub(crate) fn new() -> StallDetector {
        StallDetector { healthy_at: Instant::now(), last_visible_lsn: Lsn::NONE }
    }

    /// Restarts the time limit, because the reader has made progress.
    pub(crate) fn renew(&mut self) {
        self.healthy_at = Instant::now();
    }

    /// Returns the LSN before which the records are visible. `min_lsn` is set if the reader waits
    /// for the records before that LSN.
    ///
    /// # Errors
    /// The node has stalled for [`STALL_TIMEOUT`], or it shuts down.
    pub(crate) fn check(
        &mut self,
        log: &Log,
        visibility: Visibility,
        min_lsn: Option<Lsn>,
    ) -> Result<Lsn, Failure> {
        if log.context.is_shutting_down() {
            let text = "this node is shutting down";
            return Err(failure(Outcome::Retryable, Reason::ShuttingDown, text));
        }
        let leader_commit_lsn = log.ack_progress().borrow().leader_commit_lsn;
        let visible_lsn = log.visible(visibility);

        // A node may receive heartbeats and still store nothing, because its disk is full.
        let is_stuck = visible_lsn == self.last_visible_lsn
            && leader_commit_lsn.is_some_and(|lsn| lsn > visible_lsn);
        self.last_visible_lsn = visible_lsn;
        // Other nodes may have the awaited record, and only the leader knows whether it will ever
        // arrive.
        let lacks_record = !log.leads() && min_lsn.is_some_and(|lsn| lsn > visible_lsn);
        let has_leader = log.leads() || log.context.has_recent_heartbeat(&log.protocol_status());

        let is_healthy = has_leader && !is_stuck && !lacks_record;
        // A reader of durable records reads this node's own log, so it is never redirected.
        if is_healthy || visibility == Visibility::Durable {
            self.renew();
        } else if self.healthy_at.elapsed() > STALL_TIMEOUT {
            return Err(log.not_leading());
        }
        Ok(visible_lsn)
    }
}
