//! Opens a log: recovers its directory, builds the shared state, and starts the threads.
//!
//! Opening checks the directory, locks it, reads the log and decides where it ends. Only then does
//! it change the directory.
//!
//! Crash: opening can be interrupted at any point, and the next open finds the same records. If the
//! superblock was never completely written, the log is created again.

mod clean_up;
mod recover;

pub(super) use recover::RecoveryCause;

use std::any::Any;
use std::path::Path;

use clean_up::CleanedUp;

use super::Log;
use super::checkpoints::CheckpointControl;
use super::clock::Clock;
use super::commit_thread::CommitWaker;
use super::compaction_control::CompactionControl;
use super::create::{check_directory, check_identity, create, random_id, take_lock};
use super::health::{Health, HealthInputs};
use super::horizon::Horizon;
use super::later_checkpoint::LaterCheckpoints;
use super::maintenance::{Demand, Maintenance, MaintenanceLock, StoredWatermark};
use super::owner::Owner;
use super::read_state::ReadState;
use super::retention::{Retention, TrustedClock};
use super::scrub_state::Scrub;
use super::shared::LogShared;
use super::state::StateLock;
use super::superblock_cache::SuperblockCache;
use super::tasks::Tasks;
use super::yielding::Yielding;
use crate::config::BUFFER_BATCHES;
use crate::directory::superblock::SuperblockStore;
use crate::directory::watermark::{self, WatermarkStore};
use crate::disk::{ALIGNMENT, Disk, OsDisk, Pool, Process};
use crate::error::not_found;
use crate::events::event;
use crate::jobs::Jobs;
use crate::recovery::Examined;
use crate::segment::{ReadCache, Segment, Segments};
use crate::sync::atomic::{AtomicBool, AtomicU64};
use crate::sync::{Arc, Mutex};
use crate::wal::raw::ReceiveBuffer;
use crate::wal::replication_buffer::ReplicationBuffer;
use crate::wal::scan::LogPosition;
use crate::wal::steps::{ActiveSegment, Start};
use crate::wal::writer::Writer;
use crate::{Config, IoFailure, Lsn, OpenError, RecoveryReport};

/// The writer's buffer pool keeps at least this many idle buffers.
const IDLE_BUFFERS_MIN: usize = 2;

/// Which threads write the batches of non-blocking appends, and do the background work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Threading {
    /// The log starts threads of its own.
    OwnThreads,
    /// The threads that call the log do all work, so that runs are repeatable.
    Inline,
}

pub(super) fn open(directory: &Path, config: Config) -> Result<(Log, RecoveryReport), OpenError> {
    config.check()?;
    let disk = if config.portable_driver {
        OsDisk::open_portable(directory, config.create)
    } else {
        OsDisk::open(directory, config.create, config.backend)
    };
    let disk = disk.map_err(|error| {
        if config.create {
            IoFailure::new("create or open", &directory.display().to_string(), error).into()
        } else {
            not_found(directory, error)
        }
    })?;
    if let Some(durable_write) = config.durable_write {
        disk.set_durable_write(durable_write);
    }
    open_on(Arc::new(disk), config, Threading::OwnThreads)
}

pub(super) fn open_on(
    disk: Arc<dyn Disk>,
    mut config: Config,
    threading: Threading,
) -> Result<(Log, RecoveryReport), OpenError> {
    config.check()?;
    let has_log = check_directory(&*disk, &config)?;
    let lock = take_lock(&*disk)?;
    // Check again under the lock: another process may have created the log meanwhile.
    let superblock = if has_log || check_directory(&*disk, &config)? {
        SuperblockStore::open(&*disk)?
    } else {
        create(&*disk, &config)?
    };
    check_identity(&*disk, &config, superblock.current())?;

    // The block size of an existing log overrides the configured one, so validate again.
    config.block_bytes = superblock.current().block_bytes;
    config.check()?;
    if config.pack && config.fork_reserve_bytes > 0 {
        // The reserve is a preallocated file whose space is used when the disk is full. Compressing
        // ("packing") a segment on a full disk needs a reserve as large as a segment.
        config.fork_reserve_bytes = config.fork_reserve_bytes.max(config.segment_bytes);
    }

    let nonce = random_id(&*disk)?;
    let mut opening = Opening { disk, config, superblock, nonce, commit_lsn: Lsn::NONE };
    let (found, mut report) = opening.recover(RecoveryCause::Open)?;
    let cleaned = opening.clean_up(&found)?;
    let shared = opening.build(found, cleaned, threading, lock)?;

    let log = start(shared)?;
    // Finish a truncation that a crash interrupted.
    log.shared.finish_truncation()?;
    report.end_lsn = log.end_lsn();
    event!(
        INFO,
        log.shared.disk,
        "opened the log",
        verdict = report.verdict,
        first_lsn = report.first_lsn,
        end_lsn = report.end_lsn,
        backend = report.backend,
    );
    Ok((log, report))
}

/// A log that is being opened.
pub(super) struct Opening {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) config: Config,
    pub(super) superblock: SuperblockStore,
    /// A random number that identifies this opening of the log.
    pub(super) nonce: u128,
    /// Records below this LSN are known to be committed, and are never discarded.
    pub(super) commit_lsn: Lsn,
}

impl Opening {
    /// Builds the writer that continues at the end of the log.
    pub(super) fn writer(
        &self,
        found: &Examined,
        replication_buffer: Arc<ReplicationBuffer>,
    ) -> Writer {
        let config = &self.config;
        let current = self.superblock.current();
        let end = &found.end;

        let segment = found.segments.last().and_then(|segment| {
            // A sealed segment has no file for writing.
            let file = segment.writer()?;
            Some(ActiveSegment {
                number: end.segment,
                file,
                bytes: segment.header.segment_bytes,
                offset: end.offset,
                data_end: end.data_end,
            })
        });
        let start = Start {
            log_id: current.log_id,
            epoch: current.promised_epoch,
            epoch_start: self.starts_epoch().then(|| current.epoch_start(self.nonce)),
            end: end.position(),
            time_ms: end.time_ms,
            segment,
        };

        let buffer_bytes = BUFFER_BATCHES * config.batch_bytes_max.next_multiple_of(ALIGNMENT);
        let idle_buffers_max = (config.hot_bytes_max / buffer_bytes).max(IDLE_BUFFERS_MIN);
        let pool = Pool::new(buffer_bytes, idle_buffers_max);

        let mut writer = Writer::new(config.clone(), pool, replication_buffer, start);
        writer.raise_level(self.superblock.level());
        if self.config.is_replica {
            // Without a commit LSN, the writer's first batches would claim that all durable records
            // are committed.
            writer.set_commit_lsn(self.commit_lsn);
        }
        writer
    }

    /// Returns the segments, and the initial state of the background work.
    pub(super) fn maintenance(
        self,
        found: Examined,
        cleaned: CleanedUp,
    ) -> Result<(Vec<Segment>, Maintenance), OpenError> {
        let watermark = WatermarkStore::open(&*self.disk)
            .map_err(|error| IoFailure::new("open", watermark::FILE_NAME, error))?;
        let first_segment = self.superblock.current().first_segment;
        let maintenance = Maintenance {
            superblock: self.superblock,
            watermark,
            demand: Demand::default(),
            spares: cleaned.spares,
            checkpoints: cleaned.checkpoints,
            damaged_checkpoints: Vec::new(),
            first_unlisted_segment: first_segment + found.segments_listed,
            prepared: cleaned.prepared,
            leader_segment: None,
            segment_lent_until_ms: 0,
            next_entry_check_ms: 0,
            trusted_clock: TrustedClock::new(self.disk.elapsed_ms()),
            self_test_pending: self.config.durable_write.is_none(),
            reserve_pending: self.config.fork_reserve_bytes > 0,
            reserve_bytes: 0,
            next_reserve_growth_ms: 0,
            consumers_pending: false,
            stored_watermark: StoredWatermark::NONE,
        };
        Ok((found.segments, maintenance))
    }

    /// Builds the shared state of the open log.
    fn build(
        self,
        found: Examined,
        cleaned: CleanedUp,
        threading: Threading,
        lock: Box<dyn Any + Send + Sync>,
    ) -> Result<LogShared, OpenError> {
        // Copy what is needed later: `Opening::maintenance` consumes `self`.
        let disk = Arc::clone(&self.disk);
        let config = Arc::new(self.config.clone());
        let log_id = self.superblock.current().log_id;
        let truncations_at_open = self.superblock.current().truncations.count;
        let nonce = self.nonce;
        let commit_lsn = self.commit_lsn;
        let has_threads = threading == Threading::OwnThreads;
        let process = Process::current()
            .map_err(|error| IoFailure::new("set up the detection of", "process forks", error))?;

        let replication_buffer =
            Arc::new(ReplicationBuffer::new(config.feed_bytes_max, LogPosition::default()));
        let writer = self.writer(&found, Arc::clone(&replication_buffer));
        let durable = writer.durable_end();
        // Set if the log ends in records that an offline repair has marked as lost.
        let before_loss = found.before_loss.map(|before| (durable, before));

        let epochs = found.epochs.clone();
        let (segments, maintenance) = self.maintenance(found, cleaned)?;
        let segments = build_segment_list(segments, &config, ReadCache::of_writer(&*disk));

        let reads = Arc::new(ReadState::new(&config, segments, durable.lsn, commit_lsn));
        let state = Arc::new(StateLock::new(writer));
        let health = Arc::new(Health::new(HealthInputs {
            disk: Arc::clone(&disk),
            process,
            has_threads,
            stall_deadline_ms: config.stall_deadline_ms,
            state: Arc::clone(&state),
            reads: Arc::clone(&reads),
            replication_buffer: Arc::clone(&replication_buffer),
        }));
        let store = &maintenance.superblock;
        let superblock = Arc::new(SuperblockCache::new(store));

        Ok(LogShared {
            jobs: Arc::new(Jobs::new(Arc::clone(&disk))),
            clock: Arc::new(Clock::new(Arc::clone(&disk))),
            disk,
            log_id,
            has_threads,
            process,
            state,
            horizon: Arc::new(Horizon::new(store, Arc::clone(&superblock), Arc::clone(&reads))),
            superblock,
            later_checkpoints: LaterCheckpoints::default(),
            compaction: Arc::new(CompactionControl::new(store, config.awaits_retain_from)),
            maintenance: Arc::new(MaintenanceLock::new(maintenance, Arc::clone(&health))),
            health,
            reads,
            epochs: Arc::new(Mutex::new(epochs)),
            replication_buffer,
            receive_buffer: ReceiveBuffer::default(),
            nonce,
            before_loss,
            lacks_space: AtomicBool::new(false),
            affordable_segment: AtomicU64::new(u64::MAX),
            disk_space: Mutex::new(None),
            retention: Arc::new(Retention::new(&config)),
            truncations_at_open,
            counters: Arc::default(),
            scrub: Scrub::default(),
            checkpoints: CheckpointControl::default(),
            threads: Arc::default(),
            yielding: Yielding::default(),
            commit_waker: CommitWaker::default(),
            tasks: Tasks::default(),
            defers_writes: AtomicBool::new(false),
            inline_queue: Mutex::new(None),
            last_write: Mutex::new(None),
            config,
            directory_lock: Mutex::new(Some(lock)),
        })
    }
}

/// Builds the segment list from the result of recovery. Segments that the scrub has already
/// processed are marked as protected.
fn build_segment_list(found: Vec<Segment>, config: &Config, cache: ReadCache) -> Segments {
    let segments = Segments::with_cache(cache);
    for segment in found {
        let digest = segment.table_entry().and_then(|entry| entry.digest);
        let is_protected = segment.is_protected(config.parity);
        let number = segment.number();
        let has_parity = segment.has_parity();
        segments.add(segment);

        if is_protected
            && let Some(digest) = digest
            && let Some(segment) = segments.get(number)
        {
            segments.handle_protected(&segment, digest, has_parity);
        }
    }
    segments
}

/// Starts the threads of the log, if it has any.
fn start(shared: LogShared) -> Result<Log, OpenError> {
    let shared = Arc::new(shared);
    let owner = Arc::new(Owner::new(Arc::clone(&shared)));
    let log = Log::new(Arc::clone(&shared), Arc::clone(&owner));

    if !shared.has_threads {
        let queue = shared.disk.write_queue();
        let queue = queue.map_err(|error| IoFailure::new("create", "the write queue", error))?;
        *shared.inline_queue.lock() = Some(queue);
        shared.run_maintenance();
        return Ok(log);
    }

    shared.schedule_first_scrub_round();
    shared.start_duties()?;
    Ok(log)
}
