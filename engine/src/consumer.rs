//! Consumers: named readers whose positions are stored in the log's directory.
//!
//! `position` validates and commits positions. `directory::consumer_files` reads and writes the
//! file that stores a position.
//!
//! Invariants, with tests in tests/consumers.rs
//!  CONSUMER-1. A trim keeps every record that a consumer has not committed. Retention by bytes and
//!     age does not wait for consumers. Test: `a_trim_waits_for_consumers`.
//!  CONSUMER-2. A consumer gets every record at least once, or learns which ones were dropped.
//!     After a truncation it starts again at the cut.
//!     Tests: `a_late_consumer_learns_what_is_missing`, `a_truncation_moves_consumers_back`.
//!  CONSUMER-3. A commit never covers records that did not exist when the consumer could have read
//!     them. Tests: `a_commit_past_the_end_is_refused`, `a_commit_of_removed_records_is_refused`.
//!
//! Crash: a commit that has returned survives a power cut. A consumer that was being created
//! exists at the oldest record, or does not exist.

mod log_end;
mod position;

use std::sync::{Arc, Weak};

use log_end::LogProbe;
use position::{Position, Resume};

use crate::directory::consumer_files;
use crate::directory::consumer_files::{Opened, PositionFile};
use crate::directory::files::DirectoryInDoubt;
use crate::disk::Disk;
use crate::error::IoFailure;
use crate::format::consumer::{ConsumerPosition, NAME_BYTES_MAX, is_name};
use crate::format::version::Fault;
use crate::log::shared::LogShared;
use crate::log::tasks::{Offloaded, offload_alone};
use crate::read::View;
use crate::recovery::read_superblock;
use crate::sync::plain::Mutex;
use crate::{Log, LogReader, Lsn, LsnRange};

/// Why a consumer could not be opened, or its position could not be stored.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConsumerError {
    /// The name is empty, has more than 1024 bytes, or contains control characters.
    #[error(
        "invalid consumer name {0:?}: a name must have 1 to {NAME_BYTES_MAX} bytes and no control \
         characters"
    )]
    Name(String),
    /// Another reader uses this name at the moment. Give each reader its own name.
    #[error("the consumer {0:?} is in use by another reader")]
    InUse(String),
    /// The position is damaged. No records are trimmed until you remove the consumer; it then
    /// starts again at the oldest record.
    #[error(
        "the stored offset of consumer {name:?} is corrupt ({fault}): remove the consumer to start \
         again at the oldest record"
    )]
    Damaged {
        /// The name of the consumer, or the name of its file if the error comes from listing all
        /// consumers.
        name: String,
        /// What is wrong.
        fault: Fault,
    },
    /// The commit is past the durable end of the log. Nothing was stored. Commit only records
    /// that were read.
    #[error("cannot commit LSN {lsn}: it is past the durable end of the log, LSN {durable_lsn}")]
    OutOfRange {
        /// The requested LSN.
        lsn: Lsn,
        /// The limit.
        durable_lsn: Lsn,
    },
    /// The log was truncated, and the commit may refer to the removed records. Other records have
    /// their LSNs now, and would be skipped. Nothing was stored. Read again from
    /// [`Consumer::next_lsn`].
    #[error(
        "cannot commit LSN {lsn}: the log was truncated to LSN {cut_lsn}; read again from the consumer's `next_lsn`"
    )]
    Truncated {
        /// The requested LSN.
        lsn: Lsn,
        /// The end of the log after the truncation.
        cut_lsn: Lsn,
    },
    /// The position could not be read or stored.
    #[error(transparent)]
    Io(#[from] IoFailure),
}

/// A reader with a name. The log keeps its position, and keeps the records that it has not
/// committed.
///
/// Read from [`Consumer::next_lsn`], in any way. After processing records, store the position with
/// [`Consumer::commit`]. A reader that was stopped between the two gets these records again.
///
/// Only [`Config::retain_bytes`](crate::Config::retain_bytes) and
/// [`Config::retain_seconds`](crate::Config::retain_seconds) drop records that a consumer needs.
/// Without them a consumer that never returns keeps everything: remove it with
/// [`Log::remove_consumer`].
///
/// ```
/// # use cairnlog_engine::{Config, Log, LogReader};
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let name = format!("cairnlog-consumer-{}", std::process::id());
/// # let directory = std::env::temp_dir().join(name);
/// # let (log, _) = Log::open(&directory, Config::default())?;
/// # log.append(b"deposit 100")?;
/// // In another process than the one that appends:
/// let reader = LogReader::open(&directory)?;
/// let mut mailer = reader.consumer("mailer")?;
/// if let Some(missing) = mailer.missing() {
///     eprintln!("records {missing:?} were dropped before they were mailed");
/// }
/// let mut records = reader.iter(mailer.next_lsn()..)?;
/// while let Some(record) = records.next_record()? {
///     println!("mail {}", String::from_utf8_lossy(&record));
/// }
/// mailer.commit(records.next_lsn())?;
/// # log.close()?;
/// # std::fs::remove_dir_all(&directory)?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Consumer {
    name: String,
    missing: Option<LsnRange>,
    /// Shared with the worker thread of an async commit.
    position: Arc<Mutex<Position>>,
    /// An async commit whose future was dropped. Later commits wait for it, to keep their order.
    abandoned_commit: Option<Offloaded<Result<(), ConsumerError>>>,
    /// The log, while it is open in this process. Its workers then run async commits.
    open_log: Weak<LogShared>,
}

impl Consumer {
    fn open(view: &View, log_probe: LogProbe, name: &str) -> Result<Consumer, ConsumerError> {
        if !is_name(name) {
            return Err(ConsumerError::Name(name.to_owned()));
        }
        let disk = view.disk();
        let superblock =
            read_superblock(disk).map_err(|error| error.into_failure("read", &disk.describe()))?;
        let truncations = superblock.truncations;

        let initial_position = ConsumerPosition {
            sequence: 0,
            log_id: superblock.log_id,
            next_lsn: Lsn::FIRST,
            time_ms: disk.now_ms(),
            truncations: truncations.count,
            name: name.to_owned(),
        };
        let opened = PositionFile::open(disk, initial_position).map_err(|error| {
            IoFailure::new("open", &format!("the offset of consumer {name:?}"), error)
        })?;
        let file = match opened {
            Opened::File(file) => file,
            Opened::InUse => return Err(ConsumerError::InUse(name.to_owned())),
            Opened::Damaged(fault) => {
                return Err(ConsumerError::Damaged { name: name.to_owned(), fault });
            }
        };

        let range = view.current_range();
        let committed_lsn = file.position.next_lsn;
        let next_lsn = consumer_files::resume_lsn(&file.position, &truncations).min(range.end);
        let resume = Resume { next_lsn: next_lsn.max(range.start), truncations: truncations.count };
        let missing = (committed_lsn < range.start).then_some(committed_lsn..range.start);
        Ok(Consumer {
            name: name.to_owned(),
            missing,
            open_log: log_probe.open_log(),
            position: Arc::new(Mutex::new(Position::new(log_probe, file, resume))),
            abandoned_commit: None,
        })
    }

    /// The name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The first record to read: the first one that was not committed and is still in the log.
    ///
    /// After a truncation this is at most the cut. Continue reading here: later commits then refer
    /// to the new records.
    #[must_use]
    pub fn next_lsn(&self) -> Lsn {
        // That commit refers to the records before a truncation, so it must not run after this call
        // has accepted the truncation (CONSUMER-3).
        if let Some(abandoned) = &self.abandoned_commit {
            abandoned.block_until_done();
        }
        self.position.lock().next_lsn()
    }

    /// The records that retention dropped before this consumer committed them, as determined when
    /// the consumer was opened. For a new consumer, that is every record dropped so far.
    #[must_use]
    pub fn missing(&self) -> Option<LsnRange> {
        self.missing.clone()
    }

    /// Commits a position: every record before `next_lsn` has been processed. This waits for the
    /// disk: commit once for many records.
    ///
    /// # Errors
    /// [`ConsumerError::OutOfRange`] past the durable end, [`ConsumerError::Truncated`] if the
    /// records may have been replaced since they were read, or [`ConsumerError::Io`]. The previous
    /// position is kept.
    pub fn commit(&mut self, next_lsn: Lsn) -> Result<(), ConsumerError> {
        if let Some(abandoned) = self.abandoned_commit.take() {
            abandoned.block_until_done();
        }
        self.position.lock().commit(next_lsn)
    }

    /// Like [`Consumer::commit`], for async code. If the future is dropped after its first poll,
    /// the commit may still happen. The next call waits for it, and the name of the consumer stays
    /// in use until it has ended.
    ///
    /// # Errors
    /// As for [`Consumer::commit`].
    pub async fn commit_async(&mut self, next_lsn: Lsn) -> Result<(), ConsumerError> {
        if let Some(abandoned) = &self.abandoned_commit {
            abandoned.until_done().await;
        }
        let position = Arc::clone(&self.position);
        let commit = move || position.lock().commit(next_lsn);
        let running = match self.open_log.upgrade() {
            Some(log) => log.offload(commit),
            None => offload_alone(commit),
        };
        // The commit stays in the field if this future is dropped while it waits.
        self.abandoned_commit.insert(running).until_done().await;
        self.abandoned_commit.take().expect("the commit was stored above").wait()
    }
}

/// The positions of all consumers of the log in a directory, sorted by name.
fn list(disk: &dyn Disk) -> Result<Vec<ConsumerPosition>, ConsumerError> {
    let superblock =
        read_superblock(disk).map_err(|error| error.into_failure("read", &disk.describe()))?;
    let files = consumer_files::read_all(disk)
        .map_err(|error| IoFailure::new("read", "the consumer offsets", error))?;
    let mut positions = Vec::new();
    for (name, position) in files {
        positions.push(position.map_err(|fault| ConsumerError::Damaged { name, fault })?);
    }
    positions.retain(|position| position.log_id == superblock.log_id);
    positions.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(positions)
}

impl Log {
    /// Opens the consumer with this name, or makes a new one that begins with the oldest record.
    /// Names have 1 to 1024 bytes. Any number of consumers can read a log, here or in other
    /// processes: see [`LogReader::consumer`].
    ///
    /// # Errors
    /// See [`ConsumerError`].
    pub fn consumer(&self, name: &str) -> Result<Consumer, ConsumerError> {
        // Wait for a trim in progress, which would ignore this consumer, and for the background
        // work that locks positions to move them after a truncation. A timeout is ignored: it
        // poisons the log, which then neither trims nor moves positions.
        let _maintenance = self.shared.maintenance.lock_with_timeout().ok();
        let view = View::Live(Arc::clone(&self.shared));
        Consumer::open(&view, LogProbe::of_open_log(&self.shared), name)
            .inspect_err(|error| self.poison_if_directory_sync_failed(error))
    }

    /// The positions of all consumers, by name. [`ConsumerPosition::time_ms`] is the time of the
    /// last commit.
    ///
    /// # Errors
    /// [`ConsumerError::Damaged`] or [`ConsumerError::Io`]. Until that is repaired, nothing is
    /// trimmed.
    pub fn consumers(&self) -> Result<Vec<ConsumerPosition>, ConsumerError> {
        list(&*self.shared.disk)
    }

    /// Removes a consumer, so that trims no longer wait for it. Does nothing if there is none.
    ///
    /// # Errors
    /// [`ConsumerError::InUse`] while a reader uses it, or [`ConsumerError::Io`].
    pub fn remove_consumer(&self, name: &str) -> Result<(), ConsumerError> {
        match consumer_files::remove(&*self.shared.disk, name) {
            Ok(true) => Ok(()),
            Ok(false) => Err(ConsumerError::InUse(name.to_owned())),
            Err(error) => {
                let error = IoFailure::new("remove", "a consumer offset", error).into();
                self.poison_if_directory_sync_failed(&error);
                Err(error)
            }
        }
    }

    /// Poisons the log if the error is a failed sync of the directory. After that, a later sync may
    /// succeed without making the directory entry of a new segment durable. A power cut would then
    /// remove acknowledged records.
    fn poison_if_directory_sync_failed(&self, error: &ConsumerError) {
        if let ConsumerError::Io(failure) = error
            && failure.source.get_ref().is_some_and(|inner| inner.is::<DirectoryInDoubt>())
        {
            self.shared.health.fail(failure.clone());
        }
    }
}

impl LogReader {
    /// As [`Log::consumer`], for a log that another process writes. The directory must be writable.
    ///
    /// # Errors
    /// See [`ConsumerError`].
    pub fn consumer(&self, name: &str) -> Result<Consumer, ConsumerError> {
        let snapshot = self.snapshot();
        let log_probe = LogProbe::of_directory(Arc::clone(&snapshot.disk), self.known_end());
        Consumer::open(&View::Snapshot(Arc::clone(snapshot)), log_probe, name)
    }

    /// The positions of all consumers, by name.
    ///
    /// # Errors
    /// [`ConsumerError::Io`].
    pub fn consumers(&self) -> Result<Vec<ConsumerPosition>, ConsumerError> {
        list(&*self.snapshot().disk)
    }
}
