//! Statuses for tests, which name only the fields that matter to them.

use cairnlog_client::status::kafka_groups::KafkaGroups;
use cairnlog_client::status::settings::SettingDifference;
use cairnlog_client::{
    BackupStatus, CertificateReport, ColdReads, CompactionProgress, FollowerStatus, StandbyStatus,
    Status, StreamsStatus, Survival, TieringStatus, TokenFileStatus,
};
use cairnlog_engine::answers::{Archive, JobStatus};
use serde_json::{Value, json};

/// The status of an open log on a live node, with these fields of its JSON. The others have their
/// defaults, also in nested objects.
///
/// # Panics
/// A field has the wrong type.
pub fn status(fields: Value) -> Status {
    serde_json::from_value(complete("logs", fields)).expect("the fields are those of a status")
}

/// Adds the missing fields to the value of the field `name`.
fn complete(name: &str, value: Value) -> Value {
    match value {
        Value::Array(entries) => entries.into_iter().map(|entry| complete(name, entry)).collect(),
        Value::Object(fields) => {
            let mut object = default_object(name);
            for (field, value) in fields {
                object[&field] = complete(&field, value);
            }
            object
        }
        other => other,
    }
}

fn default_object(name: &str) -> Value {
    match name {
        "logs" => Status { log_id: Some(1), is_live: true, ..Status::default() }.to_json(),
        "archive" => json!(Archive::default()),
        "backup" => json!(BackupStatus::default()),
        "certificates" => json!(CertificateReport::default()),
        "cold_reads" => json!(ColdReads::default()),
        "compaction" => json!(CompactionProgress::default()),
        "followers" => json!(FollowerStatus {
            connected: true,
            in_service: true,
            retained: true,
            catch_up_ms: Some(0),
            ..FollowerStatus::default()
        }),
        "jobs" => json!(JobStatus::default()),
        "kafka_groups" => json!(KafkaGroups::default()),
        "setting_differences" => json!(SettingDifference::default()),
        "standbys" => json!(StandbyStatus::default()),
        "streams" => json!(StreamsStatus::default()),
        "survival" => json!(Survival::default()),
        "tiering" => json!(TieringStatus::default()),
        "token_file" => json!(TokenFileStatus::default()),
        _ => json!({}),
    }
}
