//! Bundles for the tests that remove records.

use cairnlog_engine::Log;
use cairnlog_engine::errors::ReadError;
use cairnlog_engine::streams::{StreamAppend, StreamSettings};
use cairnlog_format::bundle::samples::{SampleRecord, bundle_of, records_that_resist_removal};
use cairnlog_format::bundle::{BundleCodec, NewBundle};

/// The number of records in [`orders`].
pub(crate) const ORDERS: u64 = 50;
/// The number of records in [`resisting`].
pub(crate) const RESISTING: u64 = 4000;

/// About 16,000 bytes of records that shrink to less than a tenth. They have the keys `k0` to `k9`
/// in turn, and timestamps that are out of order.
pub(crate) fn orders(codec: BundleCodec) -> NewBundle {
    let order = |number: u64| SampleRecord {
        timestamp: 1000 + number * 37 % 101,
        key: Some(format!("k{}", number % 10).into_bytes()),
        value: Some(format!("order {number} {}", "of a plum ".repeat(30)).into_bytes()),
        headers: Vec::new(),
    };
    bundle_of(&(0..ORDERS).map(order).collect::<Vec<_>>(), codec).unwrap()
}

/// A bundle that outgrows its batch if it loses a few records.
pub(crate) fn resisting() -> NewBundle {
    bundle_of(&records_that_resist_removal(RESISTING), BundleCodec::Zstd).unwrap()
}

/// The creation of a stream. An append that may create its stream stores no bundle.
pub(crate) fn creation(stream: &str) -> StreamAppend<'_> {
    StreamAppend::to(stream).creating_new(StreamSettings::default())
}

/// Checks that the log has not stored all bundles as ordinary records.
pub(crate) fn assert_has_bundles(log: &Log) {
    let mut has_bundles = false;
    let read = log.each_batch(log.first_lsn()..log.durable_lsn(), |batch| {
        has_bundles |= batch.is_ok_and(|(header, _)| header.has_bundles);
        Ok::<(), ReadError>(())
    });
    assert!(read.is_ok() && has_bundles, "{read:?}");
}

/// The append of a bundle.
pub(crate) fn bundle_to<'a>(stream: &'a str, bundle: &'a NewBundle) -> StreamAppend<'a> {
    let mut append = StreamAppend::to(stream);
    append.push_bundle(bundle);
    append
}
