//! Appends bundles: records that are stored as one compressed entry of a batch.
//!
//! A part is what an append does to one stream. The planner sees a part with bundles only if these
//! can be stored as they are. Any other such part is expanded to ordinary records before.
//!
//! Invariants
//!  BUNDLES-1. An append has the same result with bundles as with their records. Test:
//!     `twins_store_the_same_records`.

use std::borrow::Cow;

use serde::{Serialize, Serializer};

use super::StreamAppend;
use super::envelope_list::EnvelopeList;
use crate::format::bundle::{ExpandedRecords, NewBundle};
use crate::format::version::LEVEL_10;
use crate::log::shared::LogShared;
use crate::streams::error::StreamError;
use crate::streams::operation::options::TimestampMode;
use crate::streams::operation::settings::StreamSettings;
use crate::streams::replica_streams::ReplicaStreams;
use crate::streams::table::StreamTable;

/// The correction of a timestamp makes a record at most this much longer.
const CORRECTION_BYTES_MAX: usize = 11;

/// A bundle of a part.
#[derive(Clone, Copy, Debug)]
pub(super) struct PartBundle<'a> {
    pub(super) bundle: &'a NewBundle,
    /// The number of ordinary records of the part that precede it.
    pub(super) records_before: usize,
}

impl PartialEq for PartBundle<'_> {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self.bundle, other.bundle) && self.records_before == other.records_before
    }
}

impl Eq for PartBundle<'_> {}

/// Writes only the number of records. No server accepts the description of a part with bundles, so
/// a part that is sent without their records is refused.
impl Serialize for PartBundle<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u32(self.bundle.record_count())
    }
}

#[doc(hidden)]
impl<'a> StreamAppend<'a> {
    /// Adds the records of a bundle. They are stored compressed if the log and the stream allow
    /// that.
    pub fn push_bundle(&mut self, bundle: &'a NewBundle) {
        self.bundles.push(PartBundle { bundle, records_before: self.records.len() });
        self.has_envelopes = true;
    }

    /// Whether the part has records that [`StreamAppend::record_bytes`] does not show.
    #[must_use]
    pub fn has_bundles(&self) -> bool {
        !self.bundles.is_empty()
    }

    /// The number of records, including those in bundles.
    #[must_use]
    pub fn record_count(&self) -> usize {
        let bundled = self.bundles.iter().map(|one| one.bundle.record_count() as usize);
        self.records.len() + bundled.sum::<usize>()
    }

    /// By how much the bundles are shorter than their records.
    #[must_use]
    pub fn bytes_saved_by_bundles(&self) -> usize {
        let bundles = self.bundles.iter().map(|one| one.bundle);
        bundles.map(|bundle| bundle.record_bytes().saturating_sub(bundle.body().len())).sum()
    }
}

/// The records of the bundles of an append.
#[doc(hidden)]
#[derive(Debug)]
pub struct ExpandedBundles<'p> {
    parts: &'p [StreamAppend<'p>],
    /// For each part, the records of each bundle. Empty if the part stays as it is.
    records: Vec<Vec<ExpandedRecords>>,
}

impl<'p> ExpandedBundles<'p> {
    /// Expands all bundles of these parts.
    ///
    /// # Errors
    /// A bundle cannot be decoded.
    pub fn of(parts: &'p [StreamAppend<'p>]) -> Result<ExpandedBundles<'p>, StreamError> {
        ExpandedBundles::of_selected(parts, |_| true)
    }

    /// Expands the bundles that cannot be stored as they are. `None` if there are none.
    pub(super) fn of_unstorable(
        parts: &'p [StreamAppend<'p>],
        table: &StreamTable,
        shared: &LogShared,
    ) -> Result<Option<ExpandedBundles<'p>>, StreamError> {
        let must_expand =
            |part: &StreamAppend<'_>| part.has_bundles() && !is_storable(part, table, shared);
        if !parts.iter().any(must_expand) {
            return Ok(None);
        }
        ExpandedBundles::of_selected(parts, must_expand).map(Some)
    }

    fn of_selected(
        parts: &'p [StreamAppend<'p>],
        is_selected: impl Fn(&StreamAppend<'_>) -> bool,
    ) -> Result<ExpandedBundles<'p>, StreamError> {
        let mut records = Vec::with_capacity(parts.len());
        for part in parts {
            records.push(if is_selected(part) { expand_bundles(part)? } else { Vec::new() });
        }
        Ok(ExpandedBundles { parts, records })
    }

    /// The parts, with ordinary records in place of the expanded bundles.
    #[must_use]
    pub fn parts(&self) -> Vec<StreamAppend<'_>> {
        let mut parts = Vec::with_capacity(self.parts.len());
        for (part, records) in self.parts.iter().zip(&self.records) {
            parts.push(if records.is_empty() { part.clone() } else { with_records(part, records) });
        }
        parts
    }
}

fn expand_bundles(part: &StreamAppend<'_>) -> Result<Vec<ExpandedRecords>, StreamError> {
    let mut expanded = Vec::with_capacity(part.bundles.len());
    let mut bundled_count = 0;
    for PartBundle { bundle, records_before } in &part.bundles {
        expanded.push(bundle.to_records().map_err(|fault| StreamError::InvalidRecord {
            name: part.stream_name().unwrap_or_default().to_owned(),
            record: records_before + bundled_count,
            reason: format!("it cannot be decompressed: {fault}"),
        })?);
        bundled_count += bundle.record_count() as usize;
    }
    Ok(expanded)
}

/// A copy of `part` that has these records in place of its bundles.
fn with_records<'e>(
    part: &'e StreamAppend<'e>,
    expanded: &'e [ExpandedRecords],
) -> StreamAppend<'e> {
    let mut copy = StreamAppend {
        records: Vec::with_capacity(part.record_count()),
        envelopes: EnvelopeList::default(),
        bundles: Vec::new(),
        ..part.clone()
    };
    let copy_ordinary = |copy: &mut StreamAppend<'e>, index: usize| {
        copy.push_record(Cow::Borrowed(part.envelope_bytes(index)), part.records[index]);
    };
    let mut copied_count = 0;
    for (bundle, ExpandedRecords { bytes, places }) in part.bundles.iter().zip(expanded) {
        for index in copied_count..bundle.records_before {
            copy_ordinary(&mut copy, index);
        }
        copied_count = bundle.records_before;
        for place in places {
            copy.push_record(Cow::Borrowed(&bytes[place.envelope()]), &bytes[place.body()]);
        }
    }
    for index in copied_count..part.records.len() {
        copy_ordinary(&mut copy, index);
    }
    copy
}

/// Whether the bundles of a part can be stored as they are.
fn is_storable(part: &StreamAppend<'_>, table: &StreamTable, shared: &LogShared) -> bool {
    // Only ordinary records tell exactly whether one that is near the limit exceeds it.
    let is_within_limit = |one: &PartBundle<'_>| {
        one.bundle.record_bytes_max() + CORRECTION_BYTES_MAX <= shared.config.record_bytes_max
    };
    !part.may_change_settings()
        && part.bundles.iter().all(is_within_limit)
        && part.stream_name().is_some_and(|name| stream_stores_bundles(name, table, shared))
}

/// A bundle yields the stream times of a capped stream with the timestamps of clients. The planner
/// cannot check that its records are JSON.
fn stream_stores_bundles(name: &str, table: &StreamTable, shared: &LogShared) -> bool {
    let Ok(stream) = table.find(name) else { return false };
    let options = stream.options();
    shared.superblock.level().number() >= LEVEL_10
        && !options.uncapped
        && !stream.was_uncapped()
        && options.timestamps != TimestampMode::Arrival
        && !stream.settings().is_some_and(StreamSettings::is_json)
}

impl ReplicaStreams {
    /// Whether the stream would now store a bundle as it is, so that compressing records pays.
    #[doc(hidden)]
    #[must_use]
    pub fn stores_bundles(&self, stream: &str) -> bool {
        self.streams.with_table(|table| stream_stores_bundles(stream, table, self.log.shared()))
    }
}
