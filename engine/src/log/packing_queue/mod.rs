//! [`PackingQueue`] knows which sealed segments wait for *packing* (compression), and which one is
//! next. The `Compressor` does the work. The queue is apart from it because a new segment may have
//! to wait for packing, and the rate of packing follows the length of the queue.
//!
//! A plain segment is one that is not packed. It is ready for packing if it is sealed, is followed
//! by a committed record, and is not the newest sealed segment.
//!
//! A packed file has its own parity. So a segment that will be packed soon gets no parity file, and
//! is read only once: packing and parity take *one pass*.
//!
//! It may call `SpaceManager`. Threads: any.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use super::clock::Clock;
use super::compaction_control::CompactionControl;
use super::health::Health;
use super::horizon::Horizon;
use super::known_damage::KnownDamage;
use super::parts::BaseParts;
use super::read_state::ReadState;
use super::space::{Level, SpaceManager};
use crate::disk::Disk;
use crate::error::is_full;
use crate::format::to_u64;
use crate::jobs::{Job, Jobs};
use crate::segment::Segment;
use crate::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use crate::sync::{Arc, Mutex};
use crate::{Config, Lsn};

/// A segment that could not be packed is retried after this delay.
const RETRY_DELAY_MS: u64 = 60_000;

/// Packing that has found the disk full is retried when an eighth of a segment more is free.
const RETRY_GROWTH_DIVISOR: u64 = 8;

/// Only this many of the oldest plain segments may go without parity until they are packed.
const ONE_PASS_SEGMENTS_MAX: usize = 4;
/// Their parity waits at most this long for them to become ready for packing.
const ONE_PASS_WAIT_MS: u64 = 30_000;
/// A log without an append for this time will not make a segment ready soon.
const QUIET_MS: u64 = 1000;

/// The segments that wait for packing.
pub(crate) struct PackingQueue {
    /// The last failure of each segment, keyed by its number: (`Disk::elapsed_ms`, error).
    errors: Mutex<BTreeMap<u64, (u64, io::Error)>>,
    /// How many segments were ready at the last attempt to pack one.
    waiting: AtomicU64,
    /// How many segments were packed, or found not to be worth it.
    finished_count: AtomicU64,
    is_urgent: AtomicBool,
    /// Packing has found the disk full, and tries again when it has more space than this.
    retry_free_bytes: Mutex<Option<u64>>,

    disk: Arc<dyn Disk>,
    config: Arc<Config>,
    clock: Arc<Clock>,
    health: Arc<Health>,
    reads: Arc<ReadState>,
    jobs: Arc<Jobs>,
    horizon: Arc<Horizon>,
    compaction: Arc<CompactionControl>,
    damage: Arc<KnownDamage>,
    space: Arc<SpaceManager>,
}

impl PackingQueue {
    pub(super) fn new(parts: &BaseParts, space: &Arc<SpaceManager>) -> PackingQueue {
        PackingQueue {
            errors: Mutex::default(),
            waiting: AtomicU64::new(0),
            finished_count: AtomicU64::new(0),
            is_urgent: AtomicBool::new(false),
            retry_free_bytes: Mutex::new(None),
            disk: Arc::clone(&parts.disk),
            config: Arc::clone(&parts.config),
            clock: Arc::clone(&parts.clock),
            health: Arc::clone(&parts.health),
            reads: Arc::clone(&parts.reads),
            jobs: Arc::clone(&parts.jobs),
            horizon: Arc::clone(&parts.horizon),
            compaction: Arc::clone(&parts.compaction),
            damage: Arc::clone(&parts.damage),
            space: Arc::clone(space),
        }
    }

    /// How many segments were ready at the last attempt to pack one.
    pub(super) fn backlog(&self) -> u64 {
        self.waiting.load(Ordering::Relaxed)
    }

    /// How many segments could be packed now.
    pub(super) fn due_count(&self) -> u64 {
        if !self.config.packs() {
            return 0;
        }
        to_u64(self.reads.segments().count_plain_before(self.ready_end()))
    }

    pub(super) fn finished_count(&self) -> u64 {
        self.finished_count.load(Ordering::Relaxed)
    }

    /// Whether a segment is expected to be packed so soon that a parity file would be wasted.
    pub(super) fn will_pack_soon(&self, segment: &Segment) -> bool {
        let now_ms = self.clock.now_ms();
        let age_ms = |segment: &Segment| now_ms.abs_diff(segment.extent().last_time_ms);
        let is_busy = self.reads.segments().last().is_some_and(|last| age_ms(&last) < QUIET_MS);
        self.config.packs()
            && !self.jobs.is_paused(Job::Packing)
            && !self.jobs.are_awaited()
            && self.can_protect_by_packing(segment)
            && self.next_for_one_pass().any(|next| next.number() == segment.number())
            && !self.is_postponed(segment, self.disk.elapsed_ms())
            && (segment.number() < self.ready_end()
                || (is_busy && age_ms(segment) < ONE_PASS_WAIT_MS))
    }

    /// Whether any segment lacks its parity because it will be packed soon.
    pub(super) fn delays_parity(&self) -> bool {
        self.next_for_one_pass()
            .any(|next| self.reads.segments().is_unprotected(&next) && self.will_pack_soon(&next))
    }

    /// The segments whose parity may wait for their packing.
    fn next_for_one_pass(&self) -> impl Iterator<Item = Arc<Segment>> {
        self.reads.segments().plain_in(0..u64::MAX).take(ONE_PASS_SEGMENTS_MAX)
    }

    /// Whether packing may compute the first digest and parity of a segment. If the segment may
    /// have had a digest before, the scrub must compare the records with it instead.
    pub(super) fn can_protect_by_packing(&self, segment: &Segment) -> bool {
        segment.digest().is_none()
            && segment.listed_digest.is_none()
            && !segment.has_parity()
            && !segment.header_is_derived
            && segment.extent().end_lsn > self.horizon.lsn()
    }

    /// Records the result of an attempt. A failure postpones the next one.
    pub(super) fn record_attempt(&self, segment: u64, result: io::Result<()>) {
        self.finished_count.fetch_add(u64::from(result.is_ok()), Ordering::Relaxed);
        let mut errors = self.errors.lock();
        match result {
            Ok(()) => errors.remove(&segment),
            Err(error) => errors.insert(segment, (self.disk.elapsed_ms(), error)),
        };
        errors.retain(|number, _| self.reads.segments().get(*number).is_some());
    }

    /// The numbers of the segments that will be packed although nothing more is appended.
    pub(super) fn waiting_segments(&self) -> BTreeSet<u64> {
        if !self.config.scrubs() {
            return BTreeSet::new();
        }
        let mut segments = self.plain_compacted_segments();
        if self.config.packs() {
            let end =
                self.reads.segments().last().map_or(0, |last| last.number().saturating_sub(1));
            segments.extend(
                self.reads.segments().unsealed().into_iter().filter(|one| one.number() < end),
            );
            segments.extend(self.reads.segments().plain_in(0..end));
        }
        let now_ms = self.disk.elapsed_ms();
        segments.retain(|segment| !self.is_postponed(segment, now_ms));
        segments.iter().map(|segment| segment.number()).collect()
    }

    /// Why the oldest segment that could not be packed has failed.
    pub(super) fn oldest_error(&self) -> Option<String> {
        let errors = self.errors.lock();
        let error = errors.iter().find(|(segment, (_, error))| self.is_problem(**segment, error));
        error.map(|(segment, (_, error))| format!("segment {segment}: {error}"))
    }

    /// Whether a failure still matters. Compaction may have replaced the file since, and optional
    /// packing just waits for space.
    fn is_problem(&self, number: u64, error: &io::Error) -> bool {
        self.reads.segments().get(number).is_some_and(|segment| {
            let waits_for_space = is_full(error) && self.is_optional(&segment);
            segment.packed_bytes().is_none() && !waits_for_space
        })
    }

    /// Whether nothing requires packing this segment: `Config::pack` is not set, and the segment is
    /// not compacted. Only `Config::packs_by_default` would pack it.
    fn is_optional(&self, segment: &Segment) -> bool {
        !self.config.pack && !segment.extent().is_compacted()
    }

    /// The number of the first segment that is too new for packing: the newest sealed one, or an
    /// older one that no committed record follows.
    pub(super) fn ready_end(&self) -> u64 {
        let committed_lsn = self.reads.commit_lsn();
        let Some(newest_sealed) = self.reads.segments().newest_sealed() else { return 0 };
        let too_new = self.reads.segments().first_after(|segment| {
            segment.number() < newest_sealed.number() && segment.extent().end_lsn < committed_lsn
        });
        too_new.map_or(0, |segment| segment.number())
    }

    /// Whether packing a segment has to wait, because of a recent failure or of known damage.
    fn is_postponed(&self, segment: &Segment, now_ms: u64) -> bool {
        // A disk-full error postpones all segments, because another attempt would only use up the
        // space that a checkpoint needs. But a compacted segment may fit where others do not.
        let is_optional = self.is_optional(segment);
        let failed_recently = self.errors.lock().iter().any(|(number, (failed_ms, error))| {
            now_ms.saturating_sub(*failed_ms) < RETRY_DELAY_MS
                && (*number == segment.number() || is_full(error))
                && (is_optional || self.is_problem(*number, error))
        });
        failed_recently || self.damage.fault_of(segment.number()).is_some()
    }

    /// The sealed segments that came compacted from another replica or a backup, and are still
    /// plain. They are packed even if packing is off: their gaps would take their full length.
    pub(super) fn plain_compacted_segments(&self) -> Vec<Arc<Segment>> {
        if self.horizon.lsn() == Lsn::NONE {
            return Vec::new();
        }
        self.reads.segments().plain_compacted()
    }

    /// The oldest segment that is ready for packing and not postponed. If packing is off, only a
    /// compacted one.
    pub(super) fn next_segment(&self) -> Option<Arc<Segment>> {
        self.health.check().ok()?;
        if self.jobs.is_paused(Job::Packing) {
            return None;
        }
        let now_ms = self.disk.elapsed_ms();
        let mut compacted = self.plain_compacted_segments().into_iter();
        let next = compacted.find(|segment| !self.is_postponed(segment, now_ms));
        if next.is_some() || !self.config.packs() {
            return next;
        }

        let end = self.ready_end();
        let count = self.reads.segments().count_plain_before(end);
        self.waiting.store(to_u64(count), Ordering::Relaxed);
        let is_possible = |segment: &Arc<Segment>| !self.is_postponed(segment, now_ms);
        let segments = self.reads.segments();
        if self.is_space_short() {
            return segments.plain_in(0..end).find(is_possible);
        }
        let ranges = self.compaction.numbers_beside_backlog(end);
        ranges.into_iter().flat_map(|numbers| segments.plain_in(numbers)).find(is_possible)
    }

    /// Measures the free space, and decides whether packing is urgent: space is short, and a
    /// segment can be packed now. Returns that decision.
    pub(super) fn update_pressure(&self) -> bool {
        if self.config.packs() {
            self.space.measure();
        }
        self.forget_lack_of_space_if_outdated();

        let is_urgent = self.is_space_short() && self.next_segment().is_some();
        self.is_urgent.store(is_urgent, Ordering::Release);
        is_urgent
    }

    /// Whether the log packs, and had little free space when that was last measured.
    pub(super) fn is_space_short(&self) -> bool {
        self.config.packs() && self.config.scrubs() && self.space.level() >= Level::Short
    }

    /// Whether space was short, and a segment ready, at the last [`Self::update_pressure`].
    pub(super) fn is_urgent(&self) -> bool {
        self.is_urgent.load(Ordering::Acquire)
    }

    /// Records that a packed file did not fit onto the disk.
    pub(super) fn record_lack_of_space(&self) {
        let growth_bytes = self.config.segment_bytes / RETRY_GROWTH_DIVISOR;
        let wanted_bytes = self.space.bytes_for_rewrite().saturating_add(growth_bytes);
        *self.retry_free_bytes.lock() = Some(wanted_bytes);
    }

    /// Lets packing try again once space was freed. Otherwise new segments would take that space.
    fn forget_lack_of_space_if_outdated(&self) {
        let Some(wanted_bytes) = *self.retry_free_bytes.lock() else { return };
        if self.space.bytes_for_rewrite() > wanted_bytes {
            *self.retry_free_bytes.lock() = None;
            self.errors.lock().retain(|_, (_, error)| !is_full(error));
        }
    }
}
