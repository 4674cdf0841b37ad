//! The faults of the file system, and how often each kind of operation was requested. Decides and
//! counts; does not wait.
//!
//! Invariants
//!  F1. A fault that does not last strikes once: on the n-th operation of its kind after it was
//!      armed.
//!  F2. Without power every operation fails, whatever else is armed.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use fuser::Errno;

/// A kind of operation of the file system. Reading attributes is not counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Operation {
    Lookup,
    Open,
    Create,
    MakeDirectory,
    List,
    Read,
    Write,
    Sync,
    SyncDirectory,
    Allocate,
    Resize,
    Rename,
    Unlink,
}

impl Operation {
    /// Whether a read-only file system refuses it.
    fn changes(self) -> bool {
        !matches!(self, Operation::Lookup | Operation::Open | Operation::List | Operation::Read)
    }
}

/// The result of an operation with a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// It fails. A failed write stores its first half. A failed sync makes nothing durable, and
    /// drops the unsynced bytes like a real page cache.
    Fail(Errno),
    /// The write stores fewer bytes than requested, and returns that number.
    Short,
    /// The power is cut during the operation. The first half of a write is in flight then.
    PowerOff,
}

#[derive(Clone, Debug)]
struct Fault {
    operation: Operation,
    /// Only files with this suffix.
    end_of_name: &'static str,
    left: u64,
    effect: Effect,
    lasts: bool,
}

/// Bytes of a file whose reads fail, also after a write.
#[derive(Debug)]
pub(crate) struct Unreadable {
    pub(crate) inode: u64,
    pub(crate) bytes: Range<u64>,
}

/// The armed faults, and the counts.
#[derive(Debug, Default)]
pub(crate) struct Faults {
    armed: Vec<Fault>,
    /// Operations of these kinds get no response.
    pub(crate) held: Vec<Operation>,
    /// The shortest time for each operation that changes something.
    pub(crate) delay: Option<Duration>,
    /// It writes so many bytes in a second.
    pub(crate) bytes_per_second: Option<f64>,
    /// Earlier writes take until then.
    busy_until: Option<Instant>,
    /// The disk is full when all files together have this many bytes.
    pub(crate) bytes_max: Option<u64>,
    pub(crate) unreadable: Option<Unreadable>,
    pub(crate) read_only: bool,
    pub(crate) power_is_off: bool,
    counts: BTreeMap<Operation, u64>,
    hits: u64,
}

impl Faults {
    /// Arms a fault for the `nth` operation of this kind on files with this suffix.
    pub(crate) fn arm(
        &mut self,
        operation: Operation,
        end_of_name: &'static str,
        nth: u64,
        effect: Effect,
    ) {
        assert!(nth > 0, "counted from 1");
        self.armed.push(Fault { operation, end_of_name, left: nth, effect, lasts: false });
    }

    /// Arms a fault for all operations of this kind on files with this suffix, from now on.
    pub(crate) fn arm_lasting(
        &mut self,
        operation: Operation,
        end_of_name: &'static str,
        effect: Effect,
    ) {
        self.armed.push(Fault { operation, end_of_name, left: 1, effect, lasts: true });
    }

    /// Removes all faults except a power cut.
    pub(crate) fn lift(&mut self) {
        self.armed.clear();
        self.held.clear();
        self.delay = None;
        self.bytes_max = None;
        self.unreadable = None;
        self.read_only = false;
    }

    /// How long this operation takes. What is only read comes from the cache of the kernel.
    pub(crate) fn delay_of(&self, operation: Operation) -> Option<Duration> {
        self.delay.filter(|_| operation.changes())
    }

    /// How long a write of this length takes, behind all earlier ones.
    pub(crate) fn time_to_write(&mut self, bytes: usize) -> Duration {
        let Some(rate) = self.bytes_per_second else { return Duration::ZERO };
        let now = Instant::now();
        let until = self.busy_until.map_or(now, |until| until.max(now));
        let until = until + Duration::from_secs_f64(bytes as f64 / rate);
        self.busy_until = Some(until);
        until - now
    }

    /// The number of operations that had an armed fault.
    pub(crate) fn hits(&self) -> u64 {
        self.hits
    }

    /// The number of requested operations of this kind.
    pub(crate) fn count(&self, operation: Operation) -> u64 {
        self.counts.get(&operation).copied().unwrap_or(0)
    }

    /// Whether a read includes unreadable bytes.
    pub(crate) fn is_unreadable(&self, inode: u64, read: &Range<u64>) -> bool {
        let touches = |bad: &Range<u64>| bad.start < read.end && read.start < bad.end;
        matches!(&self.unreadable, Some(bad) if bad.inode == inode && touches(&bad.bytes))
    }

    pub(crate) fn is_held(&self, operation: Operation) -> bool {
        self.held.contains(&operation) && !self.power_is_off
    }

    /// Counts an operation, and returns its error or its effect.
    pub(crate) fn decide(
        &mut self,
        operation: Operation,
        name: &str,
    ) -> Result<Option<Effect>, Errno> {
        *self.counts.entry(operation).or_default() += 1;
        if self.power_is_off {
            return Err(Errno::EIO);
        }
        if self.read_only && operation.changes() {
            return Err(Errno::EROFS);
        }
        let mut effect = None;
        for fault in &mut self.armed {
            if fault.operation != operation || !name.ends_with(fault.end_of_name) {
                continue;
            }
            let strikes = fault.left == 1 || (fault.left == 0 && fault.lasts);
            fault.left = fault.left.saturating_sub(1);
            if strikes {
                self.hits += 1;
                effect = effect.or(Some(fault.effect));
            }
        }
        Ok(effect)
    }
}
