//! Binary encodings of strings, byte arrays and lists, for network messages and for the tables that
//! nodes persist.
//!
//! Each type here is a marker that implements [`Layout`]: `put` encodes, and `take` decodes. A
//! field in `cairnlog_format::layout!` selects its encoding with `as`, for example
//! `String as Text<64>`. That crate defines the encoding of numbers. Lists begin with their length
//! (4 bytes). Input is not trusted: a count is compared with the available bytes before memory is
//! allocated.

use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;

use bytes::Bytes;
pub use cairnlog_format::layout;
use cairnlog_format::layout::Same;
pub use cairnlog_format::layout::{Decoder, Layout, Malformed, Sink, encode, put};

/// A length-prefixed string. A string of more than `MAX` bytes is truncated at a character
/// boundary.
#[derive(Debug)]
pub struct Text<const MAX: usize>;

impl<const MAX: usize> Layout<String> for Text<MAX> {
    const BYTES_MIN: usize = 4;

    fn put(value: &String, out: &mut impl Sink) {
        let mut end = value.len().min(MAX);
        while !value.is_char_boundary(end) {
            end -= 1;
        }
        put_count(end, out);
        out.put_slice(&value.as_bytes()[..end]);
    }

    fn take(from: &mut Decoder<'_>) -> Result<String, Malformed> {
        let count = usize::try_from(from.take::<u32>()?).unwrap_or(usize::MAX);
        if count > MAX {
            return Err(Malformed::Field);
        }
        str::from_utf8(from.bytes(count)?).map(str::to_owned).map_err(|_| Malformed::Field)
    }
}

/// A byte array, preceded by its length and its CRC-32 (4 bytes each).
#[derive(Debug)]
pub struct Checked;

impl Checked {
    /// Writes a borrowed value.
    pub fn put_slice(value: &[u8], out: &mut impl Sink) {
        put_count(value.len(), out);
        put(&crc32fast::hash(value), out);
        out.put_slice(value);
    }

    /// Writes `prefix` and `body` as one value, without joining them in memory first.
    pub fn put_joined(prefix: &[u8], body: &[u8], out: &mut impl Sink) {
        let mut checksum = crc32fast::Hasher::new();
        checksum.update(prefix);
        checksum.update(body);
        put_count(prefix.len() + body.len(), out);
        put(&checksum.finalize(), out);
        out.put_slice(prefix);
        out.put_slice(body);
    }

    fn take_slice<'a>(from: &mut Decoder<'a>) -> Result<&'a [u8], Malformed> {
        let (count, checksum) = from.take::<(u32, u32)>()?;
        let value = from.bytes(usize::try_from(count).unwrap_or(usize::MAX))?;
        if crc32fast::hash(value) == checksum { Ok(value) } else { Err(Malformed::Checksum) }
    }
}

impl Layout<Vec<u8>> for Checked {
    const BYTES_MIN: usize = 8;

    fn put(value: &Vec<u8>, out: &mut impl Sink) {
        Checked::put_slice(value, out);
    }

    fn take(from: &mut Decoder<'_>) -> Result<Vec<u8>, Malformed> {
        Checked::take_slice(from).map(<[u8]>::to_vec)
    }
}

impl Layout<Bytes> for Checked {
    const BYTES_MIN: usize = 8;

    fn put(value: &Bytes, out: &mut impl Sink) {
        Checked::put_slice(value, out);
    }

    fn take(from: &mut Decoder<'_>) -> Result<Bytes, Malformed> {
        let value = Checked::take_slice(from)?;
        // If the decoder reads from shared bytes, the value shares them instead of being copied.
        match from.owner.and_then(|owner| owner.downcast_ref::<Bytes>()) {
            Some(frame) => Ok(frame.slice_ref(value)),
            None => Ok(Bytes::copy_from_slice(value)),
        }
    }
}

/// All bytes up to the end of the frame, at most `MAX`.
#[derive(Debug)]
pub(crate) struct Rest<const MAX: usize>;

impl<const MAX: usize> Layout<Vec<u8>> for Rest<MAX> {
    const BYTES_MIN: usize = 0;

    fn put(value: &Vec<u8>, out: &mut impl Sink) {
        out.put_slice(value);
    }

    fn take(from: &mut Decoder<'_>) -> Result<Vec<u8>, Malformed> {
        if from.left() > MAX {
            Err(Malformed::Field)
        } else {
            from.bytes(from.left()).map(<[u8]>::to_vec)
        }
    }
}

/// A CRC-32, and all bytes up to the end of the frame.
#[derive(Debug)]
pub(crate) struct CheckedRest;

impl Layout<Vec<u8>> for CheckedRest {
    const BYTES_MIN: usize = 4;

    fn put(value: &Vec<u8>, out: &mut impl Sink) {
        put(&crc32fast::hash(value), out);
        out.put_slice(value);
    }

    fn take(from: &mut Decoder<'_>) -> Result<Vec<u8>, Malformed> {
        let checksum = from.take::<u32>()?;
        let value = Rest::<{ usize::MAX }>::take(from)?;
        if crc32fast::hash(&value) == checksum { Ok(value) } else { Err(Malformed::Checksum) }
    }
}

/// At most `MAX` items, each in the layout `C`. The keys of sets and maps must be strictly
/// ascending. Encoding more items gives a frame that the receiver refuses.
#[derive(Debug)]
pub struct UpTo<const MAX: usize, C = Same>(PhantomData<C>);

/// Encodes a count. A count above `u32::MAX` saturates. That value exceeds every limit, so the
/// receiver rejects the frame.
pub fn put_count(count: usize, out: &mut impl Sink) {
    put(&u32::try_from(count).unwrap_or(u32::MAX), out);
}

/// Decodes a count of at most `max` items, and checks that the input can hold that many items of at
/// least `bytes_each` bytes.
pub fn take_count(
    from: &mut Decoder<'_>,
    max: usize,
    bytes_each: usize,
) -> Result<usize, Malformed> {
    let count = usize::try_from(from.take::<u32>()?).unwrap_or(usize::MAX);
    // `max(1)` avoids a division by zero for items that can be empty.
    let is_valid = count <= max && count <= from.left() / bytes_each.max(1);
    if is_valid { Ok(count) } else { Err(Malformed::Field) }
}

fn put_all<'a, T: 'a, C: Layout<T>>(
    items: impl ExactSizeIterator<Item = &'a T>,
    out: &mut impl Sink,
) {
    put_count(items.len(), out);
    for item in items {
        C::put(item, out);
    }
}

impl<T, C: Layout<T>, const MAX: usize> Layout<Vec<T>> for UpTo<MAX, C> {
    const BYTES_MIN: usize = 4;

    fn put(value: &Vec<T>, out: &mut impl Sink) {
        put_all::<T, C>(value.iter(), out);
    }

    fn take(from: &mut Decoder<'_>) -> Result<Vec<T>, Malformed> {
        let count = take_count(from, MAX, C::BYTES_MIN)?;
        let mut items = Vec::with_capacity(count);
        for _ in 0..count {
            items.push(C::take(from)?);
        }
        Ok(items)
    }
}

impl<T: Layout + Ord, const MAX: usize> Layout<BTreeSet<T>> for UpTo<MAX> {
    const BYTES_MIN: usize = 4;

    fn put(value: &BTreeSet<T>, out: &mut impl Sink) {
        put_all::<T, Same>(value.iter(), out);
    }

    fn take(from: &mut Decoder<'_>) -> Result<BTreeSet<T>, Malformed> {
        let items: Vec<T> = UpTo::<MAX>::take(from)?;
        let is_ascending = items.is_sorted_by(|a, b| a < b);
        if is_ascending { Ok(items.into_iter().collect()) } else { Err(Malformed::Field) }
    }
}

impl<K: Layout + Ord, V: Layout, const MAX: usize> Layout<BTreeMap<K, V>> for UpTo<MAX> {
    const BYTES_MIN: usize = 4;

    fn put(value: &BTreeMap<K, V>, out: &mut impl Sink) {
        put_count(value.len(), out);
        for (key, value) in value {
            put(key, out);
            put(value, out);
        }
    }

    fn take(from: &mut Decoder<'_>) -> Result<BTreeMap<K, V>, Malformed> {
        let items: Vec<(K, V)> = UpTo::<MAX>::take(from)?;
        let is_ascending = items.is_sorted_by(|(a, _), (b, _)| a < b);
        if is_ascending { Ok(items.into_iter().collect()) } else { Err(Malformed::Field) }
    }
}

/// Like [`UpTo`], but a list of more than `MAX` items is truncated to its last `MAX` items.
#[derive(Debug)]
pub(crate) struct Newest<const MAX: usize>;

impl<T: Layout, const MAX: usize> Layout<Vec<T>> for Newest<MAX> {
    const BYTES_MIN: usize = 4;

    fn put(value: &Vec<T>, out: &mut impl Sink) {
        put_all::<T, Same>(value[value.len().saturating_sub(MAX)..].iter(), out);
    }

    fn take(from: &mut Decoder<'_>) -> Result<Vec<T>, Malformed> {
        UpTo::<MAX>::take(from)
    }
}
