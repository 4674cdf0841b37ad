//! Writes the types of which responses are made.

use bytes::Bytes;

use super::ErrorCode;

/// Clients refuse longer strings, in flexible versions too.
const STRING_BYTES_MAX: usize = 32_767;
/// Longer bytes are sent from their own buffer, instead of being copied into the frame.
const COPIED_BYTES_MAX: usize = 32 << 10;

/// A frame that is being written.
pub(crate) struct Writer {
    pub(super) bytes: Vec<u8>,
    /// Long fields that are not copied into `bytes`, each with the offset at which it belongs.
    pub(super) inserts: Vec<(usize, Bytes)>,
    pub(super) version: i16,
    /// Whether lengths are varints, and structs end with tagged fields.
    pub(super) is_flexible: bool,
    /// Whether an error code that reports a failure was written.
    pub(super) has_error: bool,
}

impl Writer {
    /// For bytes that are not flexible, and have no frame around them.
    pub(super) fn plain() -> Writer {
        Writer {
            bytes: Vec::new(),
            inserts: Vec::new(),
            version: 0,
            is_flexible: false,
            has_error: false,
        }
    }

    pub(super) fn put_no_tagged_fields(&mut self) {
        if self.is_flexible {
            self.bytes.push(0);
        }
    }

    /// Writes the length of bytes or of an array, which is `None` for null.
    fn put_length(&mut self, length: Option<usize>) {
        if self.is_flexible {
            put_varint(&mut self.bytes, length.map_or(0, |length| length as u64 + 1));
        } else {
            length.map_or(-1, |length| i32::try_from(length).unwrap_or(i32::MAX)).encode(self);
        }
    }

    fn put_string_length(&mut self, length: Option<usize>) {
        if self.is_flexible {
            self.put_length(length);
        } else {
            length.map_or(-1, |length| i16::try_from(length).unwrap_or(i16::MAX)).encode(self);
        }
    }
}

/// Appends an unsigned varint.
pub(super) fn put_varint(bytes: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        bytes.push(value.to_le_bytes()[0] | 0x80);
        value >>= 7;
    }
    bytes.push(value.to_le_bytes()[0]);
}

/// A part of a response.
pub(crate) trait Encode {
    fn encode(&self, writer: &mut Writer);

    /// Encodes for a version in which the field cannot be null.
    fn encode_without_null(&self, writer: &mut Writer) {
        self.encode(writer);
    }
}

macro_rules! integers {
    ($($type:ty),*) => {$(
        impl Encode for $type {
            fn encode(&self, writer: &mut Writer) {
                writer.bytes.extend_from_slice(&self.to_be_bytes());
            }
        }
    )*};
}

integers!(i8, i16, i32, i64);

impl Encode for bool {
    fn encode(&self, writer: &mut Writer) {
        writer.bytes.push(u8::from(*self));
    }
}

impl Encode for ErrorCode {
    fn encode(&self, writer: &mut Writer) {
        // The last two are steps of each rebalance.
        writer.has_error |= !matches!(
            *self,
            ErrorCode::NONE | ErrorCode::MEMBER_ID_REQUIRED | ErrorCode::REBALANCE_IN_PROGRESS
        );
        self.0.encode(writer);
    }
}

impl Encode for [u8; 16] {
    fn encode(&self, writer: &mut Writer) {
        writer.bytes.extend_from_slice(self);
    }
}

impl Encode for String {
    fn encode(&self, writer: &mut Writer) {
        let mut length = self.len().min(STRING_BYTES_MAX);
        while !self.is_char_boundary(length) {
            length -= 1;
        }
        writer.put_string_length(Some(length));
        writer.bytes.extend_from_slice(&self.as_bytes()[..length]);
    }
}

impl Encode for Option<String> {
    fn encode(&self, writer: &mut Writer) {
        match self {
            Some(text) => text.encode(writer),
            None => writer.put_string_length(None),
        }
    }

    fn encode_without_null(&self, writer: &mut Writer) {
        self.as_ref().unwrap_or(&String::new()).encode(writer);
    }
}

impl Encode for Bytes {
    fn encode(&self, writer: &mut Writer) {
        writer.put_length(Some(self.len()));
        if self.len() > COPIED_BYTES_MAX {
            writer.inserts.push((writer.bytes.len(), self.clone()));
        } else {
            writer.bytes.extend_from_slice(self);
        }
    }
}

impl Encode for Option<Bytes> {
    fn encode(&self, writer: &mut Writer) {
        match self {
            Some(bytes) => bytes.encode(writer),
            None => writer.put_length(None),
        }
    }
}

impl<T: Encode> Encode for Vec<T> {
    fn encode(&self, writer: &mut Writer) {
        writer.put_length(Some(self.len()));
        for element in self {
            element.encode(writer);
        }
    }
}

impl<T: Encode> Encode for Option<Vec<T>> {
    fn encode(&self, writer: &mut Writer) {
        match self {
            Some(elements) => elements.encode(writer),
            None => writer.put_length(None),
        }
    }
}
