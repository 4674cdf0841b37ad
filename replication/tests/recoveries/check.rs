//! Compares the backup with the ledgers. The checks run between any two requests of the jobs.

use cairnlog_backup::points::{Choice, RestorePoints, SelectError};
use cairnlog_backup::{
    Heads, LogStore, RestoreError, Store, Target, logs_in, open_history, read_manifest,
};
use cairnlog_datadir::wall_clock::simulate_time;
use cairnlog_engine::Lsn;

use crate::history::{Change, History, Lineage};
use crate::log::streams_on;
use crate::recovery::{Restored, restore};
use crate::world::World;

/// Restores a log, and compares it with `expected`. Returns its end.
fn compare(
    store: &dyn Store,
    log: u32,
    target: Target,
    expected: &History,
) -> Result<Lsn, RestoreError> {
    let Restored { disk, end_lsn } = restore(store, log, target)?;
    let point = format!("log {log} at {target:?}, which is LSN {end_lsn}");
    let streams = streams_on(&disk).unwrap_or_else(|error| panic!("{point}: {error}"));
    assert_eq!(streams, expected.before(end_lsn).streams(), "RECOVERIES-1: {point}");
    Ok(end_lsn)
}

impl World {
    fn history(&self, lineage: Lineage, log: u32) -> &History {
        let history = self.ledgers[&lineage].logs.get(&log);
        history.unwrap_or_else(|| panic!("RECOVERIES-1: {lineage:?} has never had log {log}"))
    }

    fn points(&self) -> RestorePoints {
        simulate_time(self.bucket.now_ms());
        RestorePoints::of_store(self.bucket.store())
    }

    /// RECOVERIES-1 and RECOVERIES-7, for a random choice of the points.
    pub(crate) fn check_some_points(&mut self) {
        let owners = self.bucket.owners();
        let lineage = self.random.pick(&owners);
        self.check_lineage(lineage);
        self.check_time();
    }

    /// RECOVERIES-1 and RECOVERIES-7, for each history.
    pub(crate) fn check_all_points(&mut self) {
        for lineage in self.bucket.owners() {
            self.check_lineage(lineage);
            self.check_time();
        }
    }

    /// RECOVERIES-7. Reads only the heads, so it can run after each turn of a job.
    pub(crate) fn check_histories_stay(&self) {
        let heads = Heads::read(&*self.bucket.store()).unwrap();
        for lineage in self.bucket.owners() {
            let ledger = &self.ledgers[&lineage];
            let is_owed = ledger.logs[&1].backed_up_lsn > Lsn::NONE && !ledger.may_be_deleted;
            let is_kept = heads.has_history(lineage.id_of(1));
            assert!(is_kept || !is_owed, "RECOVERIES-7: the backup has lost {lineage:?}");
        }
    }

    /// Restores the end of each log of a lineage, and one of its other points.
    fn check_lineage(&mut self, lineage: Lineage) {
        self.bucket.trace(|| format!("checks {lineage:?}"));
        let id = lineage.id_of(1);
        let heads = Heads::read(&*self.bucket.store()).unwrap();
        let listed = self.points().histories().unwrap();
        let store = match listed.into_iter().find(|history| history.lineage_id == Some(id)) {
            _ if !heads.has_history(id) => return self.check_histories_stay(),
            Some(history) => history.store,
            // It is not listed if a later history has all its records.
            None => open_history(self.bucket.store(), &heads, id).unwrap(),
        };

        let logs: Vec<u32> = logs_in(&*store).unwrap().into_iter().map(|(log, _)| log).collect();
        for (log, history) in &self.ledgers[&lineage].logs {
            let is_owed = history.backed_up_lsn > Lsn::FIRST;
            assert!(logs.contains(log) || !is_owed, "RECOVERIES-7: {lineage:?} lacks log {log}");
        }
        for log in logs {
            self.check_log(&*store, lineage, log);
        }
        self.report.restored_forks += u64::from(lineage != self.bucket.owner());
    }

    fn check_log(&mut self, store: &dyn Store, lineage: Lineage, log: u32) {
        let manifest = read_manifest(&LogStore::new(store, log)).unwrap();
        let ranges = manifest.spans.iter().flat_map(|span| manifest.restorable_ranges(span));
        let ranges: Vec<_> = ranges.filter(|lsns| lsns.end > Lsn::FIRST).collect();
        let mut lsns = Vec::new();
        for range in &ranges {
            let inner = range.start.plus(self.random.below(range.end.since(range.start) + 1));
            lsns.extend([range.start, inner].into_iter().filter(|lsn| *lsn > Lsn::FIRST));
        }
        let mut targets = Vec::from_iter(ranges.last().map(|_| Target::End));
        if !lsns.is_empty() {
            targets.push(Target::Lsn(self.random.pick(&lsns)));
        }

        let history = self.history(lineage, log);
        let mut end_lsn = Lsn::FIRST;
        for target in targets {
            match compare(store, log, target, history) {
                Ok(restored_lsn) => end_lsn = end_lsn.max(restored_lsn),
                Err(error) => panic!("RECOVERIES-1: {lineage:?}, log {log}, {target:?}: {error}"),
            }
        }
        let owed_lsn = history.backed_up_lsn;
        assert!(
            end_lsn >= owed_lsn,
            "RECOVERIES-7: log {log} of {lineage:?} ends at LSN {end_lsn}, and had {owed_lsn}"
        );
    }

    /// Restores a time whose later records an unfinished copy has listed. A random time rarely is
    /// one: the other log must be complete beyond it.
    pub(crate) fn check_unfinished_copies(&mut self) {
        // Otherwise the ledgers do not tell which records precede a time.
        if self.has_skew {
            return;
        }
        let heads = Heads::read(&*self.bucket.store()).unwrap();
        let newest_ms = heads.logs.values().map(|head| head.complete_ms).max().unwrap_or(0);
        for (log, head) in &heads.logs {
            let ledger = &self.ledgers[&Lineage::of_id(head.owner().id)];
            let Some(history) = ledger.logs.get(log) else { continue };
            let has_later_records = history
                .entries
                .iter()
                .any(|entry| entry.end_lsn <= head.end_lsn && entry.time_ms > head.complete_ms);
            let time_ms = head.complete_ms + 1;
            if has_later_records && head.complete_ms > 0 && time_ms <= newest_ms {
                let restored_lsn = self.check_log_at(*log, time_ms);
                let is_inside = restored_lsn.is_some_and(|lsn| lsn < head.end_lsn);
                self.report.times_in_unfinished_copies += u64::from(is_inside);
            }
        }
    }

    /// Restores a random time.
    fn check_time(&mut self) {
        let first_ms = self.ledgers[&Lineage(1)].since_ms;
        let time_ms = first_ms + self.random.below(self.bucket.now_ms() - first_ms + 1);
        let log = self.random.pick(&[1, 2]);
        self.check_log_at(log, time_ms);
    }

    /// Without clock skew, a restore to a time has the records before that time. Returns its end,
    /// if the backup has that point.
    fn check_log_at(&mut self, log: u32, time_ms: u64) -> Option<Lsn> {
        let first_ms = self.ledgers[&Lineage(1)].since_ms;
        self.bucket.trace(|| format!("checks log {log} at the time {}", time_ms - first_ms));
        let selected = match self.points().select(Choice::Time(time_ms)) {
            Ok(history) => history,
            Err(SelectError::Backup(error)) => panic!("cannot select the time {time_ms}: {error}"),
            Err(_) => return None,
        };
        let lineage = Lineage::of_id(selected.lineage_id.expect("the backup has an owner"));
        let history = self.ledgers[&lineage].logs.get(&log)?;
        if !logs_in(&*selected.store).unwrap().iter().any(|(found, _)| *found == log) {
            return None;
        }

        let expected = if self.has_skew { history.clone() } else { history.before_time(time_ms) };
        match compare(&*selected.store, log, Target::Time(time_ms), &expected) {
            Ok(end_lsn) => {
                if !self.has_skew && !selected.is_substitute {
                    self.check_owner_of_time(time_ms, log, &expected.before(end_lsn));
                }
                self.report.restored_times += 1;
                Some(end_lsn)
            }
            // The time is pruned, compacted, or after the last copy.
            Err(RestoreError::Unavailable(_) | RestoreError::TooEarly { .. }) => None,
            Err(error) => panic!("RECOVERIES-1: log {log} at the time {time_ms}: {error}"),
        }
    }

    /// RECOVERIES-7. A later history may stand in for that of a time, if it has all its records.
    fn check_owner_of_time(&self, time_ms: u64, log: u32, restored: &History) {
        let mut owners = self.bucket.owners();
        owners.retain(|owner| self.ledgers[owner].since_ms < time_ms);
        let owner = owners.pop().unwrap_or(Lineage(1));
        let Some(history) = self.ledgers[&owner].logs.get(&log) else { return };
        let owed = history.before_time(time_ms).before(history.backed_up_lsn);
        assert!(
            restored.entries.starts_with(&owed.entries),
            "RECOVERIES-7: log {log} at the time {time_ms} lacks records of {owner:?}"
        );
    }

    /// RECOVERIES-5, when `job` has reported that it has erased a log up to `end_lsn`.
    pub(crate) fn check_erasure(&mut self, job: u64, lineage: Lineage, log: u32, end_lsn: Lsn) {
        let mut allowed = self.history(lineage, log).survivors_of_erasure(end_lsn);
        // An erasure of one log leaves the dead records of the other, but none that were undone.
        let others = self.ledgers[&lineage].logs.iter().filter(|(other, _)| **other != log);
        for entry in others.flat_map(|(_, history)| &history.entries) {
            if let Change::Append { number } = entry.change {
                allowed.insert(number);
            }
        }
        for object in self.bucket.objects_known_to(job) {
            if let Some(number) = object.numbers.iter().find(|number| !allowed.contains(number)) {
                let name = object.name;
                panic!("RECOVERIES-5: log {log} is erased, but {name} has the record {number}");
            }
        }
        self.report.erasures += 1;
    }
}
