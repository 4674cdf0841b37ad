//! Reads the records of an unpacked batch. All their numbers are zigzag varints.

use bytes::Bytes;

use super::{BatchError, HEADERS_MAX};

/// The valid records of a batch, in their encoded form.
#[derive(Clone, Debug)]
pub struct Records {
    bytes: Bytes,
    count: u32,
    base_timestamp: i64,
}

impl Records {
    pub(super) fn check(
        bytes: Bytes,
        count: u32,
        base_timestamp: i64,
        mut visit: impl FnMut(&Record<'_>),
    ) -> Result<Records, BatchError> {
        let mut rest = &bytes[..];
        for _ in 0..count {
            visit(&Record::read(&mut rest, base_timestamp)?);
        }
        if !rest.is_empty() {
            return Err(BatchError::Records);
        }
        Ok(Records { bytes, count, base_timestamp })
    }

    pub fn count(&self) -> u32 {
        self.count
    }

    pub fn iter(&self) -> impl Iterator<Item = Record<'_>> {
        let mut rest = &self.bytes[..];
        std::iter::from_fn(move || Record::read_fields(&mut rest, self.base_timestamp))
    }
}

/// A producer's record.
#[derive(Clone, Debug)]
pub struct Record<'b> {
    /// -1 if the producer gave none.
    pub timestamp: i64,
    pub key: Option<&'b [u8]>,
    pub value: Option<&'b [u8]>,
    pub headers: Headers<'b>,
}

impl<'b> Record<'b> {
    /// Takes one record from the front.
    fn read(rest: &mut &'b [u8], base_timestamp: i64) -> Result<Self, BatchError> {
        let record = Self::read_fields(rest, base_timestamp).ok_or(BatchError::Records)?;
        let Headers { rest: mut headers, count } = record.headers;
        // A count above the number of bytes is malformed, which the loop reports.
        if count > HEADERS_MAX && count <= headers.len() {
            return Err(BatchError::TooManyHeaders(count));
        }
        for _ in 0..count {
            take_header(&mut headers).ok_or(BatchError::Records)?;
        }
        if headers.is_empty() { Ok(record) } else { Err(BatchError::Records) }
    }

    /// Takes a record without checking its headers, or returns `None` if it is malformed.
    #[inline]
    fn read_fields(rest: &mut &'b [u8], base_timestamp: i64) -> Option<Self> {
        let mut body = take_field(rest)?.bytes()?;
        let _attributes = body.split_off_first()?;
        // Java's producer subtracts with wrapping.
        let timestamp = base_timestamp.wrapping_add(take_varint(&mut body)?);
        // As in Kafka, the place in the batch decides the offset.
        let _offset_delta = take_varint(&mut body)?;
        let key = take_field(&mut body)?.bytes();
        let value = take_field(&mut body)?.bytes();
        let count = usize::try_from(take_varint(&mut body)?).ok()?;
        let headers = Headers { rest: body, count };
        Some(Self { timestamp, key, value, headers })
    }
}

/// The names and values of a record's headers, in their order and with repeats.
#[derive(Clone, Debug)]
pub struct Headers<'b> {
    /// Exactly `count` valid headers.
    rest: &'b [u8],
    count: usize,
}

impl<'b> Iterator for Headers<'b> {
    type Item = (&'b [u8], Option<&'b [u8]>);

    fn next(&mut self) -> Option<Self::Item> {
        self.count = self.count.checked_sub(1)?;
        take_header(&mut self.rest)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.count, Some(self.count))
    }
}

impl ExactSizeIterator for Headers<'_> {}

fn take_header<'b>(rest: &mut &'b [u8]) -> Option<(&'b [u8], Option<&'b [u8]>)> {
    let name = take_field(rest)?.bytes()?;
    Some((name, take_field(rest)?.bytes()))
}

/// A key, a value, or another field that begins with its length.
#[derive(Clone, Copy)]
enum Field<'b> {
    Null,
    Bytes(&'b [u8]),
}

impl<'b> Field<'b> {
    fn bytes(self) -> Option<&'b [u8]> {
        match self {
            Field::Null => None,
            Field::Bytes(bytes) => Some(bytes),
        }
    }
}

/// `None` if the field is malformed.
fn take_field<'b>(rest: &mut &'b [u8]) -> Option<Field<'b>> {
    match take_varint(rest)? {
        -1 => Some(Field::Null),
        length => rest.split_off(..usize::try_from(length).ok()?).map(Field::Bytes),
    }
}

fn take_varint(rest: &mut &[u8]) -> Option<i64> {
    let mut zigzag = 0_u64;
    for shift in (0..64).step_by(7) {
        let byte = *rest.split_off_first()?;
        if shift == 63 && byte > 1 {
            break;
        }
        zigzag |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed());
        }
    }
    None
}
