//! Decides whether a recovery may run, and from which source each log continues: this node's
//! directory, or the backup. No I/O.
//!
//! Invariants
//!  RECOVERPLAN-1. No plan exists while a responding node has, or may have, a log or a vote,
//!                 unless it knows that its cluster was replaced.
//!  RECOVERPLAN-2. Unless the operator names a source, one is chosen only if it has all committed
//!                 records of the other, or if it is a directory that has given up the backup's
//!                 lineage.
//!  RECOVERPLAN-3. A fact that becomes an error never turns a refusal into a plan.
//!                 Tests of all three: plan/property_tests.rs.
//!  RECOVERPLAN-4. A directory with cold records is a source only if the backup keeps them for it.
//!                 Test: `a_directory_needs_the_backup_of_its_cold_records` in plan/tests.rs.

mod nodes;
#[cfg(test)]
mod property_tests;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use cairnlog_backup::recovery::Relation;

use super::facts::{Cold, Facts, Fault, InBackup, InDirectory, LogFacts, Peer, Writers};

/// The end of a log without records.
const EMPTY_LSN: u64 = 1;
const CHOOSE: &str = "To continue with the backup, move the directory of this log away. To \
                      continue with the directory, add --from-directory";
const BACKUP_IS_WRITTEN: &str = "a server still writes the backup, so a cluster that \
    does not answer here has a leader. Stop its nodes, or repair the network and start this node";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Directory,
    Backup,
    /// An additional log of which neither has records.
    Nothing,
    /// An additional log that only another history has than the chosen directory.
    Dropped,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LogPlan {
    pub(super) source: Source,
    /// The LSN of the next record. The run fails if the log reaches another end.
    pub(super) end_lsn: u64,
    /// Where the log leaves the present history of the backup, if it does. The records from there
    /// on become a fork.
    pub(super) fork_lsn: Option<u64>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) logs: BTreeMap<u32, LogPlan>,
    /// The nodes that become voters although they are no members.
    pub(super) new_voters: Vec<u64>,
    /// Whether the node can start as it is.
    pub(super) is_finished: bool,
}

impl Plan {
    pub(super) fn source_of(&self, log: u32) -> Source {
        self.logs.get(&log).map_or(Source::Nothing, |log| log.source)
    }

    pub(super) fn end_lsn_of(&self, log: u32) -> u64 {
        self.logs.get(&log).map_or(EMPTY_LSN, |log| log.end_lsn)
    }

    pub(super) fn restores(&self) -> bool {
        self.logs.values().any(|log| log.source == Source::Backup)
    }

    /// Whether a log comes from the backup, and leaves its old records there.
    pub(super) fn restores_suffix(&self, facts: &Facts) -> bool {
        facts.logs.iter().any(|(number, log)| {
            let source = self.source_of(*number);
            source == Source::Backup && cold_end_lsn(log, source).is_some()
        })
    }

    /// Whether the new cluster gets this log as a restore builds it.
    pub(super) fn keeps_restored(&self, log: u32) -> bool {
        matches!(self.source_of(log), Source::Backup | Source::Nothing)
    }

    /// Fails unless a log ends where the plan has promised.
    pub(super) fn check_end(&self, log: u32, end_lsn: u64) -> Result<(), String> {
        let planned_lsn = self.end_lsn_of(log);
        if end_lsn == planned_lsn {
            return Ok(());
        }
        Err(format!(
            "log {log} ends at LSN {end_lsn}, but the plan has LSN {planned_lsn}: repeat the \
             command"
        ))
    }
}

/// The reason to refuse the recovery, if the old cluster runs or may run. `peers` and `writers` may
/// be newer than `facts`.
pub(super) fn refusal_by_cluster(
    peers: &[Peer],
    writers: &Writers,
    facts: &Facts,
) -> Option<String> {
    let by_writers = || match writers {
        Writers::Silent => None,
        Writers::Active => Some(BACKUP_IS_WRITTEN.to_owned()),
        Writers::Unknown(error) => Some(format!(
            "a server may still write the backup, which cannot be watched ({error}): repeat the \
             command when the store works"
        )),
    };
    nodes::refusal_by_peers(peers, facts)
        .or_else(|| nodes::refusal_by_members(facts))
        .or_else(by_writers)
}

/// Returns the plan, or the reason why there is none, with the next step.
pub(super) fn decide(facts: &Facts) -> Result<Plan, String> {
    if let Some(reason) = refusal_by_cluster(&facts.peers, &facts.writers, facts) {
        return Err(reason);
    }
    let first_log = facts.logs.get(&1);
    if facts.is_directory_chosen && first_log.is_none_or(|log| log.directory.is_none()) {
        return Err("--from-directory is set, but the directory has no log".to_owned());
    }
    let first_backup = first_log.and_then(|log| log.backup);
    if facts.to_time_ms.is_some() && first_backup.is_none_or(|backup| backup.end_lsn <= EMPTY_LSN) {
        return Err("there is no backup with records before --to-time".to_owned());
    }
    if first_backup.is_none() && first_log.is_none_or(|log| log.directory.is_none()) {
        return Err("the directory has no log, and there is no backup: check `dir` and \
                    `backup_to`, and that their disks are mounted"
            .to_owned());
    }

    let mut plan = Plan {
        logs: BTreeMap::new(),
        new_voters: nodes::new_voters(facts),
        is_finished: !facts.is_etcd_key_taken && !facts.is_interrupted,
    };
    for (number, log) in &facts.logs {
        let source = source_of(log, facts).map_err(|reason| format!("log {number}: {reason}"))?;
        check_cold(log, source).map_err(|reason| format!("log {number}: {reason}"))?;
        let planned = plan_log(log, source);
        let own = log.directory.as_ref();
        let is_ready = own.is_none_or(|own| own.is_alone && own.is_owner);
        plan.is_finished &= planned.source != Source::Backup && is_ready;
        plan.logs.insert(*number, planned);
    }
    if plan.is_finished {
        plan.logs.values_mut().for_each(|log| log.fork_lsn = None);
    }
    Ok(plan)
}

/// Set if the log is tiered, and with this source only the backup has its records before that LSN.
pub(super) fn cold_end_lsn(log: &LogFacts, source: Source) -> Option<u64> {
    match source {
        Source::Directory => {
            log.directory.as_ref().filter(|own| own.cold != Cold::Nothing).map(|own| own.first_lsn)
        }
        Source::Backup => log.backup?.cold_end_lsn,
        Source::Nothing | Source::Dropped => None,
    }
}

/// RECOVERPLAN-4.
fn check_cold(log: &LogFacts, source: Source) -> Result<(), String> {
    let Some(own) = log.directory.as_ref().filter(|_| source == Source::Directory) else {
        return Ok(());
    };
    let advice = match own.cold {
        Cold::Nothing | Cold::Shareable => return Ok(()),
        Cold::Unshareable => {
            "The backup no longer has them as they were where the two histories diverge. To \
             continue with the backup, move the directory of this log away, and run the command \
             without --from-directory"
        }
        Cold::WithoutBackup => {
            "Only its backup has them: set `backup_to` to that backup or to a copy of it, and \
             repeat the command when the store works"
        }
    };
    Err(format!(
        "the log is tiered, and the directory lacks the records before LSN {}. {advice}",
        own.first_lsn
    ))
}

/// Where a log ends with this source, and where it leaves the present history of the backup.
fn plan_log(log: &LogFacts, source: Source) -> LogPlan {
    let own = log.directory.as_ref().filter(|_| source == Source::Directory);
    let backup = log.backup.filter(|_| source == Source::Backup);
    let backup_end_lsn = backup.map_or(EMPTY_LSN, |backup| backup.end_lsn);
    let end_lsn = own.map_or(backup_end_lsn, |own| own.end_lsn);
    let fork_lsn = log.present.and_then(|present| {
        let kept_lsn = own.map_or(end_lsn, |own| own.shared_lsn.min(end_lsn));
        Some(kept_lsn.min(present.shared_lsn).max(EMPTY_LSN)).filter(|lsn| *lsn < present.end_lsn)
    });
    LogPlan { source, end_lsn, fork_lsn }
}

/// Chooses the source of one log, or explains why the operator must choose (RECOVERPLAN-2).
fn source_of(log: &LogFacts, facts: &Facts) -> Result<Source, String> {
    let backup_end_lsn = log.backup.map_or(EMPTY_LSN, |backup| backup.end_lsn);
    let Some(own) = &log.directory else {
        if !log.is_listed && facts.leaves_history_of_backup() {
            return Ok(Source::Dropped);
        }
        return Ok(if log.backup.is_some() { Source::Backup } else { Source::Nothing });
    };
    let source = choose_source(own, log.backup, facts)?;
    if let Some(fault) = &own.fault {
        let may_replace = !facts.is_directory_chosen && can_replace(own, log.backup);
        if facts.is_backup_chosen() || may_replace {
            return Ok(Source::Backup);
        }
        return Err(explain_fault(fault, own, log.backup));
    }
    if let Some(lost_lsn) = own.lost_lsn
        && source == Source::Directory
        && !facts.is_directory_chosen
        && own.relation == Some(Relation::Contained)
        && lost_lsn < backup_end_lsn
    {
        if can_replace(own, log.backup) {
            return Ok(Source::Backup);
        }
        return Err(format!(
            "a repair has given up records of the directory from LSN {lost_lsn} on, which the \
             backup may have. The backup ends at LSN {backup_end_lsn}, and the directory at LSN \
             {}. {CHOOSE}",
            own.end_lsn
        ));
    }
    Ok(source)
}

/// Whether the backup has every record that a damaged directory has.
fn can_replace(own: &InDirectory, backup: Option<InBackup>) -> bool {
    let Some(backup) = backup else { return false };
    let has_history = match own.relation {
        Some(Relation::Contained | Relation::Ahead) => true,
        Some(Relation::NewerLineage) => own.shared_lsn >= own.end_lsn,
        _ => false,
    };
    let has_start = !backup.is_cut || backup.first_lsn <= own.first_lsn;
    let has_end = backup.end_lsn >= own.end_lsn && !matches!(own.fault, Some(Fault::CorruptEnd(_)));
    has_history && has_start && has_end
}

/// The choices that an unusable directory leaves, and what each loses.
fn explain_fault(fault: &Fault, own: &InDirectory, backup: Option<InBackup>) -> String {
    let mut text = format!("the directory is unusable: {fault}. Recover on another node");
    if *fault != Fault::CatchingUp {
        text += ". Or run `cairnlog repair --alone` on the directory of this log, which loses the \
                 corrupt records that parity cannot rebuild";
    }
    let Some(backup) = backup else { return text + ". Or restore a backup" };
    format!(
        "{text}. Or move the directory of this log away, to continue with the backup, which loses \
         the records outside its LSNs {}..{}; the directory has LSNs {}..{}",
        backup.first_lsn, backup.end_lsn, own.first_lsn, own.end_lsn
    )
}

/// Chooses the source of one log by the histories, as if the directory were intact.
fn choose_source(
    own: &InDirectory,
    backup: Option<InBackup>,
    facts: &Facts,
) -> Result<Source, String> {
    if facts.is_backup_chosen() {
        let end_lsn = backup.map_or(EMPTY_LSN, |backup| backup.end_lsn);
        // An earlier run may already have restored the directory to that point.
        let is_restored = own.is_alone
            && own.end_lsn == end_lsn
            && own.last_ms.zip(facts.to_time_ms).is_none_or(|(last_ms, to_ms)| last_ms < to_ms)
            && match own.relation {
                None | Some(Relation::Contained) => true,
                Some(Relation::OlderLineage) => {
                    !facts.is_lineage_chosen || own.shared_lsn >= end_lsn
                }
                Some(_) => false,
            };
        if is_restored {
            return Ok(Source::Directory);
        }
    }
    match (own.relation, backup) {
        (Some(Relation::AnotherLog), _) => Err("the backup has another log than the directory: \
             check `dir` and `backup_to`. To continue with the backup, move the directory away"
            .to_owned()),
        _ if facts.is_directory_chosen => Ok(Source::Directory),
        _ if facts.is_lineage_chosen => Ok(Source::Backup),
        (Some(Relation::Unrelated), _) => {
            Err(format!("the backup has another history than the directory. {CHOOSE}"))
        }
        _ if facts.to_time_ms.is_some() => Ok(Source::Backup),
        (Some(Relation::NewerLineage), Some(backup)) if own.shared_lsn < own.end_lsn => {
            Err(format!(
                "a recovery has replaced the cluster of this directory, and the two histories \
                 differ from about LSN {}: the directory goes on to LSN {}, and the recovered \
                 cluster in the backup to LSN {}. {CHOOSE}",
                own.shared_lsn, own.end_lsn, backup.end_lsn
            ))
        }
        (Some(Relation::Ahead | Relation::Contained | Relation::OlderLineage) | None, _)
            if own.is_given_up =>
        {
            Err(format!(
                "another node has continued the log without this one, and the backup lacks those \
             records: recover on that node. If it is lost too, choose a source. {CHOOSE}"
            ))
        }
        (Some(Relation::Ahead | Relation::NewerLineage), Some(backup))
            if backup.is_cut && backup.first_lsn > own.first_lsn =>
        {
            Err(format!(
                "no source has all records: only the directory has those from LSN {} to {}, and \
                 only the backup the newest before LSN {}. {CHOOSE}",
                own.first_lsn,
                backup.first_lsn.min(own.end_lsn),
                backup.end_lsn
            ))
        }
        (Some(Relation::Ahead | Relation::NewerLineage), _) => Ok(Source::Backup),
        // The old cluster may have gone on after an unfinished recovery had begun this lineage.
        (Some(Relation::OlderLineage), Some(backup))
            if !own.is_owner && backup.end_lsn > own.end_lsn =>
        {
            Err(format!(
                "the directory was restored, rolled back or promoted, and ends at LSN {}, but the \
                 backup goes on to LSN {}. {CHOOSE}",
                own.end_lsn, backup.end_lsn
            ))
        }
        (None | Some(Relation::Contained | Relation::OlderLineage), _) => Ok(Source::Directory),
    }
}
