//! Parses an append of the S2 API from protobuf.
//!
//! | message | fields |
//! | --- | --- |
//! | `AppendInput` | 1 `records`, 2 `match_seq_num`, 3 `fencing_token` |
//! | `AppendRecord` | 1 `timestamp`, 2 `headers`, 3 `body` |
//! | `Header` | 1 `name`, 2 `value` |
//!
//! Bounds: derived code would build all repeated fields before they can be counted, and
//! [`MESSAGE_BYTES_MAX`] can hold a million empty records or headers. So the messages are parsed
//! field by field: records are counted while they are parsed, and headers stay where they are.

use prost::DecodeError;
use prost::encoding::{self, DecodeContext, WireType};

pub const MESSAGE_BYTES_MAX: usize = 2 << 20;

/// The name and the value of a header.
type HeaderPair<'a> = (&'a [u8], &'a [u8]);

#[derive(Debug, PartialEq, Eq)]
pub enum ParseError {
    /// The message exceeds [`MESSAGE_BYTES_MAX`].
    TooLong {
        bytes: usize,
    },
    TooManyRecords {
        records_max: usize,
    },
    /// The bytes are not valid protobuf. Contains the reason.
    Malformed(String),
    /// A field is unknown, or has the wrong type. It is not skipped, because it could be a
    /// condition of the append.
    UnexpectedField {
        message: &'static str,
        number: u32,
    },
}

/// An append to one stream. It borrows from its message.
#[derive(Debug, Default)]
pub struct AppendInput<'a> {
    pub records: Vec<AppendRecord<'a>>,
    pub match_seq_num: Option<u64>,
    pub fencing_token: Option<&'a str>,
}

impl<'a> AppendInput<'a> {
    pub fn parse(message: &'a [u8], records_max: usize) -> Result<AppendInput<'a>, ParseError> {
        if message.len() > MESSAGE_BYTES_MAX {
            return Err(ParseError::TooLong { bytes: message.len() });
        }

        let mut input = AppendInput::default();
        let mut fields = Fields(message);
        while let Some(field) = fields.next_field()? {
            match field {
                (1, Value::Bytes(_)) if input.records.len() == records_max => {
                    return Err(ParseError::TooManyRecords { records_max });
                }
                (1, Value::Bytes(record)) => input.records.push(AppendRecord::parse(record)?),
                (2, Value::Number(sequence)) => input.match_seq_num = Some(sequence),
                (3, Value::Bytes(token)) => {
                    let token = std::str::from_utf8(token);
                    input.fencing_token =
                        Some(token.map_err(|_| malformed("fencing_token is not UTF-8"))?);
                }
                (number, _) => {
                    return Err(ParseError::UnexpectedField { message: "AppendInput", number });
                }
            }
        }
        Ok(input)
    }
}

#[derive(Debug)]
pub struct AppendRecord<'a> {
    /// The whole record, whose headers have been validated.
    message: &'a [u8],
    pub timestamp: Option<u64>,
    pub body: &'a [u8],
    pub header_summary: HeaderSummary,
}

/// What the checks of a record need to know about its headers, so that they need not be parsed
/// again for each check.
#[derive(Clone, Copy, Debug, Default)]
pub struct HeaderSummary {
    pub count: usize,
    /// The length of all names and values.
    pub bytes: usize,
    pub has_empty_name: bool,
}

impl HeaderSummary {
    pub fn with(self, (name, value): HeaderPair<'_>) -> HeaderSummary {
        HeaderSummary {
            count: self.count + 1,
            bytes: self.bytes + name.len() + value.len(),
            has_empty_name: self.has_empty_name || name.is_empty(),
        }
    }
}

impl<'a> AppendRecord<'a> {
    fn parse(message: &'a [u8]) -> Result<AppendRecord<'a>, ParseError> {
        let header_summary = HeaderSummary::default();
        let mut record = AppendRecord { message, timestamp: None, body: &[], header_summary };
        let mut fields = Fields(message);
        while let Some(field) = fields.next_field()? {
            match field {
                (1, Value::Number(timestamp)) => record.timestamp = Some(timestamp),
                (2, Value::Bytes(header)) => {
                    record.header_summary = record.header_summary.with(parse_header(header)?);
                }
                (3, Value::Bytes(body)) => record.body = body,
                (number, _) => {
                    return Err(ParseError::UnexpectedField { message: "AppendRecord", number });
                }
            }
        }
        Ok(record)
    }

    pub fn headers(&self) -> Headers<'a> {
        Headers { fields: Fields(self.message), remaining: self.header_summary.count }
    }
}

/// The headers of a record that `AppendRecord::parse` has accepted.
#[derive(Clone)]
pub struct Headers<'a> {
    fields: Fields<'a>,
    remaining: usize,
}

impl<'a> Iterator for Headers<'a> {
    type Item = HeaderPair<'a>;

    fn next(&mut self) -> Option<HeaderPair<'a>> {
        self.remaining = self.remaining.checked_sub(1)?;
        loop {
            if let (2, Value::Bytes(header)) = self.fields.next_field().ok()?? {
                return parse_header(header).ok();
            }
        }
    }
}

fn parse_header(message: &[u8]) -> Result<HeaderPair<'_>, ParseError> {
    let (mut name, mut value): HeaderPair<'_> = (&[], &[]);
    let mut fields = Fields(message);
    while let Some(field) = fields.next_field()? {
        match field {
            (1, Value::Bytes(bytes)) => name = bytes,
            (2, Value::Bytes(bytes)) => value = bytes,
            (number, _) => return Err(ParseError::UnexpectedField { message: "Header", number }),
        }
    }
    Ok((name, value))
}

/// The fields of a message that have not been read yet.
#[derive(Clone)]
struct Fields<'a>(&'a [u8]);

enum Value<'a> {
    Number(u64),
    /// Bytes, a string or a message.
    Bytes(&'a [u8]),
    /// A type that no field of the S2 API has.
    Other,
}

impl<'a> Fields<'a> {
    /// The number and the value of the next field.
    #[expect(clippy::inline_always, reason = "it runs for each field of each record")]
    #[inline(always)]
    fn next_field(&mut self) -> Result<Option<(u32, Value<'a>)>, ParseError> {
        if self.0.is_empty() {
            return Ok(None);
        }
        // Most fields are short bytes, whose key and length have one byte each.
        if let [key @ 0x08..0x80, length @ ..0x80, rest @ ..] = self.0
            && key & 7 == WireType::LengthDelimited as u8
            && let Some((bytes, later)) = rest.split_at_checked(usize::from(*length))
        {
            self.0 = later;
            return Ok(Some((u32::from(key >> 3), Value::Bytes(bytes))));
        }
        self.take_any_field().map(Some)
    }

    fn take_any_field(&mut self) -> Result<(u32, Value<'a>), ParseError> {
        let to_error = |error: DecodeError| ParseError::Malformed(error.to_string());
        let (number, wire_type) = encoding::decode_key(&mut self.0).map_err(to_error)?;
        let value = match wire_type {
            WireType::Varint => {
                Value::Number(encoding::decode_varint(&mut self.0).map_err(to_error)?)
            }
            WireType::LengthDelimited => {
                let length = prost::decode_length_delimiter(&mut self.0).map_err(to_error)?;
                let bytes = self.0.split_off(..length);
                Value::Bytes(bytes.ok_or_else(|| malformed("a field is longer than its message"))?)
            }
            _ => {
                encoding::skip_field(wire_type, number, &mut self.0, DecodeContext::default())
                    .map_err(to_error)?;
                Value::Other
            }
        };
        Ok((number, value))
    }
}

fn malformed(reason: &str) -> ParseError {
    ParseError::Malformed(reason.to_owned())
}
