//! Prints the plan of a recovery and its result. Text has the plan before the work begins, and JSON
//! is one object at the end.

use std::collections::BTreeMap;
use std::path::PathBuf;

use cairnlog_backup::recovery::Relation;
use serde_json::{Value, json};

use super::facts::{Facts, InDirectory, LogFacts, Peer, PeerState};
use super::plan::{LogPlan, Plan, Source, cold_end_lsn};
use crate::args::{BY_ARRIVAL, Format, RecoverArgs};
use crate::commands::backup::local_time;
use crate::exit::Failure;
use crate::output::{self, escape_controls};

/// The value of the line `expires`: what the recovered cluster deletes by itself.
const EXPIRY: &str = "nothing by age until `cairnlog stream resume-expiry`, which first counts \
                      what it deletes. Limits by size apply at once";
const LEVEL: &str = "rises to 10, whatever `level_max` is: version 0.1.5 cannot open the result";

/// The plan in both formats, and what the run adds to it.
pub(super) struct Report {
    format: Format,
    text: String,
    json: Value,
    /// Where the replaced directories are now.
    pub(super) replaced: Vec<PathBuf>,
    /// Where the new lineage backs up, if this run has made it the owner of a backup.
    pub(super) backup_folder: Option<String>,
}

fn line(key: &str, value: &str) -> String {
    format!("{key:14} {value}\n")
}

impl Report {
    pub(super) fn new(
        args: &RecoverArgs,
        facts: &Facts,
        decision: &Result<Plan, String>,
    ) -> Report {
        let others = || facts.peers.iter().filter(|peer| peer.node_id != facts.node_id);
        let mut text = String::new();
        let mut peers = Vec::new();
        for Peer { node_id, state } in others() {
            let (name, words) = describe_peer(state);
            text += &line(&format!("node {node_id}"), &words);
            peers.push(json!({"node_id": node_id, "state": name}));
        }
        let mut logs = Vec::new();
        for (number, log) in &facts.logs {
            let planned = decision.as_ref().ok().and_then(|plan| plan.logs.get(number).copied());
            text += &format!("log {number}\n");
            logs.push(describe_log(*number, log, planned, facts, &mut text));
        }
        if decision.is_ok() {
            text += &line("expires", EXPIRY);
            if facts.is_level_held && decision.as_ref().is_ok_and(|plan| !plan.is_finished) {
                text += &line("format level", LEVEL);
            }
            if facts.peers.len() > 1 {
                text += &line("new voters", "all nodes in `peer`, so take out any standby first");
            }
        }
        let json = json!({
            "node_id": facts.node_id,
            "peers": peers,
            "logs": logs,
            "expires": EXPIRY,
            "refused_because": decision.as_ref().err(),
        });
        Report { format: args.format, text, json, replaced: Vec::new(), backup_folder: None }
    }

    /// Adds the stored tokens to the plan. `names` is `None` if they are unknown.
    pub(super) fn plan_tokens(&mut self, names: Option<Vec<String>>, resumes: bool) {
        self.text += &describe_tokens(names.as_deref(), resumes);
        self.json["tokens"] = json!({"names": names, "resumed": resumes});
    }

    pub(super) fn print_plan(&self) -> Result<(), Failure> {
        if self.format != Format::Text {
            return Ok(());
        }
        // A closed pipe must not end a recovery with the exit code 0.
        output::print_or_end(&escape_controls(&self.text))
            .map_err(|_| "nothing was changed, because the plan cannot be printed".into())
    }

    /// `is_done` tells whether the node can start now.
    pub(super) fn print_result(mut self, is_done: bool) -> Result<(), Failure> {
        let replaced: Vec<String> =
            self.replaced.iter().map(|path| path.display().to_string()).collect();
        let kept = replaced.iter().map(|path| line("kept", path));
        let text: String =
            kept.chain(self.backup_folder.iter().map(|url| line("backs up to", url))).collect();
        self.json["done"] = is_done.into();
        self.json["replaced"] = replaced.into();
        self.json["backup_folder"] = self.backup_folder.into();
        output::print_as(self.format, &escape_controls(&text), &self.json)
    }
}

fn describe_tokens(names: Option<&[String]>, resumes: bool) -> String {
    let listed = match names {
        Some([]) => return String::new(),
        Some(names) => names.join(", "),
        None => "those that the recovered log stores, if any".to_owned(),
    };
    let fate = if resumes {
        "work again, even any whose revocation is lost: check them"
    } else {
        "are suspended until `cairnlog token resume --confirm`, or add --resume-tokens"
    };
    line("tokens", &listed) + &line("", fate)
}

fn time(time_ms: u64) -> String {
    local_time(time_ms).unwrap_or_else(|| "-".to_owned())
}

/// The state as a name for JSON, and in words.
fn describe_peer(state: &PeerState) -> (&'static str, String) {
    match state {
        PeerState::Silent => ("silent", "does not answer, and may have more records".to_owned()),
        PeerState::Unreadable(reason) => ("unreadable", format!("cannot be asked: {reason}")),
        PeerState::Empty => ("empty", "runs with an empty directory".to_owned()),
        PeerState::KnowsLeader { log, leader } => {
            ("has_leader", format!("reports that node {leader} leads log {log}"))
        }
        PeerState::Replaced { end_lsns } => {
            ("replaced", format!("runs, fenced by a recovery{}", describe_ends(end_lsns)))
        }
        PeerState::Leaderless { end_lsns } => {
            ("leaderless", format!("runs without a leader{}", describe_ends(end_lsns)))
        }
    }
}

fn describe_ends(end_lsns: &BTreeMap<u32, u64>) -> String {
    end_lsns.iter().map(|(log, lsn)| format!(", log {log} ends at LSN {lsn}")).collect()
}

/// Adds the lines of a log to `text`, and returns its JSON.
fn describe_log(
    number: u32,
    log: &LogFacts,
    planned: Option<LogPlan>,
    facts: &Facts,
    text: &mut String,
) -> Value {
    let mut json = json!({"log": number, "directory": null, "backup": null, "source": null});
    let mut words = "no log".to_owned();
    if let Some(own) = &log.directory {
        let last = time(own.last_ms.unwrap_or(0));
        words = format!(
            "LSNs {}..{}, committed below {}, last record at {last}",
            own.first_lsn, own.end_lsn, own.commit_lsn
        );
        if let Some(fault) = &own.fault {
            words += &format!(", unusable: {fault}");
        }
        json["directory"] = json!({
            "unusable_because": own.fault.as_ref().map(ToString::to_string),
            "first_lsn": own.first_lsn,
            "commit_lsn": own.commit_lsn,
            "end_lsn": own.end_lsn,
            "last_record_ms": own.last_ms,
        });
    }
    *text += &line("  directory", &words);
    words = "none".to_owned();
    if let Some(backup) = log.backup {
        let complete = time(backup.complete_ms);
        words = format!("LSNs {}..{}, complete until {complete}", backup.first_lsn, backup.end_lsn);
        json["backup"] = json!({
            "first_lsn": backup.first_lsn,
            "end_lsn": backup.end_lsn,
            "complete_until_ms": backup.complete_ms,
        });
    }
    *text += &line("  backup", &words);

    if let Some(planned) = planned {
        describe_plan(log, planned, facts, text, &mut json);
    }
    json
}

/// Adds what a log continues with, and what that loses, to `text` and `json`.
fn describe_plan(
    log: &LogFacts,
    planned: LogPlan,
    facts: &Facts,
    text: &mut String,
    json: &mut Value,
) {
    let LogPlan { source, end_lsn, fork_lsn } = planned;
    let own = log.directory.as_ref();
    let (name, lost_from_lsn) = match source {
        Source::Directory => ("directory", own.map_or(end_lsn, |own| own.commit_lsn)),
        Source::Backup => ("backup", end_lsn),
        Source::Nothing | Source::Dropped => ("none", end_lsn),
    };
    let words = match facts.to_time_ms {
        Some(time_ms) => {
            format!("from LSN {lost_from_lsn} on: all records since {}{BY_ARRIVAL}", time(time_ms))
        }
        None => {
            let is_given_up = |own: &InDirectory| own.relation != Some(Relation::Contained);
            let has_more = source == Source::Directory
                && own.is_some_and(is_given_up)
                && (log.backup.is_some() || facts.is_directory_chosen);
            let others = if has_more { "other nodes or the backup" } else { "other nodes" };
            format!("the records from LSN {lost_from_lsn} on that only {others} have")
        }
    };
    *text += &line("  source", name);
    *text += &line("  continues at", &format!("LSN {end_lsn}"));
    *text += &line("  may be lost", &words);
    if let Some((lsn, present)) = fork_lsn.zip(log.present) {
        let lsns = format!("LSNs {lsn}..{}", present.end_lsn);
        *text += &line("  fork", &format!("the backup keeps its {lsns} as an earlier history"));
    }
    let cold_end_lsn = cold_end_lsn(log, source);
    if let Some(lsn) = cold_end_lsn {
        let words =
            format!("the records before LSN {lsn} stay only in the backup: keep `backup_to`");
        *text += &line("  cold", &words);
    }
    json["cold_end_lsn"] = cold_end_lsn.into();
    json["fork_lsn"] = fork_lsn.into();
    json["source"] = name.into();
    json["end_lsn"] = end_lsn.into();
    json["lost_from_lsn"] = lost_from_lsn.into();
}
