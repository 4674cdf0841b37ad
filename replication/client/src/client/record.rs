//! [`Record`]: a record that a client has read.

use std::ops::Deref;

use bytes::Bytes;
use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Epoch;
use cairnlog_engine::streams::Envelope;

use super::error::ClientError;
use crate::wire::envelopes::RecordForm;
use crate::wire::request::WireRecord;

/// A record that was read.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Record {
    /// The record's LSN.
    pub lsn: Lsn,
    /// The epoch of the leader that appended it.
    pub epoch: Epoch,
    /// When it was appended, in milliseconds since 1970, by the clock of that leader.
    pub time_ms: u64,
    /// The payload. It shares a buffer of about 512 KiB with neighboring records, so copy it if you
    /// keep it for long.
    pub data: Bytes,
    /// A valid envelope, or nothing.
    pub(super) envelope: Bytes,
}

impl Record {
    /// The body.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.data
    }

    /// The key, the headers and the client's timestamp. Only records of streams can have these.
    #[must_use]
    pub fn envelope(&self) -> Envelope<'_> {
        Envelope::of_valid(&self.envelope)
    }

    /// See [`Envelope::stream_time_ms`].
    #[must_use]
    pub fn stream_time_ms(&self) -> u64 {
        self.envelope().stream_time_ms(self.time_ms)
    }

    /// Decodes one record of a response.
    pub(super) fn decode(mut record: WireRecord) -> Result<Record, ClientError> {
        let envelope = RecordForm::Whole.take_envelope(&mut record.data).map_err(|error| {
            let lsn = record.lsn;
            ClientError::retryable(format!(
                "the server sent an invalid record at LSN {lsn}: {error}"
            ))
        })?;
        Ok(Record { envelope, ..record.into() })
    }
}

impl Deref for Record {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        self.bytes()
    }
}

impl AsRef<[u8]> for Record {
    fn as_ref(&self) -> &[u8] {
        self.bytes()
    }
}

impl From<WireRecord> for Record {
    fn from(record: WireRecord) -> Record {
        let WireRecord { lsn, epoch, time_ms, data } = record;
        Record { lsn, epoch, time_ms, data, envelope: Bytes::new() }
    }
}

impl From<Record> for WireRecord {
    fn from(record: Record) -> WireRecord {
        let Record { lsn, epoch, time_ms, data, .. } = record;
        WireRecord { lsn, epoch, time_ms, data }
    }
}
