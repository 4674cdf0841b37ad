//! Opens a log: from a directory to a [`Log`], through recovery.
//!
//! An open reads first: examine, lock, read, decide. Only then it changes the directory.
//!
//! Crash: at any point, the next open finds the same records. A directory without a finished
//! superblock is created again.

use std::any::Any;
use std::path::Path;
use std::sync::OnceLock;

use super::Log;
use super::commit_thread::CommitWaker;
use super::create::{check_directory, check_identity, create, list, names, take_lock};
use super::owner::Owner;
use super::retention::{CheckpointTurn, DatedAhead, DroppedList, FollowerRetention};
use super::scrub_state::Scrub;
use super::shared::{LogShared, Maintenance, State, ThreadSignals};
use super::tasks::Tasks;
use super::watch::DiskWatch;
use crate::config::BUFFER_BATCHES;
use crate::directory::file_names::{Name, classify};
use crate::directory::files::remove_if_there;
use crate::directory::superblock::SuperblockStore;
use crate::directory::watermark::WatermarkStore;
use crate::disk::{ALIGNMENT, Access, Disk, Entry, EntryKind, OsDisk, Pool, Process};
use crate::error::not_found;
use crate::format::checkpoint::Kind;
use crate::format::{Cut, Restore, Superblock};
use crate::recovery::{
    Examination, Examined, examine, finish_cut, lower_watermark, read_back, renew_tail, sync_tail,
    verdict_of,
};
use crate::segment::fork;
use crate::segment::{Segment, Segments};
use crate::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
use crate::sync::{Arc, Condvar, Mutex};
use crate::wal::progress::Progress;
use crate::wal::raw::ReceiveBuffer;
use crate::wal::replication_buffer::ReplicationBuffer;
use crate::wal::steps::{ActiveSegment, Start};
use crate::wal::tail_cache::TailCache;
use crate::wal::writer::Writer;
use crate::{Config, IoFailure, LogPosition, Lsn, OpenError, RecoveryReport, Verdict, checkpoint};

pub(super) fn open(directory: &Path, config: Config) -> Result<(Log, RecoveryReport), OpenError> {
    config.check()?;
    let disk = OsDisk::open(directory, config.create, config.backend).map_err(|error| {
        if config.create {
            IoFailure::new("make or open", &directory.display().to_string(), error).into()
        } else {
            not_found(directory, error)
        }
    })?;
    if let Some(durable_write) = config.durable_write {
        disk.set_durable_write(durable_write);
    }
    open_on(Arc::new(disk), config, true)
}

pub(super) fn open_on(
    disk: Arc<dyn Disk>,
    mut config: Config,
    has_threads: bool,
) -> Result<(Log, RecoveryReport), OpenError> {
    config.check()?;
    let has_log = check_directory(&*disk, config.create)?;
    let lock = take_lock(&*disk)?;
    let superblock = if has_log || check_directory(&*disk, config.create)? {
        SuperblockStore::open(&*disk)?
    } else {
        create(&*disk, &config)?
    };
    check_identity(&*disk, &config, superblock.current())?;
    config.block_bytes = superblock.current().block_bytes;
    config.check()?;
    if config.pack && config.fork_reserve_bytes > 0 {
        // Packing on a full disk needs room for a segment.
        config.fork_reserve_bytes = config.fork_reserve_bytes.max(config.segment_bytes);
    }
    let created = superblock.current().start_counter == 0;
    let nonce = disk.random_id().map_err(|e| IoFailure::new("make", "an identity", e))?;
    let mut opening = Opening { disk, config, superblock, nonce, commit_lsn: Lsn::NONE };
    let (found, mut report) = opening.recover(created, 1)?;
    let cleaned = opening.clean_up(&found)?;
    let shared = opening.build(found, cleaned, has_threads, lock)?;
    let log = start(shared)?;
    // Finish a truncation that a crash interrupted.
    log.shared.finish_truncation()?;
    report.end_lsn = log.end_lsn();
    Ok((log, report))
}

/// A log that is being opened.
pub(super) struct Opening {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) config: Config,
    pub(super) superblock: SuperblockStore,
    /// Random number of this open.
    pub(super) nonce: u128,
    /// Records below this LSN are known to be committed, and are never discarded.
    pub(super) commit_lsn: Lsn,
}

impl Opening {
    /// Finds the end of the log, makes it final, and stores the epoch of this open. `starts` is
    /// added to the number of opens.
    pub(super) fn recover(
        &mut self,
        created: bool,
        starts: u64,
    ) -> Result<(Examined, RecoveryReport), OpenError> {
        let disk = &*Arc::clone(&self.disk);
        let (mut entries, mut found) = self.examine_until_sure()?;
        let mut given_up = None;
        while verdict_of(&found).is_loss() && self.give_up_damage(&found, &entries)? {
            given_up.get_or_insert(verdict_of(&found));
            (entries, found) = self.examine_until_sure()?;
        }
        let mut report = self.report(&found, &entries, created, starts);
        if report.verdict.is_loss() {
            let directory = disk.describe();
            return Err(OpenError::Damaged { directory, report: Box::new(report) });
        }
        self.check_restore(found.end.lsn)?;
        self.superblock.mend(disk)?;
        // Names that a killed process created may be in the cache only.
        disk.sync_directory().map_err(|error| IoFailure::new("sync", &disk.describe(), error))?;
        self.make_end_final(&report.verdict, &mut found, &entries)?;
        if found.segments.iter().any(|segment| segment.packed_bytes().is_some()) {
            // A repair may have made a new superblock.
            self.superblock.set_packing(true)?;
        }
        let inflight_bytes_max = self.config.inflight_bytes_max as u64;
        let counts_age = self.config.counts_age();
        // A log without a stored horizon starts with the time of its last batch, or with the
        // current time.
        let age_horizon_ms = if found.end.time_ms > 0 { found.end.time_ms } else { disk.now_ms() };
        let end_lsn = found.end.lsn;
        self.superblock.change(|superblock| {
            // The removed records are gone. Appending the kept records of a split batch comes next.
            if superblock.restore.end_lsn <= end_lsn {
                superblock.restore = Restore::default();
                superblock.cut = Cut::default();
            }
            superblock.promised_epoch = report.epoch;
            superblock.start_counter = report.start_counter;
            superblock.inflight_bytes_max = inflight_bytes_max;
            if superblock.age_horizon_ms == 0 && counts_age {
                superblock.age_horizon_ms = age_horizon_ms;
            }
        })?;
        report.verdict = given_up.unwrap_or(report.verdict);
        Ok((found, report))
    }

    /// Examines the directory, and determines what is known to be committed.
    pub(super) fn examine_directory(&mut self) -> Result<(Vec<Entry>, Examined), OpenError> {
        let disk = &*Arc::clone(&self.disk);
        let entries = list(disk)?;
        let mut ours = entries.iter().filter(|entry| classify(&entry.name) != Name::Foreign);
        if let Some(entry) = ours.find(|entry| entry.kind == EntryKind::Other) {
            return Err(OpenError::NotAFile(entry.name.clone()));
        }
        let watermark = WatermarkStore::read(disk).map_err(|error| {
            IoFailure::new("read", crate::directory::watermark::FILE_NAME, error)
        })?;
        let current = self.superblock.current();
        let how = Examination {
            access: Access::Write,
            gives_up: self.config.is_replica && self.config.gives_up_damage,
            is_only_copy: self.config.is_only_copy,
        };
        let found = examine(disk, current, watermark.as_ref(), &entries, how)?;
        let noted = watermark.filter(|w| w.log_id == current.log_id).map(|w| w.commit_lsn);
        // Without replication, every durable record is committed.
        let noted = if self.config.is_replica { noted.unwrap_or(Lsn::NONE) } else { Lsn::MAX };
        // A replica has trimmed only committed records.
        let trimmed = if current.first_lsn > Lsn::FIRST { current.first_lsn } else { Lsn::NONE };
        // Other replicas may have the records that are marked as lost at the end of this one.
        let present_lsn = found.before_loss.map_or(found.end.lsn, |place| place.lsn);
        self.commit_lsn = self.commit_lsn.max(noted.min(present_lsn)).max(trimmed);
        Ok((entries, found))
    }

    /// The report of this open. `starts` is added to the number of opens.
    fn report(
        &self,
        found: &Examined,
        entries: &[Entry],
        created: bool,
        starts: u64,
    ) -> RecoveryReport {
        let disk = &*self.disk;
        let current = self.superblock.current();
        let verdict = verdict_of(found);
        let foreign = entries.iter().map(|entry| &entry.name);
        let foreign = foreign.filter(|name| classify(name) == Name::Foreign).cloned().collect();
        let mut epoch = current.promised_epoch;
        let mut start_counter = current.start_counter;
        if !verdict.is_loss() {
            start_counter += starts;
            // Otherwise this replica continues in the epoch that it promised.
            epoch = if self.starts_epoch() { epoch.max(found.end.epoch).next() } else { epoch };
        }
        RecoveryReport {
            verdict,
            created,
            first_lsn: found.segments.first().map_or(found.end.lsn, |s| s.header.base_lsn),
            end_lsn: found.end.lsn,
            evidence_lsn: found.facts.evidence_lsn,
            epoch,
            start_counter,
            segments: found.segments.len() as u64,
            segments_listed: found.segments_listed,
            segments_scanned: found.segments_scanned,
            batches_scanned: found.batches_scanned,
            backend: disk.backend_name(),
            backend_reason: disk.backend_reason().to_owned(),
            foreign,
            notes: found.notes.clone(),
        }
    }

    /// Whether the log starts an epoch by itself. A replica does so only to append the kept records
    /// of a split batch.
    fn starts_epoch(&self) -> bool {
        !self.config.is_replica || self.superblock.current().restore.end_lsn > Lsn::NONE
    }

    /// Removes everything behind the end of the log, and syncs everything before it.
    fn make_end_final(
        &mut self,
        verdict: &Verdict,
        found: &mut Examined,
        entries: &[Entry],
    ) -> Result<(), IoFailure> {
        let disk = &*self.disk;
        let was_pending = self.superblock.current().cut.is_pending();
        if self.superblock.current().cut.installs_snapshot() {
            checkpoint::install(disk, self.superblock.current().beginning.state_lsn)?;
        }
        finish_cut(disk, &mut self.superblock, verdict, found, entries)?;
        read_back(disk, found)?;
        sync_tail(found)?;
        renew_tail(disk, found)?;
        if was_pending {
            lower_watermark(disk, self.superblock.current(), found.end.lsn, self.commit_lsn)?;
        }
        Ok(())
    }

    /// Checks that the kept records of a split batch can be appended again. If not, the open fails
    /// before it changes anything.
    fn check_restore(&self, end_lsn: Lsn) -> Result<(), OpenError> {
        let Superblock { restore, log_id, .. } = *self.superblock.current();
        if end_lsn < restore.end_lsn {
            fork::first_batch(&*self.disk, log_id, restore)?;
        }
        Ok(())
    }

    /// Removes leftovers of crashes, and collects files that can be reused.
    pub(super) fn clean_up(&self, found: &Examined) -> Result<CleanedUp, OpenError> {
        let disk = &*self.disk;
        // A file that cannot be opened, for example because another user made it, cannot be reused.
        let has_length = |name: &str, bytes| {
            disk.open(name, Access::Read).is_ok_and(|file| {
                file.len().is_ok_and(|length| length == bytes) && !file.may_read_old_copies()
            })
        };
        let next = found.segments.last().map_or(found.end.segment, |s| s.number()) + 1;
        let mut cleaned = CleanedUp { spares: Vec::new(), checkpoints: Vec::new(), prepared: None };
        for name in names(disk)? {
            let failed = |error| IoFailure::new("clean up", &name, error);
            match classify(&name) {
                // A transfer that the superblock names was already renamed.
                Name::Temporary | Name::Transfer(_) => {
                    remove_if_there(disk, &name).map_err(failed)?;
                }
                Name::Spare(number) => {
                    let has_room = cleaned.spares.len() < self.config.spare_segments_max;
                    if has_room && has_length(&name, self.config.segment_bytes) {
                        cleaned.spares.push(number);
                    } else {
                        disk.remove(&name).map_err(failed)?;
                    }
                }
                Name::Segment(number) => {
                    let may_be_next = number == next && !found.is_unreadable(number);
                    if may_be_next && has_length(&name, self.config.segment_bytes) {
                        cleaned.prepared = Some(number);
                    } else if found.trimmed.contains(&number) || found.unused.contains(&number) {
                        disk.remove(&name).map_err(failed)?;
                    }
                }
                Name::Parity(number) => {
                    match found.segments.binary_search_by_key(&number, Segment::number) {
                        Ok(at)
                            if found.segments[at].is_sealed()
                                && found.segments[at].packed_bytes().is_none() =>
                        {
                            found.segments[at].set_has_parity(true);
                        }
                        // Parity of a segment that was dropped, replaced or packed.
                        _ => disk.remove(&name).map_err(failed)?,
                    }
                }
                Name::Checkpoint(Kind::State, lsn) => cleaned.checkpoints.push(lsn),
                // The background work makes a reserve of the current length.
                Name::Reserve if !has_length(&name, self.config.fork_reserve_bytes) => {
                    disk.remove(&name).map_err(failed)?;
                }
                _ => {}
            }
        }
        cleaned.spares.sort_unstable();
        cleaned.checkpoints.sort_unstable_by(|a, b| b.cmp(a));
        Ok(cleaned)
    }

    /// The writer that continues at the end of the log.
    pub(super) fn writer(&self, found: &Examined, feed: Arc<ReplicationBuffer>) -> Writer {
        let config = &self.config;
        let current = self.superblock.current();
        let end = &found.end;
        let segment = found.segments.last().and_then(|segment| {
            let file = segment.writer()?;
            let number = end.segment;
            let offset = end.offset;
            let data_end = end.data_end;
            Some(ActiveSegment { number, file, offset, data_end })
        });
        let start = Start {
            log_id: current.log_id,
            epoch: current.promised_epoch,
            epoch_start: self.starts_epoch().then(|| current.epoch_start(self.nonce)),
            end: end.place(),
            time_ms: end.time_ms,
            segment,
        };
        let buffer_bytes = BUFFER_BATCHES * config.batch_bytes_max.next_multiple_of(ALIGNMENT);
        let pool = Pool::new(buffer_bytes, (config.hot_bytes_max / buffer_bytes).max(2));
        let mut writer = Writer::new(config.clone(), pool, feed, start);
        writer.level = self.superblock.level();
        if self.config.is_replica {
            // Otherwise its first batches would claim that all of this is committed.
            writer.commit_lsn = Some(self.commit_lsn);
        }
        writer
    }

    /// The segments, and the initial state of the background work.
    pub(super) fn maintenance(
        self,
        found: Examined,
        cleaned: CleanedUp,
    ) -> Result<(Vec<Segment>, Maintenance), OpenError> {
        let watermark = WatermarkStore::open(&*self.disk).map_err(|error| {
            IoFailure::new("open", crate::directory::watermark::FILE_NAME, error)
        })?;
        let first_segment = self.superblock.current().first_segment;
        let maintenance = Maintenance {
            superblock: self.superblock,
            watermark,
            spares: cleaned.spares,
            checkpoints: cleaned.checkpoints,
            damaged_checkpoints: Vec::new(),
            unlisted_segment: first_segment + found.segments_listed,
            prepared: cleaned.prepared,
            names_due_ms: 0,
            newest: (0, 0),
            clock_checked_ms: self.disk.elapsed_ms(),
            self_test_pending: self.config.durable_write.is_none(),
            reserve_pending: self.config.fork_reserve_bytes > 0,
            consumers_pending: false,
            noted_lsn: Lsn::NONE,
            noted_durably: false,
            noted_at: None,
        };
        Ok((found.segments, maintenance))
    }

    /// Builds the shared state of the open log.
    fn build(
        self,
        found: Examined,
        cleaned: CleanedUp,
        has_threads: bool,
        lock: Box<dyn Any + Send + Sync>,
    ) -> Result<LogShared, OpenError> {
        let disk = Arc::clone(&self.disk);
        let config = self.config.clone();
        let current = self.superblock.current();
        let log_id = current.log_id;
        let epoch = current.promised_epoch;
        let truncations_at_open = current.truncations.count;
        let level = self.superblock.level();
        let nonce = self.nonce;
        let commit_lsn = self.commit_lsn;
        let front = LogPosition::in_front_of(current);
        let feed = Arc::new(ReplicationBuffer::new(config.feed_bytes_max, LogPosition::default()));
        let writer = self.writer(&found, Arc::clone(&feed));
        let durable = writer.durable;
        let before_loss = found.before_loss.map(|before| (durable, before));
        let epochs = found.epochs.clone();
        let (found, maintenance) = self.maintenance(found, cleaned)?;
        let segments = table_of(found, config.parity);
        Ok(LogShared {
            disk,
            wall_clock: OnceLock::new(),
            log_id,
            epoch: AtomicU64::new(epoch.get()),
            has_threads,
            process: Process::current().map_err(|e| IoFailure::new("watch for", "forks", e))?,
            state: Mutex::new(State::new(writer)),
            maintenance: Mutex::new(maintenance),
            segments,
            epochs: Mutex::new(epochs),
            front: Mutex::new(front),
            tail_cache: TailCache::new(config.hot_bytes_max),
            replication_buffer: feed,
            receive_buffer: ReceiveBuffer::default(),
            nonce,
            before_loss,
            commit_lsn: AtomicU64::new(commit_lsn.get()),
            level: AtomicU8::new(level),
            lacks_space: AtomicBool::new(false),
            retention: FollowerRetention::new(config.awaits_retain_from),
            limits: Mutex::new((config.retain_bytes, config.retain_seconds)),
            dropped: DroppedList::default(),
            dated_ahead: DatedAhead::default(),
            progress: Progress::new(durable.lsn),
            truncations_at_open,
            counters: Default::default(),
            scrub: Scrub::default(),
            checkpoints: CheckpointTurn::default(),
            resumed: Condvar::new(),
            threads: ThreadSignals::default(),
            commit_waker: CommitWaker::default(),
            tasks: Tasks::default(),
            awaited_room: Mutex::default(),
            defers_writes: AtomicBool::new(false),
            restored_ms: AtomicU64::new(0),
            inline_queue: Mutex::new(None),
            watch: DiskWatch::default(),
            config,
            lock: Mutex::new(Some(lock)),
        })
    }
}

fn table_of(found: Vec<Segment>, wants_parity: bool) -> Segments {
    let segments = Segments::default();
    for segment in found {
        let protected = segment.table_entry().and_then(|entry| entry.digest);
        let protected = protected.filter(|_| segment.is_protected(wants_parity));
        let number = segment.number();
        let has_parity = segment.has_parity();
        segments.add(segment);
        if let (Some(digest), Some(segment)) = (protected, segments.get(number)) {
            segments.handle_protected(&segment, digest, has_parity);
        }
    }
    segments
}

/// What the cleaning left: files that can be reused, and the embedder's checkpoints.
pub(super) struct CleanedUp {
    spares: Vec<u64>,
    /// LSNs of the embedder's checkpoints, newest first.
    checkpoints: Vec<Lsn>,
    prepared: Option<u64>,
}

/// Starts the threads of the log, if it has any.
fn start(shared: LogShared) -> Result<Log, OpenError> {
    let shared = Arc::new(shared);
    let owner = Arc::new(Owner::new(Arc::clone(&shared)));
    let log = Log { shared: Arc::clone(&shared), owner: Arc::clone(&owner) };
    let queue = shared.disk.write_queue();
    let mut queue = queue.map_err(|error| IoFailure::new("start", "a thread", error))?;
    if !shared.has_threads {
        *shared.inline_queue.lock() = Some(queue);
        shared.run_maintenance();
        return Ok(log);
    }
    shared.commit_waker.set(queue.waker());
    owner.start("cairnlog-commit", move |shared| shared.run_commit_thread(&mut *queue))?;
    owner.start("cairnlog-background", LogShared::run_background_thread)?;
    if shared.config.scrub_bytes_per_second > 0 {
        owner.start("cairnlog-scrub", LogShared::run_scrub_thread)?;
    }
    if let Some(look_interval) = shared.look_interval() {
        owner.start("cairnlog-watch", move |shared| shared.run_watch_thread(look_interval))?;
    }
    shared.threads.background.raise();
    Ok(log)
}
