//! A cluster with its logs: appends, stops and starts, and what it does when it finds that a
//! recovery has replaced it.

use std::collections::BTreeMap;

use cairnlog_engine::sim::{PowerCut, SimDisk};
use cairnlog_protocol::lineages::Lineages;

use crate::history::Lineage;
use crate::log::Log;

pub(crate) struct Cluster {
    pub(crate) lineage: Lineage,
    /// By how much its clock is ahead.
    pub(crate) skew_ms: i64,
    /// By their numbers.
    pub(crate) logs: BTreeMap<u32, Log>,
    /// The disks of a follower, which has the logs as they were some time ago.
    pub(crate) follower: BTreeMap<u32, SimDisk>,
    pub(crate) is_running: bool,
    /// Whether it has read the head of log 1 since a recovery replaced it.
    pub(crate) knows_replacement: bool,
}

impl Cluster {
    /// A cluster that has not started yet.
    pub(crate) fn new(
        lineage: Lineage,
        disks: BTreeMap<u32, SimDisk>,
        now_ms: u64,
        skew_ms: i64,
    ) -> Cluster {
        let clock_ms = now_ms.saturating_add_signed(skew_ms);
        let logs = disks.into_iter().map(|(log, disk)| (log, Log::open(disk, clock_ms))).collect();
        let mut cluster = Cluster {
            lineage,
            skew_ms,
            logs,
            follower: BTreeMap::new(),
            is_running: false,
            knows_replacement: false,
        };
        cluster.follower = cluster.copy_of_disks();
        cluster
    }

    pub(crate) fn log(&mut self, log: u32) -> &mut Log {
        self.logs.get_mut(&log).expect("the cluster has this log")
    }

    pub(crate) fn copy_of_disks(&self) -> BTreeMap<u32, SimDisk> {
        self.logs.iter().map(|(number, log)| (*number, log.copy_of_disk())).collect()
    }

    pub(crate) fn copy_of_follower(&self) -> BTreeMap<u32, SimDisk> {
        self.follower.iter().map(|(log, disk)| (*log, disk.after(PowerCut::KeepingAll))).collect()
    }

    /// Opens the logs again, with the lineages that log 1 has stored, and holds elections.
    pub(crate) fn start(&mut self, now_ms: u64) {
        let stored = self.log(1).node.lineages.clone();
        let clock_ms = now_ms.saturating_add_signed(self.skew_ms);
        for log in self.logs.values_mut() {
            *log = Log::open(log.copy_of_disk(), clock_ms);
        }
        self.handle_lineages(&stored);
        for log in self.logs.values_mut() {
            log.campaign();
        }
        self.is_running = true;
    }

    /// Passes a report to log 1, and its conflict to the other logs, as a server does.
    pub(crate) fn handle_lineages(&mut self, lineages: &Lineages) {
        self.log(1).node.handle_lineages(lineages);
        let conflict = self.log(1).node.lineage_conflict();
        for (number, log) in &mut self.logs {
            if *number > 1 {
                log.node.handle_first_log_conflict(conflict);
            }
            log.run_actions();
        }
    }
}
