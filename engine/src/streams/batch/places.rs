//! Finds records in a batch by their indexes, without expanding its bundles. Performs no I/O.
//!
//! A bundle is several records that are stored as one compressed entry. A stretch is either one
//! bundle, or consecutive ordinary records.

use std::ops::Range;

use crate::format::batch::{
    BatchHeader, RECORD_PREFIX_BYTES, RecordPlace, places_by_lengths, record_places,
};
use crate::format::bundle::Bundle;
use crate::format::bytes::{to_u32, to_u64};
use crate::format::entries::{Content, Entries, Entry, entries};
use crate::format::version::Fault;

/// Where the records and the bundles of one batch are.
#[derive(Debug, Default)]
pub(in crate::streams) struct Places<'a> {
    /// The records that are in no bundle.
    ordinary: Vec<RecordPlace>,
    bundles: Vec<PlacedBundle<'a>>,
}

/// A bundle in its batch.
#[derive(Debug)]
pub(in crate::streams) struct PlacedBundle<'a> {
    /// The indexes of its records.
    pub(in crate::streams) records: Range<u32>,
    /// Its bytes, without the length prefix.
    pub(in crate::streams) stored: Range<usize>,
    pub(in crate::streams) bundle: Bundle<'a>,
    /// The number of ordinary records before it.
    ordinary_before: usize,
}

/// Consecutive records of a batch that are stored in the same way.
#[derive(Clone, Copy, Debug)]
pub(in crate::streams) enum Stretch<'p> {
    /// Ordinary records, the first of which has the index `first_record`. Never empty.
    Records {
        first_record: u32,
        places: &'p [RecordPlace],
    },
    Bundle(&'p PlacedBundle<'p>),
}

impl<'a> Places<'a> {
    /// The places in an intact batch. Validates the envelopes of the ordinary records.
    pub(in crate::streams) fn of(header: &BatchHeader, batch: &'a [u8]) -> Result<Self, Fault> {
        if !header.has_bundles {
            return Ok(Places { ordinary: record_places(header, batch)?, bundles: Vec::new() });
        }
        let mut places = Places::default();
        let mut entries = Entries::new(header);
        while let Some(entry) = entries.next_in(batch)? {
            places.push(&entry);
        }
        Ok(places)
    }

    /// Like [`Places::of`], for callers that read no envelope.
    pub(in crate::streams) fn by_lengths(
        header: &BatchHeader,
        batch: &'a [u8],
    ) -> Result<Self, Fault> {
        if !header.has_bundles {
            return Ok(Places { ordinary: places_by_lengths(header, batch)?, bundles: Vec::new() });
        }
        let mut places = Places::default();
        for entry in entries(header, batch) {
            places.push(&entry?);
        }
        Ok(places)
    }

    fn push(&mut self, entry: &Entry<'a>) {
        match entry.content {
            Content::Record(place) => self.ordinary.push(place),
            Content::Bundle(bundle) => self.bundles.push(PlacedBundle {
                records: entry.records(),
                stored: entry.stored(),
                bundle,
                ordinary_before: self.ordinary.len(),
            }),
        }
    }

    /// The number of ordinary records and bundles.
    pub(in crate::streams) fn piece_count(&self) -> usize {
        self.ordinary.len() + self.bundles.len()
    }

    /// The stretches with these records, which the batch must have. The first and the last bundle
    /// may have further records.
    pub(in crate::streams) fn stretches(
        &self,
        records: Range<u32>,
    ) -> impl Iterator<Item = Stretch<'_>> {
        let mut next = records.start;
        std::iter::from_fn(move || {
            if next >= records.end {
                return None;
            }
            let stretch = self.first_stretch(next..records.end);
            next = stretch.records().end;
            Some(stretch)
        })
    }

    fn first_stretch(&self, records: Range<u32>) -> Stretch<'_> {
        let position = self.bundles.partition_point(|one| one.records.end <= records.start);
        let end = match self.bundles.get(position) {
            Some(one) if one.records.start <= records.start => return Stretch::Bundle(one),
            Some(later) => later.records.start.min(records.end),
            None => records.end,
        };
        let first = match self.bundles[..position].last() {
            Some(one) => one.ordinary_before + (records.start - one.records.end) as usize,
            None => records.start as usize,
        };
        let places = &self.ordinary[first..][..(end - records.start) as usize];
        Stretch::Records { first_record: records.start, places }
    }

    /// The bytes of the batch that have exactly these records, with their length prefixes. `None`
    /// if the first or the last one is removed, or shares its bundle with a record outside.
    pub(in crate::streams) fn bytes_of(&self, records: &Range<u32>) -> Option<Range<usize>> {
        let first = self.stretches(records.clone()).next()?;
        let last = self.first_stretch(records.end - 1..records.end);
        if first.records().start != records.start || last.records().end != records.end {
            return None;
        }
        let start = match first {
            Stretch::Records { places, .. } => places[0].stored().start,
            Stretch::Bundle(one) => one.stored.start,
        };
        let end = match last {
            Stretch::Records { places, .. } => places[0].stored().end,
            Stretch::Bundle(one) => one.stored.end,
        };
        // The place of a removed record is the empty range at 0.
        Some(start.checked_sub(RECORD_PREFIX_BYTES)?..end).filter(|bytes| !bytes.is_empty())
    }
}

impl Stretch<'_> {
    /// The indexes of the records in their batch.
    pub(in crate::streams) fn records(&self) -> Range<u32> {
        match *self {
            Stretch::Records { first_record, places } => {
                first_record..first_record + to_u32(places.len())
            }
            Stretch::Bundle(one) => one.records.clone(),
        }
    }

    /// The length of the envelopes and bodies of the records, when they are expanded.
    pub(in crate::streams) fn record_bytes(&self) -> u64 {
        match self {
            Stretch::Records { places, .. } => {
                to_u64(places.iter().map(|place| place.stored().len()).sum())
            }
            Stretch::Bundle(one) => one.bundle.head.record_bytes(),
        }
    }
}
