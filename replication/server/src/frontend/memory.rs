//! Limits the memory that the requests or responses of all connections hold together.
//!
//! A reader has a backlog if it is far behind the end of its stream. A share is a second, lower
//! limit within a budget, for one kind of reservation.
//!
//! Invariants
//!  BUDGET-1. The reservations of a budget never add up to more than its capacity.
//!      Test: `a_full_budget_refuses_after_a_wait`.
//!  BUDGET-2. Reserved bytes return to the budget when their last clone is dropped.
//!      Test: `bytes_hold_their_reservation`.
//!  BUDGET-3. Readers with a backlog leave a quarter of a budget to all others, who never queue
//!      behind them. Test: `backlogs_leave_memory_to_live_readers`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use thiserror::Error;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

const DEFAULT_CAPACITY_BYTES: usize = 128 << 20;
/// The limit for the total memory of the requests that are still arriving, and will need more.
const PARTIAL_BYTES_MAX: usize = 24 << 20;
/// How many requests of unknown length may reserve their whole limit in advance.
const ADVANCES_MAX: usize = 2;
/// How long a reservation waits for free memory.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// A limit on the bytes that many connections hold at once. Clones share the limit.
///
/// The budget only counts: it allocates nothing. Reserve before you allocate, and keep the
/// [`Reservation`] for as long as the memory is allocated. The default capacity is 128 MiB.
#[derive(Clone, Debug)]
pub struct MemoryBudget {
    /// Holds one permit for each free byte.
    free: Arc<Semaphore>,
    /// The free bytes in the share of requests that have only a part of their memory (INCOMING-1).
    partial_share: Arc<Semaphore>,
    /// One permit for each request of unknown length that reserves its whole limit in advance.
    advances: Arc<Semaphore>,
    /// The free bytes in the share of readers with a backlog (BUDGET-3).
    backlog_share: Arc<Semaphore>,
    /// Whether the reservations of this clone need that share too.
    is_for_backlogs: bool,
    capacity_bytes: usize,
}

fn backlog_share_bytes(capacity_bytes: usize) -> usize {
    capacity_bytes / 4 * 3
}

fn permits_for(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

impl MemoryBudget {
    /// Reservations of up to this size are not counted and never wait, so small requests still
    /// succeed while large ones have exhausted the budget. A front end bounds their total by
    /// limiting its connections.
    pub const UNCOUNTED_BYTES_MAX: usize = 8 << 10;

    /// A budget with this capacity. A single reservation above the capacity always fails, so choose
    /// more than the longest request and the longest record.
    #[must_use]
    pub fn new(capacity_bytes: usize) -> MemoryBudget {
        let capacity_bytes = capacity_bytes.min(Semaphore::MAX_PERMITS);
        MemoryBudget {
            free: Arc::new(Semaphore::new(capacity_bytes)),
            partial_share: Arc::new(Semaphore::new(PARTIAL_BYTES_MAX.min(capacity_bytes / 2))),
            advances: Arc::new(Semaphore::new(ADVANCES_MAX)),
            backlog_share: Arc::new(Semaphore::new(backlog_share_bytes(capacity_bytes))),
            is_for_backlogs: false,
            capacity_bytes,
        }
    }

    /// A clone of this budget. With `has_backlog`, its reservations also count against the share of
    /// backlogs (BUDGET-3): use that for a reader that is far behind, or slow.
    #[must_use]
    pub fn for_reader(&self, has_backlog: bool) -> MemoryBudget {
        MemoryBudget { is_for_backlogs: has_backlog, ..self.clone() }
    }

    /// How much of the share of backlogs a reservation of this size needs.
    fn share_bytes_for(&self, bytes: usize) -> usize {
        if self.is_for_backlogs { bytes.min(backlog_share_bytes(self.capacity_bytes)) } else { 0 }
    }

    /// Reserves `bytes`. If they are not free, waits in a first-in, first-out queue.
    ///
    /// # Errors
    /// The memory did not become free within 10 s.
    pub async fn reserve(&self, bytes: usize) -> Result<Reservation, MemoryExhausted> {
        if bytes <= Self::UNCOUNTED_BYTES_MAX {
            return Ok(Reservation::default());
        }
        self.reserve_counted(bytes).await
    }

    /// Like [`reserve`](Self::reserve), but also counts a small reservation. Use it if one
    /// connection can hold many of them.
    ///
    /// # Errors
    /// The memory did not become free within 10 s.
    pub async fn reserve_counted(&self, bytes: usize) -> Result<Reservation, MemoryExhausted> {
        let reserve = async {
            let share = take(&self.backlog_share, self.share_bytes_for(bytes)).await;
            Reservation { total: take(&self.free, bytes).await, share }
        };
        let exhausted = MemoryExhausted { capacity_bytes: self.capacity_bytes };
        timeout(WAIT_MAX, reserve).await.map_err(|_| exhausted)
    }

    /// Raises `reservation` to `bytes`, or to the whole budget if that is less. Returns false if
    /// the memory is not free at once.
    ///
    /// This is for a response whose size is known only when its records have been read. After a
    /// failure, drop the records, call [`reserve_anew`](Self::reserve_anew), and read them again.
    ///
    /// # Panics
    /// If the reservation is from another budget.
    #[must_use]
    pub fn try_grow(&self, reservation: &mut Reservation, bytes: usize) -> bool {
        let bytes = bytes.min(self.capacity_bytes);
        if bytes <= reservation.bytes().max(Self::UNCOUNTED_BYTES_MAX) {
            return true;
        }
        let share_bytes = self.share_bytes_for(bytes).saturating_sub(reservation.share.bytes());
        let Some(share) = try_take(&self.backlog_share, share_bytes) else { return false };
        let Some(total) = try_take(&self.free, bytes - reservation.bytes()) else { return false };
        reservation.merge(Reservation { total, share });
        true
    }

    /// Releases `previous`, and then waits for `bytes`, or for the whole budget if that is less.
    /// Clients that kept their memory while they waited for more could deadlock.
    ///
    /// # Errors
    /// The memory did not become free within 10 s.
    pub async fn reserve_anew(
        &self,
        previous: Reservation,
        bytes: usize,
    ) -> Result<Reservation, MemoryExhausted> {
        drop(previous);
        self.reserve(bytes.min(self.capacity_bytes)).await
    }

    /// Waits for `bytes` of the share of requests that have only a part of their memory.
    pub(super) async fn take_partial_share(&self, bytes: usize) -> Reservation {
        Reservation { total: take(&self.partial_share, bytes).await, share: Permits::default() }
    }

    /// Waits until a request of unknown length may reserve its whole limit.
    pub(super) async fn take_advance(&self) -> Result<OwnedSemaphorePermit, MemoryExhausted> {
        match timeout(WAIT_MAX, Arc::clone(&self.advances).acquire_owned()).await {
            Ok(Ok(permit)) => Ok(permit),
            _ => Err(MemoryExhausted { capacity_bytes: self.capacity_bytes }),
        }
    }

    /// Whether no byte is free, or none for a request of unknown length. That holds whenever a
    /// client waits, because a semaphore sets all free permits aside for its first waiter.
    pub(super) fn is_exhausted(&self) -> bool {
        let is_empty = |semaphore: &Semaphore| semaphore.available_permits() == 0;
        is_empty(&self.free) || (is_empty(&self.partial_share) && is_empty(&self.advances))
    }

    /// Counts a finished buffer against the budget until the returned bytes are dropped.
    ///
    /// # Errors
    /// The memory did not become free within 10 s.
    pub async fn charge(&self, buffer: Vec<u8>) -> Result<Bytes, MemoryExhausted> {
        let reservation = self.reserve(buffer.len()).await?;
        Ok(reservation.attach_to(buffer))
    }

    /// Whether more than half of the capacity is reserved. Readers then use smaller buffers.
    #[must_use]
    pub fn is_scarce(&self) -> bool {
        self.free.available_permits() < self.capacity_bytes / 2
    }

    /// Whether readers with a backlog are about to use up their share.
    #[must_use]
    pub fn is_very_scarce(&self) -> bool {
        self.free.available_permits() < self.capacity_bytes / 8 * 3
    }
}

impl Default for MemoryBudget {
    fn default() -> MemoryBudget {
        MemoryBudget::new(DEFAULT_CAPACITY_BYTES)
    }
}

/// A part of a [`MemoryBudget`], which returns to the budget on drop. The default is empty.
#[derive(Debug, Default)]
#[must_use = "dropping a reservation releases its memory"]
pub struct Reservation {
    total: Permits,
    /// The same bytes in the share of backlogs, if they belong there.
    share: Permits,
}

/// Bytes of one semaphore.
#[derive(Debug, Default)]
struct Permits(Option<OwnedSemaphorePermit>);

async fn take(semaphore: &Arc<Semaphore>, bytes: usize) -> Permits {
    if bytes == 0 {
        return Permits::default();
    }
    // Acquiring cannot fail, because the semaphore is never closed.
    Permits(Arc::clone(semaphore).acquire_many_owned(permits_for(bytes)).await.ok())
}

fn try_take(semaphore: &Arc<Semaphore>, bytes: usize) -> Option<Permits> {
    if bytes == 0 {
        return Some(Permits::default());
    }
    let permit = Arc::clone(semaphore).try_acquire_many_owned(permits_for(bytes)).ok()?;
    Some(Permits(Some(permit)))
}

impl Permits {
    fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }

    fn shrink_to(&mut self, bytes: usize) {
        if let Some(permit) = &mut self.0 {
            drop(permit.split(permit.num_permits().saturating_sub(bytes)));
        }
    }

    fn merge(&mut self, other: Permits) {
        let Some(added) = other.0 else { return };
        match &mut self.0 {
            Some(permit) => permit.merge(added),
            None => self.0 = Some(added),
        }
    }
}

impl Reservation {
    /// Turns `buffer` into bytes that keep this reservation until their last clone is dropped,
    /// typically when they have been written to a socket.
    #[must_use]
    pub fn attach_to(self, buffer: Vec<u8>) -> Bytes {
        Bytes::from_owner(ReservedBuffer { buffer, _reservation: self })
    }

    /// The reserved bytes that count against the budget.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.total.bytes()
    }

    /// Returns all but `bytes` to the budget.
    pub fn shrink_to(&mut self, bytes: usize) {
        self.total.shrink_to(bytes);
        self.share.shrink_to(bytes);
    }

    /// Adds `other` to this reservation.
    ///
    /// # Panics
    /// If the two reservations are from different budgets.
    pub fn merge(&mut self, other: Reservation) {
        self.total.merge(other.total);
        self.share.merge(other.share);
    }
}

struct ReservedBuffer {
    buffer: Vec<u8>,
    _reservation: Reservation,
}

impl AsRef<[u8]> for ReservedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.buffer
    }
}

/// Other clients have exhausted a [`MemoryBudget`]. The client may retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("large requests or responses in flight have used up their memory limit of {} MiB: try \
         again", .capacity_bytes >> 20)]
#[non_exhaustive]
pub struct MemoryExhausted {
    /// The capacity of the budget.
    pub capacity_bytes: usize,
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    const MIB: usize = 1 << 20;

    /// BUDGET-1.
    #[tokio::test(start_paused = true)]
    async fn a_full_budget_refuses_after_a_wait() {
        let budget = MemoryBudget::new(2 * MIB);
        let mut reservation = budget.reserve(MIB).await.unwrap();
        assert!(!budget.is_scarce());
        reservation.merge(budget.clone().reserve(MIB).await.unwrap());
        assert!(budget.is_scarce());

        let started = Instant::now();
        drop(budget.reserve(MemoryBudget::UNCOUNTED_BYTES_MAX).await.unwrap());
        let error = budget.reserve(MemoryBudget::UNCOUNTED_BYTES_MAX + 1).await.unwrap_err();
        assert_eq!(started.elapsed(), WAIT_MAX);
        assert_eq!(
            error.to_string(),
            "large requests or responses in flight have used up their memory limit of 2 MiB: try \
             again"
        );

        drop(reservation);
        drop(budget.reserve(2 * MIB).await.unwrap());
    }

    /// BUDGET-3.
    #[tokio::test(start_paused = true)]
    async fn backlogs_leave_memory_to_live_readers() {
        let budget = MemoryBudget::new(4 * MIB);
        let backlogs = budget.for_reader(true);
        let mut slow = backlogs.reserve(3 * MIB).await.unwrap();
        assert!(!backlogs.try_grow(&mut Reservation::default(), MIB));
        let started = Instant::now();
        let live = async {
            drop(budget.reserve(MIB).await.unwrap());
            started.elapsed()
        };
        let (waiting, live_wait) = tokio::join!(biased; backlogs.reserve(MIB), live);
        assert!(waiting.is_err() && live_wait.is_zero());

        slow.shrink_to(2 * MIB);
        drop(backlogs.reserve(MIB).await.unwrap());
        assert!(backlogs.try_grow(&mut slow, 4 * MIB), "a long record may exceed the share");
    }

    /// BUDGET-2.
    #[tokio::test]
    async fn bytes_hold_their_reservation() {
        let budget = MemoryBudget::new(MIB);
        let bytes = budget.charge(vec![0; MIB]).await.unwrap();
        let last_part = bytes.slice(MIB - 1..);
        drop(bytes);
        assert!(budget.is_scarce());
        drop(last_part);
        assert!(!budget.is_scarce());
    }
}
