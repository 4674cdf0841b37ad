//! Finds the records inside a batch. Each has a length prefix, which also says whether the record
//! begins with an envelope (its key, headers and timestamp), or was removed by compaction. A prefix
//! can also begin a bundle, which only `entries` reads.

use std::ops::Range;

use super::{BatchHeader, HEADER_BYTES, RECORD_PREFIX_BYTES, level_of};
use crate::bytes::{to_u32, to_u64, to_usize};
use crate::envelope::Envelope;
use crate::layout::Decoder;
use crate::version::{Fault, LEVEL_ENVELOPES};

/// Set in the length prefix of a record that begins with an envelope.
const ENVELOPE_BIT: u32 = 1 << 30;
/// The length prefix of a record that compaction has removed. No bytes follow it.
const REMOVED_PREFIX: u32 = 1 << 31;
/// Set in the length prefix of a bundle.
const BUNDLE_BIT: u32 = 1 << 29;

/// The length prefix of a bundle. `stored_bytes` counts its head, its frame and its margin.
#[inline]
pub fn bundle_prefix(stored_bytes: usize) -> [u8; RECORD_PREFIX_BYTES] {
    (to_u32(stored_bytes) | BUNDLE_BIT).to_le_bytes()
}

/// The length of the bundle that this prefix begins. `None` if it begins a record.
#[inline]
fn bundle_length(prefix: u32) -> Option<usize> {
    let is_bundle = prefix & (REMOVED_PREFIX | ENVELOPE_BIT | BUNDLE_BIT) == BUNDLE_BIT;
    is_bundle.then_some((prefix & !BUNDLE_BIT) as usize)
}

/// The length prefix of a record. `stored_bytes` counts its envelope and its body.
#[inline]
pub fn record_prefix(stored_bytes: usize, has_envelope: bool) -> [u8; RECORD_PREFIX_BYTES] {
    let bit = if has_envelope { ENVELOPE_BIT } else { 0 };
    (to_u32(stored_bytes) | bit).to_le_bytes()
}

/// Where a record is in its batch. Whatever copies a record has to keep its envelope apart from its
/// body, so this is not a plain range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordPlace {
    start: usize,
    body_start: usize,
    end: usize,
}

impl RecordPlace {
    /// The place of a removed record: the empty range at offset 0. No stored record can be there,
    /// because the batch begins with its header.
    pub(crate) const REMOVED: RecordPlace = RecordPlace { start: 0, body_start: 0, end: 0 };

    /// The place of a record whose body follows `envelope`, up to `end`.
    #[inline]
    pub(crate) fn new(envelope: Range<usize>, end: usize) -> RecordPlace {
        RecordPlace { start: envelope.start, body_start: envelope.end, end }
    }

    /// Whether compaction has removed the record. Its envelope and its body are then empty.
    #[inline]
    #[must_use]
    pub fn is_removed(&self) -> bool {
        self.end == 0
    }

    /// The place of a record that fills a buffer of its own.
    #[inline]
    pub fn filling(envelope_bytes: usize, body_bytes: usize) -> RecordPlace {
        RecordPlace { start: 0, body_start: envelope_bytes, end: envelope_bytes + body_bytes }
    }

    /// The envelope. The range is empty if the record has none.
    #[inline]
    #[must_use]
    pub fn envelope(&self) -> Range<usize> {
        self.start..self.body_start
    }

    /// The body.
    #[inline]
    #[must_use]
    pub fn body(&self) -> Range<usize> {
        self.body_start..self.end
    }

    /// The envelope and the body.
    #[inline]
    #[must_use]
    pub fn stored(&self) -> Range<usize> {
        self.start..self.end
    }

    /// The length prefix of the record.
    pub fn prefix(&self) -> [u8; RECORD_PREFIX_BYTES] {
        if self.is_removed() {
            return REMOVED_PREFIX.to_le_bytes();
        }
        record_prefix(self.stored().len(), self.body_start > self.start)
    }

    /// The place in a copy of the batch that begins at `offset`.
    #[inline]
    pub fn relative_to(self, offset: usize) -> RecordPlace {
        RecordPlace {
            start: self.start - offset,
            body_start: self.body_start - offset,
            end: self.end - offset,
        }
    }
}

/// The positions of the records in a batch, in order, as byte ranges of the batch.
#[derive(Clone, Debug)]
pub struct Records {
    /// The offset of the next record's length prefix.
    offset: usize,
    /// The end of the last record.
    end: usize,
    /// Number of records that were not returned yet.
    remaining: u32,
    is_compacted: bool,
    has_bundles: bool,
}

impl Records {
    /// The records of an intact batch with this header.
    #[must_use]
    pub fn new(header: &BatchHeader) -> Records {
        let payload_bytes = header.payload_len();
        let run_bytes = header.runs_len();
        let end = HEADER_BYTES + payload_bytes.saturating_sub(run_bytes);
        Records {
            offset: HEADER_BYTES,
            end,
            remaining: header.record_count,
            is_compacted: header.is_compacted(),
            has_bundles: header.has_bundles,
        }
    }

    /// The byte range of the next record's body in `batch`; `None` after the last.
    ///
    /// # Errors
    /// As for [`Records::next_place_in`].
    #[inline]
    pub fn next_in(&mut self, batch: &[u8]) -> Result<Option<Range<usize>>, Fault> {
        Ok(self.next_place_in(batch)?.map(|place| place.body()))
    }

    /// The place of the next record in `batch`; `None` after the last. In a compacted batch, see
    /// [`RecordPlace::is_removed`].
    ///
    /// # Errors
    /// [`Fault::Field`] if the lengths of the records do not add up to the payload, an envelope is
    /// invalid, or `batch` is too short. No writer produces such a batch. [`Fault::Bundle`] at a
    /// bundle.
    #[inline]
    pub fn next_place_in(&mut self, batch: &[u8]) -> Result<Option<RecordPlace>, Fault> {
        self.next_with(batch, validated_body_start_in)
    }

    /// Like [`Records::next_place_in`], but validates only the length of an envelope.
    #[inline]
    pub(crate) fn next_by_lengths_in(
        &mut self,
        batch: &[u8],
    ) -> Result<Option<RecordPlace>, Fault> {
        self.next_with(batch, body_start_in)
    }

    /// The offset of the next length prefix.
    #[inline]
    pub(crate) fn offset(&self) -> usize {
        self.offset
    }

    /// Where the next entry is, without its prefix, if it is a bundle. Does not move past it.
    #[inline]
    pub(crate) fn next_bundle_in(&self, batch: &[u8]) -> Option<Range<usize>> {
        if !self.has_bundles {
            return None;
        }
        let prefix = u32::from_le_bytes(*batch.get(self.offset..self.end)?.first_chunk()?);
        let start = self.offset + RECORD_PREFIX_BYTES;
        let end = start + bundle_length(prefix)?;
        (end <= self.end).then_some(start..end)
    }

    /// Moves past a bundle with so many records, which ends at `end`.
    pub(crate) fn skip(&mut self, record_count: u32, end: usize) -> Result<(), Fault> {
        self.remaining = self.remaining.checked_sub(record_count).ok_or(Fault::Bundle)?;
        self.offset = end;
        Ok(())
    }

    /// Takes the next record. `find_body` is called only if it has an envelope.
    #[inline]
    fn next_with(
        &mut self,
        batch: &[u8],
        find_body: impl FnOnce(&[u8], Range<usize>) -> Result<usize, Fault>,
    ) -> Result<Option<RecordPlace>, Fault> {
        if self.remaining == 0 {
            return if self.offset == self.end { Ok(None) } else { Err(Fault::Field) };
        }
        let start = self.offset + RECORD_PREFIX_BYTES;
        if start > self.end || self.end > batch.len() {
            return Err(Fault::Field);
        }
        let prefix: u32 = Decoder::new(&batch[self.offset..start]).take()?;
        let end = to_u64(start).saturating_add(u64::from(prefix & !ENVELOPE_BIT));
        if end > to_u64(self.end) {
            if prefix == REMOVED_PREFIX && self.is_compacted {
                self.offset = start;
                self.remaining -= 1;
                return Ok(Some(RecordPlace::REMOVED));
            }
            let is_bundle = self.has_bundles && bundle_length(prefix).is_some();
            return Err(if is_bundle { Fault::Bundle } else { Fault::Field });
        }
        let end = to_usize(end);
        let has_envelope = prefix & ENVELOPE_BIT != 0;
        let body_start = if has_envelope { find_body(batch, start..end)? } else { start };
        self.offset = end;
        self.remaining -= 1;
        Ok(Some(RecordPlace { start, body_start, end }))
    }
}

/// The offset of the body of a record that has an envelope.
#[inline]
fn body_start_in(batch: &[u8], stored: Range<usize>) -> Result<usize, Fault> {
    if level_of(batch) < LEVEL_ENVELOPES {
        return Err(Fault::Field);
    }
    let envelope_bytes = Envelope::length_in(&batch[stored.clone()]).map_err(|_| Fault::Field)?;
    Ok(stored.start + envelope_bytes)
}

/// Like [`body_start_in`], and validates the whole envelope.
fn validated_body_start_in(batch: &[u8], stored: Range<usize>) -> Result<usize, Fault> {
    let body_start = body_start_in(batch, stored.clone())?;
    let envelope = &batch[stored.start..body_start];
    let body = &batch[body_start..stored.end];
    Envelope::decode_with_body(envelope, body).map_err(|_| Fault::Field)?;
    Ok(body_start)
}

/// The places of all records in a batch. See [`Records::next_place_in`] for the error.
#[inline]
pub fn record_places(header: &BatchHeader, batch: &[u8]) -> Result<Vec<RecordPlace>, Fault> {
    places_with(header, batch, validated_body_start_in)
}

/// Like [`record_places`], for callers that read no envelope: it validates only their lengths.
pub fn places_by_lengths(header: &BatchHeader, batch: &[u8]) -> Result<Vec<RecordPlace>, Fault> {
    places_with(header, batch, body_start_in)
}

fn places_with(
    header: &BatchHeader,
    batch: &[u8],
    find_body: impl Fn(&[u8], Range<usize>) -> Result<usize, Fault>,
) -> Result<Vec<RecordPlace>, Fault> {
    let count_max = batch.len() / RECORD_PREFIX_BYTES;
    let mut places = Vec::with_capacity(count_max.min(header.record_count as usize));
    let mut records = Records::new(header);
    while let Some(place) = records.next_with(batch, &find_body)? {
        places.push(place);
    }
    Ok(places)
}
