//! Decides whether the settings of a stream explain that records of a digest line are gone.
//!
//! The times and lengths of removed records are unknown. So a removal is explained if retention
//! could have made it, by the time of the previous line, and by the size that the stream has kept.

use cairnlog_replication::StreamInfo;

/// Where records of a line are missing.
#[derive(Clone, Copy)]
pub(super) enum Removal {
    /// Before the oldest kept record. The records were appended after the previous line's time.
    AtStart { appended_after_ms: u64 },
    /// Between kept records.
    InTheMiddle,
}

/// `info` is `None` for the records without a stream, whose retention the log does not store.
pub(super) fn is_explained(removal: Removal, info: Option<&StreamInfo>, now_ms: u64) -> bool {
    match (removal, info) {
        (_, Some(info)) if info.options.keys.is_some() => true,
        (Removal::AtStart { appended_after_ms }, Some(info)) => {
            let age_max_ms = now_ms.saturating_sub(appended_after_ms.max(info.created_ms));
            let may_have_expired = |seconds: u64| age_max_ms >= seconds.saturating_mul(1000);
            info.settings.retain_seconds.is_some_and(may_have_expired)
                || info.settings.retain_bytes.is_some_and(|limit| is_about_full(info, limit))
        }
        (Removal::AtStart { .. }, None) | (Removal::InTheMiddle, Some(_)) => false,
        // Compaction removes operations on streams, and never a plain record.
        (Removal::InTheMiddle, None) => true,
    }
}

/// Whether a stream has as many bytes as a size limit leaves: with one more record, at least three
/// quarters of the limit. The size is an estimate after a trim.
fn is_about_full(info: &StreamInfo, limit_bytes: u64) -> bool {
    let record_bytes = info.bytes / info.kept_records().max(1);
    info.bytes.saturating_add(record_bytes) >= limit_bytes - limit_bytes / 4
}
