//! The records of simulated clients. Each describes its own append, so that the checker can verify
//! a log by reading it.

use std::io::BufRead;

use cairnlog_engine::Lsn;
use cairnlog_format::BatchHeader;
use cairnlog_format::entries::expand;

/// The header has this many numbers of 8 bytes each.
const HEADER_FIELDS: usize = 5;
pub(super) const HEADER_BYTES: usize = 8 * HEADER_FIELDS;
/// The streams that get records without conditions, and are deleted at times.
pub(super) const SCRATCH_STREAMS: [&str; 5] = ["s0", "s1", "s2", "s3", "s4"];
/// The fourth field of a record in one of these streams. It is distinctive, so that a search of raw
/// files finds such records.
const IN_STREAM: u64 = u64::from_le_bytes(*b"\xffscratch");
/// The offset of that field.
const KIND_OFFSET: usize = 24;
/// Every batch begins at a multiple of this.
const BATCH_ALIGNMENT_BYTES: usize = 512;

/// The streams that have limits of age, size or idleness.
pub(super) const LIMITED_STREAMS: [&str; 12] =
    ["l0", "l1", "l2", "l3", "l4", "l5", "l6", "l7", "l8", "l9", "l10", "l11"];

/// What a record says about itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordHeader {
    /// Unique in a run. A retry sends the same record again.
    pub(super) number: u64,
    /// `None` if the append is not idempotent.
    pub(super) origin: Option<Origin>,
    pub(super) condition: Condition,
}

/// The producer of a record, and the record's sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    /// Never 0.
    pub(super) producer_id: u64,
    pub(super) sequence: u64,
}

/// The condition under which a record may be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    None,
    /// The record must get this LSN.
    Lsn(Lsn),
    /// The record must get this sequence number in the stream of jobs.
    Job(u64),
    /// The record is the result of this job. Its append moves the position of the workers past the
    /// job, and requires that position to be at the job.
    Result(u64),
    /// No condition. The record is in the one of [`SCRATCH_STREAMS`] with this index.
    InStream(usize),
    /// No condition. The record is in the one of [`LIMITED_STREAMS`] with this index.
    InLimitedStream(usize),
    /// No condition. The rest of the record describes a change of a stream with keys.
    Keyed,
}

impl RecordHeader {
    /// A record with this header, and `padding_bytes` after it.
    pub(super) fn encode(&self, padding_bytes: usize) -> Vec<u8> {
        let origin = self.origin.unwrap_or(Origin { producer_id: 0, sequence: 0 });
        let (kind, value) = match self.condition {
            Condition::None => (0, 0),
            Condition::Lsn(lsn) => (1, lsn.get()),
            Condition::Job(job) => (2, job),
            Condition::Result(job) => (3, job),
            Condition::InLimitedStream(index) => (4, index as u64),
            Condition::Keyed => (5, 0),
            Condition::InStream(index) => (IN_STREAM, index as u64),
        };
        let fields: [u64; HEADER_FIELDS] =
            [self.number, origin.producer_id, origin.sequence, kind, value];
        let mut record = fields.map(u64::to_le_bytes).concat();
        record.resize(record.len() + padding_bytes, record[0]);
        record
    }

    /// `None` for a record that no simulated client has made, such as an operation on a stream.
    pub(super) fn decode(record: &[u8]) -> Option<RecordHeader> {
        let (fields, _) = record.as_chunks::<8>();
        let fields = fields.first_chunk::<HEADER_FIELDS>()?.map(u64::from_le_bytes);
        let [number, producer_id, sequence, kind, value] = fields;
        let condition = match kind {
            0 => Condition::None,
            1 => Condition::Lsn(Lsn::new(value)),
            2 => Condition::Job(value),
            3 => Condition::Result(value),
            4 => Condition::InLimitedStream(usize::try_from(value).ok()?),
            5 => Condition::Keyed,
            IN_STREAM => Condition::InStream(usize::try_from(value).ok()?),
            // Operations are JSON, so they have no zero bytes.
            _ => return None,
        };
        let origin = (producer_id != 0).then_some(Origin { producer_id, sequence });
        Some(RecordHeader { number, origin, condition })
    }
}

/// The numbers of all records of [`SCRATCH_STREAMS`] whose headers occur anywhere in `content`, or
/// in a bundle of an intact batch.
pub(super) fn numbers_in_streams(content: &[u8]) -> Vec<u64> {
    let mut numbers = numbers_of_headers(content);
    for start in (0..content.len()).step_by(BATCH_ALIGNMENT_BYTES) {
        if let Ok(header) = BatchHeader::decode(&content[start..])
            && header.has_bundles
            && let Some(batch) = content[start..].get(..header.length as usize)
            && header.body_is_whole(batch)
        {
            let expanded = expand(&header, batch).expect("an intact batch has valid bundles");
            numbers.extend(numbers_of_headers(&expanded.bytes));
        }
    }
    numbers
}

fn numbers_of_headers(content: &[u8]) -> Vec<u64> {
    let mut numbers = Vec::new();
    let mut rest = content;
    // This search for the first byte of the field is fast in an unoptimized build too.
    while rest.skip_until(IN_STREAM.to_le_bytes()[0]).is_ok_and(|skipped| skipped > 0) {
        let start = (content.len() - rest.len()).checked_sub(KIND_OFFSET + 1);
        let header = start.and_then(|start| RecordHeader::decode(&content[start..]));
        let in_stream = header.filter(|header| matches!(header.condition, Condition::InStream(_)));
        numbers.extend(in_stream.map(|header| header.number));
    }
    numbers
}
