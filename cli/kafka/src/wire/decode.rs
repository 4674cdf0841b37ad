//! Reads the types of which requests are made.

use std::fmt;

use bytes::{Buf, Bytes};

/// The most elements that all arrays of one frame have together.
pub(super) const ELEMENTS_MAX: usize = 32_768;

/// Why a frame is no request that we can respond to.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum DecodeError {
    Truncated,
    InvalidLength,
    TooManyElements { elements_max: usize },
    UnsupportedApi { api_key: i16, name: Option<&'static str> },
    UnsupportedVersion { name: &'static str, version: i16, min_version: i16, max_version: i16 },
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Truncated => write!(f, "the request ends within a field"),
            Self::InvalidLength => write!(f, "the request has an invalid length in a field"),
            Self::TooManyElements { elements_max } => {
                write!(f, "the arrays of the request have more than {elements_max} elements")
            }
            Self::UnsupportedApi { name: Some(name), .. } => {
                write!(f, "the request {name} is not supported in any version")
            }
            Self::UnsupportedApi { api_key, name: None } => {
                write!(f, "the request with key {api_key} is not supported in any version")
            }
            Self::UnsupportedVersion { name, version, min_version, max_version } => write!(
                f,
                "version {version} of the request {name} is not supported, only {min_version} to \
                 {max_version}: remove the fixed version of Kafka from the client's settings"
            ),
        }
    }
}

impl std::error::Error for DecodeError {}

/// The unread part of a frame.
#[derive(Clone)]
pub(super) struct Reader {
    rest: Bytes,
    elements: usize,
    elements_max: usize,
    pub(super) version: i16,
    /// Whether lengths are varints, and structs end with tagged fields.
    pub(super) is_flexible: bool,
}

impl Reader {
    /// Begins as a header does: not flexible.
    pub(super) fn new(frame: Bytes, elements_max: usize) -> Self {
        Self { rest: frame, elements: 0, elements_max, version: 0, is_flexible: false }
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.rest.is_empty()
    }

    pub(super) fn skip_tagged_fields(&mut self) -> Result<(), DecodeError> {
        if self.is_flexible {
            for _ in 0..self.varint()? {
                let _tag = self.varint()?;
                let length = self.varint()?;
                self.take(length)?;
            }
        }
        Ok(())
    }

    fn fixed<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let bytes = *self.rest.first_chunk().ok_or(DecodeError::Truncated)?;
        self.rest.advance(N);
        Ok(bytes)
    }

    fn take(&mut self, length: usize) -> Result<Bytes, DecodeError> {
        if length > self.rest.len() {
            return Err(DecodeError::Truncated);
        }
        Ok(self.rest.split_to(length))
    }

    fn varint(&mut self) -> Result<usize, DecodeError> {
        let mut value = 0_u64;
        for shift in [0, 7, 14, 21, 28] {
            let [byte] = self.fixed()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return usize::try_from(value).map_err(|_| DecodeError::InvalidLength);
            }
        }
        Err(DecodeError::InvalidLength)
    }

    /// Reads a length, which is `None` for null. It is a `Prefix` unless the version is flexible.
    pub(super) fn length<Prefix: Decode + Into<i32>>(
        &mut self,
    ) -> Result<Option<usize>, DecodeError> {
        if self.is_flexible {
            return Ok(self.varint()?.checked_sub(1));
        }
        match Prefix::decode(self)?.into() {
            -1 => Ok(None),
            length => usize::try_from(length).map(Some).map_err(|_| DecodeError::InvalidLength),
        }
    }
}

/// A part of a request. Where a type has no null, null is read as the empty value.
pub(super) trait Decode: Sized {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError>;
}

macro_rules! integers {
    ($($type:ty),*) => {$(
        impl Decode for $type {
            fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
                reader.fixed().map(Self::from_be_bytes)
            }
        }
    )*};
}

integers!(i8, i16, i32, i64);

impl Decode for bool {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(i8::decode(reader)? != 0)
    }
}

impl Decode for [u8; 16] {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.fixed()
    }
}

impl Decode for Option<String> {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let Some(length) = reader.length::<i16>()? else { return Ok(None) };
        // Kafka has this limit in flexible versions too.
        if i16::try_from(length).is_err() {
            return Err(DecodeError::InvalidLength);
        }
        Ok(Some(String::from_utf8_lossy(&reader.take(length)?).into_owned()))
    }
}

impl Decode for String {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Option::<Self>::decode(reader).map(Option::unwrap_or_default)
    }
}

impl Decode for Option<Bytes> {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.length::<i32>()?.map(|length| reader.take(length)).transpose()
    }
}

impl Decode for Bytes {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Option::<Self>::decode(reader).map(Option::unwrap_or_default)
    }
}

impl<T: Decode> Decode for Option<Vec<T>> {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let Some(count) = reader.length::<i32>()? else { return Ok(None) };
        reader.elements = reader.elements.saturating_add(count);
        if reader.elements > reader.elements_max {
            return Err(DecodeError::TooManyElements { elements_max: reader.elements_max });
        }
        let mut elements = Vec::new();
        for _ in 0..count {
            elements.push(T::decode(reader)?);
        }
        Ok(Some(elements))
    }
}

impl<T: Decode> Decode for Vec<T> {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Option::<Self>::decode(reader).map(Option::unwrap_or_default)
    }
}
