//! The bytes of a record that is being appended, in one slice or in several.

/// The bytes of one record.
pub(crate) trait Payload {
    /// The length of the record.
    fn length(&self) -> usize;

    /// The slices that form the record, in their order.
    fn slices(&self) -> impl Iterator<Item = &[u8]>;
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
