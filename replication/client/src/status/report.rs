//! The status that a node reports about itself. These types define its JSON, which is a public
//! interface: `cli/http/status.schema.json` describes it.
//!
//! A witness is a node that votes, but has no log. A standby copies the log, but does not vote.
//!
//! Invariants
//!  STATUS-1. The status of the last release is understood. So a field that is newer has a default.
//!      Test: `the_status_of_the_last_release_is_understood`.
//!  STATUS-2. A status that lacks a number is an error, and never reads as 0. Test:
//!      `a_missing_lsn_is_an_error`.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::iter;

use cairnlog_engine::answers::{Archive, JobStatus};
use cairnlog_engine::streams::server::Quota;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use super::kafka_groups::KafkaGroups;
use super::settings::SettingDifference;
use super::streams::{CompactionProgress, StreamsStatus};
use super::tiering::TieringStatus;
use crate::transport::{CertificateStatus, PeerLink};
pub use cairnlog_protocol::view::RoleKind as Role;

/// The version of this program.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// A follower, as its leader sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowerStatus {
    /// The number of its node.
    pub node_id: u64,
    /// Its address for clients; empty if the leader does not know it.
    pub address: String,
    /// All records below this LSN are on the follower's disk.
    pub durable_lsn: u64,
    /// Bytes of the log that it does not have on disk yet.
    pub behind_bytes: u64,
    /// The follower has all records that the leader had this many milliseconds ago.
    pub behind_ms: u64,
    /// The estimated milliseconds until it has caught up, while appends continue. 0 if it is less
    /// than a second behind. `None` if it does not gain on the leader.
    pub catch_up_ms: Option<u64>,
    /// Whether the ack level `all` waits for it.
    pub in_service: bool,
    /// Whether the leader is connected to it.
    pub connected: bool,
    /// Whether the leader still has the next records that this follower needs. If not, retention no
    /// longer waits for it, and it needs a snapshot.
    pub retained: bool,
}

/// A standby, as the leader sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyStatus {
    /// The number of its node.
    pub node_id: u64,
    /// Whether the leader is connected to it.
    pub connected: bool,
    /// Bytes of the log that it does not have yet. `None` while it does not replicate.
    pub behind_bytes: Option<u64>,
    /// For how long it has lacked a record. `None` while it does not replicate.
    pub behind_ms: Option<u64>,
}

/// A sealed segment that differs between replicas, although each is intact. An operator has to find
/// out why.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MismatchStatus {
    /// The number of the segment.
    pub segment: u64,
    /// The node whose replica differs from the majority. `None` if that is not known, as with two
    /// replicas.
    pub node_id: Option<u64>,
}

/// Which failures a log survives now, as its leader predicts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survival {
    /// How many replicas should vote.
    pub voters: usize,
    /// How many nodes may fail, whichever they are.
    pub spare_nodes: usize,
    /// The longest pause of appends if that many fail. `None` if none may fail.
    pub pause_ms: Option<u64>,
    /// At most this many acknowledged records would be lost with the leader's disk.
    pub lost_with_leader: u64,
    /// The same for the loss of all disks. `None` if the end of the backup is unknown.
    pub lost_with_cluster: Option<u64>,
    /// For the ID of each node: the pause of appends in milliseconds if it fails. `None` if appends
    /// would not resume.
    pub without: BTreeMap<u64, Option<u64>>,
    /// The zones with several voters, without which the others are no majority.
    pub critical_zones: Vec<String>,
    /// Why the log survives less than it was set up for.
    pub warning: Option<String>,
}

/// Whether the log can be restored from its backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Restorability {
    /// The log can be restored up to [`BackupStatus::end_lsn`].
    Restorable,
    /// The store does not respond. The other fields have the last known values.
    Unreachable,
    /// Something that a restore needs is missing or corrupt, or the backup is not this log's.
    Broken,
}

/// The points to which a log can be restored from the part of its backup after the last gap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupPeriod {
    /// The earliest point: a restored log ends at this LSN or later.
    pub first_lsn: u64,
    /// The time of that point in milliseconds since 1970, or a later one. `None` if unknown.
    pub first_ms: Option<u64>,
    /// The latest point: a restored log ends at this LSN or earlier.
    pub end_lsn: u64,
    /// When the newest record was appended, in milliseconds since 1970. `None` without records.
    pub last_ms: Option<u64>,
}

/// Records that the log deleted before they were copied to its backup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupGap {
    /// The first record that the backup lacks.
    pub first_lsn: u64,
    /// The LSN after the last one.
    pub end_lsn: u64,
}

/// Records of a log that a recovery has undone, and that its backup can still restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupFork {
    /// The value for `restore --lineage`.
    pub lineage_id: String,
    /// The LSN after its newest record.
    pub end_lsn: u64,
    /// It has every record from before this time, in milliseconds since 1970.
    pub complete_until_ms: u64,
}

/// The backup of a log, as a node knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    /// The histories that recoveries have undone, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub forks: Vec<BackupFork>,
    /// The URLs of the histories that recoveries by version 0.1.5 have left, newest first. Only the
    /// status of log 1 has them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub older_folders: Vec<String>,
    /// `short` while this node relies on the backup for deletions that are older than 30 minutes,
    /// or else the name of the reason. Version 0.1.5 does not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo_window: Option<String>,
    /// `backup_keep_for` in seconds, if it is set. Version 0.1.5 does not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_seconds: Option<u64>,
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
    /// Whether the manifest keeps its old entries in separate objects, its pages.
    pub paged: bool,
    /// Whether this node knows that all nodes can use a paged manifest.
    pub paging_supported: bool,
    /// When a leader last finished reading all objects, in milliseconds since 1970.
    pub verified_ms: Option<u64>,
    /// When a leader last checked that all objects exist, in milliseconds since 1970.
    pub listed_ms: Option<u64>,
    /// Whether verification downloads no objects; see `backup_verify_interval_seconds`.
    pub listing_only: bool,
    /// The number of objects that the last verification skipped, as they are in cold storage.
    pub cold_objects: u64,
    /// On the leader: what is missing or corrupt, and could not be repaired.
    pub damage: Option<String>,
}

/// What the list of logs says about a log other than log 1. A witness knows only the number.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedLog {
    /// The number of the log.
    #[serde(rename = "log")]
    pub number: u32,
    /// The prefix of its streams' names. `None` until all members have opened the log.
    pub folder: Option<String>,
    /// Its age limit.
    pub retain_seconds: Option<u64>,
    /// Its size limit.
    pub retain_bytes: Option<u64>,
}

/// A certificate, as the reporting node judges it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateReport {
    /// See [`CertificateStatus::certificate`].
    pub certificate: String,
    /// When it becomes valid, in milliseconds since 1970. Version 0.1.5 does not report it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub starts_ms: Option<u64>,
    /// When it expires, in milliseconds since 1970.
    pub ends_ms: u64,
    /// What to do, if it is not valid or expires soon.
    pub warning: Option<String>,
}

/// A period in which a node has seen records that were dated ahead of its clock. All times are
/// milliseconds since 1970.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NotedPeriod {
    /// The clock when it first saw them.
    pub first_seen_ms: u64,
    /// The clock when it last saw them ahead.
    pub last_seen_ms: u64,
    /// The date of the newest one.
    pub dated_ms: u64,
}

/// The content of the token file that a node uses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenFileStatus {
    /// Identifies the tokens, whatever their order and comments.
    pub fingerprint: String,
    /// The number of tokens.
    pub tokens: u64,
    /// For how long the node has used them.
    pub age_ms: u64,
}

/// The status of one log on one node. That of log 1 also describes the node, and contains the
/// statuses of its other logs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Status {
    /// Set in each entry of [`logs`](Self::logs).
    #[serde(flatten)]
    pub listed: Option<ListedLog>,
    /// The number of this node.
    pub node_id: u64,
    /// The version of Cairnlog that the node runs.
    pub version: String,
    /// The Git commit that the node's binary was built from, if known.
    pub build_commit: Option<String>,
    /// The node's setting `zone`.
    pub zone: Option<String>,
    /// The node's setting `leader_priority`.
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
    /// The nodes to which this node has a connection.
    pub connected: Vec<u64>,
    /// On a leader with automatic failover: how long appends would wait if it failed now, in
    /// milliseconds, for the election and for the followers that have to catch up. `None` on other
    /// nodes, and if too few nodes would remain to continue.
    pub failover_ms: Option<u64>,
    /// The time since this node last heard another leader, or stopped leading.
    pub leader_heard_ms: Option<u64>,
    /// On a leader: which failures the log survives now.
    pub survival: Option<Survival>,
    /// The id of the log. It changes if the log is wiped and created again. `None` until the log is
    /// open, and on a witness.
    #[serde(serialize_with = "serialize_id", deserialize_with = "deserialize_id")]
    pub log_id: Option<u128>,
    /// The LSN of the oldest record kept. In a tiered log, it may be only in the backup.
    pub first_lsn: u64,
    /// Records below this LSN are on the disk of this node.
    pub durable_lsn: u64,
    /// Records below this LSN are committed, as far as this node knows.
    pub commit_lsn: u64,
    /// The LSN of the next record.
    pub end_lsn: u64,
    /// On a leader: an upper bound on the records that would be lost if it failed now. Only those
    /// that were acknowledged at `local` or `buffered` can be lost, unless the leader is the only
    /// voter of a cluster that should have more.
    pub at_risk_records: Option<u64>,
    /// An upper bound on the size of these records in the log.
    pub at_risk_bytes: Option<u64>,
    /// The longest time since a majority last had all records.
    pub at_risk_ms: Option<u64>,
    /// Whether records are stored on fewer nodes than usual.
    pub degraded: bool,
    /// Why the node is degraded.
    pub degraded_because: Option<String>,
    /// Why the log last refused records, for example because the disk is full. `None` if it has
    /// accepted records since.
    pub refuses_because: Option<String>,
    /// Set if the log is stopped because a new cluster has replaced that of this node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replaced_because: Option<String>,
    /// Set if the log is stopped because two clusters continue it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub split_brain_because: Option<String>,
    /// Set if the log has no leader, and other nodes run with the data of another cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub foreign_because: Option<String>,
    /// The members that this node's setting `peer` lacks. Only the status of log 1 has them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_from_peer: Vec<u64>,
    /// Why this node has refused clients within the last minute. Only the status of log 1 has it.
    pub clients_refused_because: Option<String>,
    /// Whether the cluster is still being created.
    #[serde(rename = "forming")]
    pub is_forming: bool,
    /// Whether this node has an empty directory, and knows of no log that it can found or join.
    #[serde(rename = "empty", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_empty: bool,
    /// Liveness: whether this process is healthy, regardless of the other nodes.
    #[serde(rename = "live")]
    pub is_live: bool,
    /// Readiness: whether the node is working in its role. A leader can commit, and a follower
    /// receives heartbeats from its leader.
    #[serde(rename = "ready")]
    pub is_ready: bool,
    /// Why the node is not ready.
    pub not_ready_because: Option<String>,
    /// How far this node's clock is ahead of the majority's clock, in milliseconds; negative if it
    /// is behind. Timestamps of records follow the clock of the majority.
    pub clock_ahead_ms: i64,
    /// How far the timestamp of the newest record is in the future, in milliseconds. New records
    /// get the same timestamp until the clock catches up.
    pub dates_ahead_ms: u64,
    /// A warning for the operator, if `dates_ahead_ms` is more than 10 seconds.
    pub dates_ahead_because: Option<String>,
    /// When this node has seen records with timestamps in the future, oldest first. Version 0.1.5
    /// does not report it.
    #[serde(default)]
    pub dates_noted: Vec<NotedPeriod>,
    /// The length of the sealed segments that have no parity yet.
    pub parity_backlog_bytes: Option<u64>,
    /// The rate to which a backlog has slowed the appends.
    pub append_limit_bytes_per_second: Option<u64>,
    /// Names the background work that does not keep up with the appends.
    pub falls_behind_because: Option<String>,
    /// The length of a full segment.
    pub segment_bytes: Option<u64>,
    /// Identifies the log's file system.
    pub disk_id: Option<String>,
    /// The total size of the log's segments, in bytes.
    pub log_bytes: u64,
    /// The free space of the log's file system, in bytes. `None` if it is unknown.
    pub disk_free_bytes: Option<u64>,
    /// The size of that file system, in bytes.
    pub disk_total_bytes: Option<u64>,
    /// The part of the free space that new segments may use.
    pub headroom_bytes: Option<u64>,
    /// The format level of the log. `None` until the log is open.
    pub format_level: Option<u8>,
    /// Whether the log has or had streams. `None` until the log is open, and from release 0.1.5.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub has_streams: Option<bool>,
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
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub learners_behind_bytes: BTreeMap<u64, u64>,
    /// For the same nodes: as [`FollowerStatus::catch_up_ms`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub learners_catch_up_ms: BTreeMap<u64, Option<u64>>,
    /// On a leader: the standbys that the cluster remembers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub standbys: Vec<StandbyStatus>,
    /// The certificates of this node, and of the nodes that are connected to it. Empty without
    /// certificates.
    pub certificates: Vec<CertificateReport>,
    /// The old segments on this node. `None` on a witness.
    pub archive: Option<Archive>,
    /// The backup, if the server has one.
    pub backup: Option<BackupStatus>,
    /// Set if the log is tiered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tiering: Option<TieringStatus>,
    /// The streams of the log, if it has any.
    pub streams: Option<StreamsStatus>,
    /// The compaction of the log on this node, if the log has streams.
    pub compaction: Option<CompactionProgress>,
    /// On a leader: why it cannot turn compaction on, although its settings ask for that.
    pub compaction_refused_because: Option<String>,
    /// The background jobs that this node runs for the log.
    pub jobs: Vec<JobStatus>,
    /// The addresses of the listeners for clients, by protocol.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub advertised: BTreeMap<String, Vec<String>>,
    /// Identifies the content of `names.toml`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub names_digest: Option<String>,
    /// The faults in the files of certificates, names and tokens, which a restart would load.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refused_files: Vec<String>,
    /// Set if the certificate in use lacks a host to which Kafka's clients are directed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing_host_because: Option<String>,
    /// The token file, if the node has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token_file: Option<TokenFileStatus>,
    /// The number of stored tokens that wait for `cairnlog token resume`, if there are any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub suspended_tokens: Option<u64>,
    /// Set if the node serves Kafka's clients.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kafka_groups: Option<KafkaGroups>,
    /// The settings that must agree, and in which other nodes differ from this one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub setting_differences: Vec<SettingDifference>,
    /// The quotas of the cluster, with their usage in all logs of this node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub quotas: Vec<Quota>,
    /// The logs of this node besides log 1.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub logs: Vec<Status>,
    /// Metrics: name, help, value. Not in the JSON.
    #[serde(skip)]
    pub counters: Vec<(&'static str, &'static str, f64)>,
    /// What the node has measured on its connections to the other nodes. Not in the JSON.
    #[serde(skip)]
    pub links: Vec<PeerLink>,
    /// How often each kind of event happened, by its name. Not in the JSON.
    #[serde(skip)]
    pub events: Vec<(&'static str, u64)>,
}

impl Status {
    /// Parses the response to a status request. Unknown fields are ignored.
    ///
    /// # Errors
    /// The text is not JSON, or a field is missing or has another type.
    pub fn from_json(text: &str) -> Result<Status, serde_json::Error> {
        serde_json::from_str(text)
    }

    /// The status as one JSON object.
    #[must_use]
    pub fn to_json(&self) -> Value {
        serde_json::to_value(self).expect("the keys of all maps are texts or numbers")
    }

    /// The number and the status of each log, beginning with this status as log 1.
    pub fn all_logs(&self) -> impl Iterator<Item = (u32, &Status)> {
        let others = self.logs.iter().filter_map(|log| Some((log.listed.as_ref()?.number, log)));
        iter::once((1, self)).chain(others)
    }

    /// Whether the node reports itself as the leader. It may have been deposed since.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.role == Role::Leader
    }

    /// Whether the node reports itself as a witness.
    #[must_use]
    pub fn is_witness(&self) -> bool {
        self.role == Role::Witness
    }

    /// The LSN of the oldest record on this node's disk.
    #[must_use]
    pub fn local_lsn(&self) -> u64 {
        self.tiering.as_ref().map_or(self.first_lsn, |tiering| tiering.local_lsn)
    }

    /// The addresses of the node's listeners for Kafka's clients.
    #[must_use]
    pub fn kafka_addresses(&self) -> &[String] {
        self.advertised.get("kafka").map_or(&[], Vec::as_slice)
    }

    /// The length of the segment files, as compression and compaction have left them.
    #[must_use]
    pub fn file_bytes(&self) -> u64 {
        let Some(archive) = &self.archive else { return self.log_bytes };
        self.log_bytes.saturating_sub(archive.plain_bytes.saturating_sub(archive.bytes))
    }

    /// What the length of the segment files would be with the savings of compaction alone, if no
    /// other segment were compressed.
    #[must_use]
    pub fn unpacked_file_bytes(&self) -> u64 {
        let Some(archive) = &self.archive else { return self.log_bytes };
        self.log_bytes.saturating_sub(archive.compacted_saved_bytes)
    }
}

impl From<&CertificateStatus> for CertificateReport {
    fn from(status: &CertificateStatus) -> CertificateReport {
        CertificateReport {
            certificate: status.certificate.clone(),
            starts_ms: Some(status.starts_ms),
            ends_ms: status.ends_ms,
            warning: status.warning(),
        }
    }
}

/// An id is 32 hexadecimal digits, because many parsers of JSON round large numbers.
fn serialize_id<S: Serializer>(id: &Option<u128>, serializer: S) -> Result<S::Ok, S::Error> {
    id.map(|id| format!("{id:032x}")).serialize(serializer)
}

fn deserialize_id<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u128>, D::Error> {
    let Some(digits) = Option::<String>::deserialize(deserializer)? else { return Ok(None) };
    let id = u128::from_str_radix(&digits, 16)
        .map_err(|_| D::Error::custom(format!("the log id {digits:?} is not hexadecimal")))?;
    Ok(Some(id))
}
