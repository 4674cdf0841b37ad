//! The settings of a [`StateLog`], and the builder that opens one.

use std::path::Path;
use std::sync::Arc;

use super::applied::Shared;
use super::{StateError, StateLog, StateMachine, StateReport};
use crate::disk::Disk;
use crate::{Config, Log, OpenError, RecoveryReport};

const EVERY_BYTES_DEFAULT: u64 = 256 << 20;

/// When to take checkpoints. The setters of [`StateLogOptions`] describe the fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CheckpointPolicy {
    pub(super) every_bytes: Option<u64>,
    pub(super) every_seconds: Option<u64>,
    pub(super) trims: bool,
}

impl Default for CheckpointPolicy {
    fn default() -> CheckpointPolicy {
        CheckpointPolicy {
            every_bytes: Some(EVERY_BYTES_DEFAULT),
            every_seconds: None,
            trims: true,
        }
    }
}

/// Opens a [`StateLog`]. Each method changes one setting.
///
/// ```no_run
/// # use cairnlog_engine::{RecordRef, StateLogOptions, StateMachine};
/// # struct Counter(u64);
/// # impl StateMachine for Counter {
/// #     fn apply(&mut self, _: &RecordRef<'_>) -> std::io::Result<()> { self.0 += 1; Ok(()) }
/// #     fn save(&self, out: &mut dyn std::io::Write) -> std::io::Result<()> {
/// #         out.write_all(&self.0.to_le_bytes())
/// #     }
/// #     fn restore(&mut self, input: &mut dyn std::io::Read) -> std::io::Result<()> {
/// #         let mut bytes = [0; 8];
/// #         input.read_exact(&mut bytes)?;
/// #         self.0 = u64::from_le_bytes(bytes);
/// #         Ok(())
/// #     }
/// # }
/// let (log, report) =
///     StateLogOptions::new().checkpoint_every_bytes(16 << 20).open("counter", Counter(0))?;
/// # Ok::<(), cairnlog_engine::errors::StateError>(())
/// ```
#[derive(Clone, Debug, Default)]
#[must_use = "nothing is opened before `open` is called"]
pub struct StateLogOptions {
    config: Config,
    policy: CheckpointPolicy,
    interval: Interval,
}

/// Whether the size of the state affects the interval between its checkpoints.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Interval {
    #[default]
    FollowsState,
    /// The program has chosen the interval.
    Chosen,
}

impl StateLogOptions {
    /// Starts with the defaults, which are documented at each setter.
    pub fn new() -> StateLogOptions {
        StateLogOptions::default()
    }

    /// Sets the configuration of the underlying log. [`Config::trim_needs_checkpoint`] is always
    /// on. Default: [`Config::default`].
    pub fn config(mut self, config: Config) -> StateLogOptions {
        self.config = config;
        self
    }

    /// Takes a checkpoint when this many bytes of batches were appended since the last one, by this
    /// process or earlier ones. `None`: never for this reason. Default: 8 times the size of the
    /// last checkpoint, between 2 MiB and 256 MiB, or 256 MiB if the log does not trim.
    ///
    /// A log that [trims](StateLogOptions::trim) takes one sooner if it has grown by 1/8 of the
    /// disk space that it could use, and at once if the disk is full. If this setting and
    /// [`checkpoint_every_seconds`](StateLogOptions::checkpoint_every_seconds) are both `None`,
    /// only [`StateLog::checkpoint`] frees a full disk.
    pub fn checkpoint_every_bytes(mut self, bytes: impl Into<Option<u64>>) -> StateLogOptions {
        self.policy.every_bytes = bytes.into();
        self.interval = Interval::Chosen;
        self
    }

    /// Takes a checkpoint when the last one is this many seconds old and records were appended
    /// since. `None`: never for this reason. Default: `None`.
    pub fn checkpoint_every_seconds(mut self, seconds: impl Into<Option<u64>>) -> StateLogOptions {
        self.policy.every_seconds = seconds.into();
        self
    }

    /// Drops the segments before the oldest checkpoint kept. Default: true. Set it to false if
    /// other processes read the log without a [`Consumer`](crate::Consumer): they would miss the
    /// dropped records.
    pub fn trim(mut self, trim: bool) -> StateLogOptions {
        self.policy.trims = trim;
        self
    }

    /// Opens the log in a directory and rebuilds `state`, which must be empty, from the newest
    /// checkpoint and the records after it.
    ///
    /// # Errors
    /// See [`StateError`].
    pub fn open<S: StateMachine + 'static>(
        self,
        directory: impl AsRef<Path>,
        state: S,
    ) -> Result<(StateLog<S>, StateReport), StateError> {
        self.open_with(|config| Log::open(directory, config), state)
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
        self.open_with(|config| Log::open_with_threads_on(disk, config), state)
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
        self.open_with(|config| Log::open_on(disk, config), state)
    }

    fn open_with<S: StateMachine + 'static>(
        self,
        open: impl FnOnce(Config) -> Result<(Log, RecoveryReport), OpenError>,
        state: S,
    ) -> Result<(StateLog<S>, StateReport), StateError> {
        // Nothing is trimmed before there are two checkpoints.
        let (log, recovery) = open(Config { trim_needs_checkpoint: true, ..self.config })?;
        let (shared, report) = Shared::restore(log, recovery, self.policy, self.interval, state)?;
        Ok((StateLog::start(shared), report))
    }
}
