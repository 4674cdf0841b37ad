//! Converts whole records, with their keys, headers and timestamps, between the S2 API and the log.
//! The conversion is the same for JSON and protobuf.
//!
//! A record of S2 has headers, a body and a timestamp. It has no key and no null values, so:
//! - A key is a first header with the name `cairnlog-key`, in both directions.
//! - A null header value and the body of a tombstone are shown as empty. JSON marks both.
//! - Protobuf has no field for a tombstone, so the header `cairnlog-tombstone` marks it there. An
//!   append may have that header in either encoding. It is not stored, and not metered in a read.
//! - A command has a single header with an empty name and the value `fence` or `trim`. Its argument
//!   is the body.
//!
//! S2's limits apply to the *metered* size of a record: 8 bytes, the body, and for each header
//! 2 bytes, the name and the value.
//!
//! Invariants
//!  S2WHOLE-1. A trim needs the permission `manage`, so a client that may only append cannot remove
//!      records. Test: `a_trim_needs_the_permission_to_manage` in tests/http/s2/whole.rs.

use std::borrow::Cow;

use cairnlog_replication::{Command, Envelope, NewRecord, StreamAppend};
use cairnlog_server::frontend::{Operation, Permissions, RecordView};

use super::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX};
use crate::common::HttpError;
use crate::wire::append_input::HeaderSummary;

/// The fixed overhead in the metered size of each record.
pub(super) const RECORD_OVERHEAD_BYTES: usize = 8;
/// The fixed overhead in the metered size of each header.
const HEADER_OVERHEAD_BYTES: usize = 2;
const FENCING_TOKEN_BYTES_MAX: usize = 36;
const KEY_HEADER: &[u8] = b"cairnlog-key";
const TOMBSTONE_HEADER: HeaderPair<'static> = (b"cairnlog-tombstone", b"true");
const FENCE: &[u8] = b"fence";
const TRIM: &[u8] = b"trim";

/// The name and the value of a header.
pub(super) type HeaderPair<'a> = (&'a [u8], &'a [u8]);

/// The metered size of a record with these headers and this body.
fn metered_bytes(headers: HeaderSummary, body: &[u8]) -> usize {
    RECORD_OVERHEAD_BYTES + headers.count * HEADER_OVERHEAD_BYTES + headers.bytes + body.len()
}

/// A record in a request. `H` iterates over its headers.
pub(super) struct InputRecord<'a, H> {
    pub(super) headers: H,
    pub(super) header_summary: HeaderSummary,
    pub(super) body: &'a [u8],
    pub(super) timestamp: Option<u64>,
    /// An extension of the JSON format: the body is null.
    pub(super) is_tombstone: bool,
}

impl<'a, H: Iterator<Item = HeaderPair<'a>> + Clone> InputRecord<'a, H> {
    /// Adds this record or command to an append. `index` is its number in the request. The caller
    /// must first pass its batch to [`check_batch`].
    pub(super) fn add_to(
        self,
        append: &mut StreamAppend<'a>,
        index: usize,
    ) -> Result<(), HttpError> {
        if let Some(command) = self.command(index)? {
            *append = std::mem::take(append).command(command, self.timestamp);
            return Ok(());
        }

        let has_marker = || self.headers.clone().any(|header| header == TOMBSTONE_HEADER);
        let is_tombstone = self.is_tombstone || (self.body.is_empty() && has_marker());
        let mut record =
            if is_tombstone { NewRecord::tombstone() } else { NewRecord::new(self.body) };
        for (position, (name, value)) in self.headers.enumerate() {
            if position == 0 && name == KEY_HEADER {
                record = record.key(value);
            } else if name != TOMBSTONE_HEADER.0 {
                record = record.header(name, value);
            } else if !is_tombstone || value != TOMBSTONE_HEADER.1 {
                return Err(HttpError::invalid(format!(
                    "record {index}: the header `cairnlog-tombstone` needs the value `true`, and \
                     a record without a body"
                )));
            }
        }
        if let Some(timestamp) = self.timestamp {
            record = record.timestamp(timestamp);
        }
        append.push_whole(&record);
        Ok(())
    }

    /// Validates the record, and returns its command if it is one.
    #[expect(clippy::big_endian_bytes, reason = "S2 defines the offset of a trim as big-endian")]
    fn command(&self, index: usize) -> Result<Option<Command<'a>>, HttpError> {
        let invalid = |reason: &str| HttpError::invalid(format!("record {index}: {reason}"));
        if self.is_tombstone && !self.body.is_empty() {
            return Err(invalid("a tombstone cannot have a body"));
        }
        if !self.header_summary.has_empty_name {
            return Ok(None);
        }
        if self.header_summary.count > 1 || self.is_tombstone {
            return Err(invalid(
                "a header has an empty name, which is valid only as the single header of a command",
            ));
        }

        let (_, command) = self.headers.clone().next().unwrap_or_default();
        match command {
            FENCE => match std::str::from_utf8(self.body) {
                Ok(token) if token.len() <= FENCING_TOKEN_BYTES_MAX => {
                    Ok(Some(Command::Fence(token)))
                }
                _ => Err(invalid(&format!(
                    "the body of `fence` must be up to {FENCING_TOKEN_BYTES_MAX} bytes of UTF-8"
                ))),
            },
            TRIM => match self.body.try_into() {
                Ok(offset) => Ok(Some(Command::Trim(u64::from_be_bytes(offset)))),
                Err(_) => Err(invalid("the body of `trim` must be a big-endian offset of 8 bytes")),
            },
            _ => Err(invalid(
                "a header with an empty name marks a command, but its value is neither `fence` nor \
                 `trim`",
            )),
        }
    }
}

/// Refuses a client that may append no kind of record to `stream`, before its request is read.
pub(super) fn check_may_write(permissions: &Permissions, stream: &str) -> Result<(), HttpError> {
    let allows = |operation| permissions.check_operation(operation, stream).is_ok();
    match permissions.check_operation(Operation::Append, stream) {
        Err(denied) if !allows(Operation::Trim) && !allows(Operation::Fence) => Err(denied.into()),
        _ => Ok(()),
    }
}

/// Checks the records of one append to `stream`: their number, their size, their commands, and the
/// permission that each needs (S2WHOLE-1).
pub(super) fn check_batch<'a, H: Iterator<Item = HeaderPair<'a>> + Clone>(
    permissions: &Permissions,
    stream: &str,
    records: impl Iterator<Item = InputRecord<'a, H>>,
) -> Result<(), HttpError> {
    let mut bytes = 0;
    let mut checked = None;
    for (index, record) in records.enumerate() {
        if index == BATCH_RECORDS_MAX {
            let message = format!("the append exceeds the limit of {BATCH_RECORDS_MAX} records");
            return Err(HttpError::invalid(message));
        }
        let operation = match record.command(index)? {
            Some(Command::Trim(_)) => Operation::Trim,
            Some(_) => Operation::Fence,
            None => Operation::Append,
        };
        if checked != Some(operation) {
            permissions.check_operation(operation, stream)?;
            checked = Some(operation);
        }
        bytes += metered_bytes(record.header_summary, record.body);
    }

    if bytes == 0 {
        return Err(HttpError::invalid("records: the array is empty: send at least one record"));
    }
    if bytes > BATCH_BYTES_MAX {
        return Err(HttpError::invalid(format!(
            "the append has {bytes} bytes (including {RECORD_OVERHEAD_BYTES} bytes of overhead per \
             record and {HEADER_OVERHEAD_BYTES} per header), and exceeds the limit of \
             {BATCH_BYTES_MAX}: split it, or use /v1/log/append"
        )));
    }
    Ok(())
}

/// Begins an append to `stream` with the conditions of a request.
pub(super) fn begin_append<'a>(
    stream: &'a str,
    match_seq_num: Option<u64>,
    fencing_token: Option<&'a str>,
) -> Result<StreamAppend<'a>, HttpError> {
    let mut append = StreamAppend::to(stream);
    if let Some(expected) = match_seq_num {
        append = append.expecting(expected);
    }
    if let Some(token) = fencing_token {
        if token.len() > FENCING_TOKEN_BYTES_MAX {
            return Err(HttpError::invalid(format!(
                "fencing_token: the token has {} bytes, and exceeds the limit of \
                 {FENCING_TOKEN_BYTES_MAX}",
                token.len()
            )));
        }
        append = append.with_fencing_token(token);
    }
    Ok(append)
}

/// A stored record as S2 shows it.
pub(super) struct OutputRecord<'a> {
    pub(super) seq_num: u64,
    /// The stream time.
    pub(super) timestamp: u64,
    pub(super) body: Cow<'a, [u8]>,
    /// The header that stands for the key or the command.
    first_header: Option<HeaderPair<'a>>,
    envelope: Envelope<'a>,
}

impl<'a> OutputRecord<'a> {
    #[expect(clippy::big_endian_bytes, reason = "S2 defines the offset of a trim as big-endian")]
    pub(super) fn of(record: RecordView<'a>) -> OutputRecord<'a> {
        let envelope = record.envelope;
        let command_header = |command| Some((&b""[..], command));
        let (first_header, body) = match envelope.command() {
            Some(Command::Fence(token)) => (command_header(FENCE), token.as_bytes().into()),
            Some(Command::Trim(offset)) => {
                (command_header(TRIM), offset.to_be_bytes().to_vec().into())
            }
            _ => (envelope.key().map(|key| (KEY_HEADER, key)), record.bytes.into()),
        };
        let timestamp = record.stream_time_ms();
        OutputRecord { seq_num: record.sequence, timestamp, body, first_header, envelope }
    }

    pub(super) fn headers(&self) -> impl Iterator<Item = HeaderPair<'a>> + use<'a> {
        let stored = self.envelope.headers();
        let pairs = stored.map(|header| (header.name, header.value.unwrap_or_default()));
        self.first_header.into_iter().chain(pairs)
    }

    /// Like [`OutputRecord::headers`], but ends with the header that marks a tombstone.
    pub(super) fn headers_with_tombstone(&self) -> impl Iterator<Item = HeaderPair<'a>> + use<'a> {
        let is_marked = self.is_tombstone() && self.envelope.command().is_none();
        self.headers().chain(is_marked.then_some(TOMBSTONE_HEADER))
    }

    /// The positions in [`OutputRecord::headers`] whose values are null.
    pub(super) fn null_headers(&self) -> impl Iterator<Item = usize> + use<'a> {
        let positions = usize::from(self.first_header.is_some())..;
        let stored = positions.zip(self.envelope.headers());
        stored.filter(|(_, header)| header.value.is_none()).map(|(position, _)| position)
    }

    pub(super) fn is_command(&self) -> bool {
        self.envelope.command().is_some()
    }

    pub(super) fn is_tombstone(&self) -> bool {
        self.envelope.is_tombstone()
    }

    pub(super) fn metered_bytes(&self) -> usize {
        metered_bytes(
            self.headers().fold(HeaderSummary::default(), HeaderSummary::with),
            &self.body,
        )
    }
}

/// The part of a record's metered size that comes from its key, headers or command. Every encoder
/// of this API returns it from `Encoder::envelope_bytes`.
pub(super) fn envelope_bytes(record: RecordView<'_>) -> usize {
    OutputRecord::of(record).metered_bytes() - RECORD_OVERHEAD_BYTES - record.bytes.len()
}
