//! Undoes a truncation: appends the records of its fork to the log again.

use std::io;

use crate::format::batch;
use crate::format::version::Fault;
use crate::segment::fork::{ForkError, ForkReader};
use crate::{IoFailure, Log, Lsn};

impl ForkReader {
    /// Appends the records of the fork to the log that they were removed from. The log must end
    /// where the fork begins, or where an earlier call has stopped. The records keep their original
    /// LSNs, streams, producers and timestamps. For that, a replica needs [`Replica::rewind_time`]
    /// before it starts to lead.
    ///
    /// [`Replica::rewind_time`]: crate::replica::Replica::rewind_time
    ///
    /// # Errors
    /// See [`ForkError`]. After an error, some of the records may already have been appended.
    /// The handle of [`StreamLog::log`](crate::streams::StreamLog::log) is refused: use
    /// [`Log::open`].
    pub fn append_to(&mut self, log: &Log) -> Result<(), ForkError> {
        log.check_may_append_fork().map_err(|error| {
            IoFailure::new("re-append", "the records of a fork", io::Error::other(error))
        })?;
        self.check_not_compacted()?;
        let start_lsn = log.end_lsn();
        while let Some((header, bytes)) = self.next_batch()? {
            if header.is_compacted() {
                // `check_not_compacted` missed this batch, because it stopped at one that it could
                // not read.
                return Err(compacted_error(header.base_lsn));
            }
            if header.kind != batch::Kind::Records {
                // Batches that only mark the start of an epoch are skipped, because the log has its
                // own epoch now.
                continue;
            }
            if header.base_lsn > log.end_lsn() {
                // Records before this batch are missing, so appending it would leave a gap.
                return Err(self.last_batch_error(header.length, Fault::Misplaced));
            }
            let shared = log.shared();
            let is_first_missing = (header.base_lsn..header.end_lsn()).contains(&start_lsn);
            // No batch may be older than its predecessor. So before the first record is appended
            // with its original time, remove the newer epoch starts at the end of the log.
            if !shared.config.is_replica && is_first_missing {
                shared.rewind_time(header.time_ms).map_err(|error| {
                    IoFailure::new("re-append", "the records of a fork", io::Error::other(error))
                })?;
            }
            shared.reappend_batch(&header, &bytes, header.end_lsn())?;
        }
        Ok(())
    }

    /// Checks that [`ForkReader::append_to`] will not stop at a compacted batch. Reads the rest of
    /// the fork, and keeps the position.
    ///
    /// # Errors
    /// The fork has a compacted batch, or cannot be read. Damage is left to the next read.
    pub fn check_not_compacted(&mut self) -> Result<(), ForkError> {
        self.find_compacted_lsn()?.map_or(Ok(()), |lsn| Err(compacted_error(lsn)))
    }
}

fn compacted_error(lsn: Lsn) -> ForkError {
    let error = io::Error::other(format!(
        "the records from LSN {lsn} on were compacted, and their streams cannot be rebuilt. The \
         fork can only be read"
    ));
    IoFailure::new("re-append", "the records of a fork", error).into()
}
