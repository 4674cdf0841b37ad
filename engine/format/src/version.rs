//! Magic numbers, the format version, and the reasons why an on-disk structure is rejected.
//!
//! The engine reads the versions [`VERSION_MIN`]`..=`[`VERSION`], in lost ranges also version 2,
//! and in the superblock also versions 3 and 4. It refuses newer files and does not change them.
//!
//! The *level* of a log says what it may contain. Superblocks and batches record it, so that an
//! older engine refuses the log instead of misreading it. The engine reads all levels. It writes
//! [`LEVEL_PLAIN`] without streams and [`LEVEL_9`] with them, until a server raises its log to
//! [`LEVEL_10`]. That level exists with and without streams.

use super::layout::Malformed;

/// The version that the engine writes, except in lost ranges and for a higher level.
pub const VERSION: u16 = 1;
/// The version of lost ranges. Engines that support only version 1 refuse them.
pub(crate) const VERSION_LOST_RANGE: u16 = 2;
/// The version of a superblock that stores its level in a field of its own: one with a level above
/// [`LEVEL_STREAMS`], or with packed segments. In other superblocks, the level is the version.
pub(crate) const VERSION_LEVEL: u16 = 4;
/// The oldest version that the engine reads.
pub const VERSION_MIN: u16 = 1;

/// The level of a log without streams.
pub const LEVEL_PLAIN: u8 = 1;
/// The lowest level of a log with streams.
pub const LEVEL_STREAMS: u8 = 3;
/// The lowest level of a batch whose records may have envelopes.
pub const LEVEL_ENVELOPES: u8 = 5;
/// The lowest level of a compacted batch.
pub const LEVEL_COMPACTION: u8 = 6;
/// The highest level that release 0.1.5 reads.
pub const LEVEL_9: u8 = 9;
/// The lowest level that has bundles, and that stores whether the log has streams.
pub const LEVEL_10: u8 = 10;
/// The highest level that this version reads.
pub const LEVEL_MAX: u8 = LEVEL_10;

/// What a log may contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FormatLevel {
    number: u8,
    has_streams: bool,
}

impl FormatLevel {
    /// The level of a new log.
    pub const PLAIN: FormatLevel = FormatLevel::numbered(LEVEL_PLAIN);
    /// What a log needs for its first stream.
    pub const WITH_STREAMS: FormatLevel = FormatLevel::numbered(LEVEL_9);

    /// The level with this number. From [`LEVEL_10`] on, it has no streams until it is
    /// [joined](FormatLevel::join) with a level that has them.
    #[must_use]
    #[inline]
    pub const fn numbered(number: u8) -> FormatLevel {
        FormatLevel { number, has_streams: number >= LEVEL_STREAMS && number < LEVEL_10 }
    }

    /// The level that is stored as this number and these flags.
    #[inline]
    pub(crate) fn stored_as(number: u8, flags: u8) -> FormatLevel {
        let has_streams = FormatLevel::numbered(number).has_streams || flags & FLAG_STREAMS != 0;
        FormatLevel { number, has_streams }
    }

    /// The number, which the status shows.
    #[must_use]
    #[inline]
    pub fn number(self) -> u8 {
        self.number
    }

    /// The flags that are stored beside the number.
    #[inline]
    pub(crate) fn flags(self) -> u8 {
        if self.has_streams { flags_of_level(self.number.into()) } else { 0 }
    }

    /// Whether the log has streams.
    #[must_use]
    #[inline]
    pub fn has_streams(self) -> bool {
        self.has_streams
    }

    /// The lowest level that allows all that this one and `other` allow.
    #[must_use]
    #[inline]
    pub fn join(self, other: FormatLevel) -> FormatLevel {
        FormatLevel {
            number: self.number.max(other.number),
            has_streams: self.has_streams || other.has_streams,
        }
    }

    /// The level that a writer gives to a log which needs this one. Every rise passes here.
    #[must_use]
    pub fn to_write(self) -> FormatLevel {
        if self.has_streams { self.join(FormatLevel::WITH_STREAMS) } else { self }
    }
}

/// The flag of a log with streams, in the superblock and in batches.
const FLAG_STREAMS: u8 = 2;

/// The flags that a level with this number may have.
#[inline]
pub(crate) fn flags_of_level(number: u16) -> u8 {
    if number >= LEVEL_10.into() { FLAG_STREAMS } else { 0 }
}

/// Whether `version` is a supported level above [`LEVEL_STREAMS`]. The value comes from a batch's
/// version field or a superblock's level field.
pub(crate) fn is_high_level(version: u16) -> bool {
    version > LEVEL_STREAMS.into() && version <= LEVEL_MAX.into()
}

pub(crate) const MAGIC_BATCH: u32 = u32::from_le_bytes(*b"CLbt");
/// Begins the header of a segment.
pub const MAGIC_SEGMENT: u32 = u32::from_le_bytes(*b"CLsg");
pub(crate) const MAGIC_TRAILER: u32 = u32::from_le_bytes(*b"CLtr");
pub(crate) const MAGIC_SUPERBLOCK: u32 = u32::from_le_bytes(*b"CLsb");
pub(crate) const MAGIC_CHECKPOINT: u32 = u32::from_le_bytes(*b"CLcp");
pub(crate) const MAGIC_PARITY: u32 = u32::from_le_bytes(*b"CLpa");
/// Begins the header of a packed segment.
pub const MAGIC_PACKED: u32 = u32::from_le_bytes(*b"CLpk");
pub(crate) const MAGIC_FORK: u32 = u32::from_le_bytes(*b"CLfk");
pub(crate) const MAGIC_CONSUMER: u32 = u32::from_le_bytes(*b"CLcn");
/// Begins an index file of streams with an entry for each batch.
pub const MAGIC_INDEX: u32 = u32::from_le_bytes(*b"CLix");
/// Begins an index file of streams with an entry for each run.
pub const MAGIC_RUN_INDEX: u32 = u32::from_le_bytes(*b"CLir");
pub(crate) const MAGIC_SCRUB: u32 = u32::from_le_bytes(*b"CLsc");
pub(crate) const MAGIC_SURVEYED: u32 = u32::from_le_bytes(*b"CLsv");
pub(crate) const MAGIC_WATERMARK: u32 = u32::from_le_bytes(*b"CLwm");

/// Why an on-disk structure was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Fault {
    /// Another magic number: a different structure, or nothing was written here.
    #[error("wrong magic number")]
    Magic,
    /// An unsupported version.
    #[error("format version {0} is not supported")]
    Version(u16),
    /// The checksum over the structure does not match its bytes.
    #[error("checksum mismatch")]
    Checksum,
    /// The header is valid, but the body does not match its checksum.
    #[error("checksum mismatch in the data after the header")]
    Body,
    /// Belongs to another log.
    #[error("the data belongs to another log")]
    ForeignLog,
    /// Belongs to another segment or offset.
    #[error("the data belongs to another segment or byte offset")]
    Misplaced,
    /// Does not continue the previous batch: a stale batch, or a gap.
    #[error("the batch is out of sequence: it is stale, or an earlier batch is missing")]
    Chain,
    /// A field has an impossible value.
    #[error("a field has an impossible value")]
    Field,
    /// The file is too short.
    #[error("the file is too short")]
    Short,
    /// The file is missing.
    #[error("the file is missing")]
    Missing,
    /// The medium cannot read the bytes.
    #[error("disk read error")]
    Unreadable,
    /// The digest over the records differs from the one taken when the segment was sealed.
    #[error("the records have changed since the segment was sealed (digest mismatch)")]
    Digest,
    /// Lies at or after an unfinished truncation, and belongs to an epoch that the truncation
    /// discarded.
    #[error("the data is stale: an unfinished truncation left it behind")]
    Void,
    /// A compacted batch lacks a record that its stream still has. Restore a backup.
    #[error("compaction has removed a record that its stream still has")]
    LivingRecord,
    /// The file is longer than its header says.
    #[error("the file is too long")]
    Long,
    /// Records that are stored as one compressed entry cannot be decoded.
    #[error("compressed records cannot be decoded")]
    Bundle,
}

impl From<Fault> for std::io::Error {
    fn from(fault: Fault) -> std::io::Error {
        std::io::Error::new(std::io::ErrorKind::InvalidData, fault)
    }
}

impl From<Malformed> for Fault {
    fn from(malformed: Malformed) -> Fault {
        match malformed {
            Malformed::Short => Fault::Short,
            Malformed::Checksum => Fault::Checksum,
            _ => Fault::Field,
        }
    }
}
