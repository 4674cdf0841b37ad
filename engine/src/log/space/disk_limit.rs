//! Measures the files of a log against
//! [`Config::retain_disk_bytes`](crate::Config::retain_disk_bytes).
//!
//! The list of segments knows the size of their files and of their parity. The other files are
//! found by listing the directory now and then.
//!
//! Invariants
//!  DISK-LIMIT-1. No segment is dropped for space that packing may still free. Test:
//!      `a_limit_on_disk_waits_for_packing`.

use std::collections::BTreeSet;

use crate::Config;
use crate::directory::file_names::{Name, classify};
use crate::disk::{Access, Disk};
use crate::format::to_u64;
use crate::log::health::Health;
use crate::log::parts::BaseParts;
use crate::log::read_state::ReadState;
use crate::segment::Segment;
use crate::segment_lengths::SegmentLengths;
use crate::sync::Arc;
use crate::sync::atomic::{AtomicU64, Ordering};

/// The shortest interval between two listings.
const LIST_INTERVAL_MS: u64 = 1000;
/// In a long log, the interval is this long for each segment, so listing takes a constant share of
/// the time.
const LIST_INTERVAL_MS_PER_SEGMENT: u64 = 4;

/// The limit, and the last measurement of the files that are not segments.
pub(in crate::log) struct DiskLimit {
    limit_bytes: u64,
    other_file_bytes: AtomicU64,
    /// A trimmed log may get a shorter segment than [`SegmentLengths`] says.
    next_segment_bytes_max: AtomicU64,
    /// On the clock of `Disk::elapsed_ms`.
    next_listing_ms: AtomicU64,

    disk: Arc<dyn Disk>,
    config: Arc<Config>,
    health: Arc<Health>,
    reads: Arc<ReadState>,
}

/// By how much a log would exceed its limit even if the segments that wait for packing took no
/// space (DISK-LIMIT-1).
#[derive(Debug, Default)]
pub(in crate::log) struct Excess {
    pub(in crate::log) bytes: u64,
    /// The numbers of the segments that wait for packing.
    waiting: BTreeSet<u64>,
}

impl Excess {
    /// Takes a dropped segment into account.
    pub(in crate::log) fn subtract(&mut self, config: &Config, segment: &Segment) {
        if !self.waiting.contains(&segment.number()) {
            self.bytes = self.bytes.saturating_sub(disk_bytes(config, segment));
        }
    }
}

impl DiskLimit {
    pub(in crate::log) fn new(parts: &BaseParts, limit_bytes: u64) -> DiskLimit {
        DiskLimit {
            limit_bytes,
            other_file_bytes: AtomicU64::new(0),
            next_segment_bytes_max: AtomicU64::new(u64::MAX),
            next_listing_ms: AtomicU64::new(0),
            disk: Arc::clone(&parts.disk),
            config: Arc::clone(&parts.config),
            health: Arc::clone(&parts.health),
            reads: Arc::clone(&parts.reads),
        }
    }

    pub(in crate::log) fn set_next_segment_bytes_max(&self, bytes: u64) {
        self.next_segment_bytes_max.store(bytes, Ordering::Relaxed);
    }

    /// How much the files may still grow. Does not wait for the disk.
    pub(in crate::log) fn headroom_bytes(&self) -> u64 {
        self.limit_bytes.saturating_sub(self.used_bytes())
    }

    /// By how much the files exceed the limit. `awaiting_packing` returns the numbers of the
    /// segments that wait for packing. The caller holds the maintenance lock, so that no packed
    /// file is installed meanwhile.
    pub(in crate::log) fn excess(
        &self,
        awaiting_packing: impl FnOnce() -> BTreeSet<u64>,
    ) -> Excess {
        self.list_if_due();
        let excess_bytes = self.used_bytes().saturating_sub(self.limit_bytes);
        if excess_bytes == 0 {
            return Excess::default();
        }
        let waiting = awaiting_packing();
        let segments = waiting.iter().filter_map(|number| self.reads.segments().get(*number));
        let waiting_bytes = segments.map(|segment| disk_bytes(&self.config, &segment)).sum();
        Excess { bytes: excess_bytes.saturating_sub(waiting_bytes), waiting }
    }

    /// The size of the files, with that of the next segment.
    fn used_bytes(&self) -> u64 {
        let parity_bytes =
            if self.config.parity { self.reads.segments().totals().parity_bytes } else { 0 };
        let next_number = self.reads.segments().last().map_or(1, |last| last.number() + 1);
        let next_bytes_max = self.next_segment_bytes_max.load(Ordering::Relaxed);
        let next_bytes = SegmentLengths::of(&self.config).bytes(next_number).min(next_bytes_max);
        let other_bytes = self.other_file_bytes.load(Ordering::Relaxed);
        self.reads.segment_file_bytes() + parity_bytes + next_bytes + other_bytes
    }

    /// Measures the files for which `is_other_file` holds, if the interval has passed. A file that
    /// cannot be measured counts as empty, so an error removes no record.
    fn list_if_due(&self) {
        let now_ms = self.disk.elapsed_ms();
        if now_ms < self.next_listing_ms.load(Ordering::Relaxed) {
            return;
        }
        let scaled_ms = LIST_INTERVAL_MS_PER_SEGMENT * to_u64(self.reads.segments().len());
        self.next_listing_ms.store(now_ms + LIST_INTERVAL_MS.max(scaled_ms), Ordering::Relaxed);

        let mut total_bytes = 0;
        for name in self.disk.names().unwrap_or_default() {
            if is_other_file(classify(&name)) {
                let file = self.disk.open(&name, Access::Read);
                total_bytes += file.and_then(|file| file.len()).unwrap_or(0);
                self.health.reset_maintenance_stall_timer();
            }
        }
        self.other_file_bytes.store(total_bytes, Ordering::Relaxed);
    }
}

/// Whether a file counts, besides the segments and their parity. No record is dropped for files
/// that are about to go, or that only an operator removes.
fn is_other_file(name: Name) -> bool {
    !matches!(
        name,
        Name::Segment(_)
            | Name::Parity(_)
            | Name::Spare(_)
            | Name::Transfer(_)
            | Name::Temporary
            | Name::Fork(..)
            | Name::Replaced
            | Name::Foreign
    )
}

/// What a segment adds to [`DiskLimit::used_bytes`].
fn disk_bytes(config: &Config, segment: &Segment) -> u64 {
    let parity_bytes = if config.parity { segment.parity_file_bytes() } else { 0 };
    segment.file_bytes() + parity_bytes
}
