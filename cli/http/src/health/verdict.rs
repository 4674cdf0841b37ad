//! The verdict on a cluster: one level, and each cause once, with its nodes and the next command.
//!
//! `status`, `/status`, the metrics and the web UI only display it. They differ in the statuses
//! that they have: those of all nodes that respond, or that of one node.
//!
//! Invariants
//!  VERDICT-1. Without the status of each log's leader, the level is never `ok`.
//!      Test: `one_node_says_only_what_it_knows`.
//!  VERDICT-2. A node that has recently heard a leader reports `down` only if it has lost a
//!      majority. Test: `a_short_election_is_not_down`.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;

use serde_json::{Value, json};

use super::kinds::Scope;
use super::{ClusterHealth, Kind, Level, ParsedStatus, Problem, format_log_numbers, replicas_of};

/// An election that takes longer than this is an outage.
const ELECTION_MS_MAX: u64 = 5000;

/// How a cluster is, and why.
#[derive(Clone, Debug)]
pub struct Verdict {
    /// The worst first.
    causes: Vec<Cause>,
    /// The logs whose leader's status is missing.
    unseen_logs: Vec<u32>,
}

/// One thing that is wrong, however many nodes and logs report it.
#[derive(Clone, Debug)]
struct Cause {
    kind: Kind,
    /// The level of the kind, or `Down` if the cause stops appends.
    level: Level,
    /// The nodes that are missing, or else those that report the cause.
    nodes: BTreeSet<u64>,
    logs: BTreeSet<u32>,
    /// The different reports.
    texts: Vec<String>,
}

/// Whether a log accepts appends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Service {
    /// It does, or is expected to after an election.
    Running,
    /// It does not, although a majority of its voters may be running.
    Stopped,
    /// It does not, and too many of its voters are missing.
    NoQuorum,
}

impl Verdict {
    /// Judges the statuses in `health`.
    pub fn of(health: &ClusterHealth<'_>) -> Verdict {
        // Witnesses alone do not know which other logs exist.
        let has_replica = health.nodes().iter().any(|node| !node.is_witness());
        let logs = if has_replica { health.logs() } else { vec![1] };
        let unseen_logs = logs.iter().copied().filter(|log| health.leader(*log).is_none());
        let mut verdict = Verdict { causes: Vec::new(), unseen_logs: unseen_logs.collect() };

        let mut problems = Vec::new();
        for node in health.nodes() {
            problems.extend(health.problems(node).into_iter().map(|problem| (*node, problem)));
        }
        problems.sort_by_key(|(node, _)| node.node_id);
        for log in logs {
            verdict.judge_log(health, log, &problems);
        }
        verdict.add_other_silent_servers(health);
        verdict.causes.sort_by_key(|cause| std::cmp::Reverse(cause.level));
        verdict
    }

    /// The worst level of all logs.
    pub fn level(&self) -> Level {
        let least = if self.unseen_logs.is_empty() { Level::Ok } else { Level::Unknown };
        self.causes.iter().map(|cause| cause.level).fold(least, Level::max)
    }

    /// The level of one log.
    pub(crate) fn level_of(&self, log: u32) -> Level {
        let least = if self.unseen_logs.contains(&log) { Level::Unknown } else { Level::Ok };
        let causes = self.causes.iter().filter(|cause| cause.logs.contains(&log));
        causes.map(|cause| cause.level).fold(least, Level::max)
    }

    /// Whether the cluster is known to be neither at risk nor down.
    pub fn is_safe(&self) -> bool {
        self.unseen_logs.is_empty() && self.level() < Level::AtRisk
    }

    /// The field `verdict` of the status.
    pub fn to_json(&self) -> Value {
        json!({
            "level": self.level().name(),
            "text": self.summary(),
            "complete": self.unseen_logs.is_empty(),
            "causes": self.causes.iter().map(Cause::to_json).collect::<Value>(),
        })
    }

    /// What the level means, as one sentence.
    fn summary(&self) -> String {
        match self.level() {
            Level::Ok => "Nothing needs an operator.".to_owned(),
            Level::Unknown => format!(
                "No problem is known, but only the leader of {} knows all of them.",
                format_log_numbers(&self.unseen_logs)
            ),
            Level::Attention => "Appends continue, but something needs an operator.".to_owned(),
            Level::AtRisk => "A further failure could stop appends or lose records.".to_owned(),
            Level::Down => {
                let causes = self.causes.iter().filter(|cause| cause.level == Level::Down);
                let logs: BTreeSet<u32> = causes.flat_map(|cause| &cause.logs).copied().collect();
                format!(
                    "No node that responds can append to {}.",
                    format_log_numbers(&Vec::from_iter(logs))
                )
            }
        }
    }

    /// Adds the causes of one log. `problems` has those of all logs, each with its node.
    fn judge_log(
        &mut self,
        health: &ClusterHealth<'_>,
        log: u32,
        problems: &[(&ParsedStatus, Problem)],
    ) {
        let missing = missing_voters(health, log);
        let service = service_of(health, log, &missing);
        let leader_id = health.leader(log).map(|leader| leader.node_id);
        for (node, problem) in problems {
            if problem.log != log || is_explained(problem, &missing) {
                continue;
            }
            let mut cause = Cause::new(problem.kind, node.node_id, log, &problem.text);
            if problem.kind == Kind::NotReady {
                if refuses(node, log) {
                    cause.kind = Kind::Refuses;
                } else if service == Service::NoQuorum {
                    cause.kind = Kind::NoQuorum;
                }
                // While there is a leader, the state of its followers is not what stops appends.
                let decides = leader_id.is_none_or(|leader_id| leader_id == node.node_id);
                if cause.kind == Kind::NoQuorum || (service != Service::Running && decides) {
                    cause.level = Level::Down;
                }
            }
            self.add(cause);
        }
        if service != Service::Running && self.level_of(log) != Level::Down {
            self.add(unexplained_outage(health, log));
        }
        for node_id in missing {
            let silent = health.silent().iter().find(|server| server.node_id == Some(node_id));
            let text = silent.map_or("not connected", |server| server.reason.as_str());
            self.add(Cause::new(Kind::Unreachable, Some(node_id), log, text));
        }
    }

    /// Adds the servers that did not respond, and are not known to be voters.
    fn add_other_silent_servers(&mut self, health: &ClusterHealth<'_>) {
        let unreachable = self.causes.iter().filter(|cause| cause.kind == Kind::Unreachable);
        let voters: BTreeSet<u64> = unreachable.flat_map(|cause| &cause.nodes).copied().collect();
        for server in health.silent() {
            let text = match server.node_id {
                Some(node_id) if voters.contains(&node_id) => continue,
                Some(_) => server.reason.clone(),
                None => format!("{}: {}", server.address, server.reason),
            };
            // An address without a node ID may be that of any missing voter.
            let may_vote = server.node_id.is_none() && !voters.is_empty();
            let kind = if may_vote { Kind::Unreachable } else { Kind::NoResponse };
            let cause = Cause::new(kind, server.node_id, 1, &text);
            self.add(Cause { logs: BTreeSet::new(), ..cause });
        }
    }

    /// Merges a report into the cause that it belongs to. No text is dropped.
    fn add(&mut self, report: Cause) {
        let Some(cause) = self.causes.iter_mut().find(|cause| cause.covers(&report)) else {
            self.causes.push(report);
            return;
        };
        cause.level = cause.level.max(report.level);
        cause.nodes.extend(report.nodes);
        cause.logs.extend(report.logs);
        for text in report.texts {
            if !cause.texts.contains(&text) {
                cause.texts.push(text);
            }
        }
    }
}

/// The level and its sentence, and three lines for each cause.
impl fmt::Display for Verdict {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(formatter, "{}: {}", self.level().name(), self.summary())?;
        for cause in &self.causes {
            let properties = cause.kind.properties();
            writeln!(formatter, "- {}", cause.to_line())?;
            writeln!(formatter, "  {}", cause.advice())?;
            writeln!(formatter, "  Manual: {}", properties.page)?;
        }
        Ok(())
    }
}

impl Cause {
    fn new(kind: Kind, node_id: Option<u64>, log: u32, text: &str) -> Cause {
        Cause {
            kind,
            level: kind.properties().level,
            nodes: node_id.into_iter().collect(),
            logs: BTreeSet::from([log]),
            texts: vec![text.replace('\n', " ")],
        }
    }

    /// Whether `report` is about the same thing.
    fn covers(&self, report: &Cause) -> bool {
        let is_in_scope = match self.kind.properties().scope {
            Scope::Node => false,
            Scope::Log => !self.logs.is_disjoint(&report.logs),
            Scope::Cluster => true,
        };
        let has_text = report.texts.iter().all(|text| self.texts.contains(text));
        self.kind == report.kind && (is_in_scope || has_text)
    }

    /// The nodes, the logs unless it is only log 1, and the texts.
    fn to_line(&self) -> String {
        let mut places = Vec::new();
        if !self.nodes.is_empty() {
            let noun = if self.nodes.len() == 1 { "node" } else { "nodes" };
            let numbers: Vec<String> = self.nodes.iter().map(u64::to_string).collect();
            places.push(format!("{noun} {}", numbers.join(", ")));
        }
        if self.logs.iter().any(|log| *log != 1) {
            places.push(format_log_numbers(&Vec::from_iter(self.logs.iter().copied())));
        }
        let text = self.texts.join("; ");
        if places.is_empty() { text } else { format!("{}: {text}", places.join(", ")) }
    }

    /// The next command, and when or where to run it.
    fn advice(&self) -> String {
        let lead = match self.kind {
            Kind::NoQuorum => "Next, only if the missing nodes cannot be started",
            Kind::Unreachable => "Next, on each missing node",
            Kind::WithoutKafka | Kind::SettingsDiffer => "Next, after you correct the setting",
            _ => "Next",
        };
        format!("{lead}: {}", self.kind.properties().next)
    }

    fn to_json(&self) -> Value {
        let properties = self.kind.properties();
        json!({
            "kind": self.kind.name(),
            "level": self.level.name(),
            "nodes": self.nodes,
            "logs": self.logs,
            "text": self.to_line(),
            "next": properties.next,
            "advice": self.advice(),
            "page": properties.page,
        })
    }
}

/// The statuses of one log.
fn replicas<'a>(health: &ClusterHealth<'a>, log: u32) -> Vec<&'a ParsedStatus> {
    health.replicas().filter(|replica| replica.log == log).map(|replica| replica.status).collect()
}

/// The members of a log, as its leader or else its longest replica knows them.
fn members<'a>(health: &ClusterHealth<'a>, log: u32) -> &'a [u64] {
    health.best(log).and_then(|status| status.members.as_deref()).unwrap_or_default()
}

/// The members and the witness that have sent no status, and either were asked in vain or are
/// connected to no node that has sent one.
fn missing_voters(health: &ClusterHealth<'_>, log: u32) -> BTreeSet<u64> {
    let mut voters: BTreeSet<u64> = members(health, log).iter().copied().collect();
    if let Some(leader) = health.leader(log) {
        // Awaited nodes have never joined, and the problem `degraded` reports them.
        let counted = leader.survival.iter().flat_map(|survival| survival.without.keys());
        voters.extend(counted.filter(|node_id| !leader.awaited.contains(node_id)));
    }
    voters.retain(|node_id| {
        health.node(*node_id).is_none()
            && (health.is_silent(*node_id) || health.is_disconnected(*node_id))
    });
    voters
}

fn service_of(health: &ClusterHealth<'_>, log: u32, missing: &BTreeSet<u64>) -> Service {
    let replicas = replicas(health, log);
    let has_leader = match health.leader(log) {
        Some(leader) => accepts_appends(leader),
        None if replicas.iter().all(|status| status.is_witness()) => {
            replicas.iter().any(|witness| reaches_leader(health, witness))
        }
        // A follower is ready only while it hears its leader.
        None => replicas.iter().any(|status| status.is_ready() && !status.is_witness()),
    };
    if has_leader {
        return Service::Running;
    }

    let members = members(health, log);
    let missing_count = members.iter().filter(|node_id| missing.contains(node_id)).count();
    let present_count = members.len() - missing_count;
    let is_recent = |status: &&ParsedStatus| {
        status.leader_heard_ms.is_some_and(|age_ms| age_ms <= ELECTION_MS_MAX)
    };
    // A leader that is not ready still sends heartbeats, so only its own status counts.
    let may_be_electing = match health.leader(log) {
        Some(leader) => is_recent(&leader) && leader.refuses_because.value().is_none(),
        None => replicas.iter().any(is_recent),
    };
    // One of two replicas can continue alone.
    if may_be_electing && present_count >= missing_count {
        Service::Running
    } else if missing_count > 0 && present_count <= missing_count {
        Service::NoQuorum
    } else {
        Service::Stopped
    }
}

/// A leader that `degrade_after_ms` lets acknowledge alone is not ready, but appends continue.
fn accepts_appends(leader: &ParsedStatus) -> bool {
    let continues_alone = leader.degraded == Some(true)
        && leader.awaited.is_empty()
        && leader.live != Some(false)
        && leader.refuses_because.value().is_none();
    leader.is_ready() || continues_alone
}

/// A witness stays ready without any replica, and keeps the name of the last leader.
fn reaches_leader(health: &ClusterHealth<'_>, witness: &ParsedStatus) -> bool {
    let leader = witness.leader.value();
    leader.is_some_and(|leader| !health.is_silent(*leader) && !health.is_disconnected(*leader))
}

/// The cause for a log that accepts no appends, although no node reports why.
fn unexplained_outage(health: &ClusterHealth<'_>, log: u32) -> Cause {
    let (kind, text) = if health.nodes().is_empty() {
        (Kind::NotReady, "no server responds")
    } else {
        (Kind::NoQuorum, "no leader responds: start the nodes that store the log")
    };
    Cause { level: Level::Down, ..Cause::new(kind, None, log, text) }
}

fn refuses(node: &ParsedStatus, log: u32) -> bool {
    let replica = replicas_of(node).into_iter().find(|replica| replica.log == log);
    replica.is_some_and(|replica| replica.status.refuses_because.value().is_some())
}

/// Whether another cause already says what this problem says.
fn is_explained(problem: &Problem, missing: &BTreeSet<u64>) -> bool {
    let is_about = |node_id: &u64| {
        [' ', ','].iter().any(|end| problem.text.contains(&format!("node {node_id}{end}")))
    };
    problem.is_implied
        || (matches!(problem.kind, Kind::Follower | Kind::Fragile) && missing.iter().any(is_about))
}
