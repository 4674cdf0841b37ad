//! What a reader of streams takes from a batch: records, and bundles that are not expanded yet. A
//! piece is one of these. Performs no I/O.
//!
//! A bundle is several records of one stream that are stored as one compressed entry of a batch.

use std::ops::Range;
use std::sync::Arc;

use super::places::{PlacedBundle, Places, Stretch};
use super::{StreamRecord, malformed_records};
use crate::error::{Corruption, ReadError};
use crate::format::batch::{BatchHeader, HEADER_BYTES, RecordPlace};
use crate::format::bundle::Bundle;
use crate::format::bytes::to_u64;
use crate::format::version::Fault;
use crate::record::bundles::{BundleKey, Expander};
use crate::record::{BatchBytes, KeptBytes, Record};
use crate::{Epoch, Lsn, LsnRange};

/// Consecutive records of a stream, compressed as they are stored.
#[doc(hidden)]
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StreamBundle {
    /// The sequence numbers of the records.
    pub sequences: Range<u64>,
    /// The LSNs of the records.
    pub lsns: LsnRange,
    /// The epoch in which they were written.
    pub epoch: Epoch,
    /// Wall clock of their batch, in milliseconds since 1970.
    pub time_ms: u64,
    key: BundleKey,
    /// The offset of the batch in its segment.
    batch_offset: u64,
    kept: KeptBytes,
    /// Where the bundle is in its batch.
    stored: Range<usize>,
}

impl StreamBundle {
    /// The head and the compressed bytes.
    #[must_use]
    pub fn bundle(&self) -> Bundle<'_> {
        Bundle::decode(self.kept.get(self.stored.clone())).expect("the head was decoded before")
    }

    /// The records that compaction has not removed, from `first_sequence` on.
    pub(in crate::streams) fn records_from(
        &self,
        first_sequence: u64,
        expander: &dyn Expander,
    ) -> Result<Vec<StreamRecord>, ReadError> {
        let expanded = expander.expand(self.key, &self.bundle()).map_err(|fault| {
            let offset = self.batch_offset + to_u64(HEADER_BYTES);
            Corruption { segment: self.key.segment, offset, lsn: self.lsns.start, fault }
        })?;
        let mut records = Vec::new();
        for (index, place) in (0..).zip(&expanded.places) {
            let sequence = self.sequences.start.saturating_add(index);
            if sequence >= first_sequence && !place.is_removed() {
                let record = Record {
                    lsn: self.lsns.start.plus(index),
                    epoch: self.epoch,
                    time_ms: self.time_ms,
                    batch: BatchBytes::Expanded(Arc::clone(&expanded)),
                    place: *place,
                };
                records.push(StreamRecord { sequence, record });
            }
        }
        Ok(records)
    }
}

/// A record or a bundle of one stream.
#[derive(Clone, Debug)]
pub(in crate::streams) enum Piece {
    Record(StreamRecord),
    Bundle(Box<StreamBundle>),
}

impl Piece {
    #[inline]
    pub(in crate::streams) fn sequences(&self) -> Range<u64> {
        match self {
            Piece::Record(one) => one.sequence..one.sequence.saturating_add(1),
            Piece::Bundle(bundle) => bundle.sequences.clone(),
        }
    }

    #[inline]
    pub(in crate::streams) fn lsns(&self) -> LsnRange {
        match self {
            Piece::Record(one) => one.record.lsn..one.record.lsn.next(),
            Piece::Bundle(bundle) => bundle.lsns.clone(),
        }
    }

    /// The length of the envelopes and bodies of the records, when they are expanded.
    #[inline]
    pub(in crate::streams) fn record_bytes(&self) -> u64 {
        match self {
            Piece::Record(one) => to_u64(one.record.stored_bytes()),
            Piece::Bundle(bundle) => bundle.bundle().head.record_bytes(),
        }
    }

    /// The length of the part of its batch that the piece keeps in memory.
    pub(in crate::streams) fn kept_bytes(&self) -> usize {
        match self {
            Piece::Record(one) => one.record.batch.len(),
            Piece::Bundle(bundle) => bundle.kept.len(),
        }
    }

    /// Passes the record, or the records of the bundle, to `visit`.
    #[inline]
    pub(in crate::streams) fn expand(
        self,
        expander: &dyn Expander,
        mut visit: impl FnMut(StreamRecord),
    ) -> Result<(), ReadError> {
        match self {
            Piece::Record(record) => visit(record),
            Piece::Bundle(bundle) => bundle.records_from(0, expander)?.into_iter().for_each(visit),
        }
        Ok(())
    }
}

/// Consecutive records of one stream in a batch.
pub(in crate::streams) struct LocatedRun {
    /// Their indexes in the [`Places`].
    pub(in crate::streams) records: Range<u32>,
    pub(in crate::streams) first_lsn: Lsn,
    pub(in crate::streams) first_sequence: u64,
}

impl LocatedRun {
    /// Passes the pieces of the run to `visit`, except those that compaction has removed. `places`
    /// describes `batch`, which may be only some runs of the batch with this header.
    pub(in crate::streams) fn for_each_piece(
        &self,
        header: &BatchHeader,
        batch: &BatchBytes,
        places: &Places<'_>,
        mut visit: impl FnMut(Piece) -> Result<(), ReadError>,
    ) -> Result<(), ReadError> {
        for stretch in places.stretches(self.records.clone()) {
            let records = stretch.records();
            if records.start < self.records.start || records.end > self.records.end {
                // No writer puts a bundle into several runs.
                return Err(malformed_records(header, Fault::Bundle));
            }
            let skipped = u64::from(records.start - self.records.start);
            let lsn = self.first_lsn.plus(skipped);
            let sequence = self.first_sequence.saturating_add(skipped);
            match stretch {
                Stretch::Records { places, .. } => {
                    let Some(bytes) = keep_records(batch, places) else { continue };
                    for (index, place) in (0..).zip(places).filter(|(_, one)| !one.is_removed()) {
                        let record = bytes.record(header, lsn.plus(index), *place);
                        let sequence = sequence.saturating_add(index);
                        visit(Piece::Record(StreamRecord { sequence, record }))?;
                    }
                }
                Stretch::Bundle(placed) if placed.bundle.head.kept_count == 0 => {}
                Stretch::Bundle(placed) => {
                    let bundle = keep_bundle(header, batch, placed, lsn, sequence);
                    visit(Piece::Bundle(Box::new(bundle)))?;
                }
            }
        }
        Ok(())
    }
}

/// The memory for these records. `None` if all of them are removed.
fn keep_records(batch: &BatchBytes, places: &[RecordPlace]) -> Option<KeptBytes> {
    let first = places.iter().find(|place| !place.is_removed())?;
    let last = places.iter().rfind(|place| !place.is_removed())?;
    Some(KeptBytes::of(batch, first.stored().start..last.stored().end))
}

fn keep_bundle(
    header: &BatchHeader,
    batch: &BatchBytes,
    placed: &PlacedBundle<'_>,
    first_lsn: Lsn,
    first_sequence: u64,
) -> StreamBundle {
    let count = u64::from(placed.bundle.head.record_count);
    StreamBundle {
        sequences: first_sequence..first_sequence.saturating_add(count),
        lsns: first_lsn..first_lsn.plus(count),
        epoch: header.epoch,
        time_ms: header.time_ms,
        key: BundleKey::new(header, first_lsn, placed.bundle.head),
        batch_offset: header.offset,
        kept: KeptBytes::of(batch, placed.stored.clone()),
        stored: placed.stored.clone(),
    }
}
