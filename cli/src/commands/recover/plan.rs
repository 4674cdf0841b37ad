//! Decides whether a recovery may run, and from which source each log continues: this node's
//! directory, or the backup. No I/O.
//!
//! Invariants
//!  RECOVERPLAN-1. No plan exists while a responding node has, or may have, a log or a vote.
//!  RECOVERPLAN-2. Unless the operator names a time or the directory, a source is chosen only if it
//!                 has all committed records of the other, or if the other's lineage was given up.
//!  RECOVERPLAN-3. A fact that becomes an error never turns a refusal into a plan.
//!                 Tests of all three: plan/property_tests.rs.

mod nodes;
#[cfg(test)]
mod property_tests;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use cairnlog_backup::recovery::Relation;

use super::facts::{Facts, Fault, InBackup, InDirectory, LogFacts, Peer, Writers};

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
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LogPlan {
    pub(super) source: Source,
    /// The LSN of the next record. The run fails if the log reaches another end.
    pub(super) end_lsn: u64,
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

    /// Fails unless a log ends where the plan has promised.
    pub(super) fn check_end(&self, log: u32, end_lsn: u64) -> Result<(), String> {
        let planned_lsn = self.logs.get(&log).map_or(EMPTY_LSN, |log| log.end_lsn);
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
        is_finished: !facts.is_etcd_key_taken,
    };
    for (number, log) in &facts.logs {
        let planned = plan_log(log, facts).map_err(|reason| format!("log {number}: {reason}"))?;
        let own = log.directory.as_ref();
        let is_ready = own.is_none_or(|own| own.is_alone && own.has_backup_folder);
        plan.is_finished &= planned.source != Source::Backup && is_ready;
        plan.logs.insert(*number, planned);
    }
    Ok(plan)
}

fn plan_log(log: &LogFacts, facts: &Facts) -> Result<LogPlan, String> {
    let backup_end_lsn = log.backup.map_or(EMPTY_LSN, |backup| backup.end_lsn);
    let from_backup = LogPlan { source: Source::Backup, end_lsn: backup_end_lsn };
    let Some(own) = &log.directory else {
        let nothing = LogPlan { source: Source::Nothing, end_lsn: EMPTY_LSN };
        return Ok(if log.backup.is_some() { from_backup } else { nothing });
    };
    let source = choose_source(own, log.backup, facts)?;
    if facts.to_time_ms.is_some() && (source == Source::Backup || own.fault.is_some()) {
        return Ok(from_backup);
    }
    if let Some(fault) = &own.fault {
        if facts.is_directory_chosen || !can_replace(own, log.backup) {
            return Err(explain_fault(fault, own, log.backup));
        }
        return Ok(from_backup);
    }
    if source == Source::Backup {
        return Ok(from_backup);
    }
    if let Some(lost_lsn) = own.lost_lsn
        && !facts.is_directory_chosen
        && own.relation == Some(Relation::Contained)
        && lost_lsn < backup_end_lsn
    {
        if can_replace(own, log.backup) {
            return Ok(from_backup);
        }
        return Err(format!(
            "a repair has given up records of the directory from LSN {lost_lsn} on, which the \
             backup may have. The backup ends at LSN {backup_end_lsn}, and the directory at LSN \
             {}. {CHOOSE}",
            own.end_lsn
        ));
    }
    Ok(LogPlan { source: Source::Directory, end_lsn: own.end_lsn })
}

/// Whether the backup has every record that a damaged directory has.
fn can_replace(own: &InDirectory, backup: Option<InBackup>) -> bool {
    let Some(backup) = backup else { return false };
    let is_same_lineage = matches!(own.relation, Some(Relation::Contained | Relation::Ahead));
    let has_start = !backup.is_cut || backup.first_lsn <= own.first_lsn;
    let has_end = backup.end_lsn >= own.end_lsn && !matches!(own.fault, Some(Fault::CorruptEnd(_)));
    own.relation == Some(Relation::NewerLineage) || (is_same_lineage && has_start && has_end)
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

/// Chooses the source of one log by the histories, as if the directory were intact. Or explains why
/// the operator must choose (RECOVERPLAN-2).
fn choose_source(
    own: &InDirectory,
    backup: Option<InBackup>,
    facts: &Facts,
) -> Result<Source, String> {
    if let Some(time_ms) = facts.to_time_ms {
        let end_lsn = backup.map_or(EMPTY_LSN, |backup| backup.end_lsn);
        // An earlier run may already have restored the directory to that time.
        let is_restored = own.is_alone
            && own.end_lsn == end_lsn
            && own.last_ms.is_none_or(|last_ms| last_ms < time_ms)
            && matches!(own.relation, None | Some(Relation::Contained | Relation::OlderLineage));
        if is_restored {
            return Ok(Source::Directory);
        }
    }
    match (own.relation, backup) {
        (Some(Relation::AnotherLog), _) => Err("the backup has another log than the directory: \
             check `dir` and `backup_to`. To continue with the backup, move the directory away"
            .to_owned()),
        _ if facts.is_directory_chosen => Ok(Source::Directory),
        (Some(Relation::Unrelated), _) => {
            Err(format!("the backup has another history than the directory. {CHOOSE}"))
        }
        _ if facts.to_time_ms.is_some() => Ok(Source::Backup),
        (Some(Relation::NewerLineage), _) => Ok(Source::Backup),
        _ if own.is_given_up => Err(format!(
            "another node has continued the log without this one, and the backup lacks those \
             records: recover on that node. If it is lost too, choose a source. {CHOOSE}"
        )),
        (Some(Relation::Ahead), Some(backup))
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
        (Some(Relation::Ahead), _) => Ok(Source::Backup),
        // The old cluster may have gone on after an unfinished recovery had begun this lineage.
        (Some(Relation::OlderLineage), Some(backup))
            if !own.has_backup_folder && backup.end_lsn > own.end_lsn =>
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
