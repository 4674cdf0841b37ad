//! The position of one client in a stream, and the reads that advance it.
//!
//! Each read returns a chunk: the next records, encoded for the client. A shared read serves all
//! readers that wait for the same chunk. A hole is a range of sequence numbers whose records were
//! removed.
//!
//! Bounds: a chunk has about as many bytes as requested, or one longer record. It holds that much
//! of the response budget until it is sent. While the budget is scarce, a reader that splits long
//! records holds at most [`PART_BYTES`] of such a record.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairnlog_client::client::error::ClientError;
use cairnlog_engine::Lsn;
use cairnlog_engine::streams::StreamInfo;
use cairnlog_protocol::history::{HistoryPosition, UNKNOWN_LINEAGE};
use tokio::time::{Instant, timeout, timeout_at};

use super::builder::{ChunkBuilder, ChunkPlan, StopReason};
use super::shared::{ReadKey, SharedRead, SharedReads};
use super::{Chunk, ChunkError, ChunkRequest, Cutoff, Encoder, ReadLimits};
use crate::frontend::memory::{MemoryBudget, MemoryExhausted, Reservation};
use crate::frontend::{NodeStreams, ReadCursor, Resources, StreamWatch};

/// The length of one part of a split record. Each part costs another read of the whole record, but
/// a slow client holds only this much.
const PART_BYTES: usize = 1 << 20;
/// The longest record in a shared read. If a record is longer, each reader reads it separately.
const SHARED_RECORD_BYTES_MAX: usize = 1 << 20;
/// A reader that begins more than this many bytes before the end of its stream has a backlog. Such
/// readers get only a share of the response budget.
const LIVE_BYTES_MAX: u64 = 256 << 10;
/// A shared read checks a stream this often, even if no change is reported.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Reads the committed records of a stream for one client, in the format of an [`Encoder`].
///
/// [`read`](Self::read) returns the records that already exist. [`follow`](Self::follow) also waits
/// for new records, and all readers that wait for the same chunk share one read of the log and one
/// encoding. Both stay within the response budget of the [`Resources`].
///
/// These two methods check no permissions: [check](crate::frontend::Permissions::check) them before
/// the first read. [`follow_for_client`](Self::follow_for_client) and
/// [`long_poll`](Self::long_poll) check them again after each wait.
#[derive(Debug)]
pub struct ChunkReader<E> {
    streams: NodeStreams,
    info: StreamInfo,
    encoder: E,
    memory: MemoryBudget,
    shared_reads: SharedReads,
    limits: ReadLimits,
    splits_long_records: bool,
    /// Points at the record with which the next chunk begins.
    cursor: ReadCursor,
    /// How many bytes of the record at `cursor` were delivered in earlier chunks.
    delivered_bytes: usize,
    /// The longest record that was left out of a chunk since the reader was last at the end of the
    /// stream. Later chunks reserve this much, because long records tend to come in bursts.
    longest_record_bytes: usize,
    /// Whether more than a small chunk is likely to be waiting in the stream.
    has_backlog: bool,
    is_caught_up: bool,
    /// Kept between shared reads, so that the stream is watched without a gap.
    watch: Option<Arc<StreamWatch>>,
    /// The newest lineage of the log when the reader began.
    lineage: u32,
    /// The position after the newest record that the reader knows of.
    seen: HistoryPosition,
}

impl<E: Encoder> ChunkReader<E> {
    /// Creates a reader for the stream that `info` describes, starting at sequence number `from`.
    #[must_use]
    pub fn new(
        streams: &NodeStreams,
        resources: &Resources,
        info: &StreamInfo,
        from: u64,
        encoder: E,
    ) -> ChunkReader<E> {
        let memory = resources.response_memory();
        Self::with_memory_and_shared_reads(
            streams,
            memory,
            resources.shared_reads(),
            info,
            from,
            encoder,
        )
    }

    /// Like [`ChunkReader::new`], with the members of [`Resources`] passed separately.
    fn with_memory_and_shared_reads(
        streams: &NodeStreams,
        memory: &MemoryBudget,
        shared_reads: &SharedReads,
        info: &StreamInfo,
        from: u64,
        encoder: E,
    ) -> ChunkReader<E> {
        let is_small_stream = info.bytes <= MemoryBudget::UNCOUNTED_BYTES_MAX as u64;
        let record_bytes = info.bytes / info.kept_records().max(1);
        let unread_bytes = info.sequences.end.saturating_sub(from).saturating_mul(record_bytes);
        ChunkReader {
            streams: streams.clone(),
            info: info.clone(),
            encoder,
            memory: memory.for_reader(unread_bytes > LIVE_BYTES_MAX),
            shared_reads: shared_reads.clone(),
            limits: ReadLimits::default(),
            splits_long_records: false,
            cursor: ReadCursor::at(from),
            delivered_bytes: 0,
            longest_record_bytes: 0,
            has_backlog: from < info.sequences.end && !is_small_stream,
            is_caught_up: false,
            watch: None,
            lineage: streams.known_history(info.log).newest_lineage(),
            seen: streams.position_before(info.log, info.last_lsn.max(info.id).next()),
        }
    }

    /// Lets [`read`](Self::read) spread a long record over several chunks while memory is scarce.
    ///
    /// The encoder gets each part as if it were a record, so it must copy the content unchanged. Do
    /// not combine this with [`follow`](Self::follow).
    #[must_use]
    pub fn splitting_long_records(self) -> ChunkReader<E> {
        ChunkReader { splits_long_records: true, ..self }
    }

    /// The streams that the reader uses.
    #[must_use]
    pub fn streams(&self) -> &NodeStreams {
        &self.streams
    }

    /// The stream, as it was when the reader was created.
    #[must_use]
    pub fn info(&self) -> &StreamInfo {
        &self.info
    }

    /// The encoder of the chunks.
    #[must_use]
    pub fn encoder(&self) -> &E {
        &self.encoder
    }

    /// The budget against which the chunks count.
    #[must_use]
    pub fn memory(&self) -> &MemoryBudget {
        &self.memory
    }

    /// The limits for the following chunks.
    pub fn limits_mut(&mut self) -> &mut ReadLimits {
        &mut self.limits
    }

    /// The sequence number at which the next chunk begins.
    #[must_use]
    pub fn next_sequence(&self) -> u64 {
        self.cursor.next_sequence()
    }

    /// Whether the next chunk continues a split record.
    #[must_use]
    pub fn is_inside_record(&self) -> bool {
        self.delivered_bytes > 0
    }

    /// Whether a read has reached the end of the stream. From then on, [`follow`](Self::follow)
    /// waits for records.
    #[must_use]
    pub fn is_caught_up(&self) -> bool {
        self.is_caught_up
    }

    /// If `true`, the next [`follow`](Self::follow) waits for records. If `false`, it returns
    /// immediately.
    pub fn set_caught_up(&mut self, is_caught_up: bool) {
        self.is_caught_up = is_caught_up;
    }

    /// Reads the next chunk, without waiting for new records.
    ///
    /// A chunk has no records if the reader is at the end of the stream, if it has a
    /// [cutoff](Chunk::cutoff), if this node does not have the records yet, if the encoder has
    /// [skipped](Encoder::skips) all of them, or if a hole reaches the end of the request.
    ///
    /// # Errors
    /// The stream or the next record is gone, the log cannot be read, or no memory became free.
    pub async fn read(&mut self, request: ChunkRequest) -> Result<Chunk, ChunkError> {
        let mut chunk = self.read_unfinished(request).await?;
        self.finish(&mut chunk);
        Ok(chunk)
    }

    /// Reads the next chunk. If the reader [has caught up](Self::is_caught_up), waits for records
    /// first, and returns `None` if none have arrived at the `deadline`.
    ///
    /// Other readers may hold the same chunk: use [`with_trailer`](Self::with_trailer) to get its
    /// bytes. A reader without a backlog gets chunks of about 8 KiB, whatever it requests, so that
    /// idle readers reserve no memory.
    ///
    /// # Errors
    /// The stream or the next record is gone, the log cannot be read, or no memory became free.
    /// Retryable if the history of the log has changed: the client's position must then be checked.
    pub async fn follow(
        &mut self,
        request: ChunkRequest,
        deadline: Instant,
    ) -> Result<Option<Arc<Chunk>>, ChunkError> {
        let from = self.next_sequence();
        let Some(chunk) = self.wait_for_chunk(request, deadline).await? else { return Ok(None) };
        // The reader moves only after the check, which may fail or be cancelled.
        let cursor = mem::replace(&mut self.cursor, ReadCursor::at(from));
        self.check_history().await?;
        self.cursor = cursor;
        if let Some(last) = chunk.last_record.filter(|last| last.lsn >= self.seen.next_lsn) {
            self.seen = HistoryPosition { writer: last.writer, next_lsn: last.lsn.next() };
        }
        Ok(Some(chunk))
    }

    /// Fails if the log has a new lineage since the reader began, or has lost a record that the
    /// reader knows of. A node that reads through other nodes, such as a witness, can keep running
    /// through a restore, a rollback, a forced promotion or a return to a disk snapshot.
    async fn check_history(&mut self) -> Result<(), ClientError> {
        let lineage = self.streams.log(self.info.log)?.history().await?.newest_lineage();
        if self.lineage == UNKNOWN_LINEAGE {
            self.lineage = lineage;
        }
        let seen_lsn = Lsn::new(self.seen.next_lsn.get() - 1);
        let is_same_lineage = lineage == self.lineage || lineage == UNKNOWN_LINEAGE;
        if is_same_lineage && self.streams.has_kept(self.info.log, self.seen.writer, seen_lsn) {
            return Ok(());
        }
        Err(ClientError::retryable(
            "a restore, a rollback or a forced promotion happened during this read: reconnect",
        ))
    }

    /// The next chunk: from a shared read if the reader has caught up, and otherwise from a read of
    /// its own. `None` if the shared read has no records by the `deadline`.
    async fn wait_for_chunk(
        &mut self,
        mut request: ChunkRequest,
        deadline: Instant,
    ) -> Result<Option<Arc<Chunk>>, ChunkError> {
        if !self.has_backlog {
            request.target_bytes = MemoryBudget::UNCOUNTED_BYTES_MAX;
        }

        if self.is_caught_up {
            let shared_read = self.join_shared_read(request);
            let Ok(shared) = timeout_at(deadline, shared_read).await else { return Ok(None) };
            if let Some(chunk) = shared {
                self.cursor = ReadCursor::at(chunk.next_sequence);
                self.set_backlog(!chunk.is_at_end);
                return Ok(Some(chunk));
            }
            // The shared read ended at a closed stream, a cutoff or an error, and does not report
            // which. Fall through to a read of our own, which runs into the same condition and
            // returns it.
        }
        // Boxed, because this large future would otherwise be part of every waiting reader.
        Ok(Some(Arc::new(Box::pin(self.read(request)).await?)))
    }

    /// The bytes of a chunk, followed by a `trailer` that only this reader's client gets. The chunk
    /// is copied if other readers still hold it.
    ///
    /// # Errors
    /// No memory became free for the copy.
    pub async fn with_trailer(
        &self,
        chunk: Arc<Chunk>,
        trailer: &[u8],
    ) -> Result<Bytes, MemoryExhausted> {
        match Arc::try_unwrap(chunk) {
            Ok(mut chunk) => {
                chunk.bytes.extend_from_slice(trailer);
                Ok(chunk.into_bytes())
            }
            Err(shared) => {
                let reservation = self.memory.reserve(shared.bytes.len() + trailer.len()).await?;
                Ok(reservation.attach_to([shared.bytes.as_slice(), trailer].concat()))
            }
        }
    }

    fn set_backlog(&mut self, has_backlog: bool) {
        self.has_backlog = has_backlog;
        self.memory = self.memory.for_reader(has_backlog);
    }

    /// Completes a chunk, and releases the memory that only its encoding has needed.
    fn finish(&self, chunk: &mut Chunk) {
        self.encoder.finish(chunk);
        chunk.reservation.shrink_to(chunk.bytes.capacity());
    }

    /// Reads a chunk on which [`Encoder::finish`] has not been called yet.
    async fn read_unfinished(&mut self, request: ChunkRequest) -> Result<Chunk, ChunkError> {
        let mut reserved = None;
        loop {
            let (mut chunk, stop_reason) = self.fill_chunk(request, reserved.take()).await?;
            if let StopReason::LacksMemory { bytes } = stop_reason
                && chunk.last_record.is_none()
            {
                let bytes = bytes.max(chunk.reservation.bytes());
                reserved = Some(self.memory.reserve_anew(chunk.reservation, bytes).await?);
                continue;
            }
            if let StopReason::LeftOut { bytes } = stop_reason {
                let limit = self.limits.record_bytes.unwrap_or(usize::MAX);
                self.longest_record_bytes = self.longest_record_bytes.max(bytes).min(limit);
                if chunk.last_record.is_none() {
                    if bytes <= limit {
                        // The next attempt reserves enough for the record.
                        continue;
                    }
                    chunk.cutoff = Some(Cutoff::RecordTooLong { bytes });
                }
            } else if chunk.is_at_end {
                self.longest_record_bytes = 0;
            }

            self.set_backlog(!chunk.is_at_end);
            self.is_caught_up |= chunk.is_at_end;
            return Ok(chunk);
        }
    }

    /// Reserves memory unless it is already `reserved`, reads the log once, and moves the reader to
    /// the end of the chunk.
    async fn fill_chunk(
        &mut self,
        request: ChunkRequest,
        reserved: Option<Reservation>,
    ) -> Result<(Chunk, StopReason), ChunkError> {
        let is_splitting = self.splits_long_records && self.memory.is_scarce();
        let record_bytes_max = if is_splitting { PART_BYTES } else { usize::MAX };
        let record_bytes = self.longest_record_bytes.min(record_bytes_max);
        let capacity_bytes = request.target_bytes.max(record_bytes);
        let reservation = match reserved {
            Some(reservation) => reservation,
            None => self.memory.reserve(capacity_bytes).await?,
        };

        let plan = ChunkPlan {
            request,
            limits: self.limits,
            first_sequence: self.next_sequence(),
            delivered_bytes: self.delivered_bytes,
            capacity_bytes,
            // Split only if the capacity has reached its cap. Below the cap, a record that does not
            // fit is retried with a larger reservation.
            may_split: capacity_bytes >= record_bytes_max,
        };
        let builder =
            ChunkBuilder::new(self.encoder.clone(), plan, self.memory.clone(), reservation);
        self.cursor.end_before(request.end_sequence);
        self.cursor.is_stable = self.limits.stable;
        let (builder, progress) = self
            .streams
            .read_records(&self.info, &mut self.cursor, builder, ChunkBuilder::add)
            .await?;
        let (mut chunk, stop_reason) = builder.build();
        chunk.set_progress(progress);
        if let Some(last) = &mut chunk.last_record {
            // The reader moves only after the request, which may fail or be cancelled.
            let cursor = mem::replace(&mut self.cursor, ReadCursor::at(plan.first_sequence));
            self.streams.learn_history(self.info.log, last.lsn.next()).await?;
            self.cursor = cursor;
            last.writer = self.streams.position_before(self.info.log, last.lsn.next()).writer;
        }
        if stop_reason == StopReason::Complete {
            // A hole may reach from the last record to the end of the request.
            chunk.next_sequence = progress.next_sequence;
        }
        let is_all_hole = chunk.last_record.is_none() && chunk.next_sequence > plan.first_sequence;
        if stop_reason == StopReason::SplitRecordRemoved || (self.is_inside_record() && is_all_hole)
        {
            self.cursor = ReadCursor::at(plan.first_sequence);
            return Err(ClientError::retryable("a record was removed while it was sent").into());
        }

        if let StopReason::Split { delivered_bytes } = stop_reason {
            self.delivered_bytes = delivered_bytes;
        } else if chunk.last_record.is_some() {
            self.delivered_bytes = 0;
        }
        if stop_reason != StopReason::Complete {
            // The cursor has passed a record that the next chunk has to read again.
            self.cursor = ReadCursor::at(chunk.next_sequence);
        } else if self.longest_record_bytes > PART_BYTES {
            // The open segment would keep the batch of a long record, which no budget counts.
            self.cursor.close();
        }
        Ok((chunk, stop_reason))
    }

    /// Joins the read that other readers of the same chunk wait for, or starts it.
    fn join_shared_read(&mut self, request: ChunkRequest) -> SharedRead {
        let key = ReadKey {
            server: self.streams.server_id(),
            log: self.info.log,
            stream_id: self.info.id,
            sequences: self.next_sequence()..request.end_sequence,
            records_max: request.records_max,
            header: request.header,
            limits: self.limits,
            encoder: self.encoder.clone(),
        };
        let shared_reads = self.shared_reads.clone();
        shared_reads.join_or_start(key, || {
            let watch = self.watch.get_or_insert_with(|| Arc::new(self.streams.watch(&self.info)));
            let watch = Arc::clone(watch);
            self.reader_for_sharing().wait_for_records(watch, request)
        })
    }

    /// A second reader at the same position, which takes over this reader's open segment.
    fn reader_for_sharing(&mut self) -> ChunkReader<E> {
        let from = self.next_sequence();
        let mut reader = Self::with_memory_and_shared_reads(
            &self.streams,
            &self.memory,
            &self.shared_reads,
            &self.info,
            from,
            self.encoder.clone(),
        );
        reader.limits = self.limits;
        reader.limits.record_bytes.get_or_insert(SHARED_RECORD_BYTES_MAX);
        mem::swap(&mut reader.cursor, &mut self.cursor);
        reader
    }

    /// The task of a shared read. Returns the first chunk that advances the reader, or `None` at a
    /// closed stream, a cutoff or an error.
    async fn wait_for_records(
        mut self,
        watch: Arc<StreamWatch>,
        request: ChunkRequest,
    ) -> Option<Arc<Chunk>> {
        loop {
            // Subscribe before the read, so that no record arrives unnoticed in between.
            let changed = watch.changed();
            let mut chunk = self.read_unfinished(request).await.ok()?;
            if chunk.last_record.is_some() {
                self.finish(&mut chunk);
                return Some(Arc::new(chunk));
            }
            if !chunk.is_at_end || chunk.is_closed {
                return None;
            }

            // The empty chunk may hold memory that others need.
            drop(chunk);
            // Read again after a change or after the timeout, whichever comes first.
            let _ = timeout(RECHECK_INTERVAL, changed).await;
        }
    }
}
