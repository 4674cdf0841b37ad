//! A log combined with an in-memory state machine that is built from its records. Recovery restores
//! the newest checkpoint and applies the records after it.
//!
//! [`StateLog`] applies records in LSN order when they are durable, and takes checkpoints in a
//! thread of its own. The module `applied` owns the state, `checkpoints` decides when it is saved,
//! and `checkpointer` owns the thread.
//!
//! Invariants
//!  STATE-1. A record is applied once, in LSN order, and only when it is durable.
//!     Asserted in `applied`.
//!  STATE-2. A checkpoint at LSN n covers exactly the records below n, because nothing is applied
//!     while it is saved. Test: `a_checkpoint_is_at_an_exact_lsn`.
//!  STATE-3. The state always reflects the log from its first record on. Records are kept until a
//!     checkpoint covers them. If both the records and the checkpoint are gone, the open fails.
//!     Tests: `retention_keeps_records_without_a_checkpoint`,
//!     `a_state_does_not_open_without_its_first_records`.
//!  STATE-4. After a record that was not fully applied, nothing more is applied or saved, and new
//!     appends are refused before the write. Tests: `a_panic_in_apply_stops_the_state`,
//!     `appends_to_a_stopped_state_store_nothing`.
//!  STATE-5. Freeing a full disk needs no append, and leaves two files from which the state can be
//!     restored. Tests: `appends_continue_on_a_small_disk`,
//!     `the_only_checkpoint_of_a_freed_disk_may_be_damaged`.
//!
//! Threads: any number of appenders and readers, and one thread that takes checkpoints. While a
//! state is saved, appends wait to be applied, and reads continue.
//! Test: `only_appends_wait_for_a_state_to_be_saved`.
//! Crash: the state lives only in memory, so it has the guarantees of the log and its checkpoints.

mod applied;
mod checkpointer;
mod checkpoints;
mod error;
mod options;
mod ticket;

use std::io::{self, Read, Write};
use std::sync::Arc;

use applied::Shared;
use checkpointer::Checkpointer;
use checkpoints::lacks_only_space;
use options::CheckpointPolicy;

use crate::log::Manager;
use crate::{AppendError, Log, Lsn, LsnRange, RecordRef, RecoveryReport};

pub use error::StateError;
pub use options::StateLogOptions;
pub use ticket::StateTicket;

/// The state that the records of a log produce, in memory.
pub trait StateMachine: Send + Sync {
    /// Checks the form of a record before it is appended. Refuse here what [`apply`](Self::apply)
    /// cannot decode, because a stored record stays. The default accepts every record.
    ///
    /// # Errors
    /// The append then fails with [`StateError::Invalid`], and stores nothing.
    fn check_record(record: &[u8]) -> io::Result<()>
    where
        Self: Sized,
    {
        let _ = record;
        Ok(())
    }

    /// Applies a durable record. Records come in LSN order, each once.
    ///
    /// Check conditions on the state here, such as a sufficient balance, and return `Ok` without a
    /// change if they do not hold. A check before the append misses the records of other writers.
    ///
    /// # Errors
    /// The state machine does not understand the record. The [`StateLog`] then applies nothing
    /// more, and every append, checkpoint and open fails with this error: a state without the
    /// record would be silently wrong. The same happens after a panic.
    fn apply(&mut self, record: &RecordRef<'_>) -> io::Result<()>;

    /// Writes the whole state. Nothing is applied meanwhile, so appends wait; reads continue. The
    /// checkpoint is synced afterwards, without delaying appends.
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
/// newest checkpoint and applies the records after it. Clones are cheap and share the same log.
///
/// **Each checkpoint drops the records that it covers**, also those that readers in other processes
/// have not read. To keep records for a reader, register it as a named consumer: see
/// [`Log::consumer`].
///
/// On a full disk, the log takes a checkpoint and drops all segments but the newest one. The disk
/// must have space for two segments and three checkpoints. If the new checkpoint exceeds the free
/// space and the [reserve](crate::Config::fork_reserve_bytes), appends fail until you free space.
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
/// fn amount(record: &[u8]) -> io::Result<u64> {
///     Ok(u64::from_le_bytes(record.try_into().map_err(io::Error::other)?))
/// }
///
/// impl StateMachine for Balance {
///     fn check_record(record: &[u8]) -> io::Result<()> {
///         amount(record).map(drop)
///     }
///     fn apply(&mut self, record: &RecordRef<'_>) -> io::Result<()> {
///         self.0 = self.0.saturating_add(amount(record.bytes())?);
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
/// account.append(&100_u64.to_le_bytes())?; // durable and applied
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
    /// This clone's handle of the log. It refuses checkpoints, because the next open would take
    /// their content for a saved state.
    log: Log,
}

impl<S: StateMachine + 'static> StateLog<S> {
    fn start(shared: Shared<S>) -> StateLog<S> {
        let shared = Arc::new(shared);
        let checkpointer = Arc::new(Checkpointer::start(&shared));
        let log = shared.log.managed_by(Manager::StateLog);
        StateLog { shared, checkpointer, log }
    }

    /// Appends a record. It is durable and applied when this returns. If the disk is full, the call
    /// first tries to free it.
    ///
    /// # Errors
    /// [`StateError::Invalid`] or [`StateError::Append`]. [`StateError::Apply`] if the state
    /// machine has failed. [`StateError::Read`] if the record is durable, but not applied yet, or
    /// if a truncation has removed it before it was applied.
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

    /// Appends records atomically. They are durable and applied when this returns.
    ///
    /// # Errors
    /// As for [`StateLog::append`].
    pub fn append_batch<R: AsRef<[u8]>>(&self, records: &[R]) -> Result<LsnRange, StateError> {
        self.check_records(records)?;
        let lsns = self.retry_with_space(|| self.log.append_batch(records))?;
        self.shared.catch_up(lsns.end)?;
        self.shared.checkpoint_if_due();
        Ok(lsns)
    }

    /// Appends a record and returns a ticket, without waiting for the disk; see [`Log::submit`].
    /// The ticket reports when the record is durable and applied. If the ticket is dropped, the
    /// record is applied when a later record is.
    ///
    /// # Errors
    /// As for [`Log::submit`]; [`StateError::Invalid`]; [`StateError::Apply`] if an earlier record
    /// was not applied. Nothing was stored.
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
        self.check_records(records)?;
        let ticket = self.retry_with_space(|| self.log.submit_batch(records))?;
        Ok(StateTicket::new(Arc::clone(&self.shared), ticket))
    }

    /// Like [`StateLog::append`], for async code.
    ///
    /// # Errors
    /// As for [`StateLog::append`].
    pub async fn append_async(&self, record: impl AsRef<[u8]>) -> Result<Lsn, StateError> {
        let records = [record];
        self.check_records(&records)?;
        let log = self.log.shared();
        // The same loop as in `retry_with_space`.
        let mut first_lsn = Lsn::NONE;
        let lsn = loop {
            let refusal = match self.append_once_async(&records).await {
                Err(StateError::Append(error)) if lacks_only_space(&error) => error,
                result => break result?,
            };
            let shared = Arc::clone(&self.shared);
            let new_first_lsn = log.offload(move || shared.make_space()).finish().await;
            if new_first_lsn <= first_lsn {
                return Err(refusal.into());
            }
            first_lsn = new_first_lsn;
        };
        log.yield_periodically().await;
        Ok(lsn)
    }

    async fn append_once_async<R: AsRef<[u8]>>(&self, records: &[R]) -> Result<Lsn, StateError> {
        let ticket = self.log.submit_in_order_of_polls(records).await?;
        StateTicket::new(Arc::clone(&self.shared), ticket).await
    }

    /// Refuses records that would be stored but not applied.
    fn check_records<R: AsRef<[u8]>>(&self, records: &[R]) -> Result<(), StateError> {
        self.shared.check_can_apply()?;
        for record in records {
            S::check_record(record.as_ref())
                .map_err(|error| StateError::Invalid { reason: error.to_string() })?;
        }
        Ok(())
    }

    /// Calls `append`. If the disk is full, frees it and calls `append` again. Other writers may
    /// take the space first, so this continues for as long as segments are dropped.
    fn retry_with_space<T>(
        &self,
        append: impl Fn() -> Result<T, AppendError>,
    ) -> Result<T, AppendError> {
        let mut first_lsn = Lsn::NONE;
        loop {
            let refusal = match append() {
                Err(error) if lacks_only_space(&error) => error,
                result => return result,
            };
            let new_first_lsn = self.shared.make_space();
            if new_first_lsn <= first_lsn {
                return Err(refusal);
            }
            first_lsn = new_first_lsn;
        }
    }

    /// Checks that the log is open, and that neither it nor the state machine has failed. Does not
    /// use the disk.
    ///
    /// # Errors
    /// As for [`Log::health`], or [`StateError::Apply`].
    pub fn health(&self) -> Result<(), StateError> {
        self.log.health()?;
        self.shared.check_can_apply()
    }

    /// Runs `query` on the state, which reflects every append that has returned. After a
    /// [`StateError::Apply`], the failed record may have been applied in part.
    ///
    /// `query` must not append to this log, take a checkpoint or call `read`, because that would
    /// deadlock. Inside `query`, [`StateLog::applied_lsn`] matches the state that the query sees.
    pub fn read<T>(&self, query: impl FnOnce(&S) -> T) -> T {
        self.shared.read_state(query)
    }

    /// Records below this LSN are applied.
    #[must_use]
    pub fn applied_lsn(&self) -> Lsn {
        self.shared.applied_lsn()
    }

    /// Takes a checkpoint now and returns its LSN. Writes nothing if no record was applied since
    /// the last one. On a full disk, a log that trims then drops all segments that it can.
    ///
    /// # Errors
    /// [`StateError::Change`]; [`StateError::Apply`] if a record was not applied.
    pub fn checkpoint(&self) -> Result<Lsn, StateError> {
        self.shared.checkpoint()
    }

    /// Why the last background checkpoint failed; `None` if it succeeded, or if there was none yet.
    /// A failed checkpoint is retried with a backoff from one second to ten minutes. Alert on
    /// failures, because the log then grows, and the next open takes longer.
    #[must_use]
    pub fn checkpoint_failure(&self) -> Option<String> {
        self.shared.checkpoints.failure()
    }

    /// The log, for reading. Records that are appended to it directly are not checked, and are
    /// applied with the next append to the `StateLog`. It refuses checkpoints: use
    /// [`StateLog::checkpoint`]. A truncation below [`StateLog::applied_lsn`] stops the state,
    /// which cannot undo records: open the `StateLog` again afterwards.
    #[must_use]
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Takes the checkpoint that is due, if any, and closes the log, for every clone. If saving
    /// takes longer than a quarter of [`stall_deadline_ms`](crate::Config::stall_deadline_ms), the
    /// checkpoint is abandoned. The directory stays locked until [`StateMachine::save`] returns.
    ///
    /// # Errors
    /// As for [`Log::close`].
    pub fn close(self) -> Result<(), StateError> {
        self.checkpointer.stop();
        let log = &self.log;
        if self.checkpointer.is_detached() {
            // The checkpoint thread still uses the directory. The log is released when that thread
            // exits.
            log.shared().sync_at_close()?;
            log.shared().state.lock().closed = true;
            return Ok(());
        }
        Ok(log.shut_down()?)
    }

    /// Like [`StateLog::close`], for async code. If the future is dropped after its first poll, the
    /// log is still closed, and its directory stays locked until then.
    ///
    /// # Errors
    /// As for [`Log::close`].
    pub async fn close_async(self) -> Result<(), StateError>
    where
        S: Send + Sync + 'static,
    {
        let shared = Arc::clone(self.log.shared());
        shared.close_in_task(move || self.close()).await
    }
}

impl<S> Clone for StateLog<S> {
    fn clone(&self) -> StateLog<S> {
        let checkpointer = Arc::clone(&self.checkpointer);
        StateLog { shared: Arc::clone(&self.shared), checkpointer, log: self.log.clone() }
    }
}

impl<S> std::fmt::Debug for StateLog<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StateLog").field("log", &self.log).finish_non_exhaustive()
    }
}
