//! The settings and limits of a log, with their defaults and the checks between them. The name of
//! each size or time contains its unit.

use crate::disk::{BackendChoice, DurableWrite};
use crate::format::batch::{HEADER_BYTES, LENGTH_MAX, RECORD_PREFIX_BYTES};
use crate::format::compaction_mark::has_compaction_mark;
use crate::format::segment::data_end;
use crate::format::version::LEVEL_9;
use crate::format::{
    ProducerRun, SEGMENT_BYTES, block_bytes_are_possible, segment_bytes_are_possible,
};

/// Settings for opening a log.
///
/// `Config::default()` makes every append durable, keeps all records, and uses at most 64 MiB of
/// memory. The struct is `#[non_exhaustive]`: start with the default and change fields.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Config {
    /// Create the directory and the log if they do not exist. Default: true.
    pub create: bool,
    /// Length of a segment file: 64 KiB to 4 GiB, in whole blocks, at least 8 of them. It may
    /// change between opens; existing segments keep their length. Default: 64 MiB.
    pub segment_bytes: u64,
    /// Start the log with a segment of as little as 1/64 of `segment_bytes`, and double the length
    /// with each segment. Once a log without replicas is trimmed, the length follows the records
    /// that it needs. The reserve follows the log too. A record that needs a longer segment
    /// gets one. Default: `None`, which means true unless `segment_bytes` was changed.
    pub starts_small: Option<bool>,
    /// Alignment of batches: a power of two from 512 to 65536, at least the atomic write unit of
    /// the device. Set when the log is created, ignored later. Default: 4096.
    pub block_bytes: u32,
    /// Largest record: at most 16 MiB, and it must fit into a segment; see
    /// [`Config::with_segment_bytes`]. Default: 16 MiB.
    pub record_bytes_max: usize,
    /// Records are gathered into a batch until it has this many bytes. A larger record makes a
    /// larger batch. Default: 1 MiB.
    pub batch_bytes_max: usize,
    /// The maximum number of bytes in flight, which means accepted but not yet durable. Appends
    /// wait while this limit is reached. At least 256 KiB more than the largest batch. Crash
    /// recovery scans twice this many bytes past the end of the log. Default: 17 MiB.
    pub inflight_bytes_max: usize,
    /// Memory for the newest durable batches, which readers at the tail get without I/O. A log that
    /// is no replica releases it after 5 s without appends. Default: 8 MiB.
    pub hot_bytes_max: usize,
    /// Wait this long before writing a batch, so that more records join it. Default: 0.
    pub commit_delay_us: u32,
    /// Start to write a buffered record at most this long after its append, or when the write in
    /// flight at that time has ended. `None`: it waits for a sync, a durable append, or more
    /// records. A log without threads has no timer, and ignores this. Default: 1000.
    pub flush_interval_ms: Option<u32>,
    /// Shortest time between two updates of the watermark, the file that stores the durable LSN.
    /// Default: 25.
    pub watermark_interval_ms: u32,
    /// If the disk does not respond for this long, the log is poisoned: waiting threads get an
    /// error, and nothing more is acknowledged. A thread inside the system call itself still waits
    /// for it. 0: wait forever. Default: 30 seconds.
    pub stall_deadline_ms: u32,
    /// Write a parity file for each sealed segment, off the write path. It adds 3.3 % of the
    /// segment's length, and can rebuild any 32 damaged blocks of 4 KiB in each 4 MiB. Default:
    /// true.
    pub parity: bool,
    /// The maximum read rate of the scrub, the background task that verifies segments and writes
    /// parity. While records are being appended, the scrub reads at 1/32 of this rate, and as much
    /// faster as parity and compression need to keep up. 0 turns the scrub and parity
    /// off. Default: 64 MiB.
    ///
    /// Compaction exceeds the default rate if it has to, but no other one.
    pub scrub_bytes_per_second: u64,
    /// `scrub_bytes_per_second` limits background work even if it has the default value. A server
    /// sets this if its operator has chosen the rate.
    pub is_scrub_rate_chosen: bool,
    /// Time between two scrubs of all sealed segments. It also counts while the log is closed, and
    /// an unfinished scrub continues after an open. The first wait after an open is up to a quarter
    /// shorter, at random. Default: one day.
    pub scrub_interval_seconds: u64,
    /// The maximum size of the batches that a truncation may remove. The batches are first copied
    /// to a file beside the log. Default: 1 GiB.
    pub fork_bytes_max: u64,
    /// The length of the reserve: a file that holds space for a truncation, an election, a
    /// checkpoint or a rewritten segment on a full disk. A log with streams may raise it to 5/8 of
    /// a segment, for compaction. 0: none. Default: 16 MiB.
    pub fork_reserve_bytes: u64,
    /// Number of the embedder's checkpoints to keep, at least 2: if the newest one is damaged, the
    /// one before it is used. Default: 2.
    pub checkpoints_kept: usize,
    /// Block all trims, including those by retention, until there are two checkpoints, or one if
    /// the log was already trimmed. Use this if the state must survive a damaged checkpoint: it can
    /// then be rebuilt from the other checkpoint, or from the first record. A
    /// [`StateLog`](crate::StateLog) sets this. Default: false.
    pub trim_needs_checkpoint: bool,
    /// Retention drops nothing until the first call of
    /// [`Replica::retain_from`](crate::replica::Replica::retain_from). Default: false.
    pub awaits_retain_from: bool,
    /// Guard [`Log::trusted_time_ms`](crate::Log::trusted_time_ms) against jumps of the clock even
    /// if no other setting depends on the age of records. Default: false.
    pub guards_time: bool,
    /// Drop the oldest segments while the log is larger than this. The value must be at least 1.
    /// The newest segment is never dropped, nor are the segments needed by the oldest retained
    /// checkpoint. A packed segment counts at its original size, and dead records count until
    /// compaction has removed them. Default: `None`, keep everything.
    pub retain_bytes: Option<u64>,
    /// Drop the oldest segments while the files of the log are larger than this. Packed and
    /// compacted segments count with the size of their files, and segments that wait for packing
    /// are packed first. Parity, checkpoints, the index, the reserve and the next segment count
    /// too, but forks do not. The value must be at least 1. The same segments stay as with
    /// [`retain_bytes`](Config::retain_bytes). Default: `None`, keep everything.
    pub retain_disk_bytes: Option<u64>,
    /// Drop segments whose last record is older than this, even while nothing is appended. The
    /// value must be at least 1. The newest segment is never dropped, nor are the segments needed
    /// by the oldest retained checkpoint. The age follows the wall clock, but grows at most twice
    /// as fast as time passes while the log is open. A clock that jumps ahead drops nothing more
    /// than an hour early. Default: `None`, keep everything.
    pub retain_seconds: Option<u64>,
    /// In a log with [`streams`](crate::streams), drop the oldest segments if all their records
    /// belong to streams and were deleted, expired or trimmed at least this long ago. Until then, a
    /// truncation brings them back. A trim, the settings `retain_*` and a full disk do not wait for
    /// this period. Default: `None`, which stands for a day in a log that
    /// [compacts](Config::compact), and on a node that runs a `ReplicatedState`. Any other log then
    /// drops no segment for this reason. On a node whose backup restores the last day, `None`
    /// stands for 30 minutes instead.
    pub undo_seconds: Option<u64>,
    /// Write zeros ahead of the end of the log while its writes are small, so that a durable append
    /// changes no metadata of the file system. This about halves the time of a lone append. Large
    /// writes gain nothing from zeros, and get none. Default: true.
    pub prewrites_segments: bool,
    /// How far ahead of the end of the log these zeros are written. An append can wait for up to
    /// half of this. Default: 512 KiB.
    pub prewrite_bytes: u64,
    /// Pack old segments: their files are replaced by compressed ones. This is transparent to
    /// readers and other replicas. Default: false.
    pub pack: bool,
    /// Pack old segments although [`pack`](Config::pack) is not set, but only with time that
    /// nothing else needs, unless space is short. A server sets this.
    pub packs_by_default: bool,
    /// In a log with [`streams`](crate::streams), rewrite old segments without the records that
    /// were deleted, expired or trimmed more than [`undo_seconds`](Config::undo_seconds) ago (a day
    /// if that is not set). `Some(true)` turns this on for the log, for good and on all its
    /// replicas. `Some(false)` pauses it in this directory. Default: `None`, which turns it on once
    /// the log may have records to remove. A log that a version before 0.1.6 has created then
    /// compacts only if it was turned on.
    pub compact: Option<bool>,
    /// Keeps a server from raising its log above this format level, so that you can still downgrade
    /// to 0.1.5. The only valid level is 9. A log that has already risen stays at its level, and an
    /// embedded log never rises above 9. Default: `None`.
    pub level_max: Option<u8>,
    /// Once the holes of aborted transactions have this size, streams with many of them accept no
    /// more records in transactions. An eighth above it, no stream does. Default: 256 MiB.
    pub abort_hole_bytes_max: u64,
    /// How many Kafka producers the logs of a server remember together. A producer counts once for
    /// each of its streams. Default: 2,000,000.
    pub kafka_producers_max: usize,
    /// Number of dropped segment files to keep for reuse. A log with short segments may keep more
    /// of them, within the space of this many full ones. Default: 2.
    pub spare_segments_max: usize,
    /// The expected id of the log, which all its replicas share. A new log is created with this id.
    /// Default: `None`, which accepts any existing log, and gives a new log a random id.
    pub log_id: Option<u128>,
    /// The lineage that the log gets if this open creates it. Default: random, with the mark that
    /// makes the log [compact](Config::compact) by default.
    pub lineage_id: Option<u128>,
    /// The size of the replication buffer, which holds the newest batches for sending to other
    /// replicas. Default: 0.
    pub feed_bytes_max: usize,
    /// Whether the log is one of several replicas. [`Replica`](crate::replica::Replica) sets this.
    /// The open then starts no epoch, and the log accepts records only after one was started.
    /// Default: false.
    pub is_replica: bool,
    /// Open a replica even if durable records are damaged or missing. The log then ends before the
    /// first such record. The discarded records stay in the directory under another name, and
    /// [`Replica::missing`](crate::replica::Replica::missing) reports the loss. Blocks at the end
    /// of the log that cannot be read for 10 seconds count as damaged. Only for embedders that
    /// fetch the records from another replica, and do not count this replica toward a quorum until
    /// then. Default: false.
    pub gives_up_damage: bool,
    /// Set this if no other replica has this replica's records. A missing segment file is then
    /// treated as damage, as in a standalone log. Otherwise a replica opens even if a segment that
    /// the engine's checkpoint lists is missing, and fetches that segment from another replica.
    /// Default: false.
    pub is_only_copy: bool,
    /// The driver for concurrent writes. Default: io_uring if the kernel allows it.
    pub backend: BackendChoice,
    /// Use the portable driver also on Linux: blocking writes through the page cache, each followed
    /// by a sync. It gives the same guarantees, and ignores `durable_write`. macOS and Windows
    /// always use it. Default: false.
    pub portable_driver: bool,
    /// How writes become durable. `None` measures both ways when the log is opened and uses the
    /// faster one. On file systems that are not known to honor a per-write sync flag, every write
    /// is followed by an explicit sync. Default: `None`.
    pub durable_write: Option<DurableWrite>,
}

pub(crate) const DEFAULT_SEGMENT_BYTES: u64 = 64 << 20;

/// If the newest checkpoint is damaged, there must be another one.
pub(crate) const CHECKPOINTS_KEPT_MIN: usize = 2;

/// Why a retention of 0 is refused.
const ZERO_RETENTION_REASON: &str =
    "a limit of 0 would delete almost all records; to keep everything, remove this setting";

/// An append to streams may exceed the normal batch limit by this much. That leaves space for its
/// operation records, and for the length prefixes of up to 65,536 records.
const STREAM_OVERHEAD_BYTES: usize = 512 << 10;
/// The budget for bytes in flight must exceed the largest batch by this much.
const INFLIGHT_MARGIN_BYTES: usize = 4 * 65536;
/// The largest record that any log accepts.
pub const RECORD_BYTES_MAX: usize = 16 << 20;
pub(crate) const DEFAULT_SCRUB_BYTES_PER_SECOND: u64 = 64 << 20;
/// Write buffers are this many times larger than a batch, so that batches rarely reach their end.
pub(crate) const BUFFER_BATCHES: usize = 2;

impl Default for Config {
    fn default() -> Config {
        Config {
            create: true,
            segment_bytes: DEFAULT_SEGMENT_BYTES,
            starts_small: None,
            block_bytes: 4096,
            record_bytes_max: RECORD_BYTES_MAX,
            batch_bytes_max: 1 << 20,
            inflight_bytes_max: 17 << 20,
            hot_bytes_max: 8 << 20,
            commit_delay_us: 0,
            flush_interval_ms: Some(1000),
            watermark_interval_ms: 25,
            stall_deadline_ms: 30_000,
            parity: true,
            scrub_bytes_per_second: DEFAULT_SCRUB_BYTES_PER_SECOND,
            is_scrub_rate_chosen: false,
            scrub_interval_seconds: 24 * 3600,
            fork_bytes_max: 1 << 30,
            fork_reserve_bytes: 16 << 20,
            checkpoints_kept: 2,
            trim_needs_checkpoint: false,
            awaits_retain_from: false,
            guards_time: false,
            retain_bytes: None,
            retain_disk_bytes: None,
            retain_seconds: None,
            undo_seconds: None,
            prewrites_segments: true,
            prewrite_bytes: 512 << 10,
            pack: false,
            packs_by_default: false,
            compact: None,
            level_max: None,
            abort_hole_bytes_max: 256 << 20,
            kafka_producers_max: 2_000_000,
            spare_segments_max: 2,
            log_id: None,
            lineage_id: None,
            feed_bytes_max: 0,
            is_replica: false,
            gives_up_damage: false,
            is_only_copy: false,
            backend: BackendChoice::Auto,
            portable_driver: false,
            durable_write: None,
        }
    }
}

/// A setting is out of its range or contradicts another one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {reason}")]
pub struct ConfigError {
    /// The field to change.
    pub field: &'static str,
    /// What is wrong with its value.
    pub reason: String,
}

impl ConfigError {
    fn new(field: &'static str, reason: impl Into<String>) -> ConfigError {
        ConfigError { field, reason: reason.into() }
    }
}

impl Config {
    /// The undo window of a log that removes dead records although
    /// [`undo_seconds`](Config::undo_seconds) is not set.
    pub const UNDO_SECONDS_DEFAULT: u64 = 24 * 3600;

    /// Whether old segments are packed, on request or by default.
    pub(crate) fn packs(&self) -> bool {
        self.pack || self.packs_by_default
    }

    /// Whether a log with this lineage turns compaction on without being asked.
    #[must_use]
    pub fn compacts_by_default(&self, lineage_id: u128) -> bool {
        self.compact.is_none() && has_compaction_mark(lineage_id)
    }

    /// Whether the scrub is turned on. If not, its thread runs only compaction.
    pub(crate) fn scrubs(&self) -> bool {
        self.scrub_bytes_per_second > 0
    }

    /// A configuration in which all segments have this length, from the first one on. The limits
    /// for records and batches, and `fork_reserve_bytes`, are lowered to what fits.
    #[must_use]
    pub fn with_segment_bytes(segment_bytes: u64) -> Config {
        let mut config = Config { segment_bytes, starts_small: Some(false), ..Config::default() };
        config.fork_reserve_bytes = config.fork_reserve_bytes.min(segment_bytes / 4);
        let record_capacity = config.payload_bytes_in_segment().saturating_sub(RECORD_PREFIX_BYTES);
        config.record_bytes_max = config.record_bytes_max.min(record_capacity);
        config.batch_bytes_max = config.batch_bytes_max.min(record_capacity + RECORD_PREFIX_BYTES);
        config
    }

    /// Whether a setting depends on the age of records. If so, the time that passes while the log
    /// is closed matters too.
    pub(crate) fn depends_on_record_age(&self) -> bool {
        let undo_window_ends = self.undo_seconds.is_some_and(|seconds| seconds < u64::MAX);
        self.retain_seconds.is_some()
            || undo_window_ends
            || self.compact == Some(true)
            || self.guards_time
    }

    /// Payload of the largest batch in an empty segment.
    fn payload_bytes_in_segment(&self) -> usize {
        if !segment_bytes_are_possible(self.segment_bytes, self.block_bytes) {
            return 0;
        }
        // One block is the segment header, and one may be needed for an epoch start.
        let overhead = 2 * u64::from(self.block_bytes);
        let data = data_end(self.segment_bytes, self.block_bytes).saturating_sub(overhead);
        let data = usize::try_from(data).unwrap_or(usize::MAX).min(LENGTH_MAX);
        data.saturating_sub(HEADER_BYTES + ProducerRun::BYTES)
    }

    /// The largest payload of a batch.
    pub(crate) fn payload_bytes_max(&self) -> usize {
        self.batch_bytes_max.max(self.record_bytes_max + RECORD_PREFIX_BYTES)
    }

    /// The largest payload of an append to streams. It allows for operations beside the longest
    /// record, as far as the segment and the budget for bytes in flight permit.
    pub(crate) fn stream_payload_bytes_max(&self) -> usize {
        let plain_max = self.payload_bytes_max();
        let inflight_max = self.inflight_bytes_max.saturating_sub(INFLIGHT_MARGIN_BYTES);
        let extended_max = (plain_max + STREAM_OVERHEAD_BYTES)
            .min(inflight_max)
            .min(self.payload_bytes_in_segment());
        extended_max.max(plain_max)
    }

    /// Checks the settings and their relations.
    ///
    /// # Errors
    /// The first field that has to change.
    pub fn check(&self) -> Result<(), ConfigError> {
        if !block_bytes_are_possible(self.block_bytes) {
            let reason = format!("{} is not a power of two from 512 to 65536", self.block_bytes);
            return Err(ConfigError::new("block_bytes", reason));
        }
        if !segment_bytes_are_possible(self.segment_bytes, self.block_bytes) {
            let Config { segment_bytes, block_bytes, .. } = self;
            let reason = if !SEGMENT_BYTES.contains(segment_bytes) {
                format!("{segment_bytes} is outside the range from 64 KiB to 4 GiB")
            } else if segment_bytes.is_multiple_of(u64::from(*block_bytes)) {
                format!("{segment_bytes} is less than 8 blocks of {block_bytes} bytes")
            } else {
                format!("{segment_bytes} is not a multiple of `block_bytes` ({block_bytes})")
            };
            return Err(ConfigError::new("segment_bytes", reason));
        }
        if self.portable_driver && self.backend == BackendChoice::Uring {
            let reason = "io_uring cannot be combined with `portable_driver`: change one of the \
                          two settings";
            return Err(ConfigError::new("backend", reason));
        }
        if self.record_bytes_max > RECORD_BYTES_MAX {
            let reason = format!("{} exceeds the limit of 16 MiB", self.record_bytes_max);
            return Err(ConfigError::new("record_bytes_max", reason));
        }
        if !(RECORD_PREFIX_BYTES..=RECORD_BYTES_MAX).contains(&self.batch_bytes_max) {
            let reason =
                format!("{} is outside the range of 4 bytes to 16 MiB", self.batch_bytes_max);
            return Err(ConfigError::new("batch_bytes_max", reason));
        }

        let capacity = self.payload_bytes_in_segment();
        if self.payload_bytes_max() > capacity {
            let reason = format!(
                "these limits allow a record or batch that does not fit into a segment (at most \
                 {capacity} bytes): lower them, or raise `segment_bytes`. \
                 `Config::with_segment_bytes` adjusts both limits to the segment size"
            );
            return Err(ConfigError::new("record_bytes_max, batch_bytes_max", reason));
        }
        let inflight_min = self.payload_bytes_max() + INFLIGHT_MARGIN_BYTES;
        if self.inflight_bytes_max < inflight_min {
            let reason = format!(
                "{} is below the minimum of {inflight_min}, which is the largest batch plus 256 \
                 KiB",
                self.inflight_bytes_max
            );
            return Err(ConfigError::new("inflight_bytes_max", reason));
        }

        if self.checkpoints_kept < CHECKPOINTS_KEPT_MIN {
            let reason =
                format!("{} is below the minimum of {CHECKPOINTS_KEPT_MIN}", self.checkpoints_kept);
            return Err(ConfigError::new("checkpoints_kept", reason));
        }
        self.check_retention()?;
        if let Some(level) = self.level_max.filter(|level| *level != LEVEL_9) {
            let reason = format!(
                "this version cannot hold format level {level}: replace it by {LEVEL_9}, \
                 which allows a downgrade to 0.1.5"
            );
            return Err(ConfigError::new("level_max", reason));
        }
        if self.watermark_interval_ms == 0 {
            return Err(ConfigError::new("watermark_interval_ms", "0 is below the minimum of 1"));
        }
        Ok(())
    }

    fn check_retention(&self) -> Result<(), ConfigError> {
        for (field, limit) in [
            ("retain_bytes", self.retain_bytes),
            ("retain_disk_bytes", self.retain_disk_bytes),
            ("retain_seconds", self.retain_seconds),
        ] {
            if limit == Some(0) {
                return Err(ConfigError::new(field, ZERO_RETENTION_REASON));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_and_small_segments_are_consistent() {
        assert_eq!(Config::default().check(), Ok(()));
        for bytes in [64 << 10, 1 << 20, 16 << 20, 4 << 30] {
            assert_eq!(Config::with_segment_bytes(bytes).check(), Ok(()), "{bytes}");
        }
    }

    #[test]
    fn contradictions_are_named() {
        let check = |change: fn(&mut Config)| {
            let mut config = Config::default();
            change(&mut config);
            config.check().unwrap_err().field
        };
        assert_eq!(check(|c| c.block_bytes = 1000), "block_bytes");
        assert_eq!(check(|c| c.segment_bytes = 1), "segment_bytes");
        assert_eq!(check(|c| c.segment_bytes = 1 << 20), "record_bytes_max, batch_bytes_max");
        let small = Config { segment_bytes: 1 << 20, ..Config::default() };
        assert!(small.check().unwrap_err().reason.contains("`Config::with_segment_bytes`"));
        assert_eq!(check(|c| c.record_bytes_max = 17 << 20), "record_bytes_max");
        assert_eq!(check(|c| c.batch_bytes_max = 0), "batch_bytes_max");
        assert_eq!(check(|c| c.inflight_bytes_max = 1 << 20), "inflight_bytes_max");
        assert_eq!(check(|c| c.checkpoints_kept = 1), "checkpoints_kept");
        assert_eq!(check(|c| c.watermark_interval_ms = 0), "watermark_interval_ms");
        assert_eq!(check(|c| c.retain_bytes = Some(0)), "retain_bytes");
        assert_eq!(check(|c| c.retain_disk_bytes = Some(0)), "retain_disk_bytes");
        assert_eq!(check(|c| c.retain_seconds = Some(0)), "retain_seconds");
    }
}
