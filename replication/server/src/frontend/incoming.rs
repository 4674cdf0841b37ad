//! Reserves the memory of a request while its bytes arrive, and detects a sender that has stalled.
//!
//! Invariants
//!  INCOMING-1. Incomplete requests do not deadlock. Those that will need more memory hold only a
//!      share of the budget. If that share is used up, a request reserves all its rest in one step.
//!      Test: `requests_that_exceed_the_budget_together_all_arrive`.
//!  INCOMING-2. A stalled sender keeps its memory only while no other client needs it. Test:
//!      `a_slow_sender_is_dropped_only_when_others_wait`.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout_at};

use super::memory::{MemoryBudget, MemoryExhausted, Reservation};

/// The time between two checks of a sender. It has stalled if it sends less than [`PROGRESS_BYTES`]
/// during [`IDLE_CHECKS_MAX`] checks. Checks are counted instead of time, so that a delay in the
/// server is not blamed on the sender.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const IDLE_CHECKS_MAX: u32 = 8;
const PROGRESS_BYTES: usize = 64 << 10;

/// The memory of a request that has not arrived completely.
///
/// Call [`grow_to`](Self::grow_to) before the buffer grows, and wait for the sender with
/// [`receive`](Self::receive). A sender then gets no memory for merely declaring a length.
#[derive(Debug)]
pub struct IncomingRequest<'a> {
    budget: &'a MemoryBudget,
    /// A larger budget, in which the caller reserves the same bytes.
    outer_budget: Option<&'a MemoryBudget>,
    is_length_known: bool,
    /// The permit for a request of unknown length to reserve its whole limit in advance.
    advance: Option<OwnedSemaphorePermit>,
    reservation: Reservation,
    /// The bytes of `reservation`, counted again in the share of the budget for requests that will
    /// need more (INCOMING-1). Empty once the request has all the memory that it can need.
    partial_share: Reservation,
    /// How much had arrived when the sender last made progress.
    progress_bytes: usize,
    idle_checks: u32,
    next_check: Option<Instant>,
}

impl<'a> IncomingRequest<'a> {
    /// A request that holds nothing of `budget` yet.
    #[must_use]
    pub fn new(budget: &'a MemoryBudget) -> IncomingRequest<'a> {
        IncomingRequest {
            budget,
            outer_budget: None,
            is_length_known: true,
            advance: None,
            reservation: Reservation::default(),
            partial_share: Reservation::default(),
            progress_bytes: 0,
            idle_checks: 0,
            next_check: None,
        }
    }

    /// A request that is probably far shorter than its limit. Only two of them at a time reserve
    /// that limit in advance, so that they leave memory for other requests.
    #[must_use]
    pub fn of_unknown_length(budget: &'a MemoryBudget) -> IncomingRequest<'a> {
        IncomingRequest { is_length_known: false, ..IncomingRequest::new(budget) }
    }

    /// Also gives up on a stalled sender if clients wait for `outer_budget`, in which the caller
    /// reserves the same bytes.
    #[must_use]
    pub fn within(self, outer_budget: &'a MemoryBudget) -> IncomingRequest<'a> {
        IncomingRequest { outer_budget: Some(outer_budget), ..self }
    }

    /// Raises the reservation to at least `bytes`. `bytes_max` is the length of the whole request,
    /// or its limit if the length is unknown. Keep it below half of the budget.
    ///
    /// # Errors
    /// The memory did not become free within 10 s.
    pub async fn grow_to(&mut self, bytes: usize, bytes_max: usize) -> Result<(), MemoryExhausted> {
        let budget = self.budget;
        let reserved_bytes = self.reservation.bytes();
        if bytes <= reserved_bytes {
            return Ok(());
        }
        let step_bytes = bytes - reserved_bytes;
        let rest_bytes = bytes_max.max(bytes) - reserved_bytes;
        let needs_advance = !self.is_length_known && step_bytes < rest_bytes;
        let reserve_rest = async {
            let advance = if needs_advance { Some(budget.take_advance().await?) } else { None };
            budget.reserve_counted(rest_bytes).await.map(|rest| (rest, advance))
        };

        // Prefer to reserve only this step, within the share for incomplete requests. If that share
        // is used up, reserve all the rest at once, so that the request never waits again.
        tokio::select! {
            biased;
            share = budget.take_partial_share(step_bytes), if step_bytes < rest_bytes => {
                self.partial_share.merge(share);
                self.reservation.merge(budget.reserve_counted(step_bytes).await?);
            }
            reserved = reserve_rest => {
                let (rest, advance) = reserved?;
                self.reservation.merge(rest);
                self.advance = advance;
                self.partial_share = Reservation::default();
            }
        }
        Ok(())
    }

    /// Waits for `input`, which yields the next bytes after the first `received_bytes`.
    ///
    /// Returns `None` if the request holds memory that other clients wait for, and less than 64 KiB
    /// have arrived in 2 s. Drop the request then.
    pub async fn receive<T>(
        &mut self,
        received_bytes: usize,
        input: impl Future<Output = T>,
    ) -> Option<T> {
        let mut input = pin!(input);
        if self.reservation.bytes() <= MemoryBudget::UNCOUNTED_BYTES_MAX {
            return Some(input.await);
        }
        if received_bytes >= self.progress_bytes + PROGRESS_BYTES {
            self.progress_bytes = received_bytes;
            self.idle_checks = 0;
        }
        loop {
            let check = *self.next_check.get_or_insert_with(|| Instant::now() + CHECK_INTERVAL);
            if let Ok(received) = timeout_at(check, &mut input).await {
                return Some(received);
            }
            self.next_check = None;
            self.idle_checks = self.idle_checks.saturating_add(1);
            let is_needed = self.budget.is_exhausted()
                || self.outer_budget.is_some_and(MemoryBudget::is_exhausted);
            if self.idle_checks >= IDLE_CHECKS_MAX && is_needed {
                return None;
            }
        }
    }

    /// The memory of the complete request.
    pub fn into_reservation(self) -> Reservation {
        self.reservation
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const MIB: usize = 1 << 20;

    /// Receives 1 MiB, of which `step_bytes` arrive every 100 ms. `None` if the sender is dropped.
    async fn receive_in_steps(budget: &MemoryBudget, step_bytes: usize) -> Option<()> {
        let mut request = IncomingRequest::new(budget);
        for received_bytes in (0..MIB).step_by(step_bytes) {
            request.grow_to(received_bytes + step_bytes, MIB).await.unwrap();
            request.receive(received_bytes, sleep(Duration::from_millis(100))).await?;
        }
        Some(())
    }

    /// INCOMING-1.
    #[tokio::test(start_paused = true)]
    async fn requests_that_exceed_the_budget_together_all_arrive() {
        let budget = MemoryBudget::new(2 * MIB);
        let results = join_all((0..12).map(|_| receive_in_steps(&budget, MIB / 4))).await;
        assert_eq!(results, [Some(()); 12]);
    }

    /// INCOMING-2.
    #[tokio::test(start_paused = true)]
    async fn a_slow_sender_is_dropped_only_when_others_wait() {
        let budget = MemoryBudget::new(2 * MIB);
        assert_eq!(receive_in_steps(&budget, 1024).await, Some(()));

        for (step_bytes, is_kept) in [(16, false), (32 << 10, true)] {
            let mut request = IncomingRequest::new(&budget);
            request.grow_to(MIB, MIB).await.unwrap();
            let sender = async move {
                for step in 0..32 {
                    request.receive(step * step_bytes, sleep(Duration::from_millis(190))).await?;
                }
                Some(())
            };
            let (sent, other) = tokio::join!(sender, budget.reserve(2 * MIB));
            assert_eq!((sent.is_some(), other.is_ok()), (is_kept, true));
        }
    }
}
