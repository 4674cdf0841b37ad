//! Calls of a log, with power cuts and disk errors, compared with a model.
//!
//! Properties
//!  O1. Acknowledged records survive every power cut and disk error, unchanged and at their LSNs.
//!  O2. The log contains a prefix of the appended records. Recovery never reports damage or loss.
//!  O3. Every record below `durable_lsn` is readable, unless a read error was injected.
//!  O4. Trimmed records stay trimmed. A truncation removes all its records or, if a crash
//!      interrupts it, all or none. The cell has the last value that was set, or one whose
//!      `set_cell` was interrupted.
//!  O5. A ticket succeeds only if its own records are durable. A dropped record is reported: by its
//!      ticket or, if it was buffered, by all appends up to the next `sync`.
//!  O6. Readers never see damage, even if their segment's file is reused.
//!  O7. A consumer always opens, at its last commit or at the cut of a later truncation. No trim
//!      passes it. A commit past the end, or of records that a truncation removed, is refused.
//!  O8. The newest checkpoint has the last state that was stored at its LSN, or one whose call
//!      was interrupted. No trim passes it.
//!  O9. Packing changes no record.
//!  O10. A `LogReader` returns all acknowledged records or an error, also in a search by time.
//!  O11. The fork of a truncation durably has the removed records.
//!  O12. A repair gives up nothing because of a disk error that passes.
//!
//! Bounds: [`OPERATIONS_MAX`] operations; records up to 20 KiB.

mod appends;
mod checkpoints;
mod consumers;
mod faults;
mod reads;
mod restarts;
mod world;

use arbitrary::{Arbitrary, Unstructured};

use self::faults::FailingCalls;
use self::restarts::{Stop, Tool};
use self::world::World;

const OPERATIONS_MAX: usize = 64;

/// A sequence of operations, and the seed of the disk.
#[derive(Debug)]
pub struct Case {
    seed: u16,
    queue_depth: u8,
    operations: Vec<Operation>,
}

impl<'a> Arbitrary<'a> for Case {
    fn arbitrary(u: &mut Unstructured<'a>) -> arbitrary::Result<Case> {
        let (seed, queue_depth) = u.arbitrary()?;
        let mut operations = Vec::new();
        while !u.is_empty() && operations.len() < OPERATIONS_MAX {
            operations.push(u.arbitrary()?);
        }
        Ok(Case { seed, queue_depth, operations })
    }
}

#[derive(Arbitrary, Clone, Debug)]
enum Operation {
    Append {
        bytes: u16,
    },
    AppendBatch {
        bytes: u16,
        records: u8,
    },
    Submit {
        bytes: u16,
    },
    SubmitAs {
        producer: u8,
        bytes: u16,
        records: u8,
    },
    Buffer {
        bytes: u16,
    },
    /// Waits for the oldest ticket.
    Wait,
    WaitForAll,
    Sync,
    Read {
        record: u16,
    },
    ReadAll,
    AtTime {
        record: u16,
    },
    NextSequence {
        producer: u8,
    },
    Trim {
        record: u16,
    },
    SetCell {
        bytes: u8,
    },
    /// Starts an iterator of the open log and keeps it.
    Iterate {
        record: u16,
    },
    /// Opens a `LogReader` beside the log and keeps its iterator.
    OpenReader {
        record: u16,
    },
    /// Reads on with both.
    ReadOn {
        records: u8,
    },
    Close,
    /// Cuts the power during a later disk operation.
    CutPower {
        operations: u8,
    },
    Fail {
        kind: u8,
        nth: u8,
        full: bool,
    },
    /// Sets the free disk space in KiB; 255: unlimited.
    SetSpace {
        kib: u8,
    },
    SetClock {
        ms: u32,
    },
    /// Truncates the log from a record on, when all records are durable.
    Truncate {
        record: u16,
    },
    OpenConsumer {
        consumer: u8,
    },
    /// An open consumer looks where it continues.
    RewindConsumer {
        consumer: u8,
    },
    /// Opens the consumer if necessary, and keeps it open.
    Commit {
        consumer: u8,
        record: u16,
    },
    RemoveConsumer {
        consumer: u8,
    },
    Checkpoint {
        record: u16,
        bytes: u16,
    },
    /// Replaces the newest checkpoint.
    CheckpointAgain {
        bytes: u16,
    },
    ReadCheckpoint,
    /// Appends long records, up to four segments of them.
    Fill {
        records: u8,
    },
    /// Closes the log, and opens it with packing from now on.
    Pack,
    /// Later calls fail, whatever their kind.
    FailCalls(FailingCalls),
    /// Stops the log, runs a tool on its directory, and opens it. The calls count from the stop.
    Restart {
        stop: Stop,
        tool: Tool,
        calls: FailingCalls,
    },
}

/// Checks O1 to O12 on one sequence of operations.
pub fn check(case: &Case) {
    let mut world = World::new(u64::from(case.seed), usize::from(case.queue_depth % 4) + 1);
    for operation in &case.operations {
        world.run(operation);
    }
    world.end();
}

#[cfg(test)]
mod tests;
