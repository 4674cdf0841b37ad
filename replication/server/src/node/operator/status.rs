//! Collects the status of a node. `cairnlog_client::status` defines its fields, and `readiness`
//! decides whether the node is ready.

use std::sync::atomic::Ordering;
use std::time::Duration;

use cairnlog_client::status::report::{
    CertificateReport, FollowerStatus, MismatchStatus, NotedPeriod, Role, StandbyStatus, Status,
    VERSION,
};
use cairnlog_client::status::streams::{CompactionProgress, StreamsStatus};
use cairnlog_client::transport::CertificateStatus;
use cairnlog_datadir::dates_ahead::{DatesAhead, NotedDates};
use cairnlog_engine::Lsn;
use cairnlog_engine::answers::Stats;
use cairnlog_engine::streams::server::ReplicaStreams;
use cairnlog_protocol::lineages::Conflict;
use cairnlog_protocol::node_id::NodeId;

use super::at_risk::AtRisk;
use super::readiness::{Readiness, RegisteredLeader};
use crate::driver::node_status::NodeStatus;
use crate::node::{LocalNode, Log, NodeContext};

/// The event loop runs at least ten times a second. After this time without a run, it is stuck.
const LOOP_STUCK_AFTER: Duration = Duration::from_secs(5);

impl LocalNode {
    pub(crate) fn status(&self) -> Status {
        match self.log() {
            Some(log) => log.status(),
            None if self.context.config.is_witness() => self.witness_status(),
            None => self.status_without_log(),
        }
    }

    fn witness_status(&self) -> Status {
        let RegisteredLeader { epoch, leader } = self.context.registered_leader();
        let is_ready = self.context.quorum_store().is_some_and(|store| store.is_settled());
        let not_ready_because = (!is_ready).then(|| {
            self.context.with_unreachable_nodes(
                "the witness is waiting for all nodes to join the election quorum",
            )
        });
        Status {
            role: Role::Witness,
            leader: leader.map(NodeId::get),
            leader_address: leader.and_then(|leader| self.context.address_of(leader)),
            epoch: epoch.get(),
            is_forming: false,
            is_ready,
            not_ready_because,
            ..self.status_without_log()
        }
    }

    fn status_without_log(&self) -> Status {
        let certificates = self.context.certificates();
        Status {
            role: Role::Learner,
            is_forming: true,
            is_empty: self.is_empty.load(Ordering::Relaxed),
            is_live: true,
            not_ready_because: Some(self.why_not_open(&certificates)),
            log_bytes: self.closed_bytes(),
            ..self.context.status(&certificates)
        }
    }
}

impl NodeContext {
    /// A status with the fields that do not depend on the state of the log.
    fn status(&self, certificates: &[CertificateStatus]) -> Status {
        let links = self.peers.links();
        Status {
            node_id: self.config.node.get(),
            version: VERSION.to_owned(),
            build_commit: self.config.build_commit.clone(),
            zone: self.config.zone.clone(),
            leader_priority: self.config.leader_priority,
            record_bytes_max: self.record_bytes_max(),
            certificates: certificates.iter().map(CertificateReport::from).collect(),
            connected: links.iter().map(|link| link.node_id).collect(),
            links,
            events: self.event_sink.counts(),
            ..Status::default()
        }
    }

    /// The certificates of this node, and those of the connected nodes.
    pub(crate) fn certificates(&self) -> Vec<CertificateStatus> {
        let mut certificates = self.endpoint.security().certificates();
        let listeners = self.config.listener_tls.as_ref();
        certificates.extend(listeners.and_then(|listeners| listeners.public_certificate()));
        certificates.extend(self.peers.certificates());
        certificates
    }

    pub(crate) fn is_connected(&self, peer: NodeId) -> bool {
        self.peers.is_connected(peer)
    }

    /// The members of log 1 that the setting `peer` lacks. `recover` could not ask them whether
    /// they still run. A standby need not know all members.
    fn missing_from_peer(&self, protocol: &NodeStatus) -> Vec<u64> {
        let config = &self.config;
        if self.log_number() > 1 || !protocol.members.contains(&config.node) {
            return Vec::new();
        }
        let others = protocol.members.iter().filter(|node| **node != config.node);
        others.filter(|node| !config.peers.contains_key(node)).map(|node| node.get()).collect()
    }

    /// `None` on a witness, which stores no records.
    fn record_bytes_max(&self) -> Option<usize> {
        (!self.config.is_witness()).then_some(self.config.engine.record_bytes_max)
    }
}

impl Log {
    pub(crate) fn status(&self) -> Status {
        let protocol = self.protocol_status();
        let mut status = self.status_without_survival(&protocol);
        status.segment_bytes = Some(self.context.config.engine.segment_bytes);
        status.disk_id.clone_from(&self.disk_id);
        status.parity_backlog_bytes = Some(self.engine().backlogs().parity.waiting_bytes);
        status.append_limit_bytes_per_second = self.appends.backlogs.append_limit();
        // A backlog that may slow appends comes first.
        status.falls_behind_because = self
            .appends
            .backlogs
            .falls_behind_because()
            .or_else(|| self.backup.falls_behind_because().map(str::to_owned));
        status.replaced_because = explain_conflict(&protocol, Conflict::GivenUp);
        status.split_brain_because = explain_conflict(&protocol, Conflict::Disputed);
        status.foreign_because = Readiness::new(self, &protocol).explain_foreign_nodes();
        status.missing_from_peer = self.context.missing_from_peer(&protocol);
        status.headroom_bytes = self.replica().headroom_bytes();
        self.tiering_meter.add_to(self, &mut status);
        if let Some(at_risk) = AtRisk::of(&status, protocol.second_copy) {
            status.at_risk_records = Some(at_risk.records);
            status.at_risk_bytes = Some(at_risk.bytes);
            status.at_risk_ms = Some(at_risk.ms);
        }
        status.survival = self.survival(&protocol, &status);
        if let Some(survival) = &status.survival {
            status.failover_ms = survival.without.get(&status.node_id).copied().flatten();
        }
        status
    }

    fn status_without_survival(&self, protocol: &NodeStatus) -> Status {
        let stats = self.engine().stats();
        let space = self.replica().disk_space();
        let latency = self.appends.latency();
        let certificates = self.context.certificates();

        // `protocol.at` is the time at which the event loop last published its status.
        let is_live = self.storage.check().is_ok()
            && protocol.at.is_some_and(|last_run| last_run.elapsed() < LOOP_STUCK_AFTER);
        let not_ready_because = if is_live {
            Readiness::new(self, protocol).why_not_ready(&certificates)
        } else {
            Some("the storage has failed or is not responding".to_owned())
        };

        Status {
            role: protocol.role,
            leader: protocol.leader.map(NodeId::get),
            leader_address: protocol.leader.and_then(|leader| self.context.address_of(leader)),
            epoch: protocol.epoch.get(),
            members: protocol.joined_members().map(NodeId::get).collect(),
            awaited: self.membership.awaited_voters(protocol),
            leader_heard_ms: protocol.heard_ms.into_iter().chain(protocol.led_ms).min(),
            log_id: Some(self.storage.identity().log_id),
            first_lsn: self.engine().oldest_lsn().get(),
            durable_lsn: stats.durable_lsn.get(),
            commit_lsn: self.replica().commit_lsn().get(),
            end_lsn: stats.end_lsn.get(),
            degraded: protocol.degraded,
            degraded_because: protocol.degraded_because().map(str::to_owned),
            refuses_because: why_it_refuses(protocol),
            is_forming: !protocol.is_formed,
            is_live,
            is_ready: not_ready_because.is_none(),
            not_ready_because,
            clock_ahead_ms: self.context.peers.clocks.ahead_ms(),
            dates_ahead_ms: self.context.peers.clocks.dates_ahead_ms(self.engine()),
            dates_ahead_because: self.context.peers.clocks.dates_ahead_because(self.engine()),
            dates_noted: noted_periods(self.context.peers.clocks.noted_dates()),
            log_bytes: stats.segment_bytes,
            disk_free_bytes: space.map(|space| space.free_bytes),
            disk_total_bytes: space.map(|space| space.total_bytes),
            format_level: Some(ReplicaStreams::format_level(self.replica())),
            has_streams: Some(self.has_streams()),
            append_p50_ms: latency.map(|latency| latency.p50_ms),
            append_p99_ms: latency.map(|latency| latency.p99_ms),
            damaged_segments: self.replica().damaged_segments(),
            mismatches: mismatch_statuses(protocol),
            missing_lsn: protocol.missing_lsn.map(Lsn::get),
            followers: self.follower_statuses(protocol),
            learners_behind_bytes: protocol.learners_behind_bytes.clone(),
            learners_catch_up_ms: protocol.learners_catch_up_ms.clone(),
            standbys: self.standby_statuses(protocol),
            archive: Some(self.engine().archive()),
            backup: self.backup.status(),
            streams: match self.streams.get() {
                Some(streams) => Some(StreamsStatus::from(streams.summary())),
                None => self.age_limit.status_without_streams(),
            },
            compaction: self
                .compaction_switch
                .reported_status(self.streams.get())
                .map(CompactionProgress::from),
            compaction_refused_because: self.compaction_switch.refusal(),
            jobs: self.engine().jobs(),
            counters: counters(&stats, protocol),
            // The server adds what concerns the whole process.
            ..self.context.status(&certificates)
        }
    }

    /// The follower statuses from the event loop, with the addresses, which that loop does not
    /// know.
    fn follower_statuses(&self, protocol: &NodeStatus) -> Vec<FollowerStatus> {
        let statuses = protocol.followers.iter().map(|(node, follower)| FollowerStatus {
            address: self.context.address_of(*node).unwrap_or_default(),
            ..follower.clone()
        });
        statuses.collect()
    }

    fn standby_statuses(&self, protocol: &NodeStatus) -> Vec<StandbyStatus> {
        if protocol.role != Role::Leader {
            return Vec::new();
        }
        let statuses = self.standbys(protocol).into_iter().map(|node| StandbyStatus {
            node_id: node.get(),
            connected: protocol.connected.contains(&node),
            behind_bytes: protocol.learners_behind_bytes.get(&node.get()).copied(),
            behind_ms: protocol.learners_behind_ms.get(&node.get()).copied(),
        });
        statuses.collect()
    }
}

/// The cause and the next step, if the node has this conflict.
fn explain_conflict(protocol: &NodeStatus, conflict: Conflict) -> Option<String> {
    (protocol.conflict == Some(conflict)).then(|| conflict.to_string())
}

fn why_it_refuses(protocol: &NodeStatus) -> Option<String> {
    match protocol.conflict {
        Some(conflict) => Some(conflict.to_string()),
        None => protocol.refused.clone().or_else(|| protocol.quorum_refusal()),
    }
}

fn noted_periods(noted: NotedDates) -> Vec<NotedPeriod> {
    let mut periods = Vec::new();
    for DatesAhead { first_seen_ms, last_seen_ms, dated_ms } in noted.periods {
        periods.push(NotedPeriod { first_seen_ms, last_seen_ms, dated_ms });
    }
    periods
}

fn mismatch_statuses(protocol: &NodeStatus) -> Vec<MismatchStatus> {
    let statuses = protocol.mismatches.iter().map(|mismatch| MismatchStatus {
        segment: mismatch.segment,
        node_id: mismatch.node.map(NodeId::get),
    });
    statuses.collect()
}

/// The name, the help text and the value of each metric, in the format of [`Status::counters`].
#[expect(clippy::cast_precision_loss, reason = "metrics need not be exact")]
fn counters(stats: &Stats, protocol: &NodeStatus) -> Vec<(&'static str, &'static str, f64)> {
    let metrics = [
        ("batches_total", "Batches written by this process.", stats.batches),
        ("records_total", "Records written by this process.", stats.records),
        ("batch_bytes_total", "Bytes of batches written by this process.", stats.batch_bytes),
        ("writes_total", "Durable writes to the disk.", stats.writes),
        ("segments", "Segment files in the log.", stats.segments),
        ("segments_created_total", "Segment files created.", stats.segments_created),
        (
            "segments_recycled_total",
            "Old segment files that were reused for new segments.",
            stats.segments_recycled,
        ),
        (
            "scrubbed_bytes_total",
            "Bytes read by the background checksum scrub.",
            stats.scrubbed_bytes,
        ),
        ("scrub_rounds_total", "Completed scrub passes over the log.", stats.scrub_rounds),
        ("scrub_failures_total", "Segments that the scrub could not read.", stats.scrub_failures),
        ("units_damaged_total", "Corrupt blocks found.", stats.units_damaged),
        ("units_mended_total", "Corrupt blocks repaired from parity.", stats.units_mended),
        ("segments_damaged", "Segments with unrepaired corruption.", stats.segments_damaged),
        (
            "damage_found_total",
            "Segments found with more corruption than parity can repair.",
            stats.damage_found,
        ),
        ("segments_spliced_total", "Segments repaired from other nodes.", stats.segments_spliced),
        (
            "spliced_bytes_total",
            "Bytes fetched from other nodes to repair segments.",
            stats.spliced_bytes,
        ),
        (
            "segments_mismatched",
            "Segments whose records differ between replicas.",
            protocol.mismatches.len() as u64,
        ),
    ];
    metrics.into_iter().map(|(name, help, value)| (name, help, value as f64)).collect()
}
