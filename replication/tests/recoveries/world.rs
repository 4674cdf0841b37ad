//! One run: the clusters, the jobs that have begun, and what happens when a job ends.

use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;

use cairnlog_backup::{BackupError, read_replacement};
use cairnlog_datadir::wall_clock::simulate_time;
use cairnlog_engine::sim::SimDisk;
use cairnlog_server::sim::random::Random;

use crate::bucket::{Actor, Bucket, Sender};
use crate::cluster::Cluster;
use crate::history::{History, Ledger, Lineage};
use crate::jobs::{Job, Link, Weather};
use crate::log;
use crate::recovery::{Surveyed, Survivor, Switched, switch};
use crate::report::Report;
use crate::work::{JobResult, Outcome};

/// The share of runs in which the clocks of the machines differ, and by how much.
const SKEW_PER_MILLE: u64 = 400;
const SKEWS_MS: [i64; 5] = [0, 40_000, -40_000, 250_000, -250_000];
/// The share of jobs that meet a store with faults.
const BAD_WEATHER_PER_MILLE: u64 = 250;
/// The share of turns in which a job stops before its end, within this many requests.
const PAUSE_PER_MILLE: u64 = 400;
const PAUSE_REQUESTS_MAX: [u64; 3] = [3, 10, 40];
/// A paused job continues within one of these times.
const PAUSE_MS_MAX: [u64; 3] = [1000, 20_000, 150_000];
/// A job that hangs does so within this many requests, and for at least this long.
const HANG_REQUESTS_MAX: u64 = 12;
const HANG_MS: u64 = 70_000;

/// A job that has not ended.
pub(crate) struct Pending {
    pub(crate) job: Job<JobResult>,
    due_ms: u64,
    /// It may delete the forks of the owners that were replaced until this time.
    deletes_forks_until_ms: Option<u64>,
}

/// What a job is, besides its work.
#[derive(Clone, Copy)]
pub(crate) struct JobKind {
    pub(crate) name: &'static str,
    pub(crate) actor: Actor,
    pub(crate) skew_ms: i64,
    /// See [`Pending::deletes_forks_until_ms`].
    pub(crate) deletes_forks_until_ms: Option<u64>,
}

pub(crate) struct World {
    pub(crate) random: Random,
    pub(crate) bucket: Arc<Bucket>,
    pub(crate) has_skew: bool,
    /// From now on, no request fails and no job pauses.
    pub(crate) is_calm: bool,
    /// The next job pauses after a few requests, for longer than a recovery takes.
    pub(crate) hangs_next_job: bool,
    /// The lineages whose recovery has finished.
    pub(crate) clusters: BTreeMap<Lineage, Cluster>,
    pub(crate) ledgers: BTreeMap<Lineage, Ledger>,
    pub(crate) pending: Vec<Pending>,
    pub(crate) report: Report,
}

impl World {
    /// A world whose first cluster has two empty logs, and has not started.
    pub(crate) fn new(seed: u64, is_traced: bool) -> World {
        let mut random = Random::new(seed);
        let mut world = World {
            has_skew: random.per_mille(SKEW_PER_MILLE),
            random,
            bucket: Arc::new(Bucket::new(Lineage(1), is_traced)),
            is_calm: true,
            hangs_next_job: false,
            clusters: BTreeMap::new(),
            ledgers: BTreeMap::new(),
            pending: Vec::new(),
            report: Report::default(),
        };
        let now_ms = world.bucket.now_ms();
        simulate_time(now_ms);

        let logs = [(1, History::default()), (2, History::default())].into();
        let ledger = Ledger { logs, source: None, since_ms: now_ms, may_be_deleted: false };
        world.ledgers.insert(Lineage(1), ledger);
        let disks = [1, 2].map(|log| (log, world.create_log(Lineage(1), log))).into();
        let skew_ms = world.draw_skew_ms();
        world.clusters.insert(Lineage(1), Cluster::new(Lineage(1), disks, now_ms, skew_ms));
        world
    }

    pub(crate) fn create_log(&mut self, lineage: Lineage, log: u32) -> SimDisk {
        let log_id = self.random.number().into();
        log::create(self.random.number(), log_id, lineage.id_of(log))
    }

    pub(crate) fn cluster(&mut self, lineage: Lineage) -> &mut Cluster {
        self.clusters.get_mut(&lineage).expect("the cluster exists")
    }

    pub(crate) fn history_mut(&mut self, lineage: Lineage, log: u32) -> &mut History {
        let ledger = self.ledgers.get_mut(&lineage).expect("each lineage has a ledger");
        ledger.logs.entry(log).or_default()
    }

    /// Whether this is an earlier owner, or a guest from whose directory an owner has continued.
    pub(crate) fn is_replaced(&self, lineage: Lineage) -> bool {
        let replaces =
            |owner: &Lineage| *owner == lineage || self.ledgers[owner].source == Some(lineage);
        lineage != self.bucket.owner() && self.bucket.owners().iter().any(replaces)
    }

    pub(crate) fn draw_skew_ms(&mut self) -> i64 {
        if self.has_skew { self.random.pick(&SKEWS_MS) } else { 0 }
    }

    pub(crate) fn pass_ms(&mut self, passed_ms: u64) {
        self.bucket.pass_ms(passed_ms);
        simulate_time(self.bucket.now_ms());
        for log in self.clusters.values_mut().flat_map(|cluster| cluster.logs.values_mut()) {
            log.pass_ms(passed_ms);
        }
    }

    /// Adds the ledger of a lineage that continues with these logs.
    pub(crate) fn add_ledger(&mut self, logs: &BTreeMap<u32, Survivor>, since_ms: u64) -> Lineage {
        let lineage = Lineage(u32::try_from(self.ledgers.len()).unwrap() + 1);
        let source = Some(logs[&1].lineage);
        let mut ledger = Ledger { logs: BTreeMap::new(), source, since_ms, may_be_deleted: false };
        for (log, survivor) in logs {
            let Survivor { lineage: source, end_lsn, .. } = survivor;
            self.bucket.trace(|| format!("{lineage:?} has log {log} of {source:?} to {end_lsn}"));
            ledger.logs.insert(*log, self.ledgers[source].logs[log].before(*end_lsn));
        }
        self.ledgers.insert(lineage, ledger);
        lineage
    }

    /// Promotes the logs. The cluster does not run yet.
    pub(crate) fn add_cluster(
        &mut self,
        lineage: Lineage,
        logs: BTreeMap<u32, Survivor>,
        skew_ms: i64,
    ) {
        let mut disks = BTreeMap::new();
        for (log, Survivor { disk, .. }) in logs {
            log::promote(&disk, lineage.id_of(log));
            disks.insert(log, disk);
        }
        self.clusters.insert(lineage, Cluster::new(lineage, disks, self.bucket.now_ms(), skew_ms));
    }

    fn draw_weather(&mut self) -> Weather {
        if self.is_calm || !self.random.per_mille(BAD_WEATHER_PER_MILLE) {
            return Weather::Calm;
        }
        let requests_max = self.random.pick(&PAUSE_REQUESTS_MAX);
        let down = Weather::DownAfter { requests: self.random.below(requests_max) };
        let failing = Weather::Failing { per_mille: self.random.pick(&[30, 200]) };
        self.random.pick(&[down, failing])
    }

    /// Begins a job, and gives it its first turn.
    pub(crate) fn begin(
        &mut self,
        kind: JobKind,
        work: impl FnOnce(&Arc<Link>) -> JobResult + Send + 'static,
    ) {
        let JobKind { name, actor, skew_ms, deletes_forks_until_ms } = kind;
        let sender = self.bucket.new_sender(actor);
        let weather = self.draw_weather();
        self.bucket.trace(|| format!("job {} begins: {name}, {actor:?}, {weather:?}", sender.job));
        let link = Link::new(&self.bucket, sender, skew_ms, weather, self.random.number());
        let job = Job::new(link, move |link| work(&link));
        self.run_turn(Pending { job, due_ms: 0, deletes_forks_until_ms });
    }

    /// Gives a turn to each job that is due.
    pub(crate) fn run_due_jobs(&mut self) {
        let now_ms = self.bucket.now_ms();
        let is_due = |pending: &mut Pending| pending.due_ms <= now_ms;
        let due: Vec<Pending> = self.pending.extract_if(.., is_due).collect();
        for pending in due {
            self.run_turn(pending);
        }
    }

    fn run_turn(&mut self, mut pending: Pending) {
        let sender = pending.job.sender();
        if let Some(until_ms) = pending.deletes_forks_until_ms {
            self.allow_deletion_of_forks(sender.actor, until_ms);
        }
        let mut requests = u64::MAX;
        let mut pause_ms = 0;
        if take(&mut self.hangs_next_job) {
            requests = 1 + self.random.below(HANG_REQUESTS_MAX);
            pause_ms = HANG_MS + self.random.below(HANG_MS);
        } else if !self.is_calm && self.random.per_mille(PAUSE_PER_MILLE) {
            let requests_max = self.random.pick(&PAUSE_REQUESTS_MAX);
            requests = 1 + self.random.below(requests_max);
            let pause_ms_max = self.random.pick(&PAUSE_MS_MAX);
            pause_ms = self.random.below(pause_ms_max);
        }
        match pending.job.advance(requests) {
            Some(Ok(outcome)) => self.handle_outcome(sender, outcome),
            Some(Err(error)) => self.handle_error(sender, &error),
            None => {
                pending.due_ms = pending.job.wake_ms().max(self.bucket.now_ms() + pause_ms);
                self.pending.push(pending);
            }
        }
        self.check_histories_stay();
        self.check_unfinished_copies();
    }

    /// Notes which forks a job may delete: those of the owners before its own.
    fn allow_deletion_of_forks(&mut self, actor: Actor, until_ms: u64) {
        let mut owners = self.bucket.owners();
        if let Actor::Server(lineage) = actor {
            let index = owners.iter().position(|owner| *owner == lineage);
            owners.truncate(index.map_or(0, |index| index + 1));
        }
        for (index, owner) in owners.iter().enumerate() {
            // In log 2, the successor is a later one if the first has not finished.
            let mut successors = owners[index + 1..].iter();
            if successors.any(|successor| self.ledgers[successor].since_ms <= until_ms) {
                self.ledgers.get_mut(owner).expect("it has a ledger").may_be_deleted = true;
            }
        }
    }

    fn handle_outcome(&mut self, sender: Sender, outcome: Outcome) {
        self.bucket.trace(|| format!("job {} ends: {outcome}", sender.job));
        match (sender.actor, outcome) {
            (Actor::Server(lineage), Outcome::Copied { log, end_lsn }) => {
                let history = self.history_mut(lineage, log);
                history.backed_up_lsn = history.backed_up_lsn.max(end_lsn);
            }
            (Actor::Server(lineage), Outcome::Erased { log, end_lsn }) => {
                self.check_erasure(sender.job, lineage, log, end_lsn);
            }
            (Actor::Server(lineage), Outcome::ReadHead { replacement, was_replaced }) => {
                let cluster = self.cluster(lineage);
                if let Some(lineages) = replacement {
                    cluster.handle_lineages(&lineages);
                }
                cluster.knows_replacement |= was_replaced;
            }
            (_, Outcome::Surveyed(surveyed)) => self.begin_switch(surveyed),
            (Actor::Recovery(lineage), Outcome::Switched(switched)) => {
                self.finish_recovery(lineage, switched);
            }
            (_, Outcome::Pruned) => self.report.prunes += 1,
            (_, Outcome::Refused(_)) => {}
            (actor, outcome) => panic!("{actor:?} cannot have the outcome {outcome}"),
        }
    }

    /// Fails unless the simulation has caused the error.
    fn handle_error(&mut self, sender: Sender, error: &BackupError) {
        self.bucket.trace(|| format!("job {} fails: {error}", sender.job));
        match (sender.actor, error) {
            (_, BackupError::Store(_)) => self.report.failed_jobs += 1,
            (Actor::Recovery(_), BackupError::Busy | BackupError::Replaced) => {
                self.report.lost_races += 1;
            }
            (_, BackupError::Busy)
            | (Actor::Operator, BackupError::Replaced | BackupError::UnfinishedRecovery) => {}
            (Actor::Server(lineage), _) if lineage != self.bucket.owner() => {
                self.report.refused_jobs += 1;
                if matches!(error, BackupError::Replaced) {
                    self.begin_reading_head(lineage);
                }
            }
            // A later copy has overtaken this one, whose snapshot ends before the backup.
            (Actor::Server(_), BackupError::Diverged(_)) => {}
            _ => panic!("{sender:?} fails: {error}"),
        }
    }

    pub(crate) fn server_job(&self, name: &'static str, lineage: Lineage) -> JobKind {
        let skew_ms = self.clusters[&lineage].skew_ms;
        JobKind { name, actor: Actor::Server(lineage), skew_ms, deletes_forks_until_ms: None }
    }

    pub(crate) fn begin_reading_head(&mut self, lineage: Lineage) {
        let kind = self.server_job("read of the head", lineage);
        let log_id = self.cluster(lineage).log(1).log_id();
        let was_replaced = self.is_replaced(lineage);
        self.begin(kind, move |link| {
            let replacement = read_replacement(&**link, log_id, lineage.id_of(1))?;
            Ok(Outcome::ReadHead { replacement, was_replaced })
        });
    }

    fn begin_switch(&mut self, surveyed: Surveyed) {
        let skew_ms = surveyed.skew_ms;
        let since_ms = self.bucket.now_ms().saturating_add_signed(skew_ms);
        let lineage = self.add_ledger(&surveyed.logs, since_ms);
        let actor = Actor::Recovery(lineage);
        let kind = JobKind { name: "switch", actor, skew_ms, deletes_forks_until_ms: None };
        self.begin(kind, move |link| switch(link, lineage, surveyed, since_ms));
    }

    fn finish_recovery(&mut self, lineage: Lineage, switched: Switched) {
        for (log, survivor) in &switched.logs {
            self.history_mut(lineage, *log).backed_up_lsn = survivor.end_lsn;
        }
        self.add_cluster(lineage, switched.logs, switched.skew_ms);
        self.report.recoveries += 1;
        self.check_some_points();
    }
}
