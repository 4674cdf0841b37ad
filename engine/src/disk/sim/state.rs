//! The state that all handles of one disk share: power, names, faults, space, clocks and
//! randomness.
//!
//! Every operation starts with [`State::begin`], which counts it, adds it to the trace, and applies
//! any power cut or fault that is due. `directory` and `file` then perform the operation.
//!
//! The `generation` counts restarts and killed processes. A handle is valid for one generation. The
//! *trace* is a running hash of all operations, with which tests check that a run is deterministic.
//!
//! Invariants
//!  SIMDISK-1. A handle from before a restart changes nothing. Test:
//!      `handles_from_before_a_restart_fail`.
//!  SIMDISK-2. Each operation except a read is counted once, and the power can be cut during it.
//!      Test: `every_operation_can_be_cut`.
//!
//! All methods work from any thread. Lock order: the state first, then a file.

use std::io;
use std::ops::Range;
use std::thread::ThreadId;

use super::file::Inode;
use super::image::SECTOR_BYTES;
use super::names::Names;
use super::outcome::Outcome;
use super::random::{Digest, Random};
use crate::disk::{ALIGNMENT, device_error};
use crate::sync::{Arc, Condvar, Mutex, MutexGuard};

/// The error kind of operations while the power is off, and of handles from before a restart or the
/// end of their process. The disk itself returns no other error of this kind.
pub const POWER_CUT: io::ErrorKind = io::ErrorKind::NotConnected;

/// Start time of the simulated wall clock.
const START_MS: u64 = 1_750_000_000_000;
const QUEUE_DEPTH: usize = 4;
/// The error kind of changes on a read-only disk.
pub(super) const READ_ONLY: io::ErrorKind = io::ErrorKind::ReadOnlyFilesystem;

/// The operations that a test can make fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationKind {
    /// Creating a file.
    Create = 1,
    /// Opening a file.
    Open,
    /// Renaming or linking a file.
    Rename,
    /// Removing a file.
    Remove,
    /// Listing the directory.
    List,
    /// Syncing the directory.
    SyncDirectory,
    /// Reading a file.
    Read,
    /// Writing to a file, durably or not. For a queue, the completion of a write.
    Write,
    /// Syncing a file.
    Sync,
    /// Submitting a write to a queue.
    Submit,
}

impl OperationKind {
    /// Whether the operation changes the disk.
    fn modifies_disk(self) -> bool {
        !matches!(self, OperationKind::Open | OperationKind::List | OperationKind::Read)
    }
}

/// The position at which a misdirected write is stored.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) inode: Arc<Inode>,
    pub(super) offset: usize,
}

/// What happens to an operation.
#[derive(Clone)]
pub(super) enum Step {
    Done,
    Failed(io::ErrorKind),
    /// The power was cut during the operation, which may have taken effect.
    Cut,
    /// A write reports success but is not stored.
    Lost,
    /// A write reports success but is stored at another position.
    Misdirected(Target),
    /// Only this many bytes of a write are stored.
    Short(usize),
    /// The operation does not end before the power is cut or the process is killed.
    Hung,
}

/// An injected fault that waits for its operation. It occurs once.
#[derive(Clone)]
struct Fault {
    kind: OperationKind,
    /// The number of `kind` operations until the fault occurs. 1 means the next operation.
    countdown: u64,
    step: Step,
}

impl Step {
    /// The result that the caller gets.
    pub(super) fn result(&self) -> io::Result<()> {
        match self {
            Step::Done | Step::Lost | Step::Misdirected(_) => Ok(()),
            // The engine recognizes an error of the device by its code, which a kind lacks.
            Step::Failed(kind) if *kind == device_error().kind() => Err(device_error()),
            Step::Failed(kind) => Err((*kind).into()),
            Step::Short(_) => Err(io::Error::new(io::ErrorKind::WriteZero, "a short write")),
            Step::Cut | Step::Hung => Err(power_cut_error()),
        }
    }

    /// Fails if the operation must not take effect. An operation that a power cut interrupts may
    /// still take effect, so `Cut` passes.
    pub(super) fn check_takes_effect(&self) -> io::Result<()> {
        if matches!(self, Step::Cut) { Ok(()) } else { self.result() }
    }

    /// Turns a step that would succeed into a failure. Other steps stay as they are.
    pub(super) fn fail_with(self, kind: io::ErrorKind) -> Step {
        if matches!(self, Step::Done) { Step::Failed(kind) } else { self }
    }
}

/// Everything that the handles of one simulated disk share.
#[derive(Clone)]
pub(super) struct State {
    pub(super) names: Names,
    pub(super) random: Random,
    pub(super) now_ms: u64,
    /// The monotonic clock.
    pub(super) elapsed_ms: u64,
    /// How far an operation advances the clocks. If it is 0, pauses do not advance them either.
    pub(super) operation_ms: u64,
    pub(super) queue_depth: usize,
    /// The ID of the directory lock, while it is held.
    pub(super) lock: Option<u64>,
    /// Space for all files together; `None` is unlimited.
    pub(super) capacity_bytes: Option<u64>,
    /// Number of operations so far, except reads.
    pub(super) operations: u64,
    /// Number of calls so far: operations, reads, and requests for a file's length.
    pub(super) calls: u64,
    /// The numbers of the calls that fail with an error of the device.
    pub(super) failing_calls: Range<u64>,
    /// The bytes that all reads so far have returned.
    pub(super) bytes_read: u64,
    /// The thread of each operation that hung.
    pub(super) hung: Vec<ThreadId>,
    /// The number of the operation during which the power is cut.
    pub(super) cut_at: Option<u64>,
    /// The number of the operation before which the process is killed.
    pub(super) kill_at: Option<u64>,
    has_power: bool,
    /// The number of restarts and killed processes.
    generation: u64,
    faults: Vec<Fault>,
    pub(super) read_only: bool,
    /// Whether a write inside a file needs free space.
    pub(super) copies_on_write: bool,
    /// Whether `Disk::space` tells `capacity_bytes`.
    pub(super) reports_space: bool,
    /// The smallest direct read and write.
    pub(super) logical_block_bytes: usize,
    /// The directory was moved away from its path, until the next restart.
    pub(super) is_moved: bool,
    /// Whether direct reads bypass the cache.
    pub(super) direct_reads: bool,
    /// A hash of all operations so far, with their arguments.
    pub(super) trace: Digest,
    last_number: u64,
}

impl State {
    fn new(seed: u64) -> State {
        State {
            names: Names::default(),
            random: Random::new(seed),
            now_ms: START_MS,
            elapsed_ms: 0,
            operation_ms: 1,
            queue_depth: QUEUE_DEPTH,
            lock: None,
            capacity_bytes: None,
            operations: 0,
            calls: 0,
            failing_calls: 0..0,
            bytes_read: 0,
            hung: Vec::new(),
            cut_at: None,
            kill_at: None,
            has_power: true,
            generation: 0,
            faults: Vec::new(),
            read_only: false,
            copies_on_write: false,
            reports_space: false,
            logical_block_bytes: SECTOR_BYTES,
            is_moved: false,
            direct_reads: true,
            trace: Digest::default(),
            last_number: 0,
        }
    }

    /// Plans a fault for the `nth` operation of a kind; the next one is 1.
    pub(super) fn inject(&mut self, kind: OperationKind, nth: u64, step: Step) {
        assert!(nth > 0, "the next operation is the first");
        self.faults.push(Fault { kind, countdown: nth, step });
    }

    pub(super) fn has_pending_faults(&self) -> bool {
        !self.faults.is_empty()
    }

    /// Counts an operation and returns the fault that is due.
    fn take_fault(&mut self, kind: OperationKind) -> Option<Step> {
        for fault in self.faults.iter_mut().filter(|fault| fault.kind == kind) {
            fault.countdown = fault.countdown.saturating_sub(1);
        }
        let due =
            self.faults.iter().position(|fault| fault.kind == kind && fault.countdown == 0)?;
        Some(self.faults.remove(due).step)
    }

    /// Counts a call, and fails if it is one of `failing_calls`.
    pub(super) fn count_call(&mut self) -> io::Result<()> {
        self.calls += 1;
        if self.failing_calls.contains(&self.calls) { Err(device_error()) } else { Ok(()) }
    }

    /// Fails if the power is off, or if the disk was restarted or its process killed since the
    /// handle was opened.
    pub(super) fn check_handle(&self, generation: u64) -> io::Result<()> {
        if generation != self.generation {
            let reason = "the handle was opened before a power cut: clone the restarted disk";
            return Err(io::Error::new(POWER_CUT, reason));
        }
        if self.has_power { Ok(()) } else { Err(power_cut_error()) }
    }

    /// Starts an operation. After `Step::Cut` the caller must notify [`Shared::changed`].
    pub(super) fn begin(&mut self, generation: u64, kind: OperationKind) -> io::Result<Step> {
        self.check_handle(generation)?;

        // Reads are not counted. They change nothing, so a power cut during a read is equivalent to
        // one during the next operation.
        if kind != OperationKind::Read {
            self.operations += 1;
            self.now_ms = self.now_ms.saturating_add(self.operation_ms);
            self.elapsed_ms += self.operation_ms;
            self.trace.add_number(kind as u64);
            if self.kill_at.is_some_and(|at| self.operations >= at) {
                self.kill_process();
                // The kill has changed the generation, so this returns an error.
                self.check_handle(generation)?;
            }
            if self.cut_at.is_some_and(|at| self.operations >= at) {
                self.has_power = false;
                return Ok(Step::Cut);
            }
        }

        let mut step = self.take_fault(kind).unwrap_or(Step::Done);
        if let Err(error) = self.count_call() {
            step = step.fail_with(error.kind());
        }
        if matches!(step, Step::Hung) {
            self.hung.push(std::thread::current().id());
        }
        if self.read_only && kind.modifies_disk() {
            return Ok(step.fail_with(READ_ONLY));
        }
        Ok(step)
    }

    /// Turns `step` into a disk-full failure if fewer than `bytes` bytes are free.
    pub(super) fn apply_space_limit(&self, step: Step, bytes: u64) -> Step {
        let Some(capacity) = self.capacity_bytes else { return step };
        let free = capacity.saturating_sub(self.names.used_bytes());
        if bytes > free { step.fail_with(io::ErrorKind::StorageFull) } else { step }
    }

    /// Like `apply_space_limit`, for a write of `bytes` bytes that makes its file longer by
    /// `growth` bytes.
    pub(super) fn apply_space_limit_to_write(
        &self,
        step: Step,
        bytes: usize,
        growth: usize,
    ) -> Step {
        let needed = if self.copies_on_write { bytes } else { growth };
        self.apply_space_limit(step, u64::try_from(needed).expect("a length fits in 64 bits"))
    }

    /// How many bytes of a write are stored if it ends early; `None` if it does not. A write that
    /// finds no space stores whole blocks of 4096 bytes, and never the last one.
    pub(super) fn stored_part(&mut self, step: &Step, bytes: usize) -> Option<usize> {
        match step {
            Step::Short(stored) => Some(*stored),
            Step::Failed(io::ErrorKind::StorageFull) => {
                Some(self.random.below(bytes.div_ceil(ALIGNMENT).max(1)) * ALIGNMENT)
            }
            _ => None,
        }
    }

    /// A new number, unique on this disk.
    pub(super) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Cuts and restores the power. Returns the new generation.
    fn restart(&mut self, outcome: &mut Outcome) -> u64 {
        self.names = self.names.after_cut(outcome);
        self.generation += 1;
        self.has_power = true;
        self.cut_at = None;
        self.kill_at = None;
        self.faults.clear();
        self.failing_calls = 0..0;
        self.read_only = false;
        self.is_moved = false;
        self.lock = None;
        self.generation
    }

    /// Invalidates all handles. The cache and the medium do not change.
    pub(super) fn kill_process(&mut self) -> u64 {
        self.generation += 1;
        self.kill_at = None;
        self.lock = None;
        self.generation
    }

    /// The state after a power cut, for a copy of the disk.
    fn after_cut(&self, outcome: &mut Outcome) -> State {
        let mut state = self.clone();
        state.restart(outcome);
        state.generation = 0;
        state.hung = Vec::new();
        state
    }
}

fn power_cut_error() -> io::Error {
    io::Error::new(POWER_CUT, "the power is off")
}

/// The state and its lock.
pub(super) struct Shared {
    state: Mutex<State>,
    /// Notified when a waker is used, when the power goes off or on, and when the process is
    /// killed.
    pub(super) changed: Condvar,
}

/// Tests catch panics of the code that uses the disk. The disk's own operations leave the state
/// consistent.
impl std::panic::RefUnwindSafe for Shared {}

impl Shared {
    pub(super) fn new(seed: u64) -> Shared {
        Shared { state: Mutex::new(State::new(seed)), changed: Condvar::new() }
    }

    /// A copy of the disk after a power cut.
    pub(super) fn after_cut(&self, outcome: &mut Outcome) -> Shared {
        let state = self.state().after_cut(outcome);
        Shared { state: Mutex::new(state), changed: Condvar::new() }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Locks the state and calls [`State::begin`]. An operation that hangs waits here.
    pub(super) fn begin(
        &self,
        generation: u64,
        kind: OperationKind,
    ) -> io::Result<(MutexGuard<'_, State>, Step)> {
        let mut state = self.state();
        let step = state.begin(generation, kind)?;
        match step {
            Step::Cut => {
                self.changed.notify_all();
            }
            Step::Hung => {
                let has_power = |state: &mut State| state.check_handle(generation).is_ok();
                self.changed.wait_while(&mut state, has_power);
                state.check_handle(generation)?;
                return Err(power_cut_error());
            }
            _ => {}
        }
        Ok((state, step))
    }

    pub(super) fn restart(&self, mut outcome: Outcome) -> u64 {
        let generation = self.state().restart(&mut outcome);
        self.changed.notify_all();
        generation
    }
}
