//! The times that a response reports. They are in the log, which finds them by LSN: a committed
//! record never changes, so it does not matter what has happened to its stream since.
//!
//! Invariant T1. No lookup here turns a stored append into an error.
//!     test `an_append_keeps_its_time_when_its_stream_is_gone` in tests/node_streams/responses.rs

use std::time::Duration;

use cairnlog_engine::streams::ReplicaStreams;
use cairnlog_engine::{Lsn, RecordRef};
use tokio::time::timeout;

use super::{NodeStreams, stopping};
use crate::client::error::ClientError;
use crate::client::options::{Ack, ReadOptions};
use crate::client::streams::AppendedToStreams;
use crate::driver::handle::Event;
use crate::node::read::{Cursor, Take};
use crate::wire::request::Visibility;

/// A follower waits this long for its own copy of an acknowledged append, then asks another node.
const COPY_WAIT: Duration = Duration::from_millis(250);
/// The response to an append waits no longer for its time: the client would send it again.
const LOOKUP_MAX: Duration = Duration::from_secs(2);

/// Finds a time in a record, from the time of its batch and its content.
type TimeIn = fn(u64, &[u8]) -> Option<u64>;

impl NodeStreams {
    /// When the committed record with this LSN was appended, in milliseconds since 1970. `None` if
    /// the log has it no more.
    ///
    /// # Errors
    /// No node can read the record at the moment.
    pub async fn time_at(&self, log: u32, lsn: Lsn) -> Result<Option<u64>, ClientError> {
        self.of(log)?.time_in(lsn, |time_ms, _| Some(time_ms)).await
    }

    /// The time of all records of an append. `None` if it has none, or if no node tells it in 2 s.
    pub async fn time_of_append(&self, appended: &AppendedToStreams) -> Option<u64> {
        self.time_in_first(appended, |time_ms, _| Some(time_ms)).await
    }

    /// `StreamInfo::created_ms` of the stream that the first part of an append has created. `None`
    /// if it has created none, or if no node tells the time in 2 s.
    pub async fn time_of_creation(&self, appended: &AppendedToStreams) -> Option<u64> {
        self.time_in_first(appended, |_, record| ReplicaStreams::created_ms(record)).await
    }

    async fn time_in_first(&self, appended: &AppendedToStreams, find: TimeIn) -> Option<u64> {
        if appended.lsns.is_empty() {
            return None;
        }
        let of_log = self.of(appended.log).ok()?;
        let lookup = async {
            of_log.wait_for_copy(appended).await?;
            of_log.time_in(appended.lsns.start, find).await.ok()?
        };
        timeout(LOOKUP_MAX, lookup).await.ok()?
    }

    /// Lets a follower learn from an acknowledgement that the append is committed. The next
    /// heartbeat would come up to 40 ms later. `None` if only the leader may have the append.
    async fn wait_for_copy(&self, appended: &AppendedToStreams) -> Option<()> {
        let node = self.0.node.upgrade()?;
        if node.log().is_some_and(|log| log.led().is_some()) {
            return Some(());
        }
        if appended.ack < Ack::Quorum {
            return None;
        }
        let Some(log) = node.log() else { return Some(()) };
        let known = *log.handle.leaders().borrow();
        if let Some((epoch, leader)) = known.filter(|(epoch, _)| *epoch == appended.epoch) {
            log.handle.tell(Event::Committed(leader, epoch, appended.lsns.end));
        }
        let _ = timeout(COPY_WAIT, log.wait_for(appended.lsns.end, Visibility::Committed)).await;
        Some(())
    }

    async fn time_in(&self, lsn: Lsn, find: TimeIn) -> Result<Option<u64>, ClientError> {
        match self.read_time(lsn, find).await {
            // Retention or a repair has removed the record.
            Err(ClientError::Final(_)) => Ok(None),
            found => found,
        }
    }

    async fn read_time(&self, lsn: Lsn, find: TimeIn) -> Result<Option<u64>, ClientError> {
        // A node that stops still completes the responses to its appends.
        let node = self.0.node.upgrade().ok_or_else(stopping)?;
        let _answering = node.site.lanes.try_acquire().map_err(|_| stopping())?;
        if let Some(log) = node.log().filter(|log| log.led().is_some() || log.committed_lsn() > lsn)
        {
            let take = move |found: &mut Option<u64>, _, record: RecordRef<'_>| {
                *found = find(record.time_ms, record.bytes());
                Take::AndStop
            };
            let _reading = self.0.reads.acquire().await;
            let (_, found, _) = log.read(Cursor::of_log(lsn..lsn.next()), None, take).await?;
            return Ok(found);
        }
        let options = ReadOptions::default().with_from(lsn).with_count(1).with_min_lsn(lsn.next());
        let record = node.client().read(options).await?.next_record().await?;
        Ok(record.and_then(|record| find(record.time_ms, record.bytes())))
    }
}
