//! The status that a node reports about itself. This file only defines the types and their JSON.
//!
//! The JSON fields are a public interface: operators depend on them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use cairnlog_engine::answers::{Archive, JobStatus};
use cairnlog_engine::streams::{CompactionStatus, CompactionWait, LogEntry, StreamsSummary};
use serde::Serialize;
use serde_json::{Value, json};

use super::kafka_groups::KafkaGroups;
use super::settings::SettingDifference;
use super::survival::Survival;
use crate::dates_ahead::NotedDates;
pub use crate::driver::node_status::FollowerStatus;
use crate::driver::voters::SecondCopy;
use crate::protocol::members::commit_quorum;
pub use crate::protocol::view::RoleKind as Role;
use crate::transport::{CertificateStatus, PeerLink};

/// The version of this program.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// A standby, as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct StandbyStatus {
    pub(crate) node_id: u64,
    pub(crate) connected: bool,
    /// The lag is `None` while the standby does not replicate.
    pub(crate) behind_bytes: Option<u64>,
    pub(crate) behind_ms: Option<u64>,
}

/// A sealed segment that differs between replicas, although each is intact. An operator has to find
/// out why.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct MismatchStatus {
    /// The number of the segment.
    pub segment: u64,
    /// The node whose replica differs from the majority. `None` if that is not known, as with two
    /// replicas.
    pub node_id: Option<u64>,
}

/// What would be lost if the leader failed now. Only records that were acknowledged at
/// [`Ack::Local`](crate::Ack::Local) or [`Ack::Buffered`](crate::Ack::Buffered) can be lost,
/// unless the leader is the only voter of a cluster that should have more.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AtRisk {
    /// An upper bound on the number of records.
    pub records: u64,
    /// An upper bound on the size of these records in the log, in bytes.
    pub bytes: u64,
    /// The longest time since a majority last had all records, in milliseconds.
    pub ms: u64,
}

/// Whether the log can be restored from its backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Restorability {
    /// The log can be restored up to [`BackupStatus::end_lsn`].
    Restorable,
    /// The store does not respond. The other fields have the last known values.
    Unreachable,
    /// Something that a restore needs is missing or corrupt, or the backup is not this log's.
    Broken,
}

/// The points to which a log can be restored from the part of its backup after the last gap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct BackupPeriod {
    /// The least end LSN of a restored log.
    pub first_lsn: u64,
    /// The time of that point in milliseconds since 1970, or a later one. `None` if unknown.
    pub first_ms: Option<u64>,
    /// The greatest end LSN of a restored log.
    pub end_lsn: u64,
    /// When the newest record was appended, in milliseconds since 1970. `None` without records.
    pub last_ms: Option<u64>,
}

/// Records that the log deleted before they were copied to its backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct BackupGap {
    /// The first record that the backup lacks.
    pub first_lsn: u64,
    /// The LSN after the last one.
    pub end_lsn: u64,
}

/// The backup of a log, as a node knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct BackupStatus {
    /// The address of the backup.
    pub url: String,
    /// Whether the log can be restored. `None` until this node knows, and before the first copy.
    pub state: Option<Restorability>,
    /// Why the backup is unreachable or broken.
    pub state_because: Option<String>,
    /// What can be restored. `None` if the backup is broken, or this node has not read it.
    pub restorable: Option<BackupPeriod>,
    /// The records that cannot be restored although older ones can, oldest first.
    pub gaps: Vec<BackupGap>,
    /// The pause between two copies, in milliseconds.
    pub interval_ms: u64,
    /// The backup has the records below this LSN.
    pub end_lsn: u64,
    /// When the backup's newest record was appended, in milliseconds since 1970. `None` without
    /// records.
    pub last_record_ms: Option<u64>,
    /// Milliseconds since the backup was last caught up with the committed records. If it never
    /// was, milliseconds since the server started backing up.
    pub age_ms: u64,
    /// Why the backup cannot be written, read or pruned.
    pub error: Option<String>,
    /// The size of `manifest.json`, which each copy rewrites. 0 until this node has read it.
    pub manifest_bytes: u64,
    /// Whether the manifest keeps its old entries in pages.
    pub paged: bool,
    /// Whether this node knows that all nodes can use a paged manifest.
    pub paging_supported: bool,
    /// When a leader last finished reading all objects, in milliseconds since 1970.
    pub verified_ms: Option<u64>,
    /// When a leader last checked that all objects exist, in milliseconds since 1970.
    pub listed_ms: Option<u64>,
    /// Whether verification downloads no objects; see `ServerConfig::backup_verify_interval`.
    pub listing_only: bool,
    /// The number of objects that the last verification skipped, as they are in cold storage.
    pub cold_objects: u64,
    /// On the leader: what is missing or corrupt, and could not be repaired.
    pub damage: Option<String>,
}

/// A log other than log 1.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LogStatus {
    /// The log's number, prefix and retention limits. A witness knows only the number.
    pub entry: LogEntry,
    /// The log's status on this node.
    pub status: Status,
}

/// The content of the token file that a node uses.
#[derive(Clone, Debug)]
pub(crate) struct LoadedTokens {
    pub(crate) fingerprint: String,
    pub(crate) tokens: u64,
    pub(crate) since: Instant,
    /// Whether the last reload has failed.
    pub(crate) is_refused: Arc<AtomicBool>,
}

/// The status of a node.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Status {
    /// The number of this node.
    pub node_id: u64,
    /// The version of Cairnlog that the node runs.
    pub version: &'static str,
    /// The Git commit that the node's binary was built from, if known.
    pub build_commit: Option<String>,
    /// See [`ServerConfig::zone`](crate::ServerConfig#structfield.zone).
    pub zone: Option<String>,
    /// See [`ServerConfig::leader_priority`](crate::ServerConfig#structfield.leader_priority).
    pub leader_priority: u8,
    /// The node's role.
    pub role: Role,
    /// The current leader, if this node knows it.
    pub leader: Option<u64>,
    /// The leader's address for clients, if this node knows it.
    pub leader_address: Option<String>,
    /// The highest epoch in which this node has voted or accepted a leader.
    pub epoch: u64,
    /// The voting members, as far as this node knows.
    pub members: Vec<u64>,
    /// The nodes that should be voters, but have not joined yet, as far as this node knows.
    pub awaited: Vec<u64>,
    /// On a leader with automatic failover: how long appends would wait if it failed now, in
    /// milliseconds, for the election and for the followers that have to catch up. `None` on other
    /// nodes, and if too few nodes would remain to continue.
    pub failover_ms: Option<u64>,
    /// The time since this node last heard another leader, or stopped leading.
    pub(crate) leader_heard_ms: Option<u64>,
    pub(crate) survival: Option<Survival>,
    pub(crate) second_copy: Option<SecondCopy>,
    /// The id of the log. It changes if the log is wiped and created again.
    pub log_id: Option<u128>,
    /// The LSN of the oldest record kept.
    pub first_lsn: u64,
    /// Records below this LSN are on the disk of this node.
    pub durable_lsn: u64,
    /// Records below this LSN are committed, as far as this node knows.
    pub commit_lsn: u64,
    /// The LSN of the next record.
    pub end_lsn: u64,
    /// Whether records are stored on fewer nodes than usual.
    pub degraded: bool,
    /// Why the node is degraded.
    pub degraded_because: Option<String>,
    /// Why the log last refused records, for example because the disk is full. `None` if it has
    /// accepted records since.
    pub refuses_because: Option<String>,
    /// Why this node has refused clients within the last minute. Only the status of log 1 has it.
    pub clients_refused_because: Option<String>,
    /// Whether the cluster is still being created.
    pub is_forming: bool,
    /// Liveness: whether this process is healthy, regardless of the other nodes.
    pub is_live: bool,
    /// Readiness: whether the node is working in its role. A leader can commit, and a follower
    /// receives heartbeats from its leader.
    pub is_ready: bool,
    /// Why the node is not ready.
    pub not_ready_because: Option<String>,
    /// How far this node's clock is ahead of the majority's clock, in milliseconds; negative if it
    /// is behind. Timestamps of records follow the clock of the majority.
    pub clock_ahead_ms: i64,
    /// How far the timestamp of the newest record is in the future, in milliseconds. New records
    /// get the same timestamp until the clock catches up.
    pub dates_ahead_ms: u64,
    /// A sentence for the operator, if that is more than 10 seconds.
    pub dates_ahead_because: Option<String>,
    /// When this node has seen such records.
    pub(crate) dates_noted: NotedDates,
    /// The length of the sealed segments that have no parity yet.
    pub(crate) parity_backlog_bytes: Option<u64>,
    /// The rate to which a backlog has slowed the appends.
    pub(crate) append_limit_bytes_per_second: Option<u64>,
    /// Names the background work that does not keep up with the appends.
    pub(crate) falls_behind_because: Option<String>,
    /// The length of a full segment.
    pub(crate) segment_bytes: Option<u64>,
    /// Identifies the log's file system.
    pub(crate) disk_id: Option<String>,
    /// The total size of the log's segments, in bytes.
    pub log_bytes: u64,
    /// The free space of the log's file system, in bytes. `None` if it is unknown.
    pub disk_free_bytes: Option<u64>,
    /// The size of that file system, in bytes.
    pub disk_total_bytes: Option<u64>,
    /// The part of the free space that new segments may use.
    pub(crate) headroom_bytes: Option<u64>,
    /// The format level of the log: 9 with streams, otherwise 1.
    /// `None` while the node has no open log.
    pub format_level: Option<u8>,
    /// The longest record that the log accepts, in bytes. `None` on a witness.
    pub record_bytes_max: Option<usize>,
    /// The median latency of appends on this leader in the last 10 s, from arrival to response, in
    /// milliseconds. `None` without appends.
    pub append_p50_ms: Option<f64>,
    /// The 99th percentile of the latency of these appends, in milliseconds.
    pub append_p99_ms: Option<f64>,
    /// Sealed segments with damage that this node cannot repair itself. It fetches them from a
    /// peer.
    pub damaged_segments: Vec<u64>,
    /// Sealed segments that differ between replicas.
    pub mismatches: Vec<MismatchStatus>,
    /// Set if this node has lost durable records, all of them below this LSN. It does not count
    /// towards a quorum until it has copied them from a leader.
    pub missing_lsn: Option<u64>,
    /// On a leader: its followers.
    pub followers: Vec<FollowerStatus>,
    /// On a leader: the lag of each connected node that is not a member, by its ID.
    pub learners_behind_bytes: BTreeMap<u64, u64>,
    pub(crate) learners_catch_up_ms: BTreeMap<u64, Option<u64>>,
    /// On a leader: the standbys that the cluster remembers.
    pub(crate) standbys: Vec<StandbyStatus>,
    /// The certificates of this node, and of the nodes that are connected to it. Empty without
    /// certificates.
    pub certificates: Vec<CertificateStatus>,
    /// The old segments on this node. `None` on a witness.
    pub archive: Option<Archive>,
    /// The backup, if the server has one.
    pub backup: Option<BackupStatus>,
    /// The streams of the log, if it has any.
    pub streams: Option<StreamsSummary>,
    /// The compaction of the log on this node, if the log has streams.
    pub compaction: Option<CompactionStatus>,
    /// On a leader: why it cannot turn compaction on, although its settings ask for that.
    pub compaction_refused_because: Option<String>,
    /// The background jobs that this node runs for the log.
    pub jobs: Vec<JobStatus>,
    /// See [`ServerConfig::advertised`](crate::ServerConfig#structfield.advertised).
    pub advertised: BTreeMap<String, Vec<String>>,
    /// Identifies the content of `names.toml`.
    pub(crate) names_digest: Option<String>,
    /// The faults in the files of certificates, names and tokens, which a restart would load.
    pub(crate) refused_files: Vec<String>,
    /// Set if the certificate in use lacks a host to which Kafka's clients are directed.
    pub(crate) missing_host_because: Option<String>,
    pub(crate) token_file: Option<LoadedTokens>,
    pub(crate) kafka_groups: Option<KafkaGroups>,
    pub(crate) setting_differences: Vec<SettingDifference>,
    /// The logs of this node besides log 1.
    pub logs: Vec<LogStatus>,
    /// Metrics: name, help, value.
    pub counters: Vec<(&'static str, &'static str, f64)>,
    /// For the metrics: the connections to the other nodes.
    #[doc(hidden)]
    pub links: Vec<PeerLink>,
    /// How often each kind of event happened: see [`EventKind`](crate::EventKind).
    pub events: Vec<(&'static str, u64)>,
}

impl Status {
    /// What would be lost if this leader failed now. `None` if it does not lead.
    #[must_use]
    pub fn at_risk(&self) -> Option<AtRisk> {
        if self.role != Role::Leader {
            return None;
        }
        // This leader commits by itself, so a commit does not show that another node has a record.
        if let Some(copy) = self.second_copy {
            let records = self.end_lsn.saturating_sub(copy.end_lsn.get().max(self.first_lsn));
            let at_risk = AtRisk { records, bytes: copy.behind_bytes, ms: copy.behind_ms };
            return Some(if records == 0 { AtRisk::default() } else { at_risk });
        }

        let records = self.end_lsn.saturating_sub(self.commit_lsn);
        // The commit quorum is the leader and its fastest followers. The slowest of those followers
        // determines the risk. `+ 1` and `- 1` account for the leader.
        let followers_needed = commit_quorum(self.followers.len() + 1) - 1;
        if records == 0 || followers_needed == 0 {
            return Some(AtRisk::default());
        }

        let mut followers: Vec<&FollowerStatus> = self.followers.iter().collect();
        followers.sort_unstable_by_key(|follower| (follower.behind_bytes, follower.behind_ms));
        let slowest = followers[followers_needed - 1];
        Some(AtRisk { records, bytes: slowest.behind_bytes, ms: slowest.behind_ms })
    }

    /// The status as one JSON object.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let at_risk = self.at_risk();
        let mut status = json!({
            "node_id": self.node_id,
            "version": self.version,
            "role": self.role.name(),
            "leader": self.leader,
            "leader_address": self.leader_address,
            "epoch": self.epoch,
            "members": self.members,
            "awaited": self.awaited,
            "failover_ms": self.failover_ms,
            "log_id": self.log_id.map(|log_id| format!("{log_id:032x}")),
            "first_lsn": self.first_lsn,
            "durable_lsn": self.durable_lsn,
            "commit_lsn": self.commit_lsn,
            "end_lsn": self.end_lsn,
            "at_risk_records": at_risk.map(|at_risk| at_risk.records),
            "at_risk_bytes": at_risk.map(|at_risk| at_risk.bytes),
            "at_risk_ms": at_risk.map(|at_risk| at_risk.ms),
            "degraded": self.degraded,
            "degraded_because": self.degraded_because,
            "refuses_because": self.refuses_because,
            "forming": self.is_forming,
            "live": self.is_live,
            "ready": self.is_ready,
            "not_ready_because": self.not_ready_because,
            "clock_ahead_ms": self.clock_ahead_ms,
            "dates_ahead_ms": self.dates_ahead_ms,
            "dates_ahead_because": self.dates_ahead_because,
            "dates_noted": self.dates_noted,
            "log_bytes": self.log_bytes,
            "record_bytes_max": self.record_bytes_max,
            "append_p50_ms": self.append_p50_ms,
            "append_p99_ms": self.append_p99_ms,
            "damaged_segments": self.damaged_segments,
            "mismatches": self.mismatches,
            "missing_lsn": self.missing_lsn,
            "archive": self.archive,
            "backup": self.backup,
            "streams": self.streams.as_ref().map(streams_to_json),
            "followers": self.followers,
            "certificates": self.certificates.iter().map(certificate_to_json).collect::<Vec<_>>(),
        });
        status["build_commit"] = json!(self.build_commit);
        status["zone"] = json!(self.zone);
        status["segment_bytes"] = json!(self.segment_bytes);
        status["disk_id"] = json!(self.disk_id);
        status["leader_priority"] = json!(self.leader_priority);
        status["disk_free_bytes"] = json!(self.disk_free_bytes);
        status["disk_total_bytes"] = json!(self.disk_total_bytes);
        status["headroom_bytes"] = json!(self.headroom_bytes);
        status["format_level"] = json!(self.format_level);
        status["compaction"] = json!(self.compaction.as_ref().map(compaction_to_json));
        status["compaction_refused_because"] = json!(self.compaction_refused_because);
        status["jobs"] = json!(self.jobs);
        status["clients_refused_because"] = json!(self.clients_refused_because);
        status["connected"] = self.links.iter().map(|link| link.node_id).collect();
        status["leader_heard_ms"] = json!(self.leader_heard_ms);
        status["survival"] = json!(self.survival);
        status["parity_backlog_bytes"] = json!(self.parity_backlog_bytes);
        status["append_limit_bytes_per_second"] = json!(self.append_limit_bytes_per_second);
        status["falls_behind_because"] = json!(self.falls_behind_because);
        self.add_optional_fields(&mut status);
        status
    }

    /// Adds the fields that are left out if they are empty.
    fn add_optional_fields(&self, status: &mut Value) {
        if !self.setting_differences.is_empty() {
            status["setting_differences"] = json!(self.setting_differences);
        }
        if let Some(digest) = &self.names_digest {
            status["names_digest"] = json!(digest);
        }
        if !self.refused_files.is_empty() {
            status["refused_files"] = json!(self.refused_files);
        }
        if let Some(reason) = &self.missing_host_because {
            status["missing_host_because"] = json!(reason);
        }
        if let Some(file) = &self.token_file {
            let age_ms = u64::try_from(file.since.elapsed().as_millis()).unwrap_or(u64::MAX);
            status["token_file"] =
                json!({"fingerprint": file.fingerprint, "tokens": file.tokens, "age_ms": age_ms});
        }
        if !self.learners_behind_bytes.is_empty() {
            status["learners_behind_bytes"] = json!(self.learners_behind_bytes);
            status["learners_catch_up_ms"] = json!(self.learners_catch_up_ms);
        }
        if !self.standbys.is_empty() {
            status["standbys"] = json!(self.standbys);
        }
        if !self.advertised.is_empty() {
            status["advertised"] = json!(self.advertised);
        }
        if let Some(groups) = &self.kafka_groups {
            status["kafka_groups"] = json!(groups);
        }
        if !self.logs.is_empty() {
            status["logs"] = self.logs.iter().map(LogStatus::to_json).collect();
        }
    }
}

impl LogStatus {
    fn to_json(&self) -> Value {
        let mut status = self.status.to_json();
        status["log"] = json!(self.entry.number);
        status["folder"] = json!(self.entry.folder);
        status["retain_seconds"] = json!(self.entry.retain_seconds);
        status["retain_bytes"] = json!(self.entry.retain_bytes);
        status
    }
}

/// The value of `streams.expiry_paused_because`.
const EXPIRY_PAUSED: &str = "the log was restored, rolled back or recovered. Run `cairnlog stream \
                             resume-expiry` to let streams and their records expire again. This \
                             also resumes `retain_seconds`. It first counts the records that are \
                             due";

fn certificate_to_json(status: &CertificateStatus) -> Value {
    json!({
        "certificate": status.certificate,
        "starts_ms": status.starts_ms,
        "ends_ms": status.ends_ms,
        "warning": status.warning(),
    })
}

fn compaction_to_json(compaction: &CompactionStatus) -> Value {
    json!({
        "on": compaction.is_on,
        "horizon_lsn": compaction.horizon_lsn.get(),
        "erase_lsn": compaction.erase_lsn.get(),
        "erased_lsn": compaction.erased_lsn.get(),
        "segments_done": compaction.segments_done,
        "segments_total": compaction.segments_total,
        "backlog_segments": compaction.backlog_segments,
        "falls_behind": compaction.falls_behind,
        "segments_compacted": compaction.segments_compacted,
        "written_bytes": compaction.written_bytes,
        "freed_bytes": compaction.freed_bytes,
        "waits_for": compaction.waits_for.as_ref().map(CompactionWait::name),
        "waits_because": compaction.waits_for.as_ref().map(ToString::to_string),
    })
}

fn streams_to_json(streams: &StreamsSummary) -> Value {
    let mut slowest_consumers = Vec::new();
    for (stream, consumer, lag) in &streams.slowest {
        slowest_consumers.push(json!({"stream": stream, "consumer": consumer, "lag": lag}));
    }
    let oldest_transaction = streams
        .oldest_transaction
        .as_ref()
        .map(|oldest| json!({"id": oldest.id, "age_ms": oldest.age_ms, "waiting": oldest.waiting}));
    json!({
        "streams": streams.streams,
        "bytes": streams.bytes,
        "dead_bytes": streams.dead_bytes,
        "oldest": streams.oldest,
        "held_back_because": streams.held_back,
        "consumers": streams.consumers,
        "lag": streams.lag,
        "slowest_consumers": slowest_consumers,
        "overruled": streams.overruled,
        "expiry_paused_because": streams.expiry_paused.then_some(EXPIRY_PAUSED),
        "log_retain_seconds": streams.log_retain_seconds,
        "cleaning_wait_ms": streams.cleaning_wait_ms,
        "open_transactions": streams.open_transactions,
        "oldest_transaction": oldest_transaction,
        "abort_hole_bytes": streams.abort_hole_bytes,
    })
}
