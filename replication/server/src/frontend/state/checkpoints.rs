//! Stores the checkpoints of a state in the log, so that they are replicated like its records.
//!
//! The state before offset N of the stream NAME with the id ID is in the stream
//! `NAME/checkpoints/ID/N`. That stream is closed once it has all bytes. Only then are the records
//! trimmed to N, and only after the trim are older checkpoints deleted.
//!
//! Invariants
//!  STORED-STATE-1. If the records begin at an offset above 0, a closed checkpoint exists for that
//!      offset. Test: `the_next_leader_finishes_what_a_crash_has_left` in
//!      tests/replicated_state.rs.
//!  STORED-STATE-2. That also holds if several nodes write and delete checkpoints at once, as a
//!      deposed leader and its successor do, or a slow leader and a follower.
//!      Test: `a_checkpoint_is_either_deleted_or_completed`.
//!
//! Crash: leaves an open checkpoint, a closed one without its trim, or an outdated one.
//! [`Checkpoints::tidy`] handles each of them.

use std::ops::ControlFlow;

use cairnlog_client::client::error::ClientError;
use cairnlog_client::client::options::Ack;
use cairnlog_engine::streams::server::StreamUse;
use cairnlog_engine::streams::{StreamAppend, StreamError, StreamInfo, StreamSettings};

use crate::frontend::{NodeStreams, ReadCursor};

/// A checkpoint is stored as a series of records, its parts, of at most this length. Other appends
/// wait behind one part at most.
const PART_BYTES_MAX: usize = 256 << 10;
/// One call of [`Checkpoints::tidy`] handles this many checkpoints. There are seldom more than two.
const LISTED_MAX: usize = 100;

/// A saved state.
pub(super) struct Checkpoint {
    /// The state reflects the records before this offset.
    pub(super) sequence: u64,
    pub(super) bytes: Vec<u8>,
}

/// The stream of a checkpoint, which may be incomplete.
struct Stored {
    sequence: u64,
    info: StreamInfo,
}

/// What the stored checkpoints show of the work of other nodes.
pub(super) struct Survey {
    /// The length of the newest complete checkpoint, or 0 if there is none.
    pub(super) complete_bytes: u64,
    /// The number of parts in all incomplete checkpoints. It changes while a node writes one.
    pub(super) incomplete_parts: u64,
}

/// The checkpoints of one stream of records.
pub(super) struct Checkpoints<'a> {
    streams: &'a NodeStreams,
    records: &'a StreamInfo,
    /// The start of the names of the checkpoints. It contains the id of the stream `records`,
    /// because another stream may have had the same name before.
    prefix: String,
}

impl<'a> Checkpoints<'a> {
    pub(super) fn of(streams: &'a NodeStreams, records: &'a StreamInfo) -> Checkpoints<'a> {
        let prefix = format!("{}/checkpoints/{}/", records.name, records.id);
        Checkpoints { streams, records, prefix }
    }

    /// Names sort as their offsets do.
    fn name_of(&self, sequence: u64) -> String {
        format!("{}{sequence:020}", self.prefix)
    }

    /// Reads the checkpoint at which the records begin.
    ///
    /// # Errors
    /// [`ClientError::Stream`] if a newer checkpoint has replaced it.
    pub(super) async fn read(&self) -> Result<Checkpoint, ClientError> {
        let sequence = self.records.sequences.start;
        let info = self.streams.look(&self.name_of(sequence), StreamUse::Read).await?;
        if !info.is_closed {
            // A deposed leader is writing a deleted checkpoint again.
            return Err(ClientError::Stream(StreamError::Deleted(info.name)));
        }

        let mut bytes = Vec::<u8>::new();
        let mut cursor = ReadCursor::at(0);
        while cursor.next_sequence() < info.sequences.end {
            let read = self.streams.read_records(&info, &mut cursor, bytes, |bytes, part| {
                bytes.extend_from_slice(part.bytes);
                ControlFlow::Continue(())
            });
            let (longer, progress) = read.await?;
            if progress.last_lsn.is_none() {
                return Err(not_readable_yet(&info));
            }
            bytes = longer;
        }
        Ok(Checkpoint { sequence, bytes })
    }

    /// Stores a checkpoint. It has no effect before the next [`tidy`](Self::tidy).
    pub(super) async fn write(&self, checkpoint: &Checkpoint) -> Result<(), ClientError> {
        let name = self.name_of(checkpoint.sequence);
        self.append(StreamAppend::to(&name).creating_new(StreamSettings::default())).await?;
        let id = self.streams.look(&name, StreamUse::Append).await?.id;

        let record_bytes_max = self.streams.process()?.node.context.config.engine.record_bytes_max;
        let part_bytes = (record_bytes_max / 2).clamp(1, PART_BYTES_MAX);
        // Another node may save the same state as other bytes. With these conditions, only the node
        // that has stored the first part can store any other (STORED-STATE-2).
        let mut count = 0;
        for part in checkpoint.bytes.chunks(part_bytes) {
            self.append(StreamAppend::to(&name).identified(id).expecting(count).record(part))
                .await?;
            count += 1;
        }
        self.append(StreamAppend::to(&name).identified(id).expecting(count).closing()).await
    }

    /// Trims the records to the newest complete checkpoint, and deletes all other checkpoints.
    /// Returns the length of that checkpoint in bytes, or 0 if there is none.
    pub(super) async fn tidy(&self) -> Result<u64, ClientError> {
        let mut others = self.list().await?;
        let mut newest_bytes = 0;
        if let Some(index) = others.iter().rposition(|stored| stored.info.is_closed) {
            let newest = others.remove(index);
            newest_bytes = newest.info.bytes;
            if newest.sequence > self.records.sequences.start {
                let records = StreamAppend::to(&self.records.name).identified(self.records.id);
                self.append(records.trimming(newest.sequence)).await?;
            }
        }
        for other in &others {
            self.delete(&other.info).await?;
        }
        Ok(newest_bytes)
    }

    pub(super) async fn survey(&self) -> Result<Survey, ClientError> {
        let mut survey = Survey { complete_bytes: 0, incomplete_parts: 0 };
        for Stored { info, .. } in self.list().await? {
            if info.is_closed {
                survey.complete_bytes = info.bytes;
            } else {
                survey.incomplete_parts += info.sequences.end;
            }
        }
        Ok(survey)
    }

    /// The checkpoints, oldest first.
    async fn list(&self) -> Result<Vec<Stored>, ClientError> {
        let mut checkpoints = Vec::new();
        for info in self.streams.list(&self.prefix, None, LISTED_MAX).await? {
            let digits = info.name.strip_prefix(&self.prefix).unwrap_or_default();
            if let Ok(sequence) = digits.parse::<u64>()
                && info.name == self.name_of(sequence)
            {
                checkpoints.push(Stored { sequence, info });
            }
        }
        Ok(checkpoints)
    }

    /// Deletes a checkpoint, unless it has changed since it was described.
    async fn delete(&self, info: &StreamInfo) -> Result<(), ClientError> {
        let mut delete = StreamAppend::to(&info.name).identified(info.id).deleting();
        if !info.is_closed {
            // Its writer may have closed it, and trimmed the records to it (STORED-STATE-2). A
            // closed stream refuses this condition.
            delete = delete.expecting(info.sequences.end);
        }
        match self.append(delete).await {
            Err(ClientError::Stream(_)) => Ok(()),
            result => result,
        }
    }

    async fn append(&self, part: StreamAppend<'_>) -> Result<(), ClientError> {
        Box::pin(self.streams.append(&[part], Ack::Quorum)).await.map(drop)
    }
}

/// The error if a read returns no record, although the description of the stream has one.
pub(super) fn not_readable_yet(info: &StreamInfo) -> ClientError {
    ClientError::retryable(format!("this node cannot read all of stream {:?} yet", info.name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Server, ServerConfig};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_checkpoint_is_either_deleted_or_completed() {
        let folder = tempfile::tempdir().unwrap();
        let mut config = ServerConfig::new(folder.path().join("log"));
        config.listen = "127.0.0.1:0".parse().unwrap();
        let server = Server::start(config).await.unwrap();
        let streams = server.streams();
        let create = |name| StreamAppend::to(name).creating(StreamSettings::default()).record("x");
        streams.append(&[create("a")], Ack::Quorum).await.unwrap();
        let records = streams.look("a", StreamUse::Look).await.unwrap();
        let checkpoints = Checkpoints::of(&streams, &records);
        let name = checkpoints.name_of(1);

        checkpoints.append(create(&name)).await.unwrap();
        let abandoned = streams.look(&name, StreamUse::Look).await.unwrap();
        checkpoints.delete(&abandoned).await.unwrap();
        assert!(checkpoints.list().await.unwrap().is_empty());

        // The writer closes its checkpoint after another node has seen it open.
        checkpoints.append(create(&name)).await.unwrap();
        let open = streams.look(&name, StreamUse::Look).await.unwrap();
        checkpoints.delete(&abandoned).await.unwrap();
        checkpoints.append(StreamAppend::to(&name).closing()).await.unwrap();
        checkpoints.delete(&open).await.unwrap();
        assert!(streams.look(&name, StreamUse::Look).await.unwrap().is_closed);
        server.shutdown().await.unwrap();
    }
}
