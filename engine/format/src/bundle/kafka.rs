//! Reads Kafka's records in a bundle. Their numbers are zigzag varints.
//!
//! A consumer gets these bytes as they are. So this accepts only what every consumer reads, and
//! reads as the same records that the log would return for them: no attributes, consecutive
//! offsets, timestamps that are not negative, shortest varints, and header names in UTF-8.

use crate::envelope::{Header, Input, from_zigzag};

/// The most headers of a record in a bundle.
const HEADERS_MAX: u64 = 65_536;
/// The length -1, in zigzag encoding.
const NULL_LENGTH: u64 = 1;

/// A record of a bundle that was not removed.
pub(super) struct KeptRecord<'a> {
    /// The number of records before it in the bundle, including removed ones.
    pub(super) index: u32,
    pub(super) timestamp: u64,
    /// By how much the removed records before it have raised its stream time.
    pub(super) raise_ms: u64,
    pub(super) content: RecordContent<'a>,
}

/// The key, the value and the headers of a record.
pub(super) struct RecordContent<'a> {
    /// All three, in Kafka's encoding.
    pub(super) encoded: &'a [u8],
    pub(super) key: Option<&'a [u8]>,
    pub(super) value: Option<&'a [u8]>,
    /// Valid headers, without their count.
    headers: &'a [u8],
}

impl<'a> RecordContent<'a> {
    /// Takes the content of one record. `None` if it is malformed or irregular.
    #[inline]
    pub(super) fn take(input: &mut Input<'a>) -> Option<RecordContent<'a>> {
        let start = input.0;
        let key = take_field(input)?.bytes();
        let value = take_field(input)?.bytes();
        let header_count = take_count(input).filter(|count| *count <= HEADERS_MAX)?;
        let headers_start = input.0;
        for _ in 0..header_count {
            let name = take_header(input)?.name;
            if name.is_empty() || str::from_utf8(name).is_err() {
                return None;
            }
        }
        let headers = &headers_start[..headers_start.len() - input.0.len()];
        let encoded = &start[..start.len() - input.0.len()];
        Some(RecordContent { encoded, key, value, headers })
    }

    #[inline]
    pub(super) fn headers(&self) -> impl Iterator<Item = Header<'a>> {
        let mut input = Input(self.headers);
        std::iter::from_fn(move || if input.0.is_empty() { None } else { take_header(&mut input) })
    }
}

/// Shows each record to `visit`. `None` unless `unpacked` is exactly `record_count` regular ones.
#[inline]
pub(super) fn read_records<'a>(
    unpacked: &'a [u8],
    record_count: u32,
    base_timestamp: u64,
    mut visit: impl FnMut(&KeptRecord<'a>),
) -> Option<()> {
    let base_timestamp = i64::try_from(base_timestamp).ok()?;
    let mut input = Input(unpacked);
    for index in 0..record_count {
        let mut record = Input(take_field(&mut input)?.bytes()?);
        let attributes = *record.0.split_off_first()?;
        let timestamp_delta = from_zigzag(record.take_number().ok()?).cast_signed();
        let timestamp = u64::try_from(base_timestamp.checked_add(timestamp_delta)?).ok()?;
        let offset_delta = take_count(&mut record)?;
        let content = RecordContent::take(&mut record)?;
        if attributes != 0 || offset_delta != u64::from(index) || !record.0.is_empty() {
            return None;
        }
        visit(&KeptRecord { index, timestamp, raise_ms: 0, content });
    }
    input.0.is_empty().then_some(())
}

/// A key, a value, or another field that begins with its length.
#[derive(Clone, Copy)]
enum Field<'a> {
    Null,
    Bytes(&'a [u8]),
}

impl<'a> Field<'a> {
    #[inline]
    fn bytes(self) -> Option<&'a [u8]> {
        match self {
            Field::Null => None,
            Field::Bytes(bytes) => Some(bytes),
        }
    }
}

#[inline]
fn take_field<'a>(input: &mut Input<'a>) -> Option<Field<'a>> {
    match input.take_number().ok()? {
        NULL_LENGTH => Some(Field::Null),
        zigzag if zigzag.is_multiple_of(2) => input.take(zigzag / 2).ok().map(Field::Bytes),
        _ => None,
    }
}

/// Takes a number that must not be negative.
#[inline]
fn take_count(input: &mut Input<'_>) -> Option<u64> {
    let zigzag = input.take_number().ok()?;
    zigzag.is_multiple_of(2).then_some(zigzag / 2)
}

#[inline]
fn take_header<'a>(input: &mut Input<'a>) -> Option<Header<'a>> {
    let name = take_field(input)?.bytes()?;
    Some(Header { name, value: take_field(input)?.bytes() })
}
