//! Stops the log, and runs a reader or a repair on its directory while calls fail (O10, O12).

use arbitrary::Arbitrary;
use cairnlog_engine::LogReader;
use cairnlog_engine::errors::{OpenError, ReadError};
use cairnlog_engine::offline::{RepairError, repair_on};

use super::faults::FailingCalls;
use super::world::{World, assert_not_damaged};

/// How the log's process ends.
#[derive(Arbitrary, Clone, Copy, Debug)]
pub(super) enum Stop {
    Close,
    Kill,
    PowerCut,
}

/// What runs before the log is opened again.
#[derive(Arbitrary, Clone, Copy, Debug)]
pub(super) enum Tool {
    Nothing,
    Reader,
    Repair,
    /// The power is cut after the repair.
    RepairAndPowerCut,
}

impl World {
    pub(super) fn restart_with(&mut self, stop: Stop, tool: Tool, calls: FailingCalls) {
        match stop {
            Stop::Close => self.close_log(),
            Stop::Kill => self.crash(|world| world.disk.kill_process()),
            Stop::PowerCut => self.crash(World::restart),
        }
        self.fail_calls(calls);
        match tool {
            Tool::Nothing => {}
            Tool::Reader => self.read_stopped_log(),
            Tool::Repair => self.repair(),
            Tool::RepairAndPowerCut => {
                self.repair();
                self.restart();
            }
        }
        self.open();
    }

    /// Drops the log after `end_process` has cut it off from the disk.
    fn crash(&mut self, end_process: impl FnOnce(&mut World)) {
        self.note_durable();
        end_process(self);
        self.drop_handles();
        self.log = None;
        self.settle_tickets();
    }

    fn read_stopped_log(&self) {
        let reader = match LogReader::open_on(self.watched_disk()) {
            Ok(reader) => reader,
            Err(OpenError::Io(_)) if self.has_faults => return,
            Err(error) => panic!("O10: {error}"),
        };
        assert_not_damaged(reader.verdict());
        let acknowledged = self.model.acknowledged;
        let mut ends = vec![reader.lsn_at_time(u64::MAX)];
        if !self.has_unknown_records {
            let first = reader.range().start;
            ends.push(reader.iter(..).and_then(|records| self.model.check_records(first, records)));
        }
        for end in ends {
            match end {
                Ok(end) => assert!(end >= acknowledged, "O10: {end} is before {acknowledged}"),
                Err(ReadError::Io(_)) if self.has_faults => {}
                Err(error) => panic!("O10: {error}"),
            }
        }
    }

    /// The next open and the reads after it show what a failed repair has done.
    fn repair(&self) {
        match repair_on(&*self.watched_disk(), true) {
            Ok(report) => assert!(report.lost().is_empty(), "O12: {:?}", report.steps),
            Err(RepairError::Impossible(reason)) => panic!("O12: {reason}"),
            Err(RepairError::NoSpace { .. }) => {}
            Err(error) => assert!(self.has_faults, "O12: {error}"),
        }
    }
}
