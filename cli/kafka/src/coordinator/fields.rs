//! Writes and reads the fields of a snapshot, which is the stored form of a group.
//!
//! Each number is a little-endian `u64`, and so are lengths, flags and the marks of options. The
//! macro `layout!` cannot be used for this format, because its codecs give these 1 or 4 bytes.

use bytes::{BufMut, Bytes};

use super::member::Profile;

#[derive(Default)]
pub(super) struct Writer {
    pub(super) bytes: Vec<u8>,
}

impl Writer {
    pub(super) fn number(&mut self, number: u64) {
        self.bytes.put_u64_le(number);
    }

    pub(super) fn count(&mut self, count: usize) {
        self.number(count as u64);
    }

    pub(super) fn integer(&mut self, integer: i32) {
        self.number(integer.cast_unsigned().into());
    }

    pub(super) fn flag(&mut self, flag: bool) {
        self.number(flag.into());
    }

    pub(super) fn field(&mut self, field: &(impl AsRef<[u8]> + ?Sized)) {
        self.count(field.as_ref().len());
        self.bytes.extend_from_slice(field.as_ref());
    }

    pub(super) fn optional(&mut self, text: Option<&str>) {
        self.flag(text.is_some());
        if let Some(text) = text {
            self.field(text);
        }
    }

    pub(super) fn profile(&mut self, profile: &Profile) {
        self.field(&profile.client_id);
        self.field(&profile.client_host);
        self.number(profile.session_ms);
        self.number(profile.rebalance_ms);
        self.count(profile.protocols.len());
        for (name, metadata) in &profile.protocols {
            self.field(name);
            self.field(metadata);
        }
    }
}

/// The error of [`Reader::optional`], for which `None` is a valid result.
pub(super) struct InvalidBytes;

/// Reads fields. A method returns `None` for invalid bytes, unless it returns a `Result`.
pub(super) struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader { rest: bytes }
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.rest.is_empty()
    }

    pub(super) fn number(&mut self) -> Option<u64> {
        let (number, rest) = self.rest.split_first_chunk::<8>()?;
        self.rest = rest;
        Some(u64::from_le_bytes(*number))
    }

    pub(super) fn count(&mut self) -> Option<usize> {
        usize::try_from(self.number()?).ok()
    }

    pub(super) fn integer(&mut self) -> Option<i32> {
        u32::try_from(self.number()?).ok().map(u32::cast_signed)
    }

    pub(super) fn flag(&mut self) -> Option<bool> {
        Some(self.number()? != 0)
    }

    pub(super) fn field(&mut self) -> Option<Vec<u8>> {
        let length = self.count()?;
        let (field, rest) = self.rest.split_at_checked(length)?;
        self.rest = rest;
        Some(field.to_vec())
    }

    pub(super) fn text(&mut self) -> Option<String> {
        String::from_utf8(self.field()?).ok()
    }

    pub(super) fn optional(&mut self) -> Result<Option<String>, InvalidBytes> {
        let is_present = self.flag().ok_or(InvalidBytes)?;
        if is_present { self.text().map(Some).ok_or(InvalidBytes) } else { Ok(None) }
    }

    pub(super) fn profile(&mut self) -> Option<Profile> {
        let mut profile = Profile {
            client_id: self.text()?,
            client_host: self.text()?,
            session_ms: self.number()?,
            rebalance_ms: self.number()?,
            protocols: Vec::new(),
        };
        for _ in 0..self.number()? {
            profile.protocols.push((self.text()?, Bytes::from(self.field()?)));
        }
        Some(profile)
    }
}
