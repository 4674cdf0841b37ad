//! The bytes of a record that is being appended, in one slice or in several.
//!
//! A bundle is several records that are stored as one compressed entry. The writer copies it like a
//! record, and gives it one LSN for each of its records.

use std::borrow::Cow;

use crate::format::bundle::BundleHead;

/// What a bundle expands to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BundleSize {
    pub(crate) record_count: u32,
    /// The length of the records, with their prefixes.
    pub(crate) expanded_bytes: u32,
}

/// The bytes of one record, or of one bundle.
pub(crate) trait Payload {
    /// The length of the record, with its envelope.
    fn length(&self) -> usize;

    /// The slices that form the body, in their order.
    fn slices(&self) -> impl Iterator<Item = &[u8]>;

    /// The envelope that precedes the body. It is empty for a plain record.
    #[inline]
    fn envelope(&self) -> &[u8] {
        &[]
    }

    /// The earliest time that the batch of the record may have, in milliseconds since 1970.
    #[inline]
    fn batch_ms_min(&self) -> u64 {
        0
    }

    /// `None` unless the bytes are a bundle.
    #[inline]
    fn bundle_size(&self) -> Option<BundleSize> {
        None
    }

    /// The number of LSNs that the bytes take.
    #[inline]
    fn record_count(&self) -> u32 {
        self.bundle_size().map_or(1, |size| size.record_count)
    }
}

impl<R: AsRef<[u8]>> Payload for R {
    #[inline]
    fn length(&self) -> usize {
        self.as_ref().len()
    }

    #[inline]
    fn slices(&self) -> impl Iterator<Item = &[u8]> {
        std::iter::once(self.as_ref())
    }
}

/// One record that consists of several slices.
pub(crate) struct Vectored<'a>(pub(crate) &'a [&'a [u8]]);

impl Payload for Vectored<'_> {
    fn length(&self) -> usize {
        // The same memory may be in many slices, so their sum is not limited by the address space.
        self.0.iter().map(|slice| slice.len()).fold(0, usize::saturating_add)
    }

    fn slices(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().copied()
    }
}

/// A record that may have an envelope (a key, headers or a timestamp before its body), or a bundle.
pub(crate) struct WholeRecord<'a> {
    /// Empty for a plain record.
    pub(crate) envelope: Cow<'a, [u8]>,
    pub(crate) body: Cow<'a, [u8]>,
    pub(crate) batch_ms_min: u64,
    /// Set if `body` is a bundle.
    pub(crate) bundle_size: Option<BundleSize>,
}

impl<'a> WholeRecord<'a> {
    pub(crate) fn plain(body: impl Into<Cow<'a, [u8]>>) -> WholeRecord<'a> {
        WholeRecord {
            envelope: Cow::Borrowed(&[]),
            body: body.into(),
            batch_ms_min: 0,
            bundle_size: None,
        }
    }

    /// The bundle with this head. `stored` has all its bytes after the length prefix.
    pub(crate) fn bundle(head: &BundleHead, stored: impl Into<Cow<'a, [u8]>>) -> WholeRecord<'a> {
        let BundleHead { record_count, expanded_bytes, .. } = *head;
        let bundle_size = Some(BundleSize { record_count, expanded_bytes });
        WholeRecord { bundle_size, ..WholeRecord::plain(stored) }
    }
}

impl Payload for WholeRecord<'_> {
    #[inline]
    fn length(&self) -> usize {
        self.envelope.len() + self.body.len()
    }

    #[inline]
    fn slices(&self) -> impl Iterator<Item = &[u8]> {
        std::iter::once(&*self.body)
    }

    #[inline]
    fn envelope(&self) -> &[u8] {
        &self.envelope
    }

    #[inline]
    fn batch_ms_min(&self) -> u64 {
        self.batch_ms_min
    }

    #[inline]
    fn bundle_size(&self) -> Option<BundleSize> {
        self.bundle_size
    }
}
