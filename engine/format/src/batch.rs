//! Batches: the unit of writing, checksums, replication and recovery.
//!
//! Layout and validity: FORMAT.md, "Batches". This module encodes batches, decodes their headers
//! and verifies their checksums. `recovery` and `wal::scan` decide whether a batch continues the
//! log.
//!
//! A batch is a header, its records, its runs, and padding to a block boundary. A run assigns
//! consecutive records to a producer or a stream. FORMAT.md describes each kind of batch. A server
//! may store consecutive records as one compressed bundle: see `entries`.
//!
//! Compaction removes the records that are dead (deleted, trimmed or expired) in one checkpoint,
//! whose LSN is the horizon. A gap is a range of later batches that a compacted batch or a lost
//! range replaces, so that readers skip it. The level of a log (see `version`) says which features
//! it may use.
//!
//! Invariants
//!  BATCH-1. In a header that decodes, `length` is a multiple of 512, is at most `LENGTH_MAX`, and
//!      has space for the payload. A caller may allocate that much.
//!      Test: `every_flipped_bit_is_detected`.
//!  BATCH-2. [`Records`] never reads outside the payload, whatever the bytes are.
//!      Test: `records_stay_inside_the_payload`.

mod records;

use std::ops::Range;

pub use self::records::{RecordPlace, Records, bundle_prefix};
pub use self::records::{places_by_lengths, record_places, record_prefix};
use super::bytes::{checksum, round_up, to_u32, to_usize};
use super::layout::{Decoder, Layout, encode, put};
use super::limits::{BLOCK_BYTES_MIN, COUNT_MAX, all_below_count_max};
use super::stream_runs::is_stream_run;
use super::version::{
    Fault, FormatLevel, LEVEL_10, LEVEL_COMPACTION, LEVEL_PLAIN, LEVEL_STREAMS, MAGIC_BATCH,
    VERSION, VERSION_LOST_RANGE, VERSION_MIN, flags_of_level, is_high_level,
};
use crate::{Epoch, Lsn, layout};

/// The size of a batch header, in bytes.
pub const HEADER_BYTES: usize = 128;
/// The size of the length prefix before each record.
pub const RECORD_PREFIX_BYTES: usize = 4;
/// Maximum length of a batch. The largest record fits with its prefix and header.
pub const LENGTH_MAX: usize = 32 << 20;
const CHECKSUM_AT: usize = HEADER_BYTES - 4;
/// Offset of the version field. In a log whose level is above [`LEVEL_STREAMS`], the field holds
/// that level instead of a version, except in a lost range.
const VERSION_AT: usize = 4;
/// Offset of the flags of the level, which follow the kind.
const FLAGS_AT: usize = 7;
/// Set beside the flags of the level in a batch that may have bundles.
const FLAG_BUNDLES: u8 = 4;
/// Encoded size of a run. All its fields have a fixed size, so the minimum is the exact size.
const RUN_BYTES: usize = ProducerRun::BYTES_MIN;

layout! {
    /// The kind of a batch.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub enum Kind: u8 {
        /// Records.
        1 => Records,
        /// The first batch of an epoch. It has no records.
        2 => EpochStart,
        /// Replaces damaged batches, whose records a repair marked as lost. It has no records.
        3 => LostRange,
        /// The live records of a batch. It also replaces the following batches that have none.
        4 => Compacted,
    }
}

layout! {
    /// Where the log resumes after a [`Kind::LostRange`] or a [`Kind::Compacted`] batch.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Lost {
        /// The first LSN after the lost or removed records.
        pub end_lsn: Lsn,
        /// The offset of the next batch.
        pub end_offset: u64,
        /// The `prev_checksum` of the next batch.
        pub link: u32,
    }
}

layout! {
    /// The decoded header of a batch.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct BatchHeader {
        /// The kind of the batch.
        pub kind: Kind,
        /// The log that the batch belongs to.
        // `After<1>`: the flags of the level precede this field.
        pub log_id: u128 as After<1>,
        /// The segment that it was written to.
        pub segment: u64,
        /// Its offset in the segment; a multiple of the block size.
        pub offset: u64,
        /// LSN of its first record. In an epoch start, the LSN of the next record; in a lost range,
        /// of the first lost record.
        pub base_lsn: Lsn,
        /// Number of records, including removed ones before the gap; 0 in an epoch start and in a
        /// lost range.
        pub record_count: u32,
        /// The length of the batch in bytes, including header and padding.
        pub length: u32,
        /// The epoch of the leader that wrote it.
        pub epoch: Epoch,
        /// The writer's durable LSN when it closed the batch. Recovery takes this as proof that the
        /// records below that LSN were durable. A compacted batch has its horizon here.
        pub durable_lsn: Lsn,
        /// The writer's commit LSN when it closed the batch. A compacted batch has
        /// [`BatchHeader::last_time_ms`] here.
        pub commit_lsn: Lsn,
        /// Wall clock when the batch was closed, in milliseconds since 1970. Never less than in the
        /// previous batch, unless that is a lost range.
        pub time_ms: u64,
        /// Bytes of the records and runs.
        pub payload_bytes: u32,
        /// Number of runs after the records, including stream runs.
        pub producer_run_count: u32,
        /// [`BatchHeader::link`] of the previous batch; 0 in the first batch of a log.
        pub prev_checksum: u32,
        /// Checksum over everything after the header, with padding.
        pub body_checksum: u32,
        /// Checksum over the header. It covers the whole batch, because the header contains
        /// `body_checksum`.
        // `Apart`: `layout!` skips the field, and `encode` and `decode` handle it by hand.
        pub checksum: u32 as Apart,
        /// Where the log resumes, if this batch is a lost range or is compacted.
        pub lost: Option<Lost> as Apart,
        /// Whether the payload may have bundles. `record_count` and the runs count their records,
        /// and `payload_bytes` their stored length.
        pub has_bundles: bool as Apart,
    }
}

impl BatchHeader {
    /// Whether a repair has written this batch in place of damaged ones.
    #[must_use]
    #[inline]
    pub fn is_lost_range(&self) -> bool {
        self.lost.is_some() && !self.is_compacted()
    }

    /// Whether compaction has removed records from this batch, or after it.
    #[must_use]
    #[inline]
    pub fn is_compacted(&self) -> bool {
        self.kind == Kind::Compacted
    }

    /// The LSN of the checkpoint in which the removed records are dead; 0 unless the batch is
    /// compacted.
    #[must_use]
    #[inline]
    pub fn horizon_lsn(&self) -> Lsn {
        if self.is_compacted() { self.durable_lsn } else { Lsn::NONE }
    }

    /// The time of the last batch that this one covers: its own, unless a gap follows it.
    #[must_use]
    #[inline]
    pub fn last_time_ms(&self) -> u64 {
        if self.is_compacted() { self.commit_lsn.get() } else { self.time_ms }
    }

    /// The LSN below which this batch proves that records were durable on the writer's disk; 0 for
    /// a compacted batch, which stores its horizon in that field.
    #[inline]
    pub fn proven_lsn(&self) -> Lsn {
        if self.is_compacted() { Lsn::NONE } else { self.durable_lsn }
    }

    /// Turns this into the header of a compacted batch, after which the log resumes at `end`.
    pub(super) fn make_compacted(&mut self, end: Lost, last_time_ms: u64, horizon_lsn: Lsn) {
        self.kind = Kind::Compacted;
        self.lost = Some(end);
        self.durable_lsn = horizon_lsn;
        self.commit_lsn = Lsn::new(last_time_ms);
    }

    /// The first LSN after the batch, and after the lost or removed records that it covers.
    #[must_use]
    #[inline]
    pub fn end_lsn(&self) -> Lsn {
        self.lost.map_or(self.base_lsn.plus(self.record_count.into()), |lost| lost.end_lsn)
    }

    /// The offset of the next batch: after this one, and after the bytes that it covers.
    #[must_use]
    #[inline]
    pub fn end_offset(&self) -> u64 {
        self.lost.map_or(self.bytes_end(), |lost| lost.end_offset)
    }

    /// The offset just past this batch's own bytes. It differs from [`BatchHeader::end_offset`]
    /// only for a lost range or a compacted batch, which may be followed by a gap.
    #[must_use]
    #[inline]
    pub fn bytes_end(&self) -> u64 {
        self.offset + u64::from(self.length)
    }

    /// The `prev_checksum` that the next batch must have.
    #[must_use]
    #[inline]
    pub fn link(&self) -> u32 {
        self.lost.map_or(self.checksum, |lost| lost.link)
    }

    /// Decodes a header from the first [`HEADER_BYTES`] of `bytes`. Does not check the body.
    ///
    /// # Errors
    /// The [`Fault`] that makes the header invalid.
    pub fn decode(bytes: &[u8]) -> Result<BatchHeader, Fault> {
        let bytes = bytes.get(..HEADER_BYTES).ok_or(Fault::Short)?;
        let (fields, stored_checksum) = bytes.split_at(CHECKSUM_AT);
        let mut decoder = Decoder::new(fields);
        if decoder.take::<u32>()? != MAGIC_BATCH {
            return Err(Fault::Magic);
        }
        let stored_checksum = Decoder::new(stored_checksum).take()?;
        if stored_checksum != checksum(fields) {
            return Err(Fault::Checksum);
        }

        let version = decoder.take()?;
        // Peek at the kind, because the supported versions depend on it.
        let kind = decoder.clone().take();
        let is_supported = match kind {
            Ok(Kind::LostRange) => (VERSION_MIN..=VERSION_LOST_RANGE).contains(&version),
            Ok(Kind::Compacted) => version >= LEVEL_COMPACTION.into() && is_high_level(version),
            _ => (VERSION_MIN..=VERSION).contains(&version) || is_high_level(version),
        };
        if !is_supported {
            return Err(Fault::Version(version));
        }

        let mut header: BatchHeader = decoder.take()?;
        header.checksum = stored_checksum;
        let has_gap = matches!(header.kind, Kind::LostRange | Kind::Compacted);
        header.lost = if has_gap { Some(decoder.take()?) } else { None };
        let rest = decoder.bytes(decoder.left())?;
        header.has_bundles = version >= LEVEL_10.into() && fields[FLAGS_AT] & FLAG_BUNDLES != 0;
        let has_unknown_flags = fields[FLAGS_AT] & !flags_of_level(version) != header.own_flags();
        let reserved_is_zero = !has_unknown_flags && rest.iter().all(|b| *b == 0);
        if reserved_is_zero && header.fields_are_valid() { Ok(header) } else { Err(Fault::Field) }
    }

    /// The flags that describe the batch, and not the level of its log.
    fn own_flags(&self) -> u8 {
        if self.has_bundles { FLAG_BUNDLES } else { 0 }
    }

    /// Bytes of the records and runs.
    fn payload_len(&self) -> usize {
        to_usize(u64::from(self.payload_bytes))
    }

    /// The combined length of the runs, which are stored at the end of the payload.
    fn runs_len(&self) -> usize {
        to_usize(u64::from(self.producer_run_count)) * RUN_BYTES
    }

    fn fields_are_valid(&self) -> bool {
        let length = to_usize(u64::from(self.length));
        let payload_bytes = self.payload_len();
        let prefix_bytes = to_usize(u64::from(self.record_count)) * RECORD_PREFIX_BYTES;
        // A record in a bundle can take less than a length prefix, until it is expanded.
        let expanded_bytes_max = if self.has_bundles { LENGTH_MAX } else { payload_bytes };
        let sizes_are_valid = self.length.is_multiple_of(BLOCK_BYTES_MIN)
            && length <= LENGTH_MAX
            && HEADER_BYTES + payload_bytes <= length
            && self.runs_len() <= payload_bytes
            && prefix_bytes + self.runs_len() <= expanded_bytes_max;
        let position_is_valid = self.base_lsn >= Lsn::FIRST
            && all_below_count_max([self.base_lsn.get(), self.offset, self.segment])
            && (1..COUNT_MAX).contains(&self.epoch.get());
        let progress_is_valid = if self.is_compacted() {
            (self.end_lsn().get()..COUNT_MAX).contains(&self.horizon_lsn().get())
                && self.last_time_ms() >= self.time_ms
        } else {
            self.durable_lsn <= self.base_lsn && self.commit_lsn <= self.base_lsn
        };
        let count_matches_kind = match self.kind {
            Kind::Records => self.record_count > 0,
            Kind::Compacted => true,
            Kind::EpochStart | Kind::LostRange => self.record_count == 0 && !self.has_bundles,
        };
        sizes_are_valid
            && position_is_valid
            && progress_is_valid
            && count_matches_kind
            && self.lost.is_none_or(|lost| {
                lost.end_lsn >= self.base_lsn.plus(self.record_count.into())
                    && lost.end_offset >= self.bytes_end()
                    && all_below_count_max([lost.end_lsn.get(), lost.end_offset])
            })
    }

    /// Whether the body is intact: `batch`, which starts with this header, has the stated length
    /// and matches the body checksum.
    #[must_use]
    #[inline]
    pub fn body_is_whole(&self, batch: &[u8]) -> bool {
        batch.len() == to_usize(u64::from(self.length))
            && checksum(&batch[HEADER_BYTES..]) == self.body_checksum
    }

    /// Encodes the header for a log of this level, and sets its checksum.
    fn encode(&mut self, level: FormatLevel, bytes: &mut [u8]) {
        let (fields, stored) = bytes.split_at_mut(CHECKSUM_AT);
        let version = if self.is_lost_range() {
            VERSION_LOST_RANGE
        } else if level.number() > LEVEL_STREAMS {
            level.number().into()
        } else {
            VERSION
        };
        assert!(!self.has_bundles || version >= LEVEL_10.into(), "bundles need level 10");
        let mut rest = &mut *fields;
        put(&(MAGIC_BATCH, version), &mut rest);
        put(self, &mut rest);
        if let Some(lost) = &self.lost {
            put(lost, &mut rest);
        }
        rest.fill(0);
        fields[FLAGS_AT] = (level.flags() & flags_of_level(version)) | self.own_flags();
        self.checksum = checksum(fields);
        stored.copy_from_slice(&self.checksum.to_le_bytes());
    }
}

/// The length of a batch with this payload, rounded up to whole blocks.
#[must_use]
#[inline]
pub fn batch_bytes(payload_bytes: usize, block_bytes: usize) -> usize {
    round_up(HEADER_BYTES + payload_bytes, block_bytes)
}

/// The level in the version field of an intact batch, or [`LEVEL_PLAIN`] if the field holds an
/// ordinary version. Only levels above [`LEVEL_STREAMS`] are stored.
#[inline]
pub fn level_of(batch: &[u8]) -> u8 {
    batch.get(VERSION_AT).copied().filter(|version| *version > LEVEL_STREAMS).unwrap_or(LEVEL_PLAIN)
}

/// Like [`level_of`], with the flags of that level.
#[inline]
pub fn stated_level(batch: &[u8]) -> FormatLevel {
    FormatLevel::stored_as(level_of(batch), batch.get(FLAGS_AT).copied().unwrap_or(0))
}

/// Whether an intact batch has a level at which its log may be compacted.
#[must_use]
#[inline]
pub fn may_be_compacted(batch: &[u8]) -> bool {
    level_of(batch) >= LEVEL_COMPACTION && stated_level(batch).has_streams()
}

/// Completes a batch in place, for a log without streams; see [`finish_at_level`].
#[inline]
pub fn finish(batch: &mut [u8], payload_bytes: usize, header: &mut BatchHeader) -> u32 {
    finish_at_level(FormatLevel::PLAIN, batch, payload_bytes, header)
}

/// Completes a batch in place. `batch` consists of [`HEADER_BYTES`] reserved for the header, the
/// payload, and zeros up to whole blocks. Sets the lengths and checksums in `header`, writes it,
/// and returns its checksum.
pub fn finish_at_level(
    level: FormatLevel,
    batch: &mut [u8],
    payload_bytes: usize,
    header: &mut BatchHeader,
) -> u32 {
    assert!(batch.len() <= LENGTH_MAX && HEADER_BYTES + payload_bytes <= batch.len());
    header.length = to_u32(batch.len());
    header.payload_bytes = to_u32(payload_bytes);
    header.body_checksum = checksum(&batch[HEADER_BYTES..]);
    header.encode(level, &mut batch[..HEADER_BYTES]);
    header.checksum
}

layout! {
    /// Consecutive records of one producer in a batch. Used to detect a retried append.
    ///
    /// Stream runs use the same structure, with a reserved `producer_id` that no producer can have.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct ProducerRun {
        /// The producer.
        pub producer_id: u128,
        /// The producer's sequence number of the first record.
        pub first_sequence: u64,
        /// Number of records before the run in its batch.
        pub first_record: u32,
        /// Number of records in the run.
        pub record_count: u32,
    }
}

impl ProducerRun {
    /// The encoded size of a run.
    pub const BYTES: usize = RUN_BYTES;

    /// A single run that covers all records of an append.
    #[inline]
    pub fn all(producer_id: u128, first_sequence: u64, records: usize) -> ProducerRun {
        // An append with more records than this exceeds every limit, and is refused later.
        let record_count = u32::try_from(records).unwrap_or(u32::MAX);
        ProducerRun { producer_id, first_sequence, first_record: 0, record_count }
    }

    /// The sequence number after the run.
    #[must_use]
    #[inline]
    pub fn end_sequence(&self) -> u64 {
        self.first_sequence.saturating_add(u64::from(self.record_count))
    }

    /// The bytes of the run in a batch.
    #[inline]
    pub fn encode(&self) -> [u8; RUN_BYTES] {
        encode(self)
    }
}

/// The producer runs of an intact batch. Runs that go beyond its last record are left out; no
/// writer produces them.
#[must_use]
#[inline]
pub fn producer_runs(header: &BatchHeader, batch: &[u8]) -> Vec<ProducerRun> {
    runs(header, batch).filter(|run| !is_stream_run(run)).collect()
}

/// All runs of an intact batch, including those of streams.
pub fn runs<'a>(
    header: &BatchHeader,
    batch: &'a [u8],
) -> impl Iterator<Item = ProducerRun> + use<'a> {
    let end = HEADER_BYTES + header.payload_len();
    let run_bytes = header.runs_len();
    let bytes = match end.checked_sub(run_bytes) {
        Some(start) => batch.get(start..end).unwrap_or_default(),
        None => &[],
    };
    let record_count = header.record_count;
    bytes
        .chunks_exact(RUN_BYTES)
        .filter_map(|bytes| Decoder::new(bytes).take::<ProducerRun>().ok())
        .filter(move |run| {
            run.first_record.checked_add(run.record_count).is_some_and(|end| end <= record_count)
        })
}

/// The runs that overlap the index range `records`, clipped to it and rebased to its start.
pub fn runs_within(header: &BatchHeader, batch: &[u8], records: Range<usize>) -> Vec<ProducerRun> {
    let start = to_u32(records.start);
    let end = to_u32(records.end);
    let mut clipped_runs = Vec::new();
    for run in runs(header, batch) {
        let clipped_start = run.first_record.max(start);
        let clipped_end = (run.first_record + run.record_count).min(end);
        if clipped_start < clipped_end {
            let skipped_records = u64::from(clipped_start - run.first_record);
            clipped_runs.push(ProducerRun {
                producer_id: run.producer_id,
                first_sequence: run.first_sequence.saturating_add(skipped_records),
                first_record: clipped_start - start,
                record_count: clipped_end - clipped_start,
            });
        }
    }
    clipped_runs
}

layout! {
    /// The identity of an epoch, stored in its first batch.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct EpochStart {
        /// Identifies an unbroken succession of leaders. A forced promotion starts a new lineage.
        pub lineage_id: u128,
        /// The random id of the leader's data directory. A recreated directory gets a new id.
        pub incarnation: u128,
        /// A random value that distinguishes the leader's process from others on that directory.
        pub nonce: u128,
    }
}

impl EpochStart {
    /// The length of the encoding.
    pub const BYTES: usize = EpochStart::BYTES_MIN;

    /// The payload of the batch that starts the epoch.
    #[inline]
    pub fn encode(&self) -> [u8; EpochStart::BYTES] {
        encode(self)
    }

    /// The identity in an epoch start. `None` if the batch is of another kind or too short.
    #[must_use]
    pub fn decode(header: &BatchHeader, batch: &[u8]) -> Option<EpochStart> {
        if header.kind != Kind::EpochStart {
            return None;
        }
        Decoder::new(batch.get(HEADER_BYTES..)?).take().ok()
    }
}

#[cfg(test)]
mod tests;
