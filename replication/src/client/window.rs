//! The unanswered appends of an appender.
//!
//! Decides which of them are on the lane, and what happens to them if one is refused, the lane
//! breaks or time runs out. No I/O and no clock: the task in `appender` drives it.
//!
//! Invariants
//!  A1. Every accepted append gets exactly one answer, in order.
//!      test `every_append_is_answered_once`
//!  A2. Without a sequence number, an append is retried only if it was refused while alone on its
//!      lane. So nothing is stored twice or after a gap.
//!      tests `only_the_first_moves`, `a_break_ends_it_without_a_sequence`
//!  A3. With sequence numbers, all unanswered appends are sent again, in order.
//!      test `a_sequence_is_sent_again`
//!  A4. After a failed append, no more are sent.
//!      test `nothing_is_sent_behind_a_failure`
//!  A5. Until a lane has acknowledged something, only one append is on it: the node may not lead.
//!      test `only_the_first_moves`
//!  A6. An append sent under another producer was never accepted under the first. test
//!      `nothing_in_doubt_changes_its_name`
//!
//! Bounds: the appender's semaphore, whose permits (`G`) are held until the answer.

use std::collections::VecDeque;

use tokio::time::Instant;

use super::append::Appended;
use super::error::ClientError;
use super::retry::may_repeat;
use crate::wire::request::Outcome;

/// What a caller gets.
pub(super) type Answer = Result<Appended, ClientError>;

#[derive(Debug)]
struct Pending<G> {
    /// `None` after the last attempt.
    frame: Option<Vec<u8>>,
    deadline: Instant,
    /// An earlier attempt may have been carried out.
    is_in_doubt: bool,
    _guard: G,
}

/// See the module documentation.
#[derive(Debug)]
pub(super) struct Window<G> {
    pending: VecDeque<Pending<G>>,
    /// Number of appends on the lane, from the front.
    sent: usize,
    /// The lane has acknowledged an append.
    is_proven: bool,
    /// Appends have sequence numbers.
    resends: bool,
    is_over: bool,
    answers: VecDeque<Answer>,
}

impl<G> Window<G> {
    pub(super) fn new(resends: bool) -> Window<G> {
        let pending = VecDeque::new();
        let answers = VecDeque::new();
        Window { pending, sent: 0, is_proven: false, resends, is_over: false, answers }
    }

    /// Adds an append. `guard` is dropped with its answer.
    pub(super) fn submit(&mut self, frame: Vec<u8>, deadline: Instant, guard: G) {
        if self.is_over {
            self.answers.push_back(Err(behind_a_failure()));
            return;
        }
        let frame = Some(frame);
        self.pending.push_back(Pending { frame, deadline, is_in_doubt: false, _guard: guard });
    }

    /// The next frame to send.
    pub(super) fn next_frame(&mut self) -> Option<Vec<u8>> {
        if self.is_over || (self.sent > 0 && !self.is_proven) {
            return None;
        }
        let next = self.pending.get_mut(self.sent)?;
        self.sent += 1;
        let frame =
            if self.resends || !self.is_proven { next.frame.clone() } else { next.frame.take() };
        Some(frame.expect("what was sent for the last time is on the lane"))
    }

    /// Takes the answer to the first append on the lane. Returns false if the lane is of no more
    /// use.
    #[must_use]
    pub(super) fn answered(&mut self, answer: Answer) -> bool {
        if self.sent == 0 {
            return false;
        }
        match answer {
            Ok(appended) => {
                self.is_proven = true;
                self.sent -= 1;
                self.pending.pop_front();
                self.answers.push_back(Ok(appended));
                true
            }
            Err(error) => self.refused(error),
        }
    }

    fn refused(&mut self, error: ClientError) -> bool {
        let is_alone = self.sent == 1 && !self.is_proven;
        if !self.is_over && may_repeat(&error, self.resends) && (self.resends || is_alone) {
            let was_in_doubt = self.pending[0].is_in_doubt;
            self.lose_lane();
            self.pending[0].is_in_doubt = was_in_doubt || error.outcome() == Outcome::Unknown;
            return false;
        }
        let head = self.pending.pop_front().expect("it was sent");
        self.sent -= 1;
        self.answers.push_back(Err(settle(error, head.is_in_doubt)));
        self.end();
        true
    }

    /// Called if the producer of the first append on the lane is unknown. If that append was never
    /// accepted, the following ones were not either, and all can be sent under another producer on
    /// a new lane. Then returns the first frame; `None` if the append may have been accepted, or
    /// the appender has ended.
    pub(super) fn begin_anew(&mut self) -> Option<&[u8]> {
        if self.is_over || self.sent == 0 || self.pending[0].is_in_doubt {
            return None;
        }
        self.lose_lane();
        for pending in &mut self.pending {
            pending.is_in_doubt = false;
        }
        self.pending[0].frame.as_deref()
    }

    /// The lane has broken.
    pub(super) fn broken(&mut self, text: &str) {
        let is_lost = self.sent > 0 && (self.is_over || !self.resends);
        if is_lost {
            for _ in self.pending.drain(..self.sent) {
                self.answers.push_back(Err(ClientError::unknown(text)));
            }
            self.sent = 0;
            self.end();
        }
        self.lose_lane();
    }

    /// The deadline of the first append has passed. `last`: why there is no lane.
    pub(super) fn expired(&mut self, last: Option<ClientError>) {
        self.lose_lane();
        let is_in_doubt = self.pending.front().is_some_and(|head| head.is_in_doubt);
        let late = || ClientError::late("it was not acknowledged before its deadline");
        self.give_up(last.filter(|_| !is_in_doubt).unwrap_or_else(late));
    }

    /// The first append fails with this error.
    pub(super) fn give_up(&mut self, error: ClientError) {
        self.lose_lane();
        let Some(head) = self.pending.pop_front() else { return };
        self.answers.push_back(Err(settle(error, head.is_in_doubt)));
        self.end();
    }

    /// The frame of the first append, if an earlier attempt may have been carried out.
    pub(super) fn in_doubt(&self) -> Option<&[u8]> {
        self.pending.front().filter(|head| head.is_in_doubt)?.frame.as_deref()
    }

    /// Restarts the deadline of the next append after an acknowledgement, because it had to wait
    /// for that.
    pub(super) fn renew(&mut self, deadline: Instant) {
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
    pub(super) fn is_over(&self) -> bool {
        self.is_over
    }

    /// The next answer for the caller.
    pub(super) fn answer(&mut self) -> Option<Answer> {
        self.answers.pop_front()
    }

    fn lose_lane(&mut self) {
        for pending in self.pending.iter_mut().take(self.sent) {
            pending.is_in_doubt = true;
        }
        self.sent = 0;
        self.is_proven = false;
    }

    /// Answers all appends that are not on the lane: they follow a failed one.
    fn end(&mut self) {
        self.is_over = true;
        for pending in self.pending.drain(self.sent..) {
            let error = settle(behind_a_failure(), pending.is_in_doubt);
            self.answers.push_back(Err(error));
        }
    }
}

/// The error for the caller, if an earlier attempt may have been carried out.
pub(super) fn settle(error: ClientError, is_in_doubt: bool) -> ClientError {
    if is_in_doubt { error.with_outcome(Outcome::Unknown) } else { error }
}

/// The error for every append after a failed one.
pub(super) fn behind_a_failure() -> ClientError {
    ClientError::over("an append in front of this one failed, which ended the appender")
}

#[cfg(test)]
mod tests;
