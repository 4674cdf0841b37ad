//! Parses the JSON status of a node of any version.
//!
//! The fields are named as in the JSON: see `cli/docs/reference/status.md`. Only those that
//! some code reads are here.
//!
//! Invariants
//!  PARSED-1. A node sends each of these fields, with this type.
//!      Test: `a_node_sends_every_field`.
//!  PARSED-2. Parsing never fails. A field that is missing, or has another type, is `None` or
//!      empty, and does not affect the other fields. Test: `other_versions_are_understood`.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::kafka_groups::KafkaGroups;
use super::settings::SettingDifference;
use crate::protocol::view::RoleKind;

/// Gives structs and each of their fields the attributes for PARSED-2.
macro_rules! lenient {
    ($(
        $(#[$attribute:meta])*
        pub struct $name:ident {
            $($(#[$field_attribute:meta])* pub $field:ident: $type:ty,)*
        }
    )*) => {$(
        $(#[$attribute])*
        #[derive(Clone, Debug, Default, Deserialize)]
        #[cfg_attr(test, derive(serde::Serialize))]
        #[allow(missing_docs, reason = "the manual explains the fields")]
        pub struct $name {$(
            $(#[$field_attribute])*
            #[serde(default, deserialize_with = "or_default")]
            pub $field: $type,
        )*}
    )*};
}

lenient! {
    /// The status of one log on one node. That of log 1 also describes the node.
    ///
    /// Create it with `from` or [`ParsedStatus::from_text`], which also fill `logs` and `json`.
    pub struct ParsedStatus {
        pub node_id: Option<u64>,
        pub version: Option<String>,
        pub build_commit: Option<String>,
        pub zone: Option<String>,
        pub leader_priority: Option<u8>,
        pub role: Option<String>,
        pub leader: Nullable<u64>,
        pub leader_address: Option<String>,
        pub epoch: Option<u64>,
        pub members: Option<Vec<u64>>,
        pub awaited: Vec<u64>,
        pub connected: Option<Vec<u64>>,
        pub leader_heard_ms: Option<u64>,
        pub failover_ms: Option<u64>,
        pub survival: Option<ParsedSurvival>,
        pub log: Option<u32>,
        pub log_id: Nullable<String>,
        pub folder: Option<String>,
        pub retain_seconds: Option<u64>,
        pub retain_bytes: Option<u64>,
        pub first_lsn: Option<u64>,
        pub durable_lsn: Option<u64>,
        pub commit_lsn: Option<u64>,
        pub end_lsn: Option<u64>,
        pub at_risk_records: Option<u64>,
        pub at_risk_bytes: Option<u64>,
        pub at_risk_ms: Option<u64>,
        pub degraded: Option<bool>,
        pub degraded_because: Option<String>,
        pub refuses_because: Nullable<String>,
        pub clients_refused_because: Option<String>,
        pub forming: Option<bool>,
        pub live: Option<bool>,
        pub ready: Option<bool>,
        pub not_ready_because: Option<String>,
        pub clock_ahead_ms: Option<i64>,
        pub dates_ahead_ms: Option<u64>,
        pub dates_ahead_because: Option<String>,
        pub parity_backlog_bytes: Option<u64>,
        pub append_limit_bytes_per_second: Option<u64>,
        pub falls_behind_because: Option<String>,
        pub segment_bytes: Option<u64>,
        pub disk_id: Option<String>,
        pub log_bytes: Option<u64>,
        pub disk_free_bytes: Option<u64>,
        pub disk_total_bytes: Option<u64>,
        pub headroom_bytes: Option<u64>,
        pub format_level: Option<u64>,
        pub record_bytes_max: Option<usize>,
        pub append_p50_ms: Option<f64>,
        pub append_p99_ms: Option<f64>,
        pub damaged_segments: Vec<u64>,
        pub mismatches: Vec<Value>,
        pub missing_lsn: Nullable<u64>,
        pub archive: Option<ParsedArchive>,
        pub backup: Option<ParsedBackup>,
        pub streams: Option<ParsedStreams>,
        pub compaction: Option<ParsedCompaction>,
        pub compaction_refused_because: Option<String>,
        pub jobs: Vec<ParsedJob>,
        pub followers: Vec<ParsedFollower>,
        pub standbys: Vec<ParsedStandby>,
        pub learners_behind_bytes: BTreeMap<u64, u64>,
        pub learners_catch_up_ms: BTreeMap<u64, Option<u64>>,
        pub certificates: Option<Vec<ParsedCertificate>>,
        pub names_digest: Option<String>,
        pub refused_files: Vec<String>,
        pub missing_host_because: Option<String>,
        pub advertised: ParsedListeners,
        pub kafka_groups: Option<KafkaGroups>,
        pub token_file: Option<ParsedTokenFile>,
        pub setting_differences: Vec<SettingDifference>,
        /// The other logs of the node.
        #[serde(skip)]
        pub logs: Vec<ParsedStatus>,
        /// The status as it was sent, for output that must keep unknown fields.
        #[serde(skip)]
        pub json: Value,
    }

    /// The field `survival`.
    pub struct ParsedSurvival {
        pub voters: Option<u64>,
        pub spare_nodes: Option<u64>,
        pub pause_ms: Option<u64>,
        pub lost_with_leader: Option<u64>,
        pub lost_with_cluster: Option<u64>,
        pub without: BTreeMap<u64, Option<u64>>,
        pub critical_zones: Vec<String>,
        pub warning: Option<String>,
    }

    /// The field `archive`.
    pub struct ParsedArchive {
        pub segments: Option<u64>,
        pub packed: Option<u64>,
        pub waiting: Option<u64>,
        pub bytes: Option<u64>,
        pub plain_bytes: Option<u64>,
        pub compacted_saved_bytes: Option<u64>,
        pub could_save_bytes: Option<u64>,
        pub error: Option<String>,
    }

    /// The field `backup`.
    pub struct ParsedBackup {
        pub url: Option<String>,
        pub state: Option<String>,
        pub state_because: Option<String>,
        pub restorable: Option<ParsedBackupPeriod>,
        pub gaps: Vec<ParsedBackupGap>,
        pub interval_ms: Option<u64>,
        pub end_lsn: Option<u64>,
        pub age_ms: Option<u64>,
        pub error: Option<String>,
        pub manifest_bytes: Option<u64>,
        pub paged: Option<bool>,
        pub paging_supported: Option<bool>,
        pub verified_ms: Option<u64>,
        pub listed_ms: Option<u64>,
        pub listing_only: Option<bool>,
        pub cold_objects: Option<u64>,
        pub damage: Option<String>,
    }

    /// The field `backup.restorable`.
    pub struct ParsedBackupPeriod {
        pub first_lsn: Option<u64>,
        pub first_ms: Option<u64>,
        pub end_lsn: Option<u64>,
        pub last_ms: Option<u64>,
    }

    /// An entry of `backup.gaps`.
    pub struct ParsedBackupGap {
        pub first_lsn: u64,
        pub end_lsn: u64,
    }

    /// The field `streams`.
    pub struct ParsedStreams {
        pub streams: Option<u64>,
        pub bytes: Option<u64>,
        pub dead_bytes: Option<u64>,
        pub consumers: Option<u64>,
        pub lag: Option<u64>,
        pub slowest_consumers: Vec<ParsedConsumer>,
        pub overruled: Vec<String>,
        pub held_back_because: Option<String>,
        pub expiry_paused_because: Option<String>,
        pub log_retain_seconds: Option<u64>,
        pub cleaning_wait_ms: Option<u64>,
        pub open_transactions: Option<u64>,
        pub oldest_transaction: Option<ParsedTransaction>,
        pub abort_hole_bytes: Option<u64>,
    }

    /// The field `streams.oldest_transaction`.
    pub struct ParsedTransaction {
        pub id: Option<String>,
        pub age_ms: Option<u64>,
        pub waiting: Vec<String>,
    }

    /// An entry of `streams.slowest_consumers`.
    pub struct ParsedConsumer {
        pub stream: Option<String>,
        pub consumer: Option<String>,
        pub lag: Option<u64>,
    }

    /// The field `compaction`.
    pub struct ParsedCompaction {
        pub on: Option<bool>,
        pub horizon_lsn: Option<u64>,
        pub erase_lsn: Option<u64>,
        pub erased_lsn: Option<u64>,
        pub segments_done: Option<u64>,
        pub segments_total: Option<u64>,
        pub backlog_segments: Option<u64>,
        pub falls_behind: Option<bool>,
        pub segments_compacted: Option<u64>,
        pub written_bytes: Option<u64>,
        pub freed_bytes: Option<u64>,
        pub waits_for: Option<String>,
        pub waits_because: Option<String>,
    }

    /// An entry of `jobs`.
    pub struct ParsedJob {
        pub name: Option<String>,
        pub round_age_ms: Option<u64>,
        pub last_error: Option<String>,
        pub failing: Option<bool>,
        pub overdue: Option<bool>,
    }

    /// An entry of `standbys`.
    pub struct ParsedStandby {
        pub node_id: Option<u64>,
        pub connected: Option<bool>,
        pub behind_bytes: Option<u64>,
        pub behind_ms: Option<u64>,
    }

    /// An entry of `followers`.
    pub struct ParsedFollower {
        pub node_id: Option<u64>,
        pub address: Option<String>,
        pub durable_lsn: Option<u64>,
        pub behind_bytes: Option<u64>,
        pub behind_ms: Option<u64>,
        pub catch_up_ms: Nullable<u64>,
        pub in_service: Option<bool>,
        pub connected: Option<bool>,
        pub retained: Option<bool>,
    }

    /// An entry of `certificates`.
    pub struct ParsedCertificate {
        pub certificate: Option<String>,
        pub starts_ms: Option<u64>,
        pub ends_ms: Option<u64>,
        pub warning: Option<String>,
    }

    /// The field `token_file`.
    pub struct ParsedTokenFile {
        pub fingerprint: String,
        pub tokens: u64,
        pub age_ms: u64,
    }

    /// The field `advertised`.
    pub struct ParsedListeners {
        pub kafka: Vec<String>,
    }
}

impl ParsedSurvival {
    /// A follower for which appends would wait longer than this is too far behind.
    pub const CATCH_UP_MS_MAX: u64 = 5000;
}

impl ParsedBackup {
    /// Whether the node reports that the log cannot be restored from the backup.
    #[must_use]
    pub fn is_broken(&self) -> bool {
        self.state.as_deref() == Some("broken")
    }

    /// Whether the node reports that the store does not respond.
    #[must_use]
    pub fn is_unreachable(&self) -> bool {
        self.state.as_deref() == Some("unreachable")
    }
}

impl ParsedStatus {
    /// Parses the response to a status request. Invalid JSON gives a status without any field.
    #[must_use]
    pub fn from_text(text: &str) -> ParsedStatus {
        serde_json::from_str::<Value>(text).unwrap_or_default().into()
    }

    fn of_one_log(json: Value) -> ParsedStatus {
        let fields = json.as_object().and_then(|fields| ParsedStatus::deserialize(fields).ok());
        ParsedStatus { json, ..fields.unwrap_or_default() }
    }

    /// The length of the segment files, as compression and compaction have left them.
    #[must_use]
    pub fn file_bytes(&self) -> Option<u64> {
        let archive = self.archive.as_ref();
        let saved_bytes =
            archive.and_then(|archive| archive.plain_bytes?.checked_sub(archive.bytes?));
        Some(self.log_bytes?.saturating_sub(saved_bytes.unwrap_or(0)))
    }

    /// The length of the segment files in a replica that compresses only compacted segments.
    pub(crate) fn unpacked_file_bytes(&self) -> Option<u64> {
        let saved_bytes = self.archive.as_ref().and_then(|archive| archive.compacted_saved_bytes);
        Some(self.log_bytes?.saturating_sub(saved_bytes.unwrap_or(0)))
    }

    /// Whether the node reports this role.
    #[must_use]
    pub fn has_role(&self, role: RoleKind) -> bool {
        self.role.as_deref() == Some(role.name())
    }

    /// Whether the node reports itself as the leader. It may have been deposed since.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.has_role(RoleKind::Leader)
    }

    /// Whether the node reports itself as a witness.
    #[must_use]
    pub fn is_witness(&self) -> bool {
        self.has_role(RoleKind::Witness)
    }

    /// Whether the node reports this log as ready.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.ready == Some(true)
    }
}

impl From<Value> for ParsedStatus {
    fn from(json: Value) -> ParsedStatus {
        let logs = json["logs"].as_array().into_iter().flatten();
        let logs = logs.cloned().map(ParsedStatus::of_one_log).collect();
        ParsedStatus { logs, ..ParsedStatus::of_one_log(json) }
    }
}

/// A field for which `null` and a missing field have different meanings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(test, derive(serde::Serialize), serde(untagged))]
pub enum Nullable<T> {
    /// The node does not report the field: it is older, or is starting or stopping.
    #[default]
    Missing,
    /// The node reports that there is no value.
    Null,
    /// The node reports this value.
    Set(T),
}

impl<T> Nullable<T> {
    /// The value, if there is one.
    #[must_use]
    pub fn value(&self) -> Option<&T> {
        match self {
            Nullable::Missing | Nullable::Null => None,
            Nullable::Set(value) => Some(value),
        }
    }

    /// Whether there is a value. `None` if the node does not report the field.
    #[must_use]
    pub fn is_set(&self) -> Option<bool> {
        match self {
            Nullable::Missing => None,
            Nullable::Null => Some(false),
            Nullable::Set(_) => Some(true),
        }
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Nullable<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Nullable<T>, D::Error> {
        Ok(Option::deserialize(deserializer)?.map_or(Nullable::Null, Nullable::Set))
    }
}

fn or_default<'de, D: Deserializer<'de>, T: DeserializeOwned + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    let value = Value::deserialize(deserializer)?;
    Ok(T::deserialize(&value).unwrap_or_default())
}
