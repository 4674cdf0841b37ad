//! Record batches of magic 2: those that producers send, and those that Fetch returns.
//!
//! | at | field | at | field |
//! | --- | --- | --- | --- |
//! | 0 | base offset | 27 | base timestamp |
//! | 8 | length of the rest | 35 | greatest timestamp |
//! | 12 | leader epoch | 43 | producer id |
//! | 16 | magic | 51 | producer epoch |
//! | 17 | CRC-32C of the rest | 53 | base sequence |
//! | 21 | attributes | 57 | count of records |
//! | 23 | last offset delta | 61 | records, which may be compressed |

mod compression;
mod record;
#[cfg(test)]
mod tests;
mod writer;

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;

pub(crate) use self::compression::Codec;
pub use self::record::{Headers, Record, Records};
pub use self::writer::{BatchWriter, FetchedRecord};
pub(crate) use self::writer::{WholeBatch, compress_batches, set_leader_epoch};
use super::ErrorCode;

/// The most bytes to which one batch may unpack.
pub const UNPACKED_BYTES_MAX: usize = 16 << 20;
const RECORDS_MAX: u32 = 65_536;
/// The limit for the headers of one record, which is the same over HTTP.
const HEADERS_MAX: usize = 349_525;

const MAGIC: u8 = 2;
const LENGTH_AT: usize = 8;
const LENGTH_END: usize = 12;
const MAGIC_AT: usize = 16;
const CHECKSUM_AT: usize = 17;
const ATTRIBUTES_AT: usize = 21;
const HEAD_BYTES: usize = 61;

const CODEC_MASK: i16 = 0x07;
const LOG_APPEND_TIME: i16 = 0x08;
const TRANSACTIONAL: i16 = 0x10;
const CONTROL: i16 = 0x20;

/// Why a producer's batch is refused.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum BatchError {
    /// The bytes are not exactly one batch.
    Length,
    Magic(u8),
    Checksum,
    /// Only a server writes the markers of transactions.
    Control,
    /// The count is below 1, or does not fit the last offset delta.
    Count,
    TooManyRecords,
    TooManyHeaders(usize),
    UnknownCodec(i16),
    Compression,
    TooLarge {
        bytes_max: usize,
    },
    /// A record is malformed, or the records are not as many as the count says.
    Records,
}

impl BatchError {
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Checksum => ErrorCode::CORRUPT_MESSAGE,
            Self::TooLarge { .. } | Self::TooManyRecords | Self::TooManyHeaders(_) => {
                ErrorCode::MESSAGE_TOO_LARGE
            }
            Self::UnknownCodec(_) => ErrorCode::UNSUPPORTED_COMPRESSION_TYPE,
            Self::Length
            | Self::Magic(_)
            | Self::Control
            | Self::Count
            | Self::Compression
            | Self::Records => ErrorCode::INVALID_RECORD,
        }
    }

    /// Whether [`Batch::unpack`] stopped at its limit of bytes, so that a greater one may help.
    pub fn is_too_large(&self) -> bool {
        matches!(self, Self::TooLarge { .. })
    }
}

impl fmt::Display for BatchError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Length => write!(f, "the records of a partition must be exactly one batch"),
            Self::Magic(magic) => write!(f, "the batch has format {magic}, and must have {MAGIC}"),
            Self::Checksum => write!(f, "the checksum of the batch is wrong"),
            Self::Control => write!(f, "a producer cannot send a control batch"),
            Self::Count => write!(f, "the batch is empty, or its count does not fit its offsets"),
            Self::TooManyRecords => write!(f, "the batch has more than {RECORDS_MAX} records"),
            Self::TooManyHeaders(count) => {
                write!(f, "a record has {count} headers, and exceeds the limit of {HEADERS_MAX}")
            }
            Self::UnknownCodec(codec) => {
                write!(f, "compression {codec} is unknown: use gzip, snappy, lz4 or zstd")
            }
            Self::Compression => write!(f, "the batch is damaged, and cannot be decompressed"),
            Self::TooLarge { bytes_max } => {
                write!(f, "the batch unpacks to more than {bytes_max} bytes")
            }
            Self::Records => write!(f, "the records of the batch are malformed"),
        }
    }
}

impl std::error::Error for BatchError {}

/// A producer's batch whose head and checksum are valid. Its records are not yet checked.
#[derive(Clone, Debug)]
pub struct Batch<'a> {
    /// -1 without idempotence.
    pub producer_id: i64,
    pub producer_epoch: i16,
    pub base_sequence: i32,
    pub record_count: u32,
    pub is_transactional: bool,
    pub base_timestamp: i64,
    codec: Option<Codec>,
    packed: &'a [u8],
}

impl<'a> Batch<'a> {
    /// Checks that the bytes are exactly one batch of records.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, BatchError> {
        // Older formats have their magic at the same place, and can be shorter than our head.
        match bytes.get(MAGIC_AT) {
            Some(&MAGIC) => {}
            Some(&magic) => return Err(BatchError::Magic(magic)),
            None => return Err(BatchError::Length),
        }
        let mut rest = bytes;
        let _base_offset: [u8; 8] = fixed(&mut rest)?;
        let length = i32::from_be_bytes(fixed(&mut rest)?);
        if usize::try_from(length) != Ok(rest.len()) || bytes.len() < HEAD_BYTES {
            return Err(BatchError::Length);
        }
        let _leader_epoch_and_magic: [u8; 5] = fixed(&mut rest)?;
        if u32::from_be_bytes(fixed(&mut rest)?) != crc32c::crc32c(rest) {
            return Err(BatchError::Checksum);
        }
        let attributes = i16::from_be_bytes(fixed(&mut rest)?);
        let last_offset_delta = i32::from_be_bytes(fixed(&mut rest)?);
        let base_timestamp = i64::from_be_bytes(fixed(&mut rest)?);
        let _greatest_timestamp: [u8; 8] = fixed(&mut rest)?;
        let producer_id = i64::from_be_bytes(fixed(&mut rest)?);
        let producer_epoch = i16::from_be_bytes(fixed(&mut rest)?);
        let base_sequence = i32::from_be_bytes(fixed(&mut rest)?);
        let count = i32::from_be_bytes(fixed(&mut rest)?);

        if attributes & CONTROL != 0 {
            return Err(BatchError::Control);
        }
        if count < 1 || last_offset_delta != count - 1 {
            return Err(BatchError::Count);
        }
        let record_count = count.unsigned_abs();
        if record_count > RECORDS_MAX {
            return Err(BatchError::TooManyRecords);
        }
        Ok(Self {
            producer_id,
            producer_epoch,
            base_sequence,
            record_count,
            is_transactional: attributes & TRANSACTIONAL != 0,
            base_timestamp,
            codec: Codec::from_id(attributes & CODEC_MASK)?,
            packed: rest,
        })
    }

    pub fn is_compressed(&self) -> bool {
        self.codec.is_some()
    }

    /// The compressed records, if the codec is lz4.
    pub fn lz4_frame(&self) -> Option<&'a [u8]> {
        (self.codec == Some(Codec::Lz4)).then_some(self.packed)
    }

    /// The bytes of the records. The limit holds for an uncompressed batch too.
    pub fn unpack(&self, bytes_max: usize) -> Result<Cow<'a, [u8]>, BatchError> {
        match self.codec {
            Some(codec) => codec.decompress(self.packed, bytes_max).map(Cow::Owned),
            None if self.packed.len() > bytes_max => Err(BatchError::TooLarge { bytes_max }),
            None => Ok(Cow::Borrowed(self.packed)),
        }
    }

    /// Checks the records in what [`Self::unpack`] gave, and shows each to `visit`.
    pub fn records(
        &self,
        unpacked: Bytes,
        visit: impl FnMut(&Record<'_>),
    ) -> Result<Records, BatchError> {
        Records::check(unpacked, self.record_count, self.base_timestamp, visit)
    }
}

fn fixed<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], BatchError> {
    let (bytes, later) = rest.split_first_chunk().ok_or(BatchError::Length)?;
    *rest = later;
    Ok(*bytes)
}
