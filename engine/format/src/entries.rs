//! Finds the *entries* of a batch, each of which is a record or a bundle, and expands a batch to
//! one that has only records. Layout: FORMAT.md, "Bundles". No I/O.
//!
//! Code that copies, counts or indexes stored bytes uses [`Entries`]. Code that needs the records
//! calls [`expand`], or expands single bundles. `batch::Records` fails at a bundle, so no reader
//! can mistake one for a record.
//!
//! Invariants
//!  ENTRIES-1. An expanded batch has at most `LENGTH_MAX` bytes, whatever its bundles claim.
//!      Test: `a_batch_expands_to_a_limited_length`.

use std::ops::Range;

use crate::batch::{
    BatchHeader, HEADER_BYTES, LENGTH_MAX, RECORD_PREFIX_BYTES, RecordPlace, Records,
};
use crate::bundle::Bundle;
use crate::bytes::{to_u32, to_u64};
use crate::version::Fault;

/// A record or a bundle in a batch.
#[derive(Clone, Debug)]
pub struct Entry<'a> {
    /// The number of records before it in the batch.
    pub first_record: u32,
    /// Where it is in the batch, with its length prefix.
    pub bytes: Range<usize>,
    /// What it is.
    pub content: Content<'a>,
}

/// The two kinds of entries.
#[derive(Clone, Copy, Debug)]
pub enum Content<'a> {
    /// One record, which may be removed.
    Record(RecordPlace),
    /// Consecutive records of one stream.
    Bundle(Bundle<'a>),
}

impl Entry<'_> {
    /// The number of its records, including removed ones.
    #[must_use]
    #[inline]
    pub fn record_count(&self) -> u32 {
        match &self.content {
            Content::Record(_) => 1,
            Content::Bundle(bundle) => bundle.head.record_count,
        }
    }

    /// The indices of its records in the batch.
    #[must_use]
    #[inline]
    pub fn records(&self) -> Range<u32> {
        self.first_record..self.first_record + self.record_count()
    }

    /// Where it is in the batch, without its length prefix.
    #[must_use]
    #[inline]
    pub fn stored(&self) -> Range<usize> {
        self.bytes.start + RECORD_PREFIX_BYTES..self.bytes.end
    }

    /// The length of the envelopes and bodies of its records, when they are expanded.
    #[must_use]
    #[inline]
    pub fn record_bytes(&self) -> u64 {
        match &self.content {
            Content::Record(place) => to_u64(place.stored().len()),
            Content::Bundle(bundle) => bundle.head.record_bytes(),
        }
    }
}

/// The entries of a batch, in order. It decompresses nothing.
#[derive(Clone, Debug)]
pub struct Entries {
    records: Records,
    next_record: u32,
    is_compacted: bool,
}

impl Entries {
    /// The entries of an intact batch with this header.
    #[must_use]
    pub fn new(header: &BatchHeader) -> Entries {
        let is_compacted = header.is_compacted();
        Entries { records: Records::new(header), next_record: 0, is_compacted }
    }

    /// The next entry of `batch`; `None` after the last.
    ///
    /// # Errors
    /// As for [`Records::next_place_in`], or [`Fault::Bundle`] if the head of a bundle is invalid.
    #[inline]
    pub fn next_in<'a>(&mut self, batch: &'a [u8]) -> Result<Option<Entry<'a>>, Fault> {
        self.next_with(batch, Records::next_place_in)
    }

    /// Like [`Entries::next_in`], for callers that read no envelope: it validates only its length.
    #[inline]
    pub fn next_by_lengths_in<'a>(&mut self, batch: &'a [u8]) -> Result<Option<Entry<'a>>, Fault> {
        self.next_with(batch, Records::next_by_lengths_in)
    }

    #[inline]
    fn next_with<'a>(
        &mut self,
        batch: &'a [u8],
        next_place: impl FnOnce(&mut Records, &[u8]) -> Result<Option<RecordPlace>, Fault>,
    ) -> Result<Option<Entry<'a>>, Fault> {
        let start = self.records.offset();
        let content = if let Some(stored) = self.records.next_bundle_in(batch) {
            let bundle = Bundle::decode(&batch[stored.clone()])?;
            if !bundle.head.is_complete() && !self.is_compacted {
                return Err(Fault::Bundle);
            }
            self.records.skip(bundle.head.record_count, stored.end)?;
            Content::Bundle(bundle)
        } else {
            let Some(place) = next_place(&mut self.records, batch)? else { return Ok(None) };
            Content::Record(place)
        };
        let bytes = start..self.records.offset();
        let entry = Entry { first_record: self.next_record, bytes, content };
        self.next_record += entry.record_count();
        Ok(Some(entry))
    }
}

/// The entries of an intact batch, by [`Entries::next_by_lengths_in`]. An error is the last item.
#[inline]
pub fn entries<'a>(
    header: &BatchHeader,
    batch: &'a [u8],
) -> impl Iterator<Item = Result<Entry<'a>, Fault>> + use<'a> {
    let mut entries = Entries::new(header);
    let mut has_failed = false;
    std::iter::from_fn(move || {
        if has_failed {
            return None;
        }
        let next = entries.next_by_lengths_in(batch);
        has_failed = next.is_err();
        next.transpose()
    })
}

/// The stored length of each record of a batch. Those of a bundle share its length.
pub(crate) fn stored_lengths(header: &BatchHeader, batch: &[u8]) -> Result<Vec<usize>, Fault> {
    let mut lengths = Vec::new();
    for entry in entries(header, batch) {
        let entry = entry?;
        let bytes = entry.stored().len();
        let count = entry.record_count() as usize;
        match entry.content {
            Content::Record(_) => lengths.push(bytes),
            Content::Bundle(_) => {
                let longer_count = bytes % count;
                lengths.extend((0..count).map(|i| bytes / count + usize::from(i < longer_count)));
            }
        }
    }
    Ok(lengths)
}

/// The stored length of the bundles in an intact batch, up to its first malformed entry.
#[must_use]
pub fn bundle_bytes(header: &BatchHeader, batch: &[u8]) -> usize {
    if !header.has_bundles {
        return 0;
    }
    let bundles = entries(header, batch)
        .map_while(Result::ok)
        .filter(|entry| matches!(entry.content, Content::Bundle(_)));
    bundles.map(|entry| entry.bytes.len()).sum()
}

/// The length that the payload of an intact batch has when it is expanded.
///
/// # Errors
/// An entry is malformed, or the result exceeds the limit of a batch (ENTRIES-1).
pub fn expanded_payload_bytes(header: &BatchHeader, batch: &[u8]) -> Result<usize, Fault> {
    let mut payload_bytes = header.payload_bytes as usize;
    if !header.has_bundles {
        return Ok(payload_bytes);
    }
    for entry in entries(header, batch) {
        let entry = entry?;
        if let Content::Bundle(bundle) = entry.content {
            payload_bytes = payload_bytes - entry.bytes.len() + bundle.head.expanded_bytes as usize;
        }
    }
    if HEADER_BYTES + payload_bytes > LENGTH_MAX {
        return Err(Fault::Bundle);
    }
    Ok(payload_bytes)
}

/// A batch in which ordinary records have replaced the bundles. It exists only in memory.
#[derive(Clone, Debug)]
pub struct ExpandedBatch {
    /// Its header. The position, the length and the checksums are those of the stored batch, so
    /// [`BatchHeader::body_is_whole`] refuses `bytes`.
    pub header: BatchHeader,
    /// The stored header, the records, and the runs.
    pub bytes: Vec<u8>,
}

/// Expands all bundles of an intact batch.
///
/// # Errors
/// An entry is malformed, or the result exceeds the limit of a batch (ENTRIES-1).
pub fn expand(header: &BatchHeader, batch: &[u8]) -> Result<ExpandedBatch, Fault> {
    let payload_bytes = expanded_payload_bytes(header, batch)?;
    let stored = batch.get(..HEADER_BYTES + header.payload_bytes as usize).ok_or(Fault::Short)?;
    let mut bytes = Vec::with_capacity(HEADER_BYTES + payload_bytes);
    let mut copied_end = 0;
    for entry in entries(header, batch) {
        let entry = entry?;
        if let Content::Bundle(bundle) = entry.content {
            bytes.extend_from_slice(&stored[copied_end..entry.bytes.start]);
            bundle.expand_into(&mut bytes)?;
            copied_end = entry.bytes.end;
        }
    }
    bytes.extend_from_slice(&stored[copied_end..]);
    let payload_bytes = to_u32(payload_bytes);
    let header = BatchHeader { payload_bytes, has_bundles: false, ..header.clone() };
    Ok(ExpandedBatch { header, bytes })
}
