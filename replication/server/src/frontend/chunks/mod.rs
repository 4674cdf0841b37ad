//! Reads a stream for a client in bounded memory, one encoded chunk at a time.
//!
//! `reader` is what a front end calls, `builder` fills one chunk, and `shared` lets the readers
//! that wait at the end of a stream share one read. The format is up to the front end's
//! [`Encoder`].
//!
//! A hole is a range of sequence numbers whose records were removed. The response budget is the
//! memory that the responses of all connections share (see `Resources`).

mod builder;
mod reader;
mod resources;
mod shared;

use std::hash::Hash;

use bytes::Bytes;
use cairnlog_engine::Lsn;
use thiserror::Error;

pub use self::reader::ChunkReader;
pub use self::resources::Resources;
use cairnlog_client::client::error::ClientError;

use super::memory::{MemoryExhausted, Reservation};
use super::{PermissionDenied, ReadProgress, RecordView, TokenError};

/// Writes records in the format of a protocol.
///
/// Readers whose encoders are equal share their chunks, so the output must depend on nothing but
/// the value of the encoder and the records. Add client-specific bytes with
/// [`ChunkReader::with_trailer`].
///
/// ```
/// use cairnlog_replication::frontend::{Encoder, RecordView};
///
/// /// One record in each line.
/// #[derive(Clone, PartialEq, Eq, Hash)]
/// struct Lines;
///
/// impl Encoder for Lines {
///     fn encode(&self, record: RecordView<'_>, output: &mut Vec<u8>) {
///         output.extend_from_slice(record.bytes);
///         output.push(b'\n');
///     }
/// }
/// ```
pub trait Encoder: Clone + Eq + Hash + Send + Sync + 'static {
    /// Appends one record to `output`. This runs on a thread that reads the log, and must not wait.
    fn encode(&self, record: RecordView<'_>, output: &mut Vec<u8>);

    /// Whether the protocol has no form for this record. The reader then moves past it, without
    /// calling [`encode`](Self::encode). By default no record is skipped.
    fn skips(&self, _record: RecordView<'_>) -> bool {
        false
    }

    /// Whether [`encode`](Self::encode) keeps this record intact. If not, the chunk ends before it,
    /// and the next chunk has only [`Cutoff::Unencodable`]. By default each record is accepted.
    fn accepts(&self, _record: RecordView<'_>) -> bool {
        true
    }

    /// The bytes between two records of a chunk. By default there are none.
    fn separator(&self) -> &[u8] {
        b""
    }

    /// The size of a record for [`ReadLimits::metered_bytes`]. By default it is the length of the
    /// content.
    fn metered_bytes(&self, record: RecordView<'_>) -> u64 {
        record.bytes.len() as u64
    }

    /// How many bytes of a record's key and headers the encoder writes. They count like the body
    /// for the memory of a chunk and for [`ReadLimits::record_bytes`]. By default there are none.
    fn envelope_bytes(&self, _record: RecordView<'_>) -> usize {
        0
    }

    /// An upper bound for the memory of a record during [`encode`](Self::encode) and
    /// [`finish`](Self::finish), for a format that makes records longer. The reader reserves it
    /// before it encodes a record of more than 8 KiB. By default the stored length is enough.
    fn encoded_bytes_max(&self, _record: RecordView<'_>) -> Option<usize> {
        None
    }

    /// Completes a chunk after its last record, for example with a frame around it. This is also
    /// called for a chunk without records. By default it does nothing.
    fn finish(&self, _chunk: &mut Chunk) {}
}

/// Which records a reader leaves out. By default there are no limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct ReadLimits {
    /// Skip the records whose [stream time](RecordView::stream_time_ms) is before this time.
    pub from_stream_time_ms: Option<u64>,
    /// Stop at the first record from this time or later, in milliseconds since 1970.
    pub until_ms: Option<u64>,
    /// Like `until_ms`, but compares the [stream time](RecordView::stream_time_ms) of records.
    pub until_stream_time_ms: Option<u64>,
    /// The maximum total size of the records of one chunk, as measured by
    /// [`Encoder::metered_bytes`].
    pub metered_bytes: Option<u64>,
    /// The longest record for which a chunk grows beyond [`ChunkRequest::target_bytes`].
    pub record_bytes: Option<usize>,
    /// Treat the [stable end](cairnlog_client::StreamInfo::stable_end) as the end of the stream.
    pub stable: bool,
}

/// What the next chunk should contain.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct ChunkRequest {
    /// The chunk ends with the first record that brings it to this length.
    pub target_bytes: usize,
    /// The chunk begins with these bytes.
    pub header: &'static [u8],
    /// The chunk ends before the record with this sequence number, which must be greater than that
    /// of the reader's next record. If a hole reaches that far, the next chunk begins there.
    pub end_sequence: u64,
    /// The chunk ends when it has this many [records](Chunk::records). It must be at least 1.
    pub records_max: usize,
}

impl ChunkRequest {
    /// Requests about `target_bytes` of the next records, without a header.
    #[must_use]
    pub fn new(target_bytes: usize) -> ChunkRequest {
        ChunkRequest { target_bytes, header: b"", end_sequence: u64::MAX, records_max: usize::MAX }
    }

    /// Sets [`header`](Self::header).
    #[must_use]
    pub fn with_header(self, header: &'static [u8]) -> ChunkRequest {
        ChunkRequest { header, ..self }
    }

    /// Sets [`end_sequence`](Self::end_sequence).
    #[must_use]
    pub fn with_end_sequence(self, end_sequence: u64) -> ChunkRequest {
        ChunkRequest { end_sequence, ..self }
    }

    /// Sets [`records_max`](Self::records_max).
    #[must_use]
    pub fn with_records_max(self, records_max: usize) -> ChunkRequest {
        ChunkRequest { records_max, ..self }
    }
}

/// The next records of a stream, encoded. A chunk holds its part of the response budget.
#[derive(Debug)]
pub struct Chunk {
    /// The header, followed by the encoded records.
    pub bytes: Vec<u8>,
    /// The number of records, except [skipped](Encoder::skips) ones. A part of a split record
    /// counts as one.
    pub records: usize,
    /// The sum of [`Encoder::metered_bytes`] over the records that end in this chunk.
    pub metered_bytes: u64,
    /// The sequence number at which the next chunk begins.
    pub next_sequence: u64,
    /// The last record that ends in this chunk, if there is one. It may be a skipped record.
    pub last_record: Option<LastRecord>,
    /// Whether the stream had no further record.
    pub is_at_end: bool,
    /// Whether the stream will never have a further record.
    pub is_closed: bool,
    /// Set if the stream has more records, but the reader cannot deliver them.
    pub cutoff: Option<Cutoff>,
    reservation: Reservation,
}

impl Chunk {
    /// The encoded bytes. They count against the response budget until they are dropped.
    #[must_use]
    pub fn into_bytes(self) -> Bytes {
        self.reservation.attach_to(self.bytes)
    }

    fn set_progress(&mut self, progress: ReadProgress) {
        self.is_at_end = progress.is_at_end;
        self.is_closed = progress.is_closed;
    }
}

/// Where and when the last record of a [`Chunk`] was stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LastRecord {
    /// The [writer](super::HistoryPosition::writer) of the record.
    pub writer: u32,
    /// The LSN of the record.
    pub lsn: Lsn,
    /// When the record was appended, in milliseconds since 1970.
    pub time_ms: u64,
    /// The [stream time](RecordView::stream_time_ms) of the record.
    pub stream_time_ms: u64,
}

/// Why a [`ChunkReader`] cannot deliver the next records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Cutoff {
    /// The next record is beyond a time limit of the reader, or [`ReadLimits::metered_bytes`].
    Limit,
    /// The next record is longer than [`ReadLimits::record_bytes`]. The chunk has no records.
    RecordTooLong {
        /// The length of the record.
        bytes: usize,
    },
    /// The format cannot represent the records of this chunk, so the chunk must not be sent.
    /// Either [`Encoder::finish`] sets this, or the chunk has no records because the encoder does
    /// not [accept](Encoder::accepts) the next one.
    Unencodable,
}

/// Why a chunk could not be read.
#[derive(Debug, Error)]
pub enum ChunkError {
    /// The stream could not be read. The error says whether a retry can succeed.
    #[error(transparent)]
    Read(#[from] ClientError),
    /// The response budget is exhausted. The client may retry.
    #[error(transparent)]
    Memory(#[from] MemoryExhausted),
    /// The client may no longer read the stream. Only a read that was given the client's
    /// permissions fails in this way.
    #[error(transparent)]
    Denied(#[from] PermissionDenied),
    /// The client's issued token is no longer valid, or cannot be confirmed.
    #[error(transparent)]
    Token(#[from] TokenError),
}
