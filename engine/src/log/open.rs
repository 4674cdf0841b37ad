//! Opens a log: recovers its directory, builds the shared state, and starts the threads.
//!
//! Opening checks the directory, locks it, reads the log and decides where it ends. Only then does
//! it change the directory.
//!
//! Crash: opening can be interrupted at any point, and the next open finds the same records. If the
//! superblock was never completely written, the log is created again.

mod assemble;
mod clean_up;
mod recover;

pub(super) use recover::RecoveryCause;

use std::path::Path;

use clean_up::CleanedUp;

use super::Log;
use super::checkpoints::{CheckpointList, SegmentTableState};
use super::create::{check_directory, check_identity, create, random_id, take_lock};
use super::maintenance::{Maintenance, StoredWatermark};
use super::owner::Owner;
use super::retention::TrustedClock;
use super::segment_pool::PoolState;
use super::shared::LogShared;
use crate::config::BUFFER_BATCHES;
use crate::directory::superblock::{SuperblockStore, check_streams_supported};
use crate::directory::watermark::{self, WatermarkStore};
use crate::disk::{ALIGNMENT, Disk, OsDisk, Pool};
use crate::error::not_found;
use crate::events::event;
use crate::recovery::Examined;
use crate::segment::Segment;
use crate::sync::Arc;
use crate::wal::replication_buffer::ReplicationBuffer;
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
    check_streams_supported(&*disk, superblock.level())?;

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
            pool: PoolState::new(&self.config, cleaned.spares, cleaned.prepared),
            checkpoints: CheckpointList::new(cleaned.checkpoints),
            segment_table: SegmentTableState::new(first_segment + found.segments_listed),
            next_entry_check_ms: 0,
            trusted_clock: TrustedClock::new(self.disk.elapsed_ms()),
            consumers_pending: false,
            stored_watermark: StoredWatermark::NONE,
        };
        Ok((found.segments, maintenance))
    }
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

    shared.scrubber.schedule_first_round();
    shared.start_workers()?;
    Ok(log)
}
