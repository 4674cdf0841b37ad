//! Envelopes: the key, the headers and the client's timestamp that a record may have before its
//! body.
//!
//! Layout: FORMAT.md, "Envelopes". This module decodes, validates and encodes them. No I/O.
//!
//! A *tombstone* is a record with a null body that is not a command. The stream time of a record is
//! its client's timestamp, which the leader corrects so that times never decrease within a stream.
//! The correction is a shift, which is added, and a floor: at least the time of the record's batch.
//!
//! Invariants
//!  ENVELOPE-1. No input causes a panic or an allocation, and a valid envelope encodes to the same
//!      bytes again. Test: `any_bytes`.

use serde::{Deserialize, Serialize};

const FLAG_TIMESTAMP: u8 = 1;
const FLAG_SHIFT: u8 = 2;
const FLAG_FLOOR: u8 = 4;
const FLAG_KEY: u8 = 8;
const FLAG_NULL_BODY: u8 = 16;
const FLAG_COMMAND: u8 = 32;
const FLAGS_RESERVED: u8 = 64 | 128;

/// The header names of the commands.
const FENCE: &[u8] = b"fence";
const TRIM: &[u8] = b"trim";
/// The longest fencing token.
pub(crate) const FENCING_TOKEN_BYTES_MAX: usize = 36;
/// A number of 64 bits takes this many bytes at most.
const NUMBER_BYTES_MAX: usize = 10;

/// Why bytes are not a valid envelope.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EnvelopeError {
    /// The bytes do not have the layout of an envelope.
    #[error("the encoding of its key, headers or timestamp is malformed")]
    Malformed,
    /// The name of a header is empty.
    #[error("a header has an empty name")]
    UnnamedHeader,
    /// The record has a null body, and also bytes after its envelope.
    #[error("it is a tombstone or a command, but has a body")]
    UnexpectedBody,
    /// A command is neither a valid `fence` nor a valid `trim`.
    #[error(
        "it is not a valid command: use `fence` with up to {FENCING_TOKEN_BYTES_MAX} bytes of \
         UTF-8, or `trim` with an offset of 8 bytes"
    )]
    Command,
}

/// A record that changes its stream, as in S2. It has an offset like any other record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command<'a> {
    /// Sets the fencing token of the stream: up to 36 bytes. An empty token removes it.
    Fence(&'a str),
    /// Removes the records before this offset, at most up to and including the command itself.
    Trim(u64),
}

/// A header of a record. Several headers may have the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header<'a> {
    /// The name. It is never empty.
    pub name: &'a [u8],
    /// The value. `None` is null, which differs from an empty value.
    pub value: Option<&'a [u8]>,
}

/// The headers of a record, in the order in which they were appended.
#[derive(Clone, Debug)]
pub struct Headers<'a>(Input<'a>);

impl<'a> Iterator for Headers<'a> {
    type Item = Header<'a>;

    fn next(&mut self) -> Option<Header<'a>> {
        // The envelope was validated, so this fails only at its end.
        self.0.take_header().ok()
    }
}

/// The leader's corrected time of a record. `resolve` combines it with the time of the batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamTime {
    /// The client's timestamp plus the leader's correction, in milliseconds since 1970.
    pub explicit_ms: u64,
    /// Whether the stream time is at least the time of the batch.
    pub has_floor: bool,
}

impl StreamTime {
    /// The time of the batch. A record without a timestamp usually has this stream time.
    pub const ARRIVAL: StreamTime = StreamTime { explicit_ms: 0, has_floor: true };

    /// A time that does not depend on the batch.
    #[must_use]
    #[inline]
    pub const fn exactly(explicit_ms: u64) -> StreamTime {
        StreamTime { explicit_ms, has_floor: false }
    }

    /// The stream time of a record that was appended at `arrival_ms`.
    #[must_use]
    #[inline]
    pub fn resolve(self, arrival_ms: u64) -> u64 {
        if self.has_floor { self.explicit_ms.max(arrival_ms) } else { self.explicit_ms }
    }
}

impl Default for StreamTime {
    fn default() -> StreamTime {
        StreamTime::ARRIVAL
    }
}

/// What a record has besides its body: a key, headers, and the timestamp of its client. All are
/// optional, and the envelope of a plain record is empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Envelope<'a> {
    encoded: &'a [u8],
    fields: Fields<'a>,
}

/// The content of an envelope.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fields<'a> {
    /// The timestamp of the client, in milliseconds since 1970.
    pub timestamp: Option<u64>,
    /// What the leader has added to the timestamp, modulo 2^64.
    shift: u64,
    has_floor: bool,
    /// The key of the record.
    pub key: Option<&'a [u8]>,
    /// What the body is.
    pub kind: BodyKind,
    /// The headers, as [`put_header`] encodes them.
    pub headers: &'a [u8],
}

/// What the body of a record is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BodyKind {
    /// Bytes of the client.
    #[default]
    Bytes,
    /// Nothing: the record says that its key has no value.
    Tombstone,
    /// A [`Command`].
    Command,
}

impl<'a> Envelope<'a> {
    /// Validates the result of [`Envelope::encoded`].
    ///
    /// # Errors
    /// The bytes are neither empty nor exactly one valid envelope.
    #[expect(clippy::inline_always, reason = "most callers need few fields of the large result")]
    #[inline(always)]
    pub fn decode(encoded: &'a [u8]) -> Result<Envelope<'a>, EnvelopeError> {
        if encoded.is_empty() {
            return Ok(Envelope::default());
        }
        let fields = Fields::decode(encoded)?;
        let mut headers = Input(fields.headers);
        while !headers.0.is_empty() {
            headers.take_header()?;
        }
        let envelope = Envelope { encoded, fields };
        if fields.kind == BodyKind::Command && envelope.command().is_none() {
            return Err(EnvelopeError::Command);
        }
        Ok(envelope)
    }

    /// The bytes of the envelope as they are stored. Empty for a plain record.
    #[must_use]
    #[inline]
    pub fn encoded(&self) -> &'a [u8] {
        self.encoded
    }

    /// Whether the record is only a body.
    #[must_use]
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.encoded.is_empty()
    }

    /// The key. An empty key differs from none.
    #[must_use]
    #[inline]
    pub fn key(&self) -> Option<&'a [u8]> {
        self.fields.key
    }

    /// The headers. A command has none.
    #[must_use]
    #[inline]
    pub fn headers(&self) -> Headers<'a> {
        let is_command = self.fields.kind == BodyKind::Command;
        Headers(Input(if is_command { &[] } else { self.fields.headers }))
    }

    /// The timestamp as the client has sent it, usually in milliseconds since 1970.
    #[must_use]
    #[inline]
    pub fn timestamp(&self) -> Option<u64> {
        self.fields.timestamp
    }

    /// Whether the record's body is null, as in Kafka. Its bytes are then empty. A tombstone
    /// removes other records only in a stream with compaction by key.
    #[must_use]
    #[inline]
    pub fn is_tombstone(&self) -> bool {
        self.fields.kind == BodyKind::Tombstone
    }

    /// Whether the record is a tombstone or a command.
    #[must_use]
    #[inline]
    pub fn has_null_body(&self) -> bool {
        self.fields.kind != BodyKind::Bytes
    }

    /// The command, if the record is one.
    #[must_use]
    #[expect(clippy::big_endian_bytes, reason = "S2 defines the offset of a trim as big-endian")]
    #[inline]
    pub fn command(&self) -> Option<Command<'a>> {
        if self.fields.kind != BodyKind::Command {
            return None;
        }
        let mut input = Input(self.fields.headers);
        let Header { name, value } = input.take_header().ok()?;
        if !input.0.is_empty() || self.fields.key.is_some() {
            return None;
        }
        match (name, value?) {
            (FENCE, token) if token.len() <= FENCING_TOKEN_BYTES_MAX => {
                Some(Command::Fence(std::str::from_utf8(token).ok()?))
            }
            (TRIM, offset) => Some(Command::Trim(u64::from_be_bytes(offset.try_into().ok()?))),
            _ => None,
        }
    }

    /// The stream time of a record that was appended at `arrival_ms`: its client's timestamp, as
    /// the leader has corrected it, or else `arrival_ms`. It never decreases within a stream.
    #[must_use]
    #[inline]
    pub fn stream_time_ms(&self, arrival_ms: u64) -> u64 {
        self.stream_time().resolve(arrival_ms)
    }

    /// The stream time that the leader has given the record.
    #[inline]
    pub fn stream_time(&self) -> StreamTime {
        let Fields { timestamp, shift, has_floor, .. } = self.fields;
        StreamTime {
            explicit_ms: timestamp.unwrap_or(0).wrapping_add(shift),
            has_floor: has_floor || timestamp.is_none(),
        }
    }

    /// Whether the envelope has a correction of its timestamp, which only a leader may add.
    #[inline]
    pub fn has_correction(&self) -> bool {
        self.fields.shift != 0 || self.fields.has_floor
    }

    /// Encodes this envelope with another timestamp, corrected to this stream time.
    pub fn with_time(&self, timestamp: Option<u64>, time: StreamTime) -> Vec<u8> {
        Fields { timestamp, ..self.fields }.corrected_to(time).encode()
    }
}

/// # For servers
///
/// These methods may change in any release.
impl<'a> Envelope<'a> {
    /// Like [`Envelope::decode`], and checks that the envelope fits the body of its record.
    ///
    /// # Errors
    /// The envelope is invalid, or the body should be null and is not.
    #[expect(clippy::inline_always, reason = "most callers need few fields of the large result")]
    #[inline(always)]
    pub fn decode_with_body(encoded: &'a [u8], body: &[u8]) -> Result<Envelope<'a>, EnvelopeError> {
        let envelope = Envelope::decode(encoded)?;
        if envelope.has_null_body() && !body.is_empty() {
            return Err(EnvelopeError::UnexpectedBody);
        }
        Ok(envelope)
    }

    /// Decodes bytes that have passed [`Envelope::decode`], without checking the headers again.
    #[inline]
    #[must_use]
    pub fn of_valid(encoded: &'a [u8]) -> Envelope<'a> {
        if encoded.is_empty() {
            return Envelope::default();
        }
        Envelope { encoded, fields: Fields::decode(encoded).unwrap_or_default() }
    }

    /// The length of the envelope at the start of `record`, including its own length field.
    ///
    /// # Errors
    /// The length field is malformed, or exceeds the record.
    #[inline]
    pub fn length_in(record: &[u8]) -> Result<usize, EnvelopeError> {
        let mut input = Input(record);
        input.take_counted()?;
        Ok(record.len() - input.0.len())
    }
}

impl<'a> Fields<'a> {
    /// The fields of a record as a client sends it: without a correction of the timestamp.
    pub fn of_client(
        timestamp: Option<u64>,
        key: Option<&'a [u8]>,
        kind: BodyKind,
        headers: &'a [u8],
    ) -> Fields<'a> {
        Fields { timestamp, shift: 0, has_floor: false, key, kind, headers }
    }

    /// These fields, with the correction that gives the record this stream time.
    #[inline]
    pub(crate) fn corrected_to(self, time: StreamTime) -> Fields<'a> {
        let shift = time.explicit_ms.wrapping_sub(self.timestamp.unwrap_or(0));
        // A record without a timestamp has the floor anyway.
        let has_floor = time.has_floor && self.timestamp.is_some();
        Fields { shift, has_floor, ..self }
    }

    /// Decodes all but the headers.
    #[expect(clippy::inline_always, reason = "most callers need few fields of the large result")]
    #[inline(always)]
    fn decode(encoded: &'a [u8]) -> Result<Fields<'a>, EnvelopeError> {
        let mut outer = Input(encoded);
        let mut input = Input(outer.take_counted()?);
        let flags = input.take(1)?[0];
        let has = |flag: u8| flags & flag != 0;

        let timestamp = if has(FLAG_TIMESTAMP) { Some(input.take_number()?) } else { None };
        let shift = if has(FLAG_SHIFT) { from_zigzag(input.take_number()?) } else { 0 };
        let key = if has(FLAG_KEY) { Some(input.take_counted()?) } else { None };
        let kind = match (has(FLAG_NULL_BODY), has(FLAG_COMMAND)) {
            (false, false) => BodyKind::Bytes,
            (true, false) => BodyKind::Tombstone,
            (true, true) => BodyKind::Command,
            (false, true) => return Err(EnvelopeError::Command),
        };

        let says_nothing = flags == 0 && input.0.is_empty();
        let has_empty_shift = has(FLAG_SHIFT) && shift == 0;
        if !outer.0.is_empty() || has(FLAGS_RESERVED) || says_nothing || has_empty_shift {
            return Err(EnvelopeError::Malformed);
        }
        Ok(Fields { timestamp, shift, has_floor: has(FLAG_FLOOR), key, kind, headers: input.0 })
    }

    fn flags(&self) -> u8 {
        let flag_if = |flag: u8, is_set: bool| if is_set { flag } else { 0 };
        flag_if(FLAG_TIMESTAMP, self.timestamp.is_some())
            | flag_if(FLAG_SHIFT, self.shift != 0)
            | flag_if(FLAG_FLOOR, self.has_floor)
            | flag_if(FLAG_KEY, self.key.is_some())
            | flag_if(FLAG_NULL_BODY, self.kind != BodyKind::Bytes)
            | flag_if(FLAG_COMMAND, self.kind == BodyKind::Command)
    }

    /// Encodes the envelope. The result is empty if the record needs none.
    #[inline]
    pub fn encode(&self) -> Vec<u8> {
        let mut encoded = Vec::new();
        self.put(&mut encoded);
        encoded
    }

    /// Appends the result of [`Fields::encode`] to `out`.
    #[inline]
    pub fn put(&self, out: &mut Vec<u8>) {
        let flags = self.flags();
        if flags == 0 && self.headers.is_empty() {
            return;
        }

        let shift = (self.shift != 0).then(|| to_zigzag(self.shift));
        let key_length = self.key.map(|key| key.len() as u64);
        let key = self.key.unwrap_or_default();
        let numbers = [self.timestamp, shift, key_length];
        let numbers_bytes: usize = numbers.iter().flatten().copied().map(number_bytes).sum();
        let length = 1 + numbers_bytes + key.len() + self.headers.len();

        out.reserve(number_bytes(length as u64) + length);
        put_number(length as u64, out);
        out.push(flags);
        for number in numbers.iter().flatten() {
            put_number(*number, out);
        }
        out.extend_from_slice(key);
        out.extend_from_slice(self.headers);
    }
}

impl Command<'_> {
    /// Encodes the envelope of this command.
    pub fn encode(&self, timestamp: Option<u64>) -> Vec<u8> {
        let mut header = Vec::new();
        match self {
            Command::Fence(token) => put_header(FENCE, Some(token.as_bytes()), &mut header),
            Command::Trim(offset) => put_header(TRIM, Some(&offset.to_be_bytes()), &mut header),
        }
        Fields::of_client(timestamp, None, BodyKind::Command, &header).encode()
    }
}

/// Appends the encoding of a header to `out`.
#[inline]
pub fn put_header(name: &[u8], value: Option<&[u8]>, out: &mut Vec<u8>) {
    put_number(name.len() as u64, out);
    out.extend_from_slice(name);
    // 0 stands for null.
    put_number(value.map_or(0, |value| value.len() as u64 + 1), out);
    out.extend_from_slice(value.unwrap_or_default());
}

/// Appends a number in LEB128: 7 bits in each byte, the lowest first.
#[inline]
fn put_number(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    out.push(number.to_le_bytes()[0]);
}

#[inline]
pub(crate) fn number_bytes(number: u64) -> usize {
    (u64::BITS - number.leading_zeros()).div_ceil(7).max(1) as usize
}

/// Maps a signed number, given modulo 2^64, to one that is small if its magnitude is.
pub(crate) fn to_zigzag(shift: u64) -> u64 {
    (shift << 1) ^ (shift >> 63).wrapping_neg()
}

pub(crate) fn from_zigzag(number: u64) -> u64 {
    (number >> 1) ^ (number & 1).wrapping_neg()
}

/// The bytes that are not decoded yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Input<'a>(pub(crate) &'a [u8]);

impl<'a> Input<'a> {
    #[inline]
    pub(crate) fn take(&mut self, count: u64) -> Result<&'a [u8], EnvelopeError> {
        let count = usize::try_from(count).map_err(|_| EnvelopeError::Malformed)?;
        let (taken, rest) = self.0.split_at_checked(count).ok_or(EnvelopeError::Malformed)?;
        self.0 = rest;
        Ok(taken)
    }

    /// Takes a number in LEB128, which must have its shortest form and at most 64 bits.
    #[inline]
    pub(crate) fn take_number(&mut self) -> Result<u64, EnvelopeError> {
        // Most numbers are lengths of one byte.
        if let [byte @ ..0x80, rest @ ..] = self.0 {
            self.0 = rest;
            return Ok(u64::from(*byte));
        }
        self.take_long_number()
    }

    #[inline]
    fn take_long_number(&mut self) -> Result<u64, EnvelopeError> {
        let mut number = 0;
        for (index, &byte) in self.0.iter().enumerate().take(NUMBER_BYTES_MAX) {
            number |= u64::from(byte & 0x7f) << (7 * index);
            if byte < 0x80 {
                let is_padded = byte == 0;
                let overflows = index + 1 == NUMBER_BYTES_MAX && byte > 1;
                if is_padded || overflows {
                    break;
                }
                self.0 = &self.0[index + 1..];
                return Ok(number);
            }
        }
        Err(EnvelopeError::Malformed)
    }

    /// Takes a length, and then as many bytes.
    #[inline]
    fn take_counted(&mut self) -> Result<&'a [u8], EnvelopeError> {
        let count = self.take_number()?;
        self.take(count)
    }

    #[inline]
    fn take_header(&mut self) -> Result<Header<'a>, EnvelopeError> {
        let name = self.take_counted()?;
        if name.is_empty() {
            return Err(EnvelopeError::UnnamedHeader);
        }
        let value = match self.take_number()?.checked_sub(1) {
            Some(count) => Some(self.take(count)?),
            None => None,
        };
        Ok(Header { name, value })
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// The example of FORMAT.md.
    #[test]
    fn an_envelope_has_the_bytes_of_the_format() {
        let mut headers = Vec::new();
        put_header(b"h", None, &mut headers);
        let fields =
            Fields::of_client(Some(1_798_031_618_037), Some(b"k"), BodyKind::Bytes, &headers);
        let encoded =
            [0x0c, 0x09, 0xf5, 0xdf, 0xa4, 0x98, 0xaa, 0x34, 0x01, 0x6b, 0x01, 0x68, 0x00];
        assert_eq!(fields.encode(), encoded);

        let envelope = Envelope::decode(&encoded).unwrap();
        assert_eq!(envelope.timestamp(), Some(1_798_031_618_037));
        assert_eq!(envelope.key(), Some(&b"k"[..]));
        assert!(envelope.headers().eq([Header { name: b"h", value: None }]));
    }

    #[test]
    fn invalid_envelopes_are_refused() {
        use EnvelopeError::{Command, Malformed, UnnamedHeader};
        let too_long = [&[11, 1][..], &[0xff; 9], &[2]].concat();
        let cases: [(&[u8], EnvelopeError); 11] = [
            (&[0], Malformed),
            (&[1, 0], Malformed),
            (&[1, 64], Malformed),
            (&[2, 16], Malformed),
            (&[1, 16, 0], Malformed),
            (&[2, 2, 0], Malformed),
            (&[3, 1, 0x80, 0], Malformed),
            (&too_long, Malformed),
            (&[3, 0, 0, 1], UnnamedHeader),
            (&[1, 32], Command),
            (&[4, 48, 1, b'x', 1], Command),
        ];
        for (encoded, error) in cases {
            assert_eq!(Envelope::decode(encoded), Err(error), "{encoded:?}");
        }
        let tombstone = [1, FLAG_NULL_BODY];
        assert!(Envelope::decode_with_body(&tombstone, b"").unwrap().is_tombstone());
        let with_body = Envelope::decode_with_body(&tombstone, b"x");
        assert_eq!(with_body, Err(EnvelopeError::UnexpectedBody));
    }

    #[test]
    fn a_command_is_no_tombstone_and_shows_no_header() {
        for command in [Command::Fence(""), Command::Fence("writer-2"), Command::Trim(u64::MAX)] {
            let encoded = command.encode(Some(7));
            let envelope = Envelope::decode(&encoded).unwrap();
            assert_eq!(envelope.command(), Some(command));
            assert!(!envelope.is_tombstone() && envelope.headers().next().is_none());
        }
        let long = Command::Fence(&"x".repeat(FENCING_TOKEN_BYTES_MAX + 1)).encode(None);
        assert_eq!(Envelope::decode(&long), Err(EnvelopeError::Command));
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        /// ENVELOPE-1.
        #[test]
        fn any_bytes(flags in 0_u8..64, rest in vec(prop_oneof![0_u8..4, any::<u8>()], 0..12)) {
            let length = u8::try_from(1 + rest.len()).unwrap();
            let encoded = [&[length, flags][..], &rest].concat();
            if let Ok(envelope) = Envelope::decode(&encoded) {
                prop_assert_eq!(envelope.fields.encode(), encoded);
            }
        }

        #[test]
        fn any_timestamp_reaches_any_stream_time(
            timestamp: Option<u64>,
            explicit_ms: u64,
            has_floor: bool,
        ) {
            let time = StreamTime { explicit_ms, has_floor: has_floor || timestamp.is_none() };
            let encoded = Envelope::default().with_time(timestamp, time);
            let envelope = Envelope::decode(&encoded).unwrap();
            prop_assert_eq!((envelope.timestamp(), envelope.stream_time()), (timestamp, time));
        }
    }
}
