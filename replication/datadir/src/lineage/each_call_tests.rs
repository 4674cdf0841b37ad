//! Each I/O call of a rollback to a time, and of its undo, fails: in an embedded log, and in a
//! server's. `sweep` has the rule.

#[path = "../../../../engine/tests/common/sweep.rs"]
mod sweep;

use std::ops::Range;
use std::sync::Arc;

use cairnlog_engine::answers::Epoch;
use cairnlog_engine::offline::ForkReader;
use cairnlog_engine::replica::{Identity, LeaderId, Promise, Replica};
use cairnlog_engine::sim::{PowerCut, SimDisk};
use cairnlog_engine::{Config, Log, LogReader, Lsn};
use cairnlog_protocol::node_id::NodeId;
use cairnlog_protocol::rollback_detection::ClusterState;
use tempfile::TempDir;

use self::sweep::{Faults, sweep};
use super::{LineageError, RollbackTarget, StoppedLog};
use crate::cluster_state;

const ORDERS: u64 = 30;
const MISTAKES: u64 = 10;

#[derive(Clone, Copy, Debug)]
enum Owner {
    Embedder,
    Server,
}

/// A log on a simulated disk, and a directory for the other files of its server.
struct Subject {
    disk: SimDisk,
    directory: TempDir,
}

impl Faults for Subject {
    fn calls(&self) -> u64 {
        self.disk.calls()
    }

    fn fail_calls(&self, numbers: Range<u64>) {
        self.disk.fail_calls(numbers);
    }
}

impl Subject {
    fn copy_of(disk: &SimDisk) -> Subject {
        Subject { disk: disk.after(PowerCut::KeepingAll), directory: tempfile::tempdir().unwrap() }
    }

    fn log(&self) -> StoppedLog {
        StoppedLog::on(Arc::new(self.disk.clone()), self.directory.path())
    }

    /// Plans the rollback with a reader, and carries it out, as the command does. Returns the end
    /// of the log by both.
    fn roll_back(&self, time_ms: u64) -> Result<(Lsn, Lsn), LineageError> {
        let target = RollbackTarget::TimeMs(time_ms);
        let planned = target
            .find_in(self.directory.path(), &LogReader::open_on(Arc::new(self.disk.clone()))?)?;
        Ok((planned, self.log().roll_back(target)?.removed.start))
    }

    /// The LSN and epoch of the newest fork.
    fn fork(&self) -> (Lsn, Epoch) {
        *ForkReader::list_on(&self.disk).unwrap().last().expect("there is a fork")
    }

    /// The time and the first byte of each record.
    fn records(&self) -> Vec<(u64, u8)> {
        let reader = LogReader::open_on(Arc::new(self.disk.clone())).unwrap();
        let records = reader.iter(..).unwrap().map(Result::unwrap);
        records.map(|record| (record.time_ms, record.bytes()[0])).collect()
    }
}

/// A closed log with orders in two segments, then mistakes, and the moment between them.
fn log_with_mistakes(owner: Owner) -> (SimDisk, u64) {
    let disk = SimDisk::new(1);
    // Short segments, so that the search and the fork span several.
    let config = Config::with_segment_bytes(64 << 10);
    let log = match owner {
        Owner::Embedder => Log::open_on(Arc::new(disk.clone()), config).unwrap().0,
        Owner::Server => lead_alone(&disk, config),
    };
    let append = |numbers: Range<u64>| {
        for number in numbers {
            disk.pass_ms(1000);
            log.append(&[u8::try_from(number).unwrap(); 3000]).unwrap();
        }
    };
    append(0..ORDERS);
    let moment_ms = log.newest_time_ms() + 1;
    append(ORDERS..ORDERS + MISTAKES);
    log.close().unwrap();
    (disk, moment_ms)
}

/// The log of the only member of a cluster.
fn lead_alone(disk: &SimDisk, config: Config) -> Log {
    let (replica, _) = Replica::open_on(Arc::new(disk.clone()), config).unwrap();
    let Identity { incarnation, nonce, .. } = replica.identity();
    let members = [(NodeId::FIRST, incarnation)].into();
    let state = ClusterState { members, ..ClusterState::default() };
    replica.log().set_cell(&cluster_state::encode(&state)).unwrap();
    let leader = LeaderId { node: 1, incarnation, nonce };
    replica.promise(Promise { epoch: Epoch::new(1), leader }).unwrap();
    replica.lead().unwrap().wait().unwrap();
    replica.log().clone()
}

#[test]
fn a_rollback_removes_only_the_mistakes_and_can_be_undone() {
    for owner in [Owner::Embedder, Owner::Server] {
        let (disk, moment_ms) = log_with_mistakes(owner);
        let all = Subject::copy_of(&disk).records();
        let outcome = |subject: &Subject, ends| {
            let kept = subject.records();
            let (lsn, epoch) = subject.fork();
            subject.log().undo(lsn, epoch).unwrap();
            (ends, kept.len(), kept == all[..kept.len()], subject.records() == all)
        };
        let undisturbed = Subject::copy_of(&disk);
        let first_mistake = Lsn::FIRST.plus(ORDERS);
        assert_eq!(
            outcome(&undisturbed, undisturbed.roll_back(moment_ms).unwrap()),
            ((first_mistake, first_mistake), usize::try_from(ORDERS).unwrap(), true, true)
        );
        let roll_back = |subject: &Subject| subject.roll_back(moment_ms);
        sweep(&format!("rollback {owner:?}"), || Subject::copy_of(&disk), roll_back, outcome);
    }
}

#[test]
fn an_undo_restores_every_record() {
    for owner in [Owner::Embedder, Owner::Server] {
        let (disk, moment_ms) = log_with_mistakes(owner);
        let rolled_back = Subject::copy_of(&disk);
        let all = rolled_back.records();
        rolled_back.roll_back(moment_ms).unwrap();
        let (lsn, epoch) = rolled_back.fork();
        sweep(
            &format!("undo {owner:?}"),
            || Subject::copy_of(&rolled_back.disk),
            |subject| subject.log().undo(lsn, epoch),
            |subject, restored| {
                assert!(subject.records() == all, "the records differ");
                restored
            },
        );
    }
}
