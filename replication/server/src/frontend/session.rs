//! [`ReadSession`]: a streaming read that ends at a limit, and has heartbeats while it is idle.

use std::sync::Arc;
use std::time::Duration;

use cairnlog_engine::streams::StreamInfo;
use tokio::time::Instant;

use super::{Chunk, ChunkError, ChunkReader, ChunkRequest, Cutoff, Encoder, Permissions};

/// When a [`ReadSession`] is complete. By default it follows its stream until the stream is closed.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct SessionLimits {
    /// The maximum number of records.
    pub records: Option<u64>,
    /// The maximum total size of the records, as measured by [`Encoder::metered_bytes`].
    pub metered_bytes: Option<u64>,
    /// The session is complete if no record arrives for this long. With zero, it is complete at the
    /// end of the stream.
    pub idle_timeout: Option<Duration>,
}

/// What a client has received so far. These totals count against the [`SessionLimits`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Delivered {
    /// The number of records.
    pub records: u64,
    /// The sum of [`Encoder::metered_bytes`] over the records.
    pub metered_bytes: u64,
}

/// What a front end should send to the client of a [`ReadSession`].
#[derive(Debug)]
pub enum SessionStep {
    /// At least one record, unless the chunk has [`Cutoff::Unencodable`]. The records already count
    /// as delivered.
    Records(Arc<Chunk>),
    /// No record has arrived. Contains the current description of the stream.
    Heartbeat(Box<StreamInfo>),
    /// The session cannot continue, because the next record is longer than
    /// [`ReadLimits::record_bytes`](super::ReadLimits::record_bytes).
    RecordTooLong {
        /// The sequence number of the record.
        sequence: u64,
        /// The length of the record.
        bytes: usize,
    },
    /// The session has reached a limit, or the end of a closed stream.
    Complete,
}

/// A streaming read for one client, which delivers records as they are committed.
///
/// Call [`next_step`](Self::next_step) in a loop. The session checks the client's permission after
/// each wait, and keeps the stream from expiring.
#[derive(Debug)]
pub struct ReadSession<E> {
    reader: ChunkReader<E>,
    permissions: Permissions,
    limits: SessionLimits,
    delivered: Delivered,
    /// When the last records were read. Initially, when the session began.
    idle_since: Instant,
}

impl<E: Encoder> ReadSession<E> {
    /// Begins a session at the position of `reader`. If the client resumes a session, `delivered`
    /// is what it has received on earlier connections.
    #[must_use]
    pub fn new(
        reader: ChunkReader<E>,
        permissions: Permissions,
        limits: SessionLimits,
        delivered: Delivered,
    ) -> ReadSession<E> {
        ReadSession { reader, permissions, limits, delivered, idle_since: Instant::now() }
    }

    /// The reader, which is positioned after the delivered records.
    #[must_use]
    pub fn reader(&self) -> &ChunkReader<E> {
        &self.reader
    }

    /// What the client has received, including on earlier connections.
    #[must_use]
    pub fn delivered(&self) -> Delivered {
        self.delivered
    }

    /// Whether the client has received as many records or bytes as the limits allow.
    #[must_use]
    pub fn has_reached_limits(&self) -> bool {
        self.remaining_records() == 0 || self.remaining_bytes() == Some(0)
    }

    /// Reads the next chunk, and shortens `request` as the limits require. Waits for records for at
    /// most `heartbeat_interval`.
    ///
    /// # Errors
    /// The read failed, or the client's token was revoked.
    pub async fn next_step(
        &mut self,
        request: ChunkRequest,
        heartbeat_interval: Duration,
    ) -> Result<SessionStep, ChunkError> {
        if self.has_reached_limits() {
            return Ok(SessionStep::Complete);
        }

        if let Some(chunk) = self.next_chunk(request, heartbeat_interval).await? {
            if chunk.records > 0 || chunk.cutoff == Some(Cutoff::Unencodable) {
                self.idle_since = Instant::now();
                self.delivered.records += chunk.records as u64;
                self.delivered.metered_bytes += chunk.metered_bytes;
                return Ok(SessionStep::Records(chunk));
            }
            if let Some(Cutoff::RecordTooLong { bytes }) = chunk.cutoff {
                return Ok(SessionStep::RecordTooLong { sequence: chunk.next_sequence, bytes });
            }
            if chunk.cutoff == Some(Cutoff::Limit) || chunk.is_closed {
                return Ok(SessionStep::Complete);
            }
        }

        if self.is_idle_too_long() {
            return Ok(SessionStep::Complete);
        }
        let info = self.reader.keep_alive().await?;
        Ok(SessionStep::Heartbeat(Box::new(info)))
    }

    /// The next chunk. `None` if no record arrives before a heartbeat is due or the session times
    /// out.
    async fn next_chunk(
        &mut self,
        mut request: ChunkRequest,
        heartbeat_interval: Duration,
    ) -> Result<Option<Arc<Chunk>>, ChunkError> {
        self.reader.limits_mut().metered_bytes = self.remaining_bytes();
        let remaining_records = usize::try_from(self.remaining_records()).unwrap_or(usize::MAX);
        request.records_max = request.records_max.min(remaining_records);

        let mut deadline = Instant::now() + heartbeat_interval;
        if let Some(idle_timeout) = self.limits.idle_timeout {
            deadline = deadline.min(self.idle_since + idle_timeout);
        }

        let chunk = self.reader.follow_for_client(&self.permissions, request, deadline).await?;
        if chunk.is_some() || !self.is_idle_too_long() {
            return Ok(chunk);
        }
        // The deadline may have passed while the client received the last chunk. Read once more
        // without waiting, so that the session does not end before records that arrived meanwhile.
        self.reader.set_caught_up(false);
        self.reader.follow_for_client(&self.permissions, request, deadline).await
    }

    /// The number of records that the limits still allow. `u64::MAX` if there is no such limit.
    fn remaining_records(&self) -> u64 {
        let Some(limit) = self.limits.records else { return u64::MAX };
        limit.saturating_sub(self.delivered.records)
    }

    /// The metered bytes that the limits still allow. `None` if there is no such limit.
    fn remaining_bytes(&self) -> Option<u64> {
        let limit = self.limits.metered_bytes?;
        Some(limit.saturating_sub(self.delivered.metered_bytes))
    }

    fn is_idle_too_long(&self) -> bool {
        self.limits.idle_timeout.is_some_and(|timeout| self.idle_since.elapsed() >= timeout)
    }
}
