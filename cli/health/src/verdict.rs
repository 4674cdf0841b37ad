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

use cairnlog_client::Status;
use serde_json::{Value, json};

use super::kinds::Scope;
use super::problems::Stop;
use super::{ClusterHealth, Kind, Level, Problem, format_log_numbers, replicas_of};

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
    /// The worst level of the merged reports, or `Down` if the cause stops appends.
    level: Level,
    /// The nodes that are missing, or else those that report the cause.
    nodes: BTreeSet<u64>,
    logs: BTreeSet<u32>,
    /// The different reports.
    texts: Vec<String>,
}

/// A problem, and the node that reports it.
struct Report<'a> {
    node: &'a Status,
    problem: Problem,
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

        let mut reports = Vec::new();
        for node in health.nodes() {
            let problems = health.problems(node).into_iter();
            reports.extend(problems.map(|problem| Report { node, problem }));
        }
        reports.sort_by_key(|report| report.node.node_id);
        for log in logs {
            let of_log: Vec<_> = reports.iter().filter(|one| one.problem.log == log).collect();
            verdict.judge_log(health, log, &of_log);
        }
        verdict.add_other_silent_servers(health);
        // A loss of records precedes the other causes of its level.
        let rank = |cause: &Cause| (cause.level, cause.kind == Kind::ColdDamaged);
        verdict.causes.sort_by_key(|cause| std::cmp::Reverse(rank(cause)));
        verdict
    }

    /// The worst level of all logs. `None` if no cause is known, but the status of some leader is
    /// missing (VERDICT-1).
    pub fn level(&self) -> Option<Level> {
        let worst = self.causes.iter().map(|cause| cause.level).max();
        worst.or(self.unseen_logs.is_empty().then_some(Level::Ok))
    }

    /// [`Verdict::level`] for one log.
    pub fn level_of(&self, log: u32) -> Option<Level> {
        let causes = self.causes.iter().filter(|cause| cause.logs.contains(&log));
        let worst = causes.map(|cause| cause.level).max();
        worst.or((!self.unseen_logs.contains(&log)).then_some(Level::Ok))
    }

    /// Whether the cluster is known to be neither at risk nor down.
    pub fn is_safe(&self) -> bool {
        self.unseen_logs.is_empty() && self.causes.iter().all(|cause| cause.level < Level::AtRisk)
    }

    /// The field `verdict` of the status.
    pub fn to_json(&self) -> Value {
        json!({
            "level": self.level().map(Level::name),
            "text": self.summary(),
            "complete": self.unseen_logs.is_empty(),
            "causes": self.causes.iter().map(Cause::to_json).collect::<Value>(),
        })
    }

    /// What the level means, as one sentence.
    fn summary(&self) -> String {
        let Some(level) = self.level() else {
            return format!(
                "No problem is known, but only the leader of {} knows all of them.",
                format_log_numbers(&self.unseen_logs)
            );
        };
        match level {
            Level::Ok => "Nothing needs an operator.".to_owned(),
            Level::Attention => "Appends continue, but something needs an operator.".to_owned(),
            Level::AtRisk if self.causes.iter().any(|cause| cause.kind == Kind::ColdDamaged) => {
                "Cold records may be lost, unless their backup is repaired.".to_owned()
            }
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

    /// Adds the causes of one log.
    fn judge_log(&mut self, health: &ClusterHealth<'_>, log: u32, reports: &[&Report<'_>]) {
        let missing = missing_voters(health, log);
        let service = service_of(health, log, &missing);
        let absence = if service == Service::NoQuorum { Kind::NoQuorum } else { Kind::Unreachable };
        for node_id in &missing {
            let silent = health.silent().iter().find(|server| server.node_id == Some(*node_id));
            let text = silent.map_or("not connected", |server| server.reason.as_str());
            self.add(Cause::new(absence, Some(*node_id), log, text));
        }

        let leader_id = health.leader(log).map(|leader| leader.node_id);
        for report in reports {
            let Report { node, problem } = report;
            let kind = root_kind(report, reports);
            if is_explained(problem, kind, &missing, reports) {
                continue;
            }
            let is_leader = leader_id == Some(node.node_id);
            // These reports are only symptoms if voters are missing, so they join that cause.
            let follows_absence = match (kind, service) {
                (Kind::Degraded, _) | (Kind::NotReady, Service::NoQuorum) => true,
                (Kind::NotReady, Service::Running) => is_leader,
                _ => false,
            };
            if follows_absence && !missing.is_empty() {
                self.add(Cause::new(absence, None, log, without_advice(&problem.text)));
                continue;
            }
            let mut cause =
                Cause { kind, ..Cause::new(problem.kind, Some(node.node_id), log, &problem.text) };
            // While there is a leader, the state of its followers is not what stops appends.
            let decides = is_leader || leader_id.is_none();
            if problem.kind == Kind::NotReady && service != Service::Running && decides {
                cause.level = Level::Down;
            }
            self.add(cause);
        }
        if service != Service::Running && self.level_of(log) != Some(Level::Down) {
            self.add(unexplained_outage(health, log));
        }
    }

    /// Adds the servers that did not respond, and are not known to be voters.
    fn add_other_silent_servers(&mut self, health: &ClusterHealth<'_>) {
        let is_absence = |cause: &&Cause| matches!(cause.kind, Kind::Unreachable | Kind::NoQuorum);
        let absences: Vec<&Cause> = self.causes.iter().filter(is_absence).collect();
        let voters: BTreeSet<u64> =
            absences.iter().flat_map(|cause| &cause.nodes).copied().collect();
        let absence = absences.first().map(|cause| cause.kind);
        for server in health.silent() {
            let text = match server.node_id {
                Some(node_id) if voters.contains(&node_id) => continue,
                None if voters.is_empty() => format!("{}: {}", server.address, server.reason),
                Some(_) | None => server.reason.clone(),
            };
            // A server without a known id may be one of the missing voters. So may any server, if
            // the cause names no voter.
            let may_vote = server.node_id.is_none() || voters.is_empty();
            let kind = absence.filter(|_| may_vote).unwrap_or(Kind::NoResponse);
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
        let level = self.level().map_or("no verdict", Level::name);
        writeln!(formatter, "{level}: {}", self.summary())?;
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
            Kind::NoQuorum | Kind::Unreachable => "Next, on each missing node",
            Kind::WithoutKafka | Kind::SettingsDiffer | Kind::StalePeer | Kind::BackupUnset => {
                "Next, after you correct the setting"
            }
            Kind::Replaced => "Next, to join the new cluster, set `adopt = true` and run",
            Kind::SplitBrain => "Next, on one stopped node of the cluster to keep",
            Kind::Foreign => "Next, after you correct or empty the wrong directory",
            Kind::ColdDamaged => {
                "Next, keep `backup_to`, restore its objects from their versions or a replica of \
                 the bucket, and run"
            }
            Kind::BackupGuest => "Next, stop all nodes, and see the plan on the last leader",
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
fn replicas<'a>(health: &ClusterHealth<'a>, log: u32) -> Vec<&'a Status> {
    health.replicas().filter(|replica| replica.log == log).map(|replica| replica.status).collect()
}

/// The members of a log, as its leader or else its longest replica knows them.
fn members<'a>(health: &ClusterHealth<'a>, log: u32) -> &'a [u64] {
    health.best(log).map(|status| status.members.as_slice()).unwrap_or_default()
}

/// The members and the witness that have sent no status, and either were asked in vain or are
/// connected to no node that has sent one.
fn missing_voters(health: &ClusterHealth<'_>, log: u32) -> BTreeSet<u64> {
    let mut voters: BTreeSet<u64> = members(health, log).iter().copied().collect();
    if let Some(leader) = health.leader(log) {
        // These include a node without which the leader has continued.
        voters.extend(leader.survival.iter().flat_map(|survival| survival.without.keys()));
    }
    let is_connected =
        |node_id: &u64| health.nodes().iter().any(|node| node.connected.contains(node_id));
    voters.retain(|node_id| {
        health.node(*node_id).is_none() && (health.is_silent(*node_id) || !is_connected(node_id))
    });

    // If only a standby has responded, its connections prove nothing, and the silent voters may
    // have no known id. Without a leader, such voters still count as missing if there are enough
    // silent servers without an id to account for all of them.
    let unnamed_count = health.silent().iter().filter(|server| server.node_id.is_none()).count();
    let is_lost = |node_id: &u64| health.is_silent(*node_id) || health.is_disconnected(*node_id);
    let other_count = voters.iter().copied().filter(|node_id| !is_lost(node_id)).count();
    if health.leader(log).is_some() || unnamed_count < other_count {
        voters.retain(is_lost);
    }
    voters
}

/// Decides whether a log accepts appends. `missing` is the result of `missing_voters`.
fn service_of(health: &ClusterHealth<'_>, log: u32, missing: &BTreeSet<u64>) -> Service {
    let replicas = replicas(health, log);
    let has_leader = match health.leader(log) {
        Some(leader) => accepts_appends(leader),
        None if replicas.iter().all(|status| status.is_witness()) => {
            replicas.iter().any(|witness| reaches_leader(health, witness))
        }
        // A follower is ready only while it hears its leader.
        None => replicas.iter().any(|status| status.is_ready && !status.is_witness()),
    };
    if has_leader {
        return Service::Running;
    }

    let members = members(health, log);
    let missing_count = members.iter().filter(|node_id| missing.contains(node_id)).count();
    let present_count = members.len() - missing_count;
    let is_recent =
        |status: &&Status| status.leader_heard_ms.is_some_and(|age_ms| age_ms <= ELECTION_MS_MAX);
    // A leader that is not ready still sends heartbeats, so only its own status counts.
    let may_be_electing = match health.leader(log) {
        Some(leader) => is_recent(&leader) && leader.refuses_because.is_none(),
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

/// Whether appends succeed at this leader. That includes a leader that is not ready, but
/// acknowledges appends alone because of `degrade_after_ms`.
fn accepts_appends(leader: &Status) -> bool {
    let continues_alone = leader.degraded
        && leader.awaited.is_empty()
        && leader.is_live
        && leader.refuses_because.is_none();
    leader.is_ready || continues_alone
}

/// Whether the leader that a witness names still seems to run. The witness's own status does not
/// show that: it stays ready without any replica, and keeps naming the last leader.
fn reaches_leader(health: &ClusterHealth<'_>, witness: &Status) -> bool {
    witness
        .leader
        .is_some_and(|leader| !health.is_silent(leader) && !health.is_disconnected(leader))
}

/// The cause for a log that accepts no appends, although no node reports why.
fn unexplained_outage(health: &ClusterHealth<'_>, log: u32) -> Cause {
    let (kind, text) = if health.nodes().is_empty() {
        (Kind::Unreachable, "no server responds")
    } else {
        (Kind::NoQuorum, "no leader responds: start the nodes that store the log")
    };
    Cause { level: Level::Down, ..Cause::new(kind, None, log, text) }
}

/// Cuts the advice and the log number off the end of a node's reason for not being ready. The cause
/// shows both anyway, and the shortened reasons of several logs are equal, so they merge.
fn without_advice(reason: &str) -> &str {
    let ends = [". If the missing members are gone", ". This concerns log "];
    let parts = ends.into_iter().find_map(|end| reason.split_once(end));
    parts.map_or(reason, |(facts, _)| facts)
}

/// The known cause for which this log of the node is not ready, such as a full disk.
fn stop_kind(node: &Status, log: u32) -> Option<Kind> {
    let replica = replicas_of(node).into_iter().find(|replica| replica.log == log)?;
    Some(Stop::of(replica.status)?.kind)
}

/// The kind of the cause to which a report belongs. `reports` are those of its log.
fn root_kind(report: &Report<'_>, reports: &[&Report<'_>]) -> Kind {
    let Report { node, problem } = report;
    if problem.kind != Kind::NotReady {
        let is_reported = |kind: &Kind| reports.iter().any(|other| other.problem.kind == *kind);
        return problem
            .kind
            .follows_from()
            .iter()
            .copied()
            .find(is_reported)
            .unwrap_or(problem.kind);
    }
    if let Some(kind) = stop_kind(node, problem.log) {
        return kind;
    }
    // Another kind with the same text, such as `certificate`, has the better advice.
    let mut others = reports.iter().map(|other| &other.problem);
    let twin = others.find(|other| other.kind != Kind::NotReady && other.text == problem.text);
    twin.map_or(Kind::NotReady, |twin| twin.kind)
}

/// Whether another report already says what this problem says. `root` is its [`root_kind`].
fn is_explained(
    problem: &Problem,
    root: Kind,
    missing: &BTreeSet<u64>,
    reports: &[&Report<'_>],
) -> bool {
    let of_kind = |kind: Kind| reports.iter().filter(move |other| other.problem.kind == kind);
    if matches!(problem.kind, Kind::Follower | Kind::Fragile) {
        // A node knows better than its leader why it cannot serve.
        let unready = reports.iter().filter(|other| other.problem.kind.is_unready());
        let unready = unready.map(|other| other.node.node_id);
        return missing.iter().copied().chain(unready).any(|node_id| {
            [' ', ','].iter().any(|end| problem.text.contains(&format!("node {node_id}{end}")))
        });
    }
    let Some((_, reason)) = problem.text.split_once(": ") else { return false };
    problem.kind.follows_from().contains(&root)
        && of_kind(root).any(|other| other.problem.text.contains(reason))
}
