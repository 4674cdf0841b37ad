//! The handle for records that were submitted and may not be durable yet.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use super::shared::LogShared;
use crate::sync::Arc;
use crate::wal::commit::Commit;
use crate::{AppendError, Lsn, LsnRange};

/// A handle to records that are being written. It resolves when they are durable or have failed.
///
/// Wait with [`Ticket::wait`], or `.await` it in any runtime. The records are written even if the
/// ticket is dropped, except while the application defers writes (see
/// [`Replica::defer_writes`](crate::replica::Replica::defer_writes)).
#[derive(Debug)]
#[must_use = "the records are durable only when the ticket says so"]
pub struct Ticket {
    shared: Arc<LogShared>,
    pub(crate) commit: Arc<Commit>,
    lsns: LsnRange,
}

impl Ticket {
    /// The ticket for `record_count` records. `submitted` is what [`LogShared::submit`] returns:
    /// the LSN of the first record, and the commit of their batch.
    pub(crate) fn new(
        shared: &Arc<LogShared>,
        submitted: (Lsn, Arc<Commit>),
        record_count: usize,
    ) -> Ticket {
        let (first_lsn, commit) = submitted;
        let lsns = first_lsn..first_lsn.plus(record_count as u64);
        Ticket { shared: Arc::clone(shared), commit, lsns }
    }

    /// The LSNs of the records if they become durable.
    #[must_use]
    pub fn lsns_if_durable(&self) -> LsnRange {
        self.lsns.clone()
    }

    /// The time that the log stores with the records, in milliseconds since 1970.
    ///
    /// Returns `None` while their batch still accepts other records. The time is always known once
    /// the records are durable. On a replica, the tickets for starting an epoch and for batches
    /// received from the leader always return `None`.
    #[must_use]
    pub fn time_ms(&self) -> Option<u64> {
        self.commit.time_ms()
    }

    /// Waits until the records are durable, and returns the LSN of the first one.
    ///
    /// # Errors
    /// As for [`Log::append`](crate::Log::append).
    pub fn wait(self) -> Result<Lsn, AppendError> {
        self.shared.wait(&self.commit)?;
        Ok(self.lsns.start)
    }
}

impl Future for Ticket {
    type Output = Result<Lsn, AppendError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.shared.health.check_process().map_err(AppendError::Poisoned)?;
        if !self.shared.has_threads {
            // In a log without threads, the polling thread writes.
            return Poll::Ready(self.shared.wait(&self.commit).map(|()| self.lsns.start));
        }
        self.commit.poll(context).map_ok(|()| self.lsns.start)
    }
}
