//! How readers get the records of a bundle: several records that are stored as one compressed entry
//! of a batch. A reader expands one bundle at a time, and only if it needs one of its records.

use std::sync::Arc;

use crate::Lsn;
use crate::format::BatchHeader;
use crate::format::bundle::{Bundle, BundleHead, ExpandedRecords};
use crate::format::bytes::to_u64;
use crate::format::entries::{Content, entries};
use crate::format::version::Fault;

/// Identifies the bytes of a stored bundle. A bundle that has lost records gets another key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BundleKey {
    pub(crate) segment: u64,
    first_lsn: Lsn,
    batch_checksum: u32,
    head: BundleHead,
}

impl BundleKey {
    /// The key of the bundle at `first_lsn` in the batch with this header.
    pub(crate) fn new(header: &BatchHeader, first_lsn: Lsn, head: BundleHead) -> BundleKey {
        BundleKey { segment: header.segment, first_lsn, batch_checksum: header.checksum, head }
    }
}

/// Expands bundles, and may keep the results for other readers.
pub(crate) trait Expander {
    fn expand(&self, key: BundleKey, bundle: &Bundle<'_>) -> Result<Arc<ExpandedRecords>, Fault>;
}

/// The expander for a reader that visits each bundle once.
pub(crate) struct Uncached;

impl Expander for Uncached {
    fn expand(&self, _: BundleKey, bundle: &Bundle<'_>) -> Result<Arc<ExpandedRecords>, Fault> {
        bundle.expand().map(Arc::new)
    }
}

/// The LSN after the last record before `end_lsn` that compaction has not removed from this batch,
/// or the first LSN of the batch if there is no such record.
pub(crate) fn stored_end_before(
    header: &BatchHeader,
    batch: &[u8],
    end_lsn: Lsn,
    expander: &dyn Expander,
) -> Result<Lsn, Fault> {
    let mut stored_end = header.base_lsn;
    for entry in entries(header, batch) {
        let entry = entry?;
        let first_lsn = header.base_lsn.plus(entry.first_record.into());
        if first_lsn >= end_lsn {
            break;
        }
        let count = end_lsn.since(first_lsn).min(entry.record_count().into());
        match entry.content {
            Content::Record(place) if place.is_removed() => {}
            Content::Bundle(bundle) if bundle.head.kept_count == 0 => {}
            Content::Bundle(bundle) if !bundle.head.is_complete() => {
                let key = BundleKey::new(header, first_lsn, bundle.head);
                let expanded = expander.expand(key, &bundle)?;
                for (index, place) in expanded.places.iter().enumerate() {
                    if to_u64(index) < count && !place.is_removed() {
                        stored_end = first_lsn.plus(to_u64(index) + 1);
                    }
                }
            }
            Content::Record(_) | Content::Bundle(_) => stored_end = first_lsn.plus(count),
        }
    }
    Ok(stored_end)
}
