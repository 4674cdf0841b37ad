//! A log with the state that its records produce. Recovery restores the newest checkpoint and
//! applies the records after it.
//!
//! [`StateLog`] applies records in LSN order when they are durable, and takes checkpoints in a
//! thread of its own.
//!
//! Invariants
//!  L1. A record is applied once, in LSN order, and only when it is durable.
//!      asserted in `applied`
//!  L2. A checkpoint at LSN n covers exactly the records below n: nothing is applied while it is
//!      saved.
//!                                                          test `a_checkpoint_is_at_an_exact_lsn`
//!  L3. No state lacks the first records of its log. They are kept until a checkpoint covers them.
//!      If both are gone, the log does not open.
//!      tests `retention_keeps_records_without_a_checkpoint`,
//!                                               `a_state_does_not_open_without_its_first_records`
//!  L4. After a record that was not fully applied, nothing more is applied or saved.
//!                                               test `a_panic_in_apply_stops_the_state`
//!
//! Threads: any number of appenders and readers, and one that takes checkpoints. While a state is
//! saved, appends wait to be applied; reads continue.
//!                                                  test
//!                                                  `only_appends_wait_for_a_state_to_be_saved`
//! Crash: as for the log and its checkpoints.

mod applied;

use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use applied::Shared;

use crate::disk::Disk;
use crate::sync::plain::Mutex;
use crate::sync::thread::{self, JoinHandle};
use crate::{
    AppendError, ChangeError, Config, IoFailure, Log, Lsn, LsnRange, OpenError, ReadError,
    RecordRef, RecoveryReport,
};

pub use applied::StateTicket;

/// The state that the records of a log produce, in memory.
pub trait StateMachine: Send + Sync {
    /// Applies a record. It is durable. Records come in LSN order, each once.
    ///
    /// # Errors
    /// The record is not valid for this state machine. The [`StateLog`] then applies nothing more,
    /// and every append or checkpoint fails with this error: a state without the record would be
    /// silently wrong. The same happens after a panic.
    fn apply(&mut self, record: &RecordRef<'_>) -> io::Result<()>;

    /// Writes the whole state. Nothing is applied meanwhile, so appends wait; reads continue. The
    /// sync of the disk comes later and delays nothing.
    ///
    /// # Errors
    /// Errors of `out`. The checkpoint is then not taken, as after a panic.
    fn save(&self, out: &mut dyn Write) -> io::Result<()>;

    /// Replaces the whole state by a saved one. The checksums of its bytes were verified. Read
    /// `input` to its end.
    ///
    /// # Errors
    /// The bytes are not a state of this kind.
    fn restore(&mut self, input: &mut dyn Read) -> io::Result<()>;
}

/// When to take checkpoints. New settings are added to [`StateLogOptions`](crate::StateLogOptions)
/// only.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckpointPolicy {
    /// Take one when this many bytes of batches were appended since the last one, also by earlier
    /// processes. `None`: never for this reason. Default: 256 MiB.
    pub every_bytes: Option<u64>,
    /// Take one when the last one is this many seconds old and records were appended since.
    /// Default: `None`.
    pub every_seconds: Option<u64>,
    /// Drop the segments before the oldest checkpoint kept. Set this to false if other processes
    /// read the log without a [`Consumer`](crate::Consumer): they may not have read the dropped
    /// records yet. Default: true.
    pub trims: bool,
}

impl Default for CheckpointPolicy {
    fn default() -> CheckpointPolicy {
        CheckpointPolicy { every_bytes: Some(256 << 20), every_seconds: None, trims: true }
    }
}

/// Opens a [`StateLog`]. Each method changes one setting.
///
/// ```no_run
/// # use cairnlog_engine::{RecordRef, StateLogOptions, StateMachine};
/// # struct Counter(u64);
/// # impl StateMachine for Counter {
/// #     fn apply(&mut self, _: &RecordRef<'_>) -> std::io::Result<()> { self.0 += 1; Ok(()) }
/// #     fn save(&self, out: &mut dyn std::io::Write) -> std::io::Result<()> { out.write_all(&self.0.to_le_bytes()) }
/// #     fn restore(&mut self, input: &mut dyn std::io::Read) -> std::io::Result<()> {
/// #         let mut bytes = [0; 8];
/// #         input.read_exact(&mut bytes)?;
/// #         self.0 = u64::from_le_bytes(bytes);
/// #         Ok(())
/// #     }
/// # }
/// let (log, report) =
///     StateLogOptions::new().checkpoint_every_bytes(16 << 20).open("counter", Counter(0))?;
/// # Ok::<(), cairnlog_engine::StateError>(())
/// ```
#[derive(Clone, Debug, Default)]
#[must_use = "nothing is opened before `open` is called"]
pub struct StateLogOptions {
    config: Config,
    policy: CheckpointPolicy,
}

impl StateLogOptions {
    /// The defaults that each method names.
    pub fn new() -> StateLogOptions {
        StateLogOptions::default()
    }

    /// Limits of the log. [`Config::trim_needs_checkpoint`] is always on. Default:
    /// [`Config::default`].
    pub fn config(mut self, config: Config) -> StateLogOptions {
        self.config = config;
        self
    }

    /// Takes a checkpoint when this many bytes of batches were appended since the last one, by this
    /// process or earlier ones. `None`: never for this reason. Default: 256 MiB.
    pub fn checkpoint_every_bytes(mut self, bytes: impl Into<Option<u64>>) -> StateLogOptions {
        self.policy.every_bytes = bytes.into();
        self
    }

    /// Takes a checkpoint when the last one is this many seconds old and records were appended
    /// since. `None`: never for this reason. Default: `None`.
    pub fn checkpoint_every_seconds(mut self, seconds: impl Into<Option<u64>>) -> StateLogOptions {
        self.policy.every_seconds = seconds.into();
        self
    }

    /// Drops the segments in front of the oldest checkpoint kept. Default: true. Set it to false if
    /// other processes read the log without a [`Consumer`](crate::Consumer): they would miss the
    /// records dropped.
    pub fn trim(mut self, trim: bool) -> StateLogOptions {
        self.policy.trims = trim;
        self
    }

    /// Opens the log in a directory and brings `state`, which must be empty, up to its end.
    ///
    /// # Errors
    /// See [`StateError`].
    pub fn open<S: StateMachine + 'static>(
        self,
        directory: impl AsRef<Path>,
        state: S,
    ) -> Result<(StateLog<S>, StateReport), StateError> {
        StateLog::open(directory, self.config, self.policy, state)
    }

    /// Opens the log on any disk, with the same threads as [`StateLogOptions::open`].
    ///
    /// # Errors
    /// See [`StateError`].
    pub fn open_with_threads_on<S: StateMachine + 'static>(
        self,
        disk: Arc<dyn Disk>,
        state: S,
    ) -> Result<(StateLog<S>, StateReport), StateError> {
        StateLog::open_with_threads_on(disk, self.config, self.policy, state)
    }

    /// Opens the log on any disk, without threads: the append that makes a checkpoint due also
    /// takes it.
    ///
    /// # Errors
    /// See [`StateError`].
    pub fn open_on<S: StateMachine + 'static>(
        self,
        disk: Arc<dyn Disk>,
        state: S,
    ) -> Result<(StateLog<S>, StateReport), StateError> {
        StateLog::open_on(disk, self.config, self.policy, state)
    }
}

impl From<CheckpointPolicy> for StateLogOptions {
    fn from(policy: CheckpointPolicy) -> StateLogOptions {
        StateLogOptions { config: Config::default(), policy }
    }
}

/// Why an operation of a [`StateLog`] failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StateError {
    /// The log does not open.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The append failed; see [`AppendError`] for whether the record may be in the log.
    #[error(transparent)]
    Append(#[from] AppendError),
    /// Records or checkpoints could not be read. If a repair gave up records after the newest
    /// checkpoint, a state without them may be wrong. If you accept that: open the directory as a
    /// [`Log`], build the state from the remaining records, and save it after the gap with
    /// [`Log::checkpoint`].
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The checkpoint was not taken. Earlier checkpoints are still there.
    #[error(transparent)]
    Change(#[from] ChangeError),
    /// The state machine returned an error or panicked. The record is durable, but nothing after it
    /// is applied, and no checkpoint is taken. Fix the state machine and open the log again.
    #[error("the record at LSN {lsn} was not applied: {reason}")]
    Apply {
        /// The record.
        lsn: Lsn,
        /// The error of the state machine.
        reason: String,
    },
    /// There is no checkpoint, and the log no longer has its first record: a state without the
    /// earlier records would be wrong. Restore the directory from a copy. If a state that begins at
    /// `first_lsn` is good enough, save an empty one there with [`Log::checkpoint`].
    #[error("there is no checkpoint, and the log begins at LSN {first_lsn}: restore the directory")]
    NoCheckpoint {
        /// The oldest record kept.
        first_lsn: Lsn,
    },
    /// The state machine could not restore the checkpoint.
    #[error("the checkpoint at LSN {lsn} was not restored: {reason}")]
    Restore {
        /// The checkpoint.
        lsn: Lsn,
        /// The error of the state machine.
        reason: String,
    },
}

/// How an open restored the state.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StateReport {
    /// What happened to the log.
    pub recovery: RecoveryReport,
    /// The restored checkpoint, if there was one.
    pub checkpoint_lsn: Option<Lsn>,
    /// Damaged checkpoints that were skipped.
    pub passed_over: Vec<String>,
    /// Number of records applied after the checkpoint; without one, all records.
    pub records_replayed: u64,
}

/// A log with the state that its records produce, such as a map or an index.
///
/// Appending a record makes it durable and applies it to the [`StateMachine`]. Opening restores the
/// newest checkpoint and applies the records after it. Clones are cheap and are the same log.
///
/// **Each checkpoint drops the records that it covers**, also those that readers in other processes
/// have not read. A reader that holds its position by a name keeps them: see [`Log::consumer`].
///
/// ```
/// use std::io::{self, Read, Write};
///
/// use cairnlog_engine::{RecordRef, StateLogOptions, StateMachine};
///
/// /// The sum of all deposits.
/// #[derive(Default)]
/// struct Balance(u64);
///
/// impl StateMachine for Balance {
///     fn apply(&mut self, record: &RecordRef<'_>) -> io::Result<()> {
///         self.0 += u64::from_le_bytes(record.bytes().try_into().map_err(io::Error::other)?);
///         Ok(())
///     }
///     fn save(&self, out: &mut dyn Write) -> io::Result<()> {
///         out.write_all(&self.0.to_le_bytes())
///     }
///     fn restore(&mut self, input: &mut dyn Read) -> io::Result<()> {
///         let mut bytes = [0; 8];
///         input.read_exact(&mut bytes)?;
///         self.0 = u64::from_le_bytes(bytes);
///         Ok(())
///     }
/// }
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let directory = std::env::temp_dir().join(format!("cairnlog-state-{}", std::process::id()));
/// let (account, _report) = StateLogOptions::new().open(&directory, Balance::default())?;
/// account.append_record(100_u64.to_le_bytes())?; // durable and applied
/// assert_eq!(account.read(|balance| balance.0), 100);
/// account.close()?;
/// # std::fs::remove_dir_all(&directory)?;
/// # Ok(())
/// # }
/// ```
///
/// A complete program is `engine/examples/kv.rs`, a key-value store.
pub struct StateLog<S> {
    shared: Arc<Shared<S>>,
    checkpointer: Arc<Checkpointer<S>>,
}

/// Owns the checkpoint thread, if there is one, and stops it when the last clone of the log is
/// dropped.
struct Checkpointer<S> {
    shared: Arc<Shared<S>>,
    thread: Mutex<Option<JoinHandle<()>>>,
    /// The thread was left alone, because the state machine took too long.
    is_left: AtomicBool,
}

impl<S: StateMachine + 'static> StateLog<S> {
    /// Opens the log in a directory and brings `state`, which must be empty, up to its end. Nothing
    /// is trimmed before there are two checkpoints: [`Config::trim_needs_checkpoint`] is always on.
    ///
    /// # Errors
    /// See [`StateError`].
    pub fn open(
        directory: impl AsRef<Path>,
        config: Config,
        policy: CheckpointPolicy,
        state: S,
    ) -> Result<(StateLog<S>, StateReport), StateError> {
        StateLog::start(Log::open(directory, of_state(config))?, policy, state)
    }

    /// Opens the log on any disk, with the same threads as [`StateLog::open`].
    ///
    /// # Errors
    /// See [`StateError`].
    pub fn open_with_threads_on(
        disk: Arc<dyn Disk>,
        config: Config,
        policy: CheckpointPolicy,
        state: S,
    ) -> Result<(StateLog<S>, StateReport), StateError> {
        StateLog::start(Log::open_with_threads_on(disk, of_state(config))?, policy, state)
    }

    fn start(
        (log, recovery): (Log, RecoveryReport),
        policy: CheckpointPolicy,
        state: S,
    ) -> Result<(StateLog<S>, StateReport), StateError> {
        let (shared, report) = Shared::restored(log, recovery, policy, state)?;
        let shared = Arc::new(shared);
        let mut thread = None;
        if shared.log.shared().has_threads {
            let background = Arc::clone(&shared);
            let spawned = thread::Builder::new()
                .name("cairnlog-checkpoint".to_owned())
                .spawn(move || background.run());
            let failed = |error| OpenError::from(IoFailure::new("start", "a thread", error));
            thread = Some(spawned.map_err(failed)?);
        }
        let thread = Mutex::new(thread);
        let is_left = AtomicBool::new(false);
        let checkpointer = Checkpointer { shared: Arc::clone(&shared), thread, is_left };
        Ok((StateLog { shared, checkpointer: Arc::new(checkpointer) }, report))
    }

    /// Opens the log on any disk, without threads: the append that makes a checkpoint due also
    /// takes it.
    ///
    /// # Errors
    /// See [`StateError`].
    pub fn open_on(
        disk: Arc<dyn Disk>,
        config: Config,
        policy: CheckpointPolicy,
        state: S,
    ) -> Result<(StateLog<S>, StateReport), StateError> {
        StateLog::start(Log::open_on(disk, of_state(config))?, policy, state)
    }

    /// Appends a record. It is durable and applied when this returns.
    ///
    /// # Errors
    /// [`StateError::Append`]; [`StateError::Apply`] or [`StateError::Read`] if the record is
    /// durable but was not applied.
    pub fn append(&self, record: &[u8]) -> Result<Lsn, StateError> {
        self.append_record(record)
    }

    /// Like [`StateLog::append`], for anything with bytes: `&str`, `String`, `Vec<u8>`, an array.
    ///
    /// # Errors
    /// As for [`StateLog::append`].
    pub fn append_record(&self, record: impl AsRef<[u8]>) -> Result<Lsn, StateError> {
        Ok(self.append_batch(&[record])?.start)
    }

    /// Appends records, all or none. They are durable and applied when this returns.
    ///
    /// # Errors
    /// As for [`StateLog::append`].
    pub fn append_batch<R: AsRef<[u8]>>(&self, records: &[R]) -> Result<LsnRange, StateError> {
        let lsns = self.shared.log.append_batch(records)?;
        self.shared.catch_up(lsns.end)?;
        self.shared.checkpoint_if_due();
        Ok(lsns)
    }

    /// Appends a record and returns a ticket, without waiting for the disk; see [`Log::submit`].
    /// The ticket reports when the record is durable and applied. A record whose ticket is dropped
    /// is applied with a later one.
    ///
    /// # Errors
    /// As for [`Log::submit`].
    pub fn submit(&self, record: impl AsRef<[u8]>) -> Result<StateTicket<S>, StateError> {
        self.submit_batch(&[record])
    }

    /// Like [`StateLog::append_batch`], but returns a ticket.
    ///
    /// # Errors
    /// As for [`StateLog::submit`].
    pub fn submit_batch<R: AsRef<[u8]>>(
        &self,
        records: &[R],
    ) -> Result<StateTicket<S>, StateError> {
        let ticket = self.shared.log.submit_batch(records)?;
        Ok(StateTicket::new(Arc::clone(&self.shared), ticket))
    }

    /// Like [`StateLog::append`], for async code.
    ///
    /// # Errors
    /// As for [`StateLog::append`].
    pub async fn append_async(&self, record: impl AsRef<[u8]>) -> Result<Lsn, StateError> {
        let ticket = self.shared.log.submit_in_order_of_polls(&[record]).await?;
        let lsn = StateTicket::new(Arc::clone(&self.shared), ticket).await?;
        self.shared.log.shared().yield_sometimes().await;
        Ok(lsn)
    }

    /// Reads the state, with every record applied whose append has returned. After a
    /// [`StateError::Apply`] it may hold a part of that record.
    ///
    /// `look` must not append, take a checkpoint or read here: it would wait for itself. Inside it,
    /// [`StateLog::applied_lsn`] is the LSN of the state.
    pub fn read<T>(&self, look: impl FnOnce(&S) -> T) -> T {
        look(&self.shared.applied.read().state)
    }

    /// Records below this LSN are applied.
    #[must_use]
    pub fn applied_lsn(&self) -> Lsn {
        self.shared.applied_lsn()
    }

    /// Takes a checkpoint now and returns its LSN. Writes nothing if no record was applied since
    /// the last one.
    ///
    /// # Errors
    /// [`StateError::Change`]; [`StateError::Apply`] if a record was not applied.
    pub fn checkpoint(&self) -> Result<Lsn, StateError> {
        self.shared.checkpoint()
    }

    /// Why the last background checkpoint failed; `None` if it succeeded, or if there was none yet.
    /// It is retried after one second, then less often, down to every ten minutes. Raise an alarm
    /// for it: the log grows, and the next open takes longer.
    #[must_use]
    pub fn checkpoint_failure(&self) -> Option<String> {
        self.shared.failure.lock().clone()
    }

    /// The log, for reading. Records appended to it directly are applied with the next append made
    /// here. Do not truncate it below [`StateLog::applied_lsn`], because the state cannot undo
    /// records. To truncate it, close this, open a [`Log`] with [`Config::trim_needs_checkpoint`],
    /// truncate that, and open this again.
    #[must_use]
    pub fn log(&self) -> &Log {
        &self.shared.log
    }

    /// Takes the checkpoint that is due, if any, and closes the log, for every clone. If saving
    /// takes longer than a quarter of [`Config::stall_deadline_ms`], the checkpoint is dropped. The
    /// directory stays locked until [`StateMachine::save`] returns.
    ///
    /// # Errors
    /// As for [`Log::close`].
    pub fn close(self) -> Result<(), StateError> {
        self.checkpointer.stop();
        let log = self.shared.log.clone();
        if self.checkpointer.is_left.load(Ordering::SeqCst) {
            // The thread still uses the directory, and ends the log when it drops it.
            log.shared().sync_at_close()?;
            log.shared().lock_state().closed = true;
            return Ok(());
        }
        Ok(log.close()?)
    }
}

/// Nothing is trimmed before there are two checkpoints.
fn of_state(config: Config) -> Config {
    Config { trim_needs_checkpoint: true, ..config }
}

impl<S> Clone for StateLog<S> {
    fn clone(&self) -> StateLog<S> {
        let checkpointer = Arc::clone(&self.checkpointer);
        StateLog { shared: Arc::clone(&self.shared), checkpointer }
    }
}

impl<S> Checkpointer<S> {
    /// Waits until the thread has taken the checkpoint that is due.
    fn stop(&self) {
        let shared = &self.shared;
        let log = self.shared.log.shared();
        if !log.process.is_current() {
            // A forked child does not have the thread.
            return std::mem::forget(self.thread.try_lock().and_then(|mut thread| thread.take()));
        }
        // Held to the end, so that another clone that is closed waits too.
        let mut thread = self.thread.lock();
        let Some(thread) = thread.take() else { return };
        let asked_ms = log.disk.running_ms();
        shared.closes_ms.store(log.disk.elapsed_ms(), Ordering::SeqCst);
        shared.signal.raise();
        if thread.thread().id() == thread::current().id() {
            // A waker that this thread called had the last clone.
            return;
        }
        let is_left = || {
            let is_left = shared.is_given_up() && shared.is_at_work.load(Ordering::SeqCst);
            self.is_left.store(is_left, Ordering::SeqCst);
            is_left
        };
        // If the disk does not answer, the log is poisoned and reports that itself.
        let _ = log.join_in_time(thread, asked_ms, is_left);
    }
}

impl<S> Drop for Checkpointer<S> {
    fn drop(&mut self) {
        self.stop();
    }
}

impl<S> std::fmt::Debug for StateLog<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StateLog").field("log", &self.shared.log).finish_non_exhaustive()
    }
}
