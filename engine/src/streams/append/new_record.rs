//! [`NewRecord`]: a record with a key, headers or a timestamp, before it is appended.

use crate::format::envelope::{BodyKind, Envelope, Fields, put_header};

/// The first size of the buffer for headers. Most headers fit, so it seldom has to grow.
const HEADERS_CAPACITY_BYTES: usize = 128;

/// A record with more than a body. Append it with
/// [`StreamAppend::whole`](crate::streams::StreamAppend::whole).
///
/// ```
/// # use cairnlog_engine::streams::{NewRecord, StreamAppend, StreamError, StreamLog};
/// # fn example(log: &StreamLog) -> Result<(), StreamError> {
/// let record = NewRecord::new("two apples").key("customer-7").header("trace-id", "4bf92f35");
/// log.append_all(&[StreamAppend::to("orders").whole(record)])?;
///
/// for found in log.read("orders", 0)? {
///     println!("{:?}", found?.record.envelope().key());
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "nothing happens before the append"]
pub struct NewRecord<'a> {
    /// `None` for a tombstone.
    body: Option<&'a [u8]>,
    key: Option<&'a [u8]>,
    timestamp: Option<u64>,
    /// The headers in their stored encoding.
    headers: Vec<u8>,
}

impl<'a> NewRecord<'a> {
    /// A record with this body.
    pub fn new<B: AsRef<[u8]> + ?Sized>(body: &'a B) -> NewRecord<'a> {
        NewRecord { body: Some(body.as_ref()), ..NewRecord::tombstone() }
    }

    /// A record whose body is null, which differs from an empty body. It removes other records
    /// only in a stream with compaction by key.
    #[inline]
    pub fn tombstone() -> NewRecord<'a> {
        NewRecord { body: None, key: None, timestamp: None, headers: Vec::new() }
    }

    /// A copy of a record that was read, with its key, headers and timestamp. Its stream time is
    /// computed again when it is appended. `None` for a command, which belongs to its own stream.
    #[must_use]
    pub fn copy_of(envelope: Envelope<'a>, body: &'a [u8]) -> Option<NewRecord<'a>> {
        if envelope.command().is_some() {
            return None;
        }
        let mut copy = NewRecord {
            body: (!envelope.is_tombstone()).then_some(body),
            key: envelope.key(),
            timestamp: envelope.timestamp(),
            headers: Vec::new(),
        };
        for header in envelope.headers() {
            copy.push_header(header.name, header.value);
        }
        Some(copy)
    }

    /// Sets the key. The log stores it, and does not interpret it.
    pub fn key<K: AsRef<[u8]> + ?Sized>(mut self, key: &'a K) -> NewRecord<'a> {
        self.key = Some(key.as_ref());
        self
    }

    /// Adds a header. The append is refused if its name is empty.
    pub fn header(mut self, name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> NewRecord<'a> {
        self.push_header(name.as_ref(), Some(value.as_ref()));
        self
    }

    /// Adds a header whose value is null, which differs from an empty value.
    pub fn null_header(mut self, name: impl AsRef<[u8]>) -> NewRecord<'a> {
        self.push_header(name.as_ref(), None);
        self
    }

    #[inline]
    fn push_header(&mut self, name: &[u8], value: Option<&[u8]>) {
        if self.headers.is_empty() {
            self.headers = Vec::with_capacity(HEADERS_CAPACITY_BYTES);
        }
        put_header(name, value, &mut self.headers);
    }

    /// Sets the client's timestamp, usually in milliseconds since 1970. It is stored as it is. The
    /// [stream time](Envelope::stream_time_ms) of the record is derived from it.
    #[inline]
    pub fn timestamp(mut self, timestamp: u64) -> NewRecord<'a> {
        self.timestamp = Some(timestamp);
        self
    }

    /// The body. It is empty for a tombstone.
    #[inline]
    #[must_use]
    pub fn body(&self) -> &'a [u8] {
        self.body.unwrap_or_default()
    }

    #[inline]
    pub(super) fn fields(&self) -> Fields<'_> {
        let kind = if self.body.is_some() { BodyKind::Bytes } else { BodyKind::Tombstone };
        Fields::of_client(self.timestamp, self.key, kind, &self.headers)
    }
}

/// # For servers
///
/// These methods may change in any release.
impl<'a> NewRecord<'a> {
    /// The encoded envelope. It is empty if the record is only a body.
    #[must_use]
    pub fn encode_envelope(&self) -> Vec<u8> {
        self.fields().encode()
    }
}
