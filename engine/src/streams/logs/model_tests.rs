//! What several logs promise together, tried at random with real tables.
//!
//! The model does what servers do by name: it copies the list of logs from log 1, begins streams,
//! and looks them up. Logs lose what is not committed, replicas are behind, and logs are cut back
//! or lost. After each step:
//!
//! - No name is in two logs. A log that was cut back may have an old stream again; then the newer
//!   log counts.
//! - A look-up never misses a stream that is there.
//! - Streams of one append, and a branch and its source, are never in one log by chance.
//!
//! Each [`Fault`] breaks a rule of the model, and is noticed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{KnownLogs, LogEntry, LogList};
use crate::Lsn;
use crate::streams::append::{BatchForm, Plan, StreamAppend};
use crate::streams::error::StreamError;
use crate::streams::operation::Operation;
use crate::streams::operation::settings::StreamSettings;
use crate::streams::table::StreamTable;
use crate::streams::test_random::Random;

const NAMES: [&str; 10] =
    ["a/x", "a/y", "a/b/x", "a/b/y", "s/1", "s/1/i", "s/2", "s/3", "s/3/i", "t"];
const FOLDERS: [(&str, u32); 3] = [("a/", 1), ("a/b/", 1), ("s/", 2)];
const STEPS: usize = 300;
const SEEDS: u64 = 300;

/// A rule that the model breaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// A folder goes back to an older log.
    NamesGoBack,
    /// A log gets a list that log 1 has not committed.
    ListIsNotCommitted,
    /// A log begins what an older list gave to it.
    OldListAllows,
    /// No older log is asked.
    NoLogIsAsked,
    /// A replica of an older log responds, although that log may still begin the stream.
    AnyReplicaResponds,
    /// The leader of an older log responds before the deletion is committed.
    DeletionIsNotCommitted,
    /// A look-up ends with an old list.
    OldListIsEnough,
    /// Older logs are asked for the first stream of an append only.
    OneStreamIsAskedFor,
    /// Two streams of an append are in one log by chance.
    ChanceDecides,
    /// A branch is where its source is, whatever its name.
    BranchesGoAnywhere,
    /// Older logs are not asked for the name of a branch.
    BranchesAreNotAskedFor,
    /// A log that was cut back begins streams without the newest list.
    CutLogBegins,
    /// A log asks the older ones before it has the list that gives the stream to it.
    ListComesLater,
}

/// A log with the tables of its replicas.
struct OneLog {
    number: u32,
    operations: Vec<Operation>,
    /// That of the leader, up to the end of the log.
    leader: StreamTable,
    committed: StreamTable,
    /// That of a replica that is behind.
    behind: StreamTable,
    line: String,
    /// Whether the leader begins no stream without a list of logs.
    requires_list: bool,
}

fn list_of(table: &StreamTable) -> Arc<LogList> {
    table.logs().map(|logs| Arc::clone(&logs.list)).unwrap_or_default()
}

fn has(table: &StreamTable, name: &str) -> bool {
    table.find(name).is_ok()
}

/// Takes the operations below an LSN.
fn follow(table: &mut StreamTable, operations: &[Operation], end_lsn: Lsn) {
    while table.end_lsn() < end_lsn {
        let lsn = table.end_lsn();
        table.apply_operation(lsn, &operations[usize::try_from(lsn.get()).unwrap() - 1]);
        table.advance(lsn.next());
    }
    table.settle(end_lsn);
}

impl OneLog {
    fn new(number: u32) -> OneLog {
        let [mut leader, committed, behind] = [1, 2, 3].map(|_| StreamTable::new(Lsn::FIRST));
        let line = "0".to_owned();
        leader.require_log_list_on(Some(line.clone()).filter(|_| number > 1));
        OneLog {
            number,
            operations: Vec::new(),
            leader,
            committed,
            behind,
            line,
            requires_list: number > 1,
        }
    }

    fn push(&mut self, operation: Operation) {
        let lsn = self.leader.end_lsn();
        self.leader.apply_operation(lsn, &operation);
        self.leader.advance(lsn.next());
        self.operations.push(operation);
    }

    fn append(&mut self, appends: &[StreamAppend<'_>]) -> Result<(), StreamError> {
        let mut plan = Plan::build(&self.leader, appends, 0, BatchForm::Joint, &|_| {
            unreachable!("no timestamps")
        })?;
        let decode = |record: &crate::wal::payload::WholeRecord<'_>| {
            Operation::decode(&record.body).unwrap()
        };
        self.operations.extend(plan.records().iter().map(decode));
        let end_lsn = self.leader.end_lsn();
        plan.apply(&mut self.leader, end_lsn);
        Ok(())
    }

    /// Stores a list, if it is new here.
    fn set_logs(&mut self, list: Arc<LogList>) {
        let logs = KnownLogs { number: self.number, timeline: self.line.clone(), list };
        let known = self.leader.logs();
        if known != Some(&logs) && logs.check_after(known).is_ok() {
            self.push(Operation::Logs(logs));
        }
    }

    fn has_newest_list(&self, table: &StreamTable) -> bool {
        table.logs().map_or(!self.requires_list, |logs| logs.timeline == self.line)
    }

    /// Whether this log never has a stream again, as far as a table knows. A newer log must have
    /// the name: without a list, a replica that is behind would say that log 1 has it.
    fn has_given_up(&self, table: &StreamTable, name: &str) -> bool {
        list_of(table).log_of(name) > self.number && !has(table, name)
    }

    /// Loses what is not committed.
    fn fail_over(&mut self) {
        let end_lsn = self.committed.end_lsn();
        self.leader.roll_back(end_lsn);
        self.operations.truncate(usize::try_from(end_lsn.get()).unwrap() - 1);
        assert_eq!(self.leader, self.committed, "nothing is left of the lost records");
    }

    /// Loses committed records too, and continues in a new line.
    fn cut_back(&mut self, end_lsn: Lsn) {
        let line = format!("{}0", self.line);
        let number = self.number;
        let mut operations = std::mem::take(&mut self.operations);
        operations.truncate(usize::try_from(end_lsn.get()).unwrap() - 1);
        *self = OneLog { operations, ..OneLog::new(number) };
        for table in [&mut self.leader, &mut self.committed, &mut self.behind] {
            follow(table, &self.operations, end_lsn);
        }
        self.leader.require_log_list_on(Some(line.clone()));
        self.requires_list = true;
        self.line = line;
    }
}

/// Streams that are about to begin. The older logs lack them.
struct Begin {
    log: u32,
    names: Vec<&'static str>,
    source: Option<&'static str>,
}

struct World {
    random: Random,
    fault: Option<Fault>,
    logs: BTreeMap<u32, OneLog>,
    begins: Vec<Begin>,
    lost: BTreeSet<u32>,
    /// Names of streams that a cut has brought back beside a newer one.
    brought_back: BTreeSet<&'static str>,
    begun: usize,
}

impl World {
    fn new(seed: u64, fault: Option<Fault>) -> World {
        World {
            random: Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15)),
            fault,
            logs: BTreeMap::from([(1, OneLog::new(1))]),
            begins: Vec::new(),
            lost: BTreeSet::new(),
            brought_back: BTreeSet::new(),
            begun: 0,
        }
    }

    fn has_fault(&self, fault: Fault) -> bool {
        self.fault == Some(fault)
    }

    fn any_log(&mut self) -> u32 {
        let numbers: Vec<u32> = self.logs.keys().copied().collect();
        self.random.pick(&numbers)
    }

    fn log(&mut self, number: u32) -> &mut OneLog {
        self.logs.get_mut(&number).unwrap()
    }

    /// Gives a folder to new logs. They take the place of a lost one.
    fn add_logs(&mut self) {
        let (mut folder, mut count) = self.random.pick(&FOLDERS);
        let first = &self.logs[&1];
        let mut list = LogList::clone(&list_of(&first.leader));
        if !first.has_newest_list(&first.leader) || list.logs.len() > 6 {
            return;
        }
        list.version += 1;
        let newest = list.logs.last().map_or(1, |log| log.number);
        if self.has_fault(Fault::NamesGoBack) && newest > 2 && self.random.one_in(2) {
            list.logs.pop();
            let number = 1;
            let line = first.line.clone();
            let logs = KnownLogs { number, timeline: line, list: Arc::new(list) };
            self.log(1).push(Operation::Logs(logs));
            return;
        }
        if let Some(at) = list.logs.iter().position(|log| self.lost.contains(&log.number)) {
            let lost = list.logs.remove(at).folder.unwrap();
            let entry = FOLDERS.into_iter().find(|(folder, _)| *folder == lost).unwrap();
            folder = entry.0;
            count = entry.1;
        }
        let first = newest + 1;
        list.logs.extend((first..first + count).map(|number| LogEntry {
            number,
            log_id: number.into(),
            folder: Some(folder.to_owned()),
            first,
            count,
            retain_seconds: None,
            retain_bytes: None,
        }));
        self.log(1).set_logs(Arc::new(list));
    }

    /// Copies the list of log 1 to another log, which may begin with it.
    fn copy_list(&mut self) {
        let first = &self.logs[&1];
        let is_behind = self.random.one_in(2);
        let table = if self.has_fault(Fault::ListIsNotCommitted) {
            &first.leader
        } else if is_behind {
            &first.behind
        } else {
            &first.committed
        };
        let list = list_of(table);
        if !first.has_newest_list(table) || list.logs.is_empty() {
            return;
        }
        let number = list.logs[self.random.index_below(list.logs.len())].number;
        // A list that is behind is not the newest one, which a log needs after a cut.
        let is_cut = |log: &OneLog| !log.has_newest_list(&log.leader);
        let needs_newest = self.logs.get(&number).is_some_and(is_cut);
        if is_behind && needs_newest {
            return;
        }
        if !self.lost.contains(&number) {
            self.logs.entry(number).or_insert_with(|| OneLog::new(number)).set_logs(list);
        }
    }

    /// After a cut, log 1 gets the newest list of all logs.
    fn find_newest_list(&mut self) {
        let first = &self.logs[&1];
        if !first.has_newest_list(&first.leader) {
            let lists = self.logs.values().map(|log| list_of(&log.leader));
            let newest = lists.max_by_key(|list| list.version).unwrap();
            self.log(1).set_logs(newest);
        }
    }

    /// Whether no log before this one has a stream, or will have it.
    fn is_new(&self, log: &OneLog, name: &str) -> bool {
        let older = list_of(&log.leader).logs_with(name);
        older.into_iter().filter(|number| *number < log.number).all(|number| {
            let Some(older) = self.logs.get(&number) else { return false };
            match self.fault {
                Some(Fault::NoLogIsAsked) => true,
                Some(Fault::AnyReplicaResponds) => !has(&older.behind, name),
                Some(Fault::DeletionIsNotCommitted) => older.has_given_up(&older.leader, name),
                _ => {
                    older.has_given_up(&older.behind, name)
                        || older.has_given_up(&older.committed, name)
                }
            }
        })
    }

    /// A node looks for the log of new streams, and that asks the older ones.
    fn prepare_begin(&mut self) {
        let mut names = vec![self.random.pick(&NAMES)];
        let other = self.random.pick(&NAMES);
        let list = list_of(&self.logs[&1].behind);
        let (number, source) = match self.random.below(3) {
            0 if other != names[0] => {
                let number = self.any_log();
                (number, Some(other).filter(|source| has(&self.logs[&number].leader, source)))
            }
            1 if other != names[0] => {
                names.push(other);
                (list.log_of(names[0]), None)
            }
            _ => (list.log_of(names[0]), None),
        };
        let is_one = list.one_log(names.iter().copied()).is_ok()
            || self.has_fault(Fault::ChanceDecides) && list.log_of(other) == number;
        let Some(log) = self.logs.get(&number).filter(|_| is_one) else { return };
        let asked = match self.fault {
            Some(Fault::OneStreamIsAskedFor) => &names[..1],
            Some(Fault::BranchesAreNotAskedFor) if source.is_some() => &[],
            _ => &names[..],
        };
        let ignores_list = matches!(
            self.fault,
            Some(
                Fault::ListComesLater
                    | Fault::OldListAllows
                    | Fault::BranchesGoAnywhere
                    | Fault::CutLogBegins
            )
        );
        let own = list_of(&log.leader);
        let is_given = ignores_list || names.iter().all(|name| own.log_of(name) == number);
        if is_given && asked.iter().all(|name| self.is_new(log, name)) {
            self.begins.push(Begin { log: number, names, source });
        }
    }

    fn begin(&mut self) -> Result<(), String> {
        if self.begins.is_empty() {
            return Ok(());
        }
        let at = self.random.index_below(self.begins.len());
        let Begin { log, names, source } = self.begins.swap_remove(at);
        let fault = self.fault;
        let Some(log) = self.logs.get_mut(&log) else { return Ok(()) };
        let appends: Vec<StreamAppend<'_>> = names
            .iter()
            .map(|name| {
                let create = StreamAppend::to(name).creating_new(StreamSettings::default());
                source.map_or(create.clone(), |source| create.branching(source, None))
            })
            .collect();
        if let Err(error) = log.append(&appends) {
            let is_ignored = match fault {
                Some(Fault::OldListAllows) => matches!(error, StreamError::InLog { .. }),
                Some(Fault::CutLogBegins) => error == StreamError::OldList,
                Some(Fault::ChanceDecides) => matches!(error, StreamError::SeveralLogs(_)),
                Some(Fault::BranchesGoAnywhere) => source.is_some(),
                _ => false,
            };
            if !is_ignored || names.iter().any(|name| has(&log.leader, name)) {
                return Ok(());
            }
            for name in &names {
                let stream = (*name).to_owned();
                let settings = StreamSettings::default();
                log.push(Operation::Create { stream, time_ms: 0, settings, branch: None });
            }
        }
        self.begun += 1;
        let together: Vec<&str> = names.into_iter().chain(source).collect();
        let number = log.number;
        let shared = FOLDERS[2].0;
        let parts = together.iter().map(|name| name.strip_prefix(shared)?.split('/').next());
        let parts: BTreeSet<_> = parts.collect();
        if number > 1 && parts.len() > 1 {
            return Err(format!("{together:?} are in log {number} by chance"));
        }
        Ok(())
    }

    fn delete(&mut self) {
        let number = self.any_log();
        let name = self.random.pick(&NAMES);
        // It may not exist.
        let _ = self.log(number).append(&[StreamAppend::to(name).deleting()]);
    }

    fn commit(&mut self) -> Result<(), String> {
        let number = self.any_log();
        let log = self.logs.get_mut(&number).unwrap();
        follow(&mut log.committed, &log.operations, log.leader.end_lsn());
        log.leader.settle(log.committed.end_lsn());
        for name in NAMES.iter().filter(|name| !self.brought_back.contains(**name)) {
            let with = self.logs.values().filter(|log| has(&log.committed, name));
            let with: Vec<u32> = with.map(|log| log.number).collect();
            if with.len() > 1 {
                return Err(format!("{name} is in the logs {with:?}"));
            }
        }
        Ok(())
    }

    fn catch_up(&mut self) {
        let number = self.any_log();
        let is_whole = self.random.one_in(2);
        let log = self.logs.get_mut(&number).unwrap();
        let end_lsn = log.committed.end_lsn();
        let next_lsn = log.behind.end_lsn().next().min(end_lsn);
        follow(&mut log.behind, &log.operations, if is_whole { end_lsn } else { next_lsn });
    }

    fn cut_back(&mut self) {
        let number = self.any_log();
        let end_lsn = self.logs[&number].committed.end_lsn().get();
        let kept = 1 + self.random.below(end_lsn);
        self.log(number).cut_back(Lsn::new(kept));
        // All nodes were stopped for that.
        self.begins.clear();
        for name in NAMES {
            let with = self
                .logs
                .values()
                .filter(|log| has(&log.leader, name) || has(&log.committed, name));
            if with.count() > 1 {
                self.brought_back.insert(name);
            }
        }
    }

    /// All replicas of a log are lost, and an operator gives its folder to a new one.
    fn lose(&mut self) {
        let number = self.any_log();
        if number > 1 && self.lost.is_empty() {
            self.logs.remove(&number);
            self.lost.insert(number);
        }
    }

    /// A node with an old list looks for a stream.
    fn look_up(&mut self) -> Result<(), String> {
        let name = self.random.pick(&NAMES);
        let mut list = list_of(&self.logs[&1].behind);
        'again: loop {
            for number in list.logs_with(name) {
                let Some(log) = self.logs.get(&number) else { return Ok(()) };
                let newer = list_of(&log.leader);
                if newer.version > list.version && !self.has_fault(Fault::OldListIsEnough) {
                    list = newer;
                    continue 'again;
                }
                let is_known = number > 1 || log.has_newest_list(&log.leader);
                if has(&log.leader, name) || has(&log.committed, name) || !is_known {
                    return Ok(());
                }
            }
            break;
        }
        let has_it = |log: &&OneLog| has(&log.leader, name) && has(&log.committed, name);
        match self.logs.values().find(has_it) {
            Some(log) => Err(format!("{name} was not found, and is in log {}", log.number)),
            None => Ok(()),
        }
    }

    fn step(&mut self) -> Result<(), String> {
        match self.random.below(100) {
            0..3 => self.add_logs(),
            3..15 => self.copy_list(),
            15..40 => self.prepare_begin(),
            40..55 => self.begin()?,
            55..62 => self.delete(),
            62..80 => self.commit()?,
            80..88 => self.catch_up(),
            88..95 => self.look_up()?,
            95..97 => {
                let number = self.any_log();
                self.log(number).fail_over();
            }
            97 if self.random.one_in(4) => self.cut_back(),
            98 if self.random.one_in(8) => self.lose(),
            _ => self.find_newest_list(),
        }
        Ok(())
    }
}

/// Returns how many streams began, and how many logs there were.
fn run(seed: u64, fault: Option<Fault>) -> Result<(usize, usize), String> {
    let mut world = World::new(seed, fault);
    for step in 0..STEPS {
        world.step().map_err(|broken| format!("seed {seed}, step {step}: {broken}"))?;
    }
    Ok((world.begun, world.logs.len()))
}

#[test]
fn a_name_is_in_one_log() {
    let mut begun = 0;
    let mut logs = 0;
    for seed in 0..SEEDS {
        let of_run = run(seed, None).unwrap();
        begun += of_run.0;
        logs += of_run.1;
    }
    // Otherwise the runs prove nothing.
    assert!(begun > 2000 && logs > 1200, "{begun} streams in {logs} logs");
}

#[test]
fn each_fault_is_noticed() {
    for fault in [
        Fault::NamesGoBack,
        Fault::ListIsNotCommitted,
        Fault::OldListAllows,
        Fault::NoLogIsAsked,
        Fault::AnyReplicaResponds,
        Fault::DeletionIsNotCommitted,
        Fault::OldListIsEnough,
        Fault::OneStreamIsAskedFor,
        Fault::ChanceDecides,
        Fault::BranchesGoAnywhere,
        Fault::BranchesAreNotAskedFor,
        Fault::CutLogBegins,
        Fault::ListComesLater,
    ] {
        let noticed = (0..10 * SEEDS).find(|seed| run(*seed, Some(fault)).is_err());
        assert!(noticed.is_some(), "{fault:?}");
    }
}
