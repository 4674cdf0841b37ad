//! Every operation of a workload fails once: the first of its kind, then the second, and so on,
//! until a run has fewer operations. If the failures are alike, only every third one is tried.
//!
//! After each failure the fault is removed. Then the process restarts (odd runs), or the power is
//! cut first (even runs). No acknowledged record may be lost, and the log must open, verify clean,
//! and accept appends.

use cairnlog_engine::Verdict;
use cairnlog_engine::disk::DurableWrite;
use fuser::Errno;

use crate::common::Random;
use crate::fuse::backend::Backend;
use crate::fuse::faults::{Effect, Operation};
use crate::fuse::filesystem::Way;
use crate::fuse::mount::{Mount, under_each_driver};
use crate::fuse::store::{Lost, Store};
use crate::fuse::workload::{Model, Stop, config};

/// More than the workload's operations of any kind.
const OPERATIONS_MAX: u64 = 1000;
const EIO: Effect = Effect::Fail(Errno::EIO);
const ENOSPC: Effect = Effect::Fail(Errno::ENOSPC);
const WAYS: [Way; 2] = [Way::Cached, Way::Direct];
const DURABLE_WRITES: [DurableWrite; 2] = [DurableWrite::WriteThenSync, DurableWrite::Dsync];

/// The runs end after this many in a row without a fault: one mode of writing may need fewer
/// operations than another.
const UNTOUCHED_MAX: u64 = 4;

/// The operation that fails, and how. The runs alternate between these modes.
#[derive(Clone, Copy, Debug)]
struct Each {
    operation: Operation,
    effect: Effect,
    backend: Backend,
    ways: [Way; 2],
    durable_writes: [DurableWrite; 2],
    /// 1 tries every operation, 3 every third one. Odd, so that all modes are used.
    step: usize,
}

/// The number of runs with each result.
#[derive(Debug, Default)]
struct Ends {
    struck: u64,
    done: u64,
    not_opened: u64,
    poisoned: u64,
    refused: u64,
    torn: u64,
}

impl Each {
    fn new(operation: Operation, effect: Effect, backend: Backend) -> Each {
        let ways = WAYS;
        let durable_writes = DURABLE_WRITES;
        Each { operation, effect, backend, ways, durable_writes, step: 1 }
    }

    fn run(self) -> Ends {
        let mut random = Random::new();
        let mut ends = Ends::default();
        let mut untouched = 0;
        for nth in (1..OPERATIONS_MAX).step_by(self.step) {
            let struck = self.run_one(nth, &mut random, &mut ends);
            untouched = if struck { 0 } else { untouched + 1 };
            ends.struck += u64::from(struck);
            if untouched == UNTOUCHED_MAX {
                println!("{:?} {:?} {:?}: {ends:?}", self.operation, self.effect, self.backend);
                return ends;
            }
        }
        panic!("the workload has too many operations");
    }

    /// Returns `false` if the run had fewer than `nth` operations.
    fn run_one(self, nth: u64, random: &mut Random, ends: &mut Ends) -> bool {
        let turn = |bit: u32| usize::from(nth >> bit & 1 == 1);
        let mut mount = Mount::new(Store::default(), self.ways[turn(1)]);
        let mut model = Model::default();
        let config = config(self.backend, self.durable_writes[turn(2)]);
        mount.device.faults(|faults| faults.arm(self.operation, "", nth, self.effect));
        let ended = model.run(&mount.log(), &config);
        match ended {
            Ok(()) => ends.done += 1,
            Err(Stop::Open(_)) => ends.not_opened += 1,
            Err(Stop::Poisoned) => ends.poisoned += 1,
        }
        ends.refused += u64::from(model.refused() > 0);
        let struck = mount.device.faults(|faults| {
            faults.lift();
            faults.hits() > 0
        });
        assert!(struck || ended.is_ok(), "without a fault: {ended:?}");
        if turn(0) == 0 || self.effect == Effect::PowerOff {
            let lost = [Lost::All, Lost::Some][turn(1) ^ turn(2) ^ turn(3)];
            mount = mount.after_power_cut(lost, random);
        }
        println!("{self:?}, {nth}");
        let verdict = model.check(&mount.log(), &config);
        ends.torn += u64::from(matches!(verdict, Verdict::TornTail { .. }));
        struck
    }
}

fn fail_each(operation: Operation, effect: Effect) {
    under_each_driver(|backend| {
        assert!(Each::new(operation, effect, backend).run().struck > 0);
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn d2_each_write_fails() {
    under_each_driver(|backend| {
        let ends = Each::new(Operation::Write, EIO, backend).run();
        assert!(ends.poisoned > 20 && ends.torn > 0, "{ends:?}");
    });
}

#[test]
#[ignore = "long: needs root and FUSE"]
fn d5_writes_find_no_space() {
    under_each_driver(|backend| {
        let mut each = Each::new(Operation::Write, ENOSPC, backend);
        each.step = 3;
        each.run();
    });
}

/// With io_uring only one write at a time is short, and without `FOPEN_DIRECT_IO`. Otherwise Linux
/// 6.18 loses data: it completes a short write to FUSE at the wrong offset (with
/// `FOPEN_DIRECT_IO`), or leaves out a piece if the rest is short too (through the page cache), and
/// reports success. No program could detect that.
#[test]
#[ignore = "long: needs root and FUSE"]
fn d1_short_writes_are_completed() {
    under_each_driver(|backend| {
        let mut each = Each::new(Operation::Write, Effect::Short, backend);
        each.step = 3;
        if backend == Backend::Uring {
            each.ways = [Way::Cached; 2];
        }
        let ends = each.run();
        assert_eq!((ends.not_opened, ends.poisoned, ends.refused), (0, 0, 0), "{ends:?}");
    });
}

#[test]
#[ignore = "long: needs root and FUSE"]
fn d3_each_sync_fails() {
    under_each_driver(|backend| {
        let mut each = Each::new(Operation::Sync, EIO, backend);
        each.durable_writes = [DurableWrite::WriteThenSync; 2];
        let ends = each.run();
        assert!(ends.poisoned > 20, "{ends:?}");
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn d3_c7_each_sync_of_the_directory_fails() {
    fail_each(Operation::SyncDirectory, EIO);
}

#[test]
#[ignore = "long: needs root and FUSE"]
fn d4_reads_fail() {
    under_each_driver(|backend| {
        let mut each = Each::new(Operation::Read, EIO, backend);
        each.step = 3;
        assert!(each.run().struck > 5);
    });
}

#[test]
#[ignore = "long: needs root and FUSE"]
fn d4_opens_fail() {
    under_each_driver(|backend| {
        let mut each = Each::new(Operation::Open, EIO, backend);
        each.step = 3;
        assert!(each.run().struck > 5);
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn d4_each_listing_fails() {
    fail_each(Operation::List, EIO);
}

#[test]
#[ignore = "needs root and FUSE"]
fn d5_each_allocation_finds_no_space() {
    fail_each(Operation::Allocate, ENOSPC);
}

#[test]
#[ignore = "needs root and FUSE"]
fn d5_each_create_finds_no_space() {
    fail_each(Operation::Create, ENOSPC);
}

#[test]
#[ignore = "long: needs root and FUSE"]
fn d5_each_rename_finds_no_space() {
    fail_each(Operation::Rename, ENOSPC);
}

#[test]
#[ignore = "needs root and FUSE"]
fn d2_each_rename_fails() {
    fail_each(Operation::Rename, EIO);
}

#[test]
#[ignore = "needs root and FUSE"]
fn d2_each_unlink_fails() {
    fail_each(Operation::Unlink, EIO);
}

#[test]
#[ignore = "needs root and FUSE"]
fn c2_c4_the_power_goes_in_each_write() {
    under_each_driver(|backend| {
        // Chance decides which bytes remain. Rarely, no batch is torn.
        let torn =
            (0..5).any(|_| Each::new(Operation::Write, Effect::PowerOff, backend).run().torn > 0);
        assert!(torn, "no batch was torn");
    });
}

/// Row C6.
#[test]
#[ignore = "long: needs root and FUSE"]
fn c2_c3_the_power_goes_in_syncs() {
    under_each_driver(|backend| {
        let mut each = Each::new(Operation::Sync, Effect::PowerOff, backend);
        each.step = 3;
        each.durable_writes = [DurableWrite::WriteThenSync; 2];
        each.run();
    });
}

#[test]
#[ignore = "long: needs root and FUSE"]
fn c5_c7_c9_the_power_goes_in_each_directory_change() {
    under_each_driver(|backend| {
        for operation in [
            Operation::Create,
            Operation::Rename,
            Operation::Unlink,
            Operation::SyncDirectory,
            Operation::Allocate,
        ] {
            Each::new(operation, Effect::PowerOff, backend).run();
        }
    });
}
