//! Builds the parts of a log that was recovered, from the lowest to the highest.

use std::any::Any;

use super::clean_up::CleanedUp;
use super::{Opening, Threading};
use crate::disk::Process;
use crate::jobs::Jobs;
use crate::log::background_jobs::BackgroundJobs;
use crate::log::checkpoints::Checkpoints;
use crate::log::clock::Clock;
use crate::log::commit_thread::CommitWaker;
use crate::log::compaction_control::CompactionControl;
use crate::log::compressor::Compressor;
use crate::log::health::{Health, HealthInputs};
use crate::log::horizon::Horizon;
use crate::log::later_checkpoint::LaterCheckpoints;
use crate::log::maintenance::MaintenanceLock;
use crate::log::packing_queue::PackingQueue;
use crate::log::parts::BaseParts;
use crate::log::rate_limiter::RateLimiter;
use crate::log::read_state::ReadState;
use crate::log::retention::Retention;
use crate::log::retention_limits::RetentionLimits;
use crate::log::scrub_lock::ScrubLock;
use crate::log::scrubber::Scrubber;
use crate::log::segment_pool::SegmentPool;
use crate::log::shared::LogShared;
use crate::log::signals::ThreadSignals;
use crate::log::space::SpaceManager;
use crate::log::state::StateLock;
use crate::log::superblock_cache::SuperblockCache;
use crate::log::tasks::Tasks;
use crate::log::yielding::Yielding;
use crate::recovery::Examined;
use crate::segment::{ReadCache, Segment, Segments};
use crate::sync::atomic::AtomicBool;
use crate::sync::{Arc, Mutex};
use crate::wal::raw::ReceiveBuffer;
use crate::wal::replication_buffer::ReplicationBuffer;
use crate::wal::scan::LogPosition;
use crate::{Config, IoFailure, OpenError};

/// What only [`LogShared`] needs to know about the open. Its fields have the same names there.
struct AtOpen {
    process: Process,
    truncations_at_open: u64,
    before_loss: Option<(LogPosition, LogPosition)>,
}

impl Opening {
    /// Builds the shared state of the open log.
    pub(super) fn build(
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
        let Opening { nonce, commit_lsn, .. } = self;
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
        let jobs = Arc::new(Jobs::new(Arc::clone(&disk)));
        let threads = Arc::new(ThreadSignals::default());
        let Config { retain_bytes, retain_seconds, awaits_retain_from, .. } = *config;
        let scrub_lock = ScrubLock::new(
            Arc::clone(&disk),
            has_threads,
            Arc::clone(&health),
            Arc::clone(&threads),
        );

        let parts = BaseParts {
            clock: Arc::new(Clock::new(Arc::clone(&disk))),
            horizon: Arc::new(Horizon::new(store, Arc::clone(&superblock), Arc::clone(&reads))),
            compaction: Arc::new(CompactionControl::new(
                store,
                awaits_retain_from,
                Arc::clone(&jobs),
            )),
            maintenance: Arc::new(MaintenanceLock::new(maintenance, Arc::clone(&health))),
            epochs: Arc::new(Mutex::new(epochs)),
            counters: Arc::default(),
            retention_limits: Arc::new(Mutex::new(RetentionLimits {
                retain_bytes,
                retain_seconds,
            })),
            scrub_lock: Arc::new(scrub_lock),
            damage: Arc::default(),
            directory_lock: Arc::new(Mutex::new(Some(lock))),
            disk,
            config,
            log_id,
            nonce,
            has_threads,
            state,
            health,
            reads,
            superblock,
            replication_buffer,
            jobs,
            threads,
        };
        Ok(with_owners(parts, AtOpen { process, truncations_at_open, before_loss }))
    }
}

/// Creates the owners. Each one gets those that it may call, so they cannot form a cycle.
fn with_owners(parts: BaseParts, at_open: AtOpen) -> LogShared {
    let space = Arc::new(SpaceManager::new(&parts));
    let packing = Arc::new(PackingQueue::new(&parts, &space));
    let pool = Arc::new(SegmentPool::new(&parts, &space, &packing));
    let rate_limiter = Arc::new(RateLimiter::new(&parts, &space, &packing, &pool));
    let checkpoints = Arc::new(Checkpoints::new(&parts, &space, &pool));
    let scrubber = Arc::new(Scrubber::new(&parts, &space, &pool, &rate_limiter, &checkpoints));
    let compressor =
        Arc::new(Compressor::new(&parts, &space, &packing, &pool, &rate_limiter, &scrubber));
    let background_jobs = Arc::new(BackgroundJobs::new(
        &parts,
        &space,
        &packing,
        &pool,
        &rate_limiter,
        &scrubber,
        &compressor,
    ));

    LogShared {
        space,
        packing,
        pool,
        rate_limiter,
        checkpoints,
        scrubber,
        compressor,
        background_jobs,
        retention: Retention::new(&parts.config, parts.retention_limits),
        disk: parts.disk,
        config: parts.config,
        log_id: parts.log_id,
        nonce: parts.nonce,
        has_threads: parts.has_threads,
        state: parts.state,
        clock: parts.clock,
        health: parts.health,
        reads: parts.reads,
        superblock: parts.superblock,
        epochs: parts.epochs,
        counters: parts.counters,
        replication_buffer: parts.replication_buffer,
        jobs: parts.jobs,
        maintenance: parts.maintenance,
        horizon: parts.horizon,
        compaction: parts.compaction,
        threads: parts.threads,
        scrub_lock: parts.scrub_lock,
        damage: parts.damage,
        directory_lock: parts.directory_lock,
        process: at_open.process,
        truncations_at_open: at_open.truncations_at_open,
        before_loss: at_open.before_loss,
        later_checkpoints: LaterCheckpoints::default(),
        receive_buffer: ReceiveBuffer::default(),
        yielding: Yielding::default(),
        commit_waker: CommitWaker::default(),
        tasks: Tasks::default(),
        defers_writes: AtomicBool::new(false),
        inline_queue: Mutex::new(None),
        last_write: Mutex::new(None),
    }
}

/// Builds the segment list from the result of recovery. Segments that already have their digest
/// and, if configured, their parity are marked as protected, so that the scrub does not compute
/// these again.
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
