//! What clients, servers, operators and disasters do in a run. The seed chooses each step.

use std::collections::BTreeMap;
use std::time::Duration;

use cairnlog_backup::{Kept, Target};
use cairnlog_engine::Lsn;
use cairnlog_engine::streams::{StreamAppend, StreamSettings};

use crate::bucket::Actor;
use crate::history::{Change, Entry, Lineage, record};
use crate::log::Log;
use crate::recovery::{Order, Survivor, survey};
use crate::report::Report;
use crate::work::{CopyKind, Leader, prune_by_hand};
use crate::world::{JobKind, World};

const STEPS: u64 = 150;
const STEP_MS_MAX: u64 = 8000;
/// Longer than the backup keeps an object that is no longer listed.
const IDLE_MS: u64 = 700_000;
/// The values of `backup_keep_for`.
const KEEP_FOR_MS: [u64; 3] = [20_000, 200_000, 1_500_000];
const STREAMS: [&str; 3] = ["orders", "mails", "customer"];
/// About ten records fill a segment.
const RECORD_BYTES_MAX: u64 = 12_000;

#[derive(Clone, Copy, Debug)]
enum Step {
    Append,
    DeleteStream,
    Copy,
    Prune,
    Erase,
    AddLog,
    /// The follower catches up.
    Replicate,
    /// A cluster stops, and usually an operator recovers.
    Disaster,
    /// An operator recovers, whether or not a cluster runs.
    Recover,
    /// A cluster starts that was lost, or has just been recovered.
    Start,
    /// An operator continues with a directory without `recover`, which makes it a guest.
    Promote,
    PruneByHand,
    DeliverLateWrite,
    Idle,
    Check,
}

/// The steps, each with its weight.
const WEIGHTS: [(Step, u64); 15] = [
    (Step::Append, 50),
    (Step::DeleteStream, 6),
    (Step::Copy, 45),
    (Step::Prune, 14),
    (Step::Erase, 3),
    (Step::AddLog, 3),
    (Step::Replicate, 5),
    (Step::Disaster, 5),
    (Step::Recover, 3),
    (Step::Start, 6),
    (Step::Promote, 1),
    (Step::PruneByHand, 2),
    (Step::DeliverLateWrite, 5),
    (Step::Idle, 1),
    (Step::Check, 4),
];

impl World {
    /// Panics if a guarantee is violated.
    pub(crate) fn run(mut self) -> Report {
        self.start(Lineage(1));
        for log in [1, 2] {
            self.append(Leader { lineage: Lineage(1), log });
            self.copy(Leader { lineage: Lineage(1), log }, CopyKind::Routine);
        }
        self.is_calm = false;
        for _ in 0..STEPS {
            let passed_ms = 1 + self.random.below(STEP_MS_MAX);
            self.pass_ms(passed_ms);
            self.run_due_jobs();
            let step = self.draw_step();
            self.take(step);
        }
        self.finish();
        self.report
    }

    fn draw_step(&mut self) -> Step {
        let owner = self.clusters.get(&self.bucket.owner());
        let is_down = owner.is_none_or(|owner| !owner.is_running);
        let is_recovering = self.pending.iter().any(|pending| {
            matches!(pending.job.sender().actor, Actor::Operator | Actor::Recovery(_))
        });
        // Somebody soon does something about an outage.
        if is_down && !is_recovering && self.random.per_mille(500) {
            return if owner.is_some() { Step::Start } else { Step::Recover };
        }
        self.random.pick_weighted(&WEIGHTS)
    }

    fn take(&mut self, step: Step) {
        match (step, self.pick_leader()) {
            (Step::Append, Some(leader)) => self.append(leader),
            (Step::DeleteStream, Some(leader)) => self.delete_stream(leader),
            (Step::Copy, Some(leader)) => self.copy(leader, CopyKind::Routine),
            (Step::Prune, Some(leader)) => self.prune(leader),
            (Step::Erase, Some(leader)) => self.erase(leader),
            (Step::AddLog, Some(leader)) => self.add_log(leader.lineage),
            (Step::Replicate, Some(leader)) => {
                let cluster = self.cluster(leader.lineage);
                cluster.follower = cluster.copy_of_disks();
            }
            (Step::Disaster, Some(leader)) => {
                self.outrun_backup(leader);
                self.strike(leader.lineage);
            }
            (Step::Recover, _) => self.recover(),
            (Step::Start, _) => self.start_any(),
            (Step::Promote, _) => self.promote(),
            (Step::PruneByHand, _) => self.prune_by_hand(),
            (Step::DeliverLateWrite, _) => {
                self.report.late_writes += u64::from(self.bucket.deliver_delayed());
            }
            (Step::Idle, _) => self.pass_ms(IDLE_MS),
            (Step::Check, _) => self.check_some_points(),
            (_, None) => {}
        }
    }

    /// A log of a running cluster, usually of the owner.
    fn pick_leader(&mut self) -> Option<Leader> {
        let owner = self.bucket.owner();
        let mut leaders = Vec::new();
        for cluster in self.clusters.values().filter(|cluster| cluster.is_running) {
            let lineage = cluster.lineage;
            let weight = if lineage == owner { 6 } else { 1 };
            leaders.extend(cluster.logs.keys().map(|log| (Leader { lineage, log: *log }, weight)));
        }
        (!leaders.is_empty()).then(|| self.random.pick_weighted(&leaders))
    }

    fn log(&mut self, leader: Leader) -> &mut Log {
        self.cluster(leader.lineage).log(leader.log)
    }

    /// Returns whether the append is acknowledged (RECOVERIES-3, RECOVERIES-4).
    fn submit(&mut self, leader: Leader, append: StreamAppend<'_>) -> bool {
        let is_acknowledged = self.log(leader).append(append);
        if self.cluster(leader.lineage).knows_replacement {
            assert!(!is_acknowledged, "RECOVERIES-3: {leader:?} is replaced, and acknowledges");
            self.report.fenced_appends += u64::from(leader.log == 2);
        } else if !self.is_replaced(leader.lineage) {
            assert!(is_acknowledged, "RECOVERIES-4: {leader:?} is not replaced, and has stopped");
            self.report.appends_of_guests += u64::from(leader.lineage != self.bucket.owner());
        }
        is_acknowledged
    }

    fn note(&mut self, leader: Leader, stream: &str, change: Change) {
        let end_lsn = self.log(leader).end_lsn();
        self.bucket.trace(|| format!("{leader:?} ends at {end_lsn}: {change:?} in {stream}"));
        let entry =
            Entry { end_lsn, time_ms: self.bucket.now_ms(), stream: stream.to_owned(), change };
        self.history_mut(leader.lineage, leader.log).entries.push(entry);
    }

    fn append(&mut self, leader: Leader) {
        for _ in 0..=self.random.below(4) {
            self.report.records += 1;
            let number = self.report.records;
            let bytes = record(number, self.random.below(RECORD_BYTES_MAX).try_into().unwrap());
            let stream = self.random.pick(&STREAMS);
            let append = StreamAppend::to(stream).creating(StreamSettings::default());
            if self.submit(leader, append.record(&bytes)) {
                self.note(leader, stream, Change::Append { number });
            }
        }
    }

    fn delete_stream(&mut self, leader: Leader) {
        let stream = self.random.pick(&STREAMS);
        let exists = self.history_mut(leader.lineage, leader.log).streams().contains_key(stream);
        if exists && self.submit(leader, StreamAppend::to(stream).deleting()) {
            self.note(leader, stream, Change::Delete);
        }
    }

    fn copy(&mut self, leader: Leader, kind: CopyKind) {
        if self.random.per_mille(500) {
            self.log(leader).run_upkeep();
        }
        let source = self.log(leader).snapshot();
        let job = self.server_job("copy", leader.lineage);
        self.begin(job, move |link| leader.copy(link, source, kind));
    }

    fn prune(&mut self, leader: Leader) {
        // A server prunes a log only after it has copied it. A guest's prunes must do no harm.
        let has_copied = self.history_mut(leader.lineage, leader.log).backed_up_lsn > Lsn::NONE;
        if !has_copied && leader.lineage == self.bucket.owner() {
            return;
        }
        let mut job = self.server_job("prune", leader.lineage);
        let clock_ms = self.bucket.now_ms().saturating_add_signed(job.skew_ms);
        let mut since_ms = clock_ms - self.random.pick(&KEEP_FOR_MS);
        if self.random.per_mille(500) {
            // The newest fork is about to expire, so only that fork holds the prune back.
            since_ms = clock_ms.min(self.ledgers[&leader.lineage].since_ms - 1);
        }
        job.deletes_forks_until_ms = Some(since_ms);
        self.begin(job, move |link| leader.prune(link, since_ms));
    }

    fn erase(&mut self, leader: Leader) {
        self.delete_stream(leader);
        let end_lsn = self.log(leader).end_lsn();
        if !self.submit(leader, StreamAppend::to_log().erasing(end_lsn)) {
            return;
        }
        // The backup needs a checkpoint after the segment that the erasure has ended.
        self.append(leader);
        self.log(leader).run_upkeep();
        let source = self.log(leader).snapshot();
        let mut job = self.server_job("erasure", leader.lineage);
        job.deletes_forks_until_ms = Some(u64::MAX);
        self.begin(job, move |link| leader.erase(link, source, end_lsn));
    }

    fn prune_by_hand(&mut self) {
        let period_ms = self.random.pick(&KEEP_FOR_MS);
        let time = self.random.pick(&[None, Some(Duration::from_millis(period_ms))]);
        let kept = Kept { checkpoints: self.random.pick(&[1, 3]), time };
        // The job reads its clock in its first turn.
        let until_ms = if time.is_some() { self.bucket.now_ms() - period_ms } else { u64::MAX };
        let job = JobKind {
            name: "backup prune",
            actor: Actor::Operator,
            skew_ms: 0,
            deletes_forks_until_ms: Some(until_ms),
        };
        self.begin(job, move |link| prune_by_hand(link, kept));
    }

    /// Gives a cluster a new log 2, if its recovery has dropped that log.
    fn add_log(&mut self, lineage: Lineage) {
        let cluster = self.cluster(lineage);
        if cluster.logs.contains_key(&2) || cluster.knows_replacement {
            return;
        }
        let disk = self.create_log(lineage, 2);
        self.cluster(lineage).logs.insert(2, Log::open(disk, 0));
        self.history_mut(lineage, 2);
        self.start(lineage);
    }

    fn start(&mut self, lineage: Lineage) {
        self.bucket.trace(|| format!("{lineage:?} starts"));
        let now_ms = self.bucket.now_ms();
        self.cluster(lineage).start(now_ms);
        self.begin_reading_head(lineage);
    }

    /// Starts a cluster that does not run, usually the owner.
    fn start_any(&mut self) {
        let owner = self.bucket.owner();
        let stopped = self.clusters.values().filter(|cluster| !cluster.is_running);
        let weight = |lineage| if lineage == owner { 8 } else { 1 };
        let choices: Vec<_> =
            stopped.map(|cluster| (cluster.lineage, weight(cluster.lineage))).collect();
        if !choices.is_empty() {
            let lineage = self.random.pick_weighted(&choices);
            self.start(lineage);
        }
    }

    /// Often gives a log records and a checkpoint that the backup lacks.
    fn outrun_backup(&mut self, leader: Leader) {
        if self.random.per_mille(700) {
            self.append(leader);
            self.log(leader).run_upkeep();
        }
    }

    /// Stops a cluster in order, kills it, or cuts it off while its jobs continue.
    fn strike(&mut self, lineage: Lineage) {
        self.bucket.trace(|| format!("{lineage:?} stops"));
        match self.random.below(4) {
            0 => {
                let logs: Vec<u32> = self.cluster(lineage).logs.keys().copied().collect();
                for log in logs {
                    self.copy(Leader { lineage, log }, CopyKind::Last);
                }
            }
            1 => self.pending.retain(|job| job.job.sender().actor != Actor::Server(lineage)),
            _ => self.hang_jobs_of(lineage),
        }
        self.cluster(lineage).is_running = false;
        for _ in 0..self.random.pick(&[0, 1, 1, 1, 2, 2]) {
            self.recover();
        }
    }

    /// Leaves a cluster with jobs that may still run after a recovery.
    fn hang_jobs_of(&mut self, lineage: Lineage) {
        let logs: Vec<u32> = self.cluster(lineage).logs.keys().copied().collect();
        let leader = Leader { lineage, log: self.random.pick(&logs) };
        self.hangs_next_job = true;
        match self.random.below(4) {
            0 => self.copy(leader, CopyKind::Routine),
            1 => self.erase(leader),
            _ => self.prune(leader),
        }
        self.hangs_next_job = false;
    }

    /// The logs in the directory of a node of any cluster, usually of the owner.
    fn pick_directory(&mut self) -> BTreeMap<u32, Survivor> {
        let owner = self.bucket.owner();
        let weight = |lineage| if lineage == owner { 3 } else { 1 };
        let choices: Vec<_> =
            self.clusters.keys().map(|lineage| (*lineage, weight(*lineage))).collect();
        let cluster = &self.clusters[&self.random.pick_weighted(&choices)];
        let is_follower = self.random.per_mille(500);
        let disks = if is_follower { cluster.copy_of_follower() } else { cluster.copy_of_disks() };
        disks.into_iter().map(|(log, disk)| (log, Survivor::of(disk, cluster.lineage))).collect()
    }

    fn recover(&mut self) {
        let mut directory = self.pick_directory();
        let mut target = Some(Target::End);
        match self.random.below(10) {
            0..=2 => directory.clear(),
            3..=4 => {
                directory.clear();
                let earlier_ms = self.random.below(200_000);
                target = Some(Target::Time(self.bucket.now_ms() - earlier_ms));
            }
            5 => {
                directory.remove(&self.random.pick(&[1, 2]));
            }
            6 => {
                directory.remove(&2);
                target = None;
            }
            _ => target = None,
        }
        self.begin_survey(directory, target);
    }

    fn begin_survey(&mut self, directory: BTreeMap<u32, Survivor>, target: Option<Target>) {
        let skew_ms = self.draw_skew_ms();
        let order = Order { directory, target, skew_ms };
        let actor = Actor::Operator;
        let job = JobKind { name: "survey", actor, skew_ms, deletes_forks_until_ms: None };
        self.begin(job, move |link| survey(link, order));
    }

    fn promote(&mut self) {
        let logs = self.pick_directory();
        let lineage = self.add_ledger(&logs, self.bucket.now_ms());
        let skew_ms = self.draw_skew_ms();
        self.add_cluster(lineage, logs, skew_ms);
        self.start(lineage);
    }

    /// Ends the faults. One recovery must then be enough, and the owner must reach the backup.
    fn finish(&mut self) {
        self.bucket.trace(|| "the faults end".to_owned());
        self.is_calm = true;
        self.finish_jobs();
        while self.bucket.deliver_delayed() {}
        if !self.clusters.contains_key(&self.bucket.owner()) {
            self.begin_survey(BTreeMap::new(), Some(Target::End));
            self.finish_jobs();
        }
        let owner = self.bucket.owner();
        assert!(self.clusters.contains_key(&owner), "RECOVERIES-8: the last recovery has failed");
        self.check_all_points();

        self.start(owner);
        let erasures_before = self.report.erasures;
        let logs: Vec<u32> = self.cluster(owner).logs.keys().copied().collect();
        let leader = Leader { lineage: owner, log: self.random.pick(&logs) };
        self.erase(leader);
        assert!(self.report.erasures > erasures_before, "RECOVERIES-8: {leader:?} cannot erase");
        self.check_all_points();

        let owners = self.bucket.owners();
        let unfinished = owners.iter().filter(|owner| !self.clusters.contains_key(owner));
        self.report.unfinished_recoveries += unfinished.count() as u64;
    }

    fn finish_jobs(&mut self) {
        while !self.pending.is_empty() {
            self.pass_ms(STEP_MS_MAX);
            self.run_due_jobs();
        }
    }
}
