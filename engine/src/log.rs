//! [`Log`], the handle through which an application uses an open log.
//!
//! Opens and closes a log and owns its threads. Appending is in `append` and `committer`, reading
//! in `read`, and the rounds of background work in `maintenance`. `shared` lists the parts of an
//! open log, among them the owners of free space, segment files, checkpoints, the scrub and
//! packing.
//!
//! Threads: any number of threads use a [`Log`]. Unless it was opened with `open_on`, the log
//! starts threads on demand, which write submitted batches, and maintain and scrub segments. Two
//! threads that all logs share serve idle logs, and detect a stalled disk; see `background`.

pub(crate) mod append;
mod async_api;
mod background;
mod background_jobs;
mod buffering;
pub(crate) mod caller;
mod catching_up;
mod checkpointing;
mod checkpoints;
mod clock;
pub(crate) mod commit_thread;
pub(crate) mod committer;
pub(crate) mod compaction_control;
mod compressor;
mod create;
mod damage;
mod dropped_records;
mod erasing;
mod flush;
pub(crate) mod health;
mod horizon;
mod idle;
#[cfg(all(test, shuttle))]
mod interleavings;
#[cfg(feature = "sim")]
pub(crate) mod job_control;
mod jobs;
mod known_damage;
pub(crate) mod later_checkpoint;
pub(crate) mod maintenance;
mod manager;
mod open;
mod ordered_appender;
mod owner;
mod packing_queue;
mod parts;
mod rate_limiter;
pub(crate) mod read_state;
mod retention;
mod retention_limits;
mod scheduler;
mod scrub_lock;
pub(crate) mod scrubber;
mod scrubbing;
mod segment_pool;
pub(crate) mod shared;
pub(crate) mod signals;
pub(crate) mod space;
pub(crate) mod state;
mod superblock_cache;
pub(crate) mod tasks;
mod ticket;
pub(crate) mod truncate;
mod waiting;
mod worker;
mod yielding;

use std::io::{self, Write};
use std::path::Path;

use caller::Identity;
use maintenance::check_cell;
use open::Threading;
use owner::Owner;
use retention_limits::RetentionLimits;
use shared::LogShared;
use truncate::{LostSectors, SplitBatch};

use crate::disk::Disk;
use crate::format::ProducerRun;
use crate::format::stream_runs::is_reserved;
use crate::sync::Arc;
use crate::wal::payload::Vectored;
use crate::{
    AppendError, ChangeError, Config, ConfigError, Corruption, EpochEntry, Lsn, LsnRange,
    OpenError, RecoveryReport, Stats,
};

pub use buffering::Buffered;
pub(crate) use checkpoints::Placement;
pub use compaction_control::CompactionHolds;
pub(crate) use create::{first_superblock, take_lock};
pub(crate) use manager::Manager;
pub use ordered_appender::OrderedAppender;
pub(crate) use retention::Retention;
pub use retention::{DropReason, Dropped};
pub use ticket::Ticket;
pub use truncate::Truncated;

/// A durable log. One process writes to a directory, from any number of threads.
///
/// Clones are cheap and refer to the same log: give one to each thread or task. Dropping the last
/// one makes appended records durable if the disk allows it; [`Log::close`] reports whether it did.
#[derive(Clone, Debug)]
pub struct Log {
    pub(crate) shared: Arc<LogShared>,
    owner: Arc<Owner>,
    /// Tells this handle from its clones, so that it learns if its buffered records are dropped.
    identity: Identity,
    /// The `StreamLog` or `StateLog` whose `log` method returned this handle. It keeps its state in
    /// the checkpoints, so the handle may not write one.
    manager: Option<Manager>,
}

impl Log {
    /// Opens the log in a directory, truncates a torn tail, and reports what was found. With
    /// `Config::create`, creates the log if there is none.
    ///
    /// Open the log in the process that uses it. After fork(2) without `exec`, the child has none
    /// of the log's threads, and would overwrite what its parent writes. So the log is poisoned in
    /// the child: appends and changes fail there, and dropping the log leaves it to the parent.
    ///
    /// ```no_run
    /// # use cairnlog_engine::{Config, Log, Verdict};
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let (log, report) = Log::open("my-log", Config::default())?;
    /// if report.verdict != Verdict::Clean {
    ///     eprintln!("{}", report.verdict);
    /// }
    /// # log.close()?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`OpenError`]; each variant says what to do. A directory stays unchanged if it holds no
    /// log, has another writer, or has damage to durable records.
    pub fn open(
        directory: impl AsRef<Path>,
        config: Config,
    ) -> Result<(Log, RecoveryReport), OpenError> {
        open::open(directory.as_ref(), config)
    }

    /// Opens the log on any [`Disk`], such as a simulated one, without threads of its own. All work
    /// happens inside the calls, so that runs are repeatable. A ticket's records are written when a
    /// caller waits for the ticket, or by a later call that makes records durable.
    ///
    /// # Errors
    /// As for [`Log::open`].
    pub fn open_on(
        disk: Arc<dyn Disk>,
        config: Config,
    ) -> Result<(Log, RecoveryReport), OpenError> {
        open::open_on(disk, config, Threading::Inline)
    }

    /// Opens the log on any [`Disk`], with the threads that [`Log::open`] has.
    ///
    /// # Errors
    /// As for [`Log::open`].
    pub fn open_with_threads_on(
        disk: Arc<dyn Disk>,
        config: Config,
    ) -> Result<(Log, RecoveryReport), OpenError> {
        open::open_on(disk, config, Threading::OwnThreads)
    }

    /// Appends a record and returns its LSN when it is durable.
    ///
    /// ```
    /// # use cairnlog_engine::Log;
    /// # fn example(log: &Log) -> Result<(), Box<dyn std::error::Error>> {
    /// let lsn = log.append(b"deposit 100")?;
    /// assert_eq!(log.read(lsn)?.bytes(), b"deposit 100");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`AppendError`]. After any error except [`AppendError::Poisoned`], the record is not in
    /// the log. After the log has dropped [buffered records](Log::append_buffered), appends also
    /// fail until [`Log::sync`] has reported that.
    pub fn append(&self, record: &[u8]) -> Result<Lsn, AppendError> {
        self.append_record(record)
    }

    /// Like [`Log::append`], for any type that can be viewed as bytes: `&str`, `String`, `Vec<u8>`,
    /// an array.
    ///
    /// # Errors
    /// As for [`Log::append`].
    pub fn append_record(&self, record: impl AsRef<[u8]>) -> Result<Lsn, AppendError> {
        self.call(|caller| self.shared.append(&[record], &[], caller))
    }

    /// Appends one record that consists of these slices, such as a header and a body. They are
    /// copied only once, into the log's own buffer.
    ///
    /// ```
    /// # use cairnlog_engine::{EngineError, Log};
    /// # fn example(log: &Log, key: &[u8], value: &[u8]) -> Result<(), EngineError> {
    /// log.append_vectored(&[&key.len().to_le_bytes(), key, value])?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`Log::append`].
    pub fn append_vectored(&self, slices: &[&[u8]]) -> Result<Lsn, AppendError> {
        self.call(|caller| self.shared.append(&[Vectored(slices)], &[], caller))
    }

    /// Appends several records atomically: they are durable when this returns, and a crash never
    /// leaves only some of them. Together they must fit into one batch; see
    /// [`AppendError::BatchTooLarge`].
    ///
    /// ```
    /// # use cairnlog_engine::Log;
    /// # fn example(log: &Log) -> Result<(), Box<dyn std::error::Error>> {
    /// log.append_batch(&["withdraw 30 from A", "deposit 30 to B"])?;
    /// // Arrays of different lengths must be passed as slices.
    /// log.append_batch::<&[u8]>(&[b"one", b"three"])?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`Log::append`].
    pub fn append_batch<R: AsRef<[u8]>>(&self, records: &[R]) -> Result<LsnRange, AppendError> {
        let first = self.call(|caller| self.shared.append(records, &[], caller))?;
        Ok(first..first.plus(records.len() as u64))
    }

    /// Appends a record and returns a ticket that reports when it is durable. Does not wait for the
    /// write. Blocks while `inflight_bytes_max` bytes are in flight, while the next segment is
    /// being prepared, and during a truncation.
    ///
    /// ```
    /// # use cairnlog_engine::Log;
    /// # fn example(log: &Log) -> Result<(), Box<dyn std::error::Error>> {
    /// let tickets: Vec<_> = (0..100).map(|n| log.submit_batch(&[format!("line {n}")])).collect();
    /// for ticket in tickets {
    ///     ticket?.wait()?; // they share writes to the disk
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`Log::append`]. The ticket reports write errors.
    pub fn submit(&self, record: &[u8]) -> Result<Ticket, AppendError> {
        self.submit_batch(&[record])
    }

    /// Like [`Log::append_vectored`], but returns a ticket.
    ///
    /// # Errors
    /// As for [`Log::submit`].
    pub fn submit_vectored(&self, slices: &[&[u8]]) -> Result<Ticket, AppendError> {
        let submitted = self.call(|caller| self.shared.submit(&[Vectored(slices)], &[], caller))?;
        Ok(Ticket::new(&self.shared, submitted, 1))
    }

    /// Like [`Log::append_batch`], but returns a ticket.
    ///
    /// # Errors
    /// As for [`Log::submit`].
    pub fn submit_batch<R: AsRef<[u8]>>(&self, records: &[R]) -> Result<Ticket, AppendError> {
        let submitted = self.call(|caller| self.shared.submit(records, &[], caller))?;
        Ok(Ticket::new(&self.shared, submitted, records.len()))
    }

    /// Like [`Log::submit_batch`], and stores the producer of the records: the first record has the
    /// sequence number `first_sequence` of the producer `producer_id`, and the others follow
    /// consecutively. After a crash, [`Log::next_sequence`] returns the number to continue with.
    /// The log does not check the sequence numbers: the producer must not repeat or skip records.
    /// With several batches in flight, use [`Log::in_order`].
    ///
    /// # Errors
    /// As for [`Log::submit`].
    pub fn submit_batch_as<R: AsRef<[u8]>>(
        &self,
        producer_id: u128,
        first_sequence: u64,
        records: &[R],
    ) -> Result<Ticket, AppendError> {
        let run = producer_run_for(producer_id, first_sequence, records.len())?;
        let submitted = self.call(|caller| self.shared.submit(records, &[run], caller))?;
        Ok(Ticket::new(&self.shared, submitted, records.len()))
    }

    /// Waits for free capacity after a non-blocking call such as
    /// [`OrderedAppender::try_submit_batch`] has returned `None`. The retry can still return
    /// `None`, because other threads may use the capacity first.
    ///
    /// # Errors
    /// As for [`Log::submit`]. If the next segment cannot be prepared, for example on a full disk,
    /// this returns the reason.
    pub fn wait_for_room(&self) -> Result<(), AppendError> {
        self.shared.wait_for_room()
    }

    /// Records below this LSN survive a power cut.
    #[must_use]
    pub fn durable_lsn(&self) -> Lsn {
        self.shared.reads.progress().durable_lsn()
    }

    /// The next LSN to be assigned.
    #[must_use]
    pub fn end_lsn(&self) -> Lsn {
        self.shared.state.lock().writer.end_lsn()
    }

    /// The durable epochs of the log, oldest first, starting with the epoch of the first record.
    /// Two replicas of one log have the same epochs up to the point where they diverge. At most the
    /// newest 65,536 are known. Without replication, each open starts an epoch with its first
    /// append.
    #[must_use]
    pub fn epochs(&self) -> Vec<EpochEntry> {
        self.shared.epochs.lock().list()
    }

    /// Drops records before `lsn`, and returns the new first LSN. Only whole segments are dropped,
    /// so some of the records may stay. Records also stay if a checkpoint, a follower or a
    /// [`Consumer`](crate::Consumer) needs them. A replica keeps all records that it does not know
    /// to be committed.
    ///
    /// ```
    /// # use cairnlog_engine::{Log, Lsn};
    /// # fn example(log: &Log, backed_up: Lsn) -> Result<(), Box<dyn std::error::Error>> {
    /// let first_lsn = log.trim(backed_up)?;
    /// println!("the log begins with LSN {first_lsn}");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`ChangeError::OutOfRange`] if `lsn` is past `durable_lsn`, `ChangeError::Poisoned` if the
    /// log has failed.
    pub fn trim(&self, lsn: Lsn) -> Result<Lsn, ChangeError> {
        self.shared.retention.trim(&self.shared, lsn, DropReason::Trim)
    }

    /// Changes [`Config::retain_bytes`] and [`Config::retain_seconds`] until the log is closed.
    /// Background maintenance then drops the segments that exceed the limits.
    ///
    /// # Errors
    /// [`ConfigError`] if a limit is 0.
    pub fn set_retention(
        &self,
        retain_bytes: Option<u64>,
        retain_seconds: Option<u64>,
    ) -> Result<(), ConfigError> {
        Config { retain_bytes, retain_seconds, ..Config::clone(&self.shared.config) }.check()?;
        self.shared.retention.set_limits(RetentionLimits { retain_bytes, retain_seconds });
        Ok(())
    }

    /// Returns the record ranges that retention and [`Log::trim`] have dropped since the last call,
    /// oldest first. Several segments that were dropped consecutively for the same reason are
    /// merged into one entry. Only the newest 64 entries are kept. Does not wait for the disk.
    #[must_use]
    pub fn take_dropped(&self) -> Vec<Dropped> {
        self.shared.retention.take_dropped()
    }

    /// Removes every record from `lsn` on, so that the next append gets this LSN. Use this when the
    /// end of the log has diverged from the other replicas. The removed records are first copied to
    /// a file beside the log ([`Truncated::fork`]), which stays until you delete it. Records
    /// appended before the call are made durable first, and appends wait. The application's
    /// checkpoints past `lsn` are removed. Readers past it get
    /// [`ReadError::Truncated`](crate::ReadError::Truncated).
    ///
    /// After a crash, the log is either unchanged or fully truncated. It continues in a new epoch,
    /// so that removed records cannot come back.
    ///
    /// # Errors
    /// See [`ChangeError`]. Nothing was changed, except after [`ChangeError::Poisoned`]: then the
    /// next open finishes a truncation that had begun.
    pub fn truncate(&self, lsn: Lsn) -> Result<Truncated, ChangeError> {
        self.check_may_truncate()?;
        // A truncation inside a batch rewrites the kept records as a shorter batch. A replica must
        // not do that, because the other replicas store the original batch.
        let split =
            if self.shared.config.is_replica { SplitBatch::Refuse } else { SplitBatch::Allow };
        self.shared.truncate_at(lsn, split, LostSectors::Refuse, |_| ())
    }

    /// Writes a checkpoint: a snapshot of the application's state that covers exactly the records
    /// below `lsn`. `save` writes the state, while appends continue. The checkpoint is checksummed
    /// and survives a power cut when this returns; a crash before then leaves the earlier
    /// checkpoints intact. [`Config::checkpoints_kept`] checkpoints are kept, and neither trimming
    /// nor retention drops records that the oldest checkpoint needs.
    ///
    /// To keep a state, use a [`StateLog`](crate::StateLog), which is built on this call. Otherwise
    /// take `lsn` from the state itself. [`Log::durable_lsn`] also covers records that another
    /// thread has appended but not applied yet, and a restore would skip those.
    ///
    /// If `lsn` equals the LSN of the newest checkpoint, the new checkpoint replaces that one
    /// atomically. Readers that have the old one open continue to read it.
    /// [`Log::checkpoint_unless_taken`] keeps the old one instead.
    ///
    /// ```
    /// # use cairnlog_engine::{EngineError, Log, Lsn};
    /// /// The total length of the records below `next_lsn`.
    /// struct Total {
    ///     bytes: u64,
    ///     next_lsn: Lsn,
    /// }
    ///
    /// fn update_and_save(log: &Log, total: &mut Total) -> Result<(), EngineError> {
    ///     // The log has the records of all writers, in order.
    ///     for record in log.iter(total.next_lsn..)? {
    ///         let record = record?;
    ///         total.bytes += record.bytes().len() as u64;
    ///         total.next_lsn = record.lsn.next();
    ///     }
    ///     log.checkpoint(total.next_lsn, |out| out.write_all(&total.bytes.to_le_bytes()))?;
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    /// [`ChangeError::OutOfRange`] past `durable_lsn` (sync first), [`ChangeError::Outdated`]
    /// before the newest checkpoint, [`ChangeError::NotTaken`] if `save` or the disk failed.
    pub fn checkpoint(
        &self,
        lsn: Lsn,
        mut save: impl FnMut(&mut dyn Write) -> io::Result<()>,
    ) -> Result<(), ChangeError> {
        self.check_may_checkpoint()?;
        self.shared.checkpoints.write(lsn, Placement::Replacing, &mut save)
    }

    /// LSNs of the checkpoints, newest first.
    #[must_use]
    pub fn checkpoints(&self) -> Vec<Lsn> {
        self.shared.checkpoints.list_all()
    }

    /// Whether the log has ever contained named streams. The stream metadata is stored in the log's
    /// checkpoints.
    #[must_use]
    pub fn has_streams(&self) -> bool {
        self.shared.superblock.has_streams()
    }

    /// The user cell: up to 1024 bytes of application data that the log stores durably.
    #[must_use]
    pub fn cell(&self) -> Vec<u8> {
        self.shared.maintenance.lock().superblock.current().cell.clone()
    }

    /// Replaces the durable user cell. The new content survives a power cut when this returns; a
    /// crash leaves the old or the new content, never a mix.
    ///
    /// # Errors
    /// [`ChangeError::CellTooLarge`] above 1024 bytes, `ChangeError::Poisoned` if the log has
    /// failed.
    pub fn set_cell(&self, cell: &[u8]) -> Result<(), ChangeError> {
        check_cell(cell)?;
        self.shared
            .maintenance
            .change_superblock(|store| store.change(|superblock| superblock.cell = cell.to_vec()))
    }

    /// The first damaged position of each sealed segment that this node cannot repair itself. Get
    /// these records from another replica (see
    /// [`Replica::repair_segment`](crate::replica::Replica::repair_segment)), restore them, or
    /// close the log and repair the directory.
    #[must_use]
    pub fn damage(&self) -> Vec<Corruption> {
        self.shared.damage.all()
    }

    /// Replaces the system's clock with `now_ms`, which returns milliseconds since 1970. The log
    /// uses it to timestamp records and to measure their age. This is meant for replicas that
    /// compare their clocks. `now_ms` is called for each batch, under a lock of the log, so it must
    /// not use the log. Only the first call of this method has an effect.
    pub fn set_wall_clock(&self, now_ms: impl Fn() -> u64 + Send + Sync + 'static) {
        self.shared.clock.set_wall_clock(Box::new(now_ms));
    }

    /// The timestamp of the newest batch, in milliseconds since 1970; 0 if there is none. No later
    /// batch gets an earlier timestamp.
    #[must_use]
    pub fn newest_time_ms(&self) -> u64 {
        self.shared.state.lock().writer.time_ms()
    }

    /// Checks that the log is open and has not failed. Does not use the disk. A full disk is not a
    /// failure: appends succeed again when there is free space.
    ///
    /// # Errors
    /// [`AppendError::Poisoned`] with the failure, or [`AppendError::Closed`].
    pub fn health(&self) -> Result<(), AppendError> {
        self.shared.health.check_open()
    }

    /// The current state of the log, and counters since it was opened.
    #[must_use]
    pub fn stats(&self) -> Stats {
        // Lock order: `check_health` locks the state, which must not happen while the counters are
        // locked.
        let is_poisoned = self.shared.health.check().is_err();
        Stats {
            is_poisoned,
            first_lsn: self.first_lsn(),
            durable_lsn: self.durable_lsn(),
            end_lsn: self.end_lsn(),
            epoch: self.shared.superblock.epoch(),
            segments: self.shared.reads.segments().len() as u64,
            segment_bytes: self.shared.reads.segments().bytes(),
            segments_unprotected: self.shared.reads.segments().unprotected_count(),
            segments_damaged: self.shared.damage.all().len() as u64,
            backend: self.shared.disk.backend_name(),
            ..*self.shared.counters.lock()
        }
    }

    /// Makes all appended records durable and closes the log, for every clone: their appends then
    /// fail with [`AppendError::Closed`]. Closing another clone returns the same result.
    ///
    /// # Errors
    /// The reason why the last records may not be durable, or why buffered records were dropped.
    pub fn close(self) -> Result<(), AppendError> {
        self.shut_down()
    }

    /// Like [`Log::close`], for a wrapper that cannot give up its handle.
    pub(crate) fn shut_down(&self) -> Result<(), AppendError> {
        self.owner.shut_down()?;
        self.check_none_dropped(self.caller())
    }

    /// The first handle of a log.
    fn new(shared: Arc<LogShared>, owner: Arc<Owner>) -> Log {
        Log { shared, owner, identity: Identity::default(), manager: None }
    }

    pub(crate) fn shared(&self) -> &Arc<LogShared> {
        &self.shared
    }
}

/// Builds the run that attributes `records` consecutive records to a producer. Fails if the
/// producer ID is reserved.
pub(crate) fn producer_run_for(
    producer_id: u128,
    first_sequence: u64,
    records: usize,
) -> Result<ProducerRun, AppendError> {
    if is_reserved(producer_id) {
        return Err(AppendError::ReservedProducer { producer_id });
    }
    Ok(ProducerRun::all(producer_id, first_sequence, records))
}
