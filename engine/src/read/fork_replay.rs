//! Undoes a truncation: appends the records of its fork to the log again.

use crate::Log;
use crate::format::batch;
use crate::format::version::Fault;
use crate::segment::fork::{ForkError, ForkReader};

impl ForkReader {
    /// Appends the records to the log that they were removed from, if it ends where they began.
    /// They get their LSNs, streams, producers and times again.
    ///
    /// # Errors
    /// See [`ForkError`]. The log may have some of the records then.
    pub fn append_to(&mut self, log: &Log) -> Result<(), ForkError> {
        while let Some((header, bytes)) = self.next_batch()? {
            if header.kind != batch::Kind::Records {
                // The epoch starts of the fork are skipped, because the log has its own epoch now.
                continue;
            }
            if header.base_lsn > log.end_lsn() {
                // Records before these were lost.
                return Err(self.refuse(header.length, Fault::Misplaced));
            }
            log.shared().append_again(&header, &bytes, header.end_lsn())?;
        }
        Ok(())
    }
}
