//! The record types that readers return, and the memory that backs them.
//!
//! A record shares the memory that its batch was read into, and keeps that memory alive. Records of
//! the newest batches are copied instead, because those batches are in write buffers of several
//! MiB, which the writer needs to reuse. A record of a bundle shares the memory of the expanded
//! bundle.

pub(crate) mod bundles;

use std::fmt;
use std::ops::{Deref, Range};
use std::sync::Arc;

use self::bundles::{BundleKey, Expander, Uncached, stored_end_before};
use crate::disk::{Aligned, Shared};
use crate::error::Corruption;
use crate::format::batch::RecordPlace;
use crate::format::bundle::ExpandedRecords;
use crate::format::entries::{Content, Entries, expanded_payload_bytes};
use crate::format::envelope::Envelope;
use crate::format::version::Fault;
use crate::format::{BatchHeader, to_u64};
use crate::{Epoch, Lsn};

/// Small records are copied out of a write buffer in chunks of this size, and share the copy.
const COPY_BYTES: usize = 32 << 10;
/// A record of at least this length gets its own copy.
const COPIED_ALONE_BYTES: usize = 4 << 10;

/// A record that owns its bytes. It may keep its whole batch in memory, plus up to 128 KiB of
/// neighboring data.
#[derive(Clone, Debug)]
pub struct Record {
    /// The LSN.
    pub lsn: Lsn,
    /// The epoch in which it was written.
    pub epoch: Epoch,
    /// Wall clock of its batch, in milliseconds since 1970. Never less than that of an earlier
    /// record.
    pub time_ms: u64,
    pub(crate) batch: BatchBytes,
    /// Where the record is within `batch`.
    pub(crate) place: RecordPlace,
}

impl Record {
    /// The body.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.batch[self.place.body()]
    }

    /// The key, the headers and the client's timestamp. Only records of streams can have these.
    #[must_use]
    pub fn envelope(&self) -> Envelope<'_> {
        self.borrowed().envelope()
    }

    /// See [`Envelope::stream_time_ms`].
    #[must_use]
    pub fn stream_time_ms(&self) -> u64 {
        self.borrowed().stream_time_ms()
    }

    /// The length of the envelope and the body. Limits and `retain_bytes` count this.
    #[must_use]
    pub fn stored_bytes(&self) -> usize {
        self.place.stored().len()
    }

    /// The same record, borrowed.
    #[must_use]
    pub fn borrowed(&self) -> RecordRef<'_> {
        let Record { lsn, epoch, time_ms, place, .. } = *self;
        RecordRef {
            lsn,
            epoch,
            time_ms,
            envelope: &self.batch[place.envelope()],
            bytes: self.bytes(),
        }
    }
}

impl Deref for Record {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        self.bytes()
    }
}

impl AsRef<[u8]> for Record {
    fn as_ref(&self) -> &[u8] {
        self.bytes()
    }
}

/// A record borrowed from its reader.
#[derive(Clone, Copy, Debug)]
pub struct RecordRef<'a> {
    /// The LSN.
    pub lsn: Lsn,
    /// The epoch in which it was written.
    pub epoch: Epoch,
    /// Wall clock of its batch, in milliseconds since 1970. Never less than that of an earlier
    /// record.
    pub time_ms: u64,
    /// A valid envelope, or nothing.
    envelope: &'a [u8],
    bytes: &'a [u8],
}

impl<'a> RecordRef<'a> {
    /// The body.
    #[must_use]
    pub fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// The key, the headers and the client's timestamp. Only records of streams can have these.
    #[must_use]
    pub fn envelope(&self) -> Envelope<'a> {
        Envelope::of_valid(self.envelope)
    }

    /// See [`Envelope::stream_time_ms`].
    #[must_use]
    pub fn stream_time_ms(&self) -> u64 {
        self.envelope().stream_time_ms(self.time_ms)
    }

    /// The length of the envelope and the body. Limits and `retain_bytes` count this.
    #[must_use]
    pub fn stored_bytes(&self) -> usize {
        self.envelope.len() + self.bytes.len()
    }
}

/// # For servers
///
/// These methods may change in any release.
impl<'a> RecordRef<'a> {
    /// A record that was not read from a log of this process.
    #[must_use]
    pub fn from_fields(
        lsn: Lsn,
        epoch: Epoch,
        time_ms: u64,
        envelope: Envelope<'a>,
        bytes: &'a [u8],
    ) -> RecordRef<'a> {
        RecordRef { lsn, epoch, time_ms, envelope: envelope.encoded(), bytes }
    }
}

impl Deref for RecordRef<'_> {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        self.bytes
    }
}

impl AsRef<[u8]> for RecordRef<'_> {
    fn as_ref(&self) -> &[u8] {
        self.bytes
    }
}

/// The bytes of a verified batch.
#[derive(Clone)]
pub(crate) enum BatchBytes {
    /// In a write buffer, as one of the newest batches.
    Hot(Shared),
    /// In this range of a larger read from the disk.
    Chunk(Arc<Aligned>, Range<usize>),
    /// In an allocation of its own.
    Read(Arc<[u8]>),
    /// Only the records of one bundle of the batch.
    Expanded(Arc<ExpandedRecords>),
}

impl Deref for BatchBytes {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        match self {
            BatchBytes::Hot(shared) => shared,
            BatchBytes::Chunk(chunk, range) => &chunk[range.clone()],
            BatchBytes::Read(bytes) => bytes,
            BatchBytes::Expanded(expanded) => &expanded.bytes,
        }
    }
}

/// All or part of a batch, in memory that an owned [`Record`] may hold on to indefinitely. It is
/// never a write buffer.
#[derive(Clone, Debug)]
pub(crate) struct KeptBytes {
    bytes: BatchBytes,
    /// The range of the batch that `bytes` contains.
    part: Range<usize>,
}

impl KeptBytes {
    /// Keeps at least `part` of a batch alive. If the batch is in a write buffer, `part` is copied.
    /// Otherwise the whole batch is shared.
    pub(crate) fn of(batch: &BatchBytes, part: Range<usize>) -> KeptBytes {
        match batch {
            BatchBytes::Hot(hot) => {
                KeptBytes { bytes: BatchBytes::Read(hot[part.clone()].into()), part }
            }
            BatchBytes::Chunk(..) | BatchBytes::Read(_) | BatchBytes::Expanded(_) => {
                KeptBytes { bytes: batch.clone(), part: 0..batch.len() }
            }
        }
    }

    /// The length of the kept part.
    pub(crate) fn len(&self) -> usize {
        self.part.len()
    }

    /// This range of the batch, which must be inside the kept part.
    pub(crate) fn get(&self, range: Range<usize>) -> &[u8] {
        &self.bytes[range.start - self.part.start..range.end - self.part.start]
    }

    /// The record at this place in the batch. The place must be inside the kept part.
    pub(crate) fn record(&self, header: &BatchHeader, lsn: Lsn, place: RecordPlace) -> Record {
        Record {
            lsn,
            epoch: header.epoch,
            time_ms: header.time_ms,
            batch: self.bytes.clone(),
            place: place.relative_to(self.part.start),
        }
    }
}

/// The records of a verified batch, in order.
#[derive(Debug)]
pub(crate) struct BatchRecords {
    pub(crate) header: BatchHeader,
    pub(crate) bytes: BatchBytes,
    /// The result of [`BatchRecords::stored_end`], once it is known.
    stored_end: Option<Lsn>,
    entries: Entries,
    /// The bundle that has the last returned record.
    bundle: Option<OpenBundle>,
    next: Lsn,
    /// The memory that the last owned record shares. The next records may share it too.
    kept: Option<KeptBytes>,
}

/// A bundle whose records are being returned.
#[derive(Debug)]
struct OpenBundle {
    expanded: Arc<ExpandedRecords>,
    next_index: usize,
}

impl BatchRecords {
    pub(crate) fn new(header: BatchHeader, bytes: BatchBytes) -> BatchRecords {
        let entries = Entries::new(&header);
        let next = header.base_lsn;
        let stored_end = (!header.is_compacted()).then(|| header.end_lsn());
        BatchRecords { header, bytes, stored_end, entries, bundle: None, next, kept: None }
    }

    /// The LSN after the last record that compaction has not removed.
    pub(crate) fn stored_end(&mut self, expander: &dyn Expander) -> Lsn {
        *self.stored_end.get_or_insert_with(|| {
            // Invalid lengths are reported when the reader gets to them.
            stored_end_before(&self.header, &self.bytes, Lsn::MAX, expander)
                .unwrap_or_else(|_| self.header.end_lsn())
        })
    }

    /// The memory that the owned records of the batch may keep.
    pub(crate) fn expanded_bytes(&self) -> u64 {
        let payload_bytes = expanded_payload_bytes(&self.header, &self.bytes).unwrap_or(0);
        to_u64(payload_bytes.max(self.bytes.len()))
    }

    /// The LSN and the place of the next record at or after `from`. Skips removed records.
    #[inline]
    pub(crate) fn next_lsn_and_place(
        &mut self,
        from: Lsn,
        expander: &dyn Expander,
    ) -> Result<Option<(Lsn, RecordPlace)>, Corruption> {
        loop {
            let place = self.next_place(from, expander).map_err(|fault| {
                let BatchHeader { segment, offset, .. } = self.header;
                Corruption { segment, offset, lsn: self.next, fault }
            })?;
            let Some(place) = place else { return Ok(None) };
            let lsn = self.next;
            self.next = lsn.next();
            if lsn >= from && !place.is_removed() {
                return Ok(Some((lsn, place)));
            }
        }
    }

    /// The place of the record at `self.next`, after moving that past the bundles before `from`.
    #[inline]
    fn next_place(
        &mut self,
        from: Lsn,
        expander: &dyn Expander,
    ) -> Result<Option<RecordPlace>, Fault> {
        loop {
            if let Some(open) = &mut self.bundle {
                if let Some(place) = open.expanded.places.get(open.next_index) {
                    open.next_index += 1;
                    return Ok(Some(*place));
                }
                self.bundle = None;
            }
            let Some(entry) = self.entries.next_in(&self.bytes)? else { return Ok(None) };
            let bundle = match entry.content {
                Content::Record(place) => return Ok(Some(place)),
                Content::Bundle(bundle) => bundle,
            };
            let end_lsn = self.next.plus(bundle.head.record_count.into());
            if end_lsn <= from || bundle.head.kept_count == 0 {
                self.next = end_lsn;
            } else {
                let key = BundleKey::new(&self.header, self.next, bundle.head);
                let expanded = expander.expand(key, &bundle)?;
                self.bundle = Some(OpenBundle { expanded, next_index: 0 });
            }
        }
    }

    /// Borrows the record whose LSN and place [`BatchRecords::next_lsn_and_place`] has returned.
    #[inline]
    pub(crate) fn borrow(&self, lsn: Lsn, place: RecordPlace) -> RecordRef<'_> {
        let BatchHeader { epoch, time_ms, .. } = self.header;
        let batch = self.bundle.as_ref().map_or(&*self.bytes, |open| &open.expanded.bytes[..]);
        RecordRef {
            lsn,
            epoch,
            time_ms,
            envelope: &batch[place.envelope()],
            bytes: &batch[place.body()],
        }
    }

    /// Builds an owned record from the LSN and place that [`BatchRecords::next_lsn_and_place`] has
    /// just returned. The reader ends at `end_lsn`, so later records are not copied.
    pub(crate) fn record(&mut self, lsn: Lsn, place: RecordPlace, end_lsn: Lsn) -> Record {
        if let Some(open) = &self.bundle {
            let BatchHeader { epoch, time_ms, .. } = self.header;
            let batch = BatchBytes::Expanded(Arc::clone(&open.expanded));
            return Record { lsn, epoch, time_ms, batch, place };
        }
        let range = place.stored();
        // Reuse the previous copy only if it also contains this record.
        if self.kept.as_ref().is_some_and(|kept| kept.part.end < range.end) {
            self.kept = None;
        }
        let kept = self.kept.get_or_insert_with(|| {
            let is_last = lsn.next() >= end_lsn.min(self.header.end_lsn());
            let end = if is_last || range.len() >= COPIED_ALONE_BYTES {
                range.end
            } else {
                self.bytes.len().min(range.start + COPY_BYTES)
            };
            KeptBytes::of(&self.bytes, range.start..end)
        });
        kept.record(&self.header, lsn, place)
    }

    /// The next record at or after `from`.
    pub(crate) fn next_from(&mut self, from: Lsn) -> Result<Option<Record>, Corruption> {
        let next = self.next_lsn_and_place(from, &Uncached)?;
        Ok(next.map(|(lsn, place)| self.record(lsn, place, Lsn::MAX)))
    }
}

impl fmt::Debug for BatchBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BatchBytes({} bytes)", self.len())
    }
}

#[cfg(not(shuttle))]
#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;
    use crate::disk::sim::SimDisk;
    use crate::streams::{StreamLog, StreamSettings};

    /// The memory that a record keeps alive.
    fn kept_bytes(record: &Record) -> usize {
        match &record.batch {
            BatchBytes::Hot(_) => panic!("the record at {} keeps a write buffer", record.lsn),
            BatchBytes::Chunk(chunk, _) => chunk.len(),
            BatchBytes::Read(_) | BatchBytes::Expanded(_) => record.batch.len(),
        }
    }

    #[test]
    fn a_record_keeps_no_write_buffer() {
        let config = Config::with_segment_bytes(4 << 20);
        let streams = StreamLog::open_on(Arc::new(SimDisk::new(1)), config).unwrap();
        let log = streams.log();
        // Empty records, small ones, and some that are copied alone.
        let batch: Vec<Vec<u8>> = (0..100).map(|n| vec![n; usize::from(n % 50) * 100]).collect();
        let lsns = log.append_batch(&batch).unwrap();

        let one = log.read(lsns.start.plus(3)).unwrap();
        assert_eq!(one.bytes(), batch[3]);
        assert_eq!(kept_bytes(&one), 300);

        let mut tail = log.tail(lsns.start).unwrap();
        let mut records = log.iter(lsns).unwrap();
        for expected in &batch {
            for record in [records.next().unwrap().unwrap(), tail.next_record().unwrap().unwrap()] {
                assert_eq!(record.bytes(), expected);
                assert!(kept_bytes(&record) <= COPY_BYTES);
            }
        }

        streams.create("keys", StreamSettings::default()).unwrap();
        streams.append("keys", &["a", "", "bc"]).unwrap();
        let found: Vec<_> = streams.read("keys", 0).unwrap().map(Result::unwrap).collect();
        assert!(found.iter().map(|record| &**record).eq([&b"a"[..], b"", b"bc"]));
        assert!(found.iter().all(|record| kept_bytes(&record.record) < 100));
    }
}
