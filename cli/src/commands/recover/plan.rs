//! Decides whether a recovery may run, and from which source each log continues: this node's
//! directory, or the backup. No I/O.
//!
//! A lineage is one history of a log. A recovery, restore, rollback or forced promotion starts a
//! new one, and gives up the old one.
//!
//! Invariants
//!  RECOVERPLAN-1. No plan exists while a responding node has, or may have, a log or a vote.
//!  RECOVERPLAN-2. Unless the operator names a time or the directory, a source is chosen only if it
//!                 has all committed records of the other, or if the other's lineage was given up.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use cairnlog_backup::recovery::Relation;

/// The end of a log without records.
const EMPTY_LSN: u64 = 1;
const CHOOSE: &str = "To continue with the backup, move the directory of this log away. To \
                      continue with the directory, add --from-directory";
pub(super) const BACKUP_IS_WRITTEN: &str = "a server still writes the backup, so a cluster that \
    does not answer here has a leader. Stop its nodes, or repair the network and start this node";

/// What `survey` has found, and the operator's flags.
#[derive(Debug)]
pub(super) struct Facts {
    pub(super) node_id: u64,
    /// All configured nodes, including this one.
    pub(super) peers: Vec<Peer>,
    pub(super) logs: BTreeMap<u32, LogFacts>,
    pub(super) to_time_ms: Option<u64>,
    /// `--from-directory`.
    pub(super) is_directory_chosen: bool,
    /// Whether a server wrote to the backup while the command watched it.
    pub(super) is_backup_written: bool,
    /// Whether the key in etcd belongs to another lineage than that of the directory.
    pub(super) is_etcd_key_taken: bool,
}

#[derive(Debug)]
pub(super) struct Peer {
    pub(super) node_id: u64,
    pub(super) state: PeerState,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PeerState {
    /// It does not respond. It may be lost, or only cut off.
    Silent,
    /// It may run, but gives no status, for this reason.
    Unreadable(String),
    /// It runs with an empty directory.
    Empty,
    KnowsLeader {
        log: u32,
        leader: u64,
    },
    /// It runs with these logs open. A witness has none.
    Leaderless {
        end_lsns: BTreeMap<u32, u64>,
    },
}

#[derive(Clone, Copy, Debug)]
pub(super) struct LogFacts {
    pub(super) directory: Option<InDirectory>,
    pub(super) backup: Option<InBackup>,
}

/// One log as this node's directory has it.
#[derive(Clone, Copy, Debug)]
pub(super) struct InDirectory {
    pub(super) first_lsn: u64,
    pub(super) commit_lsn: u64,
    pub(super) end_lsn: u64,
    /// The time of the last record, if it can be read.
    pub(super) last_ms: Option<u64>,
    /// How the backup relates to this log. `None` if the backup lacks it.
    pub(super) relation: Option<Relation>,
    /// Whether this node knows that an operator has continued the log without its lineage.
    pub(super) is_given_up: bool,
    /// Whether this node is the only voter, as after a recovery.
    pub(super) is_alone: bool,
    /// Whether no new folder is needed in the backup: a server can back this lineage up as it is,
    /// or there is no backup to continue.
    pub(super) has_backup_folder: bool,
}

/// What a restore would give, to the requested time if there is one.
#[derive(Clone, Copy, Debug)]
pub(super) struct InBackup {
    pub(super) first_lsn: u64,
    pub(super) end_lsn: u64,
    /// Whether a prune or a gap may have cost it older records.
    pub(super) is_cut: bool,
    /// The time up to which the backup has all records.
    pub(super) complete_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Directory,
    Backup,
    /// An additional log of which neither has records.
    Nothing,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) logs: BTreeMap<u32, Source>,
    /// Whether the node can start as it is.
    pub(super) is_finished: bool,
}

/// Returns the plan, or the reason why there is none, with the next step.
pub(super) fn decide(facts: &Facts) -> Result<Plan, String> {
    if let Some(reason) = refusal_by_peers(&facts.peers, facts) {
        return Err(reason);
    }
    if facts.is_backup_written {
        return Err(BACKUP_IS_WRITTEN.to_owned());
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

    let mut plan = Plan { logs: BTreeMap::new(), is_finished: !facts.is_etcd_key_taken };
    for (number, log) in &facts.logs {
        let source =
            choose_source(*log, facts).map_err(|reason| format!("log {number}: {reason}"))?;
        let is_ready = log.directory.is_none_or(|own| own.is_alone && own.has_backup_folder);
        plan.is_finished &= source != Source::Backup && is_ready;
        plan.logs.insert(*number, source);
    }
    Ok(plan)
}

/// Chooses where one log continues from, or explains why the operator must choose (RECOVERPLAN-2).
fn choose_source(log: LogFacts, facts: &Facts) -> Result<Source, String> {
    let Some(own) = log.directory else {
        return Ok(if log.backup.is_some() { Source::Backup } else { Source::Nothing });
    };
    if let Some(time_ms) = facts.to_time_ms {
        let end_lsn = log.backup.map_or(EMPTY_LSN, |backup| backup.end_lsn);
        // An earlier run may already have restored the directory to that time.
        let is_restored = own.is_alone
            && own.end_lsn == end_lsn
            && own.last_ms.is_none_or(|last_ms| last_ms < time_ms)
            && matches!(own.relation, None | Some(Relation::Contained | Relation::OlderLineage));
        if is_restored {
            return Ok(Source::Directory);
        }
    }
    match (own.relation, log.backup) {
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

/// The reason to refuse the recovery, if a node that responds has or may have a log or a vote
/// (RECOVERPLAN-1). `peers` may be newer than those of `facts`.
pub(super) fn refusal_by_peers(peers: &[Peer], facts: &Facts) -> Option<String> {
    let mut running = Vec::new();
    let mut unreadable = None;
    for Peer { node_id, state } in peers {
        match state {
            PeerState::Silent => {}
            _ if *node_id == facts.node_id && !matches!(state, PeerState::Unreadable(_)) => {
                return Some(format!("node {node_id}, which is this node, runs: stop it first"));
            }
            PeerState::Empty => {}
            PeerState::KnowsLeader { log, leader } => {
                return Some(explain_leader(*node_id, *log, *leader, facts));
            }
            PeerState::Unreadable(reason) => unreadable = Some((node_id, reason)),
            PeerState::Leaderless { end_lsns } => running.push((*node_id, end_lsns)),
        }
    }
    if let Some((node_id, reason)) = unreadable {
        return Some(format!(
            "node {node_id} may be running, but cannot be asked ({reason}): correct that, or stop \
             the node"
        ));
    }

    let (first_id, _) = running.first()?;
    let has_log = facts.logs.values().any(|log| log.directory.is_some_and(|own| !own.is_alone));
    if 2 * (running.len() + usize::from(has_log)) > peers.len() {
        return Some(format!(
            "node {first_id} runs, and a majority of the nodes may still have their directories: \
             start this node, and no record is lost. If `cairnlog status` then shows no leader, \
             stop all nodes, and compare their plans"
        ));
    }
    for (node_id, end_lsns) in &running {
        for (log, end_lsn) in *end_lsns {
            let ends = facts.logs.get(log).map_or([None; 2], |log| {
                [log.directory.map(|own| own.end_lsn), log.backup.map(|backup| backup.end_lsn)]
            });
            if ends.into_iter().all(|known| known < Some(*end_lsn)) {
                return Some(format!(
                    "node {node_id} has more of log {log}, up to LSN {end_lsn}: stop it, and run \
                     the command there"
                ));
            }
        }
    }
    Some(format!("node {first_id} runs, and may join nodes that do not answer here: stop it first"))
}

fn explain_leader(node_id: u64, log: u32, leader: u64, facts: &Facts) -> String {
    let is_recovered = facts.logs.values().any(|log| log.directory.is_some_and(|own| own.is_alone));
    let step = if is_recovered {
        "This directory is a cluster of its own, and its start can stop that leader: to rejoin, \
         empty the directory first"
    } else {
        "Start this node to rejoin. If that leader is lost, stop the nodes that still run"
    };
    format!("node {node_id} reports that node {leader} leads log {log}. {step}")
}
