//! Tells a front end the serials of a log's epochs, for clients whose positions can carry only a
//! rising number of 31 bits, and no mark.
//!
//! A position with a serial says that its reader has seen only records from before the next
//! serial. Serials are revealed from format level 10 on, at which all nodes know them.
//!
//! Invariant SERIALS-1. Only a serial from a leader's history is revealed. The newest epoch of a
//! replica may be one that a failover removes, which would invalidate the positions with it.

use std::sync::Arc;

use cairnlog_client::client::error::ClientError;
use cairnlog_engine::Lsn;
use cairnlog_engine::streams::StreamInfo;
use cairnlog_protocol::history::History;

use super::NodeStreams;

/// The serials of one log.
#[derive(Clone, Debug)]
pub struct Serials {
    history: Arc<History>,
    newest: u32,
}

impl Serials {
    /// `None` below format level 10.
    fn of(history: Arc<History>) -> Option<Serials> {
        let newest = history.newest_serial().filter(|_| history.has_level_10())?;
        Some(Serials { history, newest })
    }

    /// The serial of the newest epoch.
    #[must_use]
    pub fn newest(&self) -> u32 {
        self.newest
    }

    /// Whether the log has lost all epochs with this serial.
    #[must_use]
    pub fn has_lost(&self, serial: u32) -> bool {
        self.history.end_of_serial(serial).is_none()
    }
}

impl NodeStreams {
    /// The serials of a log, up to an epoch that ends at or after `next_lsn`. `None` below format
    /// level 10. This asks the leader once for each serial, and always for [`Lsn::MAX`].
    ///
    /// # Errors
    /// No leader was found before the deadline.
    pub async fn serials(&self, log: u32, next_lsn: Lsn) -> Result<Option<Serials>, ClientError> {
        let log = self.log(log)?;
        if log.positions_of_replica(Lsn::NONE).is_some_and(|replica| !replica.has_marks) {
            return Ok(None);
        }
        let of_replica = log.positions_of_replica(next_lsn);
        let is_current = |serials: &Serials| match &of_replica {
            Some(replica) => replica.history.newest_serial() == Some(serials.newest),
            None => serials.history.commit_lsn() >= next_lsn,
        };
        if let Some(serials) = log.remembered_history().and_then(Serials::of).filter(is_current) {
            return Ok(Some(serials));
        }
        Ok(Serials::of(Box::pin(log.history_of_leader()).await?))
    }

    /// The newest serial that a leader has reported for a log, without a request.
    #[must_use]
    pub fn last_known_serial(&self, log: u32) -> Option<u32> {
        Some(Serials::of(self.log(log).ok()?.remembered_history()?)?.newest)
    }

    /// The offset up to which a position with this serial is valid in the stream of `info`. A
    /// reader beyond it has seen lost records, and misses no new one if it resumes there.
    ///
    /// # Errors
    /// No leader was found before the deadline, or the stream's index cannot be read.
    pub async fn end_offset_of_serial(
        &self,
        info: &StreamInfo,
        serials: &Serials,
        serial: u32,
    ) -> Result<u64, ClientError> {
        // Nothing shows where a lost epoch has branched off.
        let Some(end_lsn) = serials.history.end_of_serial(serial) else {
            return Ok(info.sequences.start);
        };
        if info.last_lsn.max(info.id) < end_lsn {
            return Ok(info.sequences.end);
        }
        Box::pin(self.log(info.log)?.resume_offset(info, end_lsn)).await
    }
}
