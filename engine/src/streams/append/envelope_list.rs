//! [`EnvelopeList`]: the encoded envelopes of a part, without an allocation for each.
//!
//! An envelope has the key, headers and timestamp of a record; a plain record has none. A part is
//! what an append does to one stream.

use std::ops::Range;

use crate::format::envelope::Fields;

/// The envelopes of records by their index, up to the last record that has one. They must be added
/// in the order of the records. Plain records take no memory until an envelope follows them.
#[derive(Clone, Debug, Default)]
pub(super) struct EnvelopeList<'a> {
    entries: Vec<Entry<'a>>,
    /// The envelopes that are not borrowed, one after another.
    buffer: Vec<u8>,
}

#[derive(Clone, Debug)]
enum Entry<'a> {
    Borrowed(&'a [u8]),
    InBuffer(Range<usize>),
}

impl<'a> EnvelopeList<'a> {
    pub(super) fn reserve(&mut self, count: usize, bytes: usize) {
        self.entries.reserve_exact(count);
        self.buffer.reserve_exact(bytes);
    }

    #[inline]
    pub(super) fn add_borrowed(&mut self, index: usize, envelope: &'a [u8]) {
        if !envelope.is_empty() {
            self.add_entry(index, Entry::Borrowed(envelope));
        }
    }

    pub(super) fn add_copy(&mut self, index: usize, envelope: &[u8]) {
        self.add_to_buffer(index, |buffer| buffer.extend_from_slice(envelope));
    }

    #[inline]
    pub(super) fn add_fields(&mut self, index: usize, fields: &Fields<'_>) {
        self.add_to_buffer(index, |buffer| fields.put(buffer));
    }

    fn add_to_buffer(&mut self, index: usize, put: impl FnOnce(&mut Vec<u8>)) {
        let start = self.buffer.len();
        put(&mut self.buffer);
        let range = start..self.buffer.len();
        if !range.is_empty() {
            self.add_entry(index, Entry::InBuffer(range));
        }
    }

    #[inline]
    fn add_entry(&mut self, index: usize, entry: Entry<'a>) {
        if self.entries.len() < index {
            self.entries.resize(index, Entry::Borrowed(&[]));
        }
        self.entries.push(entry);
    }

    /// Whether all records are plain.
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The envelope of the record with this index. It is empty for a plain record.
    #[inline]
    pub(super) fn get(&self, index: usize) -> &[u8] {
        match self.entries.get(index) {
            Some(Entry::Borrowed(envelope)) => envelope,
            Some(Entry::InBuffer(range)) => &self.buffer[range.clone()],
            None => &[],
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        (0..self.entries.len()).map(|index| self.get(index))
    }
}

/// Compares the bytes, wherever they are kept.
impl PartialEq for EnvelopeList<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.iter().eq(other.iter())
    }
}

impl Eq for EnvelopeList<'_> {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::envelope::BodyKind;

    #[test]
    fn each_record_finds_its_envelope_wherever_it_is_kept() {
        let fields = Fields::of_client(Some(7), Some(b"k"), BodyKind::Bytes, &[]);
        let encoded = fields.encode();
        let mut list = EnvelopeList::default();
        list.add_fields(0, &Fields::default());
        assert!(list.is_empty());
        list.add_copy(1, b"copied");
        list.add_borrowed(2, b"borrowed");
        list.add_fields(4, &fields);

        let expected: [&[u8]; 6] = [b"", b"copied", b"borrowed", b"", &encoded, b""];
        let mut borrowed = EnvelopeList::default();
        for (index, envelope) in expected.into_iter().enumerate() {
            assert_eq!(list.get(index), envelope);
            borrowed.add_borrowed(index, envelope);
        }
        assert_eq!(list, borrowed);
        assert_ne!(list, EnvelopeList::default());
    }
}
