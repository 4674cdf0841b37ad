//! The status of a server.
//!
//! Owns the content of the status, and the decision whether the server is ready, that is, does what
//! its role promises. `status` defines the names.

use std::time::Duration;

use cairnlog_engine::streams::ReplicaStreams;
use cairnlog_engine::{Epoch, Lsn, Stats};

use crate::coordination::Register;
use crate::driver::node_status::list_of;
use crate::driver::node_status::{MISSED_HEARTBEATS, NodeStatus};
use crate::events::now_ms;
use crate::node::config::Coordination;
use crate::node::opening::{ALONE_HEARTBEATS, LEASE_HEARTBEATS, in_ms};
use crate::node::site::NO_LEADER;
use crate::node::{LocalNode, Log, Site, failure};
use crate::protocol::anti_entropy::Mismatch;
use crate::protocol::lease::DRIFT;
use crate::protocol::members::commit_quorum;
use crate::protocol::node_id::NodeId;
use crate::protocol::view::RoleKind;
use crate::status::report::{BackupStatus, FollowerStatus, MismatchStatus, Role, Status, VERSION};
use crate::transport::CertificateStatus;
use crate::wire::request::{Failure, Outcome, Reason};

/// The event loop runs at least ten times a second. After this time without a run it is stuck.
const STUCK: Duration = Duration::from_secs(5);

impl LocalNode {
    pub(crate) fn status(&self) -> Status {
        match self.log() {
            Some(log) => log.status(),
            None if self.site.config.is_witness() => self.witness_status(),
            None => self.status_without_log(),
        }
    }

    /// The failure of a node without a log.
    pub(crate) fn no_log(&self) -> Failure {
        if self.site.config.is_witness() {
            return self.not_leading();
        }
        failure(Outcome::Retryable, Reason::Busy, self.why_no_log())
    }

    fn why_no_log(&self) -> String {
        let because = self.status_without_log().not_ready_because.unwrap_or_default();
        match self.site.log_number() {
            1 => format!("this node has no log yet: {because}"),
            log => format!("log {log} is not open on this node: {because}"),
        }
    }

    /// The same for a request to the leader.
    pub(crate) fn not_leading(&self) -> Failure {
        let leader = self.site.known_leader().and_then(|(_, leader)| leader);
        self.site.redirect(leader, || match self.site.config.is_witness() {
            true => NO_LEADER.to_owned(),
            false => self.why_no_log(),
        })
    }

    /// The reason for waiting, and which nodes are missing.
    fn with_missing(&self, reason: &str) -> String {
        match &self.site.unreachable()[..] {
            [] => reason.to_owned(),
            nodes => format!("{reason}: {}", not_connected_yet(nodes)),
        }
    }

    fn witness_status(&self) -> Status {
        let (epoch, leader) = self.site.known_leader().unwrap_or_default();
        let is_settled = self.site.quorum_store().is_some_and(|control| control.is_settled());
        let unsettled = "not all nodes can vote yet";
        Status {
            role: Role::Witness,
            leader: leader.map(NodeId::get),
            leader_address: leader.and_then(|leader| self.site.address_of(leader)),
            epoch: epoch.get(),
            is_forming: false,
            is_ready: is_settled,
            not_ready_because: (!is_settled).then(|| self.with_missing(unsettled)),
            ..self.status_without_log()
        }
    }

    fn status_without_log(&self) -> Status {
        let waits_for = || self.with_missing(&self.waiting_reason());
        let waits_for = self.site.number_taken().unwrap_or_else(waits_for);
        let waits_for = self.closed_reason().unwrap_or(waits_for);
        let certificates = self.site.certificates();
        Status {
            node_id: self.site.config.node.get(),
            version: VERSION,
            build_commit: self.site.config.build_commit.clone(),
            role: Role::Learner,
            is_forming: true,
            is_live: true,
            not_ready_because: refused_certificate(&certificates).or(Some(waits_for)),
            record_bytes_max: self.site.record_bytes_max(),
            log_bytes: self.closed_bytes(),
            certificates,
            events: self.site.event_sink.counts(),
            ..Status::default()
        }
    }
}

impl Site {
    /// This node's certificates, and those of the connected nodes.
    pub(crate) fn certificates(&self) -> Vec<CertificateStatus> {
        let mut certificates = self.endpoint.certificates();
        certificates.extend(self.peers.certificates());
        certificates
    }

    /// The text for a server that the other nodes refuse, because another one has its number.
    fn number_taken(&self) -> Option<String> {
        let address = self.peers.number_taken_by()?;
        let node = self.config.node;
        Some(format!(
            "another server is connected as node {node}, from {address}: stop one of them, or give this one another \
             `node_id` and its certificate"
        ))
    }

    pub(crate) fn is_connected(&self, peer: NodeId) -> bool {
        self.peers.is_connected(peer)
    }

    /// The other configured nodes without a connection.
    fn unreachable(&self) -> Vec<NodeId> {
        let others = self.config.peers.keys().copied().filter(|peer| *peer != self.config.node);
        others.filter(|peer| !self.peers.is_connected(*peer)).collect()
    }

    /// Whether a follower has received heartbeats recently.
    pub(in crate::node) fn hears_leader(&self, seen: &NodeStatus) -> bool {
        let missed_ms = in_ms(self.config.heartbeat_interval * MISSED_HEARTBEATS);
        seen.heard_ms.is_some_and(|ms| ms <= missed_ms)
    }

    /// The newest epoch and its leader, as a witness knows them.
    pub(in crate::node) fn known_leader(&self) -> Option<(Epoch, Option<NodeId>)> {
        let Register { epoch, leader, is_active, .. } = self.quorum_store()?.heard()?;
        Some((epoch, NodeId::new(leader.node).filter(|_| is_active)))
    }

    fn record_bytes_max(&self) -> Option<usize> {
        (!self.config.is_witness()).then_some(self.config.engine.record_bytes_max)
    }
}

impl Log {
    pub(in crate::node) fn status(&self) -> Status {
        let seen = self.protocol_status();
        let stats = self.engine().stats();
        let works = self.storage.check().is_ok() && seen.at.is_some_and(|at| at.elapsed() < STUCK);
        let latencies = self.appends.latency();
        let certificates = self.site.certificates();
        let not_ready = match refused_certificate(&certificates) {
            Some(reason) if works => Some(reason),
            _ => self.not_ready(&seen, works),
        };
        let mismatch =
            |m: &Mismatch| MismatchStatus { segment: m.segment, node_id: m.node.map(NodeId::get) };
        let follower = |(node, seen): (&NodeId, &FollowerStatus)| {
            let address = self.site.address_of(*node).unwrap_or_default();
            FollowerStatus { address, ..seen.clone() }
        };
        Status {
            node_id: self.site.config.node.get(),
            version: VERSION,
            build_commit: self.site.config.build_commit.clone(),
            role: seen.role,
            leader: seen.leader.map(NodeId::get),
            leader_address: seen.leader.and_then(|leader| self.site.address_of(leader)),
            epoch: seen.epoch.get(),
            members: seen.members.iter().map(|node| node.get()).collect(),
            failover_ms: self.failover_ms(&seen),
            log_id: Some(self.storage.identity().log_id),
            first_lsn: stats.first_lsn.get(),
            durable_lsn: stats.durable_lsn.get(),
            commit_lsn: self.replica().commit_lsn().get(),
            end_lsn: stats.end_lsn.get(),
            degraded: seen.degraded,
            degraded_because: seen.degraded_because().map(str::to_owned),
            refuses_because: refuses_because(&seen),
            is_forming: !seen.is_made,
            is_live: works,
            is_ready: not_ready.is_none(),
            not_ready_because: not_ready,
            clock_ahead_ms: self.site.peers.clocks.ahead_ms(),
            dates_ahead_ms: self.dates_ahead_ms(),
            log_bytes: stats.segment_bytes,
            record_bytes_max: self.site.record_bytes_max(),
            append_p50_ms: latencies.map(|latency| latency.p50_ms),
            append_p99_ms: latencies.map(|latency| latency.p99_ms),
            damaged_segments: self.replica().damaged_segments(),
            mismatches: seen.mismatches.iter().map(mismatch).collect(),
            missing_lsn: seen.missing_lsn.map(Lsn::get),
            followers: seen.followers.iter().map(follower).collect(),
            certificates,
            archive: Some(self.engine().archive()),
            backup: self.backup_status(),
            streams: self.streams.get().map(ReplicaStreams::summary),
            logs: Vec::new(),
            counters: counters(&stats, &seen),
            events: self.site.event_sink.counts(),
        }
    }

    fn backup_status(&self) -> Option<BackupStatus> {
        let url = self.site.config.backup.as_ref()?.to_string();
        let known = self.backup.lock();
        let complete_ms = known.copied.complete_ms;
        Some(BackupStatus {
            url,
            end_lsn: known.copied.end_lsn.get(),
            last_record_ms: Some(known.copied.last_ms).filter(|ms| *ms > 0),
            age_ms: now_ms().saturating_sub(if complete_ms > 0 {
                complete_ms
            } else {
                known.since_ms
            }),
            error: known.error.clone(),
        })
    }

    fn not_ready(&self, seen: &NodeStatus, works: bool) -> Option<String> {
        let taken_by = self.site.number_taken();
        match seen.role {
            _ if works && taken_by.is_some() => taken_by,
            _ if !works => Some("the storage failed or does not answer".to_owned()),
            _ if seen.conflict.is_some() => seen.conflict.map(|conflict| conflict.to_string()),
            _ if !seen.is_made => Some(self.memberless()),
            _ if seen.refused.is_some() => self.refuses_records(seen),
            _ if self.reads_streams() => {
                Some("the node still reads the list of streams".to_owned())
            }
            Role::Leader if !seen.awaited.is_empty() => Some(self.awaits_members(seen)),
            Role::Leader => {
                let present =
                    seen.followers.values().filter(|f| f.connected && f.in_service).count();
                let needed = commit_quorum(seen.members.len().max(1));
                if present + 1 < needed {
                    let absent = seen.absent(self.site.config.node);
                    let step = match &absent[..] {
                        [] => "they do not store records: check their disks".to_owned(),
                        nodes => format!("start {}", list_of(nodes)),
                    };
                    let there = present + 1;
                    return Some(format!(
                        "{there} of the {needed} replicas for a quorum keep up: {step}"
                    ));
                }
                let uncommitted = "nothing is committed yet in the epoch of this leader";
                (!seen.has_committed).then(|| uncommitted.to_owned())
            }
            Role::Candidate => Some("election in progress".to_owned()),
            _ if seen.leader.is_none() || !self.site.hears_leader(seen) => {
                Some(self.explain_no_leader(seen))
            }
            // Rolling restarts and replacements wait for this.
            Role::Follower if self.site.are_voters_changing() => {
                Some("the node cannot vote yet, or removed nodes still can".to_owned())
            }
            Role::Follower if seen.lacks_lsn.is_some() => Some(format!(
                "the node catches up with the records before LSN {}",
                seen.lacks_lsn.unwrap_or_default()
            )),
            // Until then, the cluster cannot lose another node.
            Role::Learner if self.will_join(seen) => {
                Some("the node must get all records before it counts".to_owned())
            }
            _ => seen.missing_lsn.map(|lsn| {
                format!("the node gets damaged records below LSN {lsn} from its leader")
            }),
        }
    }

    /// Whether requests to streams have to wait, after a start. If the list cannot be read, the log
    /// itself still works.
    fn reads_streams(&self) -> bool {
        self.has_streams() && self.streams.get().is_none() && !self.appends.has_table_error()
    }

    /// The text for a node whose log refuses records.
    fn refuses_records(&self, seen: &NodeStatus) -> Option<String> {
        let reason = seen.refused.as_ref()?;
        let directory = self.site.config.directory.display();
        Some(format!(
            "this node refuses records: {reason}. Correct this, for example by making room on the disk of {directory}: \
             the node then continues without a restart"
        ))
    }

    /// The text for a leader that ran alone until its operator configured other nodes.
    fn awaits_members(&self, seen: &NodeStatus) -> String {
        let nodes = list_of(&seen.awaited);
        let advice = match self.site.config.coordination {
            Coordination::Manual => {
                "Restart all nodes with `coordination = \"quorum\"`, at least until they count"
            }
            _ => "Start them, or restart this node without them in `peer`",
        };
        format!("only this node counts for a quorum, until all records are on {nodes}. {advice}")
    }

    /// The text for a node that knows no leader: why, and the next step.
    pub(in crate::node) fn explain_no_leader(&self, seen: &NodeStatus) -> String {
        let because = match seen.members[..] {
            [] => self.memberless(),
            _ => seen.leaderless_because(self.site.config.node, &self.site.unreachable()),
        };
        let of_log = match self.site.log_number() {
            1 => String::new(),
            log => format!(". This is about log {log} alone: commands need `--log {log}`"),
        };
        format!("there is no leader: {because}{of_log}")
    }

    /// The text for a node whose cluster has no members yet.
    fn memberless(&self) -> String {
        let foreign = self.site.peers.foreign();
        let unreachable = self.site.unreachable();
        if !foreign.is_empty() {
            return format!(
                "the log of {} is another one. To join, move this directory elsewhere, and start again",
                list_of(&foreign)
            );
        }
        if !unreachable.is_empty() {
            let missing = not_connected_yet(&unreachable);
            return format!("this node has not formed or joined a cluster yet: {missing}");
        }
        if self.engine().end_lsn() > Lsn::FIRST {
            return "the cluster is not formed yet. This log has records, and so has that of another node. One of them can \
                    become the first node: keep the others' directories elsewhere, and start them with empty ones"
                .to_owned();
        }
        "the cluster is not formed yet".to_owned()
    }

    /// Whether this is the only replica, as far as this node knows.
    pub(in crate::node) fn is_only_replica(&self) -> bool {
        let seen = self.protocol_status();
        self.site.config.replicas().count() <= 1
            && seen.members.len() <= 1
            && seen.connected.is_empty()
    }

    /// How long appends would wait if this leader failed now: the time until followers miss it, and
    /// one change of the register. `None` if this node does not lead, if failover is not automatic,
    /// or if too few nodes would be left.
    fn failover_ms(&self, seen: &NodeStatus) -> Option<u64> {
        let register_ms = seen.register_ms.filter(|_| seen.role == RoleKind::Leader)?;
        // A new member gets its vote in the register some seconds after it counts in the log.
        if self.site.are_voters_changing() {
            return None;
        }
        let keeps_register = match self.site.config.coordination {
            Coordination::Manual => false,
            Coordination::Quorum => self
                .site
                .config
                .witness
                .is_some_and(|witness| self.site.peers.is_connected(witness)),
            Coordination::Register(_) => true,
        };
        // With a register, one of two replicas can continue alone.
        let is_enough = self.site.config.other_replica().is_some() && keeps_register;
        let needed = if is_enough { 1 } else { commit_quorum(seen.members.len()) };
        let is_left = |follower: &&FollowerStatus| follower.connected && follower.in_service;
        if seen.is_alone || seen.followers.values().filter(is_left).count() < needed {
            return None;
        }
        let heartbeat_ms = in_ms(self.site.config.heartbeat_interval);
        let lease_ms = LEASE_HEARTBEATS * heartbeat_ms;
        let alone_ms = if self.site.config.other_replica().is_some() {
            ALONE_HEARTBEATS * heartbeat_ms
        } else {
            0
        };
        Some(lease_ms + lease_ms.div_ceil(DRIFT) + alone_ms + register_ms)
    }

    /// Whether this learner will count for quorums without an operator, once it has all records.
    fn will_join(&self, seen: &NodeStatus) -> bool {
        seen.members.contains(&self.site.config.node) || self.site.config.other_replica().is_some()
    }
}

/// The nodes may well run: a node that joins a cluster calls its members only after 2 s.
fn not_connected_yet(nodes: &[NodeId]) -> String {
    let nodes = list_of(nodes);
    format!("there is no connection to {nodes} yet. If this lasts, check the servers and `peer`")
}

/// Why no client or node accepts a new connection, if the certificate of this node is not valid
/// today.
fn refused_certificate(certificates: &[CertificateStatus]) -> Option<String> {
    let own = certificates.iter().find(|one| one.is_own() && !one.is_valid());
    own.and_then(CertificateStatus::warning)
}

fn refuses_because(seen: &NodeStatus) -> Option<String> {
    seen.conflict.map(|conflict| conflict.to_string()).or_else(|| seen.refused.clone())
}

/// The loss of precision does not matter for metrics.
#[expect(clippy::cast_precision_loss)]
fn counters(stats: &Stats, seen: &NodeStatus) -> Vec<(&'static str, &'static str, f64)> {
    let of_log = [
        ("batches_total", "Batches written by this process.", stats.batches),
        ("records_total", "Records written by this process.", stats.records),
        ("batch_bytes_total", "Bytes of batches written by this process.", stats.batch_bytes),
        ("writes_total", "Durable writes.", stats.writes),
        ("segments", "Segments of the log.", stats.segments),
        ("segments_created_total", "Segment files created.", stats.segments_created),
        ("segments_recycled_total", "Segment files reused.", stats.segments_recycled),
        ("scrubbed_bytes_total", "Bytes read by the scrub.", stats.scrubbed_bytes),
        ("scrub_rounds_total", "Rounds of the scrub.", stats.scrub_rounds),
        ("scrub_failures_total", "Segments that the scrub could not read.", stats.scrub_failures),
        ("units_damaged_total", "Damaged blocks found.", stats.units_damaged),
        ("units_mended_total", "Damaged blocks repaired from parity.", stats.units_mended),
        ("segments_damaged", "Segments with unrepaired damage.", stats.segments_damaged),
        ("damage_found_total", "Segments found with damage beyond parity.", stats.damage_found),
        ("segments_spliced_total", "Segments repaired from other nodes.", stats.segments_spliced),
        ("spliced_bytes_total", "Bytes fetched for these repairs.", stats.spliced_bytes),
        (
            "segments_mismatched",
            "Segments in which nodes hold different records.",
            seen.mismatches.len() as u64,
        ),
    ];
    of_log.into_iter().map(|(name, help, value)| (name, help, value as f64)).collect()
}
