//! The send window of a pipelined appender: its queued and in-flight appends.
//!
//! The window decides which appends are sent, and which are retried or failed if the server rejects
//! an append, the lane breaks or the deadline expires. No I/O and no clock: the task in `appender`
//! drives it.
//!
//! An append is in doubt if an earlier attempt may have been stored. A producer is the id under
//! which appends get their sequence numbers.
//!
//! Invariants
//!  WINDOW-1. Every accepted append gets exactly one result, in order. Tests:
//!      `every_append_gets_one_response`, `a_late_submission_does_not_overtake`.
//!  WINDOW-2. Without a sequence number, an append is retried only if it was refused while alone on
//!      its lane. So nothing is stored twice or after a gap. Tests: `only_the_first_moves`,
//!      `a_break_ends_it_without_a_sequence`.
//!  WINDOW-3. With sequence numbers, all unacknowledged appends are sent again, in order. Test:
//!      `a_sequence_is_sent_again`.
//!  WINDOW-4. After a failed append, no more are sent. Test: `nothing_is_sent_behind_a_failure`.
//!  WINDOW-5. Until a lane has acknowledged something, only one append is on it: the node might not
//!      be the leader. Test: `only_the_first_moves`.
//!  WINDOW-6. An append is resent under a new producer only if it was never accepted under the old
//!      one. Test: `nothing_in_doubt_changes_its_name`.
//!  WINDOW-7. Sent appends are handed back to the task only if no earlier attempt of them may have
//!      been stored. Test: `nothing_in_doubt_is_withdrawn`.
//!
//! Bounds: the appender's budget, whose permits (`G`) an append holds until it has its result.

use std::collections::VecDeque;

use bytes::Bytes;
use tokio::time::Instant;

use super::append::Appended;
use super::error::ClientError;
use super::retry::Idempotence;
use crate::wire::request::Outcome;

/// What the caller gets for an append.
pub(super) type AppendResult = Result<Appended, ClientError>;

#[derive(Debug)]
struct Pending<G> {
    /// The encoded append. `None` once it has been sent and can never be resent.
    frame: Option<Bytes>,
    deadline: Instant,
    /// An earlier attempt may have been carried out.
    is_in_doubt: bool,
    _guard: G,
}

impl<G> Pending<G> {
    /// The result of this append if it fails with `error`. The outcome is unknown if an earlier
    /// attempt may have been carried out.
    fn failure(&self, error: ClientError) -> AppendResult {
        Err(if self.is_in_doubt { error.with_outcome(Outcome::Unknown) } else { error })
    }
}

/// The appends in flight, oldest first, and the results that the caller has not taken yet.
#[derive(Debug)]
pub(super) struct Window<G> {
    pending: VecDeque<Pending<G>>,
    /// Number of appends on the lane, from the front of `pending`.
    sent: usize,
    /// The lane has acknowledged an append, so it is connected to a leader.
    has_lane_acknowledged: bool,
    idempotence: Idempotence,
    has_failed: bool,
    results: VecDeque<AppendResult>,
    /// The failures of the appends that follow those on the lane. They are held back until the
    /// appends on the lane have their results (WINDOW-1).
    later_failures: VecDeque<AppendResult>,
}

impl<G> Window<G> {
    pub(super) fn new(idempotence: Idempotence) -> Window<G> {
        Window {
            pending: VecDeque::new(),
            sent: 0,
            has_lane_acknowledged: false,
            idempotence,
            has_failed: false,
            results: VecDeque::new(),
            later_failures: VecDeque::new(),
        }
    }

    fn is_idempotent(&self) -> bool {
        self.idempotence == Idempotence::Idempotent
    }

    /// Adds an append. `guard` is dropped when the append has its result.
    pub(super) fn submit(&mut self, frame: Vec<u8>, deadline: Instant, guard: G) {
        if self.has_failed {
            self.later_failures.push_back(Err(earlier_append_failed()));
            return;
        }
        let frame = Some(Bytes::from(frame));
        self.pending.push_back(Pending { frame, deadline, is_in_doubt: false, _guard: guard });
    }

    /// The next frame to send. It shares its memory with the frame that is kept for a retry.
    pub(super) fn next_frame(&mut self) -> Option<Bytes> {
        // WINDOW-4 and WINDOW-5.
        if self.has_failed || (self.sent > 0 && !self.has_lane_acknowledged) {
            return None;
        }
        let may_be_resent = self.is_idempotent() || !self.has_lane_acknowledged;
        let next = self.pending.get_mut(self.sent)?;
        self.sent += 1;
        let frame = if may_be_resent { next.frame.clone() } else { next.frame.take() };
        Some(frame.expect("an append that is waiting to be sent has its frame"))
    }

    /// Handles the response to the first append on the lane. Returns whether the lane is still
    /// usable.
    #[must_use]
    pub(super) fn handle_response(&mut self, result: AppendResult) -> bool {
        // A response without a request violates the protocol.
        if self.sent == 0 {
            return false;
        }
        match result {
            Ok(appended) => {
                self.has_lane_acknowledged = true;
                self.sent -= 1;
                self.pending.pop_front();
                self.results.push_back(Ok(appended));
                true
            }
            Err(error) => self.handle_refusal(error),
        }
    }

    fn handle_refusal(&mut self, error: ClientError) -> bool {
        let is_alone = self.sent == 1 && !self.has_lane_acknowledged;
        let retry_keeps_order = self.is_idempotent() || is_alone;
        if !self.has_failed && self.idempotence.allows_retry(&error) && retry_keeps_order {
            // `reset_lane` marks all sent appends as in doubt. Undo that for the first append,
            // because its response says whether it may have been stored.
            let was_in_doubt = self.pending[0].is_in_doubt;
            self.reset_lane();
            self.pending[0].is_in_doubt = was_in_doubt || error.outcome() == Outcome::Unknown;
            return false;
        }

        let head = self.pending.pop_front().expect("`sent` > 0, so `pending` is not empty");
        self.sent -= 1;
        self.results.push_back(head.failure(error));
        self.fail_unsent();
        true
    }

    /// Handles an "unknown producer" error for the first append. If that append was never accepted,
    /// the later ones were not either, so all of them can be resent under a new producer on a new
    /// lane. Returns the first frame in that case. Returns `None` if the append may have been
    /// accepted, or the appender has ended.
    pub(super) fn restart_for_new_producer(&mut self) -> Option<&[u8]> {
        if self.has_failed || self.sent == 0 || self.pending[0].is_in_doubt {
            return None;
        }
        self.reset_lane();
        for pending in &mut self.pending {
            pending.is_in_doubt = false;
        }
        self.pending[0].frame.as_deref()
    }

    /// Handles a final refusal of the first append by removing all appends, without results. The
    /// server accepts nothing on a lane after a refusal, so none of them is stored. Returns their
    /// frames. Returns `None` and changes nothing if an earlier attempt may have been stored, or if
    /// the appends cannot be sent again.
    pub(super) fn withdraw_all(&mut self) -> Option<Vec<Vec<u8>>> {
        let is_any_in_doubt = self.pending.iter().any(|pending| pending.is_in_doubt);
        if self.has_failed || self.sent == 0 || is_any_in_doubt || !self.is_idempotent() {
            return None;
        }
        self.reset_lane();
        let frames = self.pending.drain(..).map(|pending| pending.frame.map(Vec::from));
        Some(frames.map(|frame| frame.expect("an idempotent append keeps its frame")).collect())
    }

    /// Handles a broken lane. Appends on it that cannot be resent get an unknown outcome.
    pub(super) fn handle_broken_lane(&mut self, text: &str) {
        let is_lost = self.sent > 0 && (self.has_failed || !self.is_idempotent());
        if is_lost {
            for _ in self.pending.drain(..self.sent) {
                self.results.push_back(Err(ClientError::unknown(text)));
            }
            self.sent = 0;
            self.fail_unsent();
        }
        self.reset_lane();
    }

    /// Fails the first append, which has run out of time. `last_error` is the latest failure to
    /// reach a leader. Without one, or if the append may have been stored, it fails with `timeout`.
    pub(super) fn handle_deadline(
        &mut self,
        last_error: Option<ClientError>,
        timeout: ClientError,
    ) {
        self.reset_lane();
        let is_in_doubt = self.pending.front().is_some_and(|head| head.is_in_doubt);
        let error = match last_error {
            Some(error) if !is_in_doubt => error,
            _ => timeout,
        };
        self.fail_first(error);
    }

    /// Fails the first append with this error, which ends the appender.
    pub(super) fn fail_first(&mut self, error: ClientError) {
        self.reset_lane();
        let Some(head) = self.pending.pop_front() else { return };
        self.results.push_back(head.failure(error));
        self.fail_unsent();
    }

    /// The frame of the first append, if it can be sent again.
    pub(super) fn first_frame(&self) -> Option<&[u8]> {
        self.pending.front()?.frame.as_deref()
    }

    /// The frame of the first append, if an earlier attempt may have been carried out.
    pub(super) fn frame_in_doubt(&self) -> Option<&[u8]> {
        let head = self.pending.front()?;
        if head.is_in_doubt { head.frame.as_deref() } else { None }
    }

    /// Records that no earlier attempt of the first append was stored.
    pub(super) fn clear_first_doubt(&mut self) {
        if let Some(head) = self.pending.front_mut() {
            head.is_in_doubt = false;
        }
    }

    /// Sets a new deadline for the first append, for example because it had to wait for the
    /// acknowledgement of the append before it.
    pub(super) fn renew_deadline(&mut self, deadline: Instant) {
        if let Some(head) = self.pending.front_mut() {
            head.deadline = deadline;
        }
    }

    /// The deadline of the first append.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.pending.front().map(|pending| pending.deadline)
    }

    /// Whether there is nothing to send or to wait for.
    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Whether an append has failed, so that no more are accepted.
    pub(super) fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// The next result for the caller.
    pub(super) fn next_result(&mut self) -> Option<AppendResult> {
        if self.pending.is_empty() {
            self.results.append(&mut self.later_failures);
        }
        self.results.pop_front()
    }

    /// Forgets the lane. The appends that were on it may have been carried out.
    fn reset_lane(&mut self) {
        for pending in self.pending.iter_mut().take(self.sent) {
            pending.is_in_doubt = true;
        }
        self.sent = 0;
        self.has_lane_acknowledged = false;
    }

    /// Ends the appender, and fails all appends that are not on the lane: they follow a failed
    /// append.
    fn fail_unsent(&mut self) {
        self.has_failed = true;
        for pending in self.pending.drain(self.sent..).rev() {
            self.later_failures.push_front(pending.failure(earlier_append_failed()));
        }
    }
}

/// The error for every append after a failed one.
pub(super) fn earlier_append_failed() -> ClientError {
    ClientError::permanent("an earlier append failed, so the appender has stopped")
}

#[cfg(test)]
mod tests;
